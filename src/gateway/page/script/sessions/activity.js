// @ts-check
// Works out from a session's events whether its agent is working.
import { comparePositions, laterOf } from "../base/state.js";
import { PAUSE, RESUME } from "../base/types.js";
/** @import { Position } from "../base/state.js" */
/** @import { AepEvent } from "../shared/event.js" */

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

/** Events with these meanings do not end a pause, since work that has begun can still report. */
const DURING_PAUSE = ["report", "compacted", "prompting", "joined"];
/** Maximum commands to pause or resume, and maximum acknowledgements, that are remembered per session. */
const PAUSE_COMMANDS = 8;

/** Pairs the commands to pause and resume with their acknowledgements, which name only a command's id. */
class Pauses {
  /** Whether each command pauses, by its id. @type {Map<string, boolean>} */
  commands = new Map();
  /** The position at which each command was accepted, by its id. @type {Map<string, Position>} */
  acks = new Map();
  /** The latest of these commands that the agent has accepted. @type {Position & {isPause: boolean} | undefined} */
  latest;

  /** @param {AepEvent} event A command or its acceptance. */
  apply({ type, id, cause = "", epoch, seq }) {
    const isAck = type === "control.accepted";
    const key = isAck ? cause : id;
    if (isAck) this.acks.set(key, { epoch, seq });
    else this.commands.set(key, type === PAUSE);

    const [isPause, position] = [this.commands.get(key), this.acks.get(key)];
    if (isPause !== undefined && position) this.latest = laterOf(this.latest, { ...position, isPause });

    for (const map of [this.commands, this.acks]) if (map.size > PAUSE_COMMANDS) map.delete([...map.keys()][0]);
  }
}

/** @typedef {Position & {meaning: string, run?: string, subject?: string}} Mark */

/** The activity of one session. Events may be applied in any order, and more than once. */
export class Activity {
  /** Oldest first. @type {Mark[]} */
  marks = [];
  /** The result for the current marks, once it has been asked for. @type {string | undefined} */
  cached;
  /** Set by the first command to pause or resume, or the first acceptance of any command. @type {Pauses | undefined} */
  pauses;

  /** @param {AepEvent} event */
  apply(event) {
    const { type, epoch, seq, run, subject, data } = event;
    if ([PAUSE, RESUME, "control.accepted"].includes(type)) {
      (this.pauses ??= new Pauses()).apply(event);
      this.cached = undefined;
    }
    if (seq === undefined) return;

    const isAtPrompt = type === "progress.status" && (subject === "idle_prompt" || data.phase === "idle_prompt");
    const meaning = isAtPrompt ? "prompting" : MEANINGS.find(([, types]) => types.test(type))?.[0];
    // An agent that compacts its context may announce its session again in the middle of a run.
    if (!meaning || (meaning === "opened" && data.trigger === "compact")) return;
    const mark = { epoch, seq, meaning, run, subject };
    const isRival = (/** @type {Mark} */ other) =>
      other.meaning === meaning && (FREQUENT.includes(meaning) || !comparePositions(other, mark));
    const rival = this.marks.find(isRival);
    if (rival && comparePositions(rival, mark) >= 0) return;
    this.marks = this.marks.filter((other) => other !== rival);
    this.marks.splice(this.marks.findLastIndex((other) => comparePositions(other, mark) <= 0) + 1, 0, mark);
    if (this.marks.length > MARKS) this.marks.shift();
    this.cached = undefined;
  }

  /** Whether the agent has accepted a pause, and has not resumed, restarted or begun anything since. */
  get isPaused() {
    const pause = this.pauses?.latest;
    if (!pause?.isPause) return false;

    return this.marks.every((mark) => comparePositions(mark, pause) < 0 || (mark.epoch === pause.epoch && DURING_PAUSE.includes(mark.meaning)));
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
  let latestEpoch = 0;
  for (const { meaning, run, subject, epoch } of marks) {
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
      openRuns.add(run);
      main = "working";
    } else if (meaning === "finished" || meaning === "failed") {
      endedRuns.add(run);
      openRuns.delete(run);
      // A subagent whose run fails may not report that it has stopped.
      if (ownRuns.has(run)) subagents.delete(delegated.get(run));
      // A subagent's later runs look like the main agent's, but the two overlap.
      if (ownRuns.has(run) || (delegated.size && openRuns.size)) continue;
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
