// @ts-check
// The state and helpers that all parts of the watch page use. `mod.rs` joins the scripts into one module.
//
// Events update the page's state as they arrive, and `draw` shows that state at most once per frame. Every collection
// has a limit. Content from events is only ever inserted as text.
/* global RelayClient, draw */
/* exported arrange, base, comparePositions, newClient, redraw, relayNow, isFilterable, isNarrowed, STALE_MS */

const base = location.href.replace(/[?#].*/, "");
/** Milliseconds without an event after which a session counts as idle, even if its run never ended. */
const STALE_MS = 15 * 60_000;

const state = {
  /** Empty if the relay needs no token, or a proxy adds it. */
  token: "",
  /** False if the relay refuses all commands because it has no token. */
  hasCommands: true,
  /** Milliseconds by which the relay's clock is ahead of the browser's. */
  clockOffset: 0,
  /** @type {Record<string, unknown> | undefined} */
  filter: undefined,
  /** The time at which the lists end, in RFC 3339. Without it they are live. @type {string | undefined} */
  until: undefined,
  /** The selected session. @type {SessionView | undefined} */
  view: undefined,
  /** Whether a frame has been requested. */
  isDrawDue: false,
  /** The earliest time for the next frame. */
  nextDraw: 0,
  /** While a pointer is pressed nothing moves until this time, so that a click lands on what was pressed. */
  pressedUntil: 0,
};

const newClient = () => new RelayClient({ url: base, token: () => state.token, agent: "watch-page" });

const relayNow = () => Date.now() + state.clockOffset;

/** Returns whether the lists show only some of the events. */
const isNarrowed = () => !!(state.filter || state.until);

/** Returns whether a filter can name this session. The relay allows `*` only in types. @param {string} session */
const isFilterable = (session) => !session.includes("*");

/** @typedef {{epoch: number, seq?: number}} Position */

/** Orders two positions in a session. @param {Position} a @param {Position} b */
const comparePositions = (a, b) => a.epoch - b.epoch || (a.seq ?? 0) - (b.seq ?? 0);

/** Schedules `draw`. Drawing takes at most a fifth of the time, so that the page keeps up with its events. */
function redraw() {
  if (state.isDrawDue) return;
  state.isDrawDue = true;
  const frame = () => {
    state.isDrawDue = false;
    const began = performance.now();
    if (began < state.pressedUntil) return;
    draw();
    state.nextDraw = began + Math.max(50, 5 * (performance.now() - began));
  };
  setTimeout(() => requestAnimationFrame(frame), state.nextDraw - performance.now());
}

/** Makes `nodes` the children of `parent`. Nodes that stay keep their focus. @param {Element} parent @param {Element[]} nodes */
function arrange(parent, nodes) {
  const wanted = new Set(nodes);
  const focused = document.activeElement;
  for (const child of [...parent.children]) if (!wanted.has(child)) child.remove();
  let next = parent.firstElementChild;
  for (const node of nodes) {
    if (node === next) next = node.nextElementSibling;
    else parent.insertBefore(node, next);
  }
  // Moving a node takes its focus away.
  if (focused instanceof HTMLElement && focused !== document.activeElement) focused.focus({ preventScroll: true });
}
