// @ts-check
// Works out from a session's events whether its agent is working.
import { HOOK_AGENTS } from "../base/hooks.js";
import { comparePositions, laterOf } from "../base/state.js";
import { CANCEL, PAUSE, RESUME } from "../base/types.js";
/** @import { Position } from "../base/state.js" */
/** @import { AepEvent } from "../../shared/event.js" */

/** Maximum events remembered per session. The oldest are forgotten. */
export const MARKS = 64;

/** What each type of event says about the agent. The first match counts, and other types say nothing. */
const MEANINGS = Object.entries({
  opened: /^session\.started$/,
  ended: /^session\.ended$/,
  compacted: /^session\.compacted$/,
  started: /^run\.started$/,
  finished: /^run\.(finished|cancelled)$/,
  failed: /^run\.failed$/,
  spawned: /^delegation\.subagent\.started$/,
  joined: /^delegation\.subagent\.stopped$/,
  work: /^(run\.step\.started|(tool|resource\..*)\.requested)$/,
  report: /^(run\.step|tool|progress|resource)\./,
});
/** Of events with these meanings, only the latest is remembered. */
const FREQUENT = ["work", "report", "compacted", "prompting"];

/** The commands that can change a session's state. */
export const STATE_COMMANDS = [PAUSE, RESUME, CANCEL];
/** Events with these meanings do not end a pause or a cancellation, since work that has begun can still report. */
const WHILE_HALTED = ["report", "compacted", "prompting", "joined"];
/** Maximum commands, and maximum acknowledgements, that are remembered per session. */
const REMEMBERED_COMMANDS = 8;

/** Pairs the `STATE_COMMANDS` with their acknowledgements, which name only a command's id. */
class Controls {
  /** The type of each command, by its id. @type {Map<string, string>} */
  commands = new Map();
  /** The position at which each command was accepted, by its id. @type {Map<string, Position>} */
  acks = new Map();
  /** The latest acceptance of a command to pause or resume. @type {Position & {isPause: boolean} | undefined} */
  pause;
  /** The latest acceptance of a cancellation. @type {Position | undefined} */
  cancellation;
  /** When the page learned of it, as a value of `performance.now()`. */
  cancellationSeenAt = 0;

  /** @param {AepEvent} event A command or its acceptance. */
  apply({ type, id, cause = "", epoch, seq }) {
    const isAck = type === "control.accepted";
    const key = isAck ? cause : id;
    if (isAck) this.acks.set(key, { epoch, seq });
    else this.commands.set(key, type);

    const [command, position] = [this.commands.get(key), this.acks.get(key)];
    if (command && position) this.accept(command, position);

    for (const map of [this.commands, this.acks]) if (map.size > REMEMBERED_COMMANDS) map.delete([...map.keys()][0]);
  }

  /** @param {string} type @param {Position} position */
  accept(type, position) {
    if (type !== CANCEL) {
      this.pause = laterOf(this.pause, { ...position, isPause: type === PAUSE });
    } else if (!this.cancellation || comparePositions(this.cancellation, position) < 0) {
      this.cancellation = position;
      this.cancellationSeenAt = performance.now();
    }
  }
}

/** @typedef {Position & {meaning: string, run?: string, subject?: string, isHook: boolean}} Mark */

/** The activity of one session. Events may be applied in any order, and more than once. */
export class Activity {
  /** Oldest first. @type {Mark[]} */
  marks = [];
  /** The result for the current marks, once it has been asked for. @type {string | undefined} */
  cached;
  /** Set by the first of the `STATE_COMMANDS`, or the first acceptance of any command. @type {Controls | undefined} */
  controls;

  /** @param {AepEvent} event */
  apply(event) {
    const { type, agent, epoch, seq, run, subject, data } = event;
    if (STATE_COMMANDS.includes(type) || type === "control.accepted") {
      (this.controls ??= new Controls()).apply(event);
      this.cached = undefined;
    }
    if (seq === undefined) return;

    const isAtPrompt = type === "progress.status" && (subject === "idle_prompt" || data.phase === "idle_prompt");
    const meaning = isAtPrompt ? "prompting" : MEANINGS.find(([, types]) => types.test(type))?.[0];
    // An agent that compacts its context may announce its session again in the middle of a run.
    if (!meaning || (meaning === "opened" && data.trigger === "compact")) return;
    const mark = { epoch, seq, meaning, run, subject, isHook: HOOK_AGENTS.includes(agent) };
    const isRival = (/** @type {Mark} */ other) =>
      other.meaning === meaning && (FREQUENT.includes(meaning) || !comparePositions(other, mark));
    const rival = this.marks.find(isRival);
    if (rival && comparePositions(rival, mark) >= 0) return;
    this.marks = this.marks.filter((other) => other !== rival);
    this.marks.splice(this.marks.findLastIndex((other) => comparePositions(other, mark) <= 0) + 1, 0, mark);
    if (this.marks.length > MARKS) this.marks.shift();
    this.cached = undefined;
  }

  /** Returns whether the agent has not restarted, or begun or ended anything, after a position. @param {Position} at */
  isHaltedSince(at) {
    const later = this.marks.filter((mark) => comparePositions(mark, at) >= 0);
    return later.every(({ epoch, meaning }) => epoch === at.epoch && WHILE_HALTED.includes(meaning));
  }

  /** Whether the agent has accepted a pause, and has not continued since. */
  get isPaused() {
    const pause = this.controls?.pause;
    return !!pause?.isPause && this.isHaltedSince(pause);
  }

  /** Whether the agent has accepted a cancellation, and has neither reported an end nor continued since. */
  get isCancelling() {
    const cancellation = this.controls?.cancellation;
    return !!cancellation && ["working", "paused"].includes(this.state) && this.isHaltedSince(cancellation);
  }

  /** "working", "paused", "idle", "failed" or "ended". */
  get state() {
    if (this.cached) return this.cached;

    const activity = activityAfter(this.marks);
    return (this.cached = activity !== "ended" && this.isPaused ? "paused" : activity);
  }
}

/** @param {Mark[]} marks Oldest first. */
function activityAfter(marks) {
  /** The state of the main agent. A subagent can outlive the run that started it. */
  let main = "";
  /** @type {Set<string | undefined>} */
  const subagents = new Set();
  /** The subagent that began in each run. @type {Map<string | undefined, string | undefined>} */
  const delegated = new Map();
  /** The runs that started only after a subagent began in them. Each is that subagent's own. @type {Set<string | undefined>} */
  const ownRuns = new Set();
  /** The other runs that have started and not ended. @type {Set<string | undefined>} */
  const openRuns = new Set();
  /** @type {Set<string | undefined>} */
  const endedRuns = new Set();
  /** @type {Set<string | undefined>} */
  const startedRuns = new Set();
  let latestEpoch = 0;
  for (const { meaning, run, subject, epoch, isHook } of marks) {
    if (epoch > latestEpoch || meaning === "opened" || meaning === "ended") for (const set of [subagents, openRuns]) set.clear();
    latestEpoch = epoch;
    if (meaning === "opened" || meaning === "ended") main = meaning === "ended" ? "ended" : "idle";
    else if (meaning === "compacted") main ||= "idle";
    else if (meaning === "prompting") main = main === "failed" || main === "ended" ? main : "idle";
    else if (meaning === "spawned") {
      subagents.add(subject);
      if (run !== undefined) delegated.set(run, subject);
    } else if (meaning === "joined") {
      subagents.delete(subject);
      // Older hooks do not end a subagent's run.
      if (!delegated.has(run)) openRuns.delete(run);
    } else if (meaning === "started") {
      if (delegated.has(run) && !openRuns.has(run) && !endedRuns.has(run)) ownRuns.add(run);
      if (ownRuns.has(run)) continue;
      // Without subagents, a hook's agent has one run at a time. It may report no end of one that was interrupted.
      if (isHook && !delegated.size) openRuns.clear();
      openRuns.add(run);
      startedRuns.add(run);
      main = "working";
    } else if (meaning === "finished" || meaning === "failed") {
      endedRuns.add(run);
      openRuns.delete(run);
      // A subagent whose run fails may not report that it has stopped.
      if (ownRuns.has(run)) subagents.delete(delegated.get(run));
      const endsAllRuns = !delegated.size && (run === undefined || (isHook && !startedRuns.has(run)));
      if (endsAllRuns) openRuns.clear();
      else if (!delegated.size) openRuns.delete(undefined);
      // The agent works until the last of several overlapping runs has ended.
      if (ownRuns.has(run) || openRuns.size) continue;
      if (main !== "ended") main = meaning === "failed" ? "failed" : "idle";
      endedRuns.add(undefined);
    } else {
      // A result or a notice that follows the end of its run is not new work.
      const isLate = meaning === "report" && (endedRuns.has(run) || main === "ended");
      if (!isLate && !subagents.size) main = "working";
    }
  }
  return subagents.size ? "working" : main || "working";
}
