// @ts-check
// The page's half of the AI SDK's `ChatTransport`. It posts requests to the application, and reads answers from the relay.
import { randomId } from "../client.js";
import { PageTools } from "./page-tools.js";
import { ANSWER_FAILED, TurnChunks, replyIdOf } from "./turn-chunks.js";
import { closeApproval, isInApproval, isSameJson, sharedParts, unpackMessages } from "./ui-messages.js";

/**
 * @typedef {import("./ui-messages.js").ChatMessage} ChatMessage
 * @typedef {Record<string, string> | Headers} RequestHeaders
 * @typedef {{messages: any[], readonly status: string, resumeStream: () => Promise<void>, clearError: () => void}} SyncedChat The SDK's `Chat`.
 *
 * @typedef {object} TransportOptions
 * @property {import("./conversation.js").Conversation} conversation
 * @property {string | URL} [api] The application's handler. Default: "/api/chat".
 * @property {RequestHeaders | (() => RequestHeaders | Promise<RequestHeaders>)} [headers]
 * @property {object} [body] Further members of each request.
 * @property {"omit" | "same-origin" | "include"} [credentials]
 *
 * @typedef {object} SendOptions
 * @property {string} chatId
 * @property {any[]} messages
 * @property {string} trigger
 * @property {string} [messageId]
 * @property {AbortSignal} [abortSignal]
 * @property {RequestHeaders} [headers]
 * @property {object} [body]
 */

/** A `Chat` has no public notification of its status, so it is checked this often while it finishes a stream. */
const IDLE_CHECK_MS = 20;

export class RelayChatTransport {
  resumeStreamIsReplay = true;
  #conversation;
  #options;
  #tools;
  /** The stored messages that the chat has received, with its unsent responses. @type {ChatMessage[]} */
  #synced = [];
  /** The conversation's revision in `#synced`, or `undefined` if a stream has changed the chat since. @type {number | undefined} */
  #syncedRevision;
  /** The latest stream that the chat has received. @type {TurnChunks | undefined} */
  #answer;
  /** The request in flight, which resolves with its turn's run. @type {Promise<string> | undefined} */
  #request;
  /** The messages of failed requests. They stay in the chat, and the next request stores them. @type {Map<string | undefined, {submission: string, content: string}>} */
  #unsent = new Map();
  /** Whether the chat has approvals or tool results that were refused. */
  #hasRefusedResponses = false;
  /** The latest turn whose failure the chat has been told. @type {string | undefined} */
  #failedRun;
  /** Makes `sync` update its chat soon. @type {(() => void) | undefined} */
  #wake;

  /** @param {TransportOptions} options */
  constructor({ conversation, ...options }) {
    this.#conversation = conversation;
    this.#options = options;
    this.#tools = new PageTools(conversation.name);
  }

  /**
   * Gives a `Chat` the stored messages, and makes it follow the turns that began before a reload or in another tab.
   * @param {SyncedChat} chat
   * @returns {() => void} The function that ends this.
   */
  sync(chat) {
    let isResuming = false;
    /** @type {ReturnType<typeof setTimeout> | undefined} */
    let timer;
    const wake = () => {
      clearTimeout(timer);
      timer = setTimeout(update, IDLE_CHECK_MS);
    };
    const update = () => {
      const isStreaming = this.#answer?.isOpen;
      if (this.#request || (isStreaming && !this.#answer?.isResumed) || this.#conversation.status.state === "closed") return;
      if (!isStreaming && (isResuming || chat.status === "submitted" || chat.status === "streaming")) return wake();

      // Another replay makes the chat send a result that it has added to a marked call.
      if (this.#tools.keepResults(chat.messages) && this.#answer?.isStored) this.#answer = undefined;
      if (this.#syncedRevision !== this.#conversation.revision) this.#showStored(chat);
      if (isStreaming || !this.#resumable()) return;
      isResuming = true;
      chat.resumeStream().finally(() => (isResuming = false));
    };
    const unlisten = this.#conversation.onChange(update);
    this.#wake = wake;
    this.#syncedRevision = undefined;
    if (!this.#answer?.isOpen) this.#answer = undefined;
    update();
    return () => {
      unlisten();
      clearTimeout(timer);
      if (this.#wake === wake) this.#wake = undefined;
    };
  }

  /** Stops the answer in every tab. `chat.stop()` only stops showing it, because `useChat` calls that when it unmounts. */
  async cancel() {
    const requested = await this.#request?.catch(() => undefined);
    return this.#conversation.cancel(requested ?? (this.#answer?.isOpen ? this.#answer.run : undefined));
  }

  /** Returns whether a stop or a failure has ended a stored answer. @param {string} messageId */
  isCutOff(messageId) {
    const end = this.#conversation.turns.findLast((turn) => replyIdOf(turn) === messageId)?.end;
    return end !== undefined && end.type !== "run.finished";
  }

  /** Closes the conversation. `chat.dispose()` calls this. */
  close() {
    this.#conversation.close();
  }

  /** @param {SendOptions} options @returns {Promise<ReadableStream<any>>} */
  async sendMessages(options) {
    this.#answer?.abort();
    const { id, parts } = options.messages.at(-1) ?? {};
    const content = JSON.stringify(parts);
    // A retry of an unchanged question is the same submission, because the failed request may have stored it.
    const failed = this.#unsent.get(id);
    const submission = failed && failed.content === content ? failed.submission : randomId();
    const request = (this.#request = this.#post(options, submission));
    try {
      const run = await request;
      this.#unsent.clear();
      this.#tools.ownRun = run;
      return this.#stream({ run, isResumed: false });
    } catch (error) {
      this.#unsent.set(id, { submission, content });
      throw error;
    } finally {
      if (this.#request === request) this.#request = undefined;
      this.#wake?.();
    }
  }

  /** @returns {Promise<ReadableStream<any> | null>} */
  async reconnectToStream() {
    const turn = this.#resumable() ?? this.#conversation.openTurn;
    if (turn && this.#conversation.turn(turn.run)?.state === "failed") {
      this.#failedRun = turn.run;
      throw new Error(ANSWER_FAILED);
    }
    return turn ? this.#stream({ ...turn, isResumed: true }) : null;
  }

  /** @param {{run: string, isResumed: boolean, stored?: ChatMessage}} turn */
  #stream({ run, isResumed, stored }) {
    const onEnd = () => {
      if (this.#conversation.turn(run)?.state === "failed") this.#failedRun = run;
      this.#syncedRevision = undefined;
      this.#wake?.();
    };
    this.#answer?.abort();
    this.#answer = new TurnChunks({ conversation: this.#conversation, tools: this.#tools, run, isResumed, stored, onEnd });
    return this.#answer.stream;
  }

  /** @param {SendOptions} options @param {string} submission @returns {Promise<string>} */
  async #post({ chatId, messages: shown, trigger, messageId, abortSignal, ...request }, submission) {
    const { api = "/api/chat", credentials, headers: common, body } = this.#options;
    const target = shown.find(({ id }) => id === messageId) ?? shown.at(-1);
    const continuedId = target?.role === "assistant" && trigger !== "regenerate-message" ? target.id : undefined;
    const messages = shown.map((local) => {
      const message = this.#tools.unmask(local);
      // The SDK runs only the approvals of the last message.
      return local.id === continuedId && local === shown.at(-1) ? message : { ...message, parts: message.parts.map(closeApproval) };
    });
    const continued = messages.find(({ id }) => id === continuedId);
    const storedMessages = this.#unsent.size ? unpackMessages(this.#conversation) : [];
    const isStored = (/** @type {ChatMessage} */ { id, parts }) => storedMessages.some((stored) => stored.id === id && isSameJson(stored.parts, parts));
    const unsent = messages.filter((message) => this.#unsent.has(message.id) && !isStored(message)).map(({ id }) => [id, this.#unsent.get(id)?.submission]);
    const relay = { ...(continued && this.#continuation(continued)), submission, unsent: Object.fromEntries(unsent), parent: await this.#branchPoint(messages) };
    const headers = new Headers({ "content-type": "application/json" });
    for (const added of [typeof common === "function" ? await common() : common, request.headers])
      new Headers(added).forEach((value, name) => headers.set(name, value));

    const json = JSON.stringify({ ...body, ...request.body, id: chatId, messages, trigger, messageId, relay });
    const response = await fetch(api, { method: "POST", headers, credentials, body: json, signal: abortSignal });
    if (!response.ok) throw new Error((await response.text()) || `the chat request failed with HTTP ${response.status}`);
    const run = (await response.json().catch(() => undefined))?.run;
    if (run === null) throw this.#refusal();
    if (typeof run !== "string") throw new Error("the chat handler must respond with the JSON object {run}");
    return run;
  }

  /**
   * Describes the stored state that a message continues. `keep` counts the parts that need not be stored again. Throws if
   * an approval has been answered already. The server refuses the request if a turn has begun since `after`.
   * @param {ChatMessage} continued
   */
  #continuation(continued) {
    const stored = unpackMessages(this.#conversation).find(({ id }) => id === continued.id);
    const isPending = (/** @type {string} */ id) => stored?.parts.some(({ state, approval }) => state === "approval-requested" && approval?.id === id);
    if (continued.parts.some((part) => isInApproval(part) && !isPending(part.approval?.id))) throw this.#refusal();
    // An open turn may have an approval that has yet to arrive. So may a stalled one that has stored only its start.
    const approves = continued.parts.some(isInApproval);
    const after = this.#conversation.turns.findLast(({ end, state, events }) => end || (state === "stalled" && (!approves || events.length > 1)))?.epoch;
    return { keep: stored && sharedParts(continued, stored), after };
  }

  /** Makes the chat return to the stored messages. Returns the request's error. */
  #refusal() {
    this.#hasRefusedResponses = true;
    this.#syncedRevision = undefined;
    return new Error("the answer cannot be continued: the conversation has changed, or is no longer stored");
  }

  /**
   * Returns the `parent` of a request whose user has removed messages. Other requests have none, so that a tab that is
   * behind hides nothing.
   * @param {ChatMessage[]} messages
   */
  async #branchPoint(messages) {
    const conversation = this.#conversation;
    const retained = new Set(messages.slice(0, messages.at(-1)?.role === "user" ? -1 : undefined).map(({ id }) => id));
    const removed = this.#synced[this.#synced.findLastIndex(({ id }) => retained.has(id)) + 1];
    const indexOfRemoved = () => conversation.messages.findIndex(({ id }) => id === removed?.id);
    while (indexOfRemoved() === 0 && conversation.hasOlder) await conversation.loadOlder();
    const index = indexOfRemoved();
    return index < 0 ? undefined : (conversation.messages[index - 1]?.id ?? null);
  }

  /** Replaces the chat's messages, except what only this tab has. @param {SyncedChat} chat */
  #showStored(chat) {
    const conversation = this.#conversation;
    const stored = unpackMessages(conversation);
    // After a failure, the next change tries again.
    if (conversation.lacksStart && conversation.hasOlder) conversation.loadOlder().catch(() => undefined);

    /** @type {Map<string | undefined, ChatMessage>} */
    const shown = new Map(chat.messages.map((message) => [message.id, message]));
    const answer = this.#answer;
    const turn = answer && conversation.turn(answer.run);
    const isUnfinished = turn && (answer.isOpen || turn === conversation.openTurn);
    const draft = isUnfinished ? shown.get(answer.messageId) : undefined;
    this.#syncedRevision = conversation.revision;
    this.#synced = stored.map((message) => {
      const local = shown.get(message.id);
      if (local && local === draft) return draft;
      const merged = local && !this.#hasRefusedResponses ? this.#tools.withResponses(message, local) : message;
      // An unchanged object spares React a render. A copy keeps the chat from changing the events.
      return local && isSameJson(merged, local) ? local : structuredClone(merged);
    });
    this.#hasRefusedResponses = false;

    const unstored = [...new Set([turn && replyIdOf(turn) === undefined ? draft : undefined, ...[...this.#unsent.keys()].map((id) => shown.get(id))])];
    const messages = [...this.#synced, ...unstored.filter((message) => message && !stored.some(({ id }) => id === message.id))];
    if (messages.length !== chat.messages.length || messages.some((message, index) => message !== chat.messages[index])) chat.messages = messages;
    if (answer?.hasStalled && turn?.end && turn.run !== this.#failedRun && !this.#unsent.size) chat.clearError();
  }

  /**
   * Returns the newest turn if the chat lacks its live view or its failure, or if this tab has missed the end of its own
   * turn. The chat may then have to run that turn's tools, or to send their results.
   * @returns {{run: string, stored?: ChatMessage} | undefined}
   */
  #resumable() {
    const turn = this.#conversation.turns.at(-1);
    const answer = this.#answer;
    if (turn?.state === "open") return answer?.run !== turn.run || answer.hasStalled ? { run: turn.run } : undefined;
    if (turn?.state === "failed") return turn.run === this.#failedRun ? undefined : { run: turn.run };
    if (turn?.state !== "finished" || turn.run !== this.#tools.ownRun || (answer?.run === turn.run && answer.isStored)) return undefined;
    const stored = this.#synced.find(({ id }) => id === replyIdOf(turn));
    return stored?.parts.some((part) => part.toolCallId !== undefined) ? { run: turn.run, stored } : undefined;
  }
}
