// @ts-check
// Keeps what the page shows in its address and in the browser's history. No request carries the part after `#`.
//
// The page gives each of its entries a state. An entry without one comes from a link.

/** The parameters that take effect only when the page loads. */
const LOAD_PARAMETERS = ["filter", "until"];

/** @param {string} url */
export const parametersOf = (url) => new URLSearchParams(new URL(url).hash.slice(1));

/** Rewrites the current entry. @param {URLSearchParams} parameters */
export function replaceAddress(parameters) {
  history.replaceState(history.state ?? {}, "", `#${parameters}`);
}

/** Adds the entry for a session that is about to open, so that one press of Back leads to the list. */
export function addSessionEntry() {
  if (history.state?.followsList) return;

  const list = parametersOf(location.href);
  list.delete("session");
  list.delete("question");
  replaceAddress(list);
  history.pushState({ followsList: true }, "");
}

/** Adds the entry for the list, before a session closes. */
export function addListEntry() {
  history.pushState({}, "");
}

/** Follows Back, Forward and pasted links. @param {(parameters: URLSearchParams) => void} onSelection */
export function followAddress(onSelection) {
  window.onhashchange = ({ oldURL }) => {
    const [before, now] = [oldURL, location.href].map(parametersOf);
    const isSelection = history.state && LOAD_PARAMETERS.every((name) => before.get(name) === now.get(name));

    // An address that differs only after the # does not load the page by itself.
    if (isSelection) onSelection(now);
    else location.reload();
  };
}
