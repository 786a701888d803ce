// @ts-check
// Tracks which questions (`attention.requested`) of a session still wait for an answer. Live events close them by the
// rules of `GET /questions`. The rules that need a session's past are left to the relay, which `QuestionReader` asks.
import { comparePositions, relayNow } from "../base/state.js";
import { asText, parseTime } from "../shared/event.js";
import { member, says } from "../shared/words.js";
import { firstLine, itemsOf } from "./fields.js";
/** @import { AepEvent } from "../shared/event.js" */
/** @import { ListedQuestion } from "./reader.js" */

/** Maximum number of questions remembered per session. Closed ones are forgotten first, then the oldest. */
const QUESTIONS = 200;

/** The agents whose older hooks leave a question to the terminal after a timeout, without saying so. */
const TERMINAL_AGENTS = ["claude-code", "codex"];
const DISMISSED_KEY = `aep-relay dismissed ${location.pathname}`;
const DISMISSED = "Dismissed.";
const HIDDEN = "Dismissed only in this browser.";
/** Maximum dismissed questions that the browser remembers. The oldest of them appears again after a reload. */
const DISMISSALS = 500;

/** Reports whether the user is at the desk. It neither closes nor moves a question. */
export const PRESENCE = "x.aep-relay.attention.presence";

/** The event types that close a question, and what the page then shows. `attention.routed` must be a dismissal. */
export const CLOSED_BY = new Map([
  ["attention.answered", "Answered."],
  ["attention.resolved", "The agent no longer waits for an answer."],
  ["attention.timeout", "This question timed out."],
  ["attention.routed", DISMISSED],
  ["run.finished", "The run has finished."],
  ["run.failed", "The run has failed."],
  ["run.cancelled", "The run was cancelled."],
  ["session.ended", "The session has ended."],
]);

/**
 * @typedef {object} Question
 * @property {string} id
 * @property {string[]} ids The ids by which an event can name it: also those that it had before it moved to the terminal.
 * @property {string} session
 * @property {string} [run]
 * @property {number} epoch
 * @property {number} [seq]
 * @property {number} ms When it was asked.
 * @property {number} deadline In milliseconds, or `NaN` if it has none.
 * @property {string} gist The request in one line.
 * @property {boolean} isInTerminal Whether it can be answered only in the agent's own interface.
 * @property {AepEvent} [event] The request, until an event closes the question.
 * @property {boolean} [isMoved] Whether it continues another question in the terminal.
 * @property {boolean} [isContinued] Whether another question continues this one.
 * @property {boolean} [isInferred] Whether it has no request of its own, so that no event will close it.
 * @property {boolean} [isTruncated] Whether the relay no longer has the request's payload.
 * @property {"backlog" | "list"} [pending] Why it is not shown yet: its end may be about to arrive, or the relay has to confirm it.
 * @property {boolean} [isHeld] Whether the page has told the agent that someone is there to answer.
 * @property {boolean} [isDenied]
 * @property {string} [closed] Why the question no longer waits.
 * @property {boolean} [isExpired] Whether it closed without an event that says what became of it.
 * @property {boolean} [isUnlisted] Whether it closed only because the relay did not list it.
 */

/** Returns a question's deadline in milliseconds, or `NaN`. One without a zone is local. @param {AepEvent} request */
export function deadlineOf(request) {
  const text = asText(request.data.expires_at) ?? "";
  // `Date` reads further notations, such as RFC 2822, but it would take a plain number for a year.
  return parseTime(text, "") || (Number.isNaN(Number(text)) ? Date.parse(text) : NaN);
}

/**
 * Returns why a question has expired, or "". An agent that was killed cannot report that itself.
 * @param {AepEvent} request
 * @param {number} epoch The session's latest epoch, which rises when its agent restarts.
 */
export function expiryOf(request, epoch) {
  if (deadlineOf(request) <= relayNow()) return "This question has expired.";
  return request.epoch < epoch ? "This question has expired, because its agent restarted." : "";
}

/** Returns whether an event reports that a request was denied. @param {AepEvent} event */
export const isDenial = ({ type, data }) => type === "attention.answered" && member(data, "answer.option") === "deny";

/** Returns whether an event dismisses the question in its `subject`. @param {AepEvent} event */
export const isDismissal = ({ type, seq, attributes }) => type === "attention.routed" && seq === undefined && attributes.relaydismiss === true;

/** Returns whether an event says that an answer cannot be given through the relay. @param {AepEvent} event */
const excludesRelay = ({ data }) => Array.isArray(data.respond_via) && !data.respond_via.includes("control");

/** Returns whether an event leaves the question that it names to the terminal. @param {AepEvent} event */
export function movesToTerminal(event) {
  if (event.type === "attention.timeout") return excludesRelay(event) || TERMINAL_AGENTS.includes(event.agent);
  return event.type === "attention.resolved" && excludesRelay(event);
}

/** Returns whether a question is Claude Code's announcement of the prompt that follows a timeout. @param {Question} question @param {Question} earlier */
const announces = ({ isInTerminal, isMoved, event, epoch, seq = 0 }, earlier) =>
  !!earlier.isInferred && isInTerminal && !isMoved && !event?.subject && earlier.epoch === epoch && earlier.seq === seq - 1;

/** @param {AepEvent} request @returns {Question} */
function questionOf(request) {
  const { id, session = "", run, epoch, seq, ms } = request;
  const isInTerminal = excludesRelay(request);
  // A part of a string can keep the whole string in memory, and a copy does not.
  const gist = structuredClone(says(request));
  return { id, ids: [id], session, run, epoch, seq, ms, deadline: deadlineOf(request), gist, isInTerminal, event: request };
}

/** The questions that a user who may not answer them has dismissed in this browser, oldest first. */
const dismissals = {
  /** @type {string[]} */
  keys: [],
  keyOf: (/** @type {Question} */ { session, id }) => JSON.stringify([session, id]).slice(0, 600),
  load() {
    try {
      this.keys = localStorage.getItem(DISMISSED_KEY)?.split("\n") ?? [];
    } catch {
      // The browser blocks storage.
    }
  },
  /** @param {Question} question */
  add(question) {
    this.load();
    this.keys = [...this.keys, this.keyOf(question)].slice(-DISMISSALS);
    try {
      localStorage.setItem(DISMISSED_KEY, this.keys.join("\n"));
    } catch {
      // The question then appears again after a reload.
    }
  },
};
dismissals.load();

/** The questions of one session. Applying an event a second time changes nothing. */
export class Questions {
  /** Oldest first. @type {Map<string, Question>} */
  byId = new Map();
  /** The questions that wait for an answer, oldest first. @type {Question[]} */
  open = [];

  /** The open questions, and those that are not shown yet. */
  get unclosed() {
    return [...this.byId.values()].filter(({ closed }) => !closed);
  }

  /** Returns the latest form of the question that has this id. @param {string | undefined} id */
  find(id) {
    return id === undefined ? undefined : [...this.byId.values()].findLast(({ ids }) => ids.includes(id));
  }

  /** Applies an event. Returns whether its type can affect questions. @param {AepEvent} event */
  apply(event) {
    const closed = CLOSED_BY.get(event.type);
    if (isDismissal(event)) this.dismiss(event.subject);
    else if (closed && closed !== DISMISSED) this.close(event, closed);
    else if (event.type === "attention.requested") this.request(event);
    else if (event.type === PRESENCE) this.skip(event);
    else return false;
    this.refresh();
    return true;
  }

  /** Keeps an event from separating a move to the terminal and its announcement. @param {AepEvent} event */
  skip({ epoch, seq = 0 }) {
    for (const question of this.unclosed) if (question.isInferred && question.epoch === epoch && question.seq === seq - 1) question.seq = seq;
  }

  /** Applies an item of the relay's list. Returns its question if that is new and open. @param {ListedQuestion} item */
  applyListed({ request, updates, isInTerminal, isTruncated }) {
    const before = this.find(request.id);
    this.request(request);
    const asked = this.byId.get(request.id);
    const announcement = updates.find(({ type }) => type === "attention.requested");
    const hasMoved = updates.length > 0 || (isInTerminal && !asked?.isInTerminal);
    if (hasMoved && asked?.event && (!asked.closed || asked.isExpired)) {
      // The token may not be allowed to read the event that moved the question.
      const move = updates.find((update) => update !== announcement) ?? { ...request, id: `${request.id} moved` };
      this.handOver(asked, asked.event, { ...move, seq: announcement?.seq ? announcement.seq - 1 : move.seq });
    }
    if (announcement) this.request(announcement);
    this.refresh();
    const question = this.find(request.id);
    if (!question || question === before || question.closed) return undefined;
    if (!before || before.isUnlisted) question.isTruncated = isTruncated;
    return question;
  }

  /** Closes a question that the relay no longer lists. @param {Question} question */
  closeUnlisted(question) {
    if (question.closed) return;
    const expiry = question.event && expiryOf(question.event, 0);
    Object.assign(question, { closed: expiry || CLOSED_BY.get("attention.resolved"), isExpired: !!expiry, isUnlisted: true });
    this.refresh();
  }

  /** Shows a pending question. @param {Question} question */
  reveal(question) {
    question.pending = undefined;
    this.refresh();
  }

  refresh() {
    while (this.byId.size > QUESTIONS) {
      const all = [...this.byId];
      const [key, forgotten] = all.find(([, question]) => question.closed) ?? all[0];
      forgotten.closed ??= `More than ${QUESTIONS} questions are open. Answer this one with aep-relay send.`;
      this.byId.delete(key);
    }
    this.open = this.unclosed.filter(({ pending }) => !pending);
  }

  /** Adds a request's question unless it is known. @param {AepEvent} event */
  request(event) {
    const known = this.find(event.id);
    if (known && !known.isUnlisted) return;
    // An agent may ask again after the relay has lost its question.
    for (const id of known?.ids ?? []) this.byId.delete(id);
    this.add(questionOf(event));
  }

  /** @param {Question} question */
  add(question) {
    const all = [...this.byId.values()];
    const last = all.findLast((other) => comparePositions(other, question) <= 0);
    if (last && announces(question, last)) {
      // That is the same question, and an event will close it.
      this.byId.delete(last.id);
      question = Object.assign(last, { id: question.id, ids: [...last.ids, question.id], isInferred: false });
    }
    if (dismissals.keys.includes(dismissals.keyOf(question))) question.closed = HIDDEN;
    this.byId.set(question.id, question);
    // The relay lists the newest questions first.
    if (last !== all.at(-1)) this.byId = new Map([...this.byId].sort(([, a], [, b]) => comparePositions(a, b)));
  }

  /** Closes the questions that an event ends. @param {AepEvent} event @param {string} closed */
  close(event, closed) {
    const { type, run, subject, cause, data } = event;
    for (const question of [...this.byId.values()]) {
      const request = question.event;
      if (type.startsWith("attention.")) {
        if (!question.ids.some((id) => id === subject || id === cause)) continue;
        // The agent's word replaces an expiry, since an answer can arrive at the last moment.
        if (question.closed && !question.isExpired && !question.isUnlisted) continue;
        if (movesToTerminal(event)) {
          if (request && !question.isMoved) this.handOver(question, request, event);
          continue;
        }
        // Report the option that the agent applied: another user may have answered first.
        const applied = itemsOf(request?.data.options).find(({ id }) => id === member(data, "answer.option"));
        const isAnswered = type === "attention.answered" || data.resolution === "answered";
        const answered = isAnswered && data.via === "oob" ? "Answered in the terminal" : "Answered";
        question.closed = applied ? `${answered}: ${firstLine(applied.label).slice(0, 100)}.` : isAnswered ? `${answered}.` : closed;
        Object.assign(question, { event: undefined, isExpired: false, isUnlisted: false, isDenied: isDenial(event) });
      } else if (comparePositions(question, event) <= 0 && (type === "session.ended" || question.run === run)) {
        question.closed ??= closed;
        Object.assign(question, { event: undefined, isUnlisted: false });
      }
    }
  }

  /** Continues a question in the terminal. @param {Question} earlier @param {AepEvent} request @param {AepEvent} end */
  handOver(earlier, request, end) {
    const { id, epoch, seq, ms } = end;
    const usual = end.type === "attention.timeout" && !earlier.isInTerminal ? "The time to answer here has run out." : "";
    const reason = asText(end.data.terminal_reason) || asText(request.data.terminal_reason) || usual;
    const data = { ...request.data, respond_via: ["oob"], expires_at: undefined, terminal_reason: reason };
    const { isTruncated } = earlier;
    const moved = { ...questionOf({ ...request, id, epoch, seq, ms, data }), ids: [earlier.id, id], isMoved: true, isInferred: true, isTruncated };
    const announcement = [...this.byId.values()].find((other) => !other.closed && announces(other, moved));
    const continued = { closed: "Waiting in the terminal.", event: undefined, isExpired: false, isUnlisted: false, isContinued: true };
    Object.assign(earlier, continued);
    this.add(moved);
    if (!announcement) return;
    // The announcement has overtaken the relay's list, and got a card of its own.
    this.byId.delete(announcement.id);
    this.add({ ...announcement });
    Object.assign(announcement, continued);
  }

  /** Closes a question that a user has dismissed for everybody. @param {string | undefined} id */
  dismiss(id) {
    const question = this.find(id);
    if (!question || (question.closed && !question.isExpired && !question.isUnlisted)) return;
    Object.assign(question, { closed: DISMISSED, event: undefined, isExpired: false, isUnlisted: false });
    this.refresh();
  }

  /** Stops showing a question in this browser. @param {Question} question */
  hide(question) {
    dismissals.add(question);
    question.closed ??= HIDDEN;
    this.open = this.open.filter((other) => other !== question);
  }

  /** Closes the questions that have expired. @param {number} epoch */
  expire(epoch) {
    this.open = this.open.filter((question) => {
      const closed = question.event && expiryOf(question.event, epoch);
      if (closed) Object.assign(question, { closed, isExpired: true });
      return !question.closed;
    });
  }
}
