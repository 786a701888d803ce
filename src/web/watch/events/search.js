// @ts-check
// Selects among loaded events: by the filter, as the relay would, and by the text in the search box.
import { isObject } from "../../shared/event.js";
import { localTime } from "../../shared/words.js";
/** @import { AepEvent } from "../../shared/event.js" */

const SEVERITIES = ["debug", "info", "notice", "warning", "error", "critical"];

/** Returns whether an event matches a filter that the relay has accepted. @param {Record<string, unknown>} filter @param {AepEvent} event */
export function matchesFilter(filter, { attributes, severity, epoch }) {
  /** @type {Record<string, unknown>} */
  const actual = { capture: "metadata", ...attributes, severity, epoch };
  const rank = (/** @type {unknown} */ name) => SEVERITIES.indexOf(String(name));
  return Object.entries(filter).every(([name, wanted]) => {
    const value = actual[name];
    if (isObject(wanted)) return rank(wanted.gte ?? "debug") <= rank(value) && rank(value) <= rank(wanted.lte ?? "critical");
    const isPrefix = (/** @type {unknown} */ one) =>
      name === "type" && String(one).endsWith("*") && String(value).startsWith(String(one).slice(0, -1));
    return [wanted].flat().some((one) => one === value || isPrefix(one));
  });
}

/** Returns the strings and numbers in a JSON value. @param {unknown} value @returns {string} */
const textOf = (value) =>
  typeof value === "object" ? Object.values(value ?? {}).map(textOf).join("\n") : String(value);

/** A search for texts that contain all of its words, in any case. */
export class Search {
  /** @type {WeakMap<AepEvent, boolean>} */
  results = new WeakMap();

  constructor(text = "") {
    this.words = text.toLowerCase().split(/\s+/).filter(Boolean);
  }

  /** @param {string} text */
  findsText(text) {
    const lower = text.toLowerCase();
    return this.words.every((word) => lower.includes(word));
  }

  /** Searches an event's values, and its time as the page shows it. @param {AepEvent} event */
  finds(event) {
    if (!this.words.length) return true;
    const isFound = this.results.get(event) ?? this.findsText(`${localTime(event.ms)}\n${textOf(event.attributes)}`);
    this.results.set(event, isFound);
    return isFound;
  }
}
