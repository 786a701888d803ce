// @ts-check
// The browser client of aep-relay: follows events over one WebSocket, reads history and sends commands.
// The relay serves this file at /client.js. It has no dependencies.

/**
 * @typedef {object} Envelope The attributes that every event has.
 * @property {string} id
 * @property {string} type
 * @property {string} time
 * @property {string} source
 * @property {string} agent
 * @property {string} [session]
 * @property {number} [seq]
 *
 * @typedef {Envelope & Record<string, unknown>} RelayEvent
 *
 * @typedef {object} ClientOptions
 * @property {string | URL} [url] The relay's address. Default: where this module was loaded from.
 * @property {string | (() => string | Promise<string>)} [token] A function is called before each connection and request.
 * @property {string} [agent] The name under which the client connects and sends commands. Default: "browser".
 *
 * @typedef {object} Selection
 * @property {Record<string, unknown>} [filter]
 * @property {"none" | "metadata" | "redacted" | "full"} [capture]
 *
 * @typedef {object} Status
 * @property {"connecting" | "replaying" | "live" | "reconnecting" | "failed" | "closed"} state
 * @property {string} [reason] Why the client is reconnecting, or has failed.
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
 * @typedef {Selection & {limit?: number, before?: string | null, since?: string, until?: string, signal?: AbortSignal}} PageQuery
 * @typedef {{next: string | null, cursor: string, recent_cursor?: string, damaged?: true}} Page
 * @typedef {{session: string, events: number, first: RelayEvent, latest: RelayEvent}} SessionEntry
 * @typedef {{session: string, agent: string, control?: {accepts?: unknown, ack_window_ms?: unknown}}} Claim
 * @typedef {{type: string, session: string, id?: string} & Record<string, unknown>} Command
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

/** The reconnection delay doubles from the first to the second value, in milliseconds. */
const RETRY_MIN_MS = 250;
const RETRY_MAX_MS = 10_000;
/** A connection that is silent for one interval gets a ping. After three intervals it is replaced. */
const SILENCE_MS = 15_000;
const REPLY_TIMEOUT_MS = 10_000;
/** Maximum events remembered since the last cursor. If more arrive and the connection is cut, the later ones repeat. */
const REMEMBERED_MAX = 50_000;
const ACK_TYPES = ["control.accepted", "control.rejected"];
/** Maximum acknowledgements remembered. If more arrive while the stream is behind, the earliest ones repeat. */
const ACKS_REMEMBERED_MAX = 1000;
const SUBSCRIPTION_ID = "events";

/** Returns a random id. `crypto.randomUUID` is missing on pages served over plain HTTP. */
export function randomId() {
  return Array.from(crypto.getRandomValues(new Uint8Array(16)), (byte) => byte.toString(16).padStart(2, "0")).join("");
}

/** An HTTP request that the relay or a proxy refused. */
export class RelayError extends Error {
  /** @param {number} status @param {{error?: string, detail?: string}} body */
  constructor(status, { error, detail }) {
    super(detail || error || `HTTP ${status}`);
    this.name = "RelayError";
    this.status = status;
    this.code = error;
  }
}

export class RelayClient {
  /** The position from which the stream resumes. */
  cursor = "now";
  /** @type {Status} */
  status = { state: "closed" };
  #url;
  #token;
  #agent;
  /** @type {Subscription} */
  #subscription = {};
  /** Set from the relay's confirmation of the subscription until the connection ends. @type {WebSocket | undefined} */
  #socket;
  /** Ends the current connection attempt, or the delay before the next one. */
  #attempt = new AbortController();
  #failures = 0;
  /** The events received on this connection since the last cursor. @type {Set<string>} */
  #uncovered = new Set();
  /** Events that earlier connections delivered, and that this one has yet to send again. @type {Set<string>} */
  #repeats = new Set();
  /** The latest acknowledgements that were delivered, oldest first. @type {Set<string>} */
  #acks = new Set();
  /** Requests that wait for a message. @type {Set<(message: Message) => void>} */
  #listeners = new Set();

  /** @param {ClientOptions} [options] */
  constructor({ url, token = "", agent = "browser" } = {}) {
    this.#url = url === undefined ? new URL(".", import.meta.url) : new URL(url, globalThis.location?.href);
    this.#url.protocol = this.#url.protocol.replace("ws", "http");
    this.#url.pathname = this.#url.pathname.replace(/\/?$/, "/");
    this.#token = typeof token === "function" ? token : () => token;
    this.#agent = agent;
  }

  /** Follows the relay's events until `close` is called. Replaces an earlier subscription. @param {Subscription} [subscription] */
  connect(subscription = {}) {
    this.#subscription = subscription;
    this.cursor = subscription.cursor ?? "now";
    this.#uncovered.clear();
    this.#repeats.clear();
    this.#acks.clear();
    this.#failures = 0;
    this.#open();
    this.#report({ state: "connecting" });
  }

  /** Closes the connection and stops reconnecting. */
  close() {
    this.#restart();
    this.#report({ state: "closed" });
  }

  /** Returns a page of sessions, most recently active first. @param {PageQuery} [query] @returns {Promise<Page & {sessions: SessionEntry[]}>} */
  async sessions(query = {}) {
    return JSON.parse(await this.#get(query));
  }

  /**
   * Returns a session's latest events, oldest first. `json` holds the same events as they were published.
   * @param {string} session
   * @param {PageQuery} [query]
   * @returns {Promise<Page & {events: RelayEvent[], json: string[], evicted: boolean}>}
   */
  async history(session, query = {}) {
    const body = await this.#get(query, session);
    return { ...JSON.parse(body), json: eventTexts(body) };
  }

  /** Returns the sessions that can receive commands. @returns {Promise<{entries: Claim[], truncated: boolean}>} */
  async roster() {
    const id = randomId();
    const deadline = performance.now() + REPLY_TIMEOUT_MS;
    if (!(await this.#connected(deadline))) throw new Error("not connected to the relay");
    const reply = await this.#request({ type: "roster", id }, (message) => message.id === id, deadline);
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
    const id = command.id ?? randomId();
    const deadline = performance.now() + timeoutMs;
    const { filter, capture } = this.#subscription;
    const acks = { type: "subscribe", id: randomId(), filter: { type: ACK_TYPES, cause: id }, capture };
    try {
      // A filter could hide the acknowledgement, so subscribe to it before the agent can send it.
      if (filter && (await this.#connected(deadline))) await this.#request(acks, (reply) => reply.id === acks.id, deadline);
      if (!(await this.#connected(deadline)))
        return { id, state: "undelivered", reason: "not-connected", detail: "not connected to the relay" };
      const agent = this.#agent;
      const source = `aep://${encodeURIComponent(agent)}`;
      const event = { aep: "0.1", time: new Date().toISOString(), source, agent, data: {}, ...command, id };
      const isReply = (/** @type {Message} */ { type, cause, session }) =>
        cause === id && (type === "error" || (ACK_TYPES.includes(type) && session === command.session));
      return outcomeOf(id, await this.#request(event, isReply, deadline));
    } finally {
      if (filter) this.#socket?.send(JSON.stringify({ type: "unsubscribe", id: acks.id }));
    }
  }

  /** @param {PageQuery} query @param {string} [session] */
  async #get({ filter, capture, limit, before, since, until, signal }, session) {
    const url = new URL("history", this.#url);
    const parameters = { session, filter: filter && JSON.stringify(filter), capture, limit, before, since, until };
    for (const [name, value] of Object.entries(parameters))
      if (value !== undefined && value !== null) url.searchParams.set(name, String(value));
    const token = await this.#token();
    const response = await fetch(url, { signal, headers: token ? { authorization: `Bearer ${token}` } : {} });
    if (!response.ok) throw new RelayError(response.status, (await response.json().catch(() => null)) ?? {});
    return response.text();
  }

  /**
   * Returns the key that lets a page of the relay's own origin use the token that a sign-on proxy adds.
   * @param {AbortSignal} signal
   */
  async #pageKey(signal) {
    if (this.#url.origin !== globalThis.location?.origin) return null;
    const response = await fetch(new URL("healthz", this.#url), { signal, cache: "no-store" }).catch(() => null);
    await response?.arrayBuffer().catch(() => null);
    return response?.headers.get("aep-page-key");
  }

  /** Ends the current connection or delay. Returns the signal that ends the next one. */
  #restart() {
    this.#attempt.abort();
    this.#attempt = new AbortController();
    this.#socket = undefined;
    return this.#attempt.signal;
  }

  async #open() {
    const signal = this.#restart();
    /** @type {WebSocket | undefined} */
    let socket;
    let silences = 0;
    // After a sleep or a change of network, a dead connection may never report its end.
    const watchdog = setInterval(() => {
      if (++silences >= 3) this.#retry("timeout");
      else this.#socket?.send('{"type":"ping"}');
    }, SILENCE_MS);
    signal.addEventListener("abort", () => {
      clearInterval(watchdog);
      socket?.close();
    });
    try {
      const token = await this.#token();
      const key = token ? null : await this.#pageKey(signal);
      if (signal.aborted) return;
      const url = new URL("socket", this.#url);
      url.protocol = url.protocol.replace("http", "ws");
      // Browsers cannot set headers on a WebSocket.
      if (token) url.searchParams.set("access_token", token);
      if (key) url.searchParams.set("page_key", key);
      socket = new WebSocket(url);
    } catch (error) {
      if (!signal.aborted) this.#retry(String(error));
      return;
    }
    const opened = socket;
    for (const key of this.#uncovered) this.#repeats.add(key);
    this.#uncovered.clear();
    socket.onopen = () => {
      const { filter, capture } = this.#subscription;
      const identity = { agent: this.#agent };
      opened.send(JSON.stringify({ type: "hello", versions: ["0.1"], role: "consumer", identity, capabilities: {} }));
      opened.send(JSON.stringify({ type: "subscribe", id: SUBSCRIPTION_ID, cursor: this.cursor, filter, capture }));
    };
    socket.onmessage = ({ data }) => {
      if (signal.aborted) return;
      silences = 0;
      /** @type {Message} */
      const message = JSON.parse(data);
      // A listener only resolves a promise, so its request continues after the message has been handled below.
      for (const listener of this.#listeners) listener(message);
      if (message.type.includes(".")) this.#deliver(/** @type {RelayEvent} */ (message), data);
      else this.#handle(message, opened);
    };
    socket.onclose = ({ reason }) => {
      if (!signal.aborted) this.#retry(reason || (this.#socket ? "connection-lost" : "cannot-connect"));
    };
  }

  /** @param {RelayEvent} event @param {string} json */
  #deliver(event, json) {
    const key = JSON.stringify([event.session, event.source, event.id]);
    const isRepeat = this.#repeats.delete(key) || this.#acks.has(key);
    // A command's own subscription delivers its acknowledgement at once. A stream that is behind sends it again later.
    if (ACK_TYPES.includes(event.type) && this.#acks.add(key).size > ACKS_REMEMBERED_MAX) {
      const [oldest = key] = this.#acks;
      this.#acks.delete(oldest);
    }
    if (this.#uncovered.size + this.#repeats.size < REMEMBERED_MAX) this.#uncovered.add(key);
    if (!isRepeat) this.#subscription.onEvent?.(event, json);
  }

  /** Handles a protocol frame. @param {Message} frame @param {WebSocket} socket */
  #handle(frame, socket) {
    const { type, id, reason, code } = frame;
    if (type === "hello" && !frame.capabilities?.experimental?.cursor) this.#fail("the relay does not support cursors");
    else if (type === "subscribed" && id === SUBSCRIPTION_ID) {
      this.#socket = socket;
      this.#report({ state: "replaying" });
    } else if (type === "cursor") {
      this.#uncovered.clear();
      // A connection that advances the cursor works, even if it breaks before the replay ends.
      if (frame.live || frame.cursor !== this.cursor) this.#failures = 0;
      this.cursor = frame.cursor;
      if (!frame.live) return;
      this.#repeats.clear();
      this.#report({ state: "live" });
    } else if (type === "gap") this.#subscription.onGap?.({ reason });
    else if (type === "dropped") this.#subscription.onGap?.({ reason: type, count: frame.count });
    else if (type === "closing") this.#retry(reason, frame.retry_ms);
    else if (type === "error" && id === SUBSCRIPTION_ID) {
      // The relay would refuse the same filter or cursor again.
      if (code === "invalid-filter") this.#fail(frame.detail ?? code);
      else this.#retry(frame.detail ?? code);
    }
  }

  /** @param {string} reason @param {number} [minimumMs] The delay that the relay asked for. */
  #retry(reason, minimumMs = 0) {
    const signal = this.#restart();
    const backoff = Math.min(RETRY_MIN_MS * 2 ** this.#failures++, RETRY_MAX_MS);
    // The random part keeps the clients of a restarted relay from all returning at once.
    const timer = setTimeout(() => this.#open(), Math.max(minimumMs, backoff * (1 - Math.random() / 2)));
    signal.addEventListener("abort", () => clearTimeout(timer));
    globalThis.addEventListener?.("online", () => this.#open(), { signal });
    this.#report({ state: "reconnecting", reason });
  }

  /** @param {string} reason */
  #fail(reason) {
    this.#restart();
    this.#report({ state: "failed", reason });
  }

  /** @param {Status} status */
  #report(status) {
    this.status = status;
    this.#subscription.onStatus?.(status);
  }

  /** Waits for a connection. Returns whether there is one before the deadline. @param {number} deadline */
  async #connected(deadline) {
    while (!this.#socket && !["closed", "failed"].includes(this.status.state) && performance.now() < deadline)
      await this.#next(({ type }) => type === "subscribed", deadline);
    return !!this.#socket && performance.now() < deadline;
  }

  /** @param {object} message @param {(message: Message) => boolean} isReply @param {number} deadline */
  #request(message, isReply, deadline) {
    this.#socket?.send(JSON.stringify(message));
    return this.#next(isReply, deadline);
  }

  /**
   * Resolves with the next matching message on this or a later connection, or with `undefined` at the deadline.
   * @param {(message: Message) => boolean} matches
   * @param {number} deadline
   * @returns {Promise<Message | undefined>}
   */
  #next(matches, deadline) {
    return new Promise((resolve) => {
      const finish = (/** @type {Message | undefined} */ message) => {
        clearTimeout(timer);
        this.#listeners.delete(listener);
        resolve(message);
      };
      const listener = (/** @type {Message} */ message) => matches(message) && finish(message);
      const timer = setTimeout(finish, deadline - performance.now());
      this.#listeners.add(listener);
    });
  }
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
