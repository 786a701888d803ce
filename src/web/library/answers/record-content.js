// @ts-check
// Classifies a turn's stored events, and converts between a record's messages and the events that would store them.
import { currentBranch } from "./branch.js";
import { cutOffIds } from "./cut-off.js";
import { MESSAGE_TYPES } from "./format.js";
import { closeMessage, unpackMessages } from "./ui-messages.js";

/**
 * @typedef {import("../client/types.js").RelayEvent} RelayEvent
 * @typedef {import("./ui-messages.js").Transcript} Transcript
 * @typedef {{messages: import("./ui-messages.js").ChatMessage[], cutOff: string[]}} Content
 */

/** @internal Returns whether an event belongs to a restoration. @param {RelayEvent} event */
export function isRestored({ data }) {
  return data?.restores !== undefined || data?.restored !== undefined;
}

/** @internal Returns whether an event has a part of its turn's own answer. @param {RelayEvent} event */
export function isOwnReply({ type, data }) {
  return type === MESSAGE_TYPES.assistant && !data?.salvages;
}

/** @internal Returns whether a turn stores no more of its answer after this event. @param {RelayEvent} event */
export function endsAnswer(event) {
  return isOwnReply(event) ? !event.data?.partial : event.type.startsWith("run.") && event.type !== "run.started";
}

/** @internal Returns events that would store the saved messages. @param {Content} saved @returns {RelayEvent[]} */
export function eventsOf(saved) {
  const cutOff = new Set(saved.cutOff);
  return saved.messages.map(({ id, role, parts, metadata }) => {
    const type = role === "user" ? MESSAGE_TYPES.user : MESSAGE_TYPES.assistant;
    const data = { parts, metadata, cut_off: cutOff.has(id) };
    return { id, type, subject: id, data, time: "", source: "", agent: "" };
  });
}

/** @internal Returns a finished turn with these events. @param {RelayEvent[]} events @returns {import("./ui-messages.js").StoredTurn} */
export function turnOf(events) {
  return { events, state: "finished", end: undefined };
}

/** @internal Returns turns with the messages of their current branch. @param {Transcript["turns"]} turns @returns {Transcript} */
export function transcriptOf(turns) {
  return { turns, messages: currentBranch(turns.flatMap(({ events }) => events)).messages };
}

/** @internal Returns what a conversation has if no turn stores any more. @param {Transcript} transcript @returns {Content} */
export function contentOf({ messages, turns }) {
  const stalled = turns.map(({ events, end }) => ({ events, end, state: /** @type {const} */ ("stalled") }));
  const unpacked = unpackMessages({ messages, turns: stalled, hasOlder: false }).map(closeMessage);
  const cutOff = cutOffIds({ messages, turns: stalled });
  return { messages: unpacked, cutOff: unpacked.flatMap(({ id }) => (cutOff.has(id) ? id : [])) };
}
