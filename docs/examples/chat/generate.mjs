// Two ways to answer a conversation. Each returns a stream of the AI SDK's UI message chunks.
import { createOpenAICompatible } from "@ai-sdk/openai-compatible";
import { DefaultChatTransport, convertToModelMessages, streamText, toUIMessageStream } from "ai";

/** @typedef {{id: string, messages: import("ai").UIMessage[], abortSignal: AbortSignal}} Prompt */

const { AGENT_URL, MODEL = "", MODEL_URL = "", MODEL_KEY } = process.env;

/** Asks a model that has an OpenAI-compatible API. @param {Prompt} prompt */
export async function askModel({ messages, abortSignal }) {
  const model = createOpenAICompatible({ name: "llm", baseURL: MODEL_URL, apiKey: MODEL_KEY })(MODEL);
  const modelMessages = await convertToModelMessages(messages, { ignoreIncompleteToolCalls: true });
  const { stream } = streamText({ model, messages: modelMessages, abortSignal });
  return toUIMessageStream({ stream });
}

/** Asks an endpoint that speaks the AI SDK's stream protocol, such as agent.py. @param {Prompt} prompt */
export function askAgent({ id, messages, abortSignal }) {
  const agent = new DefaultChatTransport({ api: AGENT_URL });
  return agent.sendMessages({ chatId: id, messages, abortSignal, trigger: "submit-message", messageId: undefined });
}
