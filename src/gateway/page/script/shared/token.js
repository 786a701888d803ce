// @ts-check
// Checks the bearer token and keeps it in `sessionStorage`, so that it survives a reload. If the user asks for it, the
// token is also kept in `localStorage`, for the new tab that a link opens. Both pages use this file.
import { isAdmitted, tokenHeader } from "./answers.js";
import { storageKey } from "./location.js";

const TOKEN_KEY = storageKey("token");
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
 * @param {string} root @param {string} candidate
 */
export async function signIn(root, candidate) {
  const fitsHeader = /^[ -\xff]+$/.test(candidate);
  let token = null;
  if (await isAdmitted(root, {})) token = "";
  else if (fitsHeader && (await isAdmitted(root, tokenHeader(candidate)))) token = candidate;
  latestToken = token;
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
