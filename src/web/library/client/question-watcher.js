// @ts-check
// Implements `RelayClient.watchQuestions`.
import { KNOWN_OPTIONS, selectionOf } from "./options.js";
import { eventKey } from "./protocol.js";
import { RelayError } from "./relay-error.js";
import { delayUntil, retryDelay } from "./timing.js";
/** @import { RelayClient } from "./relay-client.js" */
/** @import { OpenQuestion, QuestionStatus, QuestionWatchOptions, Selection, Status } from "./types.js" */

/** Minimum milliseconds between two reads of a watched list. A read that took longer is followed by a pause as long. */
const WATCH_PAUSE_MS = 250;
/** An empty list is reloaded this many times less often. Behind a load balancer, a read can miss a very new question. */
const WATCH_IDLE_FACTOR = 12;
/** Maximum changed sessions remembered. Above this, the whole list is read. */
const WATCH_SESSIONS_MAX = 1000;
/** Maximum characters of session names in one request. */
const WATCH_FILTER_CHARS = 1000;
/** One more request for changed sessions is preferred to downloading this many questions again. */
const WATCH_QUESTIONS_PER_REQUEST = 100;
/** The digest of a list is the sum of its pages' digests, modulo this number. */
const DIGEST_MODULUS = 2 ** 48;
/** The types of event after which a session's questions are read again. The relay decides what they mean. */
const WATCHED_TYPES = ["attention.*", "run.finished", "run.failed", "run.cancelled", "session.ended"];

/** Keeps a copy of `GET /questions`, and reads it again when the stream shows that it may have changed. */
export class QuestionWatcher {
  /** @type {OpenQuestion[]} */
  questions = [];
  incomplete = false;
  /** The relay's `lost_at`, if that loss is the only reason for `incomplete`. @type {string | undefined} */
  lostAt;
  /** @type {QuestionStatus} */
  status = { state: "connecting" };
  #client;
  #options;
  #selection;
  #stop = new AbortController();
  /** The sessions of the listed questions. @type {Set<string>} */
  #listed = new Set();
  /** The sessions to read again, each with whether it may have a new question. @type {Map<string, boolean>} */
  #changed = new Map();
  /** The digest of `questions`, or `NaN` if it is unknown. */
  #digest = NaN;
  /** Counts the changes that needed a read. */
  #ticket = 0;
  #needsReload = true;
  #isReading = false;
  #isLoaded = false;
  /** Whether events may have been missed since the last read of the whole list began. */
  #isStale = false;
  /** @type {Status} */
  #stream = { state: "connecting" };
  /** The latest read's failure, and the number of failures in a row. @type {{error: unknown, count: number} | undefined} */
  #failure;
  /** These three are values of `performance.now()`. */
  #reloadedAt = 0;
  #pausedUntil = 0;
  #timerDue = Infinity;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #timer;

  /** @param {RelayClient} client A client for this watcher alone. @param {Selection & QuestionWatchOptions} options */
  constructor(client, options) {
    this.#client = client;
    this.#options = options;
    this.#selection = selectionOf(options, KNOWN_OPTIONS.watch);
    this.#setStatus(this.status);
    this.#schedule();
  }

  /** @param {QuestionStatus} [status] */
  close(status = { state: "closed" }) {
    this.#stop.abort();
    clearTimeout(this.#timer);
    this.#client.close();
    this.#setStatus(status);
  }

  /** @param {string | undefined} session @param {boolean} mayOpen */
  refresh(session, mayOpen) {
    if (session === undefined) this.#invalidate();
    else this.#noteChange(session, mayOpen);

    // A background tab would delay the timer.
    if (this.#timerDue <= performance.now() && !this.#stop.signal.aborted) this.#update();
    return this.#ticket;
  }

  get #hasWork() {
    return this.#needsReload || this.#changed.size > 0;
  }

  /** Sets the timer for the next read, unless it is already due sooner. */
  #schedule() {
    if (this.#isReading || this.#stop.signal.aborted) return;
    const due = Math.max(this.#pausedUntil, this.#hasWork ? 0 : this.#refreshDue);
    if (due >= this.#timerDue) return;
    this.#timerDue = due;
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => this.#update(), delayUntil(due));
  }

  /** Expiry, epochs, tool calls and the agents' connections change the list without a watched event. */
  get #refreshDue() {
    const { refreshMs = 5000 } = this.#options;
    const isIdle = this.questions.length === 0 && !this.incomplete;
    return this.#reloadedAt + refreshMs * (isIdle ? WATCH_IDLE_FACTOR : 1);
  }

  async #update() {
    const began = performance.now();
    const ticket = this.#ticket;
    clearTimeout(this.#timer);
    this.#timerDue = Infinity;
    this.#isReading = true;
    try {
      if (!(await this.#readChangedSessions()) && !(await this.#confirmUnchanged())) await this.#reload();
      this.#failure = undefined;
    } catch (error) {
      if (this.#stop.signal.aborted) return;
      if (!this.#isLoaded && this.#options.follow !== false && isPermanent(error))
        return this.close({ state: "failed", reason: String(error), error });
      this.#failure = { error, count: (this.#failure?.count ?? 0) + 1 };
      this.#needsReload = true;
    }
    this.#isReading = false;
    for (const [session, mayOpen] of this.#changed)
      if (!mayOpen && !this.#listed.has(session)) this.#changed.delete(session);
    const now = performance.now();
    this.#pausedUntil = now + (this.#failure ? retryDelay(this.#failure.count) : Math.max(WATCH_PAUSE_MS, now - began));
    this.#reportStatus();
    this.#schedule();

    const reflected = this.#hasWork ? ticket : this.#ticket;
    if (!this.#failure) queueMicrotask(() => this.#stop.signal.aborted || this.#options.onRead?.(reflected));
  }

  /** Reads only the sessions that have changed. Returns false if the whole list must be read instead. */
  async #readChangedSessions() {
    const sessions = new Set(this.#changed.keys());
    if (this.#needsReload || sessions.size === 0 || performance.now() >= this.#refreshDue) return false;
    const batches = sessionBatches(sessions);
    if (!batches.every(fitsFilter) || batches.length > 1 + this.questions.length / WATCH_QUESTIONS_PER_REQUEST)
      return false;

    this.#changed.clear();
    // The relay's limit on a filter's values may refuse this request. The reload reports any other error.
    const reads = await Promise.all(
      batches.map((session) => this.#readPages({ ...this.#selection.filter, session })),
    ).catch(() => undefined);
    if (!reads) return false;

    const keyOf = (/** @type {OpenQuestion} */ { event }) => eventKey(event);
    const current = new Map(
      reads
        .reverse()
        .flatMap((read) => read.questions)
        .map((question) => [keyOf(question), question]),
    );
    const kept = this.questions.flatMap((old) =>
      sessions.has(old.event.session) ? (current.get(keyOf(old)) ?? []) : old,
    );
    for (const question of kept) current.delete(keyOf(question));
    const previous = this.questions;
    if (reads.some((read) => read.incomplete)) this.lostAt = soleLossOf([this, ...reads]);
    this.#setList([...current.values(), ...kept], this.incomplete || reads.some((read) => read.incomplete));
    if (this.questions !== previous) this.#digest = NaN;
    return true;
  }

  /** Returns whether the relay's list is certainly the one that was last read, without downloading it. */
  async #confirmUnchanged() {
    if (this.#hasWork || Number.isNaN(this.#digest)) return false;
    const {
      digest,
      incomplete = false,
      lost_at,
    } = await this.#client.questions({ ...this.#selection, digest: "all", signal: this.#stop.signal });
    this.#reloadedAt = performance.now();
    return digest === this.#digest && incomplete === this.incomplete && lost_at === this.lostAt;
  }

  async #reload() {
    this.#needsReload = false;
    this.#changed.clear();
    const { questions, incomplete, lostAt, cursor, digest } = await this.#readPages(this.#selection.filter);
    this.#stop.signal.throwIfAborted();
    this.#reloadedAt = performance.now();
    this.#digest = digest;
    this.lostAt = lostAt;
    this.#isStale &&= this.#needsReload;
    this.#setList(questions, incomplete);
    if (this.#options.follow === false) this.#stream = { state: "live" };
    else if (!this.#isLoaded) this.#follow(cursor);
    this.#isLoaded = true;
  }

  /** @param {Selection["filter"]} filter */
  async #readPages(filter) {
    const query = { ...this.#selection, filter, limit: 1000, signal: this.#stop.signal };
    const first = await this.#client.questions(query);
    const pages = [first];
    for (let page = first; page.next; pages.push(page)) {
      const { questions, next } = page;
      if (!this.#isLoaded) queueMicrotask(() => this.#stop.signal.aborted || this.#options.onPage?.([...questions]));
      page = await this.#client.questions({ ...query, before: next });
    }

    const digest = pages.reduce((sum, page) => (sum + (page.digest ?? NaN)) % DIGEST_MODULUS, 0);
    const lostAt = soleLossOf(pages.map(({ incomplete, lost_at }) => ({ incomplete, lostAt: lost_at })));
    return {
      questions: pages.flatMap((page) => page.questions),
      incomplete: pages.some((page) => page.incomplete),
      lostAt,
      cursor: first.cursor,
      digest,
    };
  }

  /** @param {string} cursor */
  #follow(cursor) {
    const session = this.#selection.filter?.session;
    this.#client.connect({
      ...this.#selection,
      cursor,
      // The rest of the caller's filter describes requests, and need not match the events that end them.
      filter: { type: WATCHED_TYPES, ...(session !== undefined && { session }) },
      capture: "none",
      onEvent: ({ type, session = "" }) => this.#noteChange(session, type.startsWith("attention.")),
      onGap: () => this.#invalidate(),
      onStatus: (status) => {
        if (this.#stop.signal.aborted) return;
        if (status.state === "failed") return this.close(status);
        const hasReconnected = this.#stream.state === "reconnecting" && status.state !== "reconnecting";
        this.#stream = status;
        if (hasReconnected) this.#invalidate();
        else this.#reportStatus();
      },
    });
  }

  /** @param {string} session @param {boolean} mayOpen */
  #noteChange(session, mayOpen) {
    // A read that is in flight may yet list the session.
    if (!mayOpen && !this.#listed.has(session) && !this.#isReading) return;
    this.#ticket++;
    if (this.#changed.size >= WATCH_SESSIONS_MAX) this.#needsReload = true;
    else if (!this.#changed.get(session)) this.#changed.set(session, mayOpen);
    this.#schedule();
  }

  /** Reloads the list after a gap or a reconnect, without waiting for the backoff of earlier failures. */
  #invalidate() {
    this.#ticket++;
    this.#needsReload = this.#isStale = true;
    if (this.#failure) this.#pausedUntil = Math.min(this.#pausedUntil, performance.now() + WATCH_PAUSE_MS);
    this.#reportStatus();
    this.#schedule();
  }

  /** @param {OpenQuestion[]} questions @param {boolean} incomplete */
  #setList(questions, incomplete) {
    if (
      this.#isLoaded &&
      incomplete === this.incomplete &&
      JSON.stringify(questions) === JSON.stringify(this.questions)
    )
      return;
    this.questions = questions;
    this.incomplete = incomplete;
    this.#listed = new Set(questions.map(({ event }) => event.session));
    // The handler gets a copy that it may sort, and its errors must not count as a failed read.
    queueMicrotask(() => this.#stop.signal.aborted || this.#options.onChange?.([...questions], { incomplete }));
  }

  #reportStatus() {
    if (this.#stop.signal.aborted) return;
    /** @type {QuestionStatus} */
    let status = this.#stream;
    if (this.#failure)
      status = { state: "reconnecting", reason: String(this.#failure.error), error: this.#failure.error };
    else if (this.#isStale && status.state === "live") status = { state: "replaying" };
    if (status.state !== this.status.state || status.reason !== this.status.reason) this.#setStatus(status);
  }

  /** @param {QuestionStatus} status */
  #setStatus(status) {
    this.status = status;
    queueMicrotask(() => this.#options.onStatus?.(status));
  }
}

/** @param {string[]} sessions */
function fitsFilter(sessions) {
  return JSON.stringify(sessions).length <= WATCH_FILTER_CHARS;
}

/** Divides session names among requests. @param {Iterable<string>} sessions */
function sessionBatches(sessions) {
  /** @type {string[][]} */
  const batches = [];
  for (const session of sessions) {
    const last = batches.at(-1);
    if (last && fitsFilter([...last, session])) last.push(session);
    else batches.push([session]);
  }
  return batches;
}

/** Returns the time of the loss that alone makes these lists incomplete. @param {{incomplete?: boolean, lostAt?: string}[]} lists */
function soleLossOf(lists) {
  const times = lists.filter((list) => list.incomplete).map((list) => list.lostAt);
  return times.every(Boolean) ? times.at(-1) : undefined;
}

/** Returns whether the relay lacks the route or refuses the filter. @param {unknown} error */
function isPermanent(error) {
  return (
    error instanceof RelayError &&
    (error.status === 404 || ["invalid-filter", "limit-exceeded"].includes(error.code ?? ""))
  );
}
