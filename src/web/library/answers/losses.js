// @ts-check
// Decides whether a conversation lacks stored events, from what the relay reports and what the loaded turns show.
import { compareTurns } from "./format.js";

/**
 * @typedef {import("./conversation-turn.js").ConversationTurn} ConversationTurn
 * @typedef {import("./read-grant.js").EventPosition} EventPosition
 */

/** @internal */
export class Losses {
  /** The latest epoch that is known to have lost events, or -1. */
  #lossEpoch = -1;
  /** Set once a page was `damaged`. A cluster also says that as a precaution, so only a gap makes it a loss. @type {{last?: EventPosition | null} | undefined} */
  #damage;
  /** The newest turn that has begun to store the whole conversation again. @type {ConversationTurn | undefined} */
  #restoringTurn;

  /** @param {import("./read-grant.js").HistoryPage} page */
  notePage({ events, evicted, damaged, last }) {
    if (evicted) this.#noteLoss(events.find(({ seq }) => seq !== undefined)?.epoch ?? last?.epoch);
    if (damaged) this.#damage ??= { last };
  }

  /** @param {import("../client/types.js").RelayEvent} event @param {ConversationTurn} turn */
  noteEvent({ data }, turn) {
    if (data?.restores && compareTurns(turn, this.#restoringTurn ?? turn) >= 0) this.#restoringTurn = turn;
    // The server has seen the loss before the session began again, which a later read may not show.
    if (data?.incomplete === true) this.#noteLoss(turn.epoch);
  }

  /** @param {ConversationTurn[]} turns @param {boolean} hasOlder */
  isIncomplete(turns, hasOlder) {
    const gapEpoch = this.#damage ? latestGapEpoch(turns, hasOlder, this.#damage.last) : -1;
    const lossEpoch = Math.max(this.#lossEpoch, gapEpoch);
    const restoring = this.#restoringTurn;
    if (restoring)
      return !restoring.isRestoration || restoring.epoch < lossEpoch || restoring.events[1]?.data?.incomplete === true;
    // A relay that restarts empty reports no loss, and gets only the running turn again.
    return lossEpoch >= 0 || (!hasOlder && turns[0]?.followsMessages === true);
  }

  #noteLoss(epoch = 0) {
    this.#lossEpoch = Math.max(this.#lossEpoch, epoch);
  }
}

/**
 * Returns the latest epoch in which a turn skips a `seq`, or that lacks a position which is known to have existed, or -1.
 * @param {ConversationTurn[]} turns @param {boolean} hasOlder @param {EventPosition | null} [last] The session's last position.
 */
function latestGapEpoch(turns, hasOlder, last) {
  let gapEpoch = -1;
  /** @type {Map<number, number>} */
  const lastSeqs = new Map();
  for (const [index, { epoch, events }] of turns.entries()) {
    const firstSeq = hasOlder && index === 0 ? Number(events[0]?.seq) : 0;
    const lastSeq = events.at(-1)?.seq ?? -1;
    if (events.length && lastSeq !== firstSeq + events.length - 1) gapEpoch = epoch;
    lastSeqs.set(epoch, Math.max(lastSeq, lastSeqs.get(epoch) ?? -1));
  }
  for (const position of [last, ...turns.map(({ events }) => events[0]?.data?.previous)]) {
    if (!position || (hasOlder && position.epoch < turns[0]?.epoch)) continue;
    if ((lastSeqs.get(position.epoch) ?? -1) < position.seq) gapEpoch = Math.max(gapEpoch, position.epoch);
  }
  return gapEpoch;
}
