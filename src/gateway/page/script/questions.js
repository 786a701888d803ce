// @ts-check
// Tracks which questions (`attention.requested`) of a session still wait for an answer.
/* exported Questions */

/** Maximum number of questions remembered per session. Closed ones are forgotten first, then the oldest. */
const QUESTIONS = 200;

/** The event types that close a question, and what the page then shows. */
const CLOSED_BY = new Map([
  ["attention.answered", "Answered."],
  ["attention.resolved", "The agent closed this question."],
  ["attention.timeout", "This question timed out."],
  ["run.finished", "The run has finished."],
  ["run.failed", "The run has failed."],
  ["run.cancelled", "The run was cancelled."],
  ["session.ended", "The session has ended."],
]);

/**
 * @typedef {object} Question
 * @property {string} [run]
 * @property {number} epoch
 * @property {number} seq
 * @property {AepEvent} [event] The request, while the question is open.
 * @property {AepEvent} [answer] The `attention.answered` event.
 * @property {string} [closed] Why the question no longer waits.
 */

/** The questions of one session. Applying an event a second time changes nothing. */
class Questions {
  /** @type {Map<string, Question>} */
  byId = new Map();
  /** The number of open questions. */
  waiting = 0;

  /** @param {boolean} keepsEvents Only the open session needs the events themselves. */
  constructor(keepsEvents) {
    this.keepsEvents = keepsEvents;
  }

  /** Applies an event. Returns whether its type can affect questions. @param {{type: string, event: AepEvent}} one */
  apply(one) {
    const closed = CLOSED_BY.get(one.type);
    if (!closed && one.type !== "attention.requested") return false;
    const { id, type, run, epoch, seq = 0, subject, cause } = one.event;
    const event = this.keepsEvents ? one.event : undefined;
    if (!closed && !this.byId.has(id)) this.byId.set(id, { run, epoch, seq, event });
    const open = () => [...this.byId].filter(([, question]) => !question.closed);
    for (const [key, question] of closed ? open() : []) {
      const isEarlier = (question.epoch - epoch || question.seq - seq) <= 0;
      const isMeant = type.startsWith("attention.")
        ? key === subject || key === cause
        : isEarlier && (type === "session.ended" || question.run === run);
      const answer = type === "attention.answered" ? event : undefined;
      if (isMeant) Object.assign(question, { closed, answer, event: undefined });
    }
    if (this.byId.size > QUESTIONS) {
      const [key, forgotten] = [...this.byId].find(([, question]) => question.closed) ?? open()[0];
      forgotten.closed ??= `More than ${QUESTIONS} questions are open. Answer this one with aep-relay send.`;
      this.byId.delete(key);
    }
    this.waiting = open().length;
    return true;
  }
}
