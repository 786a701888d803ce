// @ts-check
// Stores whole messages in a turn of their own, for `seed` and for a restoration.
import { packPieces } from "./message-pieces.js";
import { closeMessage } from "./ui-messages.js";

/**
 * @typedef {import("./turn.js").NewMessage} NewMessage
 * @typedef {import("./ui-messages.js").ChatMessage} ChatMessage
 */

/** @internal Throws if messages of the application cannot form a conversation. @param {ChatMessage[]} messages */
export function checkMessages(messages) {
  const ids = new Set();
  for (const { id, role, parts } of messages) {
    if (role !== "user" && role !== "assistant")
      throw new TypeError(
        "only the user's and the assistant's messages are stored: give the model a system message as its `instructions`",
      );
    if (typeof id !== "string" || !id || ids.has(id)) throw new TypeError("each message needs an id of its own");
    if (!Array.isArray(parts)) throw new TypeError("each message needs its `parts`");
    ids.add(id);
  }
}

/** @internal @param {ChatMessage[]} messages @param {Set<string>} [cutOff] The ids of the cut-off answers. @returns {NewMessage[]} */
export function payloadsOf(messages, cutOff) {
  return messages.flatMap((message) => {
    const pieces = packPieces(undefined, closeMessage(message));
    if (cutOff?.has(message.id)) pieces[pieces.length - 1].cut_off = true;
    return pieces;
  });
}

/** @internal Stores payloads in a turn, and ends it. @param {import("./turn.js").Turn} turn @param {NewMessage[]} payloads */
export async function importMessages(turn, payloads) {
  turn.keepOpenUntilEnd();
  try {
    await turn.messages(payloads);
  } catch (error) {
    await turn.end({ failed: true });
    throw error;
  }
  await turn.end();
}
