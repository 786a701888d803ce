// @ts-check
// A turn's WebSocket. It sends events in order, and again after a reconnect until the relay has confirmed them.
import { Reconnector } from "../client/reconnector.js";
/** @import { LinkMonitor } from "../client/link-monitor.js" */

/**
 * @typedef {import("../client/types.js").RelayEvent} RelayEvent
 * @typedef {Record<string, any>} Frame
 * @typedef {{id: string, type: string, session?: string, json: string, bytes: number, serial: number, isRefused?: true}} Entry
 *
 * @typedef {object} LinkOptions
 * @property {Frame} hello
 * @property {Frame & {cursor: string}} subscription
 * @property {number} retainBytes How much of the confirmed events is kept for a relay that restarts without them.
 * @property {number} timeoutMs The link fails if events wait this long without a confirmation.
 * @property {(event: RelayEvent) => void} onEvent
 * @property {(error: Error, session: string | undefined) => void} onRefusal
 * @property {(error: Error) => void} onFailure The link has closed.
 */

/** Milliseconds for which an event may wait for the ping that confirms it. */
const CONFIRM_DELAY_MS = 250;
/** The reconnection delay stops doubling early, because a turn fails if its events wait too long. */
const RETRY_DOUBLINGS = 3;
/** Milliseconds without a confirmation after which the link counts as interrupted. */
const INTERRUPTION_MS = 2000;
const CLOSE_TOO_LARGE = 1009;
const encoder = new TextEncoder();

/** @internal */
export class Link {
  /** The size of the unconfirmed events, by session. @type {Map<string | undefined, number>} */
  #queuedBytes = new Map();
  /** Why the latest connection ended. */
  lastProblem = "no response";
  #reconnector;
  #options;
  #cursor;
  /** @type {Entry[]} */
  #unconfirmed = [];
  /** @type {Entry[]} */
  #retained = [];
  #retainedBytes = 0;
  /** The first event, which claims the session. @type {Entry | undefined} */
  #claim;
  /** Set while events can be sent. @type {WebSocket | undefined} */
  #socket;
  /** Counts the events sent. A ping carries its negative, because the monitor's own pings count from 1. */
  #serial = 0;
  #pingedSerial = 0;
  #hasSent = false;
  #isClosed = false;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #confirmTimer;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #failureTimer;
  /** When `#failureTimer` was started. */
  #unconfirmedSince = 0;
  /** The callers of `flush`. @type {(() => void)[]} */
  #waiting = [];

  /** @param {import("../client/connector.js").Connector} connector @param {LinkOptions} options */
  constructor(connector, options) {
    this.#reconnector = new Reconnector(connector, RETRY_DOUBLINGS);
    this.#options = options;
    this.#cursor = options.subscription.cursor;
    this.#open();
  }

  /** Returns the size of a session's unconfirmed events. @param {string} session */
  queuedBytes(session) {
    return this.#queuedBytes.get(session) ?? 0;
  }

  /** Whether the link is reconnecting, or the relay is late with a confirmation. */
  get isInterrupted() {
    const isLate = this.#unconfirmed.length > 0 && performance.now() - this.#unconfirmedSince > INTERRUPTION_MS;
    return !this.#isClosed && (!this.#socket || isLate);
  }

  /** Queues an event. Throws if it is not JSON. @param {RelayEvent} event */
  send(event) {
    if (this.#isClosed) return;
    const json = JSON.stringify(event);
    const entry = {
      id: event.id,
      type: event.type,
      session: event.session,
      json,
      bytes: encoder.encode(json).length,
      serial: Infinity,
    };
    this.#claim ??= entry;
    this.#unconfirmed.push(entry);
    this.#count(entry, 1);
    this.#transmit(entry);
    this.#confirmTimer ??= setTimeout(() => this.#ping(), CONFIRM_DELAY_MS);
    this.#failureTimer ??= this.#startFailureTimer();
  }

  /** Resolves once every event is confirmed or refused, or the link has closed. @returns {Promise<void>} */
  async flush() {
    if (this.#isClosed || !this.#unconfirmed.length) return;
    this.#ping();
    await new Promise((resolve) => this.#waiting.push(() => resolve(undefined)));
  }

  close() {
    this.#isClosed = true;
    this.#socket = undefined;
    this.#reconnector.stop();
    clearTimeout(this.#confirmTimer);
    clearTimeout(this.#failureTimer);
    this.#unconfirmed = [];
    this.#retained = [];
    for (const resolve of this.#waiting.splice(0)) resolve();
  }

  /** @param {Entry} entry @param {1 | -1} sign */
  #count({ session, bytes }, sign) {
    this.#queuedBytes.set(session, (this.#queuedBytes.get(session) ?? 0) + sign * bytes);
  }

  /** @param {Entry} entry */
  #transmit(entry) {
    if (!this.#socket) return;
    entry.serial = ++this.#serial;
    if (!entry.isRefused) this.#socket.send(entry.json);
  }

  #ping() {
    clearTimeout(this.#confirmTimer);
    this.#confirmTimer = undefined;
    if (!this.#socket || this.#pingedSerial === this.#serial) return;
    this.#pingedSerial = this.#serial;
    this.#socket.send(JSON.stringify({ type: "ping", t: -this.#serial }));
  }

  /** @param {number} serial */
  #confirm(serial) {
    const firstLater = this.#unconfirmed.findIndex((entry) => entry.serial > serial);
    for (const entry of this.#unconfirmed.splice(0, firstLater < 0 ? Infinity : firstLater)) {
      this.#count(entry, -1);
      // The claim's session has the messages, which matter more than a complete live view.
      if (
        entry.isRefused ||
        (entry.session !== this.#claim?.session && this.#retainedBytes > this.#options.retainBytes)
      )
        continue;
      if (this.#retainedBytes > 2 * this.#options.retainBytes) continue;
      this.#retained.push(entry);
      this.#retainedBytes += entry.bytes;
    }
    this.#reconnector.resetDelay();
    clearTimeout(this.#failureTimer);
    this.#failureTimer = this.#unconfirmed.length ? this.#startFailureTimer() : undefined;
    if (!this.#unconfirmed.length) for (const resolve of this.#waiting.splice(0)) resolve();
    else if (this.#waiting.length) this.#ping();
  }

  #startFailureTimer() {
    const { timeoutMs } = this.#options;
    this.#unconfirmedSince = performance.now();
    return setTimeout(
      () => this.#fail(`the relay has confirmed no event for ${timeoutMs} ms (${this.lastProblem})`),
      timeoutMs,
    );
  }

  /** @param {string} reason */
  #fail(reason) {
    this.close();
    this.#options.onFailure(new Error(reason));
  }

  /** @param {Entry | undefined} entry @param {string} reason */
  #refuse(entry, reason) {
    if (entry) entry.isRefused = true;
    this.#options.onRefusal(new Error(`the relay refused ${entry?.type ?? "an event"}: ${reason}`), entry?.session);
  }

  /** @param {string} reason @param {number} [minimumMs] The delay that the relay asked for. */
  #retry(reason, minimumMs = 0) {
    if (this.#isClosed) return;
    this.lastProblem = reason;
    this.#socket = undefined;
    this.#reconnector.retry(() => this.#open(), minimumMs);
  }

  #open() {
    this.#reconnector.open({
      onSocket: (socket, monitor, signal) => this.#use(socket, monitor, signal),
      onFailure: (reason) => this.#retry(reason),
    });
  }

  /** @param {WebSocket} socket @param {LinkMonitor} monitor @param {AbortSignal} signal */
  #use(socket, monitor, signal) {
    signal.addEventListener("abort", () => socket.close());
    socket.onopen = () => {
      monitor.socket = socket;
      socket.send(JSON.stringify(this.#options.hello));
      socket.send(JSON.stringify({ ...this.#options.subscription, cursor: this.#cursor }));
      // After a reconnect, the subscription must first show whether the relay has kept the confirmed events.
      if (!this.#hasSent) this.#beginSending(socket);
    };
    socket.onmessage = ({ data }) => {
      if (signal.aborted) return;
      monitor.progress();
      this.#handle(JSON.parse(data), socket, monitor);
    };
    socket.onclose = ({ code, reason }) => {
      if (signal.aborted) return;
      if (code === CLOSE_TOO_LARGE) this.#refuseLargest();
      this.#retry(reason || (monitor.socket ? "connection-lost" : "cannot-connect"));
    };
    // Node.js 22 reports a failed connection only here, and `ws` throws an error that has no handler.
    socket.onerror = () => signal.aborted || monitor.socket || this.#retry("cannot-connect");
  }

  /** @param {WebSocket} socket */
  #beginSending(socket) {
    this.#socket = socket;
    this.#hasSent = true;
    // A repeated event renews the claim, and is not stored again.
    if (this.#claim && this.#unconfirmed[0] !== this.#claim && !this.#claim.isRefused) socket.send(this.#claim.json);
    for (const entry of this.#unconfirmed) this.#transmit(entry);
    if (this.#unconfirmed.length) this.#ping();
  }

  /** The relay does not say which event was too large, but the largest one is. */
  #refuseLargest() {
    const sent = this.#unconfirmed.filter(({ serial, isRefused }) => serial !== Infinity && !isRefused);
    if (sent.length)
      this.#refuse(
        sent.reduce((a, b) => (b.bytes > a.bytes ? b : a)),
        "it exceeds AEP_MAX_BODY",
      );
  }

  /** @param {Frame} frame @param {WebSocket} socket @param {LinkMonitor} monitor */
  #handle(frame, socket, monitor) {
    const { type, reason } = frame;
    if (type.includes(".")) this.#options.onEvent(/** @type {RelayEvent} */ (frame));
    else if (type === "pong" && frame.t < 0) this.#confirm(-frame.t);
    else if (type === "pong") monitor.pong(frame.t);
    else if (type === "closing")
      this.#retry(frame.cell ? `${reason}: the cell ${frame.cell} owns the session` : reason, frame.retry_ms);
    else if (type === "error") this.#handleError(frame);
    else if (type === "gap" && reason === "unknown-cursor" && !this.#socket) this.#requeueRetained();
    else if (type === "cursor") {
      // Until the events are queued again, the old cursor must bring the gap again.
      if (frame.live || this.#socket) this.#cursor = frame.cursor;
      if (frame.live && !this.#socket) this.#beginSending(socket);
    }
  }

  /** @param {Frame} frame */
  #handleError({ id, cause, code, detail }) {
    const reason = detail ? `${code}: ${detail}` : code;
    if (cause !== undefined && cause !== null)
      this.#refuse(
        [...this.#unconfirmed, this.#claim].find((entry) => entry?.id === cause),
        reason,
      );
    else if (code === "limit-exceeded") this.#retry(reason);
    else if (id === this.#options.subscription.id)
      this.#fail(`the token must be allowed to read run.started: ${reason}`);
    else this.#refuse(undefined, reason);
  }

  #requeueRetained() {
    for (const entry of this.#retained) this.#count(entry, 1);
    this.#unconfirmed = [...this.#retained, ...this.#unconfirmed];
    this.#retained = [];
    this.#retainedBytes = 0;
    if (this.#unconfirmed.length) this.#failureTimer ??= this.#startFailureTimer();
  }
}
