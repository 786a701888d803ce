// @ts-check
// Pages through the relay's list of the sessions that match the filter, the most recently active first.
//
// A session that gets any event moves to the front, so later pages omit it. A listing of several pages therefore ends
// by reading the front again.
import { redraw } from "../base/frames.js";
import { isFinal } from "../base/history.js";
import { liveEventOwner } from "../base/live.js";
import { SESSIONS, state } from "../base/state.js";
import { parseEvent } from "../../shared/event.js";
import { checkSignOn } from "../../shared/link.js";
import { SESSION_ROWS } from "./sessions.js";
/** @import { RelayClient } from "../../library/client/relay-client.js" */
/** @import { AepEvent } from "../../shared/event.js" */

/** Milliseconds before a failed request for the sessions is repeated. */
export const LISTING_RETRY = 2000;
/** The largest page that the relay returns. */
const PAGE_SESSIONS = 1000;
/** Maximum times that the front is read again. On a busy relay, it may never fit into one page. */
const FRONT_PASSES = 3;

/** @typedef {{session: string, first: AepEvent, latest: AepEvent}} ListedSession */

export class Listing {
  /** The `before` value for the sessions that are not listed yet. @type {string | null | undefined} */
  older;
  /** A `before` value for sessions that have not moved since the listing began. Unset once none is missing. @type {string | null | undefined} */
  unmoved;
  /** The names of the listed rows. A conversation has one row for its two sessions. @type {Set<string>} */
  names = new Set();
  /** Whether the list has included a live session. */
  hasLive = false;
  isLoading = false;
  /** Whether the latest request for more sessions has failed. */
  isFailing = false;
  /** Whether the relay has more sessions than the page keeps. */
  isFull = false;
  /** Says why matching sessions may be missing after the last page, or is "". */
  doubt = "";

  /** @param {RelayClient} client @param {AbortSignal} signal @param {(entries: ListedSession[]) => void} onPage It may get a session repeatedly. */
  constructor(client, signal, onPage) {
    this.client = client;
    this.signal = signal;
    this.onPage = onPage;
  }

  get hasMore() {
    return !!this.older || !!this.unmoved;
  }

  /** Lists the first page. */
  async begin(limit = SESSION_ROWS) {
    const page = await this.read(limit);
    this.names.clear();
    this.addOlder(page);
    this.unmoved = page.next;
  }

  /** Takes one step towards a list of this many rows. @param {number} rows */
  async extendTo(rows) {
    if (this.isLoading) return;

    const missing = rows - this.names.size;
    if (this.older ? missing <= 0 : !this.unmoved) return void (this.isFailing = false);

    this.isLoading = true;
    // Live sessions add no rows, so asking for exactly the missing number would take many requests.
    const limit = Math.min(missing + (this.hasLive ? SESSION_ROWS : 0), PAGE_SESSIONS);
    this.isFailing = await (this.older ? this.listOlder(limit) : this.listMoved()).then(() => false, () => true);
    if (this.isFailing && !this.signal.aborted) {
      redraw();
      await checkSignOn();
      await new Promise((resolve) => setTimeout(resolve, LISTING_RETRY));
    }
    this.isLoading = false;
    redraw();
  }

  /** Continues the list. It begins again if `older` has expired, as it does when the relay restarts. @param {number} limit */
  async listOlder(limit) {
    try {
      this.addOlder(await this.read(limit, this.older));
    } catch (error) {
      if (!isFinal(error)) throw error;
      await this.begin(limit);
    }
  }

  /** Lists the sessions that have moved to the front. If that takes several pages, others may have moved meanwhile. */
  async listMoved() {
    for (let pass = 0; pass < FRONT_PASSES && this.unmoved; pass++) {
      const front = await this.read(1);
      const pages = await this.listDownTo(this.unmoved);
      this.unmoved = pages > 1 ? front.next : null;
    }

    if (this.unmoved) this.doubt = "Sessions may be missing, because too many were active while the page listed them.";
    this.unmoved = null;
  }

  /** Lists from the front until it has passed a `before` value. Returns the number of pages. @param {string} end */
  async listDownTo(end) {
    /** @type {string | null | undefined} */
    let before;
    for (let pages = 1, listed = 0; ; pages++) {
      const { entries, next } = await this.read(PAGE_SESSIONS, before);
      this.add(entries);
      listed += entries.length;
      // The page keeps no more, even if every row has two sessions.
      if (!next || listed >= 2 * SESSIONS) return pages;

      // Under a filter, an entry does not show whether its session has moved. One that still follows `end` has not.
      const beyond = await this.read(1, end).catch((error) => (isFinal(error) ? undefined : Promise.reject(error)));
      if (entries.some(({ session }) => session === beyond?.entries[0]?.session)) return pages;
      before = next;
    }
  }

  /** @param {number} limit @param {string | null} [before] */
  async read(limit, before) {
    const { signal } = this;
    // Payloads are left out, since a session's latest event can be megabytes long.
    const page = await this.client.sessions({ filter: state.filter, until: state.until, capture: "none", limit, before, signal });
    signal.throwIfAborted();
    if (page.incomplete) this.doubt = "Older sessions may be missing, because the relay's index is full.";
    if (page.damaged) this.doubt = "Sessions may be missing, because the relay's history may be damaged.";

    const entries = page.sessions.map(({ session, first, latest }) => ({ session, first: parseEvent("", first), latest: parseEvent("", latest) }));
    return { entries, next: page.next };
  }

  /** @param {{entries: ListedSession[], next: string | null}} page */
  addOlder({ entries, next }) {
    this.add(entries);
    this.isFull = !!next && this.names.size >= SESSIONS;
    this.older = this.isFull ? null : next;
  }

  /** @param {ListedSession[]} entries */
  add(entries) {
    for (const { session, latest } of entries) {
      const owner = liveEventOwner(latest);
      this.names.add(owner ?? session);
      if (owner) this.hasLive = true;
    }
    this.onPage(entries);
  }
}
