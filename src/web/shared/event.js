// @ts-check
// Parses events for display. The relay does not check the types of optional attributes or of the payload, so both pages
// read events only through `parseEvent`.

/**
 * @typedef {object} AepEvent
 * @property {string} json The event as it was published.
 * @property {Record<string, unknown>} attributes All attributes, unchecked.
 * @property {string} id
 * @property {string} type
 * @property {string} agent
 * @property {string} severity
 * @property {string} time As the publisher wrote it.
 * @property {number} ms The time in milliseconds, or the time of parsing if `time` is not a date.
 * @property {number} sortMs The time in milliseconds, or `-Infinity` if `time` is not a date.
 * @property {string} [session]
 * @property {string} [run]
 * @property {string} [step]
 * @property {string} [subject]
 * @property {string} [cause]
 * @property {number} epoch
 * @property {number} [seq]
 * @property {Record<string, unknown>} data Empty if the payload is not an object.
 * @property {unknown} oddData The payload if it is not an object.
 */

/** @param {unknown} value @returns {value is Record<string, unknown>} */
export const isObject = (value) => typeof value === "object" && value !== null && !Array.isArray(value);

/** Returns a string or number as text, and `undefined` for any other value. @param {unknown} value */
export const asText = (value) => (typeof value === "string" || typeof value === "number" ? String(value) : undefined);

/** @param {unknown} value */
export const asCount = (value) => (Number.isSafeInteger(value) && Number(value) >= 0 ? Number(value) : undefined);

const UNIX_TIME = /^(\d{10}|\d{13}|\d{16}|\d{19})(?:\.(\d*))?$/;
const ISO_DATE = /^(\d{4})-?(\d\d)-?(\d\d)(?:[T ](.+))?$/is;
const ISO_CLOCK = /^([01]\d|2[0-3]):?(\d\d)(?::?([0-5]\d|60)(?:[.,](\d+))?)?\s*(.*)$/s;
const ISO_ZONE = /^(?:([+-]\d\d)(?::?(\d\d))?(?:Z|[ [].*)?|(Z|UTC|GMT)?(?:\[.*)?)$/is;

/**
 * Parses a time to milliseconds as the relay does (`wire/timestamp.rs`), or returns `NaN`.
 * @param {string} text
 * @param {"Z" | ""} defaultZone The zone of a time that has none: UTC or the browser's.
 */
export function parseTime(text, defaultZone = "Z") {
  const unix = UNIX_TIME.exec(text.trim());
  if (unix) return Number(`${unix[1]}${unix[2] ?? ""}000`.slice(0, 13));
  const [, year, month, day, rest = "00:00"] = ISO_DATE.exec(text.trim()) ?? [];
  const [, hour, minute, second = "0", fraction = "", zoneText = ""] = ISO_CLOCK.exec(rest) ?? [];
  const [zone, hours, minutes = "00", utc] = ISO_ZONE.exec(zoneText) ?? [];
  const date = `${year}-${month}-${day}`;
  if (!hour || zone === undefined || new Date(date).getUTCDate() !== Number(day)) return NaN;
  const offset = hours ? `${hours}:${minutes}` : utc ? "Z" : defaultZone;
  // `Date` refuses a leap second, so the seconds are added afterwards.
  return Date.parse(`${date}T${hour}:${minute}${offset}`) + Number(second + `${fraction}000`.slice(0, 3));
}

/** Rounds a number or a numeric string down, as the relay does for `epoch`. @param {unknown} value */
const asEpoch = (value) => asCount(Math.floor(Number(asText(value)?.match(/^[\d.eE+-]+$/)?.[0]))) ?? 0;

/** @param {string} json @param {Record<string, unknown>} raw The parsed `json`. @returns {AepEvent} */
export function parseEvent(json, raw = JSON.parse(json)) {
  const text = (/** @type {string} */ name) => asText(raw[name]) || undefined;
  const time = text("time") ?? "";
  const ms = parseTime(time);
  return {
    json,
    attributes: raw,
    id: text("id") ?? "",
    type: text("type") ?? "",
    agent: text("agent") ?? "",
    severity: ["debug", "notice", "warning", "error", "critical"].find((name) => name === raw.severity) ?? "info",
    time,
    ms: Number.isNaN(ms) ? Date.now() : ms,
    sortMs: Number.isNaN(ms) ? -Infinity : ms,
    session: asText(raw.session),
    run: text("run"),
    step: text("step"),
    subject: text("subject"),
    cause: text("cause"),
    epoch: asEpoch(raw.epoch),
    seq: asCount(raw.seq),
    data: isObject(raw.data) ? raw.data : {},
    oddData: isObject(raw.data) ? undefined : (raw.data ?? undefined),
  };
}
