// @ts-check
// Finds the relay's routes from the page's address. Both pages use this file.
//
// An address without a final slash is either a prefix, such as `/relay`, or a file's name, such as `/relay/watch.html`.
import { admittedUser, probeRelay } from "./answers.js";

const PAGE_ADDRESS = location.href.replace(/[?#].*/, "");
/** The root of the relay's routes if the page's address is a prefix, and if it is a file's name. */
export const PREFIX_ROOT = PAGE_ADDRESS.replace(/\/?$/, "/");
export const FILE_ROOT = new URL(".", PAGE_ADDRESS).href;

/** @param {string} root */
const hasRelay = (root) => admittedUser(root, {}).then(() => true, () => false);

/** Returns the root of the relay's routes, with a final slash. @param {string} fallback Applies if no relay answers. */
export async function locateRelay(fallback) {
  if (PAGE_ADDRESS === PREFIX_ROOT || (await hasRelay(PREFIX_ROOT))) return PREFIX_ROOT;
  if (fallback === FILE_ROOT || !(await hasRelay(FILE_ROOT))) return fallback;

  // If the page itself is unavailable now, its relay is down, and the one that has answered is another.
  const page = await probeRelay(PAGE_ADDRESS, { accept: "text/html" }).catch(() => undefined);
  if (!page?.ok || page.redirected) return fallback;

  // The first probe may have met the end of an outage.
  return (await hasRelay(PREFIX_ROOT)) ? PREFIX_ROOT : FILE_ROOT;
}

/**
 * Returns the key of an item in the browser's storage. It includes the path, because a proxy can serve several relays
 * from one origin. `/relay` and `/relay/` share their items.
 * @param {string} name
 */
export function storageKey(name) {
  const literal = `aep-relay ${name} ${location.pathname}`;
  if (literal.endsWith("/")) return literal;

  const key = `${literal}/`;
  try {
    // Earlier releases did not add the slash.
    for (const storage of [sessionStorage, localStorage]) {
      const item = storage.getItem(literal);
      if (item !== null) storage.setItem(key, item);
      storage.removeItem(literal);
    }
  } catch {
    // The browser blocks storage.
  }
  return key;
}
