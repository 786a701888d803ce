// @ts-check
// Decides when a reader stops waiting for an open turn.

/**
 * @typedef {import("./conversation-turn.js").ConversationTurn} ConversationTurn
 * @typedef {{isSettling: boolean, remainingMs: number, running?: {timer: ReturnType<typeof setTimeout>, since: number}}} Countdown
 */

/** Milliseconds for which a turn waits for live events that its end has overtaken, or for its end once a newer turn has begun. */
const SETTLE_MS = 2000;

/** @internal Counts only the time in which the reader is connected. A reconnect continues the count. */
export class TurnTimers {
  /** @type {Map<ConversationTurn, Countdown>} */
  #countdowns = new Map();
  #silenceMs;
  #onExpiry;

  /** @param {number} silenceMs @param {(turn: ConversationTurn) => void} onExpiry */
  constructor(silenceMs, onExpiry) {
    this.#silenceMs = silenceMs;
    this.#onExpiry = onExpiry;
  }

  /** Starts or continues the wait for a turn's next event. @param {ConversationTurn} turn @param {number} silentMs The silence before the wait. */
  awaitSilence(turn, silentMs) {
    const leastMs = Math.min(this.#silenceMs, SETTLE_MS);
    this.#run(turn, false, Math.max(this.#silenceMs - silentMs, leastMs));
  }

  /** Starts or continues the wait for the last events of a turn that is over. @param {ConversationTurn} turn */
  awaitSettling(turn) {
    this.#run(turn, true, SETTLE_MS);
  }

  /** Notes that a turn has a new event. @param {ConversationTurn} turn */
  endSilence(turn) {
    if (!this.#countdowns.get(turn)?.isSettling) this.clear(turn);
  }

  /** @param {ConversationTurn} turn */
  suspend(turn) {
    const countdown = this.#countdowns.get(turn);
    if (!countdown?.running) return;
    clearTimeout(countdown.running.timer);
    countdown.remainingMs -= performance.now() - countdown.running.since;
    countdown.running = undefined;
  }

  /** @param {ConversationTurn} turn */
  clear(turn) {
    this.suspend(turn);
    this.#countdowns.delete(turn);
  }

  /** @param {ConversationTurn} turn @param {boolean} isSettling @param {number} durationMs */
  #run(turn, isSettling, durationMs) {
    let countdown = this.#countdowns.get(turn);
    if (countdown?.isSettling !== isSettling) {
      this.clear(turn);
      countdown = { isSettling, remainingMs: durationMs };
      this.#countdowns.set(turn, countdown);
    }
    countdown.running ??= {
      timer: setTimeout(() => this.#onExpiry(turn), Math.max(countdown.remainingMs, 0)),
      since: performance.now(),
    };
  }
}
