// @ts-check
// The questions (`attention.requested`) of a session as the page shows them, and the words for how they ended.
// `QuestionReader` keeps them in line with the relay's list.
import { comparePositions, relayNow } from "../base/state.js";
import { asText, isObject, parseTime } from "../../shared/event.js";
import { DISMISSED_KEY } from "../../shared/user.js";
import { member, says } from "../../shared/words.js";
import { firstLine, itemsOf } from "./fields.js";
/** @import { OpenQuestion } from "../../library/client/types.js" */
/** @import { Position } from "../base/state.js" */
/** @import { AepEvent } from "../../shared/event.js" */

/** Maximum number of questions remembered per session. Closed ones are forgotten first, then the oldest. */
const QUESTIONS = 200;

const DISMISSED = "Dismissed.";
const HIDDEN = "Dismissed only in this browser.";
/** Maximum dismissed questions that the browser remembers. The oldest of them appears again after a reload. */
const DISMISSALS = 500;

/** What the page says about a question that has closed after an event of each type. `attention.routed` must be a dismissal. */
export const ENDINGS = new Map([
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
 * @property {AepEvent} [event] The request, until the question has closed and has its ending.
 * @property {boolean} [isMoved] Whether it continues another question in the terminal.
 * @property {Position} [follows] For a possible announcement, the event from which only presence events separate it.
 * @property {boolean} [isContinued] Whether another question continues this one.
 * @property {boolean} [isInferred] Whether it has no request of its own, so that no event will name its end.
 * @property {boolean} [isTruncated] Whether the relay no longer has the request's payload.
 * @property {boolean} [isPending] Whether it does not count as open until the relay's list confirms it.
 * @property {number} [ticket] A list from before this ticket of `watchQuestions` says nothing about it.
 * @property {number} [checks] How often the list is read again before it overrules the live events.
 * @property {boolean} [isHeld] Whether the page has told the agent that someone is there to answer.
 * @property {Ending} [ending]
 * @property {string} [closed] Why the question no longer waits.
 * @property {boolean} [isExpired] Whether it closed without an event that says what became of it.
 * @property {boolean} [isUnlisted] Whether only the list or only an event has closed it, so that a later list may open it again.
 *
 * @typedef {object} Ending What an event says about the end of a question.
 * @property {string} text
 * @property {boolean} isAnswer
 * @property {boolean} isDenial
 * @property {boolean} isFromTerminal Whether the answer was given in the agent's own interface.
 * @property {Record<string, unknown>} [answer] The applied answer, as far as its capture level shows it.
 * @property {string} [command] The id of the command that carried the applied answer, or of its acknowledgement.
 * @property {AepEvent} [move] The event, if it says that the agent now waits in its terminal.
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

/** Returns whether an event names a question, or ends its run or session. @param {AepEvent} event @param {Question} question */
function isAbout(event, question) {
  const { type, subject, cause, run } = event;
  if (type.startsWith("attention.")) return question.ids.some((id) => id === subject || id === cause);
  return comparePositions(question, event) <= 0 && (type === "session.ended" || question.run === run);
}

/** Returns whether an event about a question reports its answer, which closes it on every relay. @param {AepEvent} event @param {Question} question */
export function isFinalAnswer(event, question) {
  const isResolved = event.type === "attention.resolved" && event.data.resolution === "answered" && !excludesRelay(event);
  // An earlier event may concern an earlier question with the same id.
  return (event.type === "attention.answered" || isResolved) && comparePositions(question, event) < 0;
}

/** @param {AepEvent} event @param {Question} question @returns {Ending} */
function endingOf(event, question) {
  const { type, data } = event;
  // Report the option that the agent applied: another user may have answered first.
  const applied = itemsOf(question.event?.data.options).find((option) => option.id === member(data, "answer.option"));
  const isAnswer = type.startsWith("attention.") && (type === "attention.answered" || data.resolution === "answered" || !!applied);

  const isFromTerminal = data.via === "oob";
  const place = isFromTerminal ? " in the terminal" : "";
  const option = applied ? `: ${firstLine(applied.label).slice(0, 100)}` : "";
  const move = type.startsWith("attention.") && !isAnswer && excludesRelay(event) ? event : undefined;
  const text = isAnswer ? `Answered${place}${option}.` : String(ENDINGS.get(type));
  const command = type === "attention.answered" && !question.ids.includes(event.cause ?? "") ? event.cause : undefined;
  return { text, isAnswer, isDenial: isDenial(event), isFromTerminal, answer: isObject(data.answer) ? data.answer : undefined, command, move };
}

/** @param {AepEvent} request @returns {Question} */
export function questionOf(request) {
  const { id, session = "", run, epoch, seq, ms } = request;
  const isInTerminal = excludesRelay(request);
  // A part of a string can keep the whole string in memory, and a copy does not.
  const gist = structuredClone(says(request));
  return { id, ids: [id], session, run, epoch, seq, ms, deadline: deadlineOf(request), gist, isInTerminal, event: request };
}

/** Returns the form in which a question continues in the terminal. @param {AepEvent} request @param {AepEvent[]} updates @returns {Question} */
function movedQuestionOf(request, updates) {
  // The token may not be allowed to read the event that moved the question.
  const move = updates.find(({ type }) => type !== "attention.requested") ?? { ...request, id: `${request.id} moved` };
  const usual = move.type === "attention.timeout" && !excludesRelay(request) ? "The time to answer here has run out." : "";
  const reason = asText(move.data.terminal_reason) || asText(request.data.terminal_reason) || usual;

  const { id, epoch, seq, ms } = move;
  const data = { ...request.data, respond_via: ["oob"], expires_at: undefined, terminal_reason: reason };
  return { ...questionOf({ ...request, id, epoch, seq, ms, data }), ids: [request.id, id], isMoved: true, isInferred: true };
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
  has(question) {
    return this.keys.includes(this.keyOf(question));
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

/** The questions of one session. */
export class Questions {
  /** By the id of their first request, oldest first. @type {Map<string, Question>} */
  byId = new Map();
  /** The questions that wait for an answer, oldest first. @type {Question[]} */
  open = [];
  /** The positions on both sides of the latest series of presence events. @type {{before: Position, after: Position} | undefined} */
  presence;
  /** The session's latest epoch. */
  epoch = 0;

  /** The open questions, and the pending ones. */
  get unclosed() {
    return [...this.byId.values()].filter(({ closed }) => !closed);
  }

  /** Returns the latest form of the question that has this id. @param {string | undefined} id */
  find(id) {
    return id === undefined ? undefined : [...this.byId.values()].findLast(({ ids }) => ids.includes(id));
  }

  /** Notes what an event says about the end of questions. Returns those that it puts in doubt. @param {AepEvent} event */
  noteEnding(event) {
    if (isDismissal(event)) this.dismiss(event.subject);
    if (!ENDINGS.has(event.type) || event.type === "attention.routed") return [];

    const concerned = [...this.byId.values()].filter((question) => isAbout(event, question) && !question.ids.includes(event.id));
    for (const question of concerned) {
      // The agent's word replaces an expiry, since an answer can arrive at the last moment.
      const isUnexplained = question.isExpired ? event.type.startsWith("attention.") : question.isUnlisted;
      if (question.closed && !isUnexplained) continue;

      const ending = endingOf(event, question);
      if (!question.ending || question.ending.move || (ending.isAnswer && !question.ending.isAnswer)) question.ending = ending;
      if (question.closed) this.close(question);
    }
    return concerned.filter(({ closed }) => !closed);
  }

  /** Returns whether an item of the relay's list needs a new card. @param {OpenQuestion} item */
  isNew({ event, updates, reason }) {
    const known = this.byId.get(event.id);
    if (!known || known.isUnlisted) return true;
    if (known.isMoved || known.closed === DISMISSED || known.closed === HIDDEN) return false;
    if (known.closed && known.ending?.isAnswer) return false;
    return !!updates?.length || (reason === "terminal" && !known.isInTerminal);
  }

  /** Adds a question of the relay's list in place of its earlier form. @param {AepEvent} request @param {AepEvent[]} updates @param {boolean} isInTerminal */
  addListed(request, updates, isInTerminal) {
    const hasMoved = updates.length > 0 || (isInTerminal && !excludesRelay(request));
    const question = hasMoved ? movedQuestionOf(request, updates) : questionOf(request);
    this.supersede(request.id);
    return this.add(question);
  }

  /** Gives a moved question the id of the request that announced it in the terminal. @param {string} firstId @param {string} id */
  addAnnouncement(firstId, id) {
    const question = this.byId.get(firstId);
    if (!question?.isMoved || question.ids.includes(id)) return;

    this.supersede(id);
    Object.assign(question, { id, ids: [...question.ids, id], isInferred: false });
    if (dismissals.has(question)) question.closed ??= HIDDEN;
    this.refresh();
  }

  /** Returns the position before the presence events that directly precede this one, if there are any. @param {Position} position */
  beforePresence(position) {
    return this.presence && !comparePositions(this.presence.after, position) ? this.presence.before : undefined;
  }

  /** @param {AepEvent} event */
  notePresence({ epoch, seq = 0 }) {
    this.presence = { before: this.beforePresence({ epoch, seq }) ?? { epoch, seq: seq - 1 }, after: { epoch, seq: seq + 1 } };
  }

  /** Returns the moved question that this one only announces. After a presence event, the relay lists both. @param {Question} question */
  announcedBy({ follows }) {
    return follows && [...this.byId.values()].find((other) => other.isInferred && !other.isUnlisted && !comparePositions(other, follows));
  }

  /** Removes a question that another one continues. @param {string} id */
  supersede(id) {
    const earlier = this.byId.get(id);
    if (earlier) Object.assign(earlier, { closed: "Waiting in the terminal.", event: undefined, isContinued: true });
    this.byId.delete(id);
  }

  /** Closes a question that the relay does not list. @param {Question} question */
  close(question) {
    const { ending, event } = question;
    const expiry = event && expiryOf(event, this.epoch);
    if (ending) Object.assign(question, { closed: ending.text, event: undefined, isExpired: false, isUnlisted: false });
    else Object.assign(question, { closed: expiry || ENDINGS.get("attention.resolved"), isExpired: !!expiry, isUnlisted: true });

    const announced = ending && this.announcedBy(question);
    if (announced && !announced.closed) this.close(Object.assign(announced, { ending }));
    this.refresh();
  }

  /** Notes the session's epoch. A restart explains the questions that the list has already dropped. @param {number} epoch */
  noteEpoch(epoch) {
    if (epoch <= this.epoch) return;

    this.epoch = epoch;
    // A wait in the terminal usually ends without an event that names it.
    for (const question of this.byId.values()) if (question.isUnlisted && !question.ending && !question.isInTerminal) this.close(question);
  }

  /** Takes the live events' word for a pending question, until a list arrives. @param {Question} question */
  presume(question) {
    const { ending, event, ticket, isMoved, isTruncated } = question;
    if (!ending || (ending.move && isMoved)) return this.confirm(question);
    if (ending.move && event) return void Object.assign(this.addListed(event, [ending.move], true), { ticket, isTruncated });

    this.close(question);
    question.isUnlisted = true;
  }

  /** Counts a question as open. @param {Question} question */
  confirm(question) {
    const { isPending } = question;
    Object.assign(question, { isPending: false, checks: 0, ending: undefined });
    if (isPending) this.refresh();
  }

  refresh() {
    while (this.byId.size > QUESTIONS) {
      const all = [...this.byId];
      const [key, forgotten] = all.find(([, question]) => question.closed) ?? all[0];
      forgotten.closed ??= `More than ${QUESTIONS} questions are open. Answer this one with aep-relay send.`;
      this.byId.delete(key);
    }
    this.open = this.unclosed.filter((question) => !question.isPending && !this.announcedBy(question));
  }

  /** @param {Question} question */
  add(question) {
    if (dismissals.has(question)) question.closed = HIDDEN;
    this.byId.set(question.ids[0], question);
    this.byId = new Map([...this.byId].sort(([, a], [, b]) => comparePositions(a, b)));
    this.refresh();
    return question;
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

  /** Closes the questions that have expired. */
  expire() {
    this.open = this.open.filter((question) => {
      const closed = question.event && expiryOf(question.event, this.epoch);
      if (closed) Object.assign(question, { closed, isExpired: true });
      return !question.closed;
    });
  }
}
