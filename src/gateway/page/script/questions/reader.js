// @ts-check
// Reads the open questions from `GET /questions`: all of them at the start and after a gap, and those of one session
// whenever the live events leave a doubt. The relay has seen every event, so its list decides.
import { eventsOf, isAddressable, isFilterable } from "../base/history.js";
import { SESSIONS } from "../base/state.js";
import { parseEvent } from "../shared/event.js";
/** @import { RelayClient } from "../../client.js" */
/** @import { SessionList } from "../sessions/sessions.js" */
/** @import { AepEvent } from "../shared/event.js" */
/** @import { Question } from "./questions.js" */

/** Milliseconds before a failed read is repeated. */
const READ_RETRY = 2000;

/**
 * @typedef {object} ListedQuestion
 * @property {AepEvent} request
 * @property {AepEvent[]} updates The events that moved it to the terminal and announced it there.
 * @property {boolean} isInTerminal
 * @property {boolean} isTruncated Whether `request` lacks its payload.
 */

/** Returns a question's request if the relay still has it. @param {RelayClient} client @param {{session?: string, id: string}} question @param {AbortSignal} signal */
export async function readRequest(client, { session = "", id }, signal) {
  if (!isAddressable(session)) return undefined;
  const isNamed = isFilterable(id) && isAddressable(id);
  const filter = { type: "attention.requested", id: isNamed ? id : undefined };
  const page = await client.history(session, { filter, limit: isNamed ? 1 : 100, signal });
  return eventsOf(page).findLast((event) => event.id === id);
}

export class QuestionReader {
  /** The sessions to read next, one at a time, so that an older list never replaces a newer one. `undefined` stands for all. @type {Set<string | undefined>} */
  queue = new Set();
  /** The read in flight, with the sessions whose events may have overtaken it. @type {{changed: Set<string>} | undefined} */
  current;
  /** Resolves when the queue is empty. @type {Promise<void> | undefined} */
  running;
  /** Resolve the promises of `read`, by session. @type {Map<string | undefined, () => void>} */
  waiters = new Map();
  /** Whether all questions have been read since the latest gap. */
  hasAll = false;
  /** When the latest read of all questions ended, as a value of `performance.now()`. */
  readAllAt = 0;
  isFailing = false;
  /** Whether the relay has said that it cannot list all open questions. */
  isIncomplete = false;

  /**
   * @param {RelayClient} client
   * @param {SessionList} sessions
   * @param {AbortSignal} signal
   * @param {(listed: Question[]) => void} onChange Receives the open questions that the page did not know.
   */
  constructor(client, sessions, signal, onChange) {
    this.client = client;
    this.sessions = sessions;
    this.signal = signal;
    this.onChange = onChange;
  }

  /** Whether the page may lack questions that the relay would list. */
  get isBehind() {
    return !this.hasAll || this.isFailing;
  }

  /** Schedules a read of one session's questions, or of all. @param {string} [name] */
  schedule(name) {
    if (name === undefined) this.hasAll = false;
    this.queue.add(name);
    if (this.queue.size > SESSIONS) this.queue = new Set([undefined]);
    this.running ??= this.run();
  }

  /** Schedules a read of all questions, although the page has no sign that it lacks any. */
  refresh() {
    this.queue.add(undefined);
    this.running ??= this.run();
  }

  /** Like `schedule`, but resolves when such a read has ended. @param {string} [name] @returns {Promise<void>} */
  read(name) {
    this.schedule(name);
    return new Promise((resolve) => this.waiters.set(name, resolve));
  }

  /** Notes a live event that can end a question which the read in flight still lists. @param {string} name */
  noteChange(name) {
    if (this.current && this.current.changed.size < SESSIONS) this.current.changed.add(name);
  }

  async run() {
    while (this.queue.size && !this.signal.aborted) {
      const [name] = this.queue.has(undefined) ? [undefined] : this.queue;
      this.queue.delete(name);
      this.isFailing = await this.reconcile(name).then(() => false, () => true);
      this.current = undefined;
      if (this.signal.aborted) break;
      if (this.isFailing) this.queue.add(name);
      else this.waiters.get(name)?.();
      this.onChange([]);
      if (this.isFailing) await new Promise((resolve) => setTimeout(resolve, READ_RETRY));
    }
    this.running = undefined;
  }

  /** Adds the listed questions, and closes the others. @param {string} [name] */
  async reconcile(name) {
    const { client, sessions, signal } = this;
    this.current = { changed: new Set() };
    const scope = name === undefined ? [...sessions.byName.values()] : [sessions.byName.get(name) ?? []].flat();
    // A question that arrives from now on may be newer than the list.
    const known = scope.flatMap(({ questions }) => questions.unclosed.map((question) => ({ questions, question, pending: question.pending })));
    /** @type {Set<string>} */
    const listed = new Set();
    /** @type {ListedQuestion[]} */
    const truncated = [];
    let isIncomplete = false;
    /** @type {string | null | undefined} */
    let before;
    while (before !== null) {
      const page = await client.questions({ session: name !== undefined && isAddressable(name) ? name : undefined, limit: 1000, before, signal });
      signal.throwIfAborted();
      const items = page.questions.toReversed().map(({ event, updates = [], reason, truncated }) => ({
        request: parseEvent("", event),
        updates: updates.map((update) => parseEvent("", update)),
        isInTerminal: reason === "terminal",
        isTruncated: !!truncated,
      }));
      for (const { request, updates } of items) for (const { id } of [request, ...updates]) listed.add(JSON.stringify([request.session, id]));
      truncated.push(...items.filter((item) => this.needsPayload(item)));
      this.add(items.filter((item) => !this.needsPayload(item)));
      isIncomplete ||= !!page.incomplete;
      before = page.next;
    }
    for (const { questions, question, pending } of known) {
      const isListed = question.ids.some((id) => listed.has(JSON.stringify([question.session, id])));
      // An incomplete list proves nothing, but no event would ever close a wait in the terminal.
      if (!isListed && (!isIncomplete || question.isInferred)) questions.closeUnlisted(question);
      else if (pending === "list" && question.pending === "list") questions.reveal(question);
    }
    for (const item of truncated) {
      const request = await readRequest(client, item.request, signal);
      signal.throwIfAborted();
      this.add([request ? { ...item, request, isTruncated: false } : item]);
    }
    if (name !== undefined) return;
    this.isIncomplete = isIncomplete;
    this.hasAll = !this.queue.has(undefined);
    this.readAllAt = performance.now();
  }

  /** @param {ListedQuestion} item */
  needsPayload({ request, isTruncated }) {
    const question = this.sessions.byName.get(request.session ?? "")?.questions.find(request.id);
    return isTruncated && (!question || !!question.isUnlisted);
  }

  /** @param {ListedQuestion[]} items */
  add(items) {
    const changed = this.current?.changed ?? new Set();
    const added = items.flatMap((item) => {
      const session = this.sessions.apply(item.request);
      for (const update of item.updates) this.sessions.apply(update);
      const question = session?.questions.applyListed(item);
      // The page could not apply that event, because it did not know the question yet.
      if (question && (changed.has(question.session) || changed.size >= SESSIONS)) this.schedule(question.session);
      return question ?? [];
    });
    this.onChange(added);
  }
}
