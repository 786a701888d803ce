// @ts-check
// Remembers how far a subscription has come, so that a resume repeats no event.
import { JOIN_MAX, JoinProgress, isJoinCursor } from "./join.js";
import { ACK_TYPES, eventKey } from "./protocol.js";
/** @import { Handlers, RelayEvent, Selection } from "./types.js" */

/** Maximum events remembered since the last cursor. If more arrive and the connection is cut, the later ones repeat. */
const REMEMBERED_MAX = JOIN_MAX.events * JOIN_MAX.sessions;
/** Maximum acknowledgements remembered. If more arrive while the stream is behind, the earliest ones repeat. */
const ACKS_REMEMBERED_MAX = 1000;
/** Maximum closed subscriptions remembered for one handler. Resuming an earlier one can repeat its latest events. */
const CLOSED_REMEMBERED_MAX = 16;

/** The positions of each handler's closed subscriptions, oldest first. @type {WeakMap<object, StreamPosition[]>} */
const closedPositions = new WeakMap();

/** A cursor, and the events after it that a handler has already received. */
export class StreamPosition {
  #cursor;
  #onEvent;
  /** The events received on this connection since the last cursor. @type {Set<string>} */
  #uncovered = new Set();
  /** Events that earlier connections delivered, and that this one has yet to send again. @type {Set<string>} */
  #repeats = new Set();
  /** The latest acknowledgements that were delivered, oldest first. @type {Set<string>} */
  #acks = new Set();
  /** The cursor at which the previous handler has replaced itself with this one, until the stream is live. @type {string | undefined} */
  #retriedCursor;
  #isInHandler = false;
  /** Set until the first cursor of a subscription with `last-N`. @type {JoinProgress | undefined} */
  #join;

  /** @param {string} cursor @param {Handlers["onEvent"]} [onEvent] */
  constructor(cursor, onEvent) {
    this.#cursor = cursor;
    this.#onEvent = onEvent;
    if (isJoinCursor(cursor)) this.#join = new JoinProgress();
  }

  get cursor() {
    return this.#cursor;
  }

  /**
   * Returns the position for the client's next subscription. If the same handler has stopped at the same cursor, here or
   * in a closed subscription, the new position skips the events that it has received since.
   * @param {string} cursor @param {Handlers["onEvent"]} onEvent
   */
  next(cursor, onEvent) {
    const next = new StreamPosition(cursor, onEvent);
    const isSameCursor = cursor === this.#cursor;
    if (isSameCursor && this.#isInHandler) next.#retriedCursor = cursor;
    // A handler that reconnects with a new handler at each event would otherwise get the same event for ever.
    const isLooping = next.#retriedCursor === cursor && this.#retriedCursor === cursor;
    const isResuming = isSameCursor && onEvent === this.#onEvent;

    if (isResuming || isLooping) next.#inherit(this);
    else next.#resumeClosed();
    return next;
  }

  /**
   * Takes the place of one closed subscription. If the handler has stopped here in several, any of them may be meant,
   * so this position and the remaining ones skip the events of all.
   */
  #resumeClosed() {
    const closed = (this.#onEvent && closedPositions.get(this.#onEvent)) ?? [];
    const [taken, ...remaining] = closed.filter(({ cursor }) => cursor === this.#cursor);
    if (!taken) return;

    closed.splice(closed.indexOf(taken), 1);
    for (const position of [taken, ...remaining]) this.#inherit(position);
    for (const position of remaining) position.#inherit(taken);
  }

  /** Skips the events that were delivered at another position with the same cursor. @param {StreamPosition} other */
  #inherit(other) {
    this.#repeats = new Set([...this.#repeats, ...other.#repeats, ...other.#uncovered]);
    this.#acks = new Set([...new Set([...this.#acks, ...other.#acks])].slice(-ACKS_REMEMBERED_MAX));
    if (other.#join) this.#join?.inherit(other.#join);
  }

  /** Lets one later subscription with the same handler resume here. */
  keepForHandler() {
    if (!this.#onEvent) return;
    const earlier = closedPositions.get(this.#onEvent) ?? [];
    closedPositions.set(this.#onEvent, [...earlier, this].slice(-CLOSED_REMEMBERED_MAX));
  }

  /** Returns whether an interrupted join may have lost events before this one. Call it before `admit`. @param {RelayEvent} event */
  followsGap(event) {
    return this.#join?.followsGap(event.session, this.#repeats.has(eventKey(event))) ?? false;
  }

  /** Notes an event, and returns whether the handler has yet to receive it. @param {RelayEvent} event */
  admit(event) {
    const key = eventKey(event);
    const isRepeat = this.#repeats.delete(key) || this.#acks.has(key);
    // A command's own subscription delivers its acknowledgement at once. A stream that is behind sends it again later.
    if (ACK_TYPES.includes(event.type) && this.#acks.add(key).size > ACKS_REMEMBERED_MAX) {
      const [oldest = key] = this.#acks;
      this.#acks.delete(oldest);
    }
    if (this.#uncovered.size + this.#repeats.size < REMEMBERED_MAX) this.#uncovered.add(key);
    return !isRepeat;
  }

  /** Passes an event to the handler. @param {() => void} callHandler */
  deliver(callHandler) {
    this.#isInHandler = true;
    try {
      callHandler();
    } finally {
      this.#isInHandler = false;
    }
  }

  /**
   * Moves to a cursor, which covers all events received on this connection. Returns whether that ends an interrupted
   * join that may have lost the last events of a session.
   * @param {string} cursor
   */
  advance(cursor) {
    const hasGap = this.#join?.lacksSession ?? false;
    this.#join = undefined;
    this.#uncovered.clear();
    this.#cursor = cursor;
    return hasGap;
  }

  /** Prepares for a reconnect, after which the relay sends the events since the cursor again. @param {Selection} selection */
  expectRepeats(selection) {
    for (const key of this.#uncovered) this.#repeats.add(key);
    this.#uncovered.clear();
    this.#join?.restart(selection);
  }

  /** Notes that the stream is live, so that no more events will be sent again. */
  endReplay() {
    this.#repeats.clear();
    this.#retriedCursor = undefined;
  }
}
