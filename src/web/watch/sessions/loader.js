// @ts-check
// Reads the names and states of the sessions that the page shows or searches. It never opens or closes a question.
import { redraw } from "../base/frames.js";
import { eventsOf, isFilterable, isFinal } from "../base/history.js";
import { HOOK_AGENTS } from "../base/hooks.js";
import { liveEventOwner, liveNameOf } from "../base/live.js";
import { comparePositions, laterOf, relayNow, state } from "../base/state.js";
import { RUN_END_TYPES } from "../base/types.js";
import { parseEvent } from "../../shared/event.js";
import { activityOf } from "./activity.js";
import { Conversation, lacksContent } from "./conversation.js";
import { KEPT_MILESTONES, MILESTONES, SIGNAL_TYPES, STATE_COMMANDS } from "./evidence.js";
import { promptIn, quoteIn } from "./task.js";
/** @import { RelayClient } from "../../library/client/relay-client.js" */
/** @import { PageQuery } from "../../library/client/types.js" */
/** @import { Position } from "../base/state.js" */
/** @import { AepEvent } from "../../shared/event.js" */
/** @import { Session, SessionList } from "./sessions.js" */

/** Maximum sessions per request. After eight sessions without a match, a cluster would search its whole stream. */
const BATCH = { shown: 7, searched: 50 };
/** Maximum sessions per batch of a part that makes a request for each. A larger batch would delay the rows on the screen. */
const SINGLE_BATCH = { shown: 7, searched: 7 };
/** Maximum characters that the names of a request take in its URL. */
const BATCH_CHARS = 3000;
/** Maximum requests in flight for each part. */
const LOADS = 2;
/** Milliseconds before a failed request is repeated. */
const LOAD_RETRY = 2000;
/** Starts and ends of runs in the first request for one session's task. */
const TASK_EVENTS = 16;
/** The latest starts and ends of runs that usually include a hook's quote of the task. */
const QUOTE_EVENTS = 4;
/** Milliseconds between two reads of the shown sessions' states, while the page does not receive all their events. */
const STATE_INTERVAL = 5000;
/** Events per request for one session's milestones and commands. */
const EVIDENCE_EVENTS = 100;
const MILESTONES_AND_COMMANDS = { type: [...MILESTONES.keys(), ...STATE_COMMANDS] };

/** @typedef {{session: Session, first: AepEvent, latest: AepEvent, events: number}} Ends The matches of a filter in a session. */

/** @param {Session} session */
const urlLength = ({ name }) => String(new URLSearchParams({ "": JSON.stringify(name) })).length + 2;

/** Returns whether a filter can list a session among others. @param {Session} session */
const isBatchable = (session) => isFilterable(session.name) && urlLength(session) <= BATCH_CHARS;

/** Returns whether a session's row is on the screen, or less than a screen below it. @param {Session} session */
function isNearScreen({ row }) {
  const box = row?.getBoundingClientRect();
  return !!box && box.bottom > 0 && box.top < 2 * innerHeight;
}

/** Throws an error again, unless repeating its request is pointless. @param {unknown} error */
function ignoreFinal(error) {
  if (!isFinal(error)) throw error;
}

/** Reads one part of what the page shows about sessions, once for each session. */
class PartLoader {
  /** @type {WeakSet<Session>} */
  done = new WeakSet();
  /** The sessions to read next, those on the screen first. @type {Record<keyof BATCH, Set<Session>>} */
  queues = { shown: new Set(), searched: new Set() };
  /** @type {Set<Session>} */
  reading = new Set();
  running = 0;
  /** Whether the latest request has failed. */
  isFailing = false;

  /** @param {(sessions: Session[]) => Promise<unknown>} read @param {AbortSignal} signal @param {() => void} onLoad */
  constructor(read, signal, onLoad, batchSizes = BATCH) {
    this.batchSizes = batchSizes;
    this.read = read;
    this.signal = signal;
    this.onLoad = onLoad;
  }

  /** Treats a session as read. @param {Session} session */
  skip(session) {
    this.done.add(session);
  }

  /** Treats a session as not read. @param {Session} session */
  invalidate(session) {
    this.done.delete(session);
  }

  /** Reads a session unless that has been done. Returns whether it has. @param {Session} session @param {keyof BATCH} [purpose] */
  load(session, purpose = "shown") {
    if (this.done.has(session)) return true;
    if (this.reading.has(session) || this.queues.shown.has(session)) return false;
    this.queues.searched.delete(session);
    this.queues[purpose].add(session);
    if (this.running < LOADS) this.run();
    return false;
  }

  /** Takes the sessions for one request from a queue. */
  nextBatch() {
    const purpose = this.queues.shown.size ? "shown" : "searched";
    /** @type {Session[]} */
    const batch = [];
    let chars = 0;
    for (const session of this.queues[purpose]) {
      chars += urlLength(session);
      if (batch.length === this.batchSizes[purpose] || (batch.length && chars > BATCH_CHARS)) break;
      batch.push(session);
      this.queues[purpose].delete(session);
    }
    return batch;
  }

  async run() {
    this.running++;
    // The caller is about to ask for more sessions.
    await undefined;
    for (let batch; !this.signal.aborted && (batch = this.nextBatch()).length; ) {
      // After a gap, `done` is replaced, and this request may be too old.
      const { done } = this;
      for (const session of batch) this.reading.add(session);
      const isDone = await this.read(batch).then(() => true, isFinal);
      this.isFailing = !isDone;
      if (!isDone) await new Promise((resolve) => setTimeout(resolve, LOAD_RETRY));
      for (const session of batch) {
        this.reading.delete(session);
        if (isDone) done.add(session);
      }
      // The next frame asks again for a session that has failed, if it is still shown.
      if (!this.signal.aborted) this.onLoad();
      redraw();
    }
    this.running--;
  }
}

export class SessionLoader {
  /** The sessions whose latest run does not quote the task, until their latest prompt is read. @type {WeakSet<Session>} */
  unquoted = new WeakSet();
  /** The sessions whose task does not follow from their first and latest prompts. @type {WeakSet<Session>} */
  unclear = new WeakSet();
  /** What the relay has of each session's milestones and commands. @type {WeakMap<Session, Ends>} */
  stored = new WeakMap();
  /** Each session's position when `readUpdates` last read its signals. @type {WeakMap<Session, Position | undefined>} */
  updatedAt = new WeakMap();
  /** When `refreshStates` last had an effect, as a value of `performance.now()`. */
  refreshedAt = performance.now();

  /** @param {RelayClient} client @param {SessionList} sessions @param {AbortSignal} signal @param {() => void} onLoad */
  constructor(client, sessions, signal, onLoad) {
    this.client = client;
    this.sessions = sessions;
    this.signal = signal;
    const part = (/** @type {(batch: Session[]) => Promise<unknown>} */ read, batchSizes = BATCH) =>
      new PartLoader(read, signal, onLoad, batchSizes);
    /** The first and the latest event. */
    this.bounds = part((batch) => this.readEnds(batch, {}, "none"));
    /** The label and the directory. */
    this.names = part((batch) => this.readEnds(batch, { type: "session.started" }));
    /** The first prompt, and how the latest run began or ended. */
    this.runs = part((batch) => this.readRuns(batch));
    /** The latest prompt, unless a hook has quoted the task. */
    this.prompts = part((batch) => this.readPrompts(batch));
    /** The runs back to the task. Few sessions need this part. */
    this.tasks = part((batch) => this.readTasks(batch), SINGLE_BATCH);
    /** The evidence that a request for many sessions can bring. */
    this.outlines = part((batch) => this.readOutlines(batch));
    /** The rest of the evidence. */
    this.states = part((batch) => Promise.all(batch.map((session) => this.completeEvidence(session))), SINGLE_BATCH);
    /** The work that a filter hides from the page. It is read again and again, so it does not make the list busy. */
    this.updates = part((batch) => this.readUpdates(batch));
    this.parts = [this.bounds, this.names, this.runs, this.outlines, this.states];
    this.allParts = [...this.parts, this.prompts, this.tasks];
  }

  get isBusy() {
    return this.allParts.some(({ running }) => running);
  }

  get isFailing() {
    return [...this.allParts, this.updates].some(({ running, isFailing }) => running && isFailing);
  }

  /** Reads nothing of a session, because the page has followed it from its first event. @param {Session} session */
  skip(session) {
    for (const part of this.parts) part.skip(session);
    session.evidence.isRead = true;
  }

  /** Reads now and then what the sessions on the screen have done. @param {Session[]} listed */
  refreshStates(listed) {
    if (this.updates.running || performance.now() - this.refreshedAt < STATE_INTERVAL) return;

    this.refreshedAt = performance.now();
    for (const session of listed) {
      const isShown = session.name === state.view?.name || isNearScreen(session);
      if (!isShown || session.activity === "ended") continue;

      this.updates.invalidate(session);
      this.updates.load(session);
    }
  }

  /** Reads each session again when it is next shown. */
  forget() {
    for (const part of this.parts) part.done = new WeakSet();
  }

  /** Reads a session's name. Returns whether there is no reason to wait for it any longer. @param {Session} session */
  loadName(session) {
    const isRead = !!session.label || (this.names.load(session) && (!!session.directory || this.loadTask(session)));
    return isRead || [this.names, this.runs, this.prompts, this.tasks].some(({ isFailing }) => isFailing);
  }

  /** @param {Session} session */
  lacksTask(session) {
    return this.unquoted.has(session) || this.unclear.has(session) || session.task.isInDoubt;
  }

  /** Reads a session's task. Returns whether it is known. @param {Session} session @param {keyof BATCH} [purpose] */
  loadTask(session, purpose) {
    if (!this.runs.load(session, purpose)) return false;
    if (!this.lacksTask(session)) return true;

    const part = this.unquoted.has(session) ? this.prompts : this.tasks;
    part.invalidate(session);
    return part.load(session, purpose);
  }

  /** Reads all that a session's row shows. @param {Session} session */
  loadRow(session) {
    this.names.load(session);
    this.loadTask(session);
    this.bounds.load(session);
    this.loadState(session);
  }

  /** Reads a session's evidence, unless an open question decides its state. @param {Session} session @param {keyof BATCH} [purpose] */
  loadState(session, purpose) {
    if (session.questions.open.length) return;

    const parts = [this.bounds, this.names, this.runs, this.outlines];
    if (parts.map((part) => part.load(session, purpose)).every(Boolean)) this.states.load(session, purpose);
  }

  /** Reads the sessions whose rows are on the screen, or less than a screen below it. @param {Session[]} listed */
  loadVisible(listed) {
    for (const session of listed) {
      const isUnread = this.lacksTask(session) || this.parts.some(({ done }) => !done.has(session));
      if (isUnread && isNearScreen(session)) this.loadRow(session);
    }
  }

  /** Reads the latest event of each session whose question is hidden because the session seems to be silent. */
  loadSilent() {
    for (const session of this.sessions.byName.values()) if (session.questions.open.length && session.isSilent) this.bounds.load(session);
  }

  /**
   * Reads what a search examines, the most recently active sessions first.
   * @param {boolean} isListing Whether more sessions are to come.
   * @param {boolean} lacksWork Whether the page does not receive all events, so that a state can be out of date.
   */
  loadForSearch(isListing, lacksWork) {
    const sessions = [...this.sessions.byName.values()].sort((a, b) => b.lastMs - a.lastMs);
    for (const part of [this.names, this.runs]) for (const session of sessions) part.load(session, "searched");

    // The remaining tasks take more requests, which must not delay the names.
    if (isListing || this.names.running || this.runs.running) return;

    for (const session of sessions) {
      this.loadTask(session, "searched");
      if (!session.needsStateFor(this.sessions.search)) continue;

      if (!this.outlines.done.has(session)) this.updates.skip(session);
      this.loadState(session, "searched");
      if (lacksWork) this.updates.load(session, "searched");
    }
  }

  /** Drops the reads that only the previous search needs. */
  endSearch() {
    for (const { queues } of [...this.allParts, this.updates]) queues.searched.clear();
    this.updates.done = new WeakSet();
  }

  /** Reads and returns the first and the latest matching event of each session. @param {Session[]} batch @param {Record<string, unknown>} filter @param {"none" | "metadata"} [capture] */
  async readEnds(batch, filter, capture) {
    const ends = await this.listEnds(new Map(batch.filter(isBatchable).map((session) => [session.name, session])), filter, capture);
    for (const { session, first, latest } of ends) for (const event of [first, latest]) session.apply(event);
    // The result leaves out the sessions that a filter cannot name.
    for (const session of batch.filter((one) => !isBatchable(one))) await this.readRecent(session, { filter, capture });
    return ends;
  }

  /** Returns the first and the latest matching event for each name. @param {Map<string, Session>} names @param {Record<string, unknown>} filter @param {"none" | "metadata"} [capture] */
  async listEnds(names, filter, capture) {
    const { client, signal } = this;
    /** @type {Ends[]} */
    const ends = [];
    /** @type {string | null | undefined} */
    let before;
    while (names.size && before !== null) {
      const page = await client.sessions({ filter: { ...filter, session: [...names.keys()] }, capture, before, signal });
      for (const entry of page.sessions) {
        const session = names.get(entry.session);
        if (session) ends.push({ session, first: parseEvent("", entry.first), latest: parseEvent("", entry.latest), events: entry.events });
      }
      before = page.next;
    }
    return ends;
  }

  /** @param {Session[]} batch */
  async readRuns(batch) {
    for (const { session, first, latest } of await this.readEnds(batch, { type: ["run.started", ...RUN_END_TYPES] })) {
      const isKnown = !comparePositions(first, latest) || session.task.isKnownAt(latest);
      if (!isKnown && ![first, latest].every(lacksContent)) this.unquoted.add(session);
    }

    for (const session of batch) if (!isBatchable(session)) this.unclear.add(session);
  }

  /** @param {Session[]} batch */
  async readPrompts(batch) {
    await this.findUnclear(batch).catch(ignoreFinal);
    for (const session of batch) this.unquoted.delete(session);
  }

  /** Reads the latest prompts of many sessions at once, and notes those whose task may be earlier. @param {Session[]} batch */
  async findUnclear(batch) {
    // With `session.started`, nearly every session has a match, which spares a cluster the search of its stream.
    const spawns = await this.readEnds(batch, { type: ["session.started", "delegation.subagent.started"] }, "none");
    const mayDelegate = new Set(spawns.filter(({ first, latest }) => comparePositions(first, latest)).map(({ session }) => session));

    for (const { session, first, latest } of await this.readEnds(batch, { type: "run.started" })) {
      const isLatestTheTask = promptIn(latest)?.statesTask && !mayDelegate.has(session) && !session.task.spawn;
      const hasPrompts = comparePositions(first, latest) && (session.task.first || HOOK_AGENTS.includes(latest.agent));
      if (hasPrompts && !isLatestTheTask) this.unclear.add(session);
    }
  }

  /** Reads one session after another, which leaves the browser connections for questions. @param {Session[]} batch */
  async readTasks(batch) {
    for (const session of batch) if (this.lacksTask(session)) await this.readTask(session);
  }

  /** Finds a session's task as its summary does. @param {Session} session */
  async readTask(session) {
    const { position } = session;
    const conversation = new Conversation();
    const hasQuote = () => conversation.events.some((event) => event.data.summary && quoteIn(event));
    const read = (/** @type {number} */ limit, /** @type {() => boolean} */ isEnough) =>
      conversation.read(this.client, session.name, { limit, signal: this.signal }, isEnough).catch(ignoreFinal);

    if (HOOK_AGENTS.includes(session.agent) && !session.task.spawn) await read(QUOTE_EVENTS, () => true);
    if (!hasQuote()) await read(TASK_EVENTS, hasQuote);

    for (const event of conversation.events) session.task.apply(event);
    // The history can be ahead of the live events. A prompt that stayed in doubt would be read again and again.
    if (position) session.task.settle(conversation.summarize().task, laterOf(conversation.events.at(-1), position));
    this.unclear.delete(session);
    redraw();
  }

  /** @param {Session[]} batch */
  async readOutlines(batch) {
    for (const session of batch) this.stored.delete(session);

    const [stored] = await Promise.all([this.readEnds(batch.filter(isBatchable), MILESTONES_AND_COMMANDS, "none"), this.readSignals(batch)]);
    for (const ends of stored) this.stored.set(ends.session, ends);
  }

  /** @param {Session[]} batch */
  async readSignals(batch) {
    const ends = await Promise.all(SIGNAL_TYPES.map((type) => this.readEnds(batch, { type }, "none")));

    // A status may say only in its payload that the agent waits at its prompt.
    const hasStatus = new Set(ends.flat().flatMap(({ session, latest }) => (latest.type === "progress.status" ? session : [])));
    await this.readEnds(batch.filter((session) => hasStatus.has(session) || !isBatchable(session)), { type: "progress.status" }, "metadata");
  }

  /** Reads the milestones and commands that the requests for many sessions have left out. @param {Session} session */
  async completeEvidence(session) {
    const stored = this.stored.get(session);
    this.stored.delete(session);
    if (!stored || !session.evidence.reconcile(stored)) await this.readMilestones(session).catch(ignoreFinal);
    session.evidence.isRead = true;
  }

  /** @param {Session} session */
  async readMilestones(session) {
    /** @type {AepEvent[]} */
    const milestones = [];
    /** @type {string | null | undefined} */
    let before;
    while (before !== null && milestones.length < KEPT_MILESTONES) {
      const { events, next } = await this.readRecent(session, { filter: MILESTONES_AND_COMMANDS, capture: "none", limit: EVIDENCE_EVENTS, before });
      milestones.push(...events.filter(({ type }) => MILESTONES.has(type)));
      before = next;
    }

    // `names` has read the payloads of only the first and the latest start.
    if (milestones.filter(({ type }) => type === "session.started").length > 1)
      await this.readRecent(session, { filter: { type: "session.started" }, capture: "metadata" });

    const cause = session.evidence.commands.map(({ id }) => id).filter(isFilterable);
    if (cause.length) await this.readRecent(session, { filter: { type: "control.accepted", cause }, capture: "none" });
  }

  /** @param {Session[]} batch */
  async readUpdates(batch) {
    await this.readEnds(batch, {}, "none");

    const changed = new Map(batch.flatMap((one) => (this.updatedAt.get(one) === one.position ? [] : [[one, one.position]])));
    await this.readSignals([...changed.keys()]);
    for (const [session, position] of changed) this.updatedAt.set(session, position);

    await this.readHeartbeats(batch.filter((one) => isBatchable(one) && activityOf(one.evidence).phase === "working" && !HOOK_AGENTS.includes(one.agent)));
  }

  /** Reads the latest live event of each session that is a conversation. @param {Session[]} batch */
  async readHeartbeats(batch) {
    const askedMs = relayNow();
    const names = new Map(batch.map((session) => [liveNameOf(session.name), session]));
    for (const { session, latest } of await this.listEnds(names, {}, "none")) {
      if (liveEventOwner(latest)) session.apply(latest);
      session.liveReadMs = askedMs;
    }
  }

  /** Reads and returns a session's latest matching events. @param {Session} session @param {PageQuery} query */
  async readRecent(session, query) {
    const page = await this.client.history(session.name, { limit: KEPT_MILESTONES, ...query, signal: this.signal });
    const events = eventsOf(page);
    for (const event of events) session.apply(event);
    return { events, next: page.next };
  }
}
