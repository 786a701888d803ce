// @ts-check
// The list of events, newest first.
import { arrange, redraw } from "../base/frames.js";
import { liveEventOwner } from "../base/live.js";
import { state } from "../base/state.js";
import { $, cell, el, setText, severitySign } from "../../shared/elements.js";
import { clock, count, pretty, says, shortId } from "../../shared/words.js";
import { Search, matchesFilter } from "./search.js";
/** @import { AepEvent } from "../../shared/event.js" */
/** @import { Entry, EventStore, Note } from "./store.js" */

/** Rows in the event list and the timeline at first, and rows added by each press of "Show older". */
export const ROWS = 500;
/** Maximum rows. To reach older events, search for them. */
export const ROWS_MAX = 5000;

/** Renders an event as a row that opens to show its JSON. @param {AepEvent} event @param {AepEvent} [request] @returns {HTMLElement} */
function eventRow(event, request) {
  const { severity, agent, type, session = "" } = event;
  // A tool's result does not repeat the command, so take it from the request.
  const summary = says(request ? { ...event, data: { ...event.data, tool: { name: says(request) } } } : event);
  const texts = [cell("agent", agent), cell("type", type), cell("says", summary), cell("of", session)];
  const row = el("details", { className: severity }, el("summary", {}, clock(event.ms, event.time), severitySign(severity), ...texts));
  row.ontoggle = () => {
    if (row.childElementCount === 1) row.append(el("pre", { tabIndex: 0 }, pretty(event.json)));
    redraw();
  };
  return row;
}

/** @param {HTMLElement} row @param {string} session @param {(session: string) => string} titleOf */
function nameRow(row, session, titleOf) {
  const label = /** @type {HTMLElement} */ (row.firstChild?.lastChild);
  const title = titleOf(session);
  setText(label, title);
  label.title = label.textContent ?? "";
  label.classList.toggle("id", title === shortId(session));
}

/** @param {Note} note @returns {HTMLElement} */
const noteRow = ({ text, isWarning, ms }) =>
  el("p", { className: isWarning ? "note gap" : "note" }, clock(ms), cell("sign", isWarning ? "⚠" : "–"), cell("", text));

export class EventList {
  search = new Search();
  limit = ROWS;
  isPaused = false;
  /** The store's count of live entries when the list was last drawn. */
  drawn = 0;
  /** Whether the user asked for other rows, which are drawn even during a pause. */
  isOutdated = true;
  /** Whether matching events are loaded but not shown. */
  hasMore = false;
  /** Says how many events were loaded and matched when the rows were drawn. */
  counts = "";
  /** The rows in the list. @type {Map<Entry, HTMLElement>} */
  rows = new Map();

  /** Starts again with the newest rows. */
  reset() {
    this.limit = ROWS;
    this.isPaused = false;
    this.refresh();
  }

  refresh() {
    this.isOutdated = true;
    redraw();
  }

  showMore() {
    this.limit = Math.min(this.limit + ROWS, ROWS_MAX);
    this.refresh();
  }

  togglePause() {
    const opened = /** @type {NodeListOf<HTMLDetailsElement>} */ ($("log").querySelectorAll("[open]"));
    this.isPaused = !this.isPaused && !opened.length;
    for (const row of opened) row.open = false;
    redraw();
  }

  /** @param {EventStore} store @param {(session: string) => string} titleOf @param {boolean} isPartial Whether the store lacks earlier events. */
  draw(store, titleOf, isPartial) {
    // An opened event stays where it is until it is closed.
    const isHeld = this.isPaused || !!$("log").querySelector("[open]");
    if (!isHeld || this.isOutdated) this.drawRows(store, titleOf);
    setText($("loaded"), this.counts + (isPartial ? " (partial)" : ""));
    const waiting = store.appended - this.drawn;
    setText($("pause"), isHeld ? `Resume${waiting ? ` · ${count(waiting)} new` : ""}` : "Pause");
  }

  /** @param {EventStore} store @param {(session: string) => string} titleOf */
  drawRows(store, titleOf) {
    const { filter } = state;
    // The relay filters the events of all sessions. A selected session is loaded whole, for its timeline.
    const isShown = (/** @type {Entry} */ { event }) =>
      !event || ((!filter || !store.isSession || matchesFilter(filter, event)) && this.search.finds(event));
    const listable = store.sorted().filter(({ event }) => !store.concernsHold(event));
    const entries = listable.filter(isShown);
    const render = (/** @type {Entry} */ { event, note }) =>
      event ? eventRow(event, store.requestOf(event)) : noteRow(/** @type {Note} */ (note));
    this.rows = new Map(entries.slice(-this.limit).reverse().map((entry) => [entry, this.rows.get(entry) ?? render(entry)]));
    for (const [{ event }, row] of store.isSession ? [] : this.rows)
      if (event?.session !== undefined) nameRow(row, liveEventOwner(event) ?? event.session, titleOf);
    arrange($("log"), [...this.rows.values()]);
    this.drawn = store.appended;
    this.isOutdated = false;
    this.hasMore = entries.length > this.limit;
    const matching = entries.filter(({ event }) => event).length;
    const loaded = listable.filter(({ event }) => event).length;
    this.counts = matching === loaded ? `${count(loaded)} loaded` : `${count(matching)} of ${count(loaded)} loaded match`;
  }
}
