// @ts-check
// Reads a session and its live session for a download, and finds out what the file lacks.
import { eventsOf, isFinal } from "../base/history.js";
import { liveNameOf } from "../base/live.js";
import { RUN_END_TYPES } from "../base/types.js";
import { asCount } from "../../shared/event.js";
import { count } from "../../shared/words.js";
/** @import { RelayClient } from "../../library/client/relay-client.js" */
/** @import { EventStore } from "../events/store.js" */
/** @import { AepEvent } from "../../shared/event.js" */
/** @import { LiveText } from "./streams.js" */

/** Events per request when all of a session is read. */
export const BULK_EVENTS = 1000;
/** Maximum bytes of a session's name in a file name. File systems allow 255 in all, and browsers add suffixes. */
const FILE_NAME_BYTES = 200;

/** Returns the name of a session's file. It keeps the letters and digits of all scripts, and emoji. @param {string} session */
export function fileNameOf(session) {
  const name = session.replace(/[^\p{L}\p{M}\p{N}\p{So}_-]+/gu, "_");
  const { read } = new TextEncoder().encodeInto(name, new Uint8Array(FILE_NAME_BYTES));
  return `${name.slice(0, read) || "session"}.jsonl`;
}

/**
 * Returns all events of one session as JSON Lines, oldest first and byte for byte.
 * @param {RelayClient} client
 * @param {string} session
 * @param {(event: AepEvent) => void} onEvent
 */
async function readLines(client, session, onEvent) {
  const lines = { pages: /** @type {Blob[]} */ ([]), isEvicted: false, isDamaged: false };
  /** @type {string | null | undefined} */
  let before;
  while (before !== null) {
    const page = await client.history(session, { limit: BULK_EVENTS, before });
    lines.pages.unshift(new Blob(page.json.map((line) => `${line}\n`)));
    lines.isEvicted ||= page.evicted;
    lines.isDamaged ||= !!page.damaged;
    eventsOf(page).forEach(onEvent);
    before = page.next;
  }
  return lines;
}

/**
 * Returns a file with all that the relay has of a session, followed by its live session, and says what the file lacks.
 * @param {RelayClient} client
 * @param {string} name
 * @param {EventStore} store The session's loaded events. They and `liveText` only show what the relay has lost since.
 * @param {LiveText} liveText
 */
export async function readDownload(client, name, store, liveText) {
  const unseen = new Set(store.entries.flatMap(({ event }) => (event?.session === name ? event.id : [])));
  // A turn's end counts its live events, even if the relay has forgotten the live session.
  const unseenLive = new Map([...liveText.turns].map(([epoch, { pieces }]) => [epoch, pieces.size]));

  const stored = await readLines(client, name, ({ id, type, epoch, data }) => {
    unseen.delete(id);
    const liveEvents = RUN_END_TYPES.includes(type) && asCount(data.live_events);
    if (liveEvents) unseenLive.set(epoch, Math.max(unseenLive.get(epoch) ?? 0, liveEvents));
  });

  const countLive = (/** @type {AepEvent} */ { epoch }) => unseenLive.set(epoch, (unseenLive.get(epoch) ?? 0) - 1);
  // The suffix can make a name too long for a request.
  const live = await readLines(client, liveNameOf(name), countLive).catch((error) => {
    if (!isFinal(error)) throw error;
  });

  const isDamaged = stored.isDamaged || !!live?.isDamaged;
  const lost = unseen.size > 0 && !isDamaged && `${count(unseen.size, "event")} that the relay no longer has`;
  const lacksLive = live?.isEvicted || [...unseenLive.values()].some((events) => events > 0);
  const lacks = [
    stored.isEvicted ? "the older events, which the relay has evicted" : lost,
    isDamaged && "events that may be damaged",
    lacksLive && "live events that the relay does not have or that your token may not read",
  ];

  const file = new Blob([...stored.pages, ...(live?.pages ?? [])], { type: "application/jsonl" });
  return { file, lack: lacks.filter(Boolean).join(", and "), isDamaged };
}
