// @ts-check
// Begins the turns of conversations, and reads conversations with the server's token.
import { Connector } from "../client/connector.js";
import { RelayClient } from "../client/relay-client.js";
import { pause } from "../client/timing.js";
import { Conversation } from "./conversation.js";
import { deleteConversation } from "./deletion.js";
import { liveSessionOf } from "./format.js";
import { assertReadsAll, probeReadGrant } from "./read-grant.js";
import { withRetries } from "./retries.js";
import { ID_CHARS, Turn } from "./turn.js";

/**
 * @typedef {object} RelayAccess
 * @property {string | URL | ((name: string) => string | URL)} url A function gets the conversation's name, and can choose its cell.
 * @property {string | ((name: string) => string | Promise<string>)} [token] A function gets the conversation's name.
 *
 * @typedef {Omit<import("../client/types.js").ClientOptions, "url" | "token"> & RelayAccess & import("./turn.js").TurnLimits} PublisherOptions
 *
 * @typedef {object} Position Where a conversation ends.
 * @property {string} name
 * @property {string} cursor
 * @property {number} [lastEpoch]
 * @property {boolean} [followsMessages] Whether a read has found messages. A reader that later finds none before the turn reports a loss.
 * @property {import("./read-grant.js").EventPosition | null} [last] The relay's last position.
 * @property {boolean} [isRewound] Whether `lastEpoch` is that of a turn which the relay has lost.
 * @property {AbortSignal} [deadline] By default, the wait for a turn's start has its own.
 */

/** Milliseconds for which `begin` and each read wait for the relay. */
const BEGIN_TIMEOUT_MS = 10_000;
/** Milliseconds between two reads of `awaitLiveEvent`. */
const LIVE_CHECK_MS = 250;
/** A lower epoch has been counted from 1, and does not come from a clock. */
const CLOCK_EPOCH_MIN = 1e12;

export class Publisher {
  #options;
  #url;
  #token;
  #limits;

  /** @param {PublisherOptions} options `agent` defaults to "assistant". */
  constructor({
    joinMs = 100,
    heartbeatMs = 5000,
    timeoutMs = 60_000,
    queueBytes = 8 << 20,
    agent = "assistant",
    url,
    token,
    ...options
  }) {
    if (!url) throw new TypeError("Publisher needs the relay's address in its `url` option");
    this.#options = { ...options, agent };
    this.#url = url;
    this.#token = token;
    this.#limits = { joinMs, heartbeatMs, timeoutMs, queueBytes };
    if (typeof url !== "function") new Connector({ ...options, url }).requireWebSocket();
  }

  /**
   * Begins a turn, which stops the conversation's earlier turn. Resolves once the relay has confirmed it. Always call
   * the turn's `end`.
   * @param {string} name The conversation.
   */
  async begin(name) {
    return this.beginAt(await this.readPosition(name));
  }

  /** @internal @param {Position} position */
  async beginAt(position) {
    // `lastEpoch` corrects a slow clock, and the clock a relay that has lost the session. The epoch just after it is that
    // of `beginSuccessor`. The rest separates turns that begin together.
    const epoch = Math.max(Date.now() * 1000, (position.lastEpoch ?? 0) + 2) + Math.floor(Math.random() * 1000);
    const turn = new Turn(this.#connectorFor(position.name), this.#limits, { ...position, epoch });
    await turn.confirmStart(position.deadline ?? this.#newDeadline());
    return turn;
  }

  /**
   * Begins the turn that directly follows `lastEpoch`. Resolves with `undefined` if another turn has begun first.
   *
   * All callers publish the same run at the same epoch, so those that lose stop no turn, and readers see only one.
   * @internal
   * @param {Position} position
   */
  async beginSuccessor(position) {
    const epoch = (position.lastEpoch ?? 0) + 1;
    const digest = await crypto.subtle.digest("SHA-256", new TextEncoder().encode(`${epoch} ${position.name}`));
    const sharedRun = Array.from(new Uint8Array(digest, 0, ID_CHARS / 2), (byte) =>
      byte.toString(16).padStart(2, "0"),
    ).join("");
    const turn = new Turn(this.#connectorFor(position.name), this.#limits, { ...position, epoch, sharedRun });
    if (!(await turn.confirmStart(position.deadline ?? this.#newDeadline()))) return undefined;
    if (!turn.signal.aborted) return turn;
    await turn.end();
    return undefined;
  }

  /**
   * Begins a turn as `beginSuccessor` does, and puts it after every turn that an open page may still have.
   *
   * In a session that the relay has lost, the epochs count from 1 again, and after a backup, from an old one. A page
   * would sort such a turn before its own, or mix it with an earlier one of the same run. So that turn only decides which
   * caller continues.
   * @internal
   * @param {Position} position
   */
  async beginRestoration(position) {
    const successor = await this.beginSuccessor(position);
    if (!successor || (!position.isRewound && (position.lastEpoch ?? 0) >= CLOCK_EPOCH_MIN)) return successor;
    try {
      return await this.beginAt(position);
    } finally {
      // This turn has no message, so its failure loses nothing.
      await successor.end().catch(() => undefined);
    }
  }

  /** @internal @param {string} name @returns {Promise<Position>} */
  async readPosition(name) {
    liveSessionOf(name);
    const deadline = this.#newDeadline();
    const { cursor, last } = await this.#historyFor(name, deadline)(name, { limit: 0 });
    return { name, cursor, lastEpoch: last?.epoch, deadline };
  }

  /**
   * Reads a conversation's newest `limit` events, and then lets `loadOlder` add pages.
   * @internal
   * @param {string} name
   * @param {{limit: number, loadOlder: (conversation: Conversation) => Promise<void>, skipsLive?: boolean}} options
   * @returns {Promise<{conversation: Conversation, position: Position}>}
   */
  async read(name, { limit, loadOlder, skipsLive }) {
    const history = this.#historyFor(name);
    const { conversation, cursor, last } = await Conversation.read({ history }, name, limit, skipsLive);
    await assertReadsAll(history, conversation, last);
    await loadOlder(conversation);
    const followsMessages = conversation.messages.length > 0;
    return { conversation, position: { name, cursor, lastEpoch: last?.epoch, last, followsMessages } };
  }

  /**
   * Returns whether a turn publishes a live event within the timeout of a request. A quiet turn sends heartbeats.
   * @internal
   * @param {string} name @param {string} run
   */
  async awaitLiveEvent(name, run) {
    const deadline = performance.now() + this.requestTimeoutMs;
    const history = this.#historyFor(name);
    const readNewestId = async () => (await history(liveSessionOf(name), { limit: 1, filter: { run } })).events[0]?.id;
    const knownId = await readNewestId();
    while (performance.now() < deadline) {
      await pause(LIVE_CHECK_MS);
      if ((await readNewestId()) !== knownId) return true;
    }
    return false;
  }

  /** @internal Throws if the token cannot read what a new turn publishes. @param {string} name @param {Turn} turn */
  probeReadGrant(name, turn) {
    return probeReadGrant(this.#historyFor(name), name, turn);
  }

  /** @internal @param {string} name */
  delete(name) {
    return deleteConversation(this.#connectorFor(name), name, this.#limits.timeoutMs);
  }

  /** @internal The milliseconds that one request may take. */
  get requestTimeoutMs() {
    return Math.min(BEGIN_TIMEOUT_MS, this.#limits.timeoutMs);
  }

  #newDeadline() {
    return AbortSignal.timeout(this.requestTimeoutMs);
  }

  /** @param {string} name */
  #connectorFor(name) {
    const token = this.#token;
    const url = typeof this.#url === "function" ? this.#url(name) : this.#url;
    return new Connector({ ...this.#options, url, token: typeof token === "function" ? () => token(name) : token });
  }

  /** @param {string} name @param {AbortSignal} [deadline] By default, each read has its own. @returns {import("./read-grant.js").ReadHistory} */
  #historyFor(name, deadline) {
    const client = new RelayClient(this.#connectorFor(name).options);
    return (session, query) => {
      const signal = deadline ?? this.#newDeadline();
      return withRetries(() => client.history(session, { ...query, signal }), signal);
    };
  }
}
