// @ts-check
// Reads a conversation that only the relay has, because the application has no database. `SavedChat` has the same methods.
import { PAGE_EVENTS } from "./chat-snapshot.js";
import { REASONS, Refusal } from "./refusals.js";
import { salvageAnswer } from "./salvage.js";
import { closeMessage, unpackMessages } from "./ui-messages.js";

/**
 * @typedef {import("./chat-snapshot.js").Snapshot} Snapshot
 * @typedef {import("./conversation.js").Conversation} Conversation
 */

/** @internal */
export class UnsavedChat {
  #name;
  #publisher;
  #sdk;
  #limits;

  /**
   * @param {string} name @param {import("./publisher.js").Publisher} publisher @param {import("./salvage.js").Sdk} sdk
   * @param {import("./chat-prompt.js").PromptLimits} limits
   */
  constructor(name, publisher, sdk, limits) {
    this.#name = name;
    this.#publisher = publisher;
    this.#sdk = sdk;
    this.#limits = limits;
  }

  read() {
    return this.#snapshot(PAGE_EVENTS, (conversation) => conversation.loadAll());
  }

  /** Reads back to the conversation's start, or as far as an action's window needs. @param {import("./chat-action.js").Action} action */
  readFor({ type, id }) {
    const { window, historyBytes } = this.#limits;
    /** @param {Conversation} conversation */
    const fillsWindow = ({ messages, bytes }) => {
      const whole = messages.filter(({ data }) => data.continues === undefined);
      const countBefore = type === "send" ? whole.length : whole.findIndex((message) => message.id === id);
      if (countBefore < window && bytes > historyBytes) throw new Refusal(REASONS.tooLarge);
      return countBefore >= window;
    };
    return this.#snapshot(Math.min(2 * window + 4, PAGE_EVENTS), async (conversation) => {
      if (window === Infinity) await conversation.loadAll(historyBytes);
      while (conversation.hasOlder && !fillsWindow(conversation)) await conversation.loadOlder();
    });
  }

  async save() {}

  async sync() {}

  async saveWithoutRelay() {}

  async markDeleted() {}

  /** @param {number} limit @param {(conversation: Conversation) => Promise<void>} loadOlder @returns {Promise<Snapshot>} */
  async #snapshot(limit, loadOlder) {
    const read = await this.#publisher.read(this.#name, { limit, loadOlder });
    const { openTurn, hasOlder, incomplete } = read.conversation;
    const stored = unpackMessages(read.conversation).map(closeMessage);
    return { ...read, ...(await salvageAnswer(stored, openTurn, this.#sdk)), hasOlder, incomplete };
  }
}
