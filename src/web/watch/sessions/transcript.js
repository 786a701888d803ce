// @ts-check
// Shows a conversation as plain text: its stored messages, and the live text that no stored message has replaced yet.
import { Branch } from "../../library/answers/branch.js";
import { ERROR_TYPE, MESSAGE_TYPES, REGENERATION_TYPE, UPDATE_TYPE } from "../../library/answers/format.js";
import { arrange } from "../base/frames.js";
import { STALE_MS, relayNow, state } from "../base/state.js";
import { RUN_END_TYPES } from "../base/types.js";
import { $, el, setText } from "../../shared/elements.js";
import { asCount, asText } from "../../shared/event.js";
import { count, says, shortTime, span } from "../../shared/words.js";
import { START_MISSING, StoredPassages, TEXT_WITHHELD, messageText } from "./passages.js";
import { HEARTBEAT_TIMEOUT } from "./activity.js";
import { SUMMARY_CHARS, plainText } from "./summary.js";
/** @import { Search } from "../events/search.js" */
/** @import { AepEvent } from "../../shared/event.js" */
/** @import { Passage } from "./passages.js" */
/** @import { LiveText, LiveTurn, StreamText } from "./streams.js" */

/** Messages that are shown at first, and those added by each press of "Show earlier messages". */
const TRANSCRIPT_ROWS = 100;
const TEXT_MISSING = "Part of the live text is missing. It was evicted, or never arrived.";
const TEXT_UNLOADED = "Only part of this text is loaded.";
/** A search does not hide a passage with one of these notices, because the missing text may match. */
const GAP_NOTICES = [START_MISSING, TEXT_MISSING, TEXT_UNLOADED];
const IN_PROGRESS = "in progress";
const STREAM_SPEAKERS = new Map([["message", "Agent"], ["reasoning", "Reasoning"], ["tool_args", "Tool arguments"]]);

/**
 * @typedef {object} TurnRecord What is known of one epoch.
 * @property {number} epoch
 * @property {AepEvent[]} messages Its messages, their steps, and the approvals and tool results from its page.
 * @property {AepEvent} [start] The start of its latest run.
 * @property {AepEvent} [end] The end of that run.
 * @property {AepEvent} [regeneration] Says that the turn answers a message again.
 * @property {string} [errorText] The error that the application has shown to its user.
 * @property {LiveTurn} [live]
 */

/** Returns a turn's own answers. A salvaged one belongs to an earlier turn. @param {TurnRecord} turn */
const repliesIn = ({ messages }) => messages.filter(({ type, data }) => type === MESSAGE_TYPES.assistant && !data.salvages);

/** Returns whether a turn has stored its answer's last step. @param {TurnRecord} turn */
const hasAnswered = (turn) => repliesIn(turn).some(({ data }) => !data.partial);

/** Returns whether a turn's live text is of no use: its answer is stored, or its regeneration is given up. @param {TurnRecord} turn */
const isTurnSettled = (turn) => !!turn.end && (hasAnswered(turn) || !!turn.regeneration);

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
    if ([MESSAGE_TYPES.user, MESSAGE_TYPES.assistant, UPDATE_TYPE].includes(event.type)) turnOf(event).messages.push(event);
    else if (event.type === "run.started") Object.assign(turnOf(event), { start: event, end: undefined });
    else if (event.type === REGENERATION_TYPE) turnOf(event).regeneration = event;
    else if (event.type === ERROR_TYPE) turnOf(event).errorText = asText(event.data.errorText);
    else if (RUN_END_TYPES.includes(event.type)) turnOf(event).end = event;
  }
  for (const live of liveTurns) {
    const turn = Object.assign(turnOf(live), { live });
    // A step is stored while the next one streams, so times cannot tell them apart.
    live.skipTo(asCount(repliesIn(turn).findLast(({ data }) => data.live_events)?.data.live_events) ?? 0);
  }
  return [...turns.values()].sort((a, b) => a.epoch - b.epoch);
}

/** Returns a turn's streams that began after its latest stored answer. One clock has timed both. @param {TurnRecord} turn */
function unreplacedStreams(turn) {
  if (!turn.live || isTurnSettled(turn)) return [];

  const reply = repliesIn(turn).findLast(({ data }) => !data.partial);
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
  if (!isLatest) return hasAnswered(turn) ? "" : "not finished";
  if (state.until) return IN_PROGRESS;

  // Without live events there are no heartbeats, so a short silence means nothing.
  const silence = relayNow() - Math.max(live?.lastMs ?? 0, (turn.messages.at(-1) ?? start).ms);
  return silence > (live ? HEARTBEAT_TIMEOUT : STALE_MS) ? `silent for ${span(silence, true)}` : IN_PROGRESS;
}

/** @param {Passage["calls"]} calls */
const callsText = (calls = []) => calls.map(({ request, outcome }) => `${request} ${outcome}`).join("\n");

/**
 * Fills an element with a passage's texts and tool calls, which alternate. Unchanged nodes stay, and so does the user's selection.
 * @param {Element} body @param {Passage} passage
 */
function renderBody(body, { text, calls = [] }) {
  const nodes = body.childNodes;
  while (nodes.length > 2 * calls.length + 1) body.lastChild?.remove();
  while (nodes.length < 2 * calls.length + 1) body.append(el("span", { className: "call", dir: "ltr" }, el("span"), el("b")), "");

  // `plainText` needs one more character to see that a text is too long.
  const limited = text.slice(0, SUMMARY_CHARS + 1);
  for (let index = 0; index <= calls.length; index++) {
    const node = /** @type {Text} */ (nodes[2 * index]);
    const shown = plainText(limited.slice(calls[index - 1]?.offset, calls[index]?.offset));
    if (!shown.startsWith(node.data)) node.data = shown;
    else if (shown !== node.data) node.appendData(shown.slice(node.length));
  }
  for (const [index, { request, outcome, isDone }] of calls.entries()) {
    const { children, classList } = body.children[index];
    classList.toggle("done", isDone);
    setText(children[0], `${request} `);
    setText(children[1], outcome);
  }
}

export class Transcript {
  /** @type {TurnRecord[]} */
  turns = [];
  branch = new Branch();
  /** The runs whose live text a later turn has stored. @type {Set<unknown>} */
  salvagedRuns = new Set();
  hasStoredEvents = false;
  limit = TRANSCRIPT_ROWS;
  /** Whether loaded messages are not shown. */
  hasMore = false;
  /** @type {Map<Passage["key"], {element: HTMLElement, text: string, calls: string}>} */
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
    return this.turns.slice(-1).some(isTurnSettled);
  }

  /** Whether older events can change the text of a loaded message, or whether the user sees it. */
  get needsOlderEvents() {
    const { branch, turns, salvagedRuns } = this;
    // The answer that wins over a salvaged one is in an earlier turn.
    const startedRuns = new Set(turns.map(({ start }) => /** @type {unknown} */ (start?.run)));
    const lacksSalvagedRun = [...salvagedRuns].some((run) => !startedRuns.has(run));
    const follows = turns.at(-1)?.regeneration?.data.follows;
    const lacksFollowed = follows !== undefined && !branch.messages.some(({ id }) => id === follows);
    return branch.lacksParent || branch.lacksStart || lacksSalvagedRun || lacksFollowed;
  }

  /** @param {AepEvent[]} events The conversation's stored events, oldest first. @param {boolean} isEvicted Whether the older ones are gone. */
  update(events, isEvicted) {
    this.turns = groupTurns(events, this.live.turns.values());
    this.branch = new Branch(isEvicted);
    for (const event of events) this.branch.add(event);
    this.salvagedRuns = new Set(this.turns.flatMap(({ messages }) => messages.flatMap(({ data }) => data.salvages ?? [])));
    this.hasStoredEvents = events.length > 0;
  }

  showMore() {
    this.limit += TRANSCRIPT_ROWS;
  }

  /** Returns what follows a turn's stored messages. @param {TurnRecord} turn @param {Passage | undefined} reply Its last message, if that is its answer. */
  passagesAfterMessages(turn, reply) {
    const isLatest = turn === this.turns.at(-1);
    if (!turn.end && this.salvagedRuns.has(turn.start?.run) && !hasAnswered(turn)) return [];

    // The user sees the live text of only the latest turn, and a reload reads no other.
    const streams = isLatest || !this.hasStoredEvents ? unreplacedStreams(turn) : [];
    const passages = streams.map((stream) => livePassage(turn.epoch, stream));
    const remark = turnRemark(turn, isLatest);
    if (!passages.length && remark && !reply) {
      passages.push({ key: `${turn.epoch}`, style: "live", speaker: "Agent", text: "", remarks: [], notices: [] });
    }

    const last = passages.at(-1) ?? reply;
    if (!last) return passages;
    if (turn.regeneration) last.remarks.push("regeneration");
    if (remark) last.remarks.push(remark);
    if (last !== reply) last.notices.push(...this.noticesAboutTurn(turn, last));
    if (turn.errorText) last.notices.push(`The user got this error: ${turn.errorText}`);
    return passages;
  }

  /** @param {TurnRecord} turn @param {Passage} last The turn's last passage, which is no stored message. */
  noticesAboutTurn(turn, last) {
    const isLatest = turn === this.turns.at(-1);
    const hasReply = repliesIn(turn).length > 0;
    if (turn.regeneration && !hasReply && (turn.end || !isLatest)) return ["This regeneration has replaced nothing."];
    if (!last.text && (hasReply || !isLatest)) return [];

    if (isLatest && (this.live.error || this.live.progress !== "done")) return [this.live.error || "Loading…"];
    if (turn.live?.isPartial) return [isLatest && (turn.start || !turn.end) ? TEXT_MISSING : TEXT_UNLOADED];
    return isLatest && !turn.end && !turn.live ? ["There is no live text, or your token may not read it."] : [];
  }

  passages() {
    const stored = new StoredPassages(this.branch.discarded);
    for (const turn of this.turns) {
      const last = stored.addTurn(turn.messages);
      const endsWithReply = turn.messages.at(-1) === repliesIn(turn).at(-1);
      stored.list.push(...this.passagesAfterMessages(turn, endsWithReply ? last : undefined));
    }
    stored.markDiscarded();

    const latest = this.turns.at(-1);
    const isRegenerating = latest?.regeneration && !repliesIn(latest).length && turnRemark(latest, true) === IN_PROGRESS;
    if (isRegenerating) stored.markFollowersOf(latest.regeneration?.data.follows);
    return stored.list;
  }

  /** @param {Search} search @param {string} notice What precedes the loaded messages, or "". @param {boolean} canLoad Whether older events can be loaded. */
  draw(search, notice, canLoad) {
    const box = $("transcript");
    box.hidden = this.isEmpty;
    if (box.hidden) return;

    const isFound = (/** @type {Passage} */ { text, calls, notices }) =>
      !search.words.length || search.findsText(`${text}\n${callsText(calls)}`) || notices.some((one) => GAP_NOTICES.includes(one));
    const found = this.passages().filter(isFound);
    this.hasMore = found.length > this.limit;
    const isAtEnd = box.scrollTop === this.endScroll || box.scrollHeight - box.scrollTop - box.clientHeight < 30;
    // Earlier messages appear above, and must not move the one that the user reads.
    const anchor = $("passages").firstElementChild;
    const anchorTop = anchor?.getBoundingClientRect().top ?? 0;
    const { scrollTop } = box;

    $("earlier").hidden = !this.hasMore && !canLoad;
    const absence = !found.length && search.words.length ? "No message matches the search." : "";
    setText($("transcript-notice"), this.hasMore ? "" : `${absence} ${notice}`.trim());
    this.rows = new Map(found.slice(-this.limit).map((passage) => [passage.key, this.render(passage)]));
    arrange($("passages"), [...this.rows.values()].map(({ element }) => element));

    if (isAtEnd) box.scrollTop = box.scrollHeight;
    else if (anchor?.isConnected && box.scrollTop === scrollTop) box.scrollTop += anchor.getBoundingClientRect().top - anchorTop;
    this.endScroll = isAtEnd ? box.scrollTop : NaN;
  }

  /** @param {Passage} passage */
  render(passage) {
    const { key, style, speaker, text, remarks, notices, fate = "" } = passage;
    const row = this.rows.get(key) ?? {
      element: el("li", {}, el("h3", {}, el("span"), " ", el("small"), " ", el("em")), el("p", { className: "text", dir: "auto" }, ""), el("p", { className: "caution" })),
      text: "",
      calls: "",
    };
    const [heading, body, caution] = row.element.children;
    const className = fate ? `${style} discarded` : style;
    if (row.element.className !== className) row.element.className = className;
    setText(heading.children[0], speaker);
    setText(heading.children[1], remarks.join(" · "));
    setText(heading.children[2], fate);
    setText(caution, notices.join(" "));

    const calls = callsText(passage.calls);
    if (text !== row.text || calls !== row.calls) renderBody(body, passage);
    return Object.assign(row, { text, calls });
  }
}
