// @ts-check
// Checks the bearer token and keeps it in `sessionStorage`, so that it survives a reload. If the user asks for it, the
// token is also kept in `localStorage`, for the new tab that a link opens. Both pages use this file.

/** Includes the path, because a proxy can serve several relays from one origin. */
const TOKEN_KEY = `aep-relay token ${location.pathname}`;
/** Milliseconds after which the server counts as unreachable. Its response fits in one packet. */
const SIGN_IN_TIMEOUT = 10_000;

export function savedToken() {
  try {
    return sessionStorage.getItem(TOKEN_KEY) ?? localStorage.getItem(TOKEN_KEY) ?? "";
  } catch {
    return "";
  }
}

/** Saves the token, or removes the saved one if `token` is empty. @param {string} token */
function saveToken(token) {
  try {
    if (token) sessionStorage.setItem(TOKEN_KEY, token);
    else sessionStorage.removeItem(TOKEN_KEY);
  } catch {
    // The browser blocks storage. The page still works, and asks again after a reload.
  }
}

/** Keeps the token for other tabs, or removes the kept one if `token` is empty. @param {string} token */
export function rememberToken(token) {
  try {
    if (token) localStorage.setItem(TOKEN_KEY, token);
    else localStorage.removeItem(TOKEN_KEY);
  } catch {
    // The browser blocks storage, so a new tab asks again.
  }
}

/**
 * Returns the token to use: "" if the server requires none, and `null` if it rejects `candidate`. Throws if the server
 * is unreachable.
 * @param {string} candidate
 */
export async function signIn(candidate) {
  // `/healthz` answers every client, but includes the uptime only for an authorized one.
  const isAuthorized = async (/** @type {HeadersInit} */ headers) => {
    const response = await fetch("healthz", { headers, cache: "no-store", signal: AbortSignal.timeout(SIGN_IN_TIMEOUT) });
    if (!response.ok) throw new Error(`HTTP ${response.status}`);
    return "uptime_s" in (await response.json());
  };
  const fitsHeader = /^[ -\xff]+$/.test(candidate);
  let token = null;
  if (await isAuthorized({})) token = "";
  else if (fitsHeader && (await isAuthorized({ authorization: `Bearer ${candidate}` }))) token = candidate;
  saveToken(token ?? "");
  // With the tab's own copy gone, this is the token that a new tab would try.
  if (token === null && candidate === savedToken()) rememberToken("");
  return token;
}

export function signOut() {
  saveToken("");
  rememberToken("");
  location.reload();
}
