// @ts-check
// Detects a server's token that cannot read all of a conversation. The relay leaves such events out, or removes their
// content, without an error. It does report a session's last position, which shows what is missing.
import { MESSAGE_TYPES, liveSessionOf } from "./format.js";

/**
 * @typedef {{epoch: number, seq: number}} EventPosition
 * @typedef {Awaited<ReturnType<import("../client/relay-client.js").RelayClient["history"]>> & {last?: EventPosition | null}} HistoryPage
 * @typedef {(session: string, query?: import("../client/types.js").PageQuery) => Promise<HistoryPage>} ReadHistory
 */

/** The live event with which a conversation's first turn tests the token. */
const PROBE_TYPE = "x.aisdk.ui.check";

/**
 * Throws if the newest page of a conversation lacks events or content.
 * @internal
 * @param {ReadHistory} history @param {import("./conversation.js").Conversation} conversation @param {EventPosition | null} [last]
 */
export async function assertReadsAll(history, { name, turns, messages }, last) {
  const lacksContent = messages.length > 0 && messages.every(({ data }) => data.text === undefined);
  // An earlier turn has no event at a higher position.
  const events = turns.filter(({ epoch }) => epoch >= (last?.epoch ?? 0)).flatMap((turn) => turn.events);
  if (lacksContent || (await isHidden(history, name, { events, last }))) throw grantError(name);
}

/**
 * Throws if a capture ceiling has removed any message's content. A record would keep that message empty for good.
 * @internal
 * @param {import("./conversation.js").Conversation} conversation
 */
export function assertHasContent({ name, turns }) {
  /** @param {import("../client/types.js").RelayEvent} event */
  const isEmptied = ({ type, capture, data }) =>
    Object.values(MESSAGE_TYPES).includes(type) && capture !== "full" && data?.text === undefined;
  if (turns.some(({ events }) => events.some(isEmptied))) throw grantError(name);
}

/**
 * Publishes an event with content in a turn that has only begun, and throws unless the token can read both sessions.
 * @internal
 * @param {ReadHistory} history @param {string} name @param {import("./turn.js").Turn} turn
 */
export async function probeReadGrant(history, name, turn) {
  turn.publish(PROBE_TYPE, { readable: true }, { live: true });
  await turn.flush();
  const check = async (/** @type {string} */ session) => {
    const page = await history(session, { limit: 1 });
    const isLowered = page.events.some(
      ({ run, seq, capture }) => run === turn.run && seq !== undefined && capture !== "full",
    );
    if (isLowered || (await isHidden(history, session, page))) throw grantError(name);
  };
  await Promise.all([name, liveSessionOf(name)].map(check));
}

/**
 * Returns whether a session's last event exists, but is not readable.
 * @param {ReadHistory} history @param {string} session @param {Pick<HistoryPage, "events" | "last">} page
 */
async function isHidden(history, session, { events, last }) {
  if (!last) return false;
  const isLastOrLater = (/** @type {import("../client/types.js").RelayEvent} */ { epoch = 0, seq = -1 }) =>
    epoch > last.epoch || (epoch === last.epoch && seq >= last.seq);
  if (events.some(isLastOrLater)) return false;

  // The event may have arrived during the first read, or may have expired.
  const again = await history(session, { limit: 10 });
  const mayBeLost = again.damaged || (again.evicted && !again.events.length) || !again.last;
  return !mayBeLost && !again.events.some(isLastOrLater);
}

/** @param {string} name */
function grantError(name) {
  const grant = JSON.stringify({ read: [{ filter: { session: [name, liveSessionOf(name)] } }] });
  return new Error(
    `the server's token must be allowed to read all events of ${name}, with their content: it needs ${grant} or a wider grant`,
  );
}
