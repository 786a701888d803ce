// @ts-check
// A conversation keeps its messages in the session NAME, and the text that is being written in the session NAME~live.
// The page shows both as NAME.
import { LIVE_SUFFIX } from "../../library/answers/format.js";
import { state } from "./state.js";
/** @import { AepEvent } from "../../shared/event.js" */

/** Streams, heartbeats and the other chunks of an SDK. */
const LIVE_EVENT_TYPES = /^(stream\.|x\.|progress\.status$)/;

/** @param {string} name */
export const liveNameOf = (name) => name + LIVE_SUFFIX;

/** Returns the conversation that has this live session, or `undefined` for any other name. @param {string} name */
export const conversationNameOf = (name) => (name.endsWith(LIVE_SUFFIX) && name.slice(0, -LIVE_SUFFIX.length)) || undefined;

/**
 * Returns the conversation whose live text an event belongs to, if any. Other events, such as runs and questions, keep
 * their own session whatever its name, because their commands must reach it.
 * @param {AepEvent} event
 */
export function liveEventOwner({ session = "", type, seq }) {
  const name = conversationNameOf(session);
  return name !== undefined && seq !== undefined && LIVE_EVENT_TYPES.test(type) ? name : undefined;
}

/** Returns whether the event lists include live text. It would bury all other events, so the filter must ask for it. */
export function listsLiveEvents() {
  const { type, session = [] } = state.filter ?? {};
  return type !== undefined || [session].flat().some((name) => conversationNameOf(String(name)));
}
