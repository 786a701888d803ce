// @ts-check
// Carries commands and roster requests over the client's current WebSocket.
import { ACK_TYPES, SUBSCRIPTION_ID, randomId } from "./protocol.js";
import { delayUntil } from "./timing.js";
/** @import { Message, Selection } from "./types.js" */

/**
 * @typedef {object} Carrier A connection that can carry requests.
 * @property {WebSocket} socket
 * @property {boolean} hidesAcks Whether a command needs its own subscription to receive its acknowledgement.
 * @property {Selection["capture"]} capture
 *
 * @typedef {object} PendingRequest
 * @property {Message} frame
 * @property {(message: Message) => boolean} isReply
 * @property {(reply?: Message) => void} finish
 * @property {WebSocket} [sentOn]
 * @property {{id: string, socket: WebSocket, isAnswered: boolean}} [acks] The subscription to a command's acknowledgement.
 */

/** Sends commands and roster requests once each, in the order of the calls, and matches their replies. */
export class RequestQueue {
  /** @type {Set<PendingRequest>} */
  #requests = new Set();
  /** @type {Carrier | undefined} */
  #carrier;
  /** The sockets that stay open only for the replies to their requests. @type {Set<WebSocket>} */
  #retired = new Set();

  get carrier() {
    return this.#carrier;
  }

  set carrier(carrier) {
    this.#carrier = carrier;
    this.#flush();
  }

  /**
   * Resolves with the reply from this or a later connection, or without one after the timeout.
   * @param {Message} frame @param {(message: Message) => boolean} isReply @param {number} timeoutMs
   * @returns {Promise<{isSent: boolean, reply?: Message}>}
   */
  add(frame, isReply, timeoutMs) {
    return new Promise((resolve) => {
      const finish = (/** @type {Message | undefined} */ reply = undefined) => {
        clearTimeout(timer);
        this.#requests.delete(request);
        resolve({ isSent: !!request.sentOn, reply });
        const { acks } = request;
        if (acks && acks.socket === this.#carrier?.socket)
          acks.socket.send(JSON.stringify({ type: "unsubscribe", id: acks.id }));
        this.#closeRetired();
        this.#flush();
      };
      /** @type {PendingRequest} */
      const request = { frame, isReply, finish };
      const timer = setTimeout(finish, delayUntil(performance.now() + timeoutMs));
      this.#requests.add(request);
      this.#flush();
    });
  }

  /** @param {Message} message */
  receive(message) {
    for (const { sentOn, acks, isReply, finish } of this.#requests) {
      if (sentOn && isReply(message)) finish(message);
      else if (acks && acks.id === message.id) {
        acks.isAnswered = true;
        this.#flush();
      }
    }
  }

  /** Gives up the requests that have not been sent. Requires that there is no carrier. */
  abandonUnsent() {
    for (const { sentOn, finish } of this.#requests) if (!sentOn) finish();
  }

  /** Closes a socket once the requests that it has carried are finished. @param {WebSocket} socket */
  retire(socket) {
    this.#retired.add(socket);
    this.#closeRetired();
    const needsEvents = [...this.#requests].some(
      ({ sentOn, frame, acks }) => sentOn === socket && frame.type !== "roster" && acks?.socket !== socket,
    );
    if (this.#retired.has(socket) && !needsEvents)
      socket.send(JSON.stringify({ type: "unsubscribe", id: SUBSCRIPTION_ID }));
  }

  #closeRetired() {
    for (const socket of this.#retired) {
      if ([...this.#requests].some(({ sentOn }) => sentOn === socket)) continue;
      this.#retired.delete(socket);
      socket.close();
    }
  }

  #flush() {
    if (!this.#carrier) return;
    const { socket, hidesAcks, capture } = this.#carrier;
    let isBlocked = false;
    for (const request of this.#requests) {
      if (request.sentOn) continue;
      const { frame } = request;
      // Subscribe to a command's acknowledgement before the agent can send it.
      if (hidesAcks && frame.type !== "roster" && request.acks?.socket !== socket) {
        request.acks = { id: randomId(), socket, isAnswered: false };
        socket.send(
          JSON.stringify({
            type: "subscribe",
            id: request.acks.id,
            filter: { type: ACK_TYPES, cause: frame.id },
            capture,
          }),
        );
      }
      isBlocked ||= request.acks?.socket === socket && !request.acks.isAnswered;
      if (isBlocked) continue;
      request.sentOn = socket;
      socket.send(JSON.stringify(frame));
    }
  }
}
