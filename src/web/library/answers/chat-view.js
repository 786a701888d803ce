// @ts-check
// Writes a conversation's stored messages into a `Chat`, and keeps what only this tab has.
import { cutOffIds } from "./cut-off.js";
import { REGENERATION_TYPE } from "./format.js";
import { hasRun } from "./regeneration.js";
import { isSameJson, replyIdOf, unpackMessages } from "./ui-messages.js";

/**
 * @typedef {import("./conversation.js").Conversation} Conversation
 * @typedef {import("./conversation-turn.js").ConversationTurn} ConversationTurn
 * @typedef {import("./turn-chunks.js").TurnChunks} TurnChunks
 * @typedef {import("./ui-messages.js").ChatMessage} ChatMessage
 * @typedef {import("./ui-messages.js").Part} Part
 * @typedef {{messages: ChatMessage[]}} MessageHolder The SDK's `Chat`.
 */

/** @internal */
export class ChatView {
  /** The stored messages that the chat has received since the latest request, with its unsent responses. @type {ChatMessage[]} */
  synced = [];
  /** The user messages that the chat has had, by id, or `undefined` until it is synced. @type {Map<string, ChatMessage> | undefined} */
  shownUserMessages;
  /** The conversation's version that the chat has, or `undefined` if the chat has changed since. @type {string | undefined} */
  #version;
  /** The last message of the latest request. @type {string | undefined} */
  #requestedId;
  /** The latest stream's message. After a stall, a request may cut it from the chat, and then fail. @type {ChatMessage | undefined} */
  #latestDraft;
  /** The stored answers that are cut off in a list of messages. @type {{messages: object, state?: string, ids: Set<string>} | undefined} */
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
    this.#version = undefined;
  }

  /** Notes a request. The chat has cut its list for an edit or a regeneration, which is no removal by the user. @param {ChatMessage[]} messages */
  handOver(messages) {
    this.synced = [];
    this.#requestedId = messages.at(-1)?.id;
    this.invalidate();
    this.#noteShown(messages);
  }

  /** @param {string} messageId @param {TurnChunks | undefined} answer The latest stream that the chat has received. */
  isCutOff(messageId, answer) {
    const { messages, openTurn } = this.#conversation;
    const isStalled = openTurn?.state === "stalled" && answer?.messageId === messageId && !openTurn.hasAnswered;
    if (isStalled && this.#hasDraft(answer)) return true;
    // A page asks this for each message that it renders. Each stored event and each stall replaces the list, but the end of
    // a stall does not.
    if (this.#cutOff?.messages !== messages || this.#cutOff.state !== openTurn?.state)
      this.#cutOff = { messages, state: openTurn?.state, ids: cutOffIds(this.#conversation) };
    return this.#cutOff.ids.has(messageId);
  }

  /** Updates the messages before a chat's own request, whose turn it is showing. @param {MessageHolder} chat @param {TurnChunks} answer */
  tidyOwnTurn(chat, { messageId, formerIds }) {
    // A `Chat` adds a message again when its id changes.
    const hasFormerCopy = formerIds.size > 0 && chat.messages.some(({ id }) => formerIds.has(id));
    if (hasFormerCopy && chat.messages.some(({ id }) => id === messageId))
      chat.messages = chat.messages.filter(({ id }) => !formerIds.has(id));

    if (this.#version === versionOf(this.#conversation)) return;
    this.#version = versionOf(this.#conversation);
    this.#latestDraft = chat.messages.findLast(({ id }) => id === messageId);
    const stored = unpackMessages(this.#conversation);
    const [storedCount, shownCount] = [stored, chat.messages].map((list) =>
      list.findIndex(({ id }) => id === this.#requestedId),
    );
    if (storedCount < 0 || shownCount < 0) return;
    const shown = new Map(chat.messages.map((message) => [message.id, message]));
    const earlier = stored.slice(0, storedCount).map((message) => this.#merge(message, shown.get(message.id), false));
    this.#noteShown(earlier);
    setMessages(chat, [...earlier, ...chat.messages.slice(shownCount)]);
  }

  /**
   * Replaces the chat's messages, except what only this tab has. Returns false if there was nothing new to compare.
   * @param {MessageHolder} chat @param {TurnChunks | undefined} answer The latest stream that the chat has received.
   */
  showStored(chat, answer) {
    const conversation = this.#conversation;
    this.shownUserMessages ??= new Map();
    // The messages that a chat was created with stay until the server has stored some.
    if (this.#version === versionOf(conversation) || !conversation.turns.length) return false;
    // After a failure, the next change tries again.
    if (conversation.lacksStart && conversation.hasOlder) conversation.loadOlder().catch(() => undefined);

    /** @type {Map<string | undefined, ChatMessage>} */
    const shown = new Map(chat.messages.map((message) => [message.id, message]));
    const turn = answer && conversation.turn(answer.run);
    const cutDraft = answer?.hasStalled && this.#latestDraft?.id === answer.messageId ? this.#latestDraft : undefined;
    const draft = answer && this.#hasDraft(answer) ? (shown.get(answer.messageId) ?? cutDraft) : undefined;
    this.#latestDraft = draft;
    const stored = visibleMessages(conversation, draft && turn);
    const failure = this.#failures.latest;
    const keepsApprovals = !failure || failure.isUndone === true;
    this.#version = versionOf(conversation);
    this.synced = stored.map((message) =>
      message.id === draft?.id
        ? draft
        : this.#merge(message, shown.get(message.id), keepsApprovals && message === stored.at(-1)),
    );
    this.#noteShown(this.synced);
    if (failure) failure.isUndone = true;

    const unstoredDraft = turn && !turn.hasAnswered ? draft : undefined;
    const unsent = failure && this.#failures.isUnsent(failure.id) ? shown.get(failure.id) : undefined;
    const localOnly = [unstoredDraft, unsent].flatMap((message) =>
      message && !stored.some(({ id }) => id === message.id) ? [message] : [],
    );
    setMessages(chat, [...this.synced, ...localOnly]);
    return true;
  }

  /**
   * Returns a stored message for the chat, with the responses that the chat has not sent yet.
   * @param {ChatMessage} stored @param {ChatMessage | undefined} local @param {boolean} keepsApprovals
   */
  #merge(stored, local, keepsApprovals) {
    const merged = local ? this.#tools.withResponses(stored, local, keepsApprovals) : stored;
    // An unchanged object spares React a render.
    return local && isSameJson(merged, local) ? local : copyForChat(merged);
  }

  /** Returns whether the chat has more of a stream's answer than is stored, and must keep that. @param {TurnChunks} answer */
  #hasDraft({ run, isOpen }) {
    const turn = this.#conversation.turn(run);
    if (!turn || isOpen) return turn !== undefined;
    // A regeneration that has stalled gives way to the messages that it would have replaced, unless it has run a tool.
    return turn === this.#conversation.openTurn && (!regenerationIn(turn) || hasTurnRunTool(turn));
  }

  /** @param {ChatMessage[]} messages */
  #noteShown(messages) {
    for (const message of messages) if (message.role === "user") this.shownUserMessages?.set(message.id, message);
  }
}

/** A live event opens a stalled turn again, which does not change the revision. @param {Conversation} conversation */
function versionOf({ revision, openTurn }) {
  return `${revision} ${openTurn?.state}`;
}

/** @param {ConversationTurn} turn */
function regenerationIn({ events }) {
  return events.find(({ type }) => type === REGENERATION_TYPE);
}

/** Returns whether a regeneration has run a tool. The next turn then stores the rest of its answer. @param {ConversationTurn} turn */
function hasTurnRunTool(turn) {
  /** What `hasRun` needs of each call. @type {Map<string, Part>} */
  const calls = new Map();
  for (const { data } of turn.live) {
    const { type, toolCallId, providerExecuted } = data?.chunk ?? {};
    if (toolCallId === undefined) continue;
    /** @type {Part} */
    const call = calls.get(toolCallId) ?? { type };
    call.providerExecuted ??= providerExecuted;
    if (type === "tool-approval-request") call.approval = {};
    call.state = type === "tool-input-error" ? "output-error" : type.slice("tool-".length);
    calls.set(toolCallId, call);
  }
  return replyIdOf(turn) !== undefined || [...calls.values()].some(hasRun);
}

/**
 * Returns the stored messages, without those that a regeneration will replace.
 * @param {Conversation} conversation @param {ConversationTurn | undefined} drafted The turn whose draft the chat keeps.
 */
function visibleMessages(conversation, drafted) {
  const stored = unpackMessages(conversation);
  const turn = conversation.openTurn;
  const awaitsAnswer = turn && (turn.state === "open" || turn === drafted) && !turn.end && !turn.hasAnswered;
  const follows = awaitsAnswer ? regenerationIn(turn)?.data?.follows : undefined;
  const index = stored.findIndex(({ id }) => id === follows);
  return index < 0 ? stored : stored.slice(0, index + 1);
}

/** Changes a chat's messages only if they differ. @param {MessageHolder} chat @param {ChatMessage[]} messages */
function setMessages(chat, messages) {
  const shown = chat.messages;
  if (messages.length !== shown.length || messages.some((message, index) => message !== shown[index]))
    chat.messages = messages;
}

/**
 * Returns a copy that a chat may change. `structuredClone` would refuse the proxies of Vue and Svelte.
 * @template T @param {T} value @returns {T}
 */
function copyForChat(value) {
  return JSON.parse(JSON.stringify(value));
}
