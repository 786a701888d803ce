// @ts-check
// Opens one WebSocket after another, with growing delays. The client and a turn's link share it.
import { LinkMonitor } from "./link-monitor.js";
import { retryDelay } from "./timing.js";
/** @import { Connector } from "./connector.js" */

/**
 * @typedef {object} AttemptHandlers
 * @property {(socket: WebSocket, monitor: LinkMonitor, signal: AbortSignal, token: string) => void} onSocket Uses the socket until `signal` aborts, and then closes it.
 * @property {(reason: string, monitor: LinkMonitor) => void} onFailure No socket could be created, or the reason is "timeout".
 * @property {() => void} [onBehind]
 */

/** The abort reason of a connection on which no reply can be expected. */
export const CONNECTION_FAILED = "connection-failed";

/** Has at most one connection or delay at a time. */
export class Reconnector {
  #connector;
  #maxDoublings;
  #failures = 0;
  #current = new AbortController();

  /** @param {Connector} connector @param {number} [maxDoublings] How often the delay may double. */
  constructor(connector, maxDoublings = Infinity) {
    this.#connector = connector;
    this.#maxDoublings = maxDoublings;
  }

  /** Replaces the current connection or delay with a new connection. @param {AttemptHandlers} handlers */
  open({ onSocket, onFailure, onBehind = () => {} }) {
    this.stop();
    const { signal } = this.#current;
    // After a sleep or a change of network, a dead connection may never report its end.
    const monitor = new LinkMonitor(signal, { onBehind, onTimeout: () => onFailure("timeout", monitor) });
    this.#connector
      .openSocket(signal, monitor, (socket, token) => onSocket(socket, monitor, signal, token))
      .catch((error) => signal.aborted || onFailure(String(error), monitor));
  }

  /**
   * Replaces the current connection with a delay, and then calls `reopen`. Returns a signal that aborts when the delay
   * is replaced in turn.
   * @param {() => void} reopen @param {number} minimumMs The delay that the relay asked for.
   */
  retry(reopen, minimumMs) {
    this.stop(CONNECTION_FAILED);
    const { signal } = this.#current;
    const timer = setTimeout(reopen, Math.max(minimumMs, retryDelay(Math.min(this.#failures++, this.#maxDoublings))));
    signal.addEventListener("abort", () => clearTimeout(timer));
    return signal;
  }

  /** Makes the next delay the shortest. */
  resetDelay() {
    this.#failures = 0;
  }

  /** Ends the current connection or delay. @param {typeof CONNECTION_FAILED} [reason] */
  stop(reason) {
    this.#current.abort(reason);
    this.#current = new AbortController();
  }
}
