// @ts-check
// Reads the events with which the list of all sessions starts.
import { eventsOf } from "../base/history.js";
import { state } from "../base/state.js";
/** @import { RelayClient } from "../../client.js" */
/** @import { AepEvent } from "../shared/event.js" */

/** The preview has the latest events of this many sessions. Each contributes up to `events`, or about `chars` of JSON. */
const PREVIEW = { sessions: 5, events: 200, chars: 40_000 };
/** Events in a session's first request. Each later one asks for at most this many times the events read so far. */
const PREVIEW_STEP = 4;

/** Returns a session's latest events. The requests grow, since the size of the events is not known. @param {RelayClient} client @param {string} name @param {AbortSignal} signal */
async function readLatest(client, name, signal) {
  /** @type {AepEvent[]} */
  const events = [];
  /** @type {string | null | undefined} */
  let before;
  for (let limit = PREVIEW_STEP; limit > 0 && before !== null; ) {
    const page = await client.history(name, { filter: state.filter, until: state.until, limit, before, signal });
    events.unshift(...eventsOf(page));
    before = page.next;
    const chars = events.reduce((sum, { json }) => sum + json.length, 0);
    const affordable = Math.floor((PREVIEW.chars / chars - 1) * events.length);
    limit = Math.min(affordable, PREVIEW_STEP * events.length, PREVIEW.events - events.length);
  }
  return events;
}

/** Returns the preview, oldest first. @param {RelayClient} client @param {string[]} names The most recently active first. @param {AbortSignal} signal */
export async function readPreview(client, names, signal) {
  // Selecting a session loads it again, and reports any error.
  const pages = await Promise.all(names.slice(0, PREVIEW.sessions).map((name) => readLatest(client, name, signal).catch(() => [])));
  // Interleave the sessions by time, but keep each session's order even if its clock jumps back.
  const timed = pages.reverse().flatMap((events) => {
    let ms = -Infinity;
    return events.map((event) => ({ event, ms: (ms = Math.max(ms, event.sortMs)) }));
  });
  return timed.sort((a, b) => a.ms - b.ms).map(({ event }) => event);
}
