// The AI SDK's chat without a framework, for any version of the SDK.
import { copyJson } from "./copy-json.mjs";

/**
 * Returns a chat that copies a message when it changes, as React's does.
 * @param {Pick<typeof import("ai"), "AbstractChat">} sdk @param {import("ai").ChatInit<import("ai").UIMessage>} options
 * @param {<T extends object>(value: T) => T} [observe] Wraps what the chat reads, as Vue and Svelte do.
 * @returns {import("ai").AbstractChat<import("ai").UIMessage>}
 */
export function createChat(sdk, options, observe = (value) => value) {
  /** @type {import("ai").UIMessage[]} */
  let messages = [];
  /** @type {import("ai").ChatState<import("ai").UIMessage>} */
  const state = {
    status: "ready",
    error: undefined,
    get messages() {
      return observe(messages);
    },
    set messages(list) {
      messages = [...list];
    },
    pushMessage: (message) => void (messages = [...messages, copyJson(message)]),
    popMessage: () => void (messages = messages.slice(0, -1)),
    replaceMessage: (index, message) => void (messages = messages.with(index, copyJson(message))),
    snapshot: copyJson,
  };
  return Reflect.construct(sdk.AbstractChat, [{ ...options, state }]);
}
