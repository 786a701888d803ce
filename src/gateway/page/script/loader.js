// @ts-check
// Reads the names, runs and questions of sessions one session at a time. The page does this if the relay keeps its
// history on disk, where a replay of all sessions could take minutes.
/* global QUESTIONS, eventsOf, redraw */
/* exported SessionLoader */

/** Maximum requests in flight. An urgent session need not wait for the others. */
const LOADS = { usual: 2, urgent: 5 };
/** Maximum events read per session. Older ones can only change its name. */
const LOADED_EVENTS = 25 * QUESTIONS;
/** Milliseconds before a failed request is repeated. */
const LOAD_RETRY = 2000;

class SessionLoader {
  /** The listed sessions that have not been read, each with the live events that wait for that. @type {Map<string, AepEvent[]>} */
  unread = new Map();
  /** The sessions to read next. @type {string[]} */
  queue = [];
  /** The sessions that are queued or being read. @type {Set<string>} */
  wanted = new Set();
  running = 0;

  /**
   * @param {RelayClient} client
   * @param {Record<string, unknown>} filter Selects the events to read.
   * @param {AbortSignal} signal
   * @param {(stored: AepEvent[], live: AepEvent[]) => void} onLoad Receives a session's events, oldest first.
   */
  constructor(client, filter, signal, onLoad) {
    this.client = client;
    this.filter = filter;
    this.signal = signal;
    this.onLoad = onLoad;
  }

  /** Reads a session unless that has been done. @param {string} name */
  want(name, isUrgent = false) {
    if (!this.unread.has(name)) return;
    const index = this.wanted.has(name) ? this.queue.indexOf(name) : this.queue.push(name) - 1;
    if (isUrgent && index > 0) this.queue.unshift(...this.queue.splice(index, 1));
    this.wanted.add(name);
    if (this.queue.length && this.running < LOADS[isUrgent ? "urgent" : "usual"]) this.run();
  }

  /** Keeps a live event until the earlier events of its session have been read. Returns whether it did. @param {AepEvent} event */
  defer(event) {
    const waiting = event.session === undefined ? undefined : this.unread.get(event.session);
    if (!waiting) return false;
    // The relay has stored these events too, so the request finds any that are dropped here.
    if (waiting.push(event) > LOADED_EVENTS) waiting.shift();
    this.want(event.session ?? "", true);
    return true;
  }

  async run() {
    this.running++;
    for (let name; !this.signal.aborted && (name = this.queue.shift()) !== undefined; ) {
      const stored = await this.read(name).catch(() => undefined);
      if (this.signal.aborted) break;
      if (!stored) {
        this.queue.push(name);
        await new Promise((resolve) => setTimeout(resolve, LOAD_RETRY));
        continue;
      }
      const live = this.unread.get(name) ?? [];
      this.unread.delete(name);
      this.wanted.delete(name);
      this.onLoad(stored, live);
      redraw();
    }
    this.running--;
  }

  /** @param {string} name */
  async read(name) {
    /** @type {AepEvent[]} */
    const events = [];
    /** @type {string | null | undefined} */
    let before;
    while (before !== null && events.length < LOADED_EVENTS) {
      const page = await this.client.history(name, { filter: this.filter, limit: 1000, before, signal: this.signal });
      events.unshift(...eventsOf(page));
      before = page.next;
    }
    return events;
  }
}
