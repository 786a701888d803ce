// @ts-check
// Finds the selected session's task, its latest message and its main run, however many tool calls have followed them.
import { eventsOf } from "../base/history.js";
import { HOOK_AGENTS, quotedTask, statesTask } from "../base/hooks.js";
import { comparePositions, state } from "../base/state.js";
import { RUN_END_TYPES, SUBAGENT_TYPES } from "../base/types.js";
import { EventStore } from "../events/store.js";
import { asText } from "../shared/event.js";
import { member } from "../shared/words.js";
/** @import { RelayClient } from "../../client.js" */
/** @import { AepEvent } from "../shared/event.js" */

/** The types of the events that delimit runs and subagents. */
const OUTLINE_TYPES = ["run.started", ...RUN_END_TYPES, ...SUBAGENT_TYPES, "session.ended"];
/** Events of those types per request, and the maximum in memory. An older task is not found. */
const OUTLINE_EVENTS = { page: 100, max: 1000 };

/**
 * @typedef {{start: AepEvent, end?: AepEvent}} Run
 * @typedef {{text: string, event: AepEvent}} Quotation
 */

/** Returns the later of two events. @param {AepEvent | undefined} known @param {AepEvent} event */
const laterOf = (known, event) => (known && comparePositions(known, event) > 0 ? known : event);

/** Returns whether an event's capture level excludes prompts and messages. @param {AepEvent} event */
export const lacksContent = ({ attributes: { capture } }) => capture === "metadata" || capture === "none";

/** Returns an event's prompt, or "". @param {AepEvent} event */
const promptOf = ({ data }) => asText(data.prompt)?.trim() ?? "";

/** Returns the agent's message to its user in an event, or "". @param {AepEvent} event */
function agentMessageOf(event) {
  const { type, agent, subject, data } = event;
  if (type === "run.finished") return asText(data.summary)?.trim() ?? "";
  if (type === "run.failed") return asText(member(data, "error.message")) ?? asText(data.reason) ?? "";
  if (type === "attention.requested" && subject === "send_message_to_user_async") return lacksContent(event) ? "" : promptOf(event);

  // A hook also reports its agent's notifications, such as "waiting for your input". Those have a type.
  const isNotification = HOOK_AGENTS.includes(agent) && (subject ?? data.phase) !== undefined;
  return type === "progress.status" && !isNotification ? (asText(data.message)?.trim() ?? "") : "";
}

/** Separates the main agent's runs from the ids of its subagents' own runs. @param {AepEvent[]} events Oldest first. */
function divideRuns(events) {
  /** @type {Map<string | undefined, Run>} */
  const main = new Map();
  /** @type {Set<string | undefined>} */
  const delegated = new Set();
  /** The runs in which a subagent began. @type {Set<string | undefined>} */
  const spawning = new Set();
  // Hooks give only the main agent's runs a summary, which identifies one even if the previous run's end was lost.
  const summarized = new Set(events.filter(({ type, data }) => type === "run.finished" && data.summary).map(({ run }) => run));
  /** @type {Run | undefined} */
  let latest;

  for (const event of events) {
    const { type, run, epoch } = event;
    const known = main.get(run);
    if (type === "delegation.subagent.started" && run !== undefined) spawning.add(run);
    if (type === "session.ended" && latest) latest.end ??= event;
    if (RUN_END_TYPES.includes(type) && known) known.end = event;
    if (type !== "run.started") continue;

    // A subagent begins before its first run starts. Its later runs start while the main agent's is in progress.
    const overlaps = delegated.size > 0 && latest?.start.epoch === epoch && !latest.end && !summarized.has(run);
    if (!known && (spawning.has(run) || overlaps)) {
      delegated.add(run);
    } else {
      latest = { start: event };
      main.delete(run);
      main.set(run, latest);
    }
  }
  return { main: [...main.values()], delegated, spawning };
}

export class Conversation {
  outline = new EventStore(OUTLINE_EVENTS.max, true);
  /** The latest status message, the latest event that quotes the task, and the latest tool call. @type {{status?: AepEvent, quoting?: AepEvent, call?: AepEvent}} */
  latest = {};

  /** Applies an event. Events may be applied in any order, and more than once. @param {AepEvent} event */
  apply(event) {
    const { latest } = this;
    if (OUTLINE_TYPES.includes(event.type)) this.outline.append(event);
    else if (agentMessageOf(event)) latest.status = laterOf(latest.status, event);
    else if (event.type === "tool.requested") latest.call = laterOf(latest.call, event);

    if (quotedTask(event)) latest.quoting = laterOf(latest.quoting, event);
  }

  get events() {
    return this.outline.sorted().flatMap(({ event }) => event ?? []);
  }

  /** Whether older events cannot change the task. */
  get hasTask() {
    const { main, delegated } = divideRuns(this.events);
    // The oldest run may belong to a subagent whose beginning is not loaded. Among subagents, so may any before a summary.
    const certain = main.findIndex(({ end }, index) => index > 0 && (!delegated.size || end?.data.summary));
    return certain >= 0 && main.slice(certain).some(({ start }) => lacksContent(start) || statesTask(promptOf(start)));
  }

  /** Reads the history back to the run before the task. @param {RelayClient} client @param {string} session @param {AbortSignal} signal */
  async read(client, session, signal) {
    const query = { filter: { type: OUTLINE_TYPES }, limit: OUTLINE_EVENTS.page, until: state.until, signal };
    /** @type {string | null | undefined} */
    let before;
    do {
      const page = await client.history(session, { ...query, before });
      for (const event of eventsOf(page)) this.apply(event);
      before = page.next;
    } while (before && !this.outline.isFull && !this.hasTask);
  }

  /** Returns the main agent's task, a short prompt that has followed it, and its latest message and run. */
  summarize() {
    const { events, latest: { status, quoting } } = this;
    const { main, delegated } = divideRuns(events);

    const prompts = main.map(({ start }) => ({ text: promptOf(start), event: start })).filter(({ text }) => text);
    // The relay may have evicted the prompt.
    const excerpt = quoting && { text: quotedTask(quoting), event: quoting };
    const stating = [excerpt, ...prompts].findLast((prompt) => prompt && statesTask(prompt.text));
    const task = stating ?? prompts.at(0) ?? excerpt;
    const followUp = prompts.at(-1) === task ? undefined : prompts.at(-1);

    let said = events.findLast((event) => !delegated.has(event.run) && agentMessageOf(event));
    if (status && !delegated.has(status.run)) said = laterOf(said, status);
    const message = said && { text: agentMessageOf(said), event: said };

    return { task, followUp, message, run: main.at(-1) };
  }

  /** Returns the id of the main agent's run in progress. @param {number} epoch The session's latest epoch. */
  mainRunInProgress(epoch) {
    const { events, latest: { call } } = this;
    const { main, delegated, spawning } = divideRuns(events);
    const run = main.at(-1);
    if (run && !run.end && run.start.epoch >= epoch) return run.start.run;

    // A hook's run whose start was evicted or never published is known only from its tool calls. Another agent may
    // report no end of its runs either, and then its session could never be cancelled.
    if (!call || !HOOK_AGENTS.includes(call.agent)) return undefined;
    if (call.epoch < epoch || delegated.has(call.run) || spawning.has(call.run)) return undefined;
    const isOver = events.some((event) => event.run === call.run || (!SUBAGENT_TYPES.includes(event.type) && comparePositions(event, call) > 0));
    return isOver ? undefined : call.run;
  }
}
