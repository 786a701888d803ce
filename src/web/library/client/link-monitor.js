// @ts-check
// Detects a slow or dead WebSocket.

/** Milliseconds from a pong to the next ping, and between the checks of a connection that has not answered. */
const PING_MS = 3000;
const CHECK_MS = 2000;
/** A connection is behind if a ping or a replay takes this many checks. */
const BEHIND_CHECKS = 2;
/** A connection is replaced after this many checks without progress. The token function gets more time. */
export const SILENT_CHECKS = { open: 5, connecting: 8, token: 22 };

/** Pings over one WebSocket, and reports when it is behind or silent. It counts checks, so a suspended page sees neither. */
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
