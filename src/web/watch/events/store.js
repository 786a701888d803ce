// @ts-check
// The loaded events of one session, or the recent events of all sessions, with the page's own notes between them.
import { ACK_TYPES } from "../../library/client/protocol.js";
import { comparePositions, relayNow } from "../base/state.js";
import { RESPOND } from "../base/types.js";
import { asText } from "../../shared/event.js";
import { member } from "../../shared/words.js";
/** @import { Position } from "../base/state.js" */
/** @import { AepEvent } from "../../shared/event.js" */

/** Maximum characters of JSON in one store. */
const STORE_CHARS = 64 << 20;

/**
 * @typedef {{text: string, isWarning: boolean, ms: number}} Note
 *
 * @typedef {object} Entry An event or a note.
 * @property {AepEvent} [event]
 * @property {Note} [note]
 * @property {Position} position In a session. A note or a command has the position of the entry before it.
 */

/** @param {AepEvent} event */
const keyOf = ({ session, attributes, id }) => JSON.stringify([session, attributes.source, id]);

/** Identifies the tool call that an event belongs to, if it has an id. @param {AepEvent} event */
function callOf({ session, data }) {
  const id = asText(member(data, "tool.call_id"));
  return id && JSON.stringify([session, id]);
}

/** Identifies a hold. One that carries an answer does not count, since some agents would apply that. @param {AepEvent} event */
function holdOf({ type, session, id, attributes, data }) {
  const isHold = type === RESPOND && attributes.hold === true && JSON.stringify(data.answer ?? {}) === "{}";
  return isHold ? JSON.stringify([session, id]) : undefined;
}

export class EventStore {
  /** Oldest first. @type {Entry[]} */
  entries = [];
  /** @type {Set<string>} */
  keys = new Set();
  /** The `tool.requested` events by `callOf`. @type {Map<string | undefined, AepEvent>} */
  requests = new Map();
  /** The holds by `holdOf`. @type {Set<string | undefined>} */
  holds = new Set();
  chars = 0;
  /** The number of live events and notes added so far. */
  appended = 0;
  /** Whether old events have been removed to stay within the limits. */
  isTrimmed = false;
  isSorted = true;

  /** @param {number} capacity Maximum entries. @param {boolean} isSession Whether entries are sorted by position. */
  constructor(capacity, isSession) {
    this.capacity = capacity;
    this.isSession = isSession;
  }

  get isFull() {
    return this.isTrimmed || this.entries.length >= this.capacity || this.chars >= STORE_CHARS;
  }

  /** Adds a live event, unless it is already here. @param {AepEvent} event */
  append(event) {
    if (this.admit(event)) this.push({ event }, event.seq === undefined ? undefined : event);
  }

  /** @param {string} text */
  note(text, isWarning = false) {
    this.push({ note: { text, isWarning, ms: relayNow() } });
  }

  /** Adds events from the history, oldest first. @param {AepEvent[]} events */
  prepend(events) {
    /** @type {Position} */
    let position = events.find(({ seq }) => seq !== undefined) ?? this.entries[0]?.position ?? { epoch: 0 };
    const older = events.flatMap((event) => {
      if (event.seq !== undefined) position = event;
      return this.admit(event) ? [{ event, position }] : [];
    });
    this.entries = [...older, ...this.entries];
    this.isSorted = false;
  }

  /**
   * Puts the past events of all sessions before the live ones.
   * @param {AepEvent[]} events In order, including those of earlier calls.
   * @param {boolean} hasGap Whether they may include live events that the page has missed.
   */
  mergePast(events, hasGap) {
    this.prepend(events);
    /** @type {Map<AepEvent | undefined, number>} */
    const ranks = new Map(events.map((event, index) => [event, index]));
    const live = this.entries.filter(({ event }) => !ranks.has(event));
    const liveRanks = new Map(live.map((entry, index) => [entry, events.length + index]));

    // An event that the page missed in a gap follows the live events that precede it in its session.
    /** @type {Map<string | undefined, Entry[]>} */
    const bySession = new Map(live.map(({ event }) => [event?.session, []]));
    for (const entry of live) if (entry.event?.seq !== undefined) bySession.get(entry.event.session)?.push(entry);
    for (const [index, event] of events.entries()) {
      const peers = !hasGap || event.seq === undefined ? [] : (bySession.get(event.session) ?? []);
      const precedes = (/** @type {Entry} */ { position }) => comparePositions(position, event) < 0;
      const previous = peers.length && precedes(peers[0]) && peers.findLast(precedes);
      if (previous) ranks.set(event, (liveRanks.get(previous) ?? 0) + (index + 1) / (events.length + 1));
    }

    const rankOf = (/** @type {Entry} */ entry) => liveRanks.get(entry) ?? ranks.get(entry.event) ?? 0;
    this.entries.sort((a, b) => rankOf(a) - rankOf(b));
  }

  /** @param {AepEvent} event */
  has(event) {
    return this.keys.has(keyOf(event));
  }

  /** Returns the entries, oldest first. */
  sorted() {
    if (this.isSession && !this.isSorted) this.entries.sort((a, b) => comparePositions(a.position, b.position));
    this.isSorted = true;
    return this.entries;
  }

  /** Returns the request of the tool call that this event ends, if it is loaded. @param {AepEvent} event */
  requestOf(event) {
    return event.type === "tool.requested" ? undefined : this.requests.get(callOf(event));
  }

  /** Returns whether an event is a hold, or the acknowledgement of a loaded one. @param {AepEvent | undefined} event */
  concernsHold(event) {
    if (!event || !this.holds.size) return false;
    return this.holds.has(ACK_TYPES.includes(event.type) ? JSON.stringify([event.session, event.cause]) : holdOf(event));
  }

  /** @param {AepEvent} event */
  admit(event) {
    const key = keyOf(event);
    if (this.keys.has(key)) return false;
    this.keys.add(key);
    if (event.type === "tool.requested" && callOf(event)) this.requests.set(callOf(event), event);
    if (holdOf(event)) this.holds.add(holdOf(event));
    this.chars += event.json.length;
    return true;
  }

  /** @param {Omit<Entry, "position">} entry @param {Position} [position] */
  push(entry, position) {
    const last = this.entries.at(-1)?.position ?? { epoch: 0 };
    if (position && comparePositions(position, last) < 0) this.isSorted = false;
    this.entries.push({ ...entry, position: position ?? last });
    if (!this.concernsHold(entry.event)) this.appended++;
    // Trimming takes time in proportion to the size, so it removes a tenth at once.
    while (this.entries.length > 1.1 * this.capacity || (this.chars > 1.1 * STORE_CHARS && this.entries.length > 1)) {
      for (const { event } of this.sorted().splice(0, Math.ceil(this.entries.length / 11))) {
        if (!event) continue;
        this.keys.delete(keyOf(event));
        if (event.type === "tool.requested") this.requests.delete(callOf(event));
        this.holds.delete(holdOf(event));
        this.chars -= event.json.length;
      }
      this.isTrimmed = true;
    }
  }
}
