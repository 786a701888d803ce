// @ts-check
// The state and helpers that all parts of the watch page use.
//
// Events update the page's state as they arrive, and `draw` shows that state at most once per frame. Every collection
// has a limit. Content from events is only ever inserted as text.
import { RelayClient } from "../../library/client/relay-client.js";
import { signOn } from "../../shared/link.js";
import { FILE_ROOT, PREFIX_ROOT, locateRelay } from "../../shared/location.js";
import { pageEnd } from "../../shared/user.js";
/** @import { SessionView } from "../sessions/view.js" */

/** The root of the relay's routes, with a final slash. */
export const base = await locateRelay(/\.\w+$/.test(location.pathname) ? FILE_ROOT : PREFIX_ROOT);
/** Milliseconds without an event after which a session counts as idle, even if its run never ended. */
export const STALE_MS = 15 * 60_000;

/** Maximum sessions in memory. The least recently active are forgotten, and those that wait for an answer last. */
export const SESSIONS = 10_000;

export const state = {
  /** Empty if the relay needs no token, or a proxy adds it. */
  token: "",
  /** False if the relay refuses all commands because it has no token. */
  hasCommands: true,
  /** Milliseconds by which the relay's clock is ahead of the browser's. */
  clockOffset: 0,
  /** The relay's time until which the page has received the events of all sessions. */
  followedMs: -Infinity,
  /** @type {Record<string, unknown> | undefined} */
  filter: undefined,
  /** The time at which the lists end, in RFC 3339. Without it they are live. @type {string | undefined} */
  until: undefined,
  /** The selected session. @type {SessionView | undefined} */
  view: undefined,
};

/** Returns the token for a request or a connection. While the page is signed out, it throws, so that the client sends nothing. */
function tokenForRequest() {
  if (signOn.isSignedOut || pageEnd.aborted) throw new Error("you are signed out");
  return state.token;
}

/** The WebSockets of all the page's clients. @type {Set<WebSocket>} */
const openSockets = new Set();

class TrackedSocket extends WebSocket {
  /** @param {string | URL} url */
  constructor(url) {
    super(url);
    openSockets.add(this);
    this.addEventListener("close", () => openSockets.delete(this));
  }
}

/** Disconnects every client. Each resumes from its cursor once it gets a token again. */
export function closeSockets() {
  for (const socket of openSockets) socket.close();
}

export const newClient = () => new RelayClient({ url: base, token: tokenForRequest, agent: "watch-page", WebSocket: TrackedSocket });

export const relayNow = () => Date.now() + state.clockOffset;

/** Returns whether the lists show only some of the events. */
export const isNarrowed = () => !!(state.filter || state.until);

/** @typedef {{epoch: number, seq?: number}} Position */

/** Orders two positions in a session. @param {Position} a @param {Position} b */
export const comparePositions = (a, b) => a.epoch - b.epoch || (a.seq ?? 0) - (b.seq ?? 0);

/**
 * Returns the later of two events or positions.
 * @template {Position} T
 * @param {T | undefined} known
 * @param {T} other
 */
export const laterOf = (known, other) => (known && comparePositions(known, other) > 0 ? known : other);
