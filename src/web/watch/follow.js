// @ts-check
// Follows the relay through `RelayClient`, which reconnects and resumes by itself.
//
// The page first opens the connection that brings new events and carries commands, and reads the open questions. Only
// then does it list one page of sessions. `SessionLoader` reads their names and states as the page shows them.
//
// If the connection falls behind, questions move to a new connection, where no other event can delay them.
import { ACK_TYPES } from "../library/client/protocol.js";
import { RelayError } from "../library/client/relay-error.js";
import { Roster } from "./base/channel.js";
import { redraw } from "./base/frames.js";
import { messageOf } from "./base/history.js";
import { listsLiveEvents, liveEventOwner } from "./base/live.js";
import { SESSIONS, base, closeSockets, comparePositions, isNarrowed, newClient, state } from "./base/state.js";
import { PRESENCE, RESPOND } from "./base/types.js";
import { Preview } from "./events/preview.js";
import { EventStore } from "./events/store.js";
import { QuestionLoss } from "./questions/loss.js";
import { ENDINGS } from "./questions/questions.js";
import { QuestionReader } from "./questions/reader.js";
import { MILESTONES, STATE_COMMANDS } from "./sessions/evidence.js";
import { LISTING_RETRY, Listing } from "./sessions/listing.js";
import { SessionLoader } from "./sessions/loader.js";
import { SessionList } from "./sessions/sessions.js";
import { $, setText } from "../shared/elements.js";
import { parseEvent } from "../shared/event.js";
import { checkSignOn, showLink, signOn } from "../shared/link.js";
import { admittedToken, signIn } from "../shared/token.js";
import { endSignIn, isUserNamed } from "../shared/user.js";
import { count, span } from "../shared/words.js";
/** @import { RelayClient } from "../library/client/relay-client.js" */
/** @import { Gap, Status } from "../library/client/types.js" */
/** @import { Notifier } from "./questions/notify.js" */
/** @import { Question } from "./questions/questions.js" */
/** @import { ListedSession } from "./sessions/listing.js" */
/** @import { AepEvent } from "../shared/event.js" */

const LIFECYCLE = { type: [...new Set([...MILESTONES.keys(), ...STATE_COMMANDS, "attention.requested", PRESENCE, ...ENDINGS.keys()])] };
const EXCEPT_UNSTORED = "except for agent.* events, which the relay does not store";
/** Maximum events in the list of all sessions. */
const RECENT_EVENTS = 5000;
/** Milliseconds in which the relay must accept the connection that replaces a late one. Otherwise it is not merely busy. */
const SPLIT_TIMEOUT = 4000;
const DISCONNECTS = new Map([
  ["shutting-down", "the relay shut down"],
  ["busy", "the relay is busy"],
  ["wrong-cell", "another cell owns these sessions"],
  ["slow-consumer", "this page read too slowly"],
  ["connection-lost", "the connection was lost"],
  ["timeout", "the relay stopped responding"],
  ["cannot-connect", `cannot open a WebSocket. A proxy must forward upgrades, and AEP_ORIGINS, if set, must list ${location.origin}`],
]);

export class Follower {
  /** Brings every event that affects questions, and carries commands. */
  client = newClient();
  /** Brings the events for the list while `isSplit` is true. */
  listClient = newClient();
  roster = new Roster(this.client);
  sessions = new SessionList(this.roster);
  loss = new QuestionLoss();
  recent = new EventStore(RECENT_EVENTS, false);
  /** @type {QuestionReader | undefined} */
  reader;
  /** Set once the sessions are listed. @type {SessionLoader | undefined} */
  loader;
  /** Reads the past events for `recent`, unless the user has cleared them. @type {Preview | undefined} */
  preview;
  /** Whether the relay keeps its history on disk or in a cluster. */
  isStored = false;
  /** Whether the open questions have been read once. Those that a later read finds are news. */
  hasStarted = false;
  /** Ends everything that belongs to the current filter and token. */
  watching = new AbortController();
  listing = this.newListing();
  /** Whether the page has fallen behind, or lost events because it could not keep up. */
  isOverloaded = false;
  /** Whether the event list has fallen behind, and has not caught up yet. */
  areEventsLate = false;
  /** Whether the sessions have been listed for the current filter. */
  isListed = false;
  /** Whether the connection is live. During a replay, a question can look open although its answer follows. */
  isCurrent = false;
  /** Live events received so far. */
  arrivals = 0;
  /** When the connection was lost, or 0. */
  awaySince = 0;
  /** Whether the next connection continues from the cursor of an earlier one. */
  isResuming = false;

  /**
   * @param {Notifier} notifier
   * @param {object} handlers
   * @param {(reader: QuestionReader, signal: AbortSignal) => Promise<void>} handlers.showQuestions Runs before the sessions are listed.
   * @param {() => unknown} handlers.onTokenRefused
   * @param {() => void} handlers.onPastEvents Called after some have been added to `recent`.
   * @param {() => unknown} handlers.onReconnect
   */
  constructor(notifier, handlers) {
    this.notifier = notifier;
    this.handlers = handlers;
  }

  /** Whether questions have a connection of their own, because a filter or an overload could otherwise hide one. */
  get isSplit() {
    return isNarrowed() || this.isOverloaded;
  }

  /** Whether anything that the list of sessions shows is still being read. */
  get isBusy() {
    return !this.isCurrent || !this.isListed || this.listing.isLoading || !!this.reader?.isBusy || !!this.loader?.isBusy;
  }

  /** Says which sessions the list or its search may lack, or returns "". */
  get coverage() {
    const { listing, loader, sessions } = this;
    if (listing.isFailing || loader?.isFailing) return "Some sessions cannot be read now, so this list is incomplete. Retrying…";
    if (sessions.search.words.length && (!this.isListed || listing.isLoading || loader?.isBusy)) return "Still searching…";
    if (listing.isFull || sessions.hasForgotten) return `The page keeps only ${count(SESSIONS, "session")}. Set Until to reach older ones.`;
    return listing.doubt;
  }

  /** Whether `recent` may lack past events. */
  get isPartial() {
    const { listing, preview } = this;
    return this.recent.isTrimmed || (!!preview && (preview.unfinished > 0 || listing.hasMore || listing.isFull || !!this.losses));
  }

  get canLoad() {
    return !!this.preview && !this.recent.isFull && (this.preview.queue.length > 0 || this.listing.hasMore);
  }

  /** Says which past events no request can bring, or returns "". */
  get losses() {
    const { listing, preview } = this;
    const eviction = preview?.isEvicted && "The relay has evicted older events.";
    const damage = preview?.isDamaged && "Events may be missing, because the relay's history may be damaged.";
    const gap = preview?.hasGap && "Events from a gap may be missing or out of place. Select a session to load its own.";
    return [eviction, damage, gap, preview && listing.doubt].filter(Boolean).join(" ");
  }

  /** Describes what lies before the events in `recent`. */
  get extent() {
    const asksForUnstored = [state.filter?.type].flat().some((type) => String(type).startsWith("agent."));
    const unstored = asksForUnstored && "The relay does not store agent.* events, so only new ones appear.";
    return [unstored, this.losses, this.unloaded].filter(Boolean).join(" ");
  }

  /** Describes the past events that the relay has and `recent` lacks. */
  get unloaded() {
    const { listing, preview } = this;
    if (preview?.wantsMore && this.canLoad) return preview.isFailing || listing.isFailing ? "Cannot load the earlier events. Retrying…" : "Loading…";

    const hint = this.sessions.byName.size ? "Select a session to load its earlier events." : "";
    if (this.recent.isFull && (!preview || this.isPartial)) return `The page holds no more events. ${hint}`;
    if (preview?.unfinished) return `Earlier events of ${listing.hasMore ? "over " : ""}${count(preview.unfinished, "session")} are not loaded yet.`;
    if (listing.hasMore) return "The events of older sessions are not loaded yet.";
    return !preview || listing.isFull ? hint : "";
  }

  newListing() {
    return new Listing(this.client, this.watching.signal, (entries) => this.addListed(entries));
  }

  stop() {
    this.closePreview();
    this.disconnect();
  }

  /** Ends the connections, and all reads except those of the past events. */
  disconnect() {
    this.watching.abort();
    this.watching = new AbortController();
    this.listing = this.newListing();
    this.isListed = this.isCurrent = this.isResuming = false;
    this.reader = this.loader = undefined;
    for (const client of [this.client, this.listClient]) client.close();
  }

  closePreview() {
    this.preview?.close();
    this.preview = undefined;
  }

  clear() {
    this.recent = new EventStore(RECENT_EVENTS, false);
    this.closePreview();
  }

  /** Starts again with the current filter and token. This takes a new cursor, so the caller clears the list or notes the gap. */
  start() {
    this.disconnect();
    if (!this.awaySince) showLink("connecting", "connecting");
    this.sessions.resetMatches();
    if (!this.preview && !this.recent.keys.size) this.preview = new Preview(this.client, this.recent, this.handlers.onPastEvents);
    this.load(this.watching.signal);
  }

  /** Connects and loads the past. Tries again after a failure. @param {AbortSignal} signal */
  async load(signal) {
    const { filter } = state;
    try {
      if (!this.reader) {
        // This cursor precedes every read of the questions, and the request also checks the filter.
        const { cursor, recent_cursor } = await this.client.sessions({ filter, limit: 0, signal });
        signal.throwIfAborted();
        this.isStored = !!recent_cursor;
        this.followLive(cursor);
        await this.readQuestions(signal);
      }
      signal.throwIfAborted();
      await this.listing.begin();
      this.isListed = true;
      state.view?.reload(this.isSplit);
      // An earlier attempt may have reported a failure.
      if (this.awaySince) this.onStatus(this.client.status);
    } catch (error) {
      if (signal.aborted) return;
      const { status, code } = error instanceof RelayError ? error : { status: 0, code: "" };
      if (filter && (code === "invalid-filter" || code === "limit-exceeded" || status === 414 || status === 431)) {
        setText($("wrong"), `This filter was rejected, so no filter applies: ${messageOf(error)}`);
        state.filter = undefined;
        this.clear();
        return this.start();
      }
      this.disconnected(`cannot list the sessions (${messageOf(error)})`);
      this.checkAccess();
      setTimeout(() => signal.aborted || this.load(signal), LISTING_RETRY);
    }
    redraw();
  }

  /** @param {AbortSignal} signal */
  async readQuestions(signal) {
    const reader = new QuestionReader(this.client, this.sessions, signal, (added) => {
      if (!this.hasStarted) this.notifier.skip(added);
      this.announce();
      redraw();
    });
    this.reader = reader;
    await this.handlers.showQuestions(reader, signal);
  }

  /** Adds sessions that match the filter. @param {ListedSession[]} entries */
  addListed(entries) {
    this.loader ??= new SessionLoader(this.client, this.sessions, this.watching.signal, () => this.announce());
    // The most recently active come last, so that the page forgets them last.
    for (const { first, latest } of entries.toReversed()) {
      this.applyMatch(first);
      const session = this.applyMatch(latest);
      if (session && !liveEventOwner(latest) && !isNarrowed()) this.loader.bounds.skip(session);
    }

    const newest = state.until ? entries.toSorted((a, b) => b.latest.sortMs - a.latest.sortMs) : entries;
    const previewed = newest.filter(({ latest }) => listsLiveEvents() || !liveEventOwner(latest));
    this.preview?.add(previewed.map(({ session }) => session).filter((name) => !this.sessions.byName.get(name)?.isDoctor));
  }

  /** Lists older sessions if "Show more", a search or the event list needs them. */
  listOlder() {
    const { preview, sessions } = this;
    const needsAll = sessions.search.words.length || (preview?.wantsMore && !preview.queue.length);
    this.listing.extendTo(needsAll ? Infinity : sessions.rows);
  }

  /** Reads again what a gap may have hidden. @param {Gap} gap */
  reloadAfter({ reason }) {
    // After an unknown cursor, the relay replays all that it has, which can take minutes.
    if (reason === "unknown-cursor" && this.isStored) {
      this.noteGap("The page skips ahead to the newest events.");
      return this.start();
    }
    this.reader?.readAll();
    this.loader?.forget();
    this.showDelay();
  }

  /** Follows the new events. @param {string} cursor */
  followLive(cursor) {
    if (!this.isSplit) return this.followEvents(this.client, cursor);
    this.followQuestions(cursor, (gap) => this.reloadAfter(gap));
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

    const { status } = this.client;
    setTimeout(() => this.client.status === status && showLink("away", "not responding"), SPLIT_TIMEOUT);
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
        if (isOnly) this.applyLive(event);
        this.applyMatch(event);
        if (!liveEventOwner(event) || listsLiveEvents()) this.recent.append(event);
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
    return session;
  }

  /** Applies a new event to its session and its questions. @param {AepEvent} event */
  applyLive(event) {
    const { type, epoch, seq } = event;
    this.roster.applyLateAck(event);
    const previous = this.sessions.byName.get(event.session ?? "")?.position;
    const session = this.sessions.apply(event);
    if (!session || liveEventOwner(event)) return;
    if (!previous && epoch === 0 && seq === 0) this.loader?.skip(session);

    if (!this.reader?.applyLive(session, event, previous ? comparePositions(event, previous) : 0)) return;
    if (type === "attention.requested") this.roster.invalidate();
    // This must not wait for a frame or a timer, because background tabs delay both.
    this.announce();
    redraw();
  }

  announce() {
    if (!this.isCurrent) return;
    const waiting = this.sessions.waiting();
    for (const question of this.sessions.shownQuestions(waiting)) this.hold(question);
    this.notifier.update(waiting, (session) => this.loader?.loadName(session) ?? true);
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
  onGap(gap) {
    const { reason, count: dropped = 0 } = gap;
    if (reason === "dropped") this.noteGap(`The relay dropped ${count(dropped, "debug or info event")} here because this page read too slowly.`);
    else if (reason === "evicted") this.noteGap("Gap: some events were evicted before this page received them.");
    else this.noteGap("Gap: the relay has lost its history, so some events may be missing.");
    // A gap on a live connection means that the page has fallen behind.
    if (!this.isSplit && this.client.status.state === "live") this.skipAhead();
    else this.reloadAfter(gap);
  }

  skipAhead() {
    this.isOverloaded = true;
    this.noteGap("The page skips ahead to the newest events.");
    this.start();
  }

  /** @param {Status} status */
  onStatus({ state: link, reason = "" }) {
    if (reason === "behind") return showLink("connecting", "catching up");
    this.isCurrent = link === "live";
    // The relay is back, so the list need not wait for its next attempt.
    if (this.isCurrent && this.reader?.isFailing) this.reader.readAll();
    this.roster.onStatus();
    if (this.roster.isConnected && this.awaySince) {
      const missed = this.isResuming && !state.until ? ` Missed events appear above, ${EXCEPT_UNSTORED}.` : "";
      this.note(`Reconnected after ${span(Date.now() - this.awaySince)}.${missed}`);
      this.awaySince = 0;
      // The relay may have restarted with another loss.
      if (this.loss.isIncomplete) this.reader?.refresh();
      this.handlers.onReconnect();
      this.checkProxyUser();
    }
    this.isResuming ||= this.roster.isConnected;
    this.showDelay();
    if (link === "failed") showLink("away", `not watching: ${reason}`);
    const isTokenLapsed = reason.startsWith("token-");
    if (link === "reconnecting")
      this.disconnected(DISCONNECTS.get(reason) ?? (isTokenLapsed ? "the token has expired or changed" : reason));
    // A browser does not reveal why a WebSocket was refused.
    if (isTokenLapsed || reason === "cannot-connect") this.checkAccess();
    this.announce();
    redraw();
  }

  /** Finds out whether a proxy wants a sign-in, and otherwise whether the relay still accepts the token. */
  async checkAccess() {
    const { signal } = this.watching;
    if (await checkSignOn()) return;

    const token = await signIn(base, state.token).catch(() => state.token);
    if (token !== state.token && !signal.aborted) this.handlers.onTokenRefused();
  }

  /** Finds out whether a sign-on proxy adds another user's token. No request fails if they have signed in in another tab. */
  checkProxyUser() {
    if (!state.token && isUserNamed()) checkSignOn();
  }

  /** Handles the start or the end of a sign-out by a proxy. */
  onSignOnChange() {
    if (signOn.isSignedOut) {
      closeSockets();
      this.notifier.reportSignOut("Your sign-on session has ended.");
    } else {
      this.notifier.reportSignIn();
      // If the proxy gives everybody the same access, another user may have signed in, who must not see the typed text.
      if (admittedToken() === "" && !isUserNamed()) return endSignIn();
    }

    if (!signOn.isSignedOut && this.reader?.isFailing) this.reader.readAll();
    this.announce();
    redraw();
  }

  /** While the connection is live, shows whether the questions and the listed events are up to date. */
  showDelay() {
    if (this.client.status.state !== "live" || this.awaySince) return;
    if (this.reader?.watch) this.loss.update(this.reader.watch);
    if (!this.reader || this.reader.isBehind) return showLink("connecting", "loading");
    if (this.loss.isShown) return showLink("connecting", "incomplete");
    const { state: link, reason } = (state.view?.follower ?? this.listClient).status;
    if (link === "reconnecting" || reason === "behind") {
      this.areEventsLate = true;
    } else if (link === "live" || link === "closed") {
      if (this.areEventsLate && link === "live") this.note(`Delayed events have arrived, ${EXCEPT_UNSTORED}.`);
      this.areEventsLate = false;
    }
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

  /** Shows that the page has missed live events, and marks the past events as partial. @param {string} text */
  noteGap(text) {
    if (this.preview) this.preview.hasGap = true;
    this.note(text, true);
  }

  /** @param {string} text */
  note(text, isWarning = false) {
    this.recent.note(text, isWarning);
    state.view?.store.note(text, isWarning);
    redraw();
  }
}
