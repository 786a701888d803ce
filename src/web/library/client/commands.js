// @ts-check
// The rules for a command's capture level and its outcome.
/** @import { Message, Outcome, RelayEvent } from "./types.js" */

/**
 * Returns whether a command's payload holds anything besides a cancel scope or the id of a chosen option.
 * `aep-relay send` has the same rule.
 * @param {unknown} data
 */
export function mayContainFreeText(data) {
  return Object.entries(data ?? {}).some(([name, value]) => {
    if (name === "scope") return value !== "run" && value !== "session";
    return name !== "answer" || typeof value !== "object" || Object.keys(value ?? {}).some((part) => part !== "option");
  });
}

/** @param {string} id @param {Message | undefined} reply @returns {Outcome} */
export function outcomeOf(id, reply) {
  if (!reply) return { id, state: "unconfirmed" };
  if (reply.type === "error") return { id, state: "undelivered", reason: reply.code, detail: reply.detail };
  const event = /** @type {RelayEvent} */ (reply);
  if (reply.type === "control.accepted") return { id, state: "accepted", event };
  const text = (/** @type {unknown} */ value) => (typeof value === "string" ? value : undefined);
  return { id, state: "rejected", reason: text(reply.data?.reason), detail: text(reply.data?.detail), event };
}
