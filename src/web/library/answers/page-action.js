// @ts-check
// Names what the user has done, from the arguments with which a `Chat` calls its transport.
import { digestOf, isSameJson } from "./ui-messages.js";

/**
 * @typedef {import("./ui-messages.js").ChatMessage} ChatMessage
 *
 * @typedef {object} PageState
 * @property {ChatMessage[]} stored The conversation's loaded messages.
 * @property {ChatMessage[]} synced The stored messages that the chat has been given.
 * @property {Map<string, ChatMessage>} [shownUserMessages] The user messages as the chat last had them. Unknown without `sync`.
 * @property {Set<string>} unsent The ids of the user messages whose requests have failed.
 * @property {import("./page-tools.js").PageTools} tools
 */

/**
 * @internal
 * @param {{messages: ChatMessage[], trigger: string, messageId?: string}} call @param {PageState} page
 * @returns {import("./chat-action.js").Action}
 */
export function actionOf({ messages, trigger, messageId }, { stored, synced, shownUserMessages, unsent, tools }) {
  const isRegeneration = trigger === "regenerate-message";
  // For a regeneration, the chat has cut its list after the message that is answered again.
  const named = isRegeneration ? undefined : messages.find(({ id }) => id === messageId);
  const target = named ?? messages.at(-1);
  if (!target || target.role === "system")
    throw new Error("There is no message to answer.", {
      cause: "a request needs a message of the user or the assistant",
    });

  const { id, role, parts, metadata } = target;
  const known = stored.find((message) => message.id === id);
  const first = messages.find((message) => message !== target && !unsent.has(message.id))?.id;
  const latest = latestShown(stored, shownUserMessages);
  const common = { id, first, latest: latest?.id, latestDigest: latest && digestOf(latest) };
  /** Returns the results that the page has added to a stored message. @param {ChatMessage | undefined} waiting */
  const resultsFor = (waiting) => {
    const local = messages.find((message) => message.id === waiting?.id);
    if (!waiting || !local) return [];
    return tools.withResponses(waiting, local, false).parts.filter((part, index) => part !== waiting.parts[index]);
  };

  if (role === "user" && !known)
    return {
      type: "send",
      ...common,
      parts,
      metadata,
      responses: resultsFor(stored.at(-1)),
      removes: removedIds(synced, messages),
    };
  const isUnchanged = role === "user" && isSameJson(target, known);
  if (isRegeneration || isUnchanged) return { type: "regenerate", ...common };
  if (role === "user") return { type: "edit", ...common, parts, metadata };
  const approvals = parts.filter(({ state }) => state === "approval-responded");
  return { type: "continue", ...common, responses: [...resultsFor(known), ...approvals] };
}

/**
 * Returns the newest stored user message that the chat has shown, in the version that it has shown. The conversation
 * may have a newer one from another tab, which an edit or a regeneration must not remove.
 * @param {ChatMessage[]} stored @param {PageState["shownUserMessages"]} shown
 */
function latestShown(stored, shown) {
  const latest = stored.findLast(({ id, role }) => role === "user" && (shown?.has(id) ?? true));
  return latest && (shown?.get(latest.id) ?? latest);
}

/** Returns the ids of the messages that the application has removed from the chat, if any. @param {ChatMessage[]} synced @param {ChatMessage[]} shown */
function removedIds(synced, shown) {
  const shownIds = new Set(shown.map(({ id }) => id));
  const removed = synced.map(({ id }) => id).filter((id) => !shownIds.has(id));
  if (!removed.length) return undefined;
  // A framework may have made a new chat, which is no wish to remove everything.
  if (shown.length === 1)
    throw new Error("The chat has lost its messages. Reload the page, or begin a new chat.", {
      cause: "all messages have been removed from the Chat: to begin again, open another conversation",
    });
  return removed;
}
