// @ts-check
// The constraints of a form's fields: the words that announce them, and why an entry violates them.
import { asCount } from "../../shared/event.js";
import { count } from "../../shared/words.js";
import { exactNumber, exactText, isLess, numberJson } from "./numbers.js";

/** @typedef {Record<string, unknown>} FieldSpec */

/** The members of a field that constrain its value. The protocol defines `min` and `max`, and a hook adds the others. */
export const CONSTRAINT_MEMBERS = ["min", "max", "integer", "min_length", "max_length", "min_items", "max_items", "single_line"];

/** Returns whether a text is a date that the calendar has. @param {string} text */
const isDate = (text) => /^\d{4}-\d\d-\d\d$/.test(text) && !!new Date(text).toJSON()?.startsWith(text);
const CLOCK_AND_ZONE = /^T([01]\d|2[0-3]):[0-5]\d:([0-5]\d|60)(\.\d+)?(Z|[+-]([01]\d|2[0-3]):[0-5]\d)$/i;

/** The formats of MCP's text fields. @type {Map<unknown, {name: string, accepts: (text: string) => boolean}>} */
export const FORMATS = new Map([
  ["email", { name: "an email address", accepts: (text) => /^[^\s@]+@[^\s@]+$/.test(text) }],
  ["uri", { name: "a URI such as https://example.com", accepts: (text) => /^[a-z][a-z\d+.-]*:\S+$/i.test(text) }],
  ["date", { name: "a date such as 2030-12-31", accepts: isDate }],
  ["date-time", { name: "a time such as 2030-12-31T17:00:00Z", accepts: (text) => isDate(text.slice(0, 10)) && CLOCK_AND_ZONE.test(text.slice(10)) }],
]);

/** Returns whether a line break would probably make a field's text invalid. @param {FieldSpec} spec */
export const isSingleLine = ({ single_line, pattern, format }) => single_line === true || !!pattern || FORMATS.has(format);

/** Words a range. @param {string | undefined} min @param {string | undefined} max */
const rangeWords = (min, max) => [min && `at least ${min}`, max && `at most ${max}`].filter(Boolean).join(", ");

/** Words the allowed number of characters or choices. @param {unknown} min @param {unknown} max @param {string} unit */
function sizeWords(min, max, unit) {
  const [least, most] = [min, max].map((limit) => (asCount(limit) === undefined ? undefined : count(limit, unit)));
  return least && least === most ? least : rangeWords(least, most);
}

/** @param {number} size @param {unknown} min @param {unknown} max */
const isOutside = (size, min, max) => size < (asCount(min) ?? 0) || size > (asCount(max) ?? Infinity);

/** Lists a field's constraints in words. @param {FieldSpec} spec */
export function constraintWords(spec) {
  return [
    spec.required === true && "required",
    spec.type === "number" && (spec.integer === true ? "a whole number" : "a number"),
    FORMATS.get(spec.format)?.name,
    rangeWords(exactText(spec.min), exactText(spec.max)),
    sizeWords(spec.min_length, spec.max_length, "character"),
    sizeWords(spec.min_items, spec.max_items, "choice"),
  ].filter(Boolean).join(", ");
}

/** Returns why a number field cannot send this text, or "". @param {FieldSpec} spec @param {string} text */
export function numberProblem(spec, text) {
  const json = numberJson(text);
  if (spec.integer === true && !/^-?\d+$/.test(json ?? "")) return "Enter a whole number, such as 1500.";
  if (!json) return "Enter a number, such as 1500 or 2.5.";

  const [min, max] = [spec.min, spec.max].map(exactText);
  if (min && isLess(json, min)) return `Enter at least ${min}.`;
  if (max && isLess(max, json)) return `Enter at most ${max}.`;
  return exactNumber(json) === undefined ? "This browser would round this number. Answer in the agent or with aep-relay send." : "";
}

/** Returns why a text field cannot send this text, or "". @param {FieldSpec} spec @param {string} text */
export function textProblem({ min_length, max_length, format }, text) {
  // JSON Schema counts code points. The attribute `maxlength` counts UTF-16 units, and silently cuts pasted text.
  const { length } = [...text];
  if (isOutside(length, min_length, max_length)) return `Enter ${sizeWords(min_length, max_length, "character")}. This text has ${count(length)}.`;

  const expected = FORMATS.get(format);
  return expected && !expected.accepts(text) ? `Enter ${expected.name}.` : "";
}

/** Returns why a field cannot send this many choices, or "". @param {FieldSpec} spec @param {number} chosen */
export const choicesProblem = ({ min_items, max_items }, chosen) =>
  isOutside(chosen, min_items, max_items) ? `Select ${sizeWords(min_items, max_items, "choice")}.` : "";
