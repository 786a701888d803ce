// @ts-check
// Keeps the events of long conversations on a server, so that a turn reads only the newest ones from the relay.
//
// Each read asks the relay, with the current token, for the session's first and latest event and its number of events,
// and reads the last exchange again. An erasure, an eviction, a late event or a lost grant changes one of these, and
// the whole conversation is then read from the relay. Two changes go unnoticed: damage to an older event on disk, and a
// grant that lowers the capture level of only some older messages of an agent.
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

/** @internal No reader gets the kept objects themselves, because the application may change its messages. */
export class HistoryCache {
  /** The conversations, least recently read first. @type {Map<string, KeptEvent[]>} */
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
    /** The events so far, or `undefined` once they cannot be kept. @type {KeptEvent[] | undefined} */
    let kept = [];
    return async (session, query) => {
      if (session !== name) return source.history(session, query);
      const whole = query?.before ? undefined : await this.#refresh(name, source);
      if (whole) return whole;

      this.forget(name);
      const page = await source.history(name, query);
      kept &&= this.#prepend(page, kept);
      if (kept && !page.next && sum(kept, "chars") >= CACHED_CHARS_MIN) this.#keep(name, deepCopy(kept));
      return page;
    };
  }

  /** @param {string} name */
  forget(name) {
    this.#bytes -= sum(this.#entries.get(name) ?? [], "bytes");
    this.#entries.delete(name);
  }

  /**
   * Returns the whole conversation, unless the relay's differs from the kept one by more than newer events.
   * @param {string} name @param {Source} source @returns {Promise<HistoryPage | undefined>}
   */
  async #refresh(name, { history, summary }) {
    const known = this.#entries.get(name);
    const stored = known && (await summary());
    if (!known || !stored || !isSameJson(stored.first, known[0].event)) return undefined;

    const reused = lastExchangeIndex(known);
    const count = stored.events - reused;
    if (count < 1) return undefined;
    const first = await history(name, { limit: count });
    let newest = this.#prepend(first, []);
    for (let page = first; newest && newest.length < count && page.next; newest = this.#prepend(page, newest))
      page = await history(name, { limit: count - newest.length, before: page.next });

    // If these are the last events that the relay has counted, exactly `reused` events precede them.
    const isCounted = newest?.length === count && isSameJson(stored.latest, newest[count - 1].event);
    if (!newest || !isCounted || !isSameJson(newest[0].event, known[reused].event)) return undefined;
    const byId = new Map(newest.map(({ event }) => [event.id, event]));
    const isUnchanged = known.slice(reused).every(({ event }) => isSameJson(event, byId.get(event.id)));
    const kept = [...known.slice(0, reused), ...newest];
    if (!isUnchanged || !this.#fits(kept)) return undefined;

    this.#keep(name, kept);
    const events = kept.map(({ event }) => ({ ...event, data: deepCopy(event.data) }));
    return { ...first, events, json: [], next: null };
  }

  /**
   * Returns a page's events followed by newer ones, or `undefined` if they are too large or lack something.
   * @param {HistoryPage} page @param {KeptEvent[]} newer
   */
  #prepend({ events, json, evicted, damaged }, newer) {
    // The content would still be missing when a later token may read it.
    const lacksContent = events.some(({ seq, capture }) => seq !== undefined && capture !== "full");
    if (evicted || damaged || lacksContent) return undefined;
    const older = events.map((event, index) => ({ event, chars: json[index].length, bytes: memoryOf(event) }));
    const kept = [...older, ...newer];
    return this.#fits(kept) ? kept : undefined;
  }

  /** Also checks `historyBytes`, which only a read in pages enforces. @param {KeptEvent[]} kept */
  #fits(kept) {
    return sum(kept, "chars") <= this.#limits.historyBytes && sum(kept, "bytes") <= this.#limits.cacheBytes;
  }

  /** @param {string} name @param {KeptEvent[]} kept */
  #keep(name, kept) {
    this.forget(name);
    this.#entries.set(name, kept);
    this.#bytes += sum(kept, "bytes");
    for (const oldest of this.#entries.keys()) if (this.#bytes > this.#limits.cacheBytes) this.forget(oldest);
  }
}

/** @param {KeptEvent[]} kept @param {"chars" | "bytes"} unit */
function sum(kept, unit) {
  return kept.reduce((total, one) => total + one[unit], 0);
}

/**
 * Estimates the bytes of a parsed value. The length of its JSON would miss most of a list of empty objects.
 * @param {any} value @returns {number}
 */
function memoryOf(value) {
  let bytes = VALUE_BYTES;
  if (typeof value === "string") bytes += CHAR_BYTES * value.length;
  else if (Array.isArray(value)) for (const item of value) bytes += memoryOf(item);
  else if (typeof value === "object")
    for (const name in value) bytes += CHAR_BYTES * name.length + memoryOf(value[name]);
  return bytes;
}

/** Copies a JSON value. Unlike `structuredClone`, this shares the strings. @template T @param {T} value @returns {T} */
function deepCopy(value) {
  if (!value || typeof value !== "object") return value;
  if (Array.isArray(value)) return /** @type {T} */ (value.map(deepCopy));
  const copy = { ...value };
  for (const name in copy) copy[name] = deepCopy(copy[name]);
  return copy;
}

/**
 * Returns the index from which the events include the last message of each role and agent. A stopped turn's late events
 * follow that index, and reading those messages again shows that the token may still read their content.
 * @param {KeptEvent[]} kept
 */
function lastExchangeIndex(kept) {
  /** @type {Map<string, number>} */
  const lastIndexes = new Map();
  for (const [index, { event }] of kept.entries())
    if (event.type.startsWith("message.")) lastIndexes.set(`${event.type} ${event.agent}`, index);
  return [...lastIndexes.values()].reduce((a, b) => Math.min(a, b), kept.length - 1);
}
