// @ts-check
// The WebSocket that carries commands to the agent of the open session.
//
// A browser cannot set headers on a WebSocket, so this is the only request with the token in its URL. The page opens it
// only for an open question or when the user asks for commands.
/* global asCount, base, isFilterable, parseEvent, says, token */
/* exported Channel */

/** Milliseconds between two roster requests, and between two connection attempts. */
const ROSTER_INTERVAL = 3000;
/** Milliseconds to wait for an acknowledgement, unless the agent declares its own `ack_window_ms`. */
const ACK_WINDOW = 10_000;
const SENDER = "watch-page";

const fresh = () =>
  [...crypto.getRandomValues(new Uint8Array(16))].map((byte) => byte.toString(16).padStart(2, "0")).join("");

/**
 * @typedef {object} Attempt A command and its result so far.
 * @property {string} id
 * @property {string} name The label of the button that sent it.
 * @property {string} content Identifies a repetition of the same command.
 * @property {"sent" | "accepted" | "rejected" | "unconfirmed"} state
 * @property {string} status
 *
 * @typedef {{session: string, agent: string, control?: {accepts?: unknown, ack_window_ms?: unknown}}} Claim
 */

class Channel {
  /** @type {WebSocket | undefined} */
  socket;
  /** The connections that claim the session, once the roster has arrived. @type {Claim[] | undefined} */
  claims;
  /** Unacknowledged commands by id. @type {Map<string, Attempt>} */
  pending = new Map();
  isWanted = false;
  isTruncated = false;
  hasFailed = false;
  polledAt = -Infinity;

  /** @param {string} session @param {() => void} onChange */
  constructor(session, onChange) {
    this.session = session;
    this.onChange = onChange;
  }

  /** Connects, and keeps the channel connected from now on. */
  want() {
    this.isWanted = true;
    this.poll();
  }

  /** Reconnects or refreshes the roster if that is due. */
  poll() {
    if (!this.isWanted || !token || performance.now() - this.polledAt < ROSTER_INTERVAL) return;
    this.polledAt = performance.now();
    if (!this.socket) this.connect();
    else if (this.socket.readyState === WebSocket.OPEN) this.write({ type: "roster", id: "roster" });
  }

  connect() {
    const url = new URL("socket", base);
    url.protocol = url.protocol.replace("http", "ws");
    url.searchParams.set("access_token", token);
    this.socket = new WebSocket(url);
    this.socket.onopen = () => {
      const session = isFilterable(this.session) ? this.session : undefined;
      this.write({ type: "hello", versions: ["0.1"], role: "consumer", identity: { agent: SENDER }, capabilities: {} });
      this.write({ type: "subscribe", id: "acks", filter: { session, type: ["control.accepted", "control.rejected"] } });
      this.write({ type: "roster", id: "roster" });
    };
    this.socket.onmessage = ({ data }) => this.receive(data);
    this.socket.onclose = () => {
      this.socket = this.claims = undefined;
      this.hasFailed = true;
      this.onChange();
    };
  }

  /** @param {object} message */
  write(message) {
    this.socket?.send(JSON.stringify(message));
  }

  /** @param {string} json */
  receive(json) {
    const message = JSON.parse(json);
    const attempt = this.pending.get(message.cause);
    if (message.type === "roster") {
      this.claims = message.entries.filter((/** @type {Claim} */ claim) => claim.session === this.session);
      this.isTruncated = !!message.truncated;
    } else if (attempt) {
      this.pending.delete(attempt.id);
      const event = parseEvent(json);
      attempt.state = event.type === "control.accepted" ? "accepted" : "rejected";
      if (attempt.state === "accepted") attempt.status = `✓ ${attempt.name}: accepted by ${event.agent}.`;
      else if (event.type === "error") attempt.status = `✕ ${attempt.name}: not delivered: ${message.detail}`;
      else attempt.status = `✕ ${attempt.name}: rejected by ${event.agent}. ${says(event)}`;
    }
    this.onChange();
  }

  /** Returns why a command of this type cannot be sent now, or "" if it can. @param {string} type */
  obstacle(type) {
    if (!token) return "Commands and answers are disabled because the relay has no token. Restart it with AEP_TOKEN.";
    if (!this.claims && !this.hasFailed) return "Looking for the agent…";
    if (!this.claims)
      return `Cannot open a WebSocket to the relay; retrying. If AEP_ORIGINS is set, it must list ${location.origin}.`;
    if (this.claims.length > 1) return "Several agents serve this session. Disconnect all but one to send commands and answers.";
    const [claim] = this.claims;
    // A truncated roster may omit the agent, so leave the decision to the relay.
    if (!claim && this.isTruncated) return "";
    if (!claim) return "No agent is connected for this session. Commands and answers reach agents only over WebSocket.";
    const accepts = claim.control?.accepts;
    return Array.isArray(accepts) && !accepts.includes(type) ? `${claim.agent} does not accept ${type}.` : "";
  }

  /**
   * Sends a command. The returned attempt is updated when the result arrives.
   * @param {string} name
   * @param {object} attributes The command's `type`, `data` and optional attributes.
   * @param {Attempt} [previous] Repeating an unconfirmed command reuses its id, so that the agent runs it only once.
   */
  send(name, attributes, previous) {
    const content = JSON.stringify(attributes);
    const id = previous?.state === "unconfirmed" && previous.content === content ? previous.id : fresh();
    /** @type {Attempt} */
    const attempt = { id, name, content, state: "sent", status: `${name}: sent, waiting for the agent…` };
    if (previous) this.pending.delete(previous.id);
    this.pending.set(id, attempt);
    const time = new Date().toISOString();
    this.write({ aep: "0.1", id, time, source: `aep://${SENDER}`, agent: SENDER, session: this.session, ...attributes });
    const expire = () => {
      if (attempt.state !== "sent") return;
      attempt.state = "unconfirmed";
      attempt.status = `${name}: not confirmed, but the agent may have received it. You can send it again.`;
      this.onChange();
    };
    setTimeout(expire, Math.min(asCount(this.claims?.[0]?.control?.ack_window_ms) || ACK_WINDOW, 60_000));
    return attempt;
  }
}
