// @ts-check
// Detects the events that are lost when a join with `last-N` is interrupted.
//
// The relay sends no cursor before a join's first events end, so an interrupted join starts again, with the events that
// are the newest by then. If a session has advanced by more than N events, the two attempts do not overlap.
/** @import { Selection } from "./types.js" */

/** The largest N that the relay accepts in `last-N`, and the most sessions that the filter may name. */
export const JOIN_MAX = { events: 1000, sessions: 100 };

/** Returns whether a cursor has the form `last-N`. @param {string} cursor */
export function isJoinCursor(cursor) {
  return /^last-\d+$/.test(cursor);
}

/** Returns whether a subscription is a join that exceeds `JOIN_MAX`. @param {string} cursor @param {Selection} selection */
export function exceedsJoinLimits(cursor, selection) {
  if (!isJoinCursor(cursor)) return false;
  return Number(cursor.slice("last-".length)) > JOIN_MAX.events || namedSessions(selection).length > JOIN_MAX.sessions;
}

/** @param {Selection} selection @returns {unknown[]} */
function namedSessions({ filter }) {
  return [filter?.session ?? []].flat();
}

/** The sessions of which a handler has received events during a join. */
export class JoinProgress {
  /** @type {Set<unknown>} */
  #received = new Set();
  /** Those of which the current attempt has yet to send an event. @type {Set<unknown>} */
  #interrupted = new Set();

  /** Adds the sessions of another subscription of the same handler. @param {JoinProgress} other */
  inherit(other) {
    for (const session of other.#received) this.#received.add(session);
  }

  /** Notes that another attempt begins. Its filter may name other sessions than an earlier one's. @param {Selection} selection */
  restart(selection) {
    this.#interrupted = new Set(namedSessions(selection).filter((session) => this.#received.has(session)));
  }

  /**
   * Notes an event, and returns whether events may be missing before it.
   * @param {unknown} session @param {boolean} isRepeat Whether an earlier attempt has delivered the event.
   */
  followsGap(session, isRepeat) {
    this.#received.add(session);
    return this.#interrupted.delete(session) && !isRepeat;
  }

  /** Returns whether the current attempt lacks a session that an earlier one had, as it does if the relay lost it. */
  get lacksSession() {
    return this.#interrupted.size > 0;
  }
}
