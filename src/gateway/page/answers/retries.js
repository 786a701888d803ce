// @ts-check
// Waits for a relay that cannot be reached.
import { RelayError, retryDelay } from "../client.js";

/** @internal Waits, but not beyond the abort of `signal`. @param {number} delayMs @param {AbortSignal} signal @returns {Promise<void>} */
export function pause(delayMs, signal) {
  return new Promise((resolve) => {
    const finish = () => {
      clearTimeout(timer);
      signal.removeEventListener("abort", finish);
      resolve();
    };
    const timer = setTimeout(finish, signal.aborted ? 0 : delayMs);
    signal.addEventListener("abort", finish);
  });
}

/** @internal Returns whether a request that has got this HTTP status may succeed later. @param {number} status */
export function isPassingStatus(status) {
  return status === 408 || status === 429 || (status >= 500 && status !== 501);
}

/**
 * Repeats a request while the relay cannot be reached, until `signal` aborts.
 * @internal
 * @template T @param {() => Promise<T>} request @param {AbortSignal} signal
 */
export async function withRetries(request, signal) {
  for (let failures = 0; ; failures++) {
    try {
      return await request();
    } catch (error) {
      if (error instanceof RelayError && !isPassingStatus(error.status)) throw error;
      await pause(retryDelay(Math.min(failures, 2)), signal);
      if (signal.aborted) throw new Error(`cannot reach the relay: ${error}`, { cause: error });
    }
  }
}
