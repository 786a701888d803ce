// @ts-check
// Reads the names, runs and questions of sessions one session at a time. The page does this if the relay keeps its
// history on disk or in a cluster, where a replay of all sessions could take minutes.
/* global QUESTIONS, SESSIONS, eventsOf, redraw */
/* exported LOADED_EVENTS, SessionLoader */

/** Maximum requests in flight. An urgent session need not wait for the others. */
const LOADS = { usual: 2, urgent: 5 };
/** Maximum events read per session. Older ones can only change its name. */
const LOADED_EVENTS = 25 * QUESTIONS;
/** Maximum names that the loader remembers. It reads a forgotten session again when that is needed. */
const TRACKED_SESSIONS = 3 * SESSIONS;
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
  /** Whether the recent events of all sessions are being replayed. */
  isReplaying = true;
  /** How many more visible rows may be read during that replay, which keeps reordering them. */
  earlyRows = 20;
  /** The id of each listed session's first event. @type {Map<string, string>} */
  firstIds = new Map();
  /** The id of each session's first replayed event, for sessions that are listed later. @type {Map<string, string>} */
  replayedIds = new Map();
  /** Whether the relay has sessions that are not listed. Any new name may then have earlier events. */
  isPartial = false;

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

  /** @param {string} name @param {string} firstId */
  add(name, firstId) {
    if (this.replayedIds.get(name) === firstId && !this.wanted.has(name)) this.unread.delete(name);
    if (this.firstIds.has(name)) return;
    this.unread.set(name, []);
    this.firstIds.set(name, firstId);
    if (this.firstIds.size <= TRACKED_SESSIONS) return;
    const [oldest] = this.firstIds.keys();
    this.firstIds.delete(oldest);
    this.replayedIds.delete(oldest);
    if (!this.wanted.has(oldest)) this.unread.delete(oldest);
  }

  /** Returns whether a session may have events that the page has yet to read. @param {string} name */
  isUnread(name) {
    if (this.isPartial) this.add(name, "");
    return this.unread.has(name);
  }

  /** Reads the sessions whose rows are on the screen, and during a search a few more each time. @param {Session[]} listed @param {boolean} isSearching */
  wantVisible(listed, isSearching) {
    for (const { name, row } of listed) {
      const box = this.isUnread(name) && !this.wanted.has(name) && row?.getBoundingClientRect();
      if (box && box.bottom > 0 && box.top < innerHeight && (!this.isReplaying || this.earlyRows-- > 0)) this.want(name);
    }
    if (isSearching && !this.queue.length) for (const name of [...this.unread.keys()].slice(0, 50)) this.want(name);
  }

  /** Reads a session unless that has been done. @param {string} name */
  want(name, isUrgent = false) {
    if (!this.isUnread(name)) return;
    const index = this.wanted.has(name) ? this.queue.indexOf(name) : this.queue.push(name) - 1;
    if (isUrgent && index > 0) this.queue.unshift(...this.queue.splice(index, 1));
    this.wanted.add(name);
    if (this.queue.length && this.running < LOADS[isUrgent ? "urgent" : "usual"]) this.run();
  }

  /** Keeps a live event until the earlier events of its session have been read. Returns whether it did. @param {AepEvent} event */
  defer(event) {
    const name = event.session ?? "";
    const waiting = this.isUnread(name) && this.unread.get(name);
    if (!waiting) return false;
    if (this.isReplaying && !this.wanted.has(name)) {
      // A replay that has a session's first event has the others too.
      if (this.firstIds.get(name) === event.id || (event.epoch === 0 && event.seq === 0)) this.unread.delete(name);
      else if (!this.replayedIds.has(name)) this.replayedIds.set(name, event.id);
      return false;
    }
    // The relay has stored these events too, so the request finds any that are dropped here.
    if (waiting.push(event) > LOADED_EVENTS) waiting.shift();
    this.want(name, true);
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
