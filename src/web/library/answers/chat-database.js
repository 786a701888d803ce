// @ts-check
// Calls the application's `store` with a deadline, and checks what it returns.
import { abortable } from "../client/timing.js";

/**
 * @typedef {object} ChatRecord All that the application's database has of a conversation. It is JSON.
 * @property {number} version
 * @property {import("./ui-messages.js").ChatMessage[] | null} messages The `UIMessage`s, or `null` after a deletion.
 * @property {unknown} [checkpoint] The library's own data. Return it from `load` as `save` has got it.
 *
 * @typedef {object} Store The application's database. It has one record for each conversation.
 * @property {(name: string, options: {signal: AbortSignal}) => MaybePromise<ChatRecord | null | undefined>} load
 * @property {(name: string, record: ChatRecord, options: {signal: AbortSignal}) => MaybePromise<boolean>} save Writes the
 * record, unless the stored one has the same or a higher `version`. Returns whether it has written. The check and the
 * write must be atomic.
 */
/** @template T @typedef {T | Promise<T>} MaybePromise
 */

/** @internal */
export class ChatDatabase {
  #store;
  #timeoutMs;
  #onError;
  #hasWarned = false;

  /** @param {Store} store @param {number} timeoutMs @param {(error: unknown) => void} onError */
  constructor(store, timeoutMs, onError) {
    if (typeof store?.load !== "function" || typeof store.save !== "function")
      throw new TypeError(
        "ChatPublisher needs your database as `store: { load, save }`, or `store: null` if chats may expire with the relay's history",
      );
    this.#store = store;
    this.#timeoutMs = timeoutMs;
    this.#onError = onError;
  }

  /** @param {string} name @returns {Promise<ChatRecord>} */
  async load(name) {
    const record = await this.#call("load", (signal) => this.#store.load(name, { signal }));
    if (record === undefined || record === null) return { version: 0, messages: [] };
    const { version, messages, checkpoint } = record;
    if (!Number.isSafeInteger(version) || (messages !== null && !Array.isArray(messages)))
      throw new TypeError("the store's `load` must return a record with a whole number `version` and `messages`");
    if (messages && version > 1 && typeof (checkpoint ?? "") !== "object" && !this.#hasWarned) {
      this.#hasWarned = true;
      this.#onError(new Error(`the record of ${name} has no \`checkpoint\`: the store must keep it as JSON`));
    }
    return record;
  }

  /** Returns false if another writer was first. @param {string} name @param {ChatRecord} record */
  async save(name, record) {
    const isSaved = await this.#call("save", (signal) => this.#store.save(name, record, { signal }));
    if (typeof isSaved !== "boolean") throw new TypeError("the store's `save` must return whether it has written");
    return isSaved;
  }

  /** @template T @param {string} method @param {(signal: AbortSignal) => MaybePromise<T>} call */
  async #call(method, call) {
    const deadline = new AbortController();
    const giveUp = () =>
      deadline.abort(new Error(`the store's \`${method}\` has taken more than ${this.#timeoutMs} ms`));
    const timer = setTimeout(giveUp, this.#timeoutMs);
    try {
      return await abortable(call(deadline.signal), deadline.signal);
    } finally {
      clearTimeout(timer);
    }
  }
}
