// @ts-check
// Shows a public session's newest events, and then follows it. Serve this folder at /live/ beside the relay's routes.
import { RelayClient } from "../client.js";
/** @import { RelayEvent, Status } from "../client.js" */

const ROWS_MAX = 200;
/** Milliseconds between two requests for the number of viewers. Every viewer makes them, so keep them rare. */
const COUNT_INTERVAL_MS = 30_000;

const session = new URLSearchParams(location.search).get("session") || "public/demo";
const client = new RelayClient({ url: new URL("..", location.href) });
/** The rows on the page, oldest first. @type {Map<string | symbol, HTMLElement>} */
const rows = new Map();
let isCounting = false;

const byId = (/** @type {string} */ id) => /** @type {HTMLElement} */ (document.getElementById(id));

/**
 * Creates an element. Publishers choose the text, so it must never be parsed as HTML.
 * @param {string} tag @param {string} className @param {string} [textContent]
 */
function element(tag, className, textContent = "") {
  return Object.assign(document.createElement(tag), { className, textContent });
}

/** @param {string | symbol} key @param {HTMLElement} row */
function addRow(key, row) {
  rows.set(key, row);
  byId("events").prepend(row);
  for (const [oldKey, oldRow] of rows) {
    if (rows.size <= ROWS_MAX) break;
    rows.delete(oldKey);
    oldRow.remove();
  }
}

/** @param {RelayEvent} event */
function showEvent({ source, id, time, type, data }) {
  // Events can repeat, as when a publisher retries.
  const key = JSON.stringify([source, id]);
  if (rows.has(key)) return;

  const date = new Date(time);
  // `text` arrives only if the grant's ceiling is above `metadata`.
  const detail = [data?.text, data?.tool?.name].find((value) => typeof value === "string");
  const row = element("li", "event");
  row.append(
    element("span", "time", Number.isNaN(date.getTime()) ? "" : date.toLocaleTimeString()),
    element("span", "type", type),
    element("span", "detail", detail),
  );
  addRow(key, row);
}

function showGap() {
  addRow(Symbol(), element("li", "gap", "Some events may be missing here."));
}

/** @param {Status} status */
function showStatus({ state, reason }) {
  byId("status").textContent = state === "failed" ? `failed: ${reason}` : state;
  if (state === "live" && !isCounting) countViewers();
}

async function countViewers() {
  isCounting = true;
  if (!document.hidden) {
    const count = await client.viewers(session).catch(() => undefined);
    byId("viewers").textContent = count ? `${count.viewers.toLocaleString()} watching` : "";
  }
  setTimeout(countViewers, COUNT_INTERVAL_MS);
}

byId("session").textContent = session;
client.connect({ cursor: "last-50", filter: { session }, onEvent: showEvent, onGap: showGap, onStatus: showStatus });
