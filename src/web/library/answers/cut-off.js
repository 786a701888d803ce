// @ts-check
// Decides which stored answers have ended early. Pages and the record of a conversation share this rule.
import { MESSAGE_TYPES, UPDATE_TYPE } from "./format.js";

/**
 * Returns the ids of the answers that are cut off. The latest turn that has changed an answer decides.
 * @internal
 * @param {import("./ui-messages.js").Transcript} transcript
 * @returns {Set<string>}
 */
export function cutOffIds({ messages, turns }) {
  const inBranch = new Set(messages.map(({ data }) => data));
  /** @type {Set<string>} */
  const ids = new Set();
  for (const turn of turns) {
    const isOver = turn.end !== undefined || turn.state !== "open" || turn !== turns.at(-1);
    const hasFinished = turn.end?.type === "run.finished";
    const hasUserMessage = turn.events.some(({ type }) => type === MESSAGE_TYPES.user);
    for (const { type, subject, data = {} } of turn.events) {
      const mark = (/** @type {unknown} */ isCutOff) => ids[isCutOff ? "add" : "delete"](data.continues ?? subject);
      // An approval has begun a continuation, which is whole only once its own answer says so.
      if (type === UPDATE_TYPE && !hasUserMessage) mark(isOver && !hasFinished);
      if (type !== MESSAGE_TYPES.assistant || !inBranch.has(data)) continue;
      // Before `cut_off` existed, only the turn's end showed a stop or a failure.
      mark(data.cut_off || data.salvages || (data.partial && isOver) || (turn.end && !hasFinished));
    }
  }
  return ids;
}
