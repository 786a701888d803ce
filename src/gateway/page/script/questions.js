// @ts-check
// Tracks which questions (`attention.requested`) of a session still wait for an answer.
/* global asText, comparePositions, firstLine, itemsOf, mainArgument, member, parseTime, relayNow, says */
/* exported Questions */

/** Maximum number of questions remembered per session. Closed ones are forgotten first, then the oldest. */
const QUESTIONS = 200;

/** The agents whose older hooks leave a question to the terminal after a timeout, without saying so. */
const TERMINAL_AGENTS = ["claude-code", "codex"];
/** The types of event that show that an agent no longer waits at its prompt. The end of its run does so too. */
const STEPS = /^(tool\.|run\.started$|session\.started$|delegation\.subagent\.stopped$)/;
const DISMISSED_KEY = `aep-relay dismissed ${location.pathname}`;
const DISMISSED = "Dismissed on this page.";
/** Maximum dismissed questions that the browser remembers. The oldest of them appears again after a reload. */
const DISMISSALS = 500;

/** The event types that close a question, and what the page then shows. */
const CLOSED_BY = new Map([
  ["attention.answered", "Answered."],
  ["attention.resolved", "The agent no longer waits for an answer."],
  ["attention.timeout", "This question timed out."],
  ["run.finished", "The run has finished."],
  ["run.failed", "The run has failed."],
  ["run.cancelled", "The run was cancelled."],
  ["session.ended", "The session has ended."],
]);

/**
 * @typedef {object} Question
 * @property {string} id
 * @property {string} session
 * @property {string} [run]
 * @property {number} epoch
 * @property {number} [seq]
 * @property {number} ms When it was asked.
 * @property {number} deadline In milliseconds, or `NaN` if it has none.
 * @property {string} gist The request in one line.
 * @property {boolean} isInTerminal Whether it can be answered only in the agent's own interface.
 * @property {AepEvent} [event] The request, until an event closes the question.
 * @property {string} [continues] The id of the question that this one continues in the terminal.
 * @property {boolean} [isContinued] Whether another question continues this one.
 * @property {boolean} [isInferred] Whether it has no request of its own, so that no event will close it.
 * @property {number} [checkedAt] When the page last searched the history for the end of an inferred question.
 * @property {boolean} [wasOver] Whether the first such search showed that it had ended before the page learned of it.
 * @property {string} [closingCall] The id of the tool event that ended an inferred question.
 * @property {boolean} [isPending] Whether it is not shown yet, because its end may be about to arrive.
 * @property {boolean} [isHeld] Whether the page has told the agent that someone is there to answer.
 * @property {boolean} [isDenied]
 * @property {string} [closed] Why the question no longer waits.
 * @property {boolean} [isExpired] Whether it closed without an event that says what became of it.
 */

/** Returns a question's deadline in milliseconds, or `NaN`. One without a zone is local. @param {AepEvent} request */
function deadlineOf(request) {
  const text = asText(request.data.expires_at) ?? "";
  // `Date` reads further notations, such as RFC 2822, but it would take a plain number for a year.
  return parseTime(text, "") || (Number.isNaN(Number(text)) ? Date.parse(text) : NaN);
}

/**
 * Returns why a question has expired, or "". An agent that was killed cannot report that itself.
 * @param {AepEvent} request
 * @param {number} epoch The session's latest epoch, which rises when its agent restarts.
 */
function expiryOf(request, epoch) {
  if (deadlineOf(request) <= relayNow()) return "This question has expired.";
  return request.epoch < epoch ? "This question has expired, because its agent restarted." : "";
}

/** Returns whether an event reports that a request was denied. @param {AepEvent} event */
const isDenial = ({ type, data }) => type === "attention.answered" && member(data, "answer.option") === "deny";

/** Returns whether an event says that an answer cannot be given through the relay. @param {AepEvent} event */
const excludesRelay = ({ data }) => Array.isArray(data.respond_via) && !data.respond_via.includes("control");

/** @param {AepEvent} request @returns {Question} */
function questionOf(request) {
  const { id, session = "", run, epoch, seq, ms } = request;
  const isInTerminal = excludesRelay(request);
  // A part of a string can keep the whole string in memory, and a copy does not.
  const gist = structuredClone(says(request));
  return { id, session, run, epoch, seq, ms, deadline: deadlineOf(request), gist, isInTerminal, event: request };
}

/** The questions that the user has dismissed in this browser, oldest first. */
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
class Questions {
  /** Oldest first. @type {Map<string, Question>} */
  byId = new Map();
  /** The questions that wait for an answer, oldest first. @type {Question[]} */
  open = [];

  /** Applies an event. Returns whether its type can affect questions. @param {AepEvent} event */
  apply(event) {
    const closed = CLOSED_BY.get(event.type);
    if (closed) this.close(event, closed);
    else if (event.type !== "attention.requested") return false;
    else if (!this.byId.has(event.id)) this.add(questionOf(event));
    if (this.byId.size > QUESTIONS) {
      const all = [...this.byId];
      const [key, forgotten] = all.find(([, question]) => question.closed) ?? all[0];
      forgotten.closed ??= `More than ${QUESTIONS} questions are open. Answer this one with aep-relay send.`;
      this.byId.delete(key);
    }
    this.refresh();
    return true;
  }

  refresh() {
    this.open = [...this.byId.values()].filter(({ closed, isPending }) => !closed && !isPending);
  }

  /** @param {Question} question */
  add(question) {
    // Claude Code announces the prompt that follows a timeout. That is the same question, and an event will close it.
    const all = [...this.byId.values()];
    const last = all.findLast((other) => comparePositions(other, question) <= 0);
    if (last?.isInferred && question.isInTerminal && !question.event?.subject && last.seq === (question.seq ?? 0) - 1) {
      this.byId.delete(last.id);
      question = Object.assign(last, { id: question.id, isInferred: false });
    }
    if (dismissals.keys.includes(dismissals.keyOf(question))) question.closed = DISMISSED;
    this.byId.set(question.id, question);
    // The page reads the questions that can be answered before the older ones.
    if (last !== all.at(-1)) this.byId = new Map([...this.byId].sort(([, a], [, b]) => comparePositions(a, b)));
  }

  /** Closes the questions that an event ends. @param {AepEvent} event @param {string} closed */
  close(event, closed) {
    const { type, run, subject, cause, data } = event;
    for (const question of [...this.byId.values()]) {
      const request = question.event;
      if (type.startsWith("attention.")) {
        // The agent's word replaces an expiry, since an answer can arrive at the last moment.
        if ((question.id !== subject && question.id !== cause) || (question.closed && !question.isExpired)) continue;
        // Report the option that the agent applied: another user may have answered first.
        const applied = itemsOf(request?.data.options).find(({ id }) => id === member(data, "answer.option"));
        question.closed = applied ? `Answered: ${firstLine(applied.label).slice(0, 100)}.` : closed;
        Object.assign(question, { event: undefined, isExpired: false, isDenied: isDenial(event) });
        const isHandedOver = excludesRelay(event) || (type === "attention.timeout" && TERMINAL_AGENTS.includes(event.agent));
        if (request && isHandedOver && type !== "attention.answered") this.handOver(question, request, event);
      } else if (comparePositions(question, event) <= 0 && (type === "session.ended" || question.run === run)) {
        question.closed ??= closed;
        question.event = undefined;
      }
    }
  }

  /** Continues a question in the terminal. @param {Question} earlier @param {AepEvent} request @param {AepEvent} end */
  handOver(earlier, request, { id, epoch, seq, ms }) {
    const data = { ...request.data, respond_via: ["oob"], expires_at: undefined };
    earlier.isContinued = true;
    this.add({ ...questionOf({ ...request, id, epoch, seq, ms, data }), continues: earlier.id, isInferred: true });
  }

  /** Closes the inferred questions whose agent has moved on, as this event shows. @param {AepEvent} event */
  moveOn(event) {
    const { id, type, run, cause, data } = event;
    if (!this.byId.size || !STEPS.test(type)) return;
    const all = [...this.byId.values()];
    // Subagents and parallel calls continue while one call waits.
    let over = all.filter((question) => {
      if (!question.isInferred || question.closed || comparePositions(question, event) >= 0) return false;
      const call = question.event?.cause;
      const isOtherCall = /^tool\.(?!requested)/.test(type) && !!cause && !!call && cause !== call;
      return !isOtherCall && (!run || !question.run || run === question.run);
    });
    if (!over.length) return;
    if (type.startsWith("tool.")) {
      // Qwen Code asks before it reports a call, so its questions name none. A call then ends only one of them.
      const unnamed = over.filter((question) => !question.event?.cause);
      const command = asText(mainArgument(data.args ?? data.args_redacted));
      const ofTool = unnamed.filter((question) => question.event?.subject === event.subject);
      const quotes = (/** @type {string} */ text) => unnamed.find((question) => command && `${asText(question.event?.data.prompt)}\n`.includes(text));
      const quoting = quotes(`— ${command}\n`) ?? quotes(`— ${command} (`) ?? quotes(`${command}`) ?? ofTool[0];
      const isSpent = all.some(({ closingCall }) => closingCall && (closingCall === id || closingCall === cause));
      const ended = isSpent ? undefined : (quoting ?? unnamed[0]);
      if (ended) ended.closingCall = id;
      over = over.filter((question) => question === ended || question.event?.cause);
    }
    for (const question of over) question.closed = CLOSED_BY.get("attention.resolved");
    this.refresh();
  }

  /** Stops showing a question in this browser. The agent is not told. @param {Question} question */
  dismiss(question) {
    dismissals.add(question);
    question.closed ??= DISMISSED;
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
