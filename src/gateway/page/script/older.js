// @ts-check
// Finds the sessions that may have an open question from before the page's replay of recent events.
/* global base, fetchWhole, state */
/* exported SEARCHED_SESSIONS, hasIndex, mayWait */

/** Maximum sessions that are read although their latest event does not concern a question. */
const SEARCHED_SESSIONS = 500;

/** Returns whether the relay can list its sessions without reading their events. @param {AbortSignal} signal */
async function hasIndex(signal) {
  const headers = new Headers(state.token ? { authorization: `Bearer ${state.token}` } : {});
  try {
    const response = await fetchWhole(new URL("events", base), { headers, signal });
    return !!(await response.json()).capabilities.experimental.history.indexed;
  } catch {
    // If a proxy hides the discovery document, a slow search is better than a missed question.
    return true;
  }
}

/** Selects the sessions to read. @param {ListedSession[]} entries The most recently active first. */
function mayWait(entries) {
  const asking = entries.filter(({ latest }) => /^(attention|control)\./.test(latest.type));
  // An agent can continue with other work while it waits.
  const unended = entries.filter(({ latest }) => latest.type !== "session.ended");
  return [...asking, ...unended.slice(0, SEARCHED_SESSIONS)];
}
