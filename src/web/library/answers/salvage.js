// @ts-check
// Recovers what an open turn has shown but not stored, so that the next turn can store it.
import { REGENERATION_TYPE } from "./format.js";
import { MessageBuilder } from "./message-builder.js";
import { packPieces } from "./message-pieces.js";
import { hasRunTool, replacementAfter } from "./regeneration.js";
import { chunkDecoder } from "./ui-chunks.js";
import { closeMessage, messageBeforeLive, replyIdOf } from "./ui-messages.js";

/**
 * @typedef {import("./ui-messages.js").ChatMessage} ChatMessage
 *
 * @typedef {object} Salvaged
 * @property {ChatMessage[]} stored The messages, with the open turn's answer as far as it has come.
 * @property {import("./turn.js").NewMessage[]} salvage The payloads that store the rest of that answer.
 *
 * @typedef {{readMessages: import("./message-builder.js").ReadMessages, onError: (error: unknown) => void}} Sdk
 */

/**
 * @internal
 * @param {ChatMessage[]} stored @param {import("./conversation-turn.js").ConversationTurn | undefined} turn @param {Sdk} sdk
 * @returns {Promise<Salvaged>}
 */
export async function salvageAnswer(stored, turn, { readMessages, onError }) {
  const unchanged = { stored, salvage: [] };
  if (!turn || turn.hasAnswered) return unchanged;
  const continued = messageBeforeLive(stored, turn);
  if (turn.skipped && !continued) return unchanged;

  const chunks = turn.live
    .map(chunkDecoder())
    .filter((chunk) => chunk !== undefined)
    .filter(({ type }) => type !== "error");
  const reply = chunks.length ? await new MessageBuilder(readMessages, continued, onError).add(chunks) : undefined;
  if (!reply) return unchanged;

  const follows = replyIdOf(turn)
    ? undefined
    : turn.events.find(({ type }) => type === REGENERATION_TYPE)?.data?.follows;
  // A regeneration that does not finish replaces nothing, unless it has run a tool.
  if (follows !== undefined && !hasRunTool(reply, continued)) return unchanged;
  const replacement = follows === undefined ? undefined : replacementAfter(stored, continued?.id ?? follows);

  const message = closeMessage({ ...reply, id: reply.id || turn.run });
  const [first, ...rest] = packPieces(continued, message).map((piece) => ({ ...piece, salvages: turn.run }));
  const removed = new Set([message.id, ...(replacement?.removes ?? [])]);
  return {
    stored: [...stored.filter(({ id }) => !removed.has(id)), message],
    salvage: [{ ...first, ...replacement }, ...rest],
  };
}
