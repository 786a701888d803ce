// @ts-check
// Makes HTTP requests that survive a stalled connection, and tells the relay's responses from a proxy's.
import { RelayError } from "./relay-error.js";
import { abortable, delayUntil, pause, retryDelay } from "./timing.js";
/** @import { Message } from "./types.js" */

/** An HTTP request is abandoned if no byte arrives for this many milliseconds. */
export const STALL_MS = 10_000;
/** The HTTP/1.1 connections that a browser keeps for one host, and the milliseconds in which each must answer a probe. */
const POOLED_CONNECTIONS = 6;
const PROBE_MS = 2000;

/**
 * Returns a response's body as text and parsed. Throws if the request was refused, or the success is not the relay's.
 * @param {Response} response @param {(json: Message, text: string) => boolean} isExpected
 * @returns {Promise<{body: string, page: any}>}
 */
export async function acceptedBodyOf(response, isExpected) {
  if (!response.ok) throw new RelayError(response.status, (await response.json().catch(() => null)) ?? {});

  const body = await response.text();
  const page = objectOf(body);
  if (!isExpected(page, body)) throw new RelayError(response.status, {});
  return { body, page };
}

/** Returns whether a response is a challenge of AWS WAF or an HTML page. @param {Response} response @param {string} body */
export function isChallengeOrPage({ headers }, body) {
  const isLabelledHtml = /^text\/html/i.test(headers.get("content-type") ?? "");
  return headers.has("x-amzn-waf-action") || (isLabelledHtml ? !/^\s*\{/.test(body) : /^\s*</.test(body));
}

/** Parses JSON. Returns an empty object if the text is not JSON. @param {string} text @returns {Message} */
export function objectOf(text) {
  try {
    return Object(JSON.parse(text));
  } catch {
    return {};
  }
}

/** @param {string} token @returns {Record<string, string>} */
export function authorization(token) {
  return token ? { authorization: `Bearer ${token}` } : {};
}

/**
 * Makes a request, and passes on its body as it arrives. Resolves with `undefined` if no byte arrives for `stallMs`.
 * @param {URL} url @param {RequestInit} init @param {number} stallMs
 * @param {(bytes: Uint8Array<ArrayBuffer>, response: Response) => void} onBytes
 */
export async function fetchChunks(url, init, stallMs, onBytes) {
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
export async function closeDeadConnections(relay) {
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
 * Makes a `GET` request like `fetchWhole`, and repeats it after `Retry-After` while the relay's rate limit refuses it.
 * @param {URL} url @param {() => string | Promise<string>} getToken @param {AbortSignal} [signal]
 */
export async function fetchWithinRate(url, getToken, signal) {
  for (let refusals = 0; ; refusals++) {
    const response = await fetchWhole(url, { signal, headers: authorization(await abortable(getToken(), signal)) });
    if (response.status !== 429 || objectOf(await response.clone().text()).error !== "limit-exceeded") return response;

    // Clients that share a limit get the same `Retry-After`. The random delay keeps them from returning at once.
    const delayMs = 1000 * (Number(response.headers.get("retry-after")) || 0) + retryDelay(refusals);
    await pause(delayUntil(performance.now() + delayMs), signal);
  }
}
