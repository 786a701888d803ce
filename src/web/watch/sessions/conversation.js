// @ts-check
// Finds a session's task, its latest message and its main run, however many tool calls have followed them.
import { eventsOf } from "../base/history.js";
import { HOOK_AGENTS, quotedTask } from "../base/hooks.js";
import { comparePositions, laterOf } from "../base/state.js";
import { RUN_END_TYPES, SUBAGENT_TYPES } from "../base/types.js";
import { EventStore } from "../events/store.js";
import { asText } from "../../shared/event.js";
import { member } from "../../shared/words.js";
import { chooseTask, promptIn, quoteIn } from "./task.js";
/** @import { RelayClient } from "../../library/client/relay-client.js" */
/** @import { PageQuery } from "../../library/client/types.js" */
/** @import { Position } from "../base/state.js" */
/** @import { AepEvent } from "../../shared/event.js" */

/** The types of the events that delimit runs and subagents. */
const OUTLINE_TYPES = ["run.started", ...RUN_END_TYPES, ...SUBAGENT_TYPES, "session.ended"];
/** Events of those types per request, and the maximum in memory. An older task is not found. */
const OUTLINE_EVENTS = { page: 100, max: 1000 };
/** Maximum runs whose latest status message is remembered. */
const STATUS_RUNS = 64;
/** Status messages that are read if the newest events have none. Some may be notifications, or come from subagents. */
const STATUS_EVENTS = 10;

/**
 * @typedef {{start: AepEvent, end?: AepEvent}} Run
 * @typedef {{text: string, event: AepEvent}} Quotation
 */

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

  // A hook also reports its agent's notifications, such as "waiting for your input". Those have another phase.
  const isNotification = HOOK_AGENTS.includes(agent) && (subject ?? data.phase) !== undefined && data.phase !== "commentary";
  return type === "progress.status" && !isNotification ? (asText(data.message)?.trim() ?? "") : "";
}

/** Returns an event's prompt with its whole text, in a list of one or none. @param {AepEvent} event */
function wholePrompt(event) {
  const prompt = promptIn(event);
  return prompt ? [{ ...prompt, text: promptOf(event), event }] : [];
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
  /** The latest status message of each run. @type {Map<string | undefined, AepEvent>} */
  statuses = new Map();
  /** The latest event that quotes the task, tool call, and failure to cancel. @type {{quoting?: AepEvent, call?: AepEvent, cancelFailure?: AepEvent}} */
  latest = {};

  /** Applies an event. Events may be applied in any order, and more than once. @param {AepEvent} event */
  apply(event) {
    const { latest } = this;
    if (OUTLINE_TYPES.includes(event.type)) this.outline.append(event);
    else if (agentMessageOf(event)) this.addStatus(event);
    else if (event.type === "tool.requested") latest.call = laterOf(latest.call, event);
    else if (event.type === "error.raised" && event.data.code === "cancel-failed") latest.cancelFailure = laterOf(latest.cancelFailure, event);

    if (quotedTask(event)) latest.quoting = laterOf(latest.quoting, event);
  }

  /** @param {AepEvent} event */
  addStatus(event) {
    const { statuses } = this;
    statuses.set(event.run, laterOf(statuses.get(event.run), event));
    if (statuses.size > STATUS_RUNS) statuses.delete([...statuses.values()].sort(comparePositions)[0].run);
  }

  get events() {
    return this.outline.sorted().flatMap(({ event }) => event ?? []);
  }

  /** Whether older events cannot change the task. */
  get hasTask() {
    const { main, delegated } = divideRuns(this.events);
    // The oldest run may belong to a subagent whose beginning is not loaded. Among subagents, so may any before a summary.
    const certain = main.findIndex(({ end }, index) => index > 0 && (!delegated.size || end?.data.summary));
    return certain >= 0 && main.slice(certain).some(({ start }) => lacksContent(start) || promptIn(start)?.statesTask);
  }

  /**
   * Reads the history back to the run before the task.
   * @param {RelayClient} client
   * @param {string} session
   * @param {PageQuery} query Its `limit` applies to the first page.
   * @param {() => boolean} [isEnough] Ends the search earlier.
   */
  async read(client, session, query, isEnough) {
    let limit = query.limit ?? OUTLINE_EVENTS.page;
    /** @type {string | null | undefined} */
    let before;
    do {
      const page = await client.history(session, { ...query, filter: { type: OUTLINE_TYPES }, limit, before });
      for (const event of eventsOf(page)) this.apply(event);
      before = page.next;
      limit = OUTLINE_EVENTS.page;
    } while (before && !this.outline.isFull && !this.hasTask && !isEnough?.());
  }

  /** Reads the latest status messages, unless the latest run has a message. @param {RelayClient} client @param {string} session @param {PageQuery} query */
  async readStatuses(client, session, query) {
    const { message, run } = this.summarize();
    if (!run || (message && !message.isEarlier)) return;

    const page = await client.history(session, { ...query, filter: { type: "progress.status" }, limit: STATUS_EVENTS });
    for (const event of eventsOf(page)) this.apply(event);
  }

  /** Returns the main agent's task, a prompt that has followed it, and its latest message and run. */
  summarize() {
    const { events, latest: { quoting } } = this;
    const { main, delegated } = divideRuns(events);
    const isMain = (/** @type {AepEvent} */ { run }) => !delegated.has(run);

    const prompts = events.filter(isMain).flatMap(wholePrompt);
    const quote = quoting && quoteIn(quoting);
    const task = chooseTask(prompts, quote && { ...quote, text: quotedTask(quoting), event: quoting });
    const followUp = prompts.at(-1) === task ? undefined : prompts.at(-1);

    // A status can be published after its run's last word, or after the next run has started.
    const concluded = new Set(events.filter((event) => event.run !== undefined && agentMessageOf(event)).map(({ run }) => run));
    const statuses = [...this.statuses.values()].filter(({ run, data }) => !(data.phase === "commentary" && concluded.has(run)));
    const messages = [...events.filter(agentMessageOf), ...statuses].filter(isMain).sort(comparePositions);
    const current = messages.findLast(this.latestRunTest(main));
    const said = current ?? messages.at(-1);
    const message = said && { text: agentMessageOf(said), event: said, isEarlier: !current };

    return { task, followUp, message, run: main.at(-1) };
  }

  /** Returns a test of whether an event belongs to the main agent's latest run. @param {Run[]} main @returns {(event: AepEvent) => boolean} */
  latestRunTest(main) {
    const start = main.at(-1)?.start;
    const running = this.mainRunInProgress(0);
    if (running !== undefined && running !== start?.run) return ({ run }) => run === running;
    if (!start) return () => true;

    // Further input for a running turn repeats its start. An agent may also reuse the id of a run that has ended.
    const previous = this.events.findLast((event) => event.run === start.run && RUN_END_TYPES.includes(event.type) && comparePositions(event, start) < 0);
    const earlierRuns = new Set(main.slice(0, -1).map((run) => run.start.run));
    return (event) => {
      if (event.run !== undefined && earlierRuns.has(event.run)) return false;

      const isSameRun = event.run !== undefined && event.run === start.run && event.epoch === start.epoch && !previous;
      return isSameRun || comparePositions(event, start) >= 0;
    };
  }

  /** Returns whether the main agent has begun another run after a position. @param {Position & {run?: string}} position */
  hasRunAfter(position) {
    const { call } = this.latest;
    const start = divideRuns(this.events).main.at(-1)?.start;
    const running = this.mainRunInProgress(0);
    const sign = running !== undefined && running !== start?.run ? call : start;
    return !!sign && comparePositions(sign, position) > 0 && (sign.run === undefined || sign.run !== position.run);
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
