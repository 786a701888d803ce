// @ts-check
// The client of aep-relay for browsers and Node.js: follows events and questions, reads history and sends commands.
// The relay serves this file at /client.js. It has no dependencies.

/**
 * @typedef {object} Envelope The standard attributes. Only `AEP_VALIDATE=strict` enforces all of these types.
 * @property {string} id
 * @property {string} type
 * @property {string} time
 * @property {string} source
 * @property {string} agent
 * @property {string} [session]
 * @property {number} [seq]
 * @property {number} [epoch]
 * @property {string} [aep]
 * @property {string} [run]
 * @property {string} [step]
 * @property {string} [subject]
 * @property {string} [cause]
 * @property {string} [traceparent]
 * @property {"debug" | "info" | "notice" | "warning" | "error" | "critical" | (string & {})} [severity]
 * @property {"none" | "metadata" | "redacted" | "full" | (string & {})} [capture]
 * @property {Record<string, any>} [data]
 *
 * @typedef {Envelope & Record<string, unknown>} RelayEvent
 *
 * @typedef {object} ClientOptions
 * @property {string | URL} [url] The relay's address. Optional only if the relay served this module.
 * @property {string | (() => string | Promise<string>)} [token] A function is called before each connection and request.
 * @property {string} [agent] The name under which the client connects and sends commands. Default: "browser".
 * @property {new (url: string) => object} [WebSocket] Replaces the global class, which Node.js 20 lacks.
 *
 * @typedef {object} Selection
 * @property {Record<string, unknown>} [filter]
 * @property {"none" | "metadata" | "redacted" | "full"} [capture]
 *
 * @typedef {object} Status
 * @property {"connecting" | "replaying" | "live" | "reconnecting" | "failed" | "closed"} state
 * @property {string} [reason] Why the client is reconnecting or has failed, or "behind" if events arrive late.
 * @property {string} [cell] With the reason "wrong-cell", the cell that owns the sessions.
 *
 * @typedef {object} Gap
 * @property {string} reason "evicted", "unknown-cursor" or "dropped".
 * @property {number} [count] The number of dropped events.
 *
 * @typedef {object} Handlers
 * @property {string} [cursor] "now" (the default), "start" or a saved cursor.
 * @property {(event: RelayEvent, json: string) => void} [onEvent]
 * @property {(gap: Gap) => void} [onGap] Called when events may be missing. The stream continues.
 * @property {(status: Status) => void} [onStatus]
 *
 * @typedef {Selection & Handlers} Subscription
 * @typedef {{readonly status: Status, readonly cursor: string, close: () => void}} SubscriptionHandle
 * @typedef {Selection & {limit?: number, before?: string | null, since?: string, until?: string, signal?: AbortSignal}} PageQuery
 * @typedef {{next: string | null, cursor: string, recent_cursor?: string, damaged?: true, incomplete?: true}} Page
 * @typedef {{session: string, events: number, first: RelayEvent, latest: RelayEvent}} SessionEntry
 * @typedef {PageQuery & {session?: string, digest?: "all"}} QuestionQuery
 * @typedef {{questions: OpenQuestion[], next: string | null, cursor: string, digest?: number, incomplete?: true, lost_at?: string}} QuestionPage
 * @typedef {{session: string, agent: string, control?: {accepts?: unknown, ack_window_ms?: unknown}}} Claim
 * @typedef {{type: string, session: string, id?: string} & Record<string, unknown>} Command
 *
 * @typedef {object} OpenQuestion
 * @property {RelayEvent & {session: string}} event The `attention.requested` event.
 * @property {boolean} answerable Whether a command with this client's token can reach the agent now.
 * @property {"terminal" | "unauthorized" | "no-route" | "ambiguous" | "unsupported"} [reason] Why it is not answerable.
 * @property {RelayEvent[]} [updates] The events that moved the question to the agent's terminal.
 * @property {true} [truncated] Set if `event` lacks its payload, which `history` returns.
 *
 * @typedef {object} QuestionWatchOptions
 * @property {(questions: OpenQuestion[], list: {incomplete: boolean}) => void} [onChange] Receives the whole list, newest first.
 * @property {(status: QuestionStatus) => void} [onStatus]
 * @property {number} [refreshMs] How often the list is checked for changes while questions are open. Default: 5000.
 * @property {boolean} [follow] If false, the watch opens no WebSocket and never gives up. The caller follows the events, and calls `refresh`.
 * @property {(ticket: number) => void} [onRead] Called after each successful read, with the latest ticket from `refresh` that the list reflects.
 * @property {(questions: OpenQuestion[]) => void} [onPage] Receives each page of the first list while further pages are being read.
 *
 * @typedef {Status & {error?: unknown}} QuestionStatus The list is current while `state` is "live". `error` is from a failed request.
 * @typedef {{readonly questions: OpenQuestion[], readonly incomplete: boolean, readonly lostAt?: string, readonly status: QuestionStatus, close: () => void}} QuestionWatch
 *
 * @callback Refresh Reads the questions of one session again, or all questions.
 * @param {string} [session]
 * @param {{ifListed?: boolean}} [options] `ifListed` skips a session that has no question in the list.
 * @returns {number} A ticket for `onRead`. Tickets start at 0 and never decrease.
 *
 * @typedef {object} Outcome
 * @property {string} id The command's id. Send it again to repeat an unconfirmed command.
 * @property {"accepted" | "rejected" | "undelivered" | "unconfirmed"} state
 * @property {string} [reason] The agent's reason, or the relay's error code.
 * @property {string} [detail]
 * @property {RelayEvent} [event] The agent's acknowledgement.
 *
 * @typedef {Record<string, any>} Message A protocol frame or an event, as the relay sent it.
 */

/**
 * @typedef {object} Carrier A connection that can carry requests.
 * @property {WebSocket} socket
 * @property {boolean} hidesAcks Whether a command needs its own subscription to receive its acknowledgement.
 * @property {Selection["capture"]} capture
 *
 * @typedef {object} PendingRequest
 * @property {Message} frame
 * @property {(message: Message) => boolean} isReply
 * @property {(reply?: Message) => void} finish
 * @property {WebSocket} [sentOn]
 * @property {{id: string, socket: WebSocket, isAnswered: boolean}} [acks] The subscription to a command's acknowledgement.
 */

/** The reconnection delay doubles from the first to the second value, in milliseconds. */
const RETRY_MIN_MS = 250;
const RETRY_MAX_MS = 10_000;
/** Milliseconds from a pong to the next ping, and between the checks of a connection that has not answered. */
const PING_MS = 3000;
const CHECK_MS = 2000;
/** A connection is behind if a ping or a replay takes this many checks. */
const BEHIND_CHECKS = 2;
/** A connection is replaced after this many checks without progress. The token function gets more time. */
const SILENT_CHECKS = { open: 5, connecting: 8, token: 22 };
/** An HTTP request is abandoned if no byte arrives for this many milliseconds. */
const STALL_MS = 10_000;
/** The HTTP/1.1 connections that a browser keeps for one host, and the milliseconds in which each must answer a probe. */
const POOLED_CONNECTIONS = 6;
const PROBE_MS = 2000;
const REPLY_TIMEOUT_MS = 10_000;
/** Maximum events remembered since the last cursor. If more arrive and the connection is cut, the later ones repeat. */
const REMEMBERED_MAX = 50_000;
/** @internal Exported for the watch page. */
export const ACK_TYPES = ["control.accepted", "control.rejected"];
/** Maximum acknowledgements remembered. If more arrive while the stream is behind, the earliest ones repeat. */
const ACKS_REMEMBERED_MAX = 1000;
/** The statuses with which proxies also refuse access, and the only error codes that the relay sends with them to this client. */
const ACCESS_STATUSES = [401, 403];
const ACCESS_CODES = ["unauthorized", "forbidden-origin"];
const SUBSCRIPTION_ID = "events";
/** The abort reason of a connection on which no reply can be expected. */
const CONNECTION_FAILED = "connection-failed";
const URL_REQUIRED =
  "RelayClient needs the relay's address in its `url` option, because the relay did not serve this module";
const WEBSOCKET_REQUIRED =
  "RelayClient needs a WebSocket: use Node.js 22 or later, or pass the `ws` package's class as the `WebSocket` option";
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

/** Returns a random id. `crypto.randomUUID` is missing on pages served over plain HTTP. */
export function randomId() {
  return Array.from(crypto.getRandomValues(new Uint8Array(16)), (byte) => byte.toString(16).padStart(2, "0")).join("");
}

/** An HTTP request that the relay refused, or that another server answered. */
export class RelayError extends Error {
  /** @param {number} status @param {{error?: string, detail?: string, cell?: string}} body */
  constructor(status, { error, detail, cell }) {
    const isRelayCode =
      typeof error === "string" &&
      (ACCESS_STATUSES.includes(status) ? ACCESS_CODES.includes(error) : /^[a-z-]+$/.test(error));
    const said = detail || error;
    super(
      isRelayCode ? said : `another server answered in place of the relay (HTTP ${status}${said ? `: ${said}` : ""})`,
    );
    this.name = "RelayError";
    this.status = status;
    this.code = error;
    /** With the code "wrong-cell", the cell that owns the session. */
    this.cell = cell;
    /** Whether the response came from a proxy, a firewall or a login page. Its status then says nothing about the token. */
    this.isForeign = !isRelayCode;
  }
}

/**
 * Holds a relay's address and a client's credentials, and opens WebSockets with them.
 * @internal Exported for the modules that stream answers.
 */
export class Connector {
  /** The page key, which outlives a timeout: the browser's idle HTTP connections are probably dead too. @type {string | null | undefined} */
  pageKey;
  #WebSocket;

  /** @param {ClientOptions & {url: string | URL}} options */
  constructor({ url, token = "", agent = "browser", WebSocket }) {
    this.url = new URL(url, globalThis.location?.href);
    this.url.protocol = this.url.protocol.replace("ws", "http");
    this.url.pathname = this.url.pathname.replace(/\/?$/, "/");
    this.token = typeof token === "function" ? token : () => token;
    this.agent = agent;
    this.#WebSocket = WebSocket;
  }

  /** Returns the options for another client of the same relay. */
  get options() {
    return { url: this.url, token: this.token, agent: this.agent, WebSocket: this.#WebSocket };
  }

  /** @param {string} path @param {Record<string, unknown>} parameters */
  address(path, parameters) {
    const url = new URL(path, this.url);
    for (const [name, value] of Object.entries(parameters))
      if (value !== undefined && value !== null) url.searchParams.set(name, String(value));
    return url;
  }

  /** Returns the default attributes of the events that this client sends. */
  envelope() {
    return {
      aep: "0.1",
      time: new Date().toISOString(),
      source: `aep://${encodeURIComponent(this.agent)}`,
      agent: this.agent,
      data: {},
    };
  }

  /** Returns the WebSocket class, or throws if there is none. */
  requireWebSocket() {
    const found = this.#WebSocket ?? globalThis.WebSocket;
    if (!found) throw new TypeError(WEBSOCKET_REQUIRED);
    return /** @type {typeof WebSocket} */ (found);
  }

  /**
   * Gets a token, and calls `onSocket` with a new WebSocket unless `signal` has aborted by then. The caller closes the socket.
   * @param {AbortSignal} signal @param {LinkMonitor} monitor @param {(socket: WebSocket, token: string) => void} onSocket
   */
  async openSocket(signal, monitor, onSocket) {
    const token = await this.token();
    monitor.progress(SILENT_CHECKS.connecting);
    const key = token ? null : (this.pageKey ??= await this.#readPageKey(signal));
    if (signal.aborted) return;
    // Browsers cannot set headers on a WebSocket.
    const url = this.address("socket", { access_token: token || null, page_key: key });
    url.protocol = url.protocol.replace("http", "ws");
    const Socket = this.requireWebSocket();
    onSocket(new Socket(url.href), token);
  }

  /**
   * Returns the key that lets a page of the relay's own origin use the token that a sign-on proxy adds.
   * @param {AbortSignal} signal
   */
  async #readPageKey(signal) {
    if (this.url.origin !== globalThis.location?.origin) return null;
    const response = await fetch(new URL("healthz", this.url), { signal, cache: "no-store" }).catch(() => null);
    await response?.arrayBuffer().catch(() => null);
    return response?.headers.get("aep-page-key");
  }
}

/** Sends commands and roster requests once each, in the order of the calls, and matches their replies. */
class RequestQueue {
  /** @type {Set<PendingRequest>} */
  #requests = new Set();
  /** @type {Carrier | undefined} */
  #carrier;
  /** The sockets that stay open only for the replies to their requests. @type {Set<WebSocket>} */
  #retired = new Set();

  get carrier() {
    return this.#carrier;
  }

  set carrier(carrier) {
    this.#carrier = carrier;
    this.#flush();
  }

  /**
   * Resolves with the reply from this or a later connection, or without one after the timeout.
   * @param {Message} frame @param {(message: Message) => boolean} isReply @param {number} timeoutMs
   * @returns {Promise<{isSent: boolean, reply?: Message}>}
   */
  add(frame, isReply, timeoutMs) {
    return new Promise((resolve) => {
      const finish = (/** @type {Message | undefined} */ reply = undefined) => {
        clearTimeout(timer);
        this.#requests.delete(request);
        resolve({ isSent: !!request.sentOn, reply });
        const { acks } = request;
        if (acks && acks.socket === this.#carrier?.socket)
          acks.socket.send(JSON.stringify({ type: "unsubscribe", id: acks.id }));
        this.#closeRetired();
        this.#flush();
      };
      /** @type {PendingRequest} */
      const request = { frame, isReply, finish };
      const timer = setTimeout(finish, delayUntil(performance.now() + timeoutMs));
      this.#requests.add(request);
      this.#flush();
    });
  }

  /** @param {Message} message */
  receive(message) {
    for (const { sentOn, acks, isReply, finish } of this.#requests) {
      if (sentOn && isReply(message)) finish(message);
      else if (acks && acks.id === message.id) {
        acks.isAnswered = true;
        this.#flush();
      }
    }
  }

  /** Gives up the requests that have not been sent. Requires that there is no carrier. */
  abandonUnsent() {
    for (const { sentOn, finish } of this.#requests) if (!sentOn) finish();
  }

  /** Closes a socket once the requests that it has carried are finished. @param {WebSocket} socket */
  retire(socket) {
    this.#retired.add(socket);
    this.#closeRetired();
    const needsEvents = [...this.#requests].some(
      ({ sentOn, frame, acks }) => sentOn === socket && frame.type !== "roster" && acks?.socket !== socket,
    );
    if (this.#retired.has(socket) && !needsEvents)
      socket.send(JSON.stringify({ type: "unsubscribe", id: SUBSCRIPTION_ID }));
  }

  #closeRetired() {
    for (const socket of this.#retired) {
      if ([...this.#requests].some(({ sentOn }) => sentOn === socket)) continue;
      this.#retired.delete(socket);
      socket.close();
    }
  }

  #flush() {
    if (!this.#carrier) return;
    const { socket, hidesAcks, capture } = this.#carrier;
    let isBlocked = false;
    for (const request of this.#requests) {
      if (request.sentOn) continue;
      const { frame } = request;
      // Subscribe to a command's acknowledgement before the agent can send it.
      if (hidesAcks && frame.type !== "roster" && request.acks?.socket !== socket) {
        request.acks = { id: randomId(), socket, isAnswered: false };
        socket.send(
          JSON.stringify({
            type: "subscribe",
            id: request.acks.id,
            filter: { type: ACK_TYPES, cause: frame.id },
            capture,
          }),
        );
      }
      isBlocked ||= request.acks?.socket === socket && !request.acks.isAnswered;
      if (isBlocked) continue;
      request.sentOn = socket;
      socket.send(JSON.stringify(frame));
    }
  }
}

/**
 * Pings over one WebSocket, and reports when it is behind or silent. It counts checks, so a suspended page sees neither.
 * @internal Exported for the modules that stream answers.
 */
export class LinkMonitor {
  /** Set once the socket is open. @type {WebSocket | undefined} */
  socket;
  #checksLeft = SILENT_CHECKS.token;
  #unsentBytes = 0;
  #lastPing = 0;
  #unansweredPings = 0;
  /** The checks since a replay began, or `undefined` outside a replay. @type {number | undefined} */
  #replayChecks;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #timer;
  #handlers;

  /** @param {AbortSignal} signal @param {{onBehind: () => void, onTimeout: () => void}} handlers */
  constructor(signal, handlers) {
    this.#handlers = handlers;
    this.#schedule(CHECK_MS);
    signal.addEventListener("abort", () => clearTimeout(this.#timer));
  }

  get isReplaying() {
    return this.#replayChecks !== undefined;
  }

  set isReplaying(isReplaying) {
    this.#replayChecks = isReplaying ? (this.#replayChecks ?? 0) : undefined;
  }

  get isBehind() {
    return Math.max(this.#unansweredPings, this.#replayChecks ?? 0) > BEHIND_CHECKS;
  }

  /** Restarts the timeout. */
  progress(checks = SILENT_CHECKS.open) {
    this.#checksLeft = checks;
  }

  /** Handles a pong. A pong waits behind the queued events, so its delay is also theirs. @param {number} ping */
  pong(ping) {
    this.#unansweredPings = this.#lastPing - ping;
    // Browsers slow a background tab's long chains of timers to one a minute. A message starts a new chain.
    if (!this.#unansweredPings && !this.isReplaying) this.#schedule(PING_MS);
  }

  /** @param {number} delayMs */
  #schedule(delayMs) {
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => this.#check(), delayMs);
  }

  #check() {
    this.#schedule(CHECK_MS);
    // A ping also waits behind a large command that is being sent.
    const unsentBytes = this.socket?.bufferedAmount ?? 0;
    if (unsentBytes < this.#unsentBytes) this.progress();
    this.#unsentBytes = unsentBytes;
    if (--this.#checksLeft <= 0) return this.#handlers.onTimeout();
    if (!this.socket || this.socket.readyState !== this.socket.OPEN) return;
    this.socket.send(JSON.stringify({ type: "ping", t: ++this.#lastPing }));
    this.#unansweredPings++;
    if (this.#replayChecks !== undefined) this.#replayChecks++;
    if (this.isBehind) this.#handlers.onBehind();
  }
}

/** Keeps a copy of `GET /questions`, and reads it again when the stream shows that it may have changed. */
class QuestionWatcher {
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
    this.#selection = selectionOf(options);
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
    const query = { filter, capture: this.#selection.capture, limit: 1000, signal: this.#stop.signal };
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

export class RelayClient {
  /** The clients whose `cursor` the running code has read. @type {Set<RelayClient>} */
  static #cursorSources = new Set();
  #cursor = "now";
  /** The cursor of the latest `connect`, if it was this client's own. @type {string | undefined} */
  #resumedAt;
  /** @type {Status} */
  status = { state: "closed" };
  #connector;
  /** The module's address, if it replaces `url` and no relay has been found there yet. @type {string | undefined} */
  #unverifiedModule;
  /** The subscriptions from `subscribe` and `watchQuestions`. @type {Set<RelayClient | QuestionWatcher>} */
  #children = new Set();
  #isChild = false;
  /** Carries commands if the client has only such subscriptions. @type {{client: RelayClient, requests: number} | undefined} */
  #sender;
  /** @type {Handlers} */
  #handlers = {};
  /** @type {Selection} */
  #selection = {};
  #requests = new RequestQueue();
  /** Ends the current connection attempt, or the delay before the next one. */
  #attempt = new AbortController();
  #failures = 0;
  /** Whether a replay has timed out. That suggests an event too large for the link, rather than a dead link. */
  #hasStalled = false;
  /** The events received on this connection since the last cursor. @type {Set<string>} */
  #uncovered = new Set();
  /** Events that earlier connections delivered, and that this one has yet to send again. @type {Set<string>} */
  #repeats = new Set();
  /** The latest acknowledgements that were delivered, oldest first. @type {Set<string>} */
  #acks = new Set();

  /** @param {ClientOptions} [options] */
  constructor({ url, token, agent, WebSocket } = {}) {
    if (url === undefined) {
      // Bundlers take `import.meta.url` inside `new URL` for an import. Some replace it with a `file:` address.
      this.#unverifiedModule = import.meta.url;
      if (!/^https?:/.test(this.#unverifiedModule)) throw new TypeError(URL_REQUIRED);
    }
    this.#connector = new Connector({
      url: url === undefined ? new URL(".", this.#unverifiedModule) : url,
      token,
      agent,
      WebSocket,
    });
  }

  /** The position from which the stream resumes. */
  get cursor() {
    const sources = RelayClient.#cursorSources;
    if (!sources.size) queueMicrotask(() => sources.clear());
    sources.add(this);
    return this.#cursor;
  }

  /** Follows the relay's events until `close` is called. Replaces an earlier `connect`. @param {Subscription} [subscription] */
  connect(subscription = {}) {
    this.#connector.requireWebSocket();
    this.#selection = selectionOf(subscription);
    const cursor = subscription.cursor ?? "now";
    const resumed = this.#resumedClient(cursor, subscription.onEvent);
    this.#handlers = subscription;
    this.#repeats = new Set(resumed ? [...resumed.#repeats, ...resumed.#uncovered] : []);
    this.#acks = new Set(resumed ? resumed.#acks : []);
    this.#uncovered.clear();
    this.#cursor = cursor;
    this.#failures = 0;
    this.#open();
    this.#report({ state: "connecting" });
  }

  /**
   * Adds a subscription that is independent of all others. Each has its own WebSocket.
   * @param {Subscription} [subscription]
   * @returns {SubscriptionHandle}
   */
  subscribe(subscription) {
    const child = this.#newChild();
    child.connect(subscription);
    this.#children.add(child);
    return {
      get status() {
        return child.status;
      },
      get cursor() {
        return child.cursor;
      },
      close: () => void (this.#children.delete(child) && child.close()),
    };
  }

  /**
   * Keeps a list of the open questions up to date, through reconnects and gaps. By default it has its own WebSocket.
   * @param {Selection & QuestionWatchOptions} [options] `filter` applies to the `attention.requested` events.
   * @returns {QuestionWatch & {refresh: Refresh}}
   */
  watchQuestions(options = {}) {
    if (options.follow !== false) this.#connector.requireWebSocket();
    const watcher = new QuestionWatcher(this.#newChild(), options);
    this.#children.add(watcher);
    return {
      get questions() {
        return [...watcher.questions];
      },
      get incomplete() {
        return watcher.incomplete;
      },
      get lostAt() {
        return watcher.lostAt;
      },
      get status() {
        return watcher.status;
      },
      refresh: (session, { ifListed = false } = {}) => watcher.refresh(session, !ifListed),
      close: () => void (this.#children.delete(watcher) && watcher.close()),
    };
  }

  /** Ends all subscriptions, and gives up unsent commands. A connection closes once its commands have an outcome. */
  close() {
    for (const child of this.#children) child.close();
    this.#children.clear();
    this.#sender?.client.close();
    this.#sender = this.#connector.pageKey = undefined;
    this.#stop({ state: "closed" });
  }

  /** Returns a page of sessions, most recently active first. @param {PageQuery} [query] @returns {Promise<Page & {sessions: SessionEntry[]}>} */
  async sessions(query = {}) {
    return (await this.#get("history", "sessions", query)).page;
  }

  /** Returns a page of open questions, newest first. @param {QuestionQuery} [query] @returns {Promise<QuestionPage>} */
  async questions(query = {}) {
    if ("session" in query) requireName("session", query.session);
    return (await this.#get("questions", "questions", query, query.session)).page;
  }

  /**
   * Closes a question for all users without answering it. Throws a `RelayError` if the token may not answer it.
   * @param {{session: string, id: string, agent?: string}} request The question's `attention.requested` event.
   */
  async dismiss({ session, id, agent = this.#connector.agent }) {
    // With the request's `agent`, the event reaches the consumers that select that agent.
    const attributes = {
      type: "attention.routed",
      agent,
      session,
      subject: id,
      relaydismiss: true,
      data: { via: "dismissal" },
    };
    const body = JSON.stringify({ ...this.#connector.envelope(), id: randomId(), ...attributes });
    const headers = { ...authorization(await this.#connector.token()), "content-type": "application/json" };
    const signal = AbortSignal.timeout(REPLY_TIMEOUT_MS);
    try {
      const response = await fetch(this.#connector.address("events", {}), { method: "POST", headers, body, signal });
      // The specification confirms with 202 and an optional body.
      await acceptedBodyOf(
        response,
        (reply, text) => "accepted" in reply || (response.status === 202 && !isChallengeOrPage(response, text)),
      );
    } finally {
      if (signal.aborted) closeDeadConnections(this.#connector.url);
    }
  }

  /**
   * Returns a session's latest events, oldest first. `json` holds the same events as they were published.
   * @param {string} session
   * @param {PageQuery} [query]
   * @returns {Promise<Page & {events: RelayEvent[], json: string[], evicted: boolean}>}
   */
  async history(session, query = {}) {
    requireName("session", session);
    const { page, body } = await this.#get("history", "events", query, session);
    return { ...page, json: eventTexts(body) };
  }

  /** Returns the sessions that can receive commands. @returns {Promise<{entries: Claim[], truncated: boolean}>} */
  async roster() {
    if (this.#needsSender) return this.#withSender((sender) => sender.roster());
    const id = randomId();
    const { isSent, reply } = await this.#request(
      { type: "roster", id },
      (message) => message.id === id,
      REPLY_TIMEOUT_MS,
    );
    if (!isSent) throw new Error("not connected to the relay");
    if (reply?.type !== "roster") throw new Error(reply?.detail ?? "the relay did not send the roster");
    return { entries: reply.entries, truncated: reply.truncated === true };
  }

  /**
   * Sends a command once, and resolves with its outcome.
   * @param {Command} command
   * @param {{timeoutMs?: number}} [options] How long to wait for a connection and for the agent's acknowledgement.
   * @returns {Promise<Outcome>}
   */
  async command(command, { timeoutMs = REPLY_TIMEOUT_MS } = {}) {
    if (this.#needsSender) return this.#withSender((sender) => sender.command(command, { timeoutMs }));
    const id = command.id ?? randomId();
    const event = /** @type {Message} */ (jsonCopy({ ...this.#connector.envelope(), ...command, id }));
    // Nothing masks what the user typed. The label lets capture ceilings hide it from subscribers.
    if (mayContainFreeText(event.data)) event.capture ??= "full";
    const isReply = (/** @type {Message} */ { type, cause, session }) =>
      cause === id && (type === "error" || (ACK_TYPES.includes(type) && session === event.session));
    const { isSent, reply } = await this.#request(event, isReply, timeoutMs);
    return isSent
      ? outcomeOf(id, reply)
      : { id, state: "undelivered", reason: "not-connected", detail: "not connected to the relay" };
  }

  /** @param {Message} frame @param {(message: Message) => boolean} isReply @param {number} timeoutMs */
  #request(frame, isReply, timeoutMs) {
    return this.#isStopped || !(timeoutMs > 0)
      ? { isSent: false, reply: undefined }
      : this.#requests.add(frame, isReply, timeoutMs);
  }

  /**
   * Returns the client whose delivered events a new subscription must skip: this one, or a closed subscription.
   *
   * A client's cursor may not cover its latest events, so a handler that resumes there would get its event again for
   * ever. An equal cursor from elsewhere asks for a replay, and another handler may lack those events.
   * @param {string} cursor @param {Handlers["onEvent"]} onEvent
   */
  #resumedClient(cursor, onEvent) {
    const sources = [...RelayClient.#cursorSources].filter((source) => source.#cursor === cursor);
    const isOwn = sources.includes(this);
    // A handler that is created for each call gets the events again only once.
    const isLooping = isOwn && this.#resumedAt === cursor;
    this.#resumedAt = isOwn ? cursor : undefined;
    if (isLooping) return this;
    return sources.find(
      (source) => source.#handlers.onEvent === onEvent && (source === this || (source.#isChild && source.#isStopped)),
    );
  }

  #newChild() {
    const child = new RelayClient(this.#connector.options);
    child.#unverifiedModule = this.#unverifiedModule;
    child.#isChild = true;
    return child;
  }

  get #isStopped() {
    return ["closed", "failed"].includes(this.status.state);
  }

  get #needsSender() {
    // A request on another connection could overtake those of the sender.
    return !!this.#sender?.requests || (this.#children.size > 0 && this.#isStopped);
  }

  /**
   * Runs a request on a connection that no subscriber can close. Concurrent requests share it, which keeps their order.
   * @template T @param {(sender: RelayClient) => Promise<T>} request
   */
  async #withSender(request) {
    const sender = (this.#sender ??= { client: this.#newChild(), requests: 0 });
    /** @type {Handlers["onEvent"]} */
    const onEvent = (ack, json) => this.#isStopped || this.#deliver(ack, json);
    // This filter matches no event, so only the acknowledgements of the sender's commands arrive.
    if (sender.requests++ === 0) sender.client.connect({ filter: { type: ACK_TYPES, cause: randomId() }, onEvent });
    try {
      return await request(sender.client);
    } finally {
      if (--sender.requests === 0) sender.client.close();
    }
  }

  /**
   * Fails if the server that has this module is running, but is not a relay or refuses the page's origin. Browsers hide
   * why a WebSocket failed. A relay refuses a plain `GET /socket`.
   */
  async #verifyDefaultUrl() {
    const get = (/** @type {string | URL} */ url, /** @type {BlobPart[]} */ parts = []) =>
      fetchChunks(new URL(url), { cache: "no-store", redirect: "manual" }, STALL_MS, (bytes) =>
        parts.push(bytes),
      ).catch(() => undefined);
    if (!this.#unverifiedModule) return;

    // A login page, or a proxy that lacks the site, answers every address with 200.
    const module = await get(this.#unverifiedModule);
    if (module?.status !== 200 || !/script/i.test(module.headers.get("content-type") ?? "")) return;

    /** @type {BlobPart[]} */
    const body = [];
    const status = (await get(this.#connector.address("socket", {}), body))?.status;
    const { error, detail } = objectOf(await new Blob(body).text());
    const isOriginRefused = error === "forbidden-origin";
    if (status !== 200 && status !== 404 && !isOriginRefused) this.#unverifiedModule = undefined;
    else if (this.#unverifiedModule && !this.#isStopped)
      this.#fail(isOriginRefused ? `${error}: ${detail}` : URL_REQUIRED);
  }

  /** @param {string} path @param {string} list The array that the relay's page has. @param {QuestionQuery} query @param {string} [session] */
  async #get(path, list, query, session) {
    const { filter, capture } = selectionOf(query);
    const { limit, before, since, until, digest, signal } = query;
    const url = this.#connector.address(path, {
      session,
      filter: filter && JSON.stringify(filter),
      capture,
      limit,
      before,
      since,
      until,
      digest,
    });
    const response = await fetchWhole(url, { signal, headers: authorization(await this.#connector.token()) });
    return acceptedBodyOf(response, (page) => Array.isArray(page[list]));
  }

  /**
   * Ends the current connection or delay. Returns the signal that ends the next one.
   * @param {typeof CONNECTION_FAILED} [reason]
   */
  #restart(reason) {
    this.#requests.carrier = undefined;
    this.#attempt.abort(reason);
    this.#attempt = new AbortController();
    return this.#attempt.signal;
  }

  /** @param {Status} status */
  #stop(status) {
    this.#restart();
    this.#requests.abandonUnsent();
    this.#report(status);
  }

  #open(afterTimeout = false) {
    const signal = this.#restart();
    // After a sleep or a change of network, a dead connection may never report its end.
    const monitor = new LinkMonitor(signal, {
      onBehind: () =>
        this.#requests.carrier &&
        this.status.reason !== "behind" &&
        this.#report({ state: "replaying", reason: "behind" }),
      onTimeout: () => {
        this.#hasStalled ||= monitor.isReplaying;
        this.#retry("timeout");
      },
    });
    const downloads = afterTimeout && this.#hasStalled && this.#cursor !== "now";
    this.#connector
      .openSocket(signal, monitor, (socket, token) => this.#follow(socket, monitor, signal, { token, downloads }))
      .catch((error) => signal.aborted || this.#retry(String(error)));
  }

  /**
   * Handles a new connection until `signal` aborts.
   * @param {WebSocket} socket @param {LinkMonitor} monitor @param {AbortSignal} signal @param {{token: string, downloads: boolean}} options
   */
  #follow(socket, monitor, signal, { token, downloads }) {
    signal.addEventListener("abort", () =>
      signal.reason === CONNECTION_FAILED ? socket.close() : this.#requests.retire(socket),
    );
    const subscribe = () => {
      this.#expectRepeats();
      socket.send(JSON.stringify({ type: "subscribe", id: SUBSCRIPTION_ID, cursor: this.#cursor, ...this.#selection }));
    };
    socket.onopen = () => {
      const identity = { agent: this.#connector.agent };
      socket.send(JSON.stringify({ type: "hello", versions: ["0.1"], role: "consumer", identity, capabilities: {} }));
      monitor.socket = socket;
      this.#unverifiedModule = undefined;
      if (!downloads) subscribe();
    };
    socket.onmessage = ({ data }) => {
      /** @type {Message} */
      const message = JSON.parse(data);
      // This only resolves a promise, so the caller continues after the message has been handled below.
      this.#requests.receive(message);
      if (signal.aborted) return;
      monitor.progress();
      if (message.type.includes(".")) return this.#deliver(/** @type {RelayEvent} */ (message), data);
      this.#handle(message, socket, monitor);
      if (downloads && message.type === "hello" && !signal.aborted)
        this.#download(socket, monitor, token, signal).then(() => signal.aborted || subscribe());
    };
    const onEnd = (reason = "") => {
      if (!signal.aborted) this.#retry(reason || (this.#requests.carrier ? "connection-lost" : "cannot-connect"));
    };
    socket.onclose = ({ reason }) => onEnd(reason);
    // Node.js 22 reports a failed connection only here, and `ws` throws an error that has no handler.
    socket.onerror = () => onEnd();
  }

  /** Prepares for a resume, which sends the events since the cursor again. */
  #expectRepeats() {
    for (const key of this.#uncovered) this.#repeats.add(key);
    this.#uncovered.clear();
  }

  /**
   * Reads the missed events over HTTP. A WebSocket shows no progress within a message, so a large event on a slow link
   * looks like a dead link there. After a failure, the subscription continues from wherever the download ended.
   * @param {WebSocket} socket @param {LinkMonitor} monitor @param {string} token @param {AbortSignal} signal
   */
  async #download(socket, monitor, token, signal) {
    const { filter, capture } = this.#selection;
    const url = this.#connector.address("stream", {
      cursor: this.#cursor,
      cursor_events: 1,
      filter: filter && JSON.stringify(filter),
      capture,
    });
    const download = new AbortController();
    signal.addEventListener("abort", () => download.abort());
    const parse = sseParser(({ id, event, data }) => {
      if (download.signal.aborted) return;
      try {
        if (data && !event) {
          const message = JSON.parse(data);
          // A command from before the download may be waiting for this event.
          this.#requests.receive(message);
          this.#deliver(message, data);
        } else if (event === "gap" || event === "dropped")
          this.#handle({ ...JSON.parse(data), type: event }, socket, monitor);
      } catch (error) {
        // As on the WebSocket, an error in the page's handler does not end the stream.
        setTimeout(() => {
          throw error;
        });
      }
      if (id && !signal.aborted) this.#advance(id);
      // `live=0` would end the stream too, but a relay may then close a slow connection before the last event is sent.
      if (event === "cursor" && JSON.parse(data).live) download.abort();
    });
    this.#expectRepeats();
    // The connection has no subscription until the download ends.
    this.#requests.carrier = { socket, hidesAcks: true, capture };
    monitor.isReplaying = true;
    this.#report({ state: "replaying" });
    const onBytes = (/** @type {Uint8Array} */ bytes, /** @type {Response} */ { ok, headers }) => {
      monitor.progress();
      if (ok && /^text\/event-stream/i.test(headers.get("content-type") ?? "")) parse(bytes);
    };
    await fetchChunks(url, { signal: download.signal, headers: authorization(token) }, STALL_MS, onBytes).catch(
      () => undefined,
    );
  }

  /** @param {string} cursor */
  #advance(cursor) {
    this.#uncovered.clear();
    // A connection that advances the cursor works, even if it breaks before the replay ends.
    if (cursor !== this.#cursor) this.#failures = 0;
    this.#cursor = cursor;
  }

  /** @param {RelayEvent} event @param {string} json */
  #deliver(event, json) {
    const key = eventKey(event);
    const isRepeat = this.#repeats.delete(key) || this.#acks.has(key);
    // A command's own subscription delivers its acknowledgement at once. A stream that is behind sends it again later.
    if (ACK_TYPES.includes(event.type) && this.#acks.add(key).size > ACKS_REMEMBERED_MAX) {
      const [oldest = key] = this.#acks;
      this.#acks.delete(oldest);
    }
    if (this.#uncovered.size + this.#repeats.size < REMEMBERED_MAX) this.#uncovered.add(key);
    if (!isRepeat) this.#handlers.onEvent?.(event, json);
  }

  /** Handles a protocol frame. @param {Message} frame @param {WebSocket} socket @param {LinkMonitor} monitor */
  #handle(frame, socket, monitor) {
    const { type, id, reason, code } = frame;
    if (type === "hello" && !frame.capabilities?.experimental?.cursor) this.#fail("the relay does not support cursors");
    else if (type === "subscribed" && id === SUBSCRIPTION_ID) {
      this.#requests.carrier = { socket, hidesAcks: !!this.#selection.filter, capture: this.#selection.capture };
      monitor.isReplaying = true;
      if (this.status.state !== "replaying") this.#report({ state: "replaying" });
    } else if (type === "cursor") {
      this.#advance(frame.cursor);
      // A cursor names its subscription during a replay, and while the relay catches up after a full queue.
      monitor.isReplaying = frame.sub !== undefined && !frame.live;
      if (frame.live) {
        this.#failures = 0;
        this.#repeats.clear();
      }
      this.#reportIfLive(monitor);
    } else if (type === "pong") {
      monitor.pong(frame.t);
      if (this.status.reason === "behind") this.#reportIfLive(monitor);
    } else if (type === "gap") this.#handlers.onGap?.({ reason });
    else if (type === "dropped") this.#handlers.onGap?.({ reason: type, count: frame.count });
    else if (type === "closing") this.#retry(reason, frame.retry_ms, frame.cell);
    else if (type === "error" && id === SUBSCRIPTION_ID) {
      // The relay would refuse the same filter or cursor again.
      if (code === "invalid-filter") this.#fail(frame.detail ?? code);
      else this.#retry(frame.detail ?? code);
    }
  }

  /** @param {LinkMonitor} monitor */
  #reportIfLive({ isReplaying, isBehind }) {
    if (!isReplaying && !isBehind && this.status.state !== "live") this.#report({ state: "live" });
  }

  /** @param {string} reason @param {number} [minimumMs] The delay that the relay asked for. @param {string} [cell] */
  #retry(reason, minimumMs = 0, cell = undefined) {
    const signal = this.#restart(CONNECTION_FAILED);
    const open = () => this.#open(reason === "timeout");
    if (reason !== "timeout") this.#connector.pageKey = undefined;
    const timer = setTimeout(open, Math.max(minimumMs, retryDelay(this.#failures++)));
    signal.addEventListener("abort", () => clearTimeout(timer));
    globalThis.addEventListener?.("online", open, { signal });
    this.#verifyDefaultUrl();
    this.#report({ state: "reconnecting", reason, ...(cell && { cell }) });
  }

  /** @param {string} reason */
  #fail(reason) {
    this.#stop({ state: "failed", reason });
  }

  /** @param {Status} status */
  #report(status) {
    this.status = status;
    const notify = () => this.#handlers.onStatus?.(status);
    // The handler may use the handle that `subscribe` has yet to return, and its errors must not affect other subscribers.
    if (this.#isChild) queueMicrotask(notify);
    else notify();
  }
}

/** Copies a value as the relay would receive it, so that the caller's later changes have no effect. @template T @param {T} value @returns {T} */
function jsonCopy(value) {
  const { rawJSON } = /** @type {{rawJSON?: (text: string) => object}} */ (JSON);
  /** Keeps the digits of a number from `JSON.rawJSON`. @param {string} _ @param {unknown} parsed @param {{source?: string}} [context] */
  const revive = (_, parsed, { source } = {}) =>
    (typeof parsed === "number" && source && source !== String(parsed) && rawJSON?.(source)) || parsed;
  return value && JSON.parse(JSON.stringify(value), revive);
}

/**
 * Returns whether a command's payload holds anything besides a cancel scope or the id of a chosen option.
 * `aep-relay send` has the same rule.
 * @param {unknown} data
 */
function mayContainFreeText(data) {
  return Object.entries(data ?? {}).some(([name, value]) => {
    if (name === "scope") return value !== "run" && value !== "session";
    return name !== "answer" || typeof value !== "object" || Object.keys(value ?? {}).some((part) => part !== "option");
  });
}

/** Returns a checked copy of a call's filter and capture ceiling. @param {Selection} selection @returns {Selection} */
function selectionOf({ filter, capture }) {
  // The relay refuses `null` in a filter.
  for (const name of ["session", "agent"])
    if (name in Object(filter) && filter?.[name] !== null) requireName(name, filter?.[name]);
  return { filter: jsonCopy(filter), capture };
}

/** Throws if a value is missing. A request would omit it, and so select everything. @param {string} name @param {unknown} value */
function requireName(name, value) {
  if (value === undefined || value === null) throw new TypeError(`\`${name}\` must be a name, but is ${value}`);
}

/**
 * Returns the milliseconds before the next attempt.
 * @internal Exported for the modules that stream answers.
 * @param {number} failures
 */
export function retryDelay(failures) {
  // The random part keeps the clients of a restarted relay from all returning at once.
  return Math.min(RETRY_MIN_MS * 2 ** failures, RETRY_MAX_MS) * (1 - Math.random() / 2);
}

/** Returns the delay until a value of `performance.now()`, within the range of `setTimeout`. @param {number} time */
function delayUntil(time) {
  return Math.min(Math.max(time - performance.now(), 0), 2 ** 31 - 1);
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

/**
 * Returns a response's body as text and parsed. Throws if the request was refused, or the success is not the relay's.
 * @param {Response} response @param {(json: Message, text: string) => boolean} isExpected
 * @returns {Promise<{body: string, page: any}>}
 */
async function acceptedBodyOf(response, isExpected) {
  if (!response.ok) throw new RelayError(response.status, (await response.json().catch(() => null)) ?? {});

  const body = await response.text();
  const page = objectOf(body);
  if (!isExpected(page, body)) throw new RelayError(response.status, {});
  return { body, page };
}

/** Returns whether a response is a challenge of AWS WAF or an HTML page. @param {Response} response @param {string} body */
function isChallengeOrPage({ headers }, body) {
  const isLabelledHtml = /^text\/html/i.test(headers.get("content-type") ?? "");
  return headers.has("x-amzn-waf-action") || (isLabelledHtml ? !/^\s*\{/.test(body) : /^\s*</.test(body));
}

/** Parses JSON. Returns an empty object if the text is not JSON. @param {string} text @returns {Message} */
function objectOf(text) {
  try {
    return Object(JSON.parse(text));
  } catch {
    return {};
  }
}

/** @param {RelayEvent} event */
function eventKey({ session, source, id }) {
  return JSON.stringify([session, source, id]);
}

/** @param {string} token @returns {Record<string, string>} */
function authorization(token) {
  return token ? { authorization: `Bearer ${token}` } : {};
}

/**
 * Makes a request, and passes on its body as it arrives. Resolves with `undefined` if no byte arrives for `stallMs`.
 * @param {URL} url @param {RequestInit} init @param {number} stallMs
 * @param {(bytes: Uint8Array<ArrayBuffer>, response: Response) => void} onBytes
 */
async function fetchChunks(url, init, stallMs, onBytes) {
  init.signal?.throwIfAborted();
  const request = new AbortController();
  const abort = () => request.abort();
  init.signal?.addEventListener("abort", abort);
  /** @template T @param {Promise<T>} step */
  const limited = (step) => {
    const timer = setTimeout(abort, stallMs);
    return step.finally(() => clearTimeout(timer));
  };
  try {
    const response = await limited(fetch(url, { ...init, signal: request.signal }));
    const reader = response.body?.getReader();
    for (let chunk; reader && (chunk = (await limited(reader.read())).value);) onBytes(chunk, response);
    return response;
  } catch (error) {
    init.signal?.throwIfAborted();
    if (request.signal.aborted) return undefined;
    throw error;
  } finally {
    init.signal?.removeEventListener("abort", abort);
  }
}

/** The probes in flight, by the relay's address. @type {Map<string, Promise<unknown>>} */
const connectionProbes = new Map();

/**
 * Makes the browser close its dead idle connections. A NAT forgets them all at once, and each would stall one request.
 * Concurrent probes occupy all of them, and abandoning a probe closes its connection.
 * @param {URL} relay
 */
async function closeDeadConnections(relay) {
  if (!connectionProbes.has(relay.href)) {
    const probe = () =>
      fetchChunks(new URL("healthz", relay), { cache: "no-store", redirect: "manual" }, PROBE_MS, () => {});
    const probes = Promise.allSettled(Array.from({ length: POOLED_CONNECTIONS }, probe));
    connectionProbes.set(
      relay.href,
      probes.then(() => connectionProbes.delete(relay.href)),
    );
  }
  await connectionProbes.get(relay.href);
}

/**
 * Makes a `GET` request like `fetch`, but repeats it if it stalls. The timeout doubles each time, because the relay is
 * also silent during a long search.
 * @internal Exported for the watch page.
 * @param {URL} url A top-level route of the relay. @param {RequestInit} init
 */
export async function fetchWhole(url, init) {
  for (let stallMs = STALL_MS; ; stallMs *= 2) {
    /** @type {BlobPart[]} */
    const parts = [];
    const response = await fetchChunks(url, init, stallMs, (bytes) => parts.push(bytes));
    if (response) return new Response(parts.length ? new Blob(parts) : null, response);
    await closeDeadConnections(new URL(".", url));
  }
}

/**
 * Returns a function that takes the bytes of the relay's SSE stream, and calls `onMessage` for each complete message.
 * @param {(fields: Record<string, string>) => void} onMessage
 */
function sseParser(onMessage) {
  const decoder = new TextDecoder();
  /** @type {Record<string, string>} */
  let fields = {};
  let unfinished = "";
  return (/** @type {Uint8Array} */ bytes) => {
    const lines = decoder.decode(bytes, { stream: true }).split("\n");
    lines[0] = unfinished + lines[0];
    unfinished = lines.pop() ?? "";
    for (const line of lines) {
      const [prefix = "", name] = /^(id|event|data): /.exec(line) ?? [];
      if (name) fields[name] = (name in fields ? `${fields[name]}\n` : "") + line.slice(prefix.length);
      if (line) continue;
      onMessage(fields);
      fields = {};
    }
  };
}

/** @param {string} id @param {Message | undefined} reply @returns {Outcome} */
function outcomeOf(id, reply) {
  if (!reply) return { id, state: "unconfirmed" };
  if (reply.type === "error") return { id, state: "undelivered", reason: reply.code, detail: reply.detail };
  const event = /** @type {RelayEvent} */ (reply);
  if (reply.type === "control.accepted") return { id, state: "accepted", event };
  const text = (/** @type {unknown} */ value) => (typeof value === "string" ? value : undefined);
  return { id, state: "rejected", reason: text(reply.data?.reason), detail: text(reply.data?.detail), event };
}

/**
 * Returns the text of each event in a page of history: the objects in its only array. Parsing and serializing an event
 * would round its large numbers.
 * @param {string} body
 */
function eventTexts(body) {
  const texts = [];
  for (let at = 0, depth = 0, start = 0; at < body.length; at++) {
    const character = body[at];
    if (character === '"') {
      for (at++; at < body.length && body[at] !== '"'; at++) if (body[at] === "\\") at++;
    } else if (character === "{" || character === "[") {
      if (++depth === 3) start = at;
    } else if ((character === "}" || character === "]") && depth-- === 3) texts.push(body.slice(start, at + 1));
  }
  return texts;
}
