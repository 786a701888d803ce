// @ts-check
// Deletes a conversation. A running turn would store its text again, so that is stopped first.
import { RelayClient } from "../client/relay-client.js";
import { RelayError } from "../client/relay-error.js";
import { abortable } from "../client/timing.js";
import { Conversation } from "./conversation.js";
import { liveSessionOf } from "./format.js";
import { withRetries } from "./retries.js";

/** Enough events to find the running turn. */
const NEWEST_EVENTS = 8;

/** @internal @param {import("../client/connector.js").Connector} connector @param {string} name @param {number} timeoutMs */
export async function deleteConversation(connector, name, timeoutMs) {
  const deadline = AbortSignal.timeout(timeoutMs);
  const client = new RelayClient(connector.options);
  const conversation = await Conversation.open(client, name, { limit: NEWEST_EVENTS, signal: deadline });
  const close = () => conversation.close();
  deadline.addEventListener("abort", close);
  try {
    await stopTurns(conversation);
  } finally {
    deadline.removeEventListener("abort", close);
    close();
    client.close();
  }
  for (const session of [name, liveSessionOf(name)])
    await withRetries(() => eraseSession(connector, session, deadline), deadline);
}

/** Stops each open turn, and waits until it has ended or stalled. @param {Conversation} conversation */
async function stopTurns(conversation) {
  for (let turn; (turn = conversation.turns.findLast(({ state }) => state === "open"));) {
    const { run } = turn;
    const isOver = () => conversation.turn(run)?.state !== "open";
    const waiting = conversation.until(isOver);
    const outcome = await Promise.race([conversation.cancel(run), waiting]);
    if (outcome?.reason === "unauthorized")
      throw new Error(`the token needs a \`command\` grant for control.cancel in ${conversation.name}`);
    await waiting;
    if (!isOver()) throw new Error(`the running turn of ${conversation.name} has not ended, so nothing is erased`);
  }
}

/** @param {import("../client/connector.js").Connector} connector @param {string} session @param {AbortSignal} signal */
async function eraseSession(connector, session, signal) {
  const headers = { authorization: `Bearer ${await abortable(connector.token(), signal)}` };
  const response = await fetch(connector.address("history", { session }), { method: "DELETE", headers, signal });
  const body = (await response.json().catch(() => undefined)) ?? {};
  if (!response.ok || !("erased" in body)) throw new RelayError(response.status, body);
}
