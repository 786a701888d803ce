// @ts-check
// Names and identifiers for what the client sends and receives.
/** @import { RelayEvent } from "./types.js" */

export const ACK_TYPES = ["control.accepted", "control.rejected"];
export const SUBSCRIPTION_ID = "events";

/** Returns a random id. `crypto.randomUUID` is missing on pages served over plain HTTP. */
export function randomId() {
  return Array.from(crypto.getRandomValues(new Uint8Array(16)), (byte) => byte.toString(16).padStart(2, "0")).join("");
}

/** @param {RelayEvent} event */
export function eventKey({ session, source, id }) {
  return JSON.stringify([session, source, id]);
}

/** Copies a value as the relay would receive it, so that the caller's later changes have no effect. @template T @param {T} value @returns {T} */
export function jsonCopy(value) {
  const { rawJSON } = /** @type {{rawJSON?: (text: string) => object}} */ (JSON);
  /** Keeps the digits of a number from `JSON.rawJSON`. @param {string} _ @param {unknown} parsed @param {{source?: string}} [context] */
  const revive = (_, parsed, { source } = {}) =>
    (typeof parsed === "number" && source && source !== String(parsed) && rawJSON?.(source)) || parsed;
  return value && JSON.parse(JSON.stringify(value), revive);
}
