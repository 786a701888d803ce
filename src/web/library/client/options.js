// @ts-check
// Checks the options of a call. An option that was ignored could make the call read more than the caller meant.
import { jsonCopy } from "./protocol.js";
/** @import { Selection } from "./types.js" */

const SELECTION_OPTIONS = ["filter", "prefix", "capture"];
const PAGE_OPTIONS = [...SELECTION_OPTIONS, "limit", "before", "since", "until", "signal"];
/** The names of the options that each kind of call takes. */
export const KNOWN_OPTIONS = {
  client: ["url", "token", "agent", "WebSocket"],
  subscription: [...SELECTION_OPTIONS, "cursor", "onEvent", "onGap", "onStatus"],
  page: PAGE_OPTIONS,
  questions: [...PAGE_OPTIONS, "session", "digest"],
  watch: [...SELECTION_OPTIONS, "onChange", "onStatus", "onRead", "onPage", "refreshMs", "follow"],
  viewers: ["signal"],
};

/** Throws if `options` has a member that is not in `known`. @param {object} options @param {string[]} known */
export function requireKnownOptions(options, known) {
  const unknown = Object.keys(options).find((name) => !known.includes(name));
  if (unknown !== undefined)
    throw new TypeError(`\`${unknown}\` is not an option of this call: use ${known.join(", ")}`);
}

/**
 * Checks a call's options, and returns a copy of those that select events.
 * @param {Selection} options @param {string[]} known @returns {Selection}
 */
export function selectionOf(options, known) {
  requireKnownOptions(options, known);
  const { filter, prefix, capture } = options;
  // The relay refuses `null` in a filter.
  for (const name of ["session", "agent"])
    if (name in Object(filter) && filter?.[name] !== null) requireName(name, filter?.[name]);
  // The relay ignores an empty prefix.
  if ("prefix" in options && !(typeof prefix === "string" && prefix))
    throw new TypeError(`\`prefix\` must be a non-empty string, but is ${JSON.stringify(prefix)}`);
  return { filter: jsonCopy(filter), ...(prefix && { prefix }), capture };
}

/** Throws if a value is missing. A request would omit it, and so select everything. @param {string} name @param {unknown} value */
export function requireName(name, value) {
  if (value === undefined || value === null) throw new TypeError(`\`${name}\` must be a name, but is ${value}`);
}

/** Returns a selection as the parameters of a request. @param {Selection} selection */
export function selectionParameters({ filter, prefix, capture }) {
  return { filter: filter && JSON.stringify(filter), prefix, capture };
}

/** Returns whether a relay that obeys the selection's `prefix` cannot have sent this session. @param {Selection} selection @param {unknown} session */
export function isOutsidePrefix({ prefix }, session) {
  return prefix !== undefined && !(typeof session === "string" && session.startsWith(prefix));
}
