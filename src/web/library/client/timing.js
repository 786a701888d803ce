// @ts-check
// Computes the delays of timers, and waits.

/** The reconnection delay doubles from the first to the second value, in milliseconds. */
const RETRY_MIN_MS = 250;
const RETRY_MAX_MS = 10_000;

/**
 * Returns the milliseconds before the next attempt.
 * @param {number} failures
 */
export function retryDelay(failures) {
  // The random part keeps the clients of a restarted relay from all returning at once.
  return Math.min(RETRY_MIN_MS * 2 ** failures, RETRY_MAX_MS) * (1 - Math.random() / 2);
}

/** Returns the delay until a value of `performance.now()`, within the range of `setTimeout`. @param {number} time */
export function delayUntil(time) {
  return Math.min(Math.max(time - performance.now(), 0), 2 ** 31 - 1);
}

/** Waits, but not beyond the abort of `signal`. @param {number} delayMs @param {AbortSignal} [signal] @returns {Promise<void>} */
export function pause(delayMs, signal) {
  return new Promise((resolve) => {
    const finish = () => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", finish);
      resolve();
    };
    const timer = setTimeout(finish, signal?.aborted ? 0 : delayMs);
    signal?.addEventListener("abort", finish);
  });
}

/**
 * Waits for a value, but rejects with the reason of `signal` once that aborts. An application's callback may ignore a signal.
 * @template T @param {T | PromiseLike<T>} value @param {AbortSignal} [signal] @returns {Promise<T>}
 */
export function abortable(value, signal) {
  return new Promise((resolve, reject) => {
    const abort = () => reject(signal?.reason);
    if (signal?.aborted) abort();
    signal?.addEventListener("abort", abort);
    Promise.resolve(value)
      .then(resolve, reject)
      .finally(() => signal?.removeEventListener("abort", abort));
  });
}
