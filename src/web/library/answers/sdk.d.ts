// The AI SDK's types, as the package's interface uses them.
// @ts-ignore An application without the package `ai` still compiles, and these types are then `any`.
import type { UIMessage as SdkMessage, UIMessageChunk as SdkChunk } from "ai";

export type { SdkChunk, SdkMessage };

/** The SDK's `readUIMessageStream`. */
export type ReadMessages = (options: {
  stream: ReadableStream<SdkChunk>;
  message?: SdkMessage;
  onError?: (error: unknown) => void;
}) => AsyncIterable<SdkMessage>;
