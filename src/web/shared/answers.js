// @ts-check
// Tells the relay's responses from those of proxies, firewalls and login pages. Both pages use this file.

/** Milliseconds after which the relay counts as unreachable. The response to a probe fits in a few packets. */
const PROBE_TIMEOUT = 10_000;
/** The statuses with which a proxy asks for a sign-in. */
const SIGN_IN_STATUSES = [401, 403, 511];
const LOGIN_PAGE = /<form|password|\b(sign|log)[ -]?(in|on)\b/i;

/** A response that did not come from the relay. */
export class ForeignAnswer extends Error {
  /** @param {Response} response @param {string} [body] */
  constructor({ status, ok, type, redirected }, body = "") {
    const isBlocked = type === "opaqueredirect";
    super(`another server answered in place of the relay (${isBlocked ? "a redirect" : `HTTP ${status}`})`);
    /** Whether the response claims success. */
    this.ok = ok;
    this.asksForSignIn = isBlocked || SIGN_IN_STATUSES.includes(status) || (ok && (redirected || LOGIN_PAGE.test(body)));
  }
}

/** @param {string | null} token @returns {Record<string, string>} */
export const tokenHeader = (token) => (token ? { authorization: `Bearer ${token}` } : {});

/** Makes a request like `fetch`, but throws a `ForeignAnswer` for a redirect that the page cannot follow. @param {string} url @param {RequestInit} init */
export async function fetchRelay(url, init) {
  try {
    return await fetch(url, init);
  } catch (error) {
    // A redirect to another origin fails like a refused connection. This request is a GET, so it repeats no action.
    const response = await fetch(url, { headers: init.headers, signal: init.signal, cache: "no-store", redirect: "manual" });
    response.body?.cancel();
    throw response.type === "opaqueredirect" ? new ForeignAnswer(response) : error;
  }
}

/**
 * Returns the JSON of the relay's success or refusal. Throws a `ForeignAnswer` for any other response.
 * @param {Response} response
 * @param {string} [member] A member that the route's success has. Without it, only a refusal is the relay's.
 */
export async function relayJson(response, member) {
  const body = await response.text();
  try {
    const json = JSON.parse(body);
    if (response.ok ? member && member in json : isRelayRefusal(response, json)) return json;
  } catch {
    // The relay sends only JSON objects.
  }
  throw new ForeignAnswer(response, body);
}

/** @param {Response} response @param {Record<string, unknown>} json */
function isRelayRefusal({ status, headers }, { error, errors, needs_restart }) {
  if (status === 401) return error === "unauthorized" && /^Bearer/.test(headers.get("www-authenticate") ?? "");
  if (status === 403) return error === "unauthorized" || error === "forbidden-origin";
  return typeof error === "string" || (status === 409 && !!(errors ?? needs_restart));
}

/** Requests a small response. @param {string} url @param {HeadersInit} headers */
export const probeRelay = (url, headers) => fetchRelay(url, { headers, cache: "no-store", signal: AbortSignal.timeout(PROBE_TIMEOUT) });

/**
 * Returns who a client with these headers is to the relay at `root`: a digest of its principal, "" if it has no scoped
 * token, or `null` if it is not admitted. Throws if no relay answers.
 * @param {string} root @param {HeadersInit} headers
 */
export async function admittedUser(root, headers) {
  const response = await probeRelay(`${root}healthz`, headers);
  // The relay answers every client here, but includes the uptime only for an authorized one.
  if (SIGN_IN_STATUSES.includes(response.status)) throw new ForeignAnswer(response);
  const health = await relayJson(response, "ok");
  if (!response.ok) throw new Error(`HTTP ${response.status}`);
  return "uptime_s" in health ? (response.headers.get("aep-principal-digest") ?? "") : null;
}
