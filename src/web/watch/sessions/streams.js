// @ts-check
// Joins the deltas of a conversation's latest turns into texts. The deltas are kept apart from the session's events.
import { redraw } from "../base/frames.js";
import { eventsOf, isFinal, messageOf } from "../base/history.js";
import { liveEventOwner, liveNameOf } from "../base/live.js";
import { state } from "../base/state.js";
import { asText } from "../../shared/event.js";
import { lacksContent } from "./conversation.js";
/** @import { RelayClient } from "../../library/client/relay-client.js" */
/** @import { AepEvent } from "../../shared/event.js" */

/** Maximum turns in memory, and the maximum events and characters of each. The oldest are forgotten. */
const LIVE_LIMITS = { turns: 20, events: 20_000, chars: 1 << 20 };
/** Events in the first request for a turn's live text, and in each later one. */
const LIVE_PAGES = { first: 200, later: 1000 };
/** Milliseconds before a failed request for the live text is repeated. */
const LIVE_RETRY = 2000;
/** Stands in a text where events are missing. */
const OMISSION = "[…]";

/**
 * @typedef {object} Piece What is kept of a live event.
 * @property {number} ms
 * @property {string} [stream] The stream's id, unless the event belongs to none.
 * @property {string} [kind]
 * @property {string} text
 * @property {boolean} isWithheld Whether it is a delta whose capture level excludes the text.
 *
 * @typedef {{id: string, kind: string, ms: number, text: string, isWithheld: boolean}} StreamText
 */

/** The live events of one turn. Events may be added in any order, and more than once. */
export class LiveTurn {
  /** By `seq`, which starts at 0 in each turn. @type {Map<number, Piece>} */
  pieces = new Map();
  chars = 0;
  /** The `seq` of the first event that no stored step has replaced. */
  firstSeq = 0;
  lastSeq = -1;
  lastMs = -Infinity;
  /** The result for the current pieces, once it has been asked for. @type {StreamText[] | undefined} */
  cached;

  /** @param {number} epoch */
  constructor(epoch) {
    this.epoch = epoch;
  }

  /** Whether an event before the latest is missing. */
  get isPartial() {
    return this.pieces.size <= this.lastSeq - this.firstSeq;
  }

  /** Forgets the events before a `seq`, because their steps are stored. @param {number} firstSeq */
  skipTo(firstSeq) {
    if (firstSeq <= this.firstSeq) return;

    this.firstSeq = firstSeq;
    this.cached = undefined;
    for (const seq of this.pieces.keys()) if (seq < firstSeq) this.remove(seq);
  }

  /** @param {number} seq */
  remove(seq) {
    this.chars -= this.pieces.get(seq)?.text.length ?? 0;
    this.pieces.delete(seq);
  }

  /** @param {AepEvent} event */
  add(event) {
    const { type, subject, data, ms, seq = 0 } = event;
    if (this.pieces.has(seq) || seq < this.firstSeq) return;

    const isDelta = type === "stream.delta";
    const text = (isDelta && asText(data.text)) || "";
    const stream = isDelta || type === "stream.started" ? (subject ?? "") : undefined;
    const kind = type === "stream.started" ? asText(data.kind) : undefined;
    this.pieces.set(seq, { ms, stream, kind, text, isWithheld: isDelta && !text && lacksContent(event) });
    this.chars += text.length;
    this.lastSeq = Math.max(this.lastSeq, seq);
    this.lastMs = Math.max(this.lastMs, ms);
    this.cached = undefined;

    // Trimming sorts the pieces, so it removes a tenth at once.
    if (this.exceeds(1.1)) this.trim();
  }

  /** Returns whether the turn holds more than this share of its limits. @param {number} share */
  exceeds(share) {
    return this.pieces.size > share * LIVE_LIMITS.events || (this.chars > share * LIVE_LIMITS.chars && this.pieces.size > 1);
  }

  trim() {
    for (const [seq] of this.sorted()) {
      if (!this.exceeds(1)) return;
      this.remove(seq);
    }
  }

  sorted() {
    return [...this.pieces].sort(([a], [b]) => a - b);
  }

  /** The texts in the order in which they began. */
  get streams() {
    return (this.cached ??= this.join());
  }

  join() {
    /** @type {Map<string, StreamText>} */
    const streams = new Map();
    let expected = this.firstSeq;
    let isAfterGap = false;
    for (const [seq, { stream: id, kind, ms, text, isWithheld }] of this.sorted()) {
      isAfterGap ||= seq !== expected;
      expected = seq + 1;
      if (id === undefined) continue;

      const stream = streams.get(id) ?? { id, kind: kind ?? "message", ms, text: "", isWithheld };
      streams.set(id, stream);
      stream.isWithheld ||= isWithheld;
      if (!text) continue;

      stream.text += isAfterGap ? OMISSION + text : text;
      isAfterGap = false;
    }
    return [...streams.values()];
  }
}

export class LiveText {
  /** By epoch. @type {Map<number, LiveTurn>} */
  turns = new Map();
  /** The progress of reading the events that precede the page's subscription. @type {"due" | "reading" | "done"} */
  progress = "due";
  /** Why the latest request failed, or "". */
  error = "";

  /** @param {RelayClient} client @param {string} name The conversation. */
  constructor(client, name) {
    this.client = client;
    this.name = name;
  }

  /** @param {AepEvent} event */
  add(event) {
    const { turns } = this;
    const turn = turns.get(event.epoch) ?? new LiveTurn(event.epoch);
    turns.set(event.epoch, turn);
    turn.add(event);
    if (turns.size > LIVE_LIMITS.turns) turns.delete(Math.min(...turns.keys()));
  }

  /**
   * Reads the latest turn back to its first event that no stored step has replaced.
   * @param {number | undefined} epoch The latest known turn. A later one takes its place.
   * @param {AbortSignal} signal
   * @param {(events: AepEvent[]) => void} onPage
   */
  async read(epoch, signal, onPage) {
    this.progress = "reading";
    let isDone = true;
    try {
      await this.readPages(epoch, signal, onPage);
      this.error = "";
    } catch (error) {
      if (signal.aborted) return;

      this.error = `Cannot load the live text: ${messageOf(error)}.`;
      isDone = isFinal(error);
    }

    if (!isDone) await new Promise((resolve) => setTimeout(resolve, LIVE_RETRY));
    if (!signal.aborted) this.progress = isDone ? "done" : "due";
    redraw();
  }

  /** @param {number | undefined} epoch @param {AbortSignal} signal @param {(events: AepEvent[]) => void} onPage */
  async readPages(epoch, signal, onPage) {
    /** @type {string | null | undefined} */
    let before;
    for (let limit = LIVE_PAGES.first; before !== null; limit = LIVE_PAGES.later) {
      const page = await this.client.history(liveNameOf(this.name), { limit, before, until: state.until, signal });
      const events = eventsOf(page).filter(liveEventOwner);
      for (const event of events) this.add(event);
      onPage(events);

      const [oldest] = events;
      if (!oldest) return;

      epoch = Math.max(epoch ?? 0, events[events.length - 1].epoch);
      const turn = this.turns.get(epoch);
      if (oldest.epoch < epoch || Number(oldest.seq) <= (turn?.firstSeq ?? 0) || turn?.exceeds(1)) return;
      before = page.next;
    }
  }
}
