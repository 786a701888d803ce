// @ts-check
// Brings a conversation's record up to date with the relay's events. Nothing here reads or publishes.
//
// Events are applied to the record by the rules that pages use. The relay's copy never replaces the record, so whatever
// the relay has lost, the record loses nothing.
import {
  anchorAfter,
  anchorIndexIn,
  checkpointOf,
  chooseAnchor,
  guessFirstUnsaved,
  isAfter,
  isSuperseded,
  keyOf,
  supersededAfter,
} from "./checkpoint.js";
import { ConversationTurn } from "./conversation-turn.js";
import { MESSAGE_TYPES, compareTurns } from "./format.js";
import { withOvertakenAnswers } from "./overtaken-answers.js";
import { contentOf, endsAnswer, eventsOf, isOwnReply, isRestored, transcriptOf, turnOf } from "./record-content.js";
import { closeMessage, isSameJson } from "./ui-messages.js";

/**
 * @typedef {import("../client/types.js").RelayEvent} RelayEvent
 * @typedef {import("./checkpoint.js").Checkpoint} Checkpoint
 * @typedef {import("./ui-messages.js").ChatMessage} ChatMessage
 * @typedef {Pick<import("./conversation.js").Conversation, "messages" | "turns" | "hasOlder" | "incomplete">} RelayCopy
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
  const isFirstSave = !saved.length && !checkpoint;
  const turns = withEvents(relay.turns, ownEvents);
  const relayHasOwnEvents = turns === relay.turns;
  const events = turns.flatMap((turn) => turn.events);
  const copy = relay.hasOlder ? undefined : contentOf(relay);

  const hasStart = !relay.hasOlder && !relay.incomplete;
  const chosen = chooseEvents(record, checkpoint, turns, ownEvents, hasStart);
  const start = turnOf(eventsOf({ messages: chosen.kept, cutOff: checkpoint?.cutOff ?? copy?.cutOff ?? [] }));
  const transcript = isFirstSave && relayHasOwnEvents ? relay : transcriptOf([start, ...chosen.later]);
  const merged = contentOf(transcript);

  const last = checkpoint?.last;
  const relayLast = relay.turns.findLast((turn) => turn.events.length)?.events.at(-1);
  const isRelayBehind = last !== undefined && isAfter(last, relayLast && keyOf(relayLast));
  const ownRun = ownEvents[0]?.run;
  const superseded = supersededAfter(events, checkpoint);
  const { isReplay } = chosen;
  const content = withOvertakenAnswers(merged, { turns, checkpoint, superseded, ownRun, isReplay, isRelayBehind });
  const isTailWhole = chosen.isReplayWhole && content === merged;
  if (!checkpoint) keepLongerAnswer(content.messages, saved);

  const incomplete = isFirstSave ? relay.incomplete : checkpoint?.incomplete;
  const isEqual = copy
    ? (incomplete || !relay.incomplete) && isSameJson(copy, content)
    : isTailWhole && relayHasOwnEvents;
  const isInStep = isEqual && !isRelayBehind;
  const newest = events.at(-1);
  const nextLast = newest && isAfter(newest, last) ? keyOf(newest) : last;
  // The anchor is kept while the relay lacks the record's newest events, so that a later replay applies an earlier
  // turn's late events. It is dropped if the record gets events that `anchor.events` does not count.
  const keepsAnchor = checkpoint && isRelayBehind && content === merged && !chosen.hasOvertaken;
  const keptAnchor = keepsAnchor ? anchorAfter(events, checkpoint) : undefined;
  // The last turn's own server renews `offlineAt` after each merge, for as long as it applies.
  const keepsOfflineAt = nextLast?.run === last?.run && ownRun !== last?.run;
  return {
    messages: content.messages,
    checkpoint: {
      messages: content.messages.length,
      last: nextLast,
      anchor: isTailWhole || isInStep ? chooseAnchor(events, isTailWhole ? transcript : relay) : keptAnchor,
      cutOff: content.cutOff,
      needsRestoration: (!isInStep && content.messages.length > 0) || undefined,
      incomplete: incomplete || undefined,
      offlineAt: keepsOfflineAt ? checkpoint?.offlineAt : undefined,
      savedRun: ownEvents.some(endsAnswer) ? ownRun : checkpoint?.savedRun,
      superseded,
    },
  };
}

/**
 * Returns the saved messages that are kept, and the turns with the events that are applied to them. Those are the events
 * from the anchor on if none of them is missing (`isReplay`), and otherwise only the unsaved ones. `isReplayWhole` says
 * that the events from the anchor on give the same messages in the record as on a page.
 * @param {import("./chat-database.js").ChatRecord} record @param {Checkpoint | undefined} checkpoint
 * @param {ConversationTurn[]} turns @param {RelayEvent[]} ownEvents
 * @param {boolean} hasStart Whether `turns` reach back to the conversation's start.
 */
function chooseEvents({ messages, version }, checkpoint, turns, ownEvents, hasStart) {
  const saved = messages ?? [];
  const events = turns.flatMap((turn) => turn.events);
  const unsaved =
    checkpoint || !saved.length
      ? events.filter((event) => isAfter(event, checkpoint?.last))
      : events.slice(guessFirstUnsaved(events, saved));
  const anchorIndex = anchorIndexIn(events, checkpoint);
  const keptCount = anchorIndex === undefined ? -1 : saved.findLastIndex(({ id }) => id === checkpoint?.anchor?.id);
  const isReplay = keptCount >= 0;
  // A turn that began together with the first user message can sort before it, and no anchor precedes that one.
  const replaysAll = hasStart && keptCount === saved.findIndex(({ role }) => role === "user");

  const applied = new Set(
    isReplay ? events.slice(replaysAll ? 0 : anchorIndex) : [...ownAnswerIn(events, ownEvents, checkpoint), ...unsaved],
  );
  if (saved.length) for (const event of staleCopiesIn(turns, new Set(unsaved), version)) applied.delete(event);
  const overtaken = overtakenMessages(ownEvents, events, saved, isReplay).filter(
    (event) => !isAfter(event, checkpoint?.last) && !isSuperseded(event, checkpoint?.superseded),
  );
  const later = turns.map(({ events, state, end }) => ({
    events: events.filter((one) => applied.has(one)),
    state,
    end,
  }));
  return {
    kept: isReplay ? saved.slice(0, keptCount) : saved,
    later: [...later, turnOf(overtaken)],
    hasOvertaken: overtaken.length > 0,
    isReplay,
    isReplayWhole: isReplay && !unsaved.some(isRestored) && !overtaken.length,
  };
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
 * Returns the events of this server's answer, unless the record has a later turn. They are applied again, because
 * another server may have saved that answer from a relay that lacked some of its steps.
 * @param {RelayEvent[]} events @param {RelayEvent[]} ownEvents @param {Checkpoint} [checkpoint]
 */
function ownAnswerIn(events, ownEvents, checkpoint) {
  const run = ownEvents[0]?.run;
  if (run === undefined || run !== checkpoint?.last?.run) return [];
  return events.filter((event) => event.run === run && isOwnReply(event));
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
 * Returns this server's user message if the record lacks it, and no replay adds it. A replay does not add it if a
 * restoration has begun at the same moment and sorts after it.
 * @param {RelayEvent[]} ownEvents @param {RelayEvent[]} events @param {ChatMessage[]} saved @param {boolean} isReplay
 */
function overtakenMessages(ownEvents, events, saved, isReplay) {
  return ownEvents.filter((own) => {
    if (own.type !== MESSAGE_TYPES.user || saved.some(({ id }) => id === own.subject)) return false;
    const later = events.filter((event) => isAfter(event, keyOf(own)));
    return (!isReplay || later.some(isRestored)) && !later.some(({ data }) => data?.removes?.includes?.(own.subject));
  });
}

/** Without a checkpoint, only its length shows that the saved answer is newer than the relay's. @param {ChatMessage[]} merged @param {ChatMessage[]} saved */
function keepLongerAnswer(merged, saved) {
  const answer = saved.at(-1);
  const index = merged.findLastIndex(({ id }) => id === answer?.id);
  if (answer?.role === "assistant" && answer.parts.length > merged[index]?.parts.length)
    merged[index] = closeMessage(answer);
}
