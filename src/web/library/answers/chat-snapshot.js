// @ts-check
// Describes what a server has read of a conversation before it plans an action.

/**
 * @typedef {import("./salvage.js").Salvaged & SnapshotSource} Snapshot
 *
 * @typedef {object} SnapshotSource
 * @property {import("./conversation.js").Conversation} conversation The relay's events, or only the newest ones.
 * @property {import("./publisher.js").Position} position
 * @property {boolean} hasOlder Whether `stored` leaves out older messages that still exist.
 * @property {boolean} incomplete Whether messages are known to be lost.
 */

/** @internal The most events that the relay returns in one page. */
export const PAGE_EVENTS = 1000;

/**
 * Returns whether the page shows a message of which the snapshot has no trace, not even as a replaced message.
 * @internal
 * @param {Snapshot} snapshot @param {import("./chat-action.js").Action} action
 */
export function lacksShown({ stored, conversation }, { first, latest }) {
  const isKnown = (/** @type {string} */ id) =>
    stored.some((message) => message.id === id) ||
    conversation.turns.some(({ events }) => events.some(({ subject }) => subject === id));
  return [first, latest].some((id) => id !== undefined && !isKnown(id));
}
