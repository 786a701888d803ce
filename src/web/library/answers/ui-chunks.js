// @ts-check
// Turns live events and stored messages back into the AI SDK's `UIMessageChunk`s.
import { CHUNK_TYPE } from "./format.js";

/**
 * @typedef {import("./ui-messages.js").ChatMessage} ChatMessage
 * @typedef {import("./ui-messages.js").Part} Part
 * @typedef {{type: string} & Record<string, any>} Chunk A `UIMessageChunk`.
 */

/**
 * The member that has the text of each kind of delta, and the one that names its stream.
 * @internal
 * @type {Map<string, [string, string]>}
 */
export const DELTA_MEMBERS = new Map([
  ["text-delta", ["delta", "id"]],
  ["reasoning-delta", ["delta", "id"]],
  ["tool-input-delta", ["inputTextDelta", "toolCallId"]],
]);

/** @internal Returns the chunks from which a `Chat` builds a message again. @param {ChatMessage} message @returns {Chunk[]} */
export function replayChunks({ id, metadata, parts }) {
  return [{ type: "start", messageId: id, messageMetadata: metadata }, ...parts.flatMap(partChunks)];
}

/** @param {Part} part @param {number} index @returns {Chunk[]} */
function partChunks(part, index) {
  const { type, providerMetadata } = part;
  if (type === "step-start") return [{ type: "start-step" }];
  if (part.toolCallId !== undefined) return toolChunks(part);
  // The chunk of a file, a source or an application's data looks like its part.
  if (type !== "text" && type !== "reasoning") return [{ ...part }];
  const id = part.id ?? `stored-${index}`;
  const end = { type: `${type}-end`, id, citations: part.citations };
  return [{ type: `${type}-start`, id, providerMetadata }, { type: `${type}-delta`, id, delta: part.text }, end];
}

/** @param {Part} part @returns {Chunk[]} */
function toolChunks(part) {
  const { toolCallId, state, approval, providerExecuted, title, toolMetadata } = part;
  const dynamic = part.type === "dynamic-tool";
  const toolName = dynamic ? part.toolName : part.type.slice("tool-".length);
  const call = {
    toolCallId,
    toolName,
    dynamic,
    providerExecuted,
    title,
    toolMetadata,
    providerMetadata: part.callProviderMetadata,
  };
  if (state === "input-streaming") return [{ type: "tool-input-start", ...call }];

  /** @type {Chunk[]} */
  const chunks = [{ type: "tool-input-available", ...call, input: part.input }];
  if (approval) {
    const { id: approvalId, descriptor, requestReason, approved, reason, ...others } = approval;
    chunks.push({
      ...others,
      type: "tool-approval-request",
      toolCallId,
      approvalId,
      approvalDescriptor: descriptor,
      reason: requestReason,
    });
    if (approved !== undefined) chunks.push({ type: "tool-approval-response", approvalId, approved, reason });
  }
  const { output, preliminary, errorText, resultProviderMetadata: providerMetadata } = part;
  if (state.startsWith("output-"))
    chunks.push({ type: `tool-${state}`, toolCallId, output, preliminary, errorText, providerMetadata });
  return chunks;
}

/** Returns a function that translates a turn's live events, in order, to chunks. @internal */
export function chunkDecoder() {
  /** @type {Map<unknown, {kind: string, id: string}>} */
  const streams = new Map();
  /** @param {import("../client/types.js").RelayEvent} event @returns {Chunk | undefined} */
  return ({ type, subject = "", data }) => {
    // A `Chat` keeps and changes some chunks.
    const chunk = data?.chunk && structuredClone(data.chunk);
    if (type === CHUNK_TYPE) return chunk;
    if (type === "stream.started" && ["message", "reasoning"].includes(data?.kind))
      streams.set(subject, { kind: data?.kind === "message" ? "text" : "reasoning", id: chunk?.id ?? subject });
    const stream = streams.get(subject);
    if (!stream) return undefined;
    if (type === "stream.delta") return { type: `${stream.kind}-delta`, id: stream.id, delta: data?.text ?? "" };
    if (type === "stream.started") return { ...chunk, type: `${stream.kind}-start`, id: stream.id };
    // The SDK sends no end for a text that is cut off, and may have discarded that text.
    const isCompleted = type === "stream.finished" && (data?.reason ?? "completed") === "completed";
    return isCompleted ? { ...chunk, type: `${stream.kind}-end`, id: stream.id } : undefined;
  };
}
