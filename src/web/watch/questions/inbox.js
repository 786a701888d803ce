// @ts-check
// The inbox: the open questions of all sessions, the most urgent first, and below them the latest closed ones.
// A closed question keeps its place while the user has yet to see what became of an answer.
import { Channel } from "../base/channel.js";
import { arrange, redraw } from "../base/frames.js";
import { eventsOf, isFilterable } from "../base/history.js";
import { state } from "../base/state.js";
import { $, setText } from "../../shared/elements.js";
import { count } from "../../shared/words.js";
import { QuestionCard, isOnScreen } from "./card.js";
import { mayBeRounded } from "./numbers.js";
import { readRequest } from "./reader.js";
/** @import { Entry } from "../events/store.js" */
/** @import { Follower } from "../follow.js" */
/** @import { Question } from "./questions.js" */

/** Maximum cards of open questions. The others appear as these close. */
const OPEN_CARDS = 100;
/** Maximum lines for closed questions. */
const CLOSED_CARDS = 3;
/** Milliseconds for which a card waits for the tool call that its question is about. */
const CAUSE_TIMEOUT = 5000;
/** Milliseconds for which a card's buttons ignore the pointer after they have appeared, moved or become enabled. */
const SETTLE_MS = 800;
/** Milliseconds for which a received answer is confirmed in its card's place, if the closed questions are off screen. */
const CONFIRMATION_MS = 4000;
/** The elements that scroll the cards. */
const SCROLLERS = "html, main, #questions";

/** Sums a property of `SCROLLERS`. @param {"scrollTop" | "scrollHeight"} name */
const scrollSum = (name) => [...document.querySelectorAll(SCROLLERS)].reduce((total, box) => total + box[name], 0);

/** Orders questions by the numbers that `rank` gives them. @param {(question: Question) => number[]} rank */
const byRank = (rank) => (/** @type {Question} */ a, /** @type {Question} */ b) => {
  const other = rank(b);
  return rank(a).map((value, index) => value - other[index]).find(Boolean) ?? 0;
};

export class Inbox {
  /** The cards of open questions. @type {Map<Question, QuestionCard>} */
  open = new Map();
  /** The cards of closed questions, the latest first. @type {QuestionCard[]} */
  closed = [];
  /** The cards of closed questions that are still among the open ones, and the earliest time at which each leaves. @type {Map<QuestionCard, number>} */
  lingering = new Map();
  /** The open and the lingering cards at the last drawing, in order. @type {QuestionCard[]} */
  arranged = [];
  /** The closed questions that have had their line. @type {WeakSet<Question>} */
  reported = new WeakSet();
  /** The question that a link or a notification names. @type {{session: string, id: string, isRead?: boolean, isShown?: boolean, outcome?: string} | undefined} */
  linked;
  /** The place and state of each card at the last drawing. @type {WeakMap<QuestionCard, {top: number, isDisabled: boolean, isFrozen: boolean, timer: number}>} */
  places = new WeakMap();
  /** The summed offsets and heights of `SCROLLERS` at the last drawing. */
  scroll = { top: 0, height: 0 };

  /** @param {Follower} follower @param {(session: string) => void} onSelect */
  constructor(follower, onSelect) {
    this.follower = follower;
    this.roster = follower.roster;
    this.onSelect = onSelect;
    // A notice can move the cards between two drawings. The observer runs before the browser paints that.
    const observer = new ResizeObserver(() => this.guardClicks(false));
    for (const part of document.querySelectorAll("body, main, main > *")) observer.observe(part);
  }

  /** Returns whether a question is the linked one, or continues it in the terminal. @param {Question} question */
  isLinked({ session, ids }) {
    return session === this.linked?.session && ids.includes(this.linked.id);
  }

  hideClosed() {
    this.closed = [];
  }

  /** Returns the event that a question names as its cause, if the relay still has it. @param {Question} question */
  async causeOf({ session, event }) {
    const id = event?.cause;
    if (id === undefined) return undefined;
    const isCause = (/** @type {Entry} */ entry) => entry.event?.id === id && entry.event.session === session;
    const loaded = (state.view?.store.entries.findLast(isCause) ?? this.follower.recent.entries.findLast(isCause))?.event;
    if (loaded || !isFilterable(id)) return loaded;
    const query = { filter: { id }, limit: 1, signal: AbortSignal.timeout(CAUSE_TIMEOUT) };
    return this.follower.client.history(session, query).then((page) => eventsOf(page)[0], () => undefined);
  }

  /** Reads a request again if the relay's list, which is parsed as a whole, may have rounded its numbers. @param {Question} question */
  async publishedRequestOf({ event, isMoved }) {
    if (!event || event.json || isMoved || !mayBeRounded(event.data)) return undefined;
    return readRequest(this.follower.client, event, AbortSignal.timeout(CAUSE_TIMEOUT)).catch(() => undefined);
  }

  /** @param {Question} question */
  newCard(question) {
    const card = new QuestionCard(question, new Channel(this.roster, question.session), this.onSelect, (element) => this.reveal(element));
    if (!question.closed)
      card.filling = Promise.all([this.causeOf(question), this.publishedRequestOf(question)]).then((events) => card.fill(...events)).then(redraw);
    return card;
  }

  /** Shows a question although the others are not up to date. Resolves when its card is complete. @param {Question} question */
  async add(question) {
    const card = this.open.get(question) ?? this.newCard(question);
    this.open.set(question, card);
    redraw();
    await card.filling;
  }

  /** Gives a closed question its line, once. @param {Question} question */
  report(question) {
    if (this.reported.has(question)) return;
    this.reported.add(question);
    const card = this.open.get(question) ?? this.newCard(question);
    this.lingering.set(card, card.verdict && !isOnScreen($("answered")) ? performance.now() + CONFIRMATION_MS : 0);
  }

  /** Moves the lingering cards that have nothing more to say to the closed ones. */
  settle() {
    for (const [card, until] of this.lingering) {
      if (card.isUnsettled || (!card.isAcknowledged && performance.now() < until)) continue;
      this.lingering.delete(card);
      this.closed = [card, ...this.closed].slice(0, CLOSED_CARDS);
    }
  }

  /** Returns the open cards, with each lingering one after the card that it followed. @param {QuestionCard[]} open */
  withLingering(open) {
    const cards = [...open];
    this.arranged.forEach((card, index) => {
      if (!this.lingering.has(card)) return;
      const previous = this.arranged.slice(0, index).findLast((other) => cards.includes(other));
      cards.splice(previous ? cards.indexOf(previous) + 1 : 0, 0, card);
    });
    return cards;
  }

  /** Chooses the cards to show. Returns the questions that could have one. */
  select() {
    const { sessions, isCurrent } = this.follower;
    // During a replay, a question can look open although its answer follows.
    const current = isCurrent ? sessions.shownQuestions() : [];
    // A card with the user's entries stays until its question closes. A pending one stays until the relay's list decides.
    const isInUse = (/** @type {Question} */ question) => !!(this.open.get(question)?.hasDraft || this.open.get(question)?.attempt);
    const isKept = (/** @type {Question} */ question) =>
      (question.isPending || isInUse(question)) && sessions.byName.get(question.session)?.questions.byId.get(question.ids[0]) === question;
    const kept = [...this.open.keys()].filter((question) => !question.closed && (!isCurrent || isKept(question)));
    const wanted = new Set([...current, ...kept]);
    // Cards of equal rank keep their order.
    const all = [...new Set([...this.open.keys(), ...wanted])].filter((question) => wanted.has(question));
    for (const question of this.open.keys()) if (question.closed) this.report(question);
    if (isCurrent) {
      // An expired question explains why the selected session's agent has stopped waiting.
      const latest = [...(state.view && sessions.byName.get(state.view.name)?.questions.byId.values()) ?? []].at(-1);
      if (latest?.isExpired) this.report(latest);
      const linked = this.linkedQuestion();
      if (linked?.closed) this.report(linked);
    }
    this.settle();
    this.closed = this.closed.filter(({ question }) => !question.isContinued);
    const isAbandoned = (/** @type {Question} */ { deadline, session }) => !deadline && !this.roster.bySession.has(session);
    const rank = (/** @type {Question} */ question) => [
      Number(!this.isLinked(question)),
      question.isInTerminal ? 1 : isAbandoned(question) ? 2 : 0,
      Number(question.session !== state.view?.name),
      question.deadline || Number.MAX_SAFE_INTEGER,
      // An agent that has long waited in its terminal may have been killed there.
      question.isInTerminal ? -question.ms : question.ms,
    ];
    const shown = all.sort(byRank(rank)).filter((question, index) => index < OPEN_CARDS || isInUse(question));
    this.open = new Map(shown.map((question) => [question, this.open.get(question) ?? this.newCard(question)]));
    return all;
  }

  linkedQuestion() {
    return this.linked && this.follower.sessions.byName.get(this.linked.session)?.questions.find(this.linked.id);
  }

  /** Says why the first card is not the linked question, so that nobody answers it by mistake. */
  linkNotice() {
    if (this.linked?.outcome) return `The linked question has closed. ${this.linked.outcome}`;
    if (!this.linked || this.linked.isShown) return "";
    const isMissing = this.linked.isRead && !this.linkedQuestion();
    return isMissing ? "The linked question is not here. The relay no longer has it, or your token may not read it." : "Loading the linked question…";
  }

  /** Says why the cards may not be all open questions. @param {number} total */
  extentNotice(total) {
    const unshown = total > OPEN_CARDS ? `${count(total - OPEN_CARDS)} more will appear as these close.` : "";
    return `${this.follower.loss.notice} ${unshown}`.trim();
  }

  draw() {
    const before = this.arranged;
    const focused = before.find(({ element }) => element.contains(document.activeElement));
    const all = this.select();
    const waiting = all.filter(({ session }) => !this.follower.sessions.byName.get(session)?.isSilent).length;
    const open = [...this.open.values()].filter((card) => card.isFilled);
    const cards = (this.arranged = this.withLingering(open));
    // A card that collapses in its place can leave the window.
    const collapsing = cards.find((card) => card.verdict && !card.isUnsettled && isOnScreen(card.controls));
    for (const card of [...cards, ...this.closed]) card.update(this.follower.sessions.byName.get(card.question.session));
    const linked = [...cards, ...this.closed].find(({ question }) => this.isLinked(question));
    const isArrival = !!linked && !this.linked?.isShown;
    if (isArrival && this.linked) Object.assign(this.linked, { isShown: true, outcome: linked.question.closed });
    const notice = [this.linkNotice(), this.extentNotice(all.length)].join(" ").trim();
    setText($("missing"), notice);
    $("dismiss-loss").hidden = !this.follower.loss.canDismiss;
    setText($("waiting"), waiting ? `${count(waiting)} waiting` : "none waiting");
    $("inbox").hidden = !cards.length && !this.closed.length && !notice;
    // On a small screen, only the selected session's own questions precede its summary.
    $("inbox").classList.toggle("leading", !!this.linkNotice() || cards.some(({ question }) => question.session === state.view?.name));
    $("tidy").hidden = !this.closed.length;
    arrange($("questions"), cards.map(({ element }) => element));
    arrange($("answered"), this.closed.map(({ element }) => element));
    // The focus goes to the next card and not to its button, so that a repeated key press answers nothing.
    if (focused && (focused === collapsing || (focused.question.closed && !cards.includes(focused)))) {
      const next = before.slice(before.indexOf(focused)).find((card) => open.includes(card));
      (next ?? open.at(-1) ?? focused).element.focus({ preventScroll: true });
    }
    collapsing?.element.scrollIntoView({ block: "nearest" });
    if (isArrival) {
      for (const box of document.querySelectorAll(SCROLLERS)) box.scrollTop = 0;
      linked.element.focus({ preventScroll: true });
    }
    for (const card of cards) card.updateStatus();
    this.guardClicks(isArrival || !!collapsing || before.some((card) => !cards.includes(card)));
  }

  /** Scrolls an element into the window. `guardClicks` would take any other scrolling for the user's own. @param {Element} element */
  reveal(element) {
    const before = scrollSum("scrollTop");
    element.scrollIntoView({ block: "nearest" });
    this.guardClicks(scrollSum("scrollTop") !== before);
  }

  /**
   * Keeps a click that was meant for something else from landing on a button that has just taken its place.
   * @param {boolean} isUpset Whether the page has scrolled by itself, removed a card or moved the focus, which can put any card under the pointer.
   */
  guardClicks(isUpset) {
    const [scrolled, height] = [scrollSum("scrollTop"), scrollSum("scrollHeight")];
    // The browser scrolls by itself when the content gets shorter. The user's own scrolling needs no guard.
    const isShifted = isUpset || (scrolled !== this.scroll.top && height !== this.scroll.height);
    this.scroll = { top: scrolled, height };
    for (const card of this.arranged) {
      const { element, request, controls, isFrozen } = card;
      // A collapsed card has no buttons.
      if (!request.isConnected) continue;

      // The buttons follow the request, whose height depends on the other cards.
      const place = { top: request.getBoundingClientRect().bottom + scrolled, isDisabled: controls.disabled, isFrozen };
      const before = this.places.get(card);
      const hasSameButtons = before?.isDisabled === place.isDisabled && before.isFrozen === isFrozen;
      if (!isShifted && hasSameButtons && Math.abs(before.top - place.top) < 2) continue;
      clearTimeout(before?.timer);
      element.classList.add("moving");
      this.places.set(card, { ...place, timer: setTimeout(() => element.classList.remove("moving"), SETTLE_MS) });
    }
  }
}
