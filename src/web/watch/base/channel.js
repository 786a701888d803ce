// @ts-check
// Sends commands to the agent of a session, and knows from the roster whether it can receive them.
import { fetchWhole } from "../../library/client/http.js";
import { ACK_TYPES, randomId } from "../../library/client/protocol.js";
import { tokenHeader } from "../../shared/answers.js";
import { asCount, parseEvent } from "../../shared/event.js";
import { checkSignOn, signOn } from "../../shared/link.js";
import { isUserNamed } from "../../shared/user.js";
import { says } from "../../shared/words.js";
import { redraw } from "./frames.js";
import { isAddressable } from "./history.js";
import { base, state } from "./state.js";
import { RESPOND } from "./types.js";
/** @import { RelayClient } from "../../library/client/relay-client.js" */
/** @import { Claim, Outcome } from "../../library/client/types.js" */
/** @import { AepEvent } from "../../shared/event.js" */

/** Milliseconds between two roster requests. */
const ROSTER_INTERVAL = 3000;
/** Milliseconds between two roster requests while a change is expected. */
const ROSTER_SHORT_INTERVAL = 500;
/** Milliseconds to wait for an acknowledgement, unless the agent declares its own `ack_window_ms`. */
const ACK_WINDOW = 10_000;
/** Maximum unconfirmed commands whose acknowledgement is still awaited. The oldest are given up. */
const UNCONFIRMED_MAX = 1000;
/** Milliseconds before a failed request for the token's grants is repeated. */
const GRANTS_RETRY = 2000;

/**
 * @typedef {object} Attempt A command and its result so far.
 * @property {string} id
 * @property {string} content Identifies a repetition of the same command.
 * @property {"sent" | Outcome["state"]} state
 * @property {string} status
 * @property {string} [ackId] The id of the agent's acknowledgement.
 */

/** The connections that can receive commands. All channels share one roster. */
export class Roster {
  /** @type {Map<string, Claim[]>} */
  bySession = new Map();
  /** Whether the relay left entries out, or did not answer. @type {"complete" | "truncated" | "failed"} */
  extent = "complete";
  /** When the current entries were requested. */
  askedAt = -Infinity;
  /** When the next request is due. */
  dueAt = 0;
  /** Whether the latest reply listed every session that has an agent. */
  isExhaustive = false;
  /** The request in flight. @type {Promise<void> | undefined} */
  request;
  /** Stops waiting for the reply to that request. @type {(() => void) | undefined} */
  abandon;
  /** The handlers of late acknowledgements, by session and command id. @type {Map<string, (ack: AepEvent) => void>} */
  unconfirmed = new Map();

  /** @param {RelayClient} client */
  constructor(client) {
    this.client = client;
  }

  get isConnected() {
    return ["replaying", "live"].includes(this.client.status.state);
  }

  /** Returns whether a session is known to have no agent that could receive an answer. @param {string} session */
  lacks(session) {
    return !state.hasCommands || (this.isExhaustive && !this.bySession.has(session));
  }

  /** Calls `onAck` if the agent acknowledges a command after its timeout. @param {string} session @param {string} id @param {(ack: AepEvent) => void} onAck */
  awaitLateAck(session, id, onAck) {
    this.unconfirmed.set(JSON.stringify([session, id]), onAck);
    const [oldest] = this.unconfirmed.keys();
    if (this.unconfirmed.size > UNCONFIRMED_MAX) this.unconfirmed.delete(oldest);
  }

  /** @param {AepEvent} event Any event. */
  applyLateAck(event) {
    if (!ACK_TYPES.includes(event.type)) return;

    const key = JSON.stringify([event.session, event.cause]);
    this.unconfirmed.get(key)?.(event);
    this.unconfirmed.delete(key);
  }

  /** Makes the next request due at once. */
  invalidate() {
    this.dueAt = 0;
  }

  /** Makes the next request due soon after the previous one. */
  expectChange() {
    if (!this.request) this.dueAt = Math.min(this.dueAt, this.askedAt + ROSTER_SHORT_INTERVAL);
  }

  /** Handles a change of the connection's state. A reply never arrives once its connection has ended. */
  onStatus() {
    if (!this.isConnected) this.abandon?.();
  }

  /** Refreshes the entries if that is due. Resolves when the relay has replied, or the connection has ended. */
  async poll() {
    const canAsk = state.hasCommands && (this.isConnected || this.client.status.state === "connecting");
    if (!this.request && canAsk && performance.now() >= this.dueAt) this.request = this.refresh();
    await this.request;
  }

  async refresh() {
    const now = performance.now();
    this.dueAt = now + ROSTER_INTERVAL;
    /** @type {Promise<"abandoned">} */
    const abandoned = new Promise((resolve) => (this.abandon = () => resolve("abandoned")));
    const reply = await Promise.race([this.client.roster().catch(() => undefined), abandoned]);
    this.request = undefined;
    redraw();
    if (reply === "abandoned") return this.invalidate();
    this.extent = !reply ? "failed" : reply.truncated ? "truncated" : "complete";
    this.askedAt = now;
    if (!reply) return;
    this.isExhaustive = !reply.truncated;
    this.bySession = new Map();
    for (const claim of reply.entries) this.bySession.set(claim.session, [...(this.bySession.get(claim.session) ?? []), claim]);
  }
}

export class Channel {
  /** An older roster may lack an agent that has connected only to ask its question. */
  openedAt = performance.now();
  /**
   * The types of command that a scoped token may send to the session, or `null` if the response did not list them.
   * @type {string[] | null | undefined}
   */
  granted;
  isReadingGrants = false;

  /** @param {Roster} roster @param {string} session */
  constructor(roster, session) {
    this.roster = roster;
    this.session = session;
    roster.invalidate();
    this.readGrants();
  }

  get awaitsGrants() {
    return isUserNamed() && this.granted === undefined;
  }

  /** Asks the relay which commands the token may send, unless that is known. */
  async readGrants() {
    if (!this.awaitsGrants || this.isReadingGrants || signOn.isSignedOut) return;

    this.isReadingGrants = true;
    const url = new URL("events", base);
    if (isAddressable(this.session)) url.searchParams.set("session", this.session);
    const response = await fetchWhole(url, { cache: "no-store", headers: tokenHeader(state.token) }).catch(() => null);

    if (response && response.status < 500) {
      this.granted = response.headers.get("aep-granted-commands")?.split(",") ?? null;
    } else {
      checkSignOn();
      await new Promise((resolve) => setTimeout(resolve, GRANTS_RETRY));
    }
    this.isReadingGrants = false;
    redraw();
  }

  /** The connections that claim the session, or `undefined` until they are known. */
  get claims() {
    return this.roster.bySession.get(this.session) ?? (this.roster.askedAt >= this.openedAt ? [] : undefined);
  }

  /** Whether the session is known to have no agent that could receive a command. */
  get isDeserted() {
    return !state.hasCommands || (this.claims?.length === 0 && this.roster.extent === "complete");
  }

  /** Returns whether to show a button for a command of this type. @param {string} type */
  offers(type) {
    return this.roster.extent !== "failed" && !this.obstacle(type);
  }

  /** Returns why a command of this type cannot be sent now, or "" if it can. @param {string} type */
  obstacle(type) {
    const { claims } = this;
    if (!state.hasCommands) return "Answers are disabled because the relay has no token. Restart it with AEP_TOKEN.";
    if (!this.roster.isConnected) return "The page is not connected to the relay.";

    this.readGrants();
    if (this.granted && !this.granted.includes(type))
      return `Your token may not ${type === RESPOND ? "answer questions" : `send ${type}`} in this session.`;
    if (!claims || this.awaitsGrants) return "Looking for the agent…";
    if (claims.length > 1) return "Several agents serve this session. Disconnect all but one to send commands and answers.";
    if (this.isDeserted) return "No agent is connected to receive the answer. Answers reach agents only over WebSocket.";
    // If the roster may omit the agent, the decision is left to the relay.
    const accepts = claims[0]?.control?.accepts;
    return Array.isArray(accepts) && !accepts.includes(type) ? `${claims[0].agent} does not accept ${type}.` : "";
  }

  /**
   * Sends a command. The returned attempt is updated when the result arrives, however late.
   * @param {string} name The label of the button that sends it.
   * @param {{type: string}} attributes The command's `type`, `data` and optional attributes.
   * @param {Attempt} [previous] Repeating an unconfirmed command reuses its id, so that the agent runs it only once.
   */
  send(name, attributes, previous) {
    const content = JSON.stringify(attributes);
    const id = previous?.state === "unconfirmed" && previous.content === content ? previous.id : randomId();
    /** @type {Attempt} */
    const attempt = { id, content, state: "sent", status: `${name}: sent, waiting for the agent…` };
    const timeoutMs = Math.min(asCount(this.claims?.[0]?.control?.ack_window_ms) || ACK_WINDOW, 60_000);
    const settle = (/** @type {Outcome} */ outcome, ack = outcome.event && parseEvent("", outcome.event)) => {
      const status = {
        accepted: `✓ ${name}: accepted by ${ack?.agent}.`,
        rejected: `✕ ${name}: rejected by ${ack?.agent}. ${ack && says(ack)}`,
        undelivered: `✕ ${name}: not delivered: ${outcome.detail ?? outcome.reason}`,
        unconfirmed: `${name}: not confirmed, but the agent may have received it. You can send it again.`,
      }[outcome.state];
      Object.assign(attempt, { state: outcome.state, status, ackId: ack?.id });
      redraw();
    };

    this.roster.client.command({ ...attributes, session: this.session, id }, { timeoutMs }).then((outcome) => {
      settle(outcome);
      if (outcome.state !== "unconfirmed") return;

      this.roster.awaitLateAck(this.session, outcome.id, (ack) => {
        settle({ id: outcome.id, state: ack.type === "control.accepted" ? "accepted" : "rejected" }, ack);
      });
    });
    return attempt;
  }
}
