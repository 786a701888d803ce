// @ts-check
// Waits for a relay that cannot be reached.
import { RelayError } from "../client/relay-error.js";
import { pause, retryDelay } from "../client/timing.js";

/** Milliseconds for which "wrong-cell" is retried. A proxy and its relays do not reload their cell map at the same moment. */
const WRONG_CELL_MS = 60_000;

/** @internal Returns whether a request that has got this HTTP status may succeed later. @param {number} status */
export function isPassingStatus(status) {
  return status === 408 || status === 429 || (status >= 500 && status !== 501);
}

/**
 * Returns whether an error is that of a request to a server that is down or busy. A `token` function may throw it too.
 * @internal
 * @param {any} error
 */
export function isOutage(error) {
  if (typeof error?.status === "number") return isPassingStatus(error.status);
  // `fetch` throws these without a response.
  return ["TypeError", "AbortError", "TimeoutError"].includes(error?.name);
}

/** Returns true for every error but the relay's final refusal. @param {unknown} error */
function isNoRefusal(error) {
  return !(error instanceof RelayError) || isPassingStatus(error.status);
}

/**
 * Repeats a request while it fails with an error that `mayPass`, until `signal` aborts. The wrong cell may pass too, but only for a time.
 * @internal
 * @template T @param {() => Promise<T>} request @param {AbortSignal} signal @param {(error: unknown) => boolean} [mayPass]
 */
export async function withRetries(request, signal, mayPass = isNoRefusal) {
  /** @type {number | undefined} */
  let wrongCellSince;
  for (let failures = 0; ; failures++) {
    try {
      return await request();
    } catch (error) {
      const isWrongCell = error instanceof RelayError && error.code === "wrong-cell";
      wrongCellSince = isWrongCell ? (wrongCellSince ?? performance.now()) : undefined;
      const isFinal =
        wrongCellSince === undefined ? !mayPass(error) : performance.now() - wrongCellSince > WRONG_CELL_MS;
      if (isFinal) throw error;
      await pause(retryDelay(Math.min(failures, 2)), signal);
      if (signal.aborted) throw new Error(`cannot reach the relay: ${error}`, { cause: error });
    }
  }
}
