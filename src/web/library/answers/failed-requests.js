// @ts-check
// Remembers a page's failed requests, and notices when one has begun a turn after all.

/**
 * @typedef {import("./conversation.js").Conversation} Conversation
 *
 * @typedef {object} SentRequest
 * @property {string} id The last message of the request.
 * @property {boolean} isNewMessage Whether that is a user message which was not stored before.
 * @property {Set<import("./conversation-turn.js").ConversationTurn>} earlierTurns The turns before the request.
 *
 * @typedef {object} FailureOutcome
 * @property {boolean} isFinal Whether the handler has refused the request. Otherwise, only its response may be lost.
 * @property {true} [isUndone] Whether the chat has forgotten the request's approvals.
 */

/** @internal */
export class FailedRequests {
  /** The ids of the user messages whose requests have failed. @type {Set<string>} */
  unsentIds = new Set();
  /** The latest request, if it has failed. @type {SentRequest & FailureOutcome | undefined} */
  latest;
  /** The latest failed turn whose error the chat has been given. @type {string | undefined} */
  reportedRun;
  #conversation;
  #tools;

  /** @param {Conversation} conversation @param {import("./page-tools.js").PageTools} tools */
  constructor(conversation, tools) {
    this.#conversation = conversation;
    this.#tools = tools;
  }

  /** Notes that a request begins, and returns what `add` needs. @param {{id?: string, role?: string}} [lastMessage] @returns {SentRequest} */
  begin({ id = "", role } = {}) {
    this.latest = undefined;
    this.unsentIds.delete(id);
    const isNewMessage = role === "user" && !this.#isStored(id);
    return { id, isNewMessage, earlierTurns: new Set(this.#conversation.turns) };
  }

  /** @param {SentRequest} request @param {FailureOutcome} outcome */
  add(request, outcome) {
    if (request.isNewMessage) this.unsentIds.add(request.id);
    this.latest = { ...request, ...outcome };
  }

  /** Returns the turn that the latest failed request has begun, if that has appeared, and then forgets the failure. */
  adoptTurn() {
    const failure = this.latest;
    const turn = failure && !failure.isFinal ? turnOfRequest(failure, this.#conversation) : undefined;
    if (!failure || !turn) return undefined;
    this.latest = undefined;
    this.unsentIds.delete(failure.id);
    // Another tab may have acted on the same stored message, and a page's tool must not run in both.
    if (failure.isNewMessage) this.#tools.ownRun = turn.run;
    return turn;
  }

  /** @param {string} messageId */
  isUnsent(messageId) {
    return this.unsentIds.has(messageId) && !this.#isStored(messageId);
  }

  /** @param {string} messageId */
  #isStored(messageId) {
    return this.#conversation.messages.some(({ id }) => id === messageId);
  }
}

/**
 * Returns the new turn that has stored, continued or answered again a request's message.
 * @internal
 * @param {SentRequest} request @param {Conversation} conversation
 */
export function turnOfRequest({ id, earlierTurns }, { turns }) {
  /** @param {import("../client/types.js").RelayEvent} event */
  const isAction = ({ subject, data }) => !data?.salvages && (data?.follows ?? data?.continues ?? subject) === id;
  return turns.find((turn) => !earlierTurns.has(turn) && turn.events.some(isAction));
}
