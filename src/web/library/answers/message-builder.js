// @ts-check
// Builds an answer's message from its chunks with the AI SDK, so that it is the message that a `Chat` builds.
import { closeTexts } from "./ui-messages.js";

/**
 * @typedef {import("./ui-chunks.js").Chunk} Chunk
 * @typedef {import("./ui-messages.js").ChatMessage} ChatMessage
 * @typedef {import("./sdk.js").ReadMessages} ReadMessages
 * @typedef {import("./sdk.js").SdkMessage} SdkMessage
 */

/** Milliseconds after which building a message lets other work run. The SDK copies the message for each chunk. */
const BUILD_SLICE_MS = 5;

/**
 * Returns the message that the chunks build, unless it is empty.
 * @internal
 * @param {ReadMessages} readMessages
 * @param {{chunks: Chunk[], continued: ChatMessage | undefined, onError: (error: unknown) => void}} answer
 * @returns {Promise<ChatMessage | undefined>}
 */
export async function buildMessage(readMessages, { chunks, continued, onError }) {
  // `readUIMessageStream` discards the parts so far when the id changes. A `Chat` keeps them.
  const id = chunks.findLast(({ type, messageId }) => type === "start" && messageId)?.messageId;
  const stream = slicedStream(chunks.map((chunk) => (chunk.type === "start" ? { ...chunk, messageId: id } : chunk)));
  /** @type {ChatMessage | undefined} */
  let message;
  for await (const snapshot of readMessages({
    stream,
    message: /** @type {SdkMessage | undefined} */ (structuredClone(continued)),
    onError,
  }))
    message = snapshot;
  return message?.parts.length ? closeTexts(message) : undefined;
}

/** @param {Chunk[]} chunks */
function slicedStream(chunks) {
  const remaining = chunks.values();
  let sliceBegan = performance.now();
  return new ReadableStream({
    async pull(controller) {
      if (performance.now() - sliceBegan > BUILD_SLICE_MS) {
        await new Promise((resolve) => setTimeout(resolve));
        sliceBegan = performance.now();
      }
      const { done, value } = remaining.next();
      if (done) controller.close();
      else controller.enqueue(value);
    },
  });
}
