// @ts-check
// Adds to a record what a turn has stored after a later turn had begun, if no replay from the anchor does so.
import { isAfter, isSuperseded } from "./checkpoint.js";
import { MESSAGE_TYPES } from "./format.js";
import { contentOf, endsAnswer, eventsOf, isOwnReply, isRestored, transcriptOf, turnOf } from "./record-content.js";
import { hasRun } from "./regeneration.js";
import { isSameJson } from "./ui-messages.js";

/**
 * @typedef {import("../client/types.js").RelayEvent} RelayEvent
 * @typedef {import("./checkpoint.js").Checkpoint} Checkpoint
 * @typedef {import("./conversation-turn.js").ConversationTurn} ConversationTurn
 * @typedef {import("./record-content.js").Content} Content
 * @typedef {import("./ui-messages.js").ChatMessage} ChatMessage
 *
 * @typedef {object} Merge
 * @property {ConversationTurn[]} turns The relay's turns, with the events of this server's.
 * @property {Checkpoint} [checkpoint] The record's checkpoint before the merge.
 * @property {Checkpoint["superseded"]} superseded The superseded messages after the merge.
 * @property {string} [ownRun] The run of this server's turn.
 * @property {boolean} isReplay Whether the merge has applied all events from the anchor on.
 * @property {boolean} isRelayBehind Whether the relay lacks the record's newest events.
 */

/**
 * Adds the answers that the merge has skipped or a restoration has replaced. Returns `merged` itself if there are none.
 * @internal
 * @param {Content} merged @param {Merge} merge
 */
export function withOvertakenAnswers(merged, merge) {
  const { turns, superseded, ownRun, isReplay } = merge;
  const skipped = isReplay ? [] : skippedTurns(merge);
  let content = merged;
  for (const turn of turns) {
    const isSkipped = skipped.includes(turn);
    if ((isSkipped || turn.run === ownRun) && !turn.events.some((event) => isSuperseded(event, superseded)))
      content = withOvertakenAnswer(content, turn, merge, isSkipped);
  }
  return content;
}

/**
 * Returns the earlier turns whose answer may have ended after the record's last turn was saved. Without a replay, a
 * merge skips their events. Other servers' turns count only if the relay lacks the newest events.
 * @param {Merge} merge
 */
function skippedTurns({ turns, checkpoint, ownRun, isRelayBehind }) {
  const { anchor, last } = checkpoint ?? {};
  const first = isRelayBehind ? turns.findIndex(({ run }) => run === anchor?.run) : -1;
  return turns.filter(({ run, events }, index) => {
    const isRecent = first >= 0 && index >= first && !events.some(isRestored);
    const hasEnded = events.some((event) => endsAnswer(event) && !isAfter(event, last));
    return (isRecent || run === ownRun) && run !== last?.run && hasEnded;
  });
}

/**
 * Adds what a turn has stored of its answer, if a later restoration has replaced the answer or the merge has skipped its
 * events. Returns `content` itself if nothing is missing, or if adding the answer would undo a later action.
 * @param {Content} content @param {ConversationTurn} turn @param {Merge} merge @param {boolean} isSkipped
 * @returns {Content}
 */
function withOvertakenAnswer(content, turn, { turns, ownRun }, isSkipped) {
  const { run, events, state, end, hasAnswered } = turn;
  const later = turns.slice(turns.indexOf(turn) + 1).flatMap(({ events }) => events);
  if (!isSkipped && !later.some(isRestored)) return content;

  // Only a new user message leaves the answer as it is. It also shows where the answer belongs.
  const isCopy = (/** @type {RelayEvent} */ event) =>
    isRestored(event) || (hasAnswered && event.data?.salvages === run);
  const next = later.find((event) => !isCopy(event) && /^(message|x)\./.test(event.type));
  if (next && (next.type !== MESSAGE_TYPES.user || next.data?.parent !== undefined || next.data?.removes?.length))
    return content;
  // The relay may come from a backup. Only a later user message shows where another server's answer belongs.
  if (!next && run !== ownRun) return content;

  const nextId = next?.subject ?? nextUserMessage(content.messages, events)?.id;
  const count = nextId ? content.messages.findIndex(({ id }) => id === nextId) : content.messages.length;
  const earlier = content.messages.slice(0, count);
  const question = events.find(({ type }) => type === MESSAGE_TYPES.user)?.subject;
  if (count < 0 || (question && question !== earlier.findLast(({ role }) => role === "user")?.id)) return content;

  const start = turnOf(eventsOf({ ...content, messages: earlier }));
  const rest = turnOf(eventsOf({ ...content, messages: content.messages.slice(count) }));
  const whole = contentOf(transcriptOf([start, { events: events.filter(isOwnReply), state, end }, rest]));
  const undoesAction = shortensAnswer(earlier.at(-1), whole.messages) || dropsUserMessage(content, whole, events);
  return undoesAction || isSameJson(whole, content) ? content : whole;
}

/**
 * Returns whether a regeneration's events remove a user message that their `removes` does not list.
 * @param {Content} before @param {Content} after @param {RelayEvent[]} events
 */
function dropsUserMessage(before, after, events) {
  const known = new Set([...after.messages.map(({ id }) => id), ...events.flatMap(({ data }) => data?.removes ?? [])]);
  return before.messages.some(({ id, role }) => role === "user" && !known.has(id));
}

/**
 * Returns whether `messages` have the saved answer without its last parts, or without one of its tool results. Another
 * server may have salvaged those, or added them in a continuation that `superseded` no longer lists.
 * @param {ChatMessage | undefined} saved @param {ChatMessage[]} messages
 */
function shortensAnswer(saved, messages) {
  const answer = messages.findLast(({ id }) => id === saved?.id);
  if (!saved || !answer) return false;

  const isShorter = answer.parts.length < saved.parts.length;
  if (isShorter && answer.parts.every((part, index) => isSameJson(part, saved.parts[index]))) return true;

  const keptCalls = new Set(answer.parts.filter(hasRun).map(({ toolCallId }) => toolCallId));
  return saved.parts.some((part) => hasRun(part) && !keptCalls.has(part.toolCallId));
}

/**
 * Returns the first user message after the one that a turn answers or continues. The relay may have lost its event.
 * @param {ChatMessage[]} messages @param {RelayEvent[]} events
 */
function nextUserMessage(messages, events) {
  const ids = events.map(({ type, subject, data }) =>
    type === MESSAGE_TYPES.user ? subject : (data?.follows ?? data?.continues),
  );
  const index = messages.findIndex(({ id }) => ids.includes(id));
  return index < 0 ? undefined : messages.slice(index + 1).find(({ role }) => role === "user");
}
