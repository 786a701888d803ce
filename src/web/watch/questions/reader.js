// @ts-check
// Takes the open questions from `watchQuestions`. The relay has seen every event, so its list decides.
//
// The page's own connection tells the watch what to read again. A read takes time, and behind a load balancer it can
// reach a relay that lags. Until the list agrees, a live request is therefore shown, and a live ending disables its card.
// Only an answer closes a card at once. If the read fails or is slow, the page believes the events in the meantime.
import { redraw } from "../base/frames.js";
import { eventsOf, isAddressable, isFilterable } from "../base/history.js";
import { relayNow } from "../base/state.js";
import { PRESENCE } from "../base/types.js";
import { parseEvent } from "../../shared/event.js";
import { checkSignOn } from "../../shared/link.js";
import { ENDINGS, isFinalAnswer, questionOf } from "./questions.js";
/** @import { RelayClient } from "../../library/client/relay-client.js" */
/** @import { OpenQuestion } from "../../library/client/types.js" */
/** @import { Session, SessionList } from "../sessions/sessions.js" */
/** @import { AepEvent } from "../../shared/event.js" */
/** @import { Question, Questions } from "./questions.js" */

/** Milliseconds before a failed request for a question is repeated. */
const READ_RETRY = 2000;
/** Milliseconds for which a pending question waits for a read. */
const PENDING_MS = 2000;
/** Milliseconds between two checks of the questions that are in doubt. */
const RECHECK_MS = 3000;
/** The checks after which the list overrules a request that is certainly new, and any other event. */
const CHECKS = { fresh: 10, other: 2 };
/** Milliseconds between two checks of the whole list, which can change without an event that the token may read. */
const REFRESH_MS = 30_000;
/** An event that arrives more than `age` milliseconds late may be part of a hook's backlog, whose rest takes up to `wait`. */
const BACKLOG = { age: 5000, wait: 1000 };
/** The types of event that can show that an agent no longer waits in its terminal. */
const STEPS = /^(tool\.|run\.started$|session\.started$|delegation\.subagent\.stopped$)/;

export const retryPause = () => new Promise((resolve) => setTimeout(resolve, READ_RETRY));

/** Returns a question's request if the relay still has it. @param {RelayClient} client @param {{session?: string, id: string}} question @param {AbortSignal} signal */
export async function readRequest(client, { session = "", id }, signal) {
  if (!isAddressable(session)) return undefined;
  const isNamed = isFilterable(id) && isAddressable(id);
  const filter = { type: "attention.requested", id: isNamed ? id : undefined };
  const page = await client.history(session, { filter, limit: isNamed ? 1 : 100, signal });
  return eventsOf(page).findLast((event) => event.id === id);
}

export class QuestionReader {
  /** Set by the first call of `readAll`. @type {ReturnType<RelayClient["watchQuestions"]> | undefined} */
  watch;
  /** The watch's latest ticket, that of the latest `readAll`, and the one that its list reflects. */
  tickets = { latest: 0, all: 0, read: -1 };
  /** Whether all questions have been read since the latest gap. */
  hasAll = false;
  /** Resolves the promise of `allRead`. @type {(() => void) | undefined} */
  onAllRead;
  /** When the whole list was last read, and the questions in doubt, as values of `performance.now()`. */
  reloadedAt = 0;
  checkedAt = 0;
  /** The first ticket after each session's backlog. @type {WeakMap<Questions, number>} */
  backlogs = new WeakMap();
  /** The ticket of each session's latest event that names a question. @type {WeakMap<Questions, number>} */
  endings = new WeakMap();
  isReadingPayload = false;
  /** The truncated items whose payload has been looked for. @type {WeakSet<OpenQuestion>} */
  sought = new WeakSet();

  /**
   * @param {RelayClient} client Closing it ends the watch.
   * @param {SessionList} sessions
   * @param {AbortSignal} signal
   * @param {(listed: Question[]) => void} onChange Receives the open questions that the page did not know.
   */
  constructor(client, sessions, signal, onChange) {
    this.client = client;
    this.sessions = sessions;
    this.signal = signal;
    this.onChange = onChange;

    // These tickets belong to an earlier watch.
    for (const { questions } of sessions.byName.values()) for (const question of questions.byId.values()) question.ticket = 0;
  }

  /** Whether the page may lack questions that the relay would list. */
  get isBehind() {
    return !this.hasAll || this.isFailing;
  }

  get isFailing() {
    return this.watch?.status.state === "reconnecting";
  }

  get isBusy() {
    return this.tickets.read < this.tickets.latest || this.isReadingPayload;
  }

  /** Whether the relay has said that it cannot list all open questions. */
  get isIncomplete() {
    return !!this.watch?.incomplete;
  }

  /** Reads the whole list, and from then on keeps it current. */
  readAll() {
    if (this.signal.aborted) return;

    this.hasAll = false;
    this.tickets.all = this.refresh();
    const onRead = (/** @type {number} */ ticket) => {
      this.tickets.read = ticket;
      this.applyList();
    };
    const onPage = (/** @type {OpenQuestion[]} */ items) => this.onChange(this.addWhole(items.reverse()));
    const onStatus = () => {
      if (this.isFailing) checkSignOn();
      redraw();
    };
    this.watch ??= this.client.watchQuestions({ follow: false, refreshMs: REFRESH_MS, onRead, onPage, onStatus });
  }

  /** Like `readAll`, but resolves when the page has the questions. @returns {Promise<void>} */
  allRead() {
    this.readAll();
    return new Promise((resolve) => (this.onAllRead = resolve));
  }

  /** Reads a linked question ahead of the whole list. @param {{session: string, id: string}} link */
  async readLinked({ session, id }) {
    const { client, signal } = this;
    const isLinked = (/** @type {OpenQuestion} */ { event, updates = [] }) => [event, ...updates].some((one) => one.id === id);
    if (!isAddressable(session)) return this.allRead();

    /** @type {string | null | undefined} */
    let before;
    while (before !== null) {
      const page = await client.questions({ session, limit: 1000, before, signal }).catch(() => undefined);
      signal.throwIfAborted();
      if (!page) return this.allRead();

      const item = page.questions.find(isLinked);
      if (item) return item.truncated ? this.readPayload(item).catch(() => this.allRead()) : this.onChange(this.add(item));
      before = page.next;
    }
  }

  /** Makes the watch read one session again, or all. Returns the ticket. @param {string} [name] */
  refresh(name, ifListed = false) {
    const session = name !== undefined && isFilterable(name) && isAddressable(name) ? name : undefined;
    if (session === undefined) this.reloadedAt = performance.now();
    return (this.tickets.latest = this.watch?.refresh(session, { ifListed }) ?? 0);
  }

  /** Asks for the changes that the page's events do not show. @param {boolean} lacksSteps Whether the page receives no tool events. */
  poll(lacksSteps) {
    const now = performance.now();
    if (this.isBehind || now - this.checkedAt < RECHECK_MS) return;
    this.checkedAt = now;
    // The watch would check an empty list only every few minutes.
    if (now - this.reloadedAt >= REFRESH_MS && !this.watch?.questions.length) this.refresh();

    for (const { name, questions } of this.sessions.byName.values()) {
      for (const question of questions.unclosed) {
        const { checks, ticket = 0 } = question;
        if (checks && ticket <= this.tickets.read) Object.assign(question, { checks: checks - 1, ticket: this.refresh(name) });
      }
    }

    if (lacksSteps) for (const { isMoved, session } of this.sessions.shownQuestions()) if (isMoved) this.refresh(session);
  }

  /**
   * Applies a live event. Returns whether its type can change what the page shows of questions.
   * @param {Session} session @param {AepEvent} event
   * @param {number} order Positive if the event follows the session's known events, and negative if it precedes one.
   */
  applyLive({ name, questions }, event, order) {
    const isRequest = event.type === "attention.requested";
    if (event.type === PRESENCE) questions.notePresence(event);
    if (STEPS.test(event.type) && this.mayHaveMoved(questions)) this.refresh(name, true);
    if (!isRequest && !ENDINGS.has(event.type)) return false;

    const isAttention = event.type.startsWith("attention.");
    if (isAttention && relayNow() - event.ms >= BACKLOG.age) this.awaitBacklog(name, questions);

    const doubted = questions.noteEnding(event);
    const ticket = this.refresh(name, !isAttention && !doubted.length);
    for (const question of doubted) {
      Object.assign(question, { isPending: true, checks: CHECKS.other, ticket });
      if (isFinalAnswer(event, question)) questions.close(question);
      else this.limitWait(questions, question);
    }

    if (isRequest) this.addLive(questions, { ...questionOf(event), ticket }, order);
    else if (isAttention) this.endings.set(questions, ticket);
    questions.refresh();
    return true;
  }

  /** @param {Questions} questions @param {Question} question @param {number} order */
  addLive(questions, question, order) {
    const known = questions.find(question.id);
    if (question.isInTerminal && !question.event?.subject) (known ?? question).follows ??= questions.beforePresence(question);
    // An agent may ask again after the relay has lost its question.
    if (known && !known.isUnlisted) return;

    // A request that is repeated or out of order may follow its own end. One for the terminal may continue another.
    const isUnclear = question.isInTerminal && (this.hasBacklog(questions) || this.mayHaveMoved(questions));
    question.isPending = order < 0 || !!known || isUnclear;
    question.checks = order > 0 && !question.isPending ? CHECKS.fresh : CHECKS.other;
    questions.add(question);
    if (isUnclear && order >= 0 && !known) this.limitWait(questions, question);
  }

  /** Keeps a failed or slow read from hiding a question, or from filling the inbox with ended ones. @param {Questions} questions @param {Question} question */
  limitWait(questions, question) {
    const { ticket = 0 } = question;
    setTimeout(() => {
      if (this.signal.aborted || question.closed || ticket <= this.tickets.read) return;

      questions.presume(question);
      if (question.isUnlisted) redraw();
      else this.onChange([]);
    }, PENDING_MS);
  }

  /** Returns whether a question has moved to the terminal, or the next list may say so. @param {Questions} questions */
  mayHaveMoved(questions) {
    const isAwaited = !this.hasAll || (this.endings.get(questions) ?? -1) > this.tickets.read;
    return isAwaited || questions.unclosed.some(({ isMoved, ending }) => isMoved || ending);
  }

  /** Holds back the waits in the terminal that are reported late, since they are probably over. @param {string} name @param {Questions} questions */
  awaitBacklog(name, questions) {
    if (!this.hasAll || this.hasBacklog(questions)) return;

    this.backlogs.set(questions, Infinity);
    setTimeout(() => this.backlogs.set(questions, this.refresh(name)), BACKLOG.wait);
  }

  /** @param {Questions} questions */
  hasBacklog(questions) {
    return (this.backlogs.get(questions) ?? -1) > this.tickets.read;
  }

  /** Adds the listed questions, and closes the others. */
  applyList() {
    const items = this.watch?.questions.reverse() ?? [];
    const added = this.addWhole(items);
    const listed = new Set(items.map(({ event }) => this.questionsOf(event)?.byId.get(event.id)));
    for (const { questions } of this.sessions.byName.values())
      for (const question of questions.unclosed) this.settle(questions, question, listed.has(question));

    const truncated = items.find((item) => this.needsPayload(item));
    if (truncated) this.readListedPayload(truncated);
    else if (!this.hasAll && this.tickets.read >= this.tickets.all) {
      this.hasAll = true;
      this.reloadedAt = performance.now();
      this.onAllRead?.();
    }
    this.onChange(added);
  }

  /** Confirms or closes a question, unless the list may lag behind its events. @param {Questions} questions @param {Question} question @param {boolean} isListed */
  settle(questions, question, isListed) {
    const { ticket = 0, checks, ending, isInferred, isInTerminal } = question;
    if (ticket > this.tickets.read) return;

    // An incomplete list proves nothing, but no event would ever end a wait in the terminal.
    const isOpen = isListed || (this.isIncomplete && !ending && !isInferred);
    if (checks && isOpen === !!ending) return;

    if (!isOpen) questions.close(question);
    else if (!isInTerminal || !this.hasBacklog(questions)) questions.confirm(question);
  }

  /** @param {{session: string}} event */
  questionsOf({ session }) {
    return this.sessions.byName.get(session)?.questions;
  }

  /** Returns the whole request of an item if the page has it. @param {OpenQuestion} item */
  knownRequest({ event }) {
    const known = this.questionsOf(event)?.byId.get(event.id);
    return known?.isTruncated || known?.isMoved ? undefined : known?.event;
  }

  /** Returns whether an item should get a card now. @param {OpenQuestion} item */
  needsCard(item) {
    const questions = this.questionsOf(item.event);
    const { ending, ticket = 0 } = questions?.byId.get(item.event.id) ?? {};
    // The list may have been read before the question ended.
    if (ending && ticket > this.tickets.read) return false;

    return !questions || (questions.isNew(item) && !(item.reason === "terminal" && this.hasBacklog(questions)));
  }

  /** @param {OpenQuestion} item */
  needsPayload(item) {
    return !!item.truncated && !this.sought.has(item) && this.needsCard(item) && !this.knownRequest(item);
  }

  /** Reads one payload at a time, and then applies the list again. @param {OpenQuestion} item */
  async readListedPayload(item) {
    if (this.isReadingPayload) return;

    this.isReadingPayload = true;
    await this.readPayload(item).catch(retryPause);
    this.isReadingPayload = false;
    if (!this.signal.aborted) this.applyList();
  }

  /** Adds a truncated item with its payload from the history. @param {OpenQuestion} item */
  async readPayload(item) {
    const request = await readRequest(this.client, item.event, this.signal);
    this.signal.throwIfAborted();
    this.sought.add(item);
    this.onChange(this.add(item, request));
  }

  /** Applies the items that need no further request. Returns the new questions. @param {OpenQuestion[]} items */
  addWhole(items) {
    return items.flatMap((item) => (this.needsPayload(item) ? [] : this.add(item)));
  }

  /** Applies an item of the list. Returns its question if that is new. @param {OpenQuestion} item */
  add(item, whole = item.truncated && this.knownRequest(item)) {
    const { event, updates = [], reason, truncated } = item;
    let added;
    if (this.needsCard(item)) {
      const request = whole ?? parseEvent("", event);
      const moves = updates.map((update) => parseEvent("", update));
      for (const one of [request, ...moves]) this.sessions.apply(one);
      added = this.questionsOf(event)?.addListed(request, moves, reason === "terminal");
      if (added) added.isTruncated = truncated && !whole;
    }

    const announcement = updates.find(({ type }) => type === "attention.requested");
    if (announcement) this.questionsOf(event)?.addAnnouncement(event.id, announcement.id);
    return added ? [added] : [];
  }
}
