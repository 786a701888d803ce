// @ts-check
// Finds closed questions in a session's history, for the two cases in which the page shows one that it never saw open.
import { eventsOf, isAddressable, isFilterable, isFinal } from "../base/history.js";
import { comparePositions } from "../base/state.js";
import { RUN_END_TYPES } from "../base/types.js";
import { ENDINGS, Questions, questionOf } from "./questions.js";
import { readRequest, retryPause } from "./reader.js";
/** @import { RelayClient } from "../../library/client/relay-client.js" */
/** @import { PageQuery } from "../../library/client/types.js" */
/** @import { Follower } from "../follow.js" */
/** @import { Session } from "../sessions/sessions.js" */
/** @import { AepEvent } from "../../shared/event.js" */

const ANSWER_TYPES = [...ENDINGS.keys()].filter((type) => type.startsWith("attention."));

/**
 * Returns a question, the events that can have closed it, and its session's latest event, oldest first.
 * @param {RelayClient} client @param {{session: string, id: string}} link @param {AbortSignal} signal
 */
async function readOutcome(client, { session, id }, signal) {
  const request = await readRequest(client, { session, id }, signal);
  if (!request) return [];
  const run = request.run && isFilterable(request.run) && isAddressable(request.run) ? request.run : undefined;
  /** @type {PageQuery[]} */
  const queries = [
    ...(isFilterable(id) ? ["subject", "cause"] : []).map((name) => ({ filter: { type: ANSWER_TYPES, [name]: id }, limit: 10 })),
    { filter: { type: RUN_END_TYPES, run }, capture: "none" },
    { filter: { type: "session.ended" }, capture: "none" },
    // Its `epoch` shows whether the agent has restarted.
    { capture: "none" },
  ];
  const pages = await Promise.all(queries.map((query) => client.history(session, { limit: 1, ...query, signal })));
  const ends = pages.flatMap(eventsOf).sort(comparePositions);
  return [request, ...ends];
}

/** Adds a linked question that the relay does not list, with its outcome. @param {Follower} follower @param {{session: string, id: string}} link @param {AbortSignal} signal */
export async function recallClosed({ client, sessions, reader }, link, signal) {
  /** @type {AepEvent[] | undefined} */
  let events;
  let isScheduled = false;
  while (!(events = await readOutcome(client, link, signal).catch((error) => (isFinal(error) ? [] : undefined)))) {
    signal.throwIfAborted();
    // The open questions must not wait for the history. The reader repeats a failed read by itself.
    if (!isScheduled) reader?.readAll();
    isScheduled = true;
    await retryPause();
  }
  const session = events.map((event) => sessions.apply(event)).at(-1);
  // The question may have been asked in the meantime.
  if (!session || session.questions.find(link.id)) return;

  const question = session.questions.add(pastQuestion(events, session.epoch));
  // If nothing explains its absence, the next list decides. If that is incomplete, the question is shown.
  if (!question.closed) await reader?.allRead();
}

/** Returns an unlisted question. It is pending unless the events say how it ended. @param {AepEvent[]} events @param {number} epoch */
function pastQuestion([request, ...later], epoch) {
  const past = new Questions();
  past.noteEpoch(epoch);
  const question = past.add(questionOf(request));
  for (const event of later) past.noteEnding(event);

  if (question.ending && !question.closed) past.close(question);
  past.expire();
  return { ...question, isPending: true };
}

/** Adds a session's latest question if it has expired, which explains why its agent has stopped waiting. @param {Session} session @param {AepEvent[]} events */
export function recallExpired({ questions, epoch }, events) {
  const start = events.findLastIndex(({ type }) => type === "attention.requested");
  if (start < 0 || questions.find(events[start].id)) return;

  const question = pastQuestion(events.slice(start), epoch);
  if (question.isExpired) questions.add(question);
}
