// @ts-check
// The names that the publisher and the reader of a conversation share.

const LIVE_SUFFIX = "~live";

/** @internal The type of a message's event, by the message's role. */
export const MESSAGE_TYPES = { user: "message.user.submitted", assistant: "message.agent.replied" };

/**
 * Returns the session that has a conversation's deltas. Throws if `name` cannot be a conversation's.
 * @internal
 * @param {string} name
 */
export function liveSessionOf(name) {
  if (typeof name !== "string" || !name) throw new TypeError("a conversation's name must be a non-empty string");
  if (name.endsWith(LIVE_SUFFIX)) throw new TypeError(`a conversation's name must not end in ${LIVE_SUFFIX}`);
  return name + LIVE_SUFFIX;
}

/**
 * Orders turns, oldest first. The run's id decides between turns that began with the same epoch.
 * @internal
 * @param {{epoch: number, run: string}} a @param {{epoch: number, run: string}} b
 */
export function compareTurns(a, b) {
  return a.epoch - b.epoch || Number(a.run > b.run) - Number(a.run < b.run);
}
