// @ts-check
// Follows the relay through `RelayClient`, which reconnects and resumes by itself.
//
// The page first opens the connection that brings new events and carries commands, and shows the questions that can be
// answered now. Only then does it load the past, which never interrupts that connection.
//
// It lists the sessions from `/history`. On a second connection it replays the few types of event that name sessions and
// open or close questions, so that it finds every open question however much history there is. If the relay keeps its
// history on disk or in a cluster, the replay covers only recent events, and `SessionLoader` reads the same types for
// each older session that the page needs. The list then begins with one page, and grows on demand.
//
// If the connection falls behind, questions move to a new connection, where no other event can delay them.
/* global $, ACK_TYPES, CLOSED_BY, EventStore, LOADED_EVENTS, Notifier, RESPOND, RelayError, Roster,
   SEARCHED_SESSIONS, SESSIONS, SESSION_ROWS, SessionList, SessionLoader, count, enter, eventsOf, excludesRelay, hasIndex,
   isNarrowed, mayWait, messageOf, newClient, offerEarly, parseEvent, redraw, relayNow, setText, showAnswerable, signIn, span, state */
/* exported Follower */

const SUBAGENT_TYPES = ["delegation.subagent.started", "delegation.subagent.stopped"];
const LIFECYCLE = { type: ["session.started", "run.started", "attention.requested", ...SUBAGENT_TYPES, ...CLOSED_BY.keys()] };
/** Milliseconds between two searches for the end of a wait in the terminal, while the page receives no tool events. */
const RECHECK_MS = 3000;
/** An event that arrives more than `age` milliseconds late may be part of a hook's backlog, whose rest takes up to `wait`. */
const BACKLOG = { age: 5000, wait: 1000 };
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

/** @typedef {{session: string, first: AepEvent, latest: AepEvent}} ListedSession */
/** @typedef {{entries: ListedSession[], next?: string | null, recent?: string}} Listing */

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
  /** Replays the past questions, and is closed afterwards. */
  replayClient = newClient();
  roster = new Roster(this.client);
  sessions = new SessionList(this.roster);
  recent = new EventStore(RECENT_EVENTS, false);
  notifier = new Notifier();
  /** Set if the sessions are read one by one. @type {SessionLoader | undefined} */
  loader;
  /** The `before` value for the sessions that are not listed yet. @type {string | null | undefined} */
  older;
  listedCount = 0;
  isListing = false;
  /** Whether the relay has said that it cannot list all matching sessions. */
  isIncomplete = false;
  /** Whether sessions are being listed to find older questions. */
  isSearching = false;
  /** Ends everything that belongs to the current filter and token. */
  watching = new AbortController();
  /** Whether the page has fallen behind, or lost events because it could not keep up. */
  isOverloaded = false;
  /** Whether the event list has fallen behind, and has not caught up yet. */
  areEventsLate = false;
  /** Whether the sessions have been listed for the current filter. */
  isListed = false;
  /** Until the replay has ended, the live events that affect questions. They may overtake a request that they close. @type {AepEvent[] | undefined} */
  overtaking = [];
  /** Whether the questions are up to date. During a replay, a question can look open although its answer follows. */
  isCurrent = false;
  /** Live events received so far. */
  arrivals = 0;
  /** When the connection was lost, or 0. */
  awaySince = 0;

  /** Whether questions have a connection of their own, because a filter or an overload could otherwise hide one. */
  get isSplit() {
    return isNarrowed() || this.isOverloaded;
  }

  /** Returns whether the questions of a session are up to date. @param {string} session */
  knows(session) {
    return this.isCurrent && !this.loader?.isUnread(session);
  }

  stop() {
    this.watching.abort();
    this.watching = new AbortController();
    this.isListed = this.isListing = this.isSearching = this.isCurrent = false;
    this.loader = this.older = undefined;
    this.listedCount = 0;
    this.isIncomplete = false;
    this.overtaking = [];
    for (const client of [this.client, this.listClient, this.replayClient]) client.close();
  }

  clear() {
    this.recent = new EventStore(RECENT_EVENTS, false);
  }

  /** Starts again with the current filter and token. */
  start() {
    this.stop();
    if (!this.awaySince) showLink("connecting", "connecting");
    for (const session of this.sessions.byName.values()) session.matchMs = undefined;
    this.load(!this.recent.keys.size, this.watching.signal);
  }

  /** Connects and loads the past. Tries again after a failure. @param {boolean} needsBackfill @param {AbortSignal} signal */
  async load(needsBackfill, signal) {
    const { filter, until } = state;
    try {
      if (this.client.status.state === "closed") {
        const { cursor } = await this.client.sessions({ filter, limit: 0, signal });
        signal.throwIfAborted();
        this.followLive(cursor);
        // The load finds these questions too, and reports any error.
        await showAnswerable(this, signal).catch(() => undefined);
      }
      const all = await this.listSessions({ signal });
      const shown = isNarrowed() ? await this.listSessions({ filter, until, signal }) : all;
      const { entries } = shown;
      if (signal.aborted) return;
      if (all.recent) this.loadSeparately(!!all.next, signal);
      this.addSessions(all.entries);
      this.addMatches(shown);
      this.isListed = true;
      if (state.view) this.loader?.want(state.view.name);
      const replayed = this.replay(all);
      state.view?.reload(this.isSplit);
      const newest = until ? entries.toSorted((a, b) => b.latest.sortMs - a.latest.sortMs) : entries;
      redraw();
      if (!needsBackfill) return;
      // The preview can be megabytes long, so it must not compete with the questions for a slow link.
      await replayed;
      await this.backfill(newest.slice(0, BACKFILL.sessions).map(({ session }) => session), signal);
    } catch (error) {
      if (signal.aborted) return;
      const { status, code } = error instanceof RelayError ? error : { status: 0, code: "" };
      if (status === 401) return void enter(state.token);
      if (filter && (code === "invalid-filter" || code === "limit-exceeded" || status === 414 || status === 431)) {
        setText($("wrong"), `This filter was rejected: ${messageOf(error)}`);
        return showLink("away", "not watching");
      }
      this.disconnected(`cannot list the sessions (${messageOf(error)})`);
      setTimeout(() => signal.aborted || this.load(needsBackfill, signal), LIST_RETRY);
    }
    redraw();
  }

  /**
   * Returns the sessions, the most recently active first, and the cursor from which their later events follow.
   * @param {import("../client.js").PageQuery} query
   * @param {number} wanted How many sessions to list if they are not all in the relay's memory.
   */
  async listSessions(query, wanted = SESSION_ROWS) {
    /** @type {ListedSession[]} */
    const entries = [];
    /** Where the recent events start, if the relay has more than its memory. @type {string | undefined} */
    let recent;
    let { before } = query;
    while (before !== null && entries.length < (recent ? wanted : SESSIONS)) {
      // Payloads are left out, since a session's latest event can be megabytes long.
      const page = await this.client.sessions({ ...query, capture: "none", limit: Math.min(wanted, 1000), before });
      for (const { session, first, latest } of page.sessions)
        entries.push({ session, first: parseEvent("", first), latest: parseEvent("", latest) });
      if (page.incomplete) this.isIncomplete = true;
      recent ??= page.recent_cursor;
      before = page.next;
    }
    return { entries, recent, next: before };
  }

  /** @param {ListedSession[]} entries */
  addSessions(entries) {
    // The most recently active come last, so that the page forgets them last.
    for (const { first, latest } of entries.toReversed()) for (const event of [first, latest]) this.sessions.apply(event);
    for (const { session, first } of entries) this.loader?.add(session, first.id);
  }

  /** Adds a part of the list that matches the filter. @param {Listing} list */
  addMatches({ entries, next }) {
    for (const { first, latest } of entries.toReversed()) for (const event of [first, latest]) this.applyMatch(event);
    for (const { session } of entries) this.loader?.add(session, "");
    this.listedCount += entries.length;
    this.older = this.listedCount < SESSIONS ? next : null;
  }

  /** Lists older sessions if "Show more" or a search needs them. */
  async listOlder() {
    const { older: before, sessions, watching: { signal } } = this;
    const isNeeded = sessions.rows > Math.max(this.listedCount, SESSION_ROWS) || sessions.search.words.length;
    if (!before || this.isListing || !isNeeded) return;
    this.isListing = true;
    const list = await this.listSessions({ filter: state.filter, until: state.until, before, signal }).catch(() => undefined);
    if (!list) await new Promise((resolve) => setTimeout(resolve, LIST_RETRY));
    if (signal.aborted) return;
    // `before` expires when the relay restarts.
    if (!list) return void this.start();
    this.addMatches(list);
    this.isListing = false;
    redraw();
  }

  /** Prepares to read sessions one by one. @param {boolean} isPartial @param {AbortSignal} signal */
  loadSeparately(isPartial, signal) {
    const loader = new SessionLoader(this.client, LIFECYCLE, signal, (stored, live) => {
      const session = stored.map((event) => this.applyQuietly(event)).at(-1);
      if (session && !live.length) this.notifier.skip(session.questions.open);
      for (const event of live) this.applyQuietly(event);
      this.announce();
    });
    this.loader = loader;
    loader.isPartial = isPartial;
  }

  /** Reads the sessions that may have an open question from before the replay. @param {Listing} listed */
  async searchOlder(listed) {
    const { loader, watching: { signal } } = this;
    if (!loader?.isReplaying) return;
    loader.isReplaying = false;
    for (const { session } of mayWait(listed.entries)) loader.want(session);
    this.isSearching = true;
    const entries = listed.next && (await hasIndex(signal)) ? await this.listAll(signal) : [];
    if (signal.aborted) return;
    this.isSearching = false;
    for (const { session, first } of entries) loader.add(session, first.id);
    const found = mayWait(entries);
    this.addSessions(found);
    for (const { session } of found) loader.want(session);
    // The replay has found these questions, but perhaps not the names of their sessions.
    for (const { name } of this.sessions.waiting().slice(-SEARCHED_SESSIONS)) loader.want(name);
    redraw();
  }

  /** Lists up to `SESSIONS` sessions, and starts again after a failure. @param {AbortSignal} signal */
  async listAll(signal) {
    while (!signal.aborted) {
      const list = await this.listSessions({ signal }, SESSIONS).catch(() => undefined);
      if (list) return list.entries;
      await new Promise((resolve) => setTimeout(resolve, LIST_RETRY));
    }
    return [];
  }

  /** @param {string[]} names @param {AbortSignal} signal */
  async backfill(names, signal) {
    const query = { filter: state.filter, until: state.until, limit: BACKFILL.events, signal };
    // These events are only a preview. Selecting a session loads it again, and reports any error.
    const pages = await Promise.all(names.map((name) => this.client.history(name, query).then(eventsOf, () => [])));
    // Interleave the sessions by time, but keep each session's order even if its clock jumps back.
    const timed = pages.reverse().flatMap((events) => {
      let ms = -Infinity;
      return events.map((event) => ({ event, ms: (ms = Math.max(ms, event.sortMs)) }));
    });
    if (!signal.aborted) this.recent.prepend(timed.sort((a, b) => a.ms - b.ms).map(({ event }) => event));
  }

  /** Replays the questions, and resolves when they are up to date. @param {Listing} listed @returns {Promise<void>} */
  replay(listed) {
    return new Promise((resolve) => {
      this.replayClient.connect({
        cursor: listed.recent ?? "start",
        filter: LIFECYCLE,
        onEvent: (event, json) => this.applyLifecycle(parseEvent(json, event)),
        onGap: (gap) => this.restartAfter(gap),
        onStatus: ({ state: link }) => {
          if (link !== "live") return;
          this.replayClient.close();
          this.searchOlder(listed);
          for (const event of this.overtaking ?? []) this.applyLifecycle(event);
          this.overtaking = undefined;
          this.onStatus(this.client.status);
          resolve();
        },
      });
    });
  }

  /** Starts again if a gap may have hidden the end of a question. @param {Gap} gap */
  restartAfter({ reason }) {
    if (reason === "dropped" || (reason === "unknown-cursor" && this.loader)) this.start();
  }

  /** Follows the new events. @param {string} cursor */
  followLive(cursor) {
    if (!this.isSplit) return this.followEvents(this.client, cursor);
    this.followQuestions(cursor, (gap) => this.restartAfter(gap));
    if (!state.until) this.followEvents(this.listClient, cursor, state.filter);
  }

  /** Replaces the connection for all events with one for questions and one for the list. Both resume from its cursor. */
  split() {
    const { cursor } = this.client;
    this.isOverloaded = this.areEventsLate = true;
    showLink("connecting", "catching up");
    this.followQuestions(cursor, (gap) => {
      this.onGap(gap);
      this.skipAhead();
    });
    this.followEvents(this.listClient, cursor);
    state.view?.follow(cursor);
  }

  /** @param {string} cursor @param {(gap: Gap) => void} onGap */
  followQuestions(cursor, onGap) {
    this.client.connect({
      cursor,
      // A command may be waiting for its acknowledgement.
      filter: { type: [...LIFECYCLE.type, ...ACK_TYPES] },
      onEvent: (event, json) => this.applyLive(parseEvent(json, event)),
      onGap,
      onStatus: (status) => this.onStatus(status),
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
        if (isOnly) this.applyLive(event);
        if (isOnly) state.view?.add(event);
        redraw();
      },
      onGap: (gap) => this.onGap(gap),
      onStatus: (status) => (!isOnly ? redraw() : status.reason === "behind" ? this.split() : this.onStatus(status)),
    });
  }

  /** @param {AepEvent} event */
  applyMatch(event) {
    const session = this.sessions.apply(event);
    if (session) session.matchMs = Math.max(session.matchMs ?? -Infinity, event.ms);
  }

  /** Applies a new event to the questions. @param {AepEvent} event */
  applyLive(event) {
    if (!LIFECYCLE.type.includes(event.type)) return;
    if (event.type === "attention.requested") this.roster.invalidate();
    if (!this.overtaking) return this.applyLifecycle(event);
    // The replay brings the older ones of these too.
    if (this.overtaking.push(event) > LOADED_EVENTS) this.overtaking.shift();
    const session = this.applyEarly(event);
    if (session) offerEarly(this, session.name, event.id);
    redraw();
  }

  /** @param {AepEvent} event An event that matches `LIFECYCLE`. */
  applyLifecycle(event) {
    // A question that is already shown closes at once, even if its session is still being read.
    if (this.loader?.defer(event) && !CLOSED_BY.has(event.type)) return;
    // This must not wait for a frame or a timer, because background tabs delay both.
    const questions = this.sessions.apply(event)?.questions;
    const isKnown = questions?.byId.has(event.id);
    if (questions?.apply(event)) {
      if (this.isCurrent && !isKnown) this.delayIfLate(questions, event);
      this.announce();
    }
    redraw();
  }

  /** Holds back a wait in the terminal that is reported late, since it is probably over. @param {Questions} questions @param {AepEvent} event */
  delayIfLate(questions, { id, ms }) {
    const question = questions.byId.get(id);
    if (!question?.isInTerminal || relayNow() - ms < BACKLOG.age) return;
    question.isPending = true;
    questions.refresh();
    setTimeout(() => {
      question.isPending = false;
      questions.refresh();
      this.announce();
      redraw();
    }, BACKLOG.wait);
  }

  /** Applies an event to its session and its questions without announcing them. Returns the session. @param {AepEvent} event */
  applyQuietly(event) {
    const session = this.sessions.apply(event);
    session?.questions.apply(event);
    return session;
  }

  /** Applies an event ahead of the replay. Returns its session, unless the event is left to the replay. @param {AepEvent} event */
  applyEarly(event) {
    // A question in the terminal may continue an earlier one. Out of order, it would get a second card.
    return event.type === "attention.requested" && excludesRelay(event) ? undefined : this.applyQuietly(event);
  }

  announce() {
    if (!this.isCurrent) return;
    const waiting = this.sessions.waiting();
    for (const question of this.sessions.shownQuestions(waiting)) {
      if (question.isInferred) this.recheck(question);
      else this.hold(question);
    }
    this.notifier.update(waiting);
  }

  /** Searches for a tool event that ends a wait in the terminal, since `LIFECYCLE` has none. @param {Question} question */
  async recheck(question) {
    const { session, checkedAt } = question;
    if (checkedAt !== undefined && (!this.isSplit || performance.now() - checkedAt < RECHECK_MS)) return;
    question.checkedAt = Infinity;
    const page = await this.client.history(session, { filter: { type: "tool.*" }, capture: "none", limit: 100 }).catch(() => undefined);
    for (const event of page ? eventsOf(page) : []) this.sessions.byName.get(session)?.questions.moveOn(event);
    // A question whose run has ended during the search was not over before.
    question.wasOver = checkedAt === undefined && question.closed === CLOSED_BY.get("attention.resolved");
    if (page) question.checkedAt = performance.now();
    else setTimeout(() => (question.checkedAt = undefined), RECHECK_MS);
    redraw();
  }

  /** Tells an agent that waits only if someone can answer that this page is open. @param {Question} question */
  hold(question) {
    const { id, session, event, isHeld, isInTerminal } = question;
    if (isHeld || isInTerminal || event?.data.needs_hold !== true || !state.hasCommands) return;
    question.isHeld = true;
    // The relay refuses this if the user may not answer. The agent then asks in its terminal, as it should.
    this.client.command({ type: RESPOND, session, subject: id, cause: id, hold: true, data: { answer: {} } });
  }

  /** @param {Gap} gap */
  onGap({ reason, count: dropped = 0 }) {
    if (reason === "dropped") this.note(`The relay dropped ${count(dropped, "debug or info event")} here because this page read too slowly.`, true);
    else if (reason === "evicted") this.note("Gap: some events were evicted before this page received them.", true);
    else this.note("Gap: the relay has lost its history, so some events may be missing.", true);
    // After an unknown cursor, the relay replays all that it has.
    if (reason === "unknown-cursor" && this.loader) return void this.start();
    // A gap on a live connection means that the page has fallen behind. A missing event may have closed a question.
    if (this.isSplit || this.client.status.state !== "live") return;
    this.skipAhead();
  }

  skipAhead() {
    this.isOverloaded = true;
    this.note("The page skips ahead to the newest events.", true);
    this.start();
  }

  /** @param {LinkStatus} status */
  onStatus({ state: link, reason = "" }) {
    if (reason === "behind") return showLink("connecting", "catching up");
    this.isCurrent = link === "live" && !this.overtaking;
    this.roster.onStatus();
    if (this.roster.isConnected && this.awaySince) {
      this.note(`Reconnected after ${span(Date.now() - this.awaySince)}. Missed events appear above.`);
      this.awaySince = 0;
    }
    this.showDelay();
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

  /** While the questions are up to date, shows whether the listed events are too. */
  showDelay() {
    if (this.client.status.state !== "live" || this.awaySince) return;
    if (this.overtaking) return showLink("connecting", "loading");
    const { state: link, reason } = (state.view?.follower ?? this.listClient).status;
    if (link === "reconnecting" || reason === "behind") this.areEventsLate = true;
    else if (link === "live" || link === "closed") this.areEventsLate = false;
    if (this.areEventsLate) showLink("connecting", "events delayed");
    else showLink("live", "live");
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
