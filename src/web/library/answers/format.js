// @ts-check
// The names and rules that the publisher, the reader and the watch page share.

/** @internal Ends the name of the session that has a conversation's deltas. */
export const LIVE_SUFFIX = "~live";

/** @internal The type of a message's event, by the message's role. */
export const MESSAGE_TYPES = { user: "message.user.submitted", assistant: "message.agent.replied" };

/** @internal The stored event of a turn that answers again. It `follows` a message, and replaces the later ones once its answer is stored. */
export const REGENERATION_TYPE = "x.aisdk.ui.regeneration";
/** @internal The stored event with the approvals and tool results that a page has added to a message. */
export const UPDATE_TYPE = "x.aisdk.ui.update";
/** @internal The stored event with the `errorText` that the application has sent to the page. */
export const ERROR_TYPE = "x.aisdk.ui.error";
/** @internal The live event for a chunk that `stream.*` cannot express. */
export const CHUNK_TYPE = "x.aisdk.ui.chunk";
/** @internal The `reason` of a `run.failed` whose answer has ended early, but without an error that the SDK would show. */
export const INCOMPLETE_REASON = "incomplete";
/** @internal The version of the actions that a page posts. */
export const ACTION_VERSION = 2;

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
