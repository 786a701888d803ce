// @ts-check
// Checks the bearer token and keeps it in `sessionStorage`, so that it survives a reload. If the user asks for it, the
// token is also kept in `localStorage`, for the new tab that a link opens. Both pages use this file.
import { admittedUser, tokenHeader } from "./answers.js";
import { storageKey } from "./location.js";
import { CLAIMS_KEY, confirmUser, endSignIn, pageEnd } from "./user.js";

const TOKEN_KEY = storageKey("token");
/** `localStorage` has the time of the latest sign-out in any tab, and `sessionStorage` the latest that this tab knows. */
const SIGN_OUT_KEY = storageKey("sign-out");
/** The result of the latest `signIn`. @type {string | null} */
let latestToken = null;

export const admittedToken = () => latestToken;

export function savedToken() {
  try {
    return sessionStorage.getItem(TOKEN_KEY) ?? localStorage.getItem(TOKEN_KEY) ?? "";
  } catch {
    return "";
  }
}

/** Saves the token, or removes the saved one if `token` is empty. @param {string} token */
function saveToken(token) {
  if (token && pageEnd.aborted) return;
  try {
    if (token) sessionStorage.setItem(TOKEN_KEY, token);
    else sessionStorage.removeItem(TOKEN_KEY);
  } catch {
    // The browser blocks storage. The page still works, and asks again after a reload.
  }
}

/** Keeps the token for other tabs, or removes the kept one if `token` is empty. @param {string} token */
export function rememberToken(token) {
  if (token && pageEnd.aborted) return;
  try {
    if (token) localStorage.setItem(TOKEN_KEY, token);
    else localStorage.removeItem(TOKEN_KEY);
  } catch {
    // The browser blocks storage, so a new tab asks again.
  }
}

/**
 * Returns the token to use: "" if the server requires none, and `null` if it rejects `candidate`. Throws if the server
 * is unreachable. Ends the page if it has been signed in, and the server now sees another user or none.
 * @param {string} root @param {string} candidate
 */
export async function signIn(root, candidate) {
  const fitsHeader = /^[ -\xff]+$/.test(candidate);
  const withoutToken = await admittedUser(root, {});
  const user = withoutToken ?? (fitsHeader ? await admittedUser(root, tokenHeader(candidate)) : null);
  const token = user === null ? null : withoutToken === null ? candidate : "";
  latestToken = token;
  saveToken(token ?? "");
  // With the tab's own copy gone, this is the token that a new tab would try.
  if (token === null && candidate === savedToken()) rememberToken("");
  confirmUser(user);
  return token;
}

function signOutThisTab() {
  saveToken("");
  rememberToken("");
  endSignIn();
}

export function signOut() {
  try {
    localStorage.setItem(SIGN_OUT_KEY, String(Date.now()));
  } catch {
    // The browser blocks storage, so only this tab signs out.
  }
  signOutThisTab();
}

/** Removes the tab's token and session names if the user has signed out while this tab was closed or showed another page. */
function followMissedSignOut() {
  try {
    const latest = localStorage.getItem(SIGN_OUT_KEY);
    if (latest === null || latest === sessionStorage.getItem(SIGN_OUT_KEY)) return;

    for (const key of [TOKEN_KEY, CLAIMS_KEY]) sessionStorage.removeItem(key);
    sessionStorage.setItem(SIGN_OUT_KEY, latest);
  } catch {
    // The browser blocks storage, so no token is saved.
  }
}

followMissedSignOut();
window.addEventListener("storage", ({ key, newValue }) => key === SIGN_OUT_KEY && newValue && !pageEnd.aborted && signOutThisTab());
