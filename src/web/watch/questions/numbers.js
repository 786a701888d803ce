// @ts-check
// Keeps the digits of the numbers in questions and answers. A `number` rounds after about 16 digits.
import { asText, isObject, parseEvent } from "../../shared/event.js";
/** @import { AepEvent } from "../../shared/event.js" */

/** Older browsers lack these functions. @type {JSON & {rawJSON?: (text: string) => object, isRawJSON?: (value: unknown) => boolean}} */
const RAW_JSON = JSON;
/** A `number` keeps at least this many significant digits. */
const EXACT_DIGITS = 15;
const DECIMAL = /^\+?(-?)(?=\.?\d)0*(\d*)(?:\.(\d*))?(e[+-]?\d+)?$/i;

/** Replaces the full-width forms that an input method types. NFKC would also turn "10²" into 102. @param {string} text */
const halfWidth = (text) => text.replace(/[\uff01-\uff5e]/g, (wide) => String.fromCharCode(wide.charCodeAt(0) - 0xfee0));

/** Returns whether a JSON number has more digits than a `number` may keep. @param {string} json */
const isLongNumber = (json) => json.replace(/e.*|\D/gi, "").replace(/^0+/, "").length > EXACT_DIGITS;

/** Returns whether a value is a JSON object, rather than a number that has kept its digits. @param {unknown} value @returns {value is Record<string, unknown>} */
export const isRecord = (value) => isObject(value) && !RAW_JSON.isRawJSON?.(value);

/** Returns a string or a number of any length as text, and `undefined` for any other value. @param {unknown} value */
export const exactText = (value) => (RAW_JSON.isRawJSON?.(value) ? JSON.stringify(value) : asText(value));

/** Returns whether parsing may have rounded a number in a value. @param {unknown} value @returns {boolean} */
export const mayBeRounded = (value) =>
  typeof value === "number" ? isLongNumber(String(value)) || Math.abs(value) > Number.MAX_SAFE_INTEGER : !!value && typeof value === "object" && Object.values(value).some(mayBeRounded);

/** Returns an event whose long numbers are as they were published, if the page has its text. @param {AepEvent} event */
export function withExactNumbers(event) {
  if (!event.json || !mayBeRounded(event.data)) return event;
  /** @param {string} _ @param {unknown} value @param {{source?: string}} [context] */
  const revive = (_, value, { source = "" } = {}) => (typeof value === "number" && isLongNumber(source) && RAW_JSON.rawJSON?.(source)) || value;
  return { ...event, data: parseEvent("", JSON.parse(event.json, revive)).data };
}

/** Returns a typed number in JSON's notation, or `undefined` if the text is not a number. @param {string} text */
export function numberJson(text) {
  const [match, sign, whole, fraction, exponent = ""] = DECIMAL.exec(halfWidth(text).trim()) ?? [];
  return match && Number.isFinite(Number(match)) ? `${sign}${whole || 0}${fraction ? `.${fraction}` : ""}${exponent}` : undefined;
}

/** Returns a value that is sent as this JSON number, or `undefined` if this browser would round it. @param {string} json */
export const exactNumber = (json) => RAW_JSON.rawJSON?.(json) ?? (isLongNumber(json) ? undefined : Number(json));

/** Returns whether one number is less than another. Integers are compared exactly. @param {string} a @param {string} b */
export function isLess(a, b) {
  const parse = (/** @type {string} */ text) => (/^-?\d+$/.test(text) ? BigInt(text) : Number(text));
  return parse(a) < parse(b);
}
