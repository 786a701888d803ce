// @ts-check
// Ends the page together with its user's sign-in. Both pages use this file.
//
// A document serves one user. When their sign-in ends, the page loads again, which discards all that it has read.
import { storageKey } from "./location.js";

/** The questions that the user has hidden in this browser. */
export const DISMISSED_KEY = storageKey("dismissed");
/** The sessions whose agent this tab has seen connected. */
export const CLAIMS_KEY = storageKey("claims");
/** Whether this document replaces one whose token the relay stopped accepting. */
export const hasTokenLapsed = !!history.state?.hasTokenLapsed;
if (hasTokenLapsed) history.replaceState({}, "");

const lifetime = new AbortController();
/** Aborts when the page must stop showing, sending and storing anything. Loading its successor can take long. */
export const pageEnd = lifetime.signal;
/** The user whom the relay first admitted. @type {string | undefined} */
let firstUser;

function endPage() {
  document.body.hidden = true;
  lifetime.abort();
}

/** Replaces the page with one that knows nothing of its user. */
export function endSignIn(hasTokenLapsed = false) {
  if (pageEnd.aborted) return;
  endPage();
  try {
    localStorage.removeItem(DISMISSED_KEY);
    sessionStorage.removeItem(CLAIMS_KEY);
  } catch {
    // The browser blocks storage, so nothing is stored.
  }
  // The part after `#` names the user's session and filter.
  history.replaceState({ hasTokenLapsed }, "", location.pathname + location.search);
  location.reload();
}

/** Ends the sign-in unless the relay still sees the page's first user. @param {string | null} user From `admittedUser`. */
export function confirmUser(user) {
  if (firstUser === undefined) firstUser = user ?? undefined;
  else if (user !== firstUser) endSignIn(user === null);
}

/** Returns whether the user has a scoped token, by which the relay tells them from others. */
export const isUserNamed = () => !!firstUser;

// The back/forward cache would restore the page with its token and its data, although the user may have signed out since.
window.addEventListener("pagehide", endPage);
window.addEventListener("pageshow", ({ persisted }) => persisted && location.reload());
