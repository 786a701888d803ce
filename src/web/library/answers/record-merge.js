// @ts-check
// Brings a conversation's record up to date with the relay's events. Nothing here reads or publishes.
//
// Events are applied to the record by the rules that pages use. The relay's copy never replaces the record, so whatever
// the relay has lost, the record loses nothing.
import { currentBranch } from "./branch.js";
import { anchorIndexIn, checkpointOf, chooseAnchor, guessFirstUnsaved, isAfter, keyOf } from "./checkpoint.js";
import { ConversationTurn } from "./conversation-turn.js";
import { cutOffIds } from "./cut-off.js";
import { MESSAGE_TYPES, compareTurns } from "./format.js";
import { closeMessage, isSameJson, unpackMessages } from "./ui-messages.js";

/**
 * @typedef {import("../client/types.js").RelayEvent} RelayEvent
 * @typedef {import("./checkpoint.js").Checkpoint} Checkpoint
 * @typedef {import("./ui-messages.js").ChatMessage} ChatMessage
 * @typedef {import("./ui-messages.js").Transcript} Transcript
 * @typedef {Pick<import("./conversation.js").Conversation, "messages" | "turns" | "hasOlder" | "incomplete">} RelayCopy
 * @typedef {{messages: ChatMessage[], cutOff: string[]}} Content
 */

/**
 * Returns the messages and the checkpoint of the record's next version. If `relay` has older pages, then
 * `needsRestoration` only says that these pages are needed, and the result must not be used.
 * @internal
 * @param {import("./chat-database.js").ChatRecord} record @param {RelayCopy} relay
 * @param {RelayEvent[]} [ownEvents] Those of this server's turn, which the relay may have lost.
 * @returns {{messages: ChatMessage[], checkpoint: Checkpoint}}
 */
export function mergeRecord(record, relay, ownEvents = []) {
  const saved = record.messages ?? [];
  const checkpoint = checkpointOf(record);
  const turns = withEvents(relay.turns, ownEvents);
  const events = turns.flatMap((turn) => turn.events);
  const anchorIndex = anchorIndexIn(events, checkpoint);
  const anchorPlace = anchorIndex === undefined ? -1 : saved.findLastIndex(({ id }) => id === checkpoint?.anchor?.id);
  const isReplay = anchorPlace >= 0;

  const unsaved =
    checkpoint || !saved.length
      ? events.filter((event) => isAfter(event, checkpoint?.last))
      : events.slice(guessFirstUnsaved(events, saved));
  const applied = new Set(isReplay ? events.slice(anchorIndex) : unsaved);
  if (saved.length) for (const event of staleCopiesIn(turns, new Set(unsaved), record.version)) applied.delete(event);

  const copy = relay.hasOlder ? undefined : contentOf(relay);
  const isFirstSave = !saved.length && !checkpoint;
  const start = {
    messages: isReplay ? saved.slice(0, anchorPlace) : saved,
    cutOff: checkpoint?.cutOff ?? copy?.cutOff ?? [],
  };
  const overtaken = overtakenMessages(ownEvents, events, saved).filter(
    ({ id }) => !unsaved.some((event) => event.id === id),
  );
  const later = turns.map(({ events, state, end }) => ({
    events: events.filter((event) => applied.has(event)),
    state,
    end,
  }));
  const transcript =
    isFirstSave && turns === relay.turns ? relay : transcriptOf([turnOf(eventsOf(start)), ...later, turnOf(overtaken)]);
  const content = contentOf(transcript);
  if (!checkpoint) keepLongerAnswer(content.messages, saved);

  const incomplete = isFirstSave ? relay.incomplete : checkpoint?.incomplete;
  const newest = relay.turns.at(-1)?.events.at(-1);
  const isBehind = checkpoint?.last !== undefined && (!newest || isAfter(checkpoint.last, keyOf(newest)));
  const isTailWhole = isReplay && !unsaved.some(isRestored) && !overtaken.length;
  const isEqual = copy !== undefined && (incomplete || !relay.incomplete) && isSameJson(copy, content);
  const isInStep = !isBehind && (copy ? isEqual : isTailWhole && turns === relay.turns);
  const newestKnown = events.at(-1);
  return {
    messages: content.messages,
    checkpoint: {
      messages: content.messages.length,
      last: newestKnown && isAfter(newestKnown, checkpoint?.last) ? keyOf(newestKnown) : checkpoint?.last,
      anchor: isTailWhole ? chooseAnchor(events, transcript) : isInStep ? chooseAnchor(events, relay) : undefined,
      cutOff: content.cutOff,
      needsRestoration: (!isInStep && content.messages.length > 0) || undefined,
      incomplete: incomplete || undefined,
    },
  };
}

/** @param {RelayEvent} event */
function isRestored({ data }) {
  return data?.restores !== undefined || data?.restored !== undefined;
}

/** Adds the events of one turn. Returns `turns` itself if it has them all. @param {ConversationTurn[]} turns @param {RelayEvent[]} events */
function withEvents(turns, events) {
  if (!events.length) return turns;
  const { run, epoch } = keyOf(events[0]);
  const known = turns.find((turn) => turn.run === run);
  const whole = new ConversationTurn(run, epoch);
  for (const event of [...(known?.events ?? []), ...events]) whole.addStored(event, Number(event.seq));
  if (whole.events.length === known?.events.length) return turns;
  return [...turns.filter((turn) => turn !== known), whole].sort(compareTurns);
}

/**
 * Returns the events that could replace saved messages with less: the salvaged copy of a stored answer, and a
 * restoration that is unfinished or comes from a version that the record has reached.
 * @param {ConversationTurn[]} turns @param {Set<RelayEvent>} unsaved @param {number} version
 */
function staleCopiesIn(turns, unsaved, version) {
  const answered = new Set(turns.filter((turn) => turn.hasAnswered).map(({ run }) => run));
  return turns.flatMap((turn) => {
    const restored = turn.events.find(isRestored)?.data;
    const isStale = restored && (restored.restored <= version || !turn.isRestoration);
    return turn.events.filter((event) => (isStale && unsaved.has(event)) || answered.has(event.data?.salvages));
  });
}

/**
 * Returns this server's user message if a restoration has begun at the same moment, sorts after it, and lacks it.
 * @param {RelayEvent[]} ownEvents @param {RelayEvent[]} events @param {ChatMessage[]} saved
 */
function overtakenMessages(ownEvents, events, saved) {
  return ownEvents.filter((own) => {
    if (own.type !== MESSAGE_TYPES.user || saved.some(({ id }) => id === own.subject)) return false;
    const later = events.filter((event) => isAfter(event, keyOf(own)));
    return later.some(isRestored) && !later.some(({ data }) => data?.removes?.includes?.(own.subject));
  });
}

/** Returns events that would store the saved messages. @param {Content} saved @returns {RelayEvent[]} */
function eventsOf(saved) {
  const cutOff = new Set(saved.cutOff);
  return saved.messages.map(({ id, role, parts, metadata }) => {
    const type = role === "user" ? MESSAGE_TYPES.user : MESSAGE_TYPES.assistant;
    const data = { parts, metadata, cut_off: cutOff.has(id) };
    return { id, type, subject: id, data, time: "", source: "", agent: "" };
  });
}

/** @param {RelayEvent[]} events @returns {import("./ui-messages.js").StoredTurn} */
function turnOf(events) {
  return { events, state: "finished", end: undefined };
}

/** @param {Transcript["turns"]} turns @returns {Transcript} */
function transcriptOf(turns) {
  return { turns, messages: currentBranch(turns.flatMap(({ events }) => events)).messages };
}

/** Returns what a conversation has if no turn stores any more. @param {Transcript} transcript @returns {Content} */
function contentOf({ messages, turns }) {
  const stalled = turns.map(({ events, end }) => ({ events, end, state: /** @type {const} */ ("stalled") }));
  const unpacked = unpackMessages({ messages, turns: stalled, hasOlder: false }).map(closeMessage);
  const cutOff = cutOffIds({ messages, turns: stalled });
  return { messages: unpacked, cutOff: unpacked.flatMap(({ id }) => (cutOff.has(id) ? id : [])) };
}

/** Without a checkpoint, only its length shows that the saved answer is newer than the relay's. @param {ChatMessage[]} merged @param {ChatMessage[]} saved */
function keepLongerAnswer(merged, saved) {
  const answer = saved.at(-1);
  const index = merged.findLastIndex(({ id }) => id === answer?.id);
  if (answer?.role === "assistant" && answer.parts.length > merged[index]?.parts.length)
    merged[index] = closeMessage(answer);
}
