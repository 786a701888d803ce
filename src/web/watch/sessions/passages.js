// @ts-check
// Turns a conversation's stored messages into the transcript's passages, and marks those that its user no longer sees.
import { MESSAGE_TYPES } from "../../library/answers/format.js";
import { asCount, asText, isObject } from "../../shared/event.js";
import { count, shortTime } from "../../shared/words.js";
import { lacksContent } from "./conversation.js";
import { SUMMARY_CHARS } from "./summary.js";
/** @import { currentBranch } from "../../library/answers/branch.js" */
/** @import { AepEvent } from "../../shared/event.js" */

export const TEXT_WITHHELD = "The text is not captured, or your token may not read it.";
export const START_MISSING = "The start of this message is missing.";

/**
 * @typedef {object} Passage A message, a live text, or a notice about a turn.
 * @property {AepEvent | string} key Identifies its row.
 * @property {"user" | "agent" | "live" | "aside"} style
 * @property {string} speaker
 * @property {string} text
 * @property {string[]} remarks Follow the speaker.
 * @property {string[]} notices Say what the text lacks.
 * @property {string} [fate] Why the user no longer sees it.
 *
 * @typedef {object} MessageRecord A message with its continuations.
 * @property {AepEvent} event The latest event that has stored it from its start, or else its oldest loaded continuation.
 * @property {string[]} partTexts The text of each part.
 * @property {string[]} partNames What each part is, or "" for text and for the start of a step.
 * @property {Passage} passage
 */

/** @param {AepEvent} message */
export const messageText = ({ data }) => asText(data.text) ?? "";

/** Returns the text of each part that an event stores. A text part has only its `length`. @param {AepEvent} message */
function partTextsOf(message) {
  const { parts } = message.data;
  const text = messageText(message);
  if (!Array.isArray(parts)) return [text];

  let end = 0;
  const texts = parts.map((part) => {
    const start = end;
    if (isObject(part) && part.type === "text") end += asCount(part.length) ?? 0;
    return text.slice(start, end);
  });
  // Another publisher's parts may not describe the text.
  return end === text.length ? texts : [text];
}

/** Says what a part is, unless it is text or the start of a step. @param {unknown} part */
function partNameOf(part) {
  const { type, toolName } = isObject(part) ? part : {};
  const name = asText(type) ?? "text";
  if (name === "text" || name === "step-start") return "";
  if (name === "reasoning") return name;

  const tool = name === "dynamic-tool" ? asText(toolName) : /^tool-(.+)/s.exec(name)?.[1];
  return tool ? `a call of the tool ${tool}` : `a part of the type ${name}`;
}

/** Describes a message that has no text. @param {MessageRecord} record */
function describeTextless({ partNames }) {
  const names = new Intl.ListFormat("en").format(new Set(partNames.filter(Boolean)));
  return names ? `This message consists of ${names}. Its event has the details.` : "This message has no text.";
}

/** Returns whether a message with a known id needs no passage of its own. @param {AepEvent} message @param {MessageRecord} known */
function isSameMessage(message, { event, passage }) {
  if (message.type !== event.type) return false;
  if (message.type === MESSAGE_TYPES.assistant) return messageText(message).startsWith(passage.text);

  const contentOf = (/** @type {AepEvent} */ { data }) => JSON.stringify([data.text, data.parts]);
  return message.data.text !== undefined && contentOf(message) === contentOf(event);
}

/** Counts the loaded parts that a continuation keeps. @param {MessageRecord} record @param {AepEvent} continuation */
function keptParts({ event: { data } }, continuation) {
  const missing = data.continues === undefined ? 0 : (asCount(data.keep) ?? 0);
  return Math.max((asCount(continuation.data.keep) ?? Infinity) - missing, 0);
}

/** Says what a message's text lacks. @param {MessageRecord} record */
function noticesAbout(record) {
  const { event, passage: { text } } = record;
  const { data } = event;
  const isWithheld = data.text === undefined && lacksContent(event);
  return [
    isWithheld ? TEXT_WITHHELD : !text && describeTextless(record),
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

  /** @param {ReturnType<typeof currentBranch>["discarded"]} discarded */
  constructor(discarded) {
    this.discarded = discarded;
  }

  /** Returns the passage that shows a message, unless the message is a duplicate. @param {AepEvent} message */
  add(message) {
    const { data, subject = message.id } = message;
    if (this.discarded.get(data)?.reason === "duplicate") return undefined;

    const continued = this.byId.get(data.continues);
    const record = continued ?? this.recordFor(data.continues ?? subject, message);
    const kept = continued ? keptParts(continued, message) : 0;
    record.partTexts = [...record.partTexts.slice(0, kept), ...partTextsOf(message)];
    record.partNames = [...record.partNames.slice(0, kept), ...[data.parts ?? []].flat().map(partNameOf)];

    const { passage } = record;
    passage.text = record.partTexts.join("");
    passage.notices = noticesAbout(record);
    // The remarks about an earlier turn no longer describe the message.
    passage.remarks = [shortTime(record.event.ms)];
    if (data.continues !== undefined) passage.remarks.push("continued");
    if (data.salvages) passage.remarks.push("not finished", "salvaged from live text");
    return passage;
  }

  /** Returns the record of a message that an event stores from its start. @param {unknown} id @param {AepEvent} event */
  recordFor(id, event) {
    const { list } = this;
    const earlier = this.byId.get(id);
    const replacesEarlier = earlier && this.discarded.get(earlier.event.data)?.by.data === event.data;
    if (earlier && isSameMessage(event, earlier)) {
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
    const record = { event, partTexts: [], partNames: [], passage };
    this.byId.set(id, record);
    this.records.push(record);
    return record;
  }

  /** Gives each passage its fate. Call it once all messages are added. */
  markDiscarded() {
    for (const { event, passage } of this.records) {
      const { reason, by } = this.discarded.get(event.data) ?? {};
      if (!by) continue;

      if (reason === "removed") passage.fate = "removed";
      else if (by.data.restores) passage.fate = "replaced by the application's record";
      else if (by.role === "user" && !this.repeatedQuestions.has(by.data)) passage.fate = "replaced by an edit";
      else if (by.role === "user" || by.data.parent !== undefined) passage.fate = "replaced by a regeneration";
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
