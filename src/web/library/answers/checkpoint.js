// @ts-check
// Says which of the relay's events a conversation's record contains.
//
// The record is the result of all events up to `last`. A stopped turn can still store events that sort before `last`, so
// the events from `anchor` on are applied again for as long as the relay has them all.
import { MESSAGE_TYPES, UPDATE_TYPE, compareTurns } from "./format.js";
import { checkMessages } from "./message-import.js";

/**
 * @typedef {import("../client/types.js").RelayEvent} RelayEvent
 * @typedef {import("./ui-messages.js").ChatMessage} ChatMessage
 * @typedef {{epoch: number, run: string, seq: number, type: string, time: string}} EventKey
 *
 * @typedef {object} Checkpoint
 * @property {number} messages The length of the record's list. Another length shows that the application has changed it.
 * @property {EventKey} [last]
 * @property {EventKey & {id: string, events: number}} [anchor] The event of a recent user message, that message's id, and
 * the number of events from there to `last`.
 * @property {string[]} cutOff The ids of the answers that have ended early.
 * @property {true} [needsRestoration] Whether the relay's copy differs from the record.
 * @property {true} [incomplete] Whether messages were lost before the first save.
 * @property {number} [offlineAt] When the server of the last turn was last answering without the relay, in Unix milliseconds.
 * @property {string} [savedRun] The latest turn whose own server has saved all of its answer.
 * @property {{id: string, epoch: number, salvages?: string}[]} [superseded] The latest messages that were removed, edited,
 * continued or answered again, each with the epoch of the turn that did so. The relay may lose that turn before a stopped
 * turn's last save. `salvages` is the run of a stopped regeneration whose answer the turn has only copied.
 */

/** Milliseconds of silence after which a turn without an end is no longer expected to store events. */
const LATE_EVENTS_MS = 300_000;
/** @internal Milliseconds after which a server that has not renewed `offlineAt` counts as dead. */
export const OFFLINE_LEASE_MS = 10_000;
/** Maximum entries in `superseded`. Older ones are forgotten. */
const SUPERSEDED_MAX = 32;

/** @internal Returns a record's checkpoint, unless the messages are the application's own. @param {import("./chat-database.js").ChatRecord} record */
export function checkpointOf({ messages, checkpoint }) {
  const own = /** @type {Checkpoint | null | undefined} */ (checkpoint);
  if (own && own.messages === messages?.length) return own;
  checkMessages(messages ?? []);
  return undefined;
}

/** @internal @param {RelayEvent} event @returns {EventKey} */
export function keyOf({ epoch = 0, run = "", seq = 0, type, time }) {
  return { epoch, run, seq, type, time };
}

/** @internal Returns whether an event sorts after a key. Every event follows a missing key. @param {RelayEvent | EventKey} event @param {EventKey} [key] */
export function isAfter({ epoch = 0, run = "", seq = 0 }, key) {
  return !key || (compareTurns({ epoch, run }, key) || seq - key.seq) > 0;
}

/** @internal Returns whether a turn without an end may still store events. @param {{time: string}} newest Its newest event. */
export function mayStoreMore({ time }) {
  return Date.now() - Date.parse(time) < LATE_EVENTS_MS;
}

/** @internal Returns whether the last turn's server is still answering, and cannot reach the relay. @param {Checkpoint} [checkpoint] */
export function isAnsweringOffline(checkpoint) {
  return Math.abs(Date.now() - (checkpoint?.offlineAt ?? 0)) < OFFLINE_LEASE_MS;
}

/** @internal Returns `superseded` after the events that the checkpoint lacks. @param {RelayEvent[]} events @param {Checkpoint} [checkpoint] */
export function supersededAfter(events, checkpoint) {
  let superseded = checkpoint?.superseded;
  for (const event of events) {
    const { parent, removes, continues, salvages } = event.data ?? {};
    const ids = Array.isArray(removes) ? [...removes] : [];
    if (parent !== undefined) ids.push(event.type === MESSAGE_TYPES.user ? event.subject : parent);
    if (event.type === UPDATE_TYPE) ids.push(continues);
    if (!ids.length || !isAfter(event, checkpoint?.last)) continue;
    const { epoch } = keyOf(event);
    // An answer can be continued many times, and needs only its latest entry.
    const others = superseded?.filter((entry) => !ids.includes(entry.id) || entry.salvages !== salvages) ?? [];
    superseded = [...others, ...ids.map((id) => ({ id, epoch, salvages }))].slice(-SUPERSEDED_MAX);
  }
  return superseded;
}

/** @internal Returns whether a later turn has superseded a message that this event stores, continues, answers again or replaces. @param {RelayEvent} event @param {Checkpoint["superseded"]} superseded */
export function isSuperseded({ type, epoch = 0, run, subject, data }, superseded = []) {
  const replaced = type === MESSAGE_TYPES.assistant && !data?.salvages ? data?.removes : undefined;
  const ids = [subject, data?.continues, data?.follows, replaced].flat();
  const later = superseded.filter((entry) => entry.epoch > epoch && entry.salvages !== run);
  return later.some(({ id }) => ids.includes(id));
}

/** @internal Returns the checkpoint's anchor after `last` has moved to the newest of `events`. @param {RelayEvent[]} events @param {Checkpoint} checkpoint */
export function anchorAfter(events, { anchor, last }) {
  return anchor && { ...anchor, events: anchor.events + events.filter((event) => isAfter(event, last)).length };
}

/** @internal Returns the anchor's index, unless an event from there to `last` is missing. @param {RelayEvent[]} events @param {Checkpoint} [checkpoint] */
export function anchorIndexIn(events, checkpoint) {
  const { anchor, last } = checkpoint ?? {};
  if (!anchor || !last) return undefined;
  // A relay that has lost a turn may have got another one at the same position.
  const indexOf = (/** @type {EventKey} */ { run, seq, time }) =>
    events.findLastIndex((event) => event.run === run && event.seq === seq && event.time === time);
  const index = indexOf(anchor);
  return index >= 0 && indexOf(last) - index + 1 >= anchor.events ? index : undefined;
}

/**
 * Chooses the user message that precedes all turns which may still store events. That is at least the second newest,
 * because a turn that has begun at the same moment as the newest may not be visible yet.
 * @internal
 * @param {RelayEvent[]} events @param {import("./ui-messages.js").Transcript} transcript @returns {Checkpoint["anchor"]}
 */
export function chooseAnchor(events, { messages, turns }) {
  const inBranch = new Set(messages.map(({ data }) => data));
  const candidates = events.filter(({ type, data }) => type === MESSAGE_TYPES.user && data && inBranch.has(data));
  const unended = turns.flatMap(({ events, end }) => (end ? [] : events.slice(-1))).find(mayStoreMore);
  const anchor = candidates.slice(0, -1).findLast((event) => !isAfter(event, keyOf(unended ?? event))) ?? candidates[0];
  return (
    anchor && { ...keyOf(anchor), id: anchor.subject ?? anchor.id, events: events.length - events.indexOf(anchor) }
  );
}

/**
 * Returns the index of the first event that a record without a checkpoint may lack, judged by the ids of its messages.
 * @internal
 * @param {RelayEvent[]} events @param {ChatMessage[]} saved
 */
export function guessFirstUnsaved(events, saved) {
  const newest = events.findLastIndex(({ subject }) => subject === saved.at(-1)?.id);
  if (newest >= 0) return newest;
  // The relay lacks the record's end. An answer that follows a saved message may be one that was replaced since.
  const ids = new Set(saved.map(({ id }) => id));
  const known = events.findLastIndex(({ subject = "" }) => ids.has(subject));
  const next = events.findIndex(({ type }, index) => index > known && type === MESSAGE_TYPES.user);
  return next < 0 ? events.length : next;
}
