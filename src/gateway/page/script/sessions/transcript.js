// @ts-check
// Shows a conversation as plain text: its stored messages, and the live text that no stored message has replaced yet.
import { MESSAGE_TYPES, repeatDetector } from "../../answers/format.js";
import { arrange } from "../base/frames.js";
import { STALE_MS, relayNow, state } from "../base/state.js";
import { RUN_END_TYPES } from "../base/types.js";
import { $, el, setText } from "../shared/elements.js";
import { asText } from "../shared/event.js";
import { count, says, shortTime, span } from "../shared/words.js";
import { lacksContent } from "./conversation.js";
import { HEARTBEAT_TIMEOUT } from "./sessions.js";
import { SUMMARY_CHARS, plainText } from "./summary.js";
/** @import { Search } from "../events/search.js" */
/** @import { AepEvent } from "../shared/event.js" */
/** @import { LiveText, LiveTurn, StreamText } from "./streams.js" */

/** Messages that are shown at first, and those added by each press of "Show earlier messages". */
const TRANSCRIPT_ROWS = 100;
const TEXT_WITHHELD = "The text is not captured, or your token may not read it.";
const TEXT_MISSING = "Part of the live text is missing. It was evicted, or never arrived.";
const STREAM_SPEAKERS = new Map([["message", "Agent"], ["reasoning", "Reasoning"], ["tool_args", "Tool arguments"]]);

/**
 * @typedef {object} Passage A message, a live text, or a notice about a turn.
 * @property {AepEvent | string} key Identifies its row.
 * @property {"user" | "agent" | "live" | "aside"} style
 * @property {string} speaker
 * @property {string} text
 * @property {string[]} remarks Follow the speaker.
 * @property {string[]} notices Say what the text lacks.
 *
 * @typedef {object} TurnRecord What is known of one epoch.
 * @property {number} epoch
 * @property {AepEvent[]} messages
 * @property {AepEvent} [start] The start of its latest run.
 * @property {AepEvent} [end] The end of that run.
 * @property {LiveTurn} [live]
 */

/** @param {AepEvent} message */
const messageText = ({ data }) => asText(data.text) ?? "";

/** @param {TurnRecord} turn */
const repliesIn = ({ messages }) => messages.filter(({ type }) => type === MESSAGE_TYPES.assistant);

/** Returns whether a turn has ended with a stored answer, so that its live text is of no use. @param {TurnRecord} turn */
const isAnswered = (turn) => !!turn.end && repliesIn(turn).length > 0;

/** Returns the turns, oldest first. @param {AepEvent[]} events Oldest first. @param {Iterable<LiveTurn>} liveTurns */
function groupTurns(events, liveTurns) {
  /** @type {Map<number, TurnRecord>} */
  const turns = new Map();
  const turnOf = (/** @type {{epoch: number}} */ { epoch }) => {
    const turn = turns.get(epoch) ?? { epoch, messages: [] };
    turns.set(epoch, turn);
    return turn;
  };

  for (const event of events) {
    if (event.type === MESSAGE_TYPES.user || event.type === MESSAGE_TYPES.assistant) turnOf(event).messages.push(event);
    else if (event.type === "run.started") Object.assign(turnOf(event), { start: event, end: undefined });
    else if (RUN_END_TYPES.includes(event.type)) turnOf(event).end = event;
  }
  for (const live of liveTurns) turnOf(live).live = live;
  return [...turns.values()].sort((a, b) => a.epoch - b.epoch);
}

/** Turns stored messages into passages. A turn may store an earlier message again, continue it, or replace it. */
class StoredPassages {
  /** @type {Map<string | undefined, Passage>} */
  byId = new Map();
  /** The latest message that follows each message. @type {Map<string, Passage>} */
  byParent = new Map();
  isRepeat = repeatDetector();

  /** Returns a message's passage in a list, which is empty if an earlier passage shows it. @param {AepEvent} message */
  add(message) {
    const { type, subject, data, ms } = message;
    if (this.isRepeat(data)) return [];

    const isUser = type === MESSAGE_TYPES.user;
    const text = messageText(message);
    const isWithheld = data.text === undefined && lacksContent(message);
    const notices = [
      isWithheld ? TEXT_WITHHELD : !text && "This message has no text.",
      data.truncated === true && "The publisher has shortened this message.",
      text.length > SUMMARY_CHARS && `These are the first ${count(SUMMARY_CHARS)} characters. The download has all.`,
    ].filter((notice) => notice !== false);

    const known = subject === undefined ? undefined : this.byId.get(subject);
    if (known && (isUser ? text === known.text : text.startsWith(known.text))) {
      Object.assign(known, { text, notices });
      return [];
    }

    const speaker = isUser ? "User" : "Agent";
    /** @type {Passage} */
    const passage = { key: message, style: isUser ? "user" : "agent", speaker, text, remarks: [shortTime(ms)], notices };
    const parent = asText(data.parent);
    const replaced = known ?? (parent === undefined ? undefined : this.byParent.get(parent));
    if (replaced?.style === passage.style) replaced.remarks.push("replaced");

    this.byId.set(subject, passage);
    if (parent !== undefined) this.byParent.set(parent, passage);
    return [passage];
  }
}

/** Returns a turn's streams that began after its latest stored answer. One clock has timed both. @param {TurnRecord} turn */
function unreplacedStreams(turn) {
  if (!turn.live || isAnswered(turn)) return [];

  const reply = repliesIn(turn).at(-1);
  const isReplaced = (/** @type {StreamText} */ { ms, text }) =>
    reply && (ms < reply.ms || (ms === reply.ms && messageText(reply).includes(text)));
  return turn.live.streams.filter((stream) => (stream.text || stream.isWithheld) && !isReplaced(stream));
}

/** @param {number} epoch @param {StreamText} stream @returns {Passage} */
function livePassage(epoch, { id, kind, ms, text, isWithheld }) {
  const notices = isWithheld ? [TEXT_WITHHELD] : [];
  if (text.length > SUMMARY_CHARS) notices.push(`These are the last ${count(SUMMARY_CHARS)} characters.`);
  return {
    key: `${epoch} ${id}`,
    style: kind === "message" ? "live" : "aside",
    speaker: STREAM_SPEAKERS.get(kind) ?? "Output",
    text: text.slice(-SUMMARY_CHARS),
    remarks: [shortTime(ms), "live text"],
    notices,
  };
}

/** Describes a turn that is in progress, or that has ended without success. Otherwise returns "". @param {TurnRecord} turn @param {boolean} isLatest */
function turnRemark(turn, isLatest) {
  const { start, end, live } = turn;
  if (end) return { "run.cancelled": "cancelled", "run.failed": `failed: ${says(end)}` }[end.type] ?? "";
  if (!start) return "";
  if (!isLatest) return repliesIn(turn).length ? "" : "not finished";
  if (state.until) return "in progress";

  // Without live events there are no heartbeats, so a short silence means nothing.
  const silence = relayNow() - Math.max(live?.lastMs ?? 0, (turn.messages.at(-1) ?? start).ms);
  return silence > (live ? HEARTBEAT_TIMEOUT : STALE_MS) ? `silent for ${span(silence, true)}` : "in progress";
}

export class Transcript {
  /** @type {TurnRecord[]} */
  turns = [];
  limit = TRANSCRIPT_ROWS;
  /** Whether loaded messages are not shown. */
  hasMore = false;
  /** @type {Map<Passage["key"], {element: HTMLElement, text: string}>} */
  rows = new Map();
  /** The scroll position after the last drawing, if that showed the end. */
  endScroll = NaN;

  /** @param {LiveText} live */
  constructor(live) {
    this.live = live;
  }

  get isEmpty() {
    return !this.turns.some(({ messages, live }) => messages.length || live);
  }

  /** Whether the latest turn has no use for live text. */
  get isSettled() {
    return this.turns.slice(-1).some(isAnswered);
  }

  /** @param {AepEvent[]} events The conversation's stored events, oldest first. */
  update(events) {
    this.turns = groupTurns(events, this.live.turns.values());
  }

  showMore() {
    this.limit += TRANSCRIPT_ROWS;
  }

  /** Returns what follows a turn's stored messages. @param {TurnRecord} turn @param {Passage | undefined} lastStored */
  passagesAfterMessages(turn, lastStored) {
    const isLatest = turn === this.turns.at(-1);
    const passages = unreplacedStreams(turn).map((stream) => livePassage(turn.epoch, stream));
    const remark = turnRemark(turn, isLatest);
    const hasReply = repliesIn(turn).length > 0;
    if (!passages.length && remark && lastStored?.style !== "agent") {
      passages.push({ key: `${turn.epoch}`, style: "live", speaker: "Agent", text: "", remarks: [], notices: [] });
    }

    const last = passages.at(-1) ?? lastStored;
    if (remark) last?.remarks.push(remark);
    if (!last || !passages.length || (hasReply && !last.text)) return passages;

    const isAwaited = isLatest && !turn.end && !turn.live;
    if (isLatest && (this.live.error || this.live.progress !== "done")) last.notices.push(this.live.error || "Loading…");
    else if (turn.live?.isPartial) last.notices.push(isLatest && (turn.start || !turn.end) ? TEXT_MISSING : "Only part of this text is loaded.");
    else if (isAwaited) last.notices.push("There is no live text, or your token may not read it.");
    return passages;
  }

  passages() {
    const stored = new StoredPassages();
    return this.turns.flatMap((turn) => {
      const messages = turn.messages.flatMap((message) => stored.add(message));
      const last = turn.messages.at(-1);
      return [...messages, ...this.passagesAfterMessages(turn, last && stored.byId.get(last.subject))];
    });
  }

  /** @param {Search} search @param {string} notice What precedes the loaded messages, or "". @param {boolean} canLoad Whether older events can be loaded. */
  draw(search, notice, canLoad) {
    const box = $("transcript");
    box.hidden = this.isEmpty;
    if (box.hidden) return;

    const found = this.passages().filter(({ text }) => !search.words.length || search.findsText(text));
    this.hasMore = found.length > this.limit;
    const isAtEnd = box.scrollTop === this.endScroll || box.scrollHeight - box.scrollTop - box.clientHeight < 30;
    // Earlier messages appear above, and must not move the one that the user reads.
    const anchor = $("passages").firstElementChild;
    const anchorTop = anchor?.getBoundingClientRect().top ?? 0;
    const { scrollTop } = box;

    $("earlier").hidden = !this.hasMore && !canLoad;
    setText($("transcript-notice"), !found.length && search.words.length ? "No message matches the search." : this.hasMore ? "" : notice);
    this.rows = new Map(found.slice(-this.limit).map((passage) => [passage.key, this.render(passage)]));
    arrange($("passages"), [...this.rows.values()].map(({ element }) => element));

    if (isAtEnd) box.scrollTop = box.scrollHeight;
    else if (anchor?.isConnected && box.scrollTop === scrollTop) box.scrollTop += anchor.getBoundingClientRect().top - anchorTop;
    this.endScroll = isAtEnd ? box.scrollTop : NaN;
  }

  /** @param {Passage} passage */
  render({ key, style, speaker, text, remarks, notices }) {
    const row = this.rows.get(key) ?? {
      element: el("li", {}, el("h3", {}, el("span"), " ", el("small")), el("p", { className: "text", dir: "auto" }, ""), el("p", { className: "caution" })),
      text: "",
    };
    const [heading, body, caution] = row.element.children;
    if (row.element.className !== style) row.element.className = style;
    setText(heading.firstChild, speaker);
    setText(heading.lastChild, remarks.join(" · "));
    setText(caution, notices.join(" "));
    if (text === row.text) return row;

    // Replacing the text would clear the user's selection.
    const node = /** @type {Text} */ (body.firstChild);
    const shown = plainText(text);
    if (shown.startsWith(node.data)) node.appendData(shown.slice(node.length));
    else node.data = shown;
    row.text = text;
    return row;
  }
}
