// @ts-check
// The selected session: loads its events on demand, newest first, and saves them as a file.
import { Channel } from "../base/channel.js";
import { redraw } from "../base/frames.js";
import { eventsOf, isFilterable, messageOf } from "../base/history.js";
import { listsLiveEvents, liveEventOwner, liveNameOf } from "../base/live.js";
import { comparePositions, newClient, state } from "../base/state.js";
import { matchesFilter } from "../events/search.js";
import { EventStore } from "../events/store.js";
import { $, el } from "../../shared/elements.js";
import { parseEvent } from "../../shared/event.js";
import { checkSignOn } from "../../shared/link.js";
import { oneLine } from "../../shared/text.js";
import { hasLeft } from "./activity.js";
import { SessionControls } from "./commands.js";
import { Conversation } from "./conversation.js";
import { BULK_EVENTS, fileNameOf, readDownload } from "./download.js";
import { LiveText } from "./streams.js";
import { drawSummary } from "./summary.js";
import { Timeline } from "./timeline.js";
import { Transcript } from "./transcript.js";
/** @import { RelayClient } from "../../library/client/relay-client.js" */
/** @import { Roster } from "../base/channel.js" */
/** @import { EventList } from "../events/list.js" */
/** @import { Search } from "../events/search.js" */
/** @import { AepEvent } from "../../shared/event.js" */
/** @import { Session } from "./sessions.js" */

/** Maximum events of the selected session in memory. */
const SESSION_EVENTS = 50_000;
/** Events per request when a session is opened or scrolled back. */
const PAGE_EVENTS = 500;
/** A longer id may not fit into one line of a phone's heading. It then wraps, because ids often differ at the end. */
const TITLE_CHARS = 16;
/** The latest run is loaded back to its start, unless the store has this many events or characters by then. */
const WHOLE_RUN = { events: 5000, chars: 2 << 20 };

/** Returns whether the event list shows an event of a live session. @param {AepEvent} event */
const isListedLive = (event) => listsLiveEvents() && matchesFilter(state.filter ?? {}, event);

export class SessionView {
  store = new EventStore(SESSION_EVENTS, true);
  timeline = new Timeline();
  conversation = new Conversation();
  /** The token of the next older page: `undefined` before the first page, and `null` after the last. @type {string | null | undefined} */
  before;
  /** Whether the relay has evicted the events before the oldest page. */
  isEvicted = false;
  isDamaged = false;
  isLoading = false;
  /** What the user asked for while another page was loading. @type {{isAll: boolean} | undefined} */
  deferred;
  /** Whether the first attempt to load events has ended. */
  hasLoaded = false;
  /** Why the latest request failed, or "". */
  error = "";
  isDownloading = false;
  /** Why the latest download failed or is incomplete, or "". */
  downloadNotice = "";
  /** Ends the requests for pages. */
  loading = new AbortController();
  /** The session's own connection, if the page's connection does not bring all of its events. @type {RelayClient | undefined} */
  follower;
  needsFollower = false;

  /** @param {Roster} roster @param {string} name @param {(events: AepEvent[]) => void} onLoad Called after each page. */
  constructor(roster, name, onLoad) {
    this.client = roster.client;
    this.name = name;
    this.onLoad = onLoad;
    this.controls = new SessionControls(new Channel(roster, name), this.conversation);
    this.live = new LiveText(this.client, name);
    this.transcript = new Transcript(this.live);
  }

  /** The value of `session` in a filter for all that the view shows. */
  get sessions() {
    const isNoConversation = this.hasLoaded && !state.until && this.transcript.isEmpty;
    return isNoConversation ? this.name : [this.name, liveNameOf(this.name)];
  }

  close() {
    this.loading.abort();
    this.follower?.close();
  }

  /** Loads the newest page. Events that are already loaded stay. @param {boolean} needsFollower */
  reload(needsFollower) {
    this.loading.abort();
    this.loading = new AbortController();
    this.follower?.close();
    this.follower = this.before = undefined;
    this.needsFollower = needsFollower;
    this.isLoading = false;
    this.live.progress = "due";
    this.load();
  }

  get canLoad() {
    return this.before === undefined || (this.before !== null && !this.store.isFull);
  }

  /** Whether the session has had events before the loaded ones. */
  get isPartial() {
    return !!this.before || this.isEvicted || this.store.isTrimmed;
  }

  /** Whether further pages are needed to show the latest run with all its calls and failures. */
  get lacksRunStart() {
    const { store } = this;
    const start = this.conversation.summarize().run?.start;
    return !!start && !store.has(start) && store.entries.length < WHOLE_RUN.events && store.chars < WHOLE_RUN.chars;
  }

  /** Loads older events for the user. The newest page and its buttons appear before the first load ends. */
  loadOlder(isAll = false) {
    if (this.isLoading) this.deferred = { isAll: isAll || this.deferred?.isAll === true };
    else this.load(isAll);
  }

  /** Loads the next older page, or all pages. */
  async load(isAll = false) {
    if (this.isLoading || !this.canLoad) return;
    const { signal } = this.loading;
    this.isLoading = true;
    redraw();
    try {
      do {
        const limit = isAll ? BULK_EVENTS : PAGE_EVENTS;
        const page = await this.client.history(this.name, { limit, before: this.before, until: state.until, signal });
        if (this.needsFollower && !this.follower && !state.until) this.follow(page.cursor);
        const events = eventsOf(page);
        this.store.prepend(events);
        for (const event of events) this.conversation.apply(event);
        this.onLoad(events);

        // In a long run, the task and the message precede the newest page. If this fails, all are read again.
        if (this.before === undefined && page.next) {
          const query = { until: state.until, signal };
          await this.conversation.read(this.client, this.name, query);
          await this.conversation.readStatuses(this.client, this.name, query);
        }
        [this.before, this.isEvicted, this.error] = [page.next, page.evicted, ""];
        if (page.damaged) this.isDamaged = true;
      } while (isAll && this.canLoad);
    } catch (error) {
      if (signal.aborted) return;
      this.error = `Cannot load this session's events: ${messageOf(error)}.`;
      checkSignOn();
    }
    this.isLoading = false;
    this.hasLoaded = true;
    redraw();

    const { deferred } = this;
    this.deferred = undefined;
    if (deferred || (!this.error && this.lacksRunStart)) this.load(deferred?.isAll);
  }

  /** @param {string} cursor */
  follow(cursor) {
    this.needsFollower = true;
    this.follower = newClient();
    this.follower.connect({
      cursor,
      filter: isFilterable(this.name) ? { session: [this.name, liveNameOf(this.name)] } : undefined,
      onEvent: (event, json) => this.add(parseEvent(json, event)),
      onGap: () => this.store.note("Some events of this session may be missing here. Select it again to reload it.", true),
    });
  }

  /** @param {AepEvent} event A live event of any session. */
  add(event) {
    if (event.session === this.name) {
      this.store.append(event);
      this.conversation.apply(event);
    } else if (liveEventOwner(event) === this.name) {
      this.live.add(event);
      if (isListedLive(event)) this.store.append(event);
    } else {
      return;
    }
    redraw();
  }

  /** Saves the session as a file, unless that would be empty. */
  async download() {
    this.isDownloading = true;
    this.downloadNotice = "";
    try {
      const { file, lack, isDamaged } = await readDownload(this.client, this.name, this.store, this.live);
      this.isDamaged ||= isDamaged;
      if (file.size) this.save(file);
      this.downloadNotice = file.size ? lack && `The downloaded file lacks ${lack}.` : "Nothing was downloaded, because the relay has no events of this session.";
    } catch (error) {
      this.downloadNotice = `The download failed: ${messageOf(error)}.`;
      checkSignOn();
    }
    this.isDownloading = false;
  }

  /** @param {Blob} file */
  save(file) {
    const href = URL.createObjectURL(file);
    el("a", { href, download: fileNameOf(this.name) }).click();
    setTimeout(() => URL.revokeObjectURL(href), 60_000);
  }

  /** Describes what lies before the loaded events. */
  get extent() {
    if (this.error) return this.error;
    if (this.isLoading || this.before === undefined) return "Loading…";
    if (this.store.isTrimmed || (this.before && this.store.isFull)) return "The page holds no more events. To see older ones, set Until or download the session.";
    if (this.before) return "Older events are not loaded yet.";
    return this.isEvicted ? "The relay has evicted the older events." : "";
  }

  /** Returns the main agent's run in progress, or else any. @param {AepEvent[]} events Oldest first. @param {number} epoch */
  runToCancel(events, epoch) {
    const runs = this.timeline.spans.filter(({ kind }) => kind === "run");
    // A subagent's run can outlive the main agent's.
    const anyRun = runs.findLast((one) => one.state === "open")?.first.run;
    const main = this.conversation.mainRunInProgress(epoch);
    if (main === undefined) return anyRun;

    // A run whose end was never reported has no events after the start of its successor.
    const newest = runs.findLast(({ isDelegated, first }) => !isDelegated && first.type === "run.started");
    if (!newest || events.some((event) => event.run === main && comparePositions(event, newest.first) >= 0)) return main;
    return newest.state === "open" ? newest.first.run : anyRun;
  }

  /** Draws the summary, and gives the list and the cards its task. @param {Session | undefined} session */
  showSummary(session) {
    const current = state.until ? undefined : session;
    // The relay keeps an open question, with its quote of the task, after it has evicted the session's events.
    for (const { event } of current?.questions.open ?? []) if (event) this.conversation.apply(event);

    const summary = this.conversation.summarize();
    // A transcript itself reports failures and withheld texts.
    const message = summary.message?.event.type === "run.failed" ? undefined : summary.message;
    drawSummary(this.transcript.isEmpty ? summary : { ...summary, message, run: undefined }, `${this.error} ${this.downloadNotice}`.trim());

    const newest = this.conversation.events.at(-1);
    if (newest && this.before !== undefined) current?.task.settle(summary.task, newest);
  }

  /** Reads the live text that precedes the subscription, if it is of use. @param {Session | undefined} session @param {AepEvent[]} events */
  loadLiveText(session, events) {
    const { live, transcript } = this;
    const mayBeConversation = !transcript.isEmpty || session?.hasLiveText || !events.length;
    if (live.progress !== "due" || this.before === undefined || !mayBeConversation) return;
    if (transcript.isSettled && !listsLiveEvents()) return void (live.progress = "done");

    live.read(transcript.turns.at(-1)?.epoch, this.loading.signal, (page) => {
      this.store.prepend(page.filter(isListedLive));
      this.onLoad(page);
    });
  }

  /** @param {Session | undefined} session @param {AepEvent[]} events @param {Search} search */
  showTranscript(session, events, search) {
    // Until the messages are loaded, it is not known which live text they have replaced.
    if (this.hasLoaded) this.transcript.update(events, this.isEvicted && !this.before);
    this.loadLiveText(session, events);
    const isUncertain = !!this.before && this.transcript.needsOlderEvents;
    if (isUncertain && !this.error) this.load();

    const absence = events.length || this.error ? "" : "Only live text is shown. There are no stored messages, or your token may not read them.";
    const isCut = this.isEvicted || this.store.isFull;
    const doubt = isUncertain ? "Older events are not loaded, so the user may see other messages than these." : "";
    this.transcript.draw(search, absence || doubt || (isCut ? this.extent : ""), !!this.before && this.canLoad);
  }

  showEarlierMessages() {
    if (!this.transcript.hasMore) this.loadOlder();
    this.transcript.showMore();
  }

  /** @param {Session | undefined} session @param {EventList} list */
  draw(session, { search, limit }) {
    const events = this.store.sorted().flatMap(({ event }) => (event?.session === this.name ? event : []));
    this.showTranscript(session, events, search);
    const outline = this.conversation.events;
    // A run in progress has its row and its duration, even if its start precedes the loaded events.
    const { run } = this.conversation.summarize();
    const spanned = run && !run.end && !this.store.has(run.start) ? [run.start, ...events] : events;
    if (state.until) this.timeline.update(spanned, events.at(-1)?.epoch ?? 0, false, outline);
    else this.timeline.update(spanned, session?.epoch ?? 0, !!session && (session.isSilent || session.activity === "stalled" || hasLeft(session)), outline);
    this.timeline.draw(search, limit, this.before === undefined ? "" : "No runs, steps or tool calls yet.", this.isPartial);
    const { spans } = this.timeline;
    if (this.hasLoaded) this.showSummary(session);
    else drawSummary({}, this.downloadNotice);

    // Neither a view of the past nor one that is still loading knows which run is in progress.
    if (state.until || !this.hasLoaded) $("toolbar").hidden = true;
    else this.controls.draw(this.runToCancel(events, session?.epoch ?? 0), session, !this.transcript.isEmpty);

    const title = session?.title ?? this.name;
    const failed = spans.filter((one) => one.state === "failed").length;
    const calls = events.filter(({ type }) => type === "tool.requested");
    const facts = [
      session?.status,
      session?.agent,
      session?.machine,
      session?.directory,
      failed && `${this.isPartial || this.before === undefined ? "at least " : ""}${failed} failed`,
      calls.length && calls.every(({ data }) => !data.args && !data.args_redacted) && "tool arguments are not captured",
      session?.givenName && session.shortName,
    ];
    const text = oneLine(facts.filter(Boolean).join(" · "));
    $("line-title").classList.toggle("whole", !session?.givenName && title.length > TITLE_CHARS);
    if ($("line-title").textContent !== oneLine(title) + text)
      $("line-title").replaceChildren(oneLine(title), el("small", { title: `${text}\n${oneLine(this.name)}` }, text));
  }
}
