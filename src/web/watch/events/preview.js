// @ts-check
// Reads the past events for the list of all sessions. The relay pages through one session at a time.
import { redraw } from "../base/frames.js";
import { eventsOf, isFinal } from "../base/history.js";
import { state } from "../base/state.js";
import { checkSignOn } from "../../shared/link.js";
import { ROWS } from "./list.js";
/** @import { RelayClient } from "../../library/client/relay-client.js" */
/** @import { AepEvent } from "../../shared/event.js" */
/** @import { EventStore } from "./store.js" */

/** A round reads this many sessions. Each contributes up to `events`, or about `chars` of JSON. */
const ROUND = { sessions: 5, events: 200, chars: 40_000 };
/** Until the user asks for more, at most this many sessions are read, since each takes a request. */
const UNASKED_READS = 100;
/** Events in a session's first request of a round. Each later one asks for at most this many times the events read so far. */
const PREVIEW_STEP = 4;
/** An event counts as one row for each this many characters, so that large events do not cause a long download. */
const ROW_CHARS = 2000;
/** Milliseconds before a failed round is repeated. */
const ROUND_RETRY = 2000;

/** @typedef {{name: string, events: AepEvent[], before?: string | null}} Past A session's events so far, oldest first, and its next page. */

/** Orders the events of several sessions by time, but keeps each session's order even if its clock jumps back. @param {Past[]} pasts */
function interleave(pasts) {
  const timed = pasts.toReversed().flatMap(({ events }) => {
    let ms = -Infinity;
    return events.map((event) => ({ event, ms: (ms = Math.max(ms, event.sortMs)) }));
  });
  return timed.sort((a, b) => a.ms - b.ms).map(({ event }) => event);
}

export class Preview {
  /** The most recently active session first. @type {Map<string, Past>} */
  pasts = new Map();
  /** The sessions that have further events, in the order in which they are read. @type {Past[]} */
  queue = [];
  /** The number of sessions whose events the relay refuses to return. */
  refused = 0;
  rows = 0;
  /** Without a filter, one round is enough at first. The matches of a filter can be spread over many sessions. */
  wantedRows = state.filter ? ROWS : 1;
  /** How many more times a session may be read. */
  readsLeft = UNASKED_READS;
  isLoading = false;
  isFailing = false;
  /** Whether the relay has evicted older events of a session that was read. */
  isEvicted = false;
  isDamaged = false;
  /** Whether the page has missed live events. A round brings them only for a session that is read for the first time. */
  hasGap = false;
  /** Ends the requests. */
  reading = new AbortController();
  signal = this.reading.signal;

  /** @param {RelayClient} client @param {EventStore} store @param {() => void} onLoad Called after a round has brought events. */
  constructor(client, store, onLoad) {
    this.client = client;
    this.store = store;
    this.onLoad = onLoad;
  }

  close() {
    this.reading.abort();
  }

  get wantsMore() {
    return this.rows < this.wantedRows && this.readsLeft > 0 && !this.store.isFull && !this.signal.aborted;
  }

  /** The number of listed sessions that have events which are not loaded. */
  get unfinished() {
    return this.queue.length + this.refused;
  }

  /** @param {string[]} names Newly listed sessions, the most recently active first. */
  add(names) {
    const added = names.filter((name) => !this.pasts.has(name)).map((name) => ({ name, events: [] }));
    for (const past of added) this.pasts.set(past.name, past);
    this.queue.push(...added);
    this.load();
  }

  /** Loads another screen of rows, or as many as the store holds. */
  loadOlder(isAll = false) {
    this.wantedRows = Math.max(this.wantedRows, isAll ? Infinity : this.rows + ROWS);
    this.readsLeft = Infinity;
    this.load();
  }

  async load() {
    if (this.isLoading) return;

    this.isLoading = true;
    while (this.wantsMore && this.queue.length) {
      await this.readRound();
      redraw();
      if (!this.isFailing || this.signal.aborted) continue;

      await checkSignOn();
      await new Promise((resolve) => setTimeout(resolve, ROUND_RETRY));
    }
    this.isLoading = false;
  }

  async readRound() {
    const { rows } = this;
    const round = this.queue.slice(0, ROUND.sessions);
    const results = await Promise.allSettled(round.map((past) => this.readOlder(past)));
    if (this.signal.aborted) return;

    const errors = results.map((result) => (result.status === "rejected" ? result.reason : undefined));
    this.refused += errors.filter(isFinal).length;
    this.isFailing = errors.some((error) => error && !isFinal(error));
    this.readsLeft -= errors.filter((error) => !error).length;
    this.queue.splice(0, round.length);
    this.queue.push(...round.filter(({ before }, index) => before !== null && !isFinal(errors[index])));
    this.store.mergePast(interleave([...this.pasts.values()]), this.hasGap);
    if (this.rows > rows) this.onLoad();
  }

  /** Reads a session's share of a round. The requests grow, since the size of the events is not known. @param {Past} past */
  async readOlder(past) {
    const query = { filter: state.filter, until: state.until, signal: this.signal };
    let [events, chars] = [0, 0];
    for (let limit = PREVIEW_STEP; limit > 0 && past.before !== null; ) {
      const page = await this.client.history(past.name, { ...query, limit, before: past.before });
      past.events.unshift(...eventsOf(page));
      past.before = page.next;
      if (page.evicted) this.isEvicted = true;
      if (page.damaged) this.isDamaged = true;

      events += page.json.length;
      for (const { length } of page.json) {
        chars += length;
        this.rows += Math.ceil(length / ROW_CHARS);
      }
      const affordable = Math.floor((ROUND.chars / chars - 1) * events);
      limit = Math.min(affordable, PREVIEW_STEP * events, ROUND.events - events);
    }
  }
}
