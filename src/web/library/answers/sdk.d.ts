// The AI SDK's types, as the package's interface uses them.
// @ts-ignore An application without the package `ai` still compiles, and these types are then `any`.
import type { UIMessage, UIMessageChunk } from "ai";

export type SdkMessage = UIMessage;
export type SdkChunk = UIMessageChunk;

/** The SDK's `readUIMessageStream`. */
export type ReadMessages = (options: {
  stream: ReadableStream<SdkChunk>;
  message?: SdkMessage;
  onError?: (error: unknown) => void;
}) => AsyncIterable<SdkMessage>;
