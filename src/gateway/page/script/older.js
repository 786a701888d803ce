// @ts-check
// Finds the sessions that may have an open question from before the page's replay of recent events.
/* global SESSIONS, base, state */
/* exported OlderQuestions, QUESTION_EVENTS, hasIndex */

const QUESTION_EVENTS = { type: ["attention.requested", "attention.answered", "attention.resolved", "attention.timeout"] };
/** Maximum sessions that are searched because their last question may have moved to the terminal. */
const MOVED_SESSIONS = 500;

/** Returns whether the relay can find events by type without reading all others. @param {AbortSignal} signal */
async function hasIndex(signal) {
  const headers = new Headers(state.token ? { authorization: `Bearer ${state.token}` } : {});
  const response = await fetch(new URL("events", base), { headers, signal });
  // If a proxy hides the discovery document, a slow search is better than a missed question.
  return !response.ok || !!(await response.json()).capabilities.experimental.history.indexed;
}

class OlderQuestions {
  /** The session of each question that no event has named since. @type {Map<string, string>} */
  unanswered = new Map();
  /** The sessions in which a question may have moved to the terminal, the latest last. @type {Set<string>} */
  moved = new Set();

  /** Applies one of `QUESTION_EVENTS`. @param {AepEvent} event */
  apply({ type, id, session = "", attributes, data }) {
    const key = (/** @type {unknown} */ question) => JSON.stringify([session, question]);
    if (type === "attention.requested") this.unanswered.set(key(id), session);
    else if (!this.unanswered.delete(key(attributes.subject))) this.unanswered.delete(key(attributes.cause));
    if (type === "attention.timeout" || (type === "attention.resolved" && data.respond_via)) {
      this.moved.delete(session);
      this.moved.add(session);
    }
  }

  /** The sessions to read, the latest questions first. */
  get sessions() {
    return [...[...this.moved].slice(-MOVED_SESSIONS), ...new Set(this.unanswered.values())].reverse().slice(0, SESSIONS);
  }
}
