// @ts-check
// Keeps the events of long conversations on a server, so that a turn reads only the newest ones from the relay.
//
// No event is used unchecked. Each read asks the relay, with the current token, for the session's first event and its
// number of events, and reads the last exchange again. An erasure, an eviction, a late event or a lost grant changes
// one of these, and the whole conversation is then read from the relay.
import { MESSAGE_TYPES } from "./format.js";
import { isSameJson } from "./ui-messages.js";

/**
 * @typedef {import("../client/types.js").RelayEvent} RelayEvent
 * @typedef {import("./read-grant.js").HistoryPage} HistoryPage
 * @typedef {import("./read-grant.js").ReadHistory} ReadHistory
 * @typedef {{event: RelayEvent, chars: number, bytes: number}} KeptEvent With the length of its JSON, and its memory.
 *
 * @typedef {object} Source How one read reaches the relay.
 * @property {ReadHistory} history
 * @property {() => Promise<import("../client/types.js").SessionEntry | undefined>} summary
 */

/** A conversation with less JSON is not kept, because reading it costs no more than the check. */
const CACHED_CHARS_MIN = 64 << 10;
/** Generous estimates of the memory that a character takes, and that a value takes besides its characters. */
const CHAR_BYTES = 2;
const VALUE_BYTES = 96;

/** @internal All readers get the same events, so none may change them. */
export class HistoryCache {
  /** The conversations, least recently read first. @type {Map<string, {kept: KeptEvent[], bytes: number}>} */
  #entries = new Map();
  #bytes = 0;
  #limits;

  /** @param {{cacheBytes: number, historyBytes: number}} limits */
  constructor(limits) {
    this.#limits = limits;
  }

  /**
   * Returns the `history` function for one read of a whole conversation. If the kept events are current, its first page
   * has them all, but no `json`.
   * @param {string} name @param {Source} source @returns {ReadHistory}
   */
  historyFor(name, source) {
    /** The pages so far, oldest first. @type {HistoryPage[]} */
    const pages = [];
    return async (session, query) => {
      if (session !== name) return source.history(session, query);
      const whole = pages.length ? undefined : await this.#refresh(name, source);
      if (whole) return whole;

      this.forget(name);
      const page = await source.history(name, query);
      pages.unshift(page);
      if (!page.next && !pages.some(reportsLoss)) this.#keep(name, pages.flatMap(keptEventsOf));
      return page;
    };
  }

  /** @param {string} name */
  forget(name) {
    this.#bytes -= this.#entries.get(name)?.bytes ?? 0;
    this.#entries.delete(name);
  }

  /**
   * Returns the whole conversation, unless the relay's differs from the kept one by more than newer events.
   * @param {string} name @param {Source} source
   */
  async #refresh(name, { history, summary }) {
    const known = this.#entries.get(name)?.kept;
    const stored = known && (await summary());
    if (!known || !stored || !isSameJson(stored.first, known[0].event)) return undefined;

    const reused = lastExchangeIndex(known);
    /** @type {HistoryPage[]} */
    const pages = [];
    for (let left = stored.events - reused; left > 0 && pages[0]?.next !== null; left -= pages[0].events.length)
      pages.unshift(await history(name, { limit: left, before: pages[0]?.next }));

    // If the relay's count fits, exactly `reused` events precede these.
    const newest = pages.flatMap(keptEventsOf);
    const isAligned = reused + newest.length === stored.events && isSameJson(newest[0]?.event, known[reused].event);
    const byId = new Map(newest.map(({ event }) => [event.id, event]));
    const isUnchanged = known.slice(reused).every(({ event }) => isSameJson(event, byId.get(event.id)));
    if (!isAligned || !isUnchanged || pages.some(reportsLoss)) return undefined;

    const kept = [...known.slice(0, reused), ...newest];
    if (!this.#keep(name, kept)) return undefined;
    return { ...pages[pages.length - 1], events: kept.map(({ event }) => event), json: [], next: null };
  }

  /**
   * Replaces a conversation's events, and returns whether they are kept.
   * @param {string} name @param {KeptEvent[]} kept
   */
  #keep(name, kept) {
    const { cacheBytes, historyBytes } = this.#limits;
    const chars = kept.reduce((sum, { chars }) => sum + chars, 0);
    const bytes = kept.reduce((sum, { bytes }) => sum + bytes, 0);
    this.forget(name);
    // Only a read in pages enforces `historyBytes`.
    const fits = chars >= CACHED_CHARS_MIN && chars <= historyBytes && bytes <= cacheBytes;
    if (!fits) return false;

    this.#entries.set(name, { kept, bytes });
    this.#bytes += bytes;
    for (const oldest of this.#entries.keys()) if (this.#bytes > cacheBytes) this.forget(oldest);
    return true;
  }
}

/** @param {HistoryPage} page */
function reportsLoss({ evicted, damaged }) {
  return evicted || damaged;
}

/** @param {HistoryPage} page @returns {KeptEvent[]} */
function keptEventsOf({ events, json }) {
  return events.map((event, index) => ({ event, chars: json[index].length, bytes: memoryOf(event) }));
}

/**
 * Estimates the bytes of a parsed value. The length of its JSON would miss most of a list of empty objects.
 * @param {any} value
 */
function memoryOf(value) {
  let bytes = 0;
  for (const waiting = [value]; waiting.length; bytes += VALUE_BYTES) {
    const next = waiting.pop();
    if (typeof next === "string") bytes += CHAR_BYTES * next.length;
    else
      for (const name in next) {
        bytes += CHAR_BYTES * name.length;
        waiting.push(next[name]);
      }
  }
  return bytes;
}

/**
 * Returns the index from which the events include the last message of each role. A stopped turn's late events follow
 * that index, and reading those messages again shows that the token may still read content.
 * @param {KeptEvent[]} kept
 */
function lastExchangeIndex(kept) {
  const indexes = Object.values(MESSAGE_TYPES).map((type) => kept.findLastIndex(({ event }) => event.type === type));
  return Math.max(Math.min(...indexes), 0);
}
