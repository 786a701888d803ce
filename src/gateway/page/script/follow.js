// @ts-check
// Follows the relay through `RelayClient`, which reconnects and resumes by itself.
//
// The page lists the sessions from `/history`. It then replays the few types of event that name sessions and open or
// close questions, so that it finds every open question however much history there is. Finally, it subscribes to all
// events from the cursor of the list.
/* global $, CLOSED_BY, EventStore, Notifier, RelayError, SessionList, count, enter, eventsOf, messageOf, newClient,
   parseEvent, redraw, setText, signIn, span, state */
/* exported Follower */

const LIFECYCLE = { type: ["session.started", "run.started", "attention.requested", ...CLOSED_BY.keys()] };
/** Maximum events in the list of all sessions. */
const RECENT_EVENTS = 5000;
/** At first, that list holds the latest events of the most recently active sessions. */
const BACKFILL = { sessions: 5, events: 200 };
/** Milliseconds before a failed request for the sessions is repeated. */
const LIST_RETRY = 2000;
const DISCONNECTS = new Map([
  ["shutting-down", "the relay shut down"],
  ["slow-consumer", "this page read too slowly"],
  ["connection-lost", "the connection was lost"],
  ["timeout", "the relay stopped responding"],
  ["cannot-connect", `cannot open a WebSocket. A proxy must forward upgrades, and AEP_ORIGINS, if set, must list ${location.origin}`],
]);

/** Shows the state of the connection. @param {string} kind @param {string} text */
function showLink(kind, text) {
  $("link").dataset.state = kind;
  setText($("link"), text);
}

class Follower {
  /** Brings every event that affects questions, and carries commands. */
  client = newClient();
  /** Brings the events for the list while `isSplit` is true. */
  listClient = newClient();
  sessions = new SessionList();
  recent = new EventStore(RECENT_EVENTS, false);
  notifier = new Notifier();
  /** Ends everything that belongs to the current filter and token. */
  watching = new AbortController();
  /** Whether the page has lost events because it could not keep up. */
  isOverloaded = false;
  /** Whether the sessions have been listed for the current filter. */
  isListed = false;
  /** Whether the questions are up to date. During a replay, a question can look open although its answer follows. */
  isCurrent = false;
  /** Live events received so far. */
  arrivals = 0;
  /** When the connection was lost, or 0. */
  awaySince = 0;

  /** Whether questions have a connection of their own, because a filter or an overload could otherwise hide one. */
  get isSplit() {
    return !!state.filter || this.isOverloaded;
  }

  stop() {
    this.watching.abort();
    this.watching = new AbortController();
    this.isListed = this.isCurrent = false;
    this.client.close();
    this.listClient.close();
  }

  clear() {
    this.recent = new EventStore(RECENT_EVENTS, false);
  }

  /** Starts again with the current filter and token. */
  async start() {
    this.stop();
    const { signal } = this.watching;
    const { filter } = state;
    if (!this.awaySince) showLink("connecting", "connecting");
    for (const session of this.sessions.byName.values()) session.isMatch = false;
    try {
      const { cursor, names } = await this.listSessions(signal);
      if (signal.aborted) return;
      this.isListed = true;
      this.followQuestions(cursor);
      if (this.isSplit) this.followEvents(this.listClient, cursor, filter);
      state.view?.reload(this.isSplit);
      if (!this.recent.keys.size) await this.backfill(names.slice(0, BACKFILL.sessions), signal);
    } catch (error) {
      if (signal.aborted) return;
      const { status, code } = error instanceof RelayError ? error : { status: 0, code: "" };
      if (status === 401) return void enter(state.token);
      if (filter && (code === "invalid-filter" || code === "limit-exceeded" || status === 414 || status === 431)) {
        setText($("wrong"), `This filter was rejected: ${messageOf(error)}`);
        return showLink("away", "not watching");
      }
      this.disconnected(`cannot list the sessions (${messageOf(error)})`);
      setTimeout(() => signal.aborted || this.start(), LIST_RETRY);
    }
    redraw();
  }

  /** Returns the names of the sessions, and the cursor from which their later events follow. @param {AbortSignal} signal */
  async listSessions(signal) {
    const names = [];
    let cursor = "";
    /** @type {string | null | undefined} */
    let before;
    while (before !== null) {
      // Payloads are left out, since a session's latest event can be megabytes long.
      const page = await this.client.sessions({ filter: state.filter, capture: "none", limit: 1000, before, signal });
      for (const { session, first, latest } of page.sessions) {
        names.push(session);
        for (const event of [first, latest]) this.applyMatch(parseEvent("", event));
      }
      cursor ||= page.cursor;
      before = page.next;
      redraw();
    }
    return { cursor, names };
  }

  /** @param {string[]} names @param {AbortSignal} signal */
  async backfill(names, signal) {
    const query = { filter: state.filter, limit: BACKFILL.events, signal };
    // These events are only a preview. Selecting a session loads it again, and reports any error.
    const pages = await Promise.all(names.map((name) => this.client.history(name, query).then(eventsOf, () => [])));
    // Interleave the sessions by time, but keep each session's order even if its clock jumps back.
    const timed = pages.reverse().flatMap((events) => {
      let ms = -Infinity;
      return events.map((event) => ({ event, ms: (ms = Math.max(ms, event.ms)) }));
    });
    if (!signal.aborted) this.recent.prepend(timed.sort((a, b) => a.ms - b.ms).map(({ event }) => event));
  }

  /** @param {string} cursor Where the subscription to all events starts once the replay has ended. */
  followQuestions(cursor) {
    this.client.connect({
      cursor: "start",
      filter: LIFECYCLE,
      onEvent: (event, json) => this.applyLifecycle(parseEvent(json, event)),
      onGap: ({ reason }) => reason === "dropped" && this.start(),
      onStatus: (status) => {
        if (status.state === "live" && !this.isSplit) this.followEvents(this.client, cursor);
        else this.onStatus(status);
      },
    });
  }

  /** @param {RelayClient} client @param {string} cursor @param {Record<string, unknown>} [filter] */
  followEvents(client, cursor, filter) {
    const isOnly = client === this.client;
    client.connect({
      cursor,
      filter,
      onEvent: (raw, json) => {
        const event = parseEvent(json, raw);
        if (client.status.state === "live") this.arrivals++;
        this.applyMatch(event);
        this.recent.append(event);
        if (isOnly) this.applyLifecycle(event);
        if (isOnly) state.view?.add(event);
        redraw();
      },
      onGap: (gap) => this.onGap(gap),
      onStatus: isOnly ? (status) => this.onStatus(status) : undefined,
    });
  }

  /** @param {AepEvent} event */
  applyMatch(event) {
    const session = this.sessions.apply(event);
    if (session) session.isMatch = true;
  }

  /** @param {AepEvent} event */
  applyLifecycle(event) {
    if (!LIFECYCLE.type.includes(event.type)) return;
    // This must not wait for a frame or a timer, because background tabs delay both.
    if (this.sessions.apply(event)?.questions.apply(event)) this.announce();
    redraw();
  }

  announce() {
    if (this.isCurrent) this.notifier.update(this.sessions.waiting());
  }

  /** @param {Gap} gap */
  onGap({ reason, count: dropped = 0 }) {
    if (reason === "dropped") this.note(`The relay dropped ${count(dropped, "debug or info event")} here because this page read too slowly.`, true);
    else if (reason === "evicted") this.note("Gap: some events were evicted before this page received them.", true);
    else this.note("Gap: the relay has lost its history, so some events may be missing.", true);
    // A gap on a live connection means that the page has fallen behind. A missing event may have closed a question.
    if (this.isSplit || this.client.status.state !== "live") return;
    this.isOverloaded = true;
    this.note("The page skips ahead to the newest events.", true);
    this.start();
  }

  /** @param {LinkStatus} status */
  onStatus({ state: link, reason = "" }) {
    this.isCurrent = link === "live";
    if (link === "replaying" && this.awaySince) {
      this.note(`Reconnected after ${span(Date.now() - this.awaySince)}. Missed events appear above.`);
      this.awaySince = 0;
    }
    if (link === "live") showLink("live", "live");
    if (link === "failed") showLink("away", `not watching: ${reason}`);
    const isTokenLapsed = reason.startsWith("token-");
    if (link === "reconnecting")
      this.disconnected(DISCONNECTS.get(reason) ?? (isTokenLapsed ? "the token has expired or changed" : reason));
    if (isTokenLapsed || reason === "cannot-connect") {
      // A browser does not reveal why a WebSocket was refused, so ask whether the token is still good.
      const { signal } = this.watching;
      signIn(state.token).then((token) => token === state.token || signal.aborted || enter(state.token), () => {});
    }
    this.announce();
    redraw();
  }

  /** @param {string} why */
  disconnected(why) {
    showLink("away", "reconnecting");
    if (this.awaySince) return;
    this.awaySince = Date.now();
    this.note(`Disconnected: ${why}. Reconnecting.`, true);
  }

  /** @param {string} text */
  note(text, isWarning = false) {
    this.recent.note(text, isWarning);
    state.view?.store.note(text, isWarning);
    redraw();
  }
}
