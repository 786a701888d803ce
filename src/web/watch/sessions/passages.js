// @ts-check
// Turns a conversation's stored messages into the transcript's passages, and marks those that its user no longer sees.
import { MESSAGE_TYPES, UPDATE_TYPE } from "../../library/answers/format.js";
import { asCount, asText, isObject } from "../../shared/event.js";
import { count, member, shortTime } from "../../shared/words.js";
import { lacksContent } from "./conversation.js";
import { SUMMARY_CHARS } from "./summary.js";
/** @import { Branch } from "../../library/answers/branch.js" */
/** @import { AepEvent } from "../../shared/event.js" */

export const TEXT_WITHHELD = "The text is not captured, or your token may not read it.";
export const START_MISSING = "The start of this message is missing.";
/** Maximum characters of a tool call's input, and of its result. */
const CALL_CHARS = 200;

/**
 * @typedef {object} Passage A message, a live text, or a notice about a turn.
 * @property {AepEvent | string} key Identifies its row.
 * @property {"user" | "agent" | "live" | "aside"} style
 * @property {string} speaker
 * @property {string} text
 * @property {(ToolCall & {offset: number})[]} [calls] Each stands at its `offset` in the text.
 * @property {string[]} remarks Follow the speaker.
 * @property {string[]} notices Say what the text lacks.
 * @property {string} [fate] Why the user no longer sees it.
 *
 * @typedef {{request: string, outcome: string, isDone: boolean}} ToolCall
 *
 * @typedef {object} ShownPart A part of a message.
 * @property {string} text
 * @property {string} [name] What it is, unless it is text or the start of a step.
 * @property {ToolCall} [call]
 *
 * @typedef {object} MessageRecord A message with its continuations.
 * @property {AepEvent} event The latest event that has stored it from its start, or else its oldest loaded continuation.
 * @property {ShownPart[]} parts
 * @property {number} [missing] How many parts precede them, but are not loaded.
 * @property {boolean} [isContinued] Whether a later turn has added to it.
 * @property {Passage} passage
 */

/** @param {AepEvent} message */
export const messageText = ({ data }) => asText(data.text) ?? "";

/** Returns the start of a value's JSON, or "". @param {unknown} value */
function briefJson(value) {
  const json = JSON.stringify(value) ?? "";
  return json.length > CALL_CHARS ? `${json.slice(0, CALL_CHARS)}…` : json;
}

/** Says how far a tool call has come. @param {Record<string, unknown>} part */
function callOutcome({ state, approval, preliminary, output, errorText }) {
  const isApproved = isObject(approval) ? approval.approved : undefined;
  if (state === "output-available" && !preliminary) return `returned ${briefJson(output) || "nothing"}`;
  if (state === "output-denied" || isApproved === false) return "denied";
  if (state === "output-error") return `error ${briefJson(errorText)}`;
  if (state === "approval-requested") return "not approved";
  return isApproved ? "approved, no result" : "no result";
}

/** @param {unknown} stored @param {string} text @returns {ShownPart} */
function showPart(stored, text) {
  const part = isObject(stored) ? stored : {};
  const type = asText(part.type) ?? "text";
  if (type === "text" || type === "step-start") return { text };

  const tool = type === "dynamic-tool" ? asText(part.toolName) : /^tool-(.+)/s.exec(type)?.[1];
  if (!tool) return { text, name: type === "reasoning" ? type : `a part of the type ${type}` };

  const outcome = callOutcome(part);
  return { text, call: { request: `${tool}(${briefJson(part.input)})`, outcome, isDone: outcome.startsWith("returned") } };
}

/** Returns the payload that was too large for one event. @param {AepEvent[]} fragments @returns {AepEvent["data"]} */
function joinFragments(fragments) {
  const text = fragments.map(messageText).join("");
  try {
    return { ...JSON.parse(fragments.map(({ data }) => member(data, "fragment.json")).join("")), text };
  } catch {
    return { text };
  }
}

/** Returns a payload's parts, and the earlier ones that it has `changed`. A stored text part has only its `length`. @param {AepEvent["data"]} data */
function readParts(data) {
  const listOf = (/** @type {unknown} */ value) => (Array.isArray(value) ? value : []);
  const text = asText(data.text) ?? "";
  let end = 0;
  const parts = listOf(data.parts).map((part) => {
    const start = end;
    if (part?.type === "text") end += asCount(part.length) ?? 0;
    return showPart(part, text.slice(start, end));
  });
  // Another publisher's parts may not describe the text.
  if (end < text.length) parts.push({ text: text.slice(end) });

  const changed = listOf(data.changed).filter(isObject);
  return { parts, changed: changed.map(({ index, part }) => ({ index, part: showPart(part, (isObject(part) && part.type === "text" && asText(part.text)) || "") })) };
}

/** The transcript is built for each frame, and a tool's result can be large. @type {WeakMap<AepEvent, ReturnType<typeof readParts>>} */
const partsByEvent = new WeakMap();

/** Applies a message's events to its parts, and returns those. @param {Pick<MessageRecord, "parts" | "missing">} record @param {AepEvent[]} events */
function applyParts(record, events) {
  const { parts } = record;
  for (const [position, event] of events.entries()) {
    const { fragment } = event.data;
    // The last fragment stands for its payload, unless an earlier one is missing.
    const number = Number(member(fragment, "number"));
    const start = position - number;
    if (fragment && (number + 1 !== member(fragment, "count") || member(events[start]?.data, "fragment.number") !== 0)) continue;

    const own = partsByEvent.get(event) ?? readParts(fragment ? joinFragments(events.slice(start, position + 1)) : event.data);
    partsByEvent.set(event, own);
    const keep = event.data.continues === undefined ? 0 : (asCount(event.data.keep) ?? (record.missing ?? 0) + parts.length);
    const missing = (record.missing = Math.min(record.missing ?? keep, keep));
    parts.splice(keep - missing);
    for (const part of own.parts) parts.push(part);
    for (const { index, part } of own.changed) if (parts[Number(index) - missing]) parts[Number(index) - missing] = part;
  }
  return parts;
}

/** Joins parts into a text, and the tool calls within it. @param {ShownPart[]} parts */
function joinParts(parts) {
  let text = "";
  const calls = [];
  for (const part of parts) {
    if (part.call) calls.push({ ...part.call, offset: text.length });
    text += part.text;
  }
  return { text, calls };
}

/** Groups the events of one turn by message. An answer can have an event for each step. @param {AepEvent[]} events */
function groupSteps(events) {
  /** @type {AepEvent[][]} */
  const groups = [];
  for (const event of events) {
    const { continues, salvages } = event.data;
    const group = groups.at(-1) ?? [];
    const [first] = group;
    const isSameWriter = first?.type === event.type && first.data.salvages === salvages;
    if (isSameWriter && continues === storedIdOf(first)) group.push(event);
    else groups.push([event]);
  }
  return groups;
}

/** Returns the id of the message that an event stores or continues. @param {AepEvent} event */
const storedIdOf = ({ data, subject, id }) => data.continues ?? subject ?? id;

/** Describes a message that has neither text nor tool calls. @param {MessageRecord} record */
function describeTextless({ parts }) {
  const names = new Intl.ListFormat("en").format(new Set(parts.flatMap(({ name }) => name ?? [])));
  return names ? `This message consists of ${names}. Its event has the details.` : "This message has no text.";
}

/** Returns whether a message with a known id needs no passage of its own. @param {AepEvent[]} steps @param {MessageRecord} known */
function isSameMessage(steps, { event, passage }) {
  const [message] = steps;
  if (message.type !== event.type) return false;
  if (message.type === MESSAGE_TYPES.assistant) {
    const { text, calls } = joinParts(applyParts({ parts: [] }, steps));
    // No call that has run may vanish behind another one.
    const isKept = (/** @type {ToolCall} */ { request, isDone }, /** @type {number} */ index) =>
      calls[index]?.request === request && (calls[index].isDone || !isDone);
    return text.startsWith(passage.text) && !!passage.calls?.every(isKept);
  }

  const contentOf = (/** @type {AepEvent} */ { data }) => JSON.stringify([data.text, data.parts]);
  return message.data.text !== undefined && contentOf(message) === contentOf(event);
}

/** Says what a message's text lacks. @param {MessageRecord} record */
function noticesAbout(record) {
  const { event, passage: { text, calls } } = record;
  const { data } = event;
  const isWithheld = data.text === undefined && lacksContent(event);
  return [
    isWithheld ? TEXT_WITHHELD : !text && !calls?.length && describeTextless(record),
    data.continues !== undefined && START_MISSING,
    data.truncated === true && "The publisher has shortened this message.",
    text.length > SUMMARY_CHARS && `These are the first ${count(SUMMARY_CHARS)} characters. The download has all.`,
  ].filter((notice) => notice !== false);
}

export class StoredPassages {
  /** In the transcript's order. The transcript adds its other passages. @type {Passage[]} */
  list = [];
  /** The latest version of each message. @type {Map<unknown, MessageRecord>} */
  byId = new Map();
  /** All versions. @type {MessageRecord[]} */
  records = [];
  /** The payloads of the questions that are stored again unchanged, to get another answer. @type {Set<unknown>} */
  repeatedQuestions = new Set();

  /** @param {Branch["discarded"]} discarded */
  constructor(discarded) {
    this.discarded = discarded;
  }

  /** Adds a turn's messages and updates, and returns the passage that shows its last message. @param {AepEvent[]} events */
  addTurn(events) {
    let last;
    for (const steps of groupSteps(events)) {
      const [{ type, data }] = steps;
      const updated = this.byId.get(data.continues);
      if (type !== UPDATE_TYPE) last = this.add(steps);
      else if (updated) this.extend(updated, steps);
    }
    return last;
  }

  /** Returns the passage that shows a message, unless the message is a duplicate. @param {AepEvent[]} steps */
  add(steps) {
    const { data } = steps[0];
    if (this.discarded.get(data)?.reason === "duplicate") return undefined;

    const record = this.byId.get(data.continues) ?? this.recordFor(steps);
    this.extend(record, steps);
    const salvagesOwnSteps = !!data.salvages && data.salvages === record.event.run;
    record.isContinued = data.continues !== undefined && (record.isContinued || !salvagesOwnSteps);

    // The remarks about an earlier turn no longer describe the message.
    const { passage } = record;
    passage.remarks = [shortTime(record.event.ms)];
    if (record.isContinued) passage.remarks.push("continued");
    if (data.salvages) passage.remarks.push("not finished", "salvaged from live text");
    else if (steps.at(-1)?.data.cut_off) passage.remarks.push("cut off");
    return passage;
  }

  /** @param {MessageRecord} record @param {AepEvent[]} events */
  extend(record, events) {
    Object.assign(record.passage, joinParts(applyParts(record, events)));
    record.passage.notices = noticesAbout(record);
  }

  /** Returns the record of a message that events store from its start. @param {AepEvent[]} steps */
  recordFor(steps) {
    const { list } = this;
    const [event] = steps;
    const id = storedIdOf(event);
    const earlier = this.byId.get(id);
    const replacesEarlier = earlier && this.discarded.get(earlier.event.data)?.by.data === event.data;
    if (earlier && isSameMessage(steps, earlier)) {
      if (event.type === MESSAGE_TYPES.user) this.repeatedQuestions.add(event.data);
      // A message that returns to the conversation follows all others.
      if (!replacesEarlier) list.push(...list.splice(list.lastIndexOf(earlier.passage), 1));
      return Object.assign(earlier, { event });
    }

    const isUser = event.type === MESSAGE_TYPES.user;
    /** @type {Passage} */
    const passage = { key: event, style: isUser ? "user" : "agent", speaker: isUser ? "User" : "Agent", text: "", remarks: [], notices: [] };
    const keepsPlace = replacesEarlier && !isUser && !event.data.restores;
    list.splice(keepsPlace ? list.lastIndexOf(earlier.passage) + 1 : Infinity, 0, passage);

    /** @type {MessageRecord} */
    const record = { event, parts: [], passage };
    this.byId.set(id, record);
    this.records.push(record);
    return record;
  }

  /** Gives each passage its fate. Call it once all messages are added. */
  markDiscarded() {
    for (const { event, passage } of this.records) {
      const { reason, by } = this.discarded.get(event.data) ?? {};
      if (!by) continue;

      if (reason === "removed" && by.role === "user") passage.fate = "removed";
      else if (by.data.restores) passage.fate = "replaced by the application's record";
      else if (by.role === "user" && !this.repeatedQuestions.has(by.data)) passage.fate = "replaced by an edit";
      else if (by.role === "user" || by.data.parent !== undefined || reason === "removed") passage.fate = "replaced by a regeneration";
      else passage.fate = "replaced";
    }
  }

  /** Marks what follows a message, because the user does not see that during a regeneration. @param {unknown} id */
  markFollowersOf(id) {
    const followed = this.byId.get(id)?.passage;
    if (!followed) return;

    const followers = new Set(this.list.slice(this.list.lastIndexOf(followed) + 1));
    for (const { passage } of this.records) if (followers.has(passage)) passage.fate ??= "being regenerated";
  }
}
