// @ts-check
// Keeps the events from which a session's state follows.
//
// The evidence is the latest events that match a few filters, and `SessionLoader` reads exactly those filters. Once it
// has, no other past event changes the evidence, so it is the same whether the page has followed, opened or searched
// the session. To make the state depend on another type of event, add that type to one of these filters.
import { HOOK_AGENTS } from "../base/hooks.js";
import { comparePositions, laterOf } from "../base/state.js";
import { CANCEL, PAUSE, RESUME } from "../base/types.js";
/** @import { Position } from "../base/state.js" */
/** @import { AepEvent } from "../../shared/event.js" */

/** The meaning of each type of event that begins or ends something. */
export const MILESTONES = new Map([
  ["session.started", "opened"],
  ["session.ended", "ended"],
  ["session.compacted", "compacted"],
  ["run.started", "started"],
  ["run.finished", "finished"],
  ["run.cancelled", "finished"],
  ["run.failed", "failed"],
  ["delegation.subagent.started", "spawned"],
  ["delegation.subagent.stopped", "joined"],
]);
/** Maximum milestones per session. Older ones do not count. */
export const KEPT_MILESTONES = 64;

/** The commands that can change a session's state. */
export const STATE_COMMANDS = [PAUSE, RESUME, CANCEL];
/** Maximum commands per session. Older ones do not count. */
const KEPT_COMMANDS = 32;

/** The events with which an agent begins new work. */
const WORK_TYPES = ["run.step.started", "tool.requested", "resource.retrieval.requested"];
/**
 * The filters for frequent events, of which only the latest match counts. With `run.started`, nearly every session has
 * a match, which spares a cluster the search of its stream.
 */
export const SIGNAL_TYPES = [WORK_TYPES, ["run.step.*", "tool.*", "progress.*", "resource.*"]].map((types) => [...types, "run.started"]);

/** The meanings that only a payload reveals. The page may also read the same event without its payload. */
const PAYLOAD_MEANINGS = ["announced", "prompting"];

/** @typedef {Position & {meaning: string, run?: string, subject?: string, isHook: boolean}} Mark */

/** @param {AepEvent} event A milestone or a signal. @returns {Mark} */
function markOf({ type, agent, epoch, seq, run, subject, data }) {
  let meaning = MILESTONES.get(type) ?? (WORK_TYPES.includes(type) ? "work" : "report");
  // An agent that compacts its context may announce its session again in the middle of a run.
  if (meaning === "opened" && data.trigger === "compact") meaning = "announced";
  if (type === "progress.status" && [subject, data.phase].includes("idle_prompt")) meaning = "prompting";
  return { epoch, seq, meaning, run, subject, isHook: HOOK_AGENTS.includes(agent) };
}

/** Returns whether a mark is later than a known one, or says more about the same event. @param {Mark} mark @param {Mark | undefined} known */
const replacesMark = (mark, known) => !known || (comparePositions(mark, known) || Number(PAYLOAD_MEANINGS.includes(mark.meaning))) > 0;

/** The evidence of one session. Events may be applied more than once, and in any order in which a command precedes its acceptance. */
export class Evidence {
  /** Whether the page has read all of it. Until then, the session has no state. */
  isRead = false;
  /** Oldest first. @type {Mark[]} */
  milestones = [];
  /** The latest match of each of the `SIGNAL_TYPES`. @type {Mark[]} */
  signals = [];
  /** The `STATE_COMMANDS`, oldest first. @type {{id: string, type: string, ms: number, acceptance?: Position}[]} */
  commands = [];
  /** When the page last learned of a milestone or an acceptance, as a value of `performance.now()`. */
  changedAt = 0;
  /** What the rule has concluded from this evidence. Every change resets it. @type {import("./activity.js").Activity | undefined} */
  conclusion;

  /** @param {AepEvent} event */
  apply(event) {
    const { type } = event;
    if (STATE_COMMANDS.includes(type)) return this.addCommand(event);
    if (event.seq === undefined) return;

    this.conclusion = undefined;
    if (type === "control.accepted") return this.addAcceptance(event);

    const mark = markOf(event);
    if (MILESTONES.has(type)) this.addMilestone(mark);
    SIGNAL_TYPES.forEach((types, index) => {
      const isMatch = types.some((one) => one === type || (one.endsWith("*") && type.startsWith(one.slice(0, -1))));
      if (isMatch && replacesMark(mark, this.signals[index])) this.signals[index] = mark;
    });
  }

  /** @param {Mark} mark */
  addMilestone(mark) {
    const known = this.milestones.find((other) => !comparePositions(other, mark));
    if (!replacesMark(mark, known)) return;

    this.milestones = [...this.milestones.filter((other) => other !== known), mark].sort(comparePositions).slice(-KEPT_MILESTONES);
    if (!known && mark === this.milestones.at(-1)) this.changedAt = performance.now();
  }

  /** @param {AepEvent} command */
  addCommand({ id, type, sortMs: ms }) {
    if (this.commands.some((known) => known.id === id)) return;

    this.commands = [...this.commands, { id, type, ms }].sort((a, b) => a.ms - b.ms).slice(-KEPT_COMMANDS);
    this.conclusion = undefined;
  }

  /** @param {AepEvent} acceptance */
  addAcceptance({ cause, epoch, seq }) {
    const command = this.commands.find(({ id }) => id === cause);
    if (!command) return;

    if (!command.acceptance) this.changedAt = performance.now();
    command.acceptance = laterOf(command.acceptance, { epoch, seq });
  }

  /**
   * Compares the milestones with the relay's, and forgets those that it has evicted, since their sequels may be lost.
   * @param {{first: AepEvent, latest: AepEvent, events: number}} stored The relay's milestones and commands.
   * @returns {boolean} Whether the evidence includes all that count.
   */
  reconcile({ first, latest, events }) {
    if (first.seq === undefined || latest.seq === undefined) return false;

    this.milestones = this.milestones.filter((mark) => comparePositions(mark, first) >= 0);
    this.conclusion = undefined;
    return latest.type === "session.ended" || this.milestones.filter((mark) => comparePositions(mark, latest) <= 0).length === events;
  }
}
