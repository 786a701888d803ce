// @ts-check
// Writes a conversation's stored messages into a `Chat`, and keeps what only this tab has.
import { cutOffIds } from "./cut-off.js";
import { REGENERATION_TYPE } from "./format.js";
import { isSameJson, unpackMessages } from "./ui-messages.js";

/**
 * @typedef {import("./conversation.js").Conversation} Conversation
 * @typedef {import("./conversation-turn.js").ConversationTurn} ConversationTurn
 * @typedef {import("./turn-chunks.js").TurnChunks} TurnChunks
 * @typedef {import("./ui-messages.js").ChatMessage} ChatMessage
 * @typedef {{messages: ChatMessage[]}} MessageHolder The SDK's `Chat`.
 */

/** @internal */
export class ChatView {
  /** The stored messages that the chat has received since the latest request, with its unsent responses. @type {ChatMessage[]} */
  synced = [];
  /** The user messages that the chat has had, by id, or `undefined` until it is synced. @type {Map<string, ChatMessage> | undefined} */
  shownUserMessages;
  /** The conversation's revision in `synced`, or `undefined` if the chat has changed since. @type {number | undefined} */
  #revision;
  /** The oldest message that was loaded when the chat last received messages. @type {string | undefined} */
  #oldestId;
  /** The stored answers that are cut off in a list of messages. @type {{messages: object, ids: Set<string>} | undefined} */
  #cutOff;
  #conversation;
  #tools;
  #failures;

  /**
   * @param {Conversation} conversation @param {import("./page-tools.js").PageTools} tools
   * @param {import("./failed-requests.js").FailedRequests} failures
   */
  constructor(conversation, tools, failures) {
    this.#conversation = conversation;
    this.#tools = tools;
    this.#failures = failures;
  }

  /** Makes the next `showStored` compare the chat with the stored messages, even if they have not changed. */
  invalidate() {
    this.#revision = undefined;
  }

  /** Notes a request. The chat has cut its list for an edit or a regeneration, which is no removal by the user. @param {ChatMessage[]} messages */
  handOver(messages) {
    this.synced = [];
    this.invalidate();
    this.#noteShown(messages);
  }

  /** @param {string} messageId @param {TurnChunks | undefined} answer The latest stream that the chat has received. */
  isCutOff(messageId, answer) {
    const { messages, openTurn } = this.#conversation;
    if (openTurn?.state === "stalled" && !openTurn.hasAnswered && this.#draftIdOf(answer) === messageId) return true;
    // A page asks this for each message that it renders. Each stored event and each stall replaces the list.
    if (this.#cutOff?.messages !== messages) this.#cutOff = { messages, ids: cutOffIds(this.#conversation) };
    return this.#cutOff.ids.has(messageId);
  }

  /** Makes the only changes that a chat needs while it shows its own request's turn. @param {MessageHolder} chat @param {TurnChunks} answer */
  tidyOwnTurn(chat, { messageId, formerIds }) {
    // A `Chat` adds a message again when its id changes.
    const hasFormerCopy = formerIds.size > 0 && chat.messages.some(({ id }) => formerIds.has(id));
    if (hasFormerCopy && chat.messages.some(({ id }) => id === messageId))
      chat.messages = chat.messages.filter(({ id }) => !formerIds.has(id));

    const oldestId = this.#conversation.messages.find(({ data }) => data.continues === undefined)?.id;
    if (oldestId === this.#oldestId) return;
    const stored = unpackMessages(this.#conversation);
    const olderCount = stored.findIndex(({ id }) => id === this.#oldestId);
    this.#oldestId = oldestId;
    if (olderCount > 0) chat.messages = [...copyForChat(stored.slice(0, olderCount)), ...chat.messages];
  }

  /**
   * Replaces the chat's messages, except what only this tab has. Returns false if there was nothing new to compare.
   * @param {MessageHolder} chat @param {TurnChunks | undefined} answer The latest stream that the chat has received.
   */
  showStored(chat, answer) {
    const conversation = this.#conversation;
    this.shownUserMessages ??= new Map();
    // The messages that a chat was created with stay until the server has stored some.
    if (this.#revision === conversation.revision || !conversation.turns.length) return false;
    // After a failure, the next change tries again.
    if (conversation.lacksStart && conversation.hasOlder) conversation.loadOlder().catch(() => undefined);

    /** @type {Map<string | undefined, ChatMessage>} */
    const shown = new Map(chat.messages.map((message) => [message.id, message]));
    const stored = visibleMessages(conversation);
    const turn = answer && conversation.turn(answer.run);
    const draft = shown.get(this.#draftIdOf(answer));
    const failure = this.#failures.latest;
    const keepsApprovals = !failure || failure.isUndone === true;
    this.#revision = conversation.revision;
    this.#oldestId = stored[0]?.id;
    this.synced = stored.map((message) => {
      const local = shown.get(message.id);
      if (!local) return copyForChat(message);
      if (local === draft) return draft;
      const merged = this.#tools.withResponses(message, local, keepsApprovals && message === stored.at(-1));
      // An unchanged object spares React a render.
      return isSameJson(merged, local) ? local : copyForChat(merged);
    });
    this.#noteShown(this.synced);
    if (failure) failure.isUndone = true;

    const unstoredDraft = turn && !turn.hasAnswered ? draft : undefined;
    const unsent = failure && this.#failures.isUnsent(failure.id) ? shown.get(failure.id) : undefined;
    const localOnly = [unstoredDraft, unsent].flatMap((message) =>
      message && !stored.some(({ id }) => id === message.id) ? [message] : [],
    );
    const messages = [...this.synced, ...localOnly];
    const hasChanged =
      messages.length !== chat.messages.length || messages.some((message, index) => message !== chat.messages[index]);
    if (hasChanged) chat.messages = messages;
    return true;
  }

  /** Returns the id of a stream's message, if the chat has more of it than is stored. @param {TurnChunks | undefined} answer */
  #draftIdOf(answer) {
    const turn = answer && this.#conversation.turn(answer.run);
    if (!turn) return undefined;
    // A regeneration that has stalled gives way to the messages that it would have replaced.
    const hasDraft = answer.isOpen || (turn === this.#conversation.openTurn && !regenerationIn(turn));
    return hasDraft ? answer.messageId : undefined;
  }

  /** @param {ChatMessage[]} messages */
  #noteShown(messages) {
    for (const message of messages) if (message.role === "user") this.shownUserMessages?.set(message.id, message);
  }
}

/** @param {ConversationTurn} turn */
function regenerationIn({ events }) {
  return events.find(({ type }) => type === REGENERATION_TYPE);
}

/** Returns the stored messages, without those that a running regeneration will replace. @param {Conversation} conversation */
function visibleMessages(conversation) {
  const stored = unpackMessages(conversation);
  const turn = conversation.openTurn;
  const awaitsAnswer = turn?.state === "open" && !turn.end && !turn.hasAnswered;
  const follows = awaitsAnswer ? regenerationIn(turn)?.data?.follows : undefined;
  const index = stored.findIndex(({ id }) => id === follows);
  return index < 0 ? stored : stored.slice(0, index + 1);
}

/**
 * Returns a copy that a chat may change. `structuredClone` would refuse the proxies of Vue and Svelte.
 * @template T @param {T} value @returns {T}
 */
function copyForChat(value) {
  return JSON.parse(JSON.stringify(value));
}
