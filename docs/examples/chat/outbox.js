// Keeps a user's message until the relay has it: repeats its request, and saves it for a reload.
import { useEffect } from "react";
import { RETRY_MS } from "./api.js";

/** @typedef {import("./connect.js").OpenChat} OpenChat */

/** Returns whether a request has failed in a way that may pass. @param {(Error & {isRetryable?: boolean}) | undefined} error */
export const isRetryable = (error) => error?.isRetryable === true;

/** @param {OpenChat["conversation"]} conversation @param {string} id */
const isStored = (conversation, id) => conversation.messages.some((message) => message.id === id);

/** @param {string} chatId @param {import("ai").UIMessage | undefined} message */
function save(chatId, message) {
  try {
    if (message) sessionStorage.setItem(`outbox:${chatId}`, JSON.stringify(message));
    else sessionStorage.removeItem(`outbox:${chatId}`);
  } catch (error) {
    console.warn("a reload will lose the unsent message", error);
  }
}

/** Returns nothing if the browser blocks the storage. @param {string} chatId @returns {import("ai").UIMessage | undefined} */
function load(chatId) {
  try {
    return JSON.parse(sessionStorage.getItem(`outbox:${chatId}`) ?? "null") ?? undefined;
  } catch {
    return undefined;
  }
}

/** Sends the message that a reload has interrupted. It keeps its id, so it is stored only once. @param {OpenChat} open */
export function sendSavedMessage({ chat, conversation }) {
  const saved = load(chat.id);
  if (saved && !isStored(conversation, saved.id)) chat.sendMessage(saved);
}

/**
 * Returns the user's message that the page has not yet seen on the relay, and its state. Call it beside `useChat`.
 * @param {OpenChat} open @param {boolean} isPaused Whether the request must not be repeated now.
 * @returns {{message: import("ai").UIMessage, state: "sending" | "waiting" | "refused"} | undefined}
 */
export function useOutbox({ chat, conversation, transport }, isPaused) {
  const { error, messages } = chat;
  const last = messages.at(-1);
  const message = last?.role === "user" && !isStored(conversation, last.id) ? last : undefined;
  const failure = !error || isRetryable(error) ? "waiting" : "refused";
  const state = message && transport.isUnsent(message.id) ? failure : "sending";

  useEffect(() => save(chat.id, message), [chat, message]);

  useEffect(() => {
    if (!message || state !== "waiting" || isPaused) return;
    // If only the response was lost, the message has appeared by then, and must not be answered again.
    const timer = setTimeout(() => transport.isUnsent(message.id) && chat.regenerate(), RETRY_MS);
    return () => clearTimeout(timer);
  }, [chat, transport, message, state, error, isPaused]);

  return message && { message, state };
}
