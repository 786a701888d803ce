// @ts-check
// The rule for a session's state. The row, the search and the open session all show the result of `stateOf`.
//
// Its inputs are the session's `Evidence`, its open questions, the roster and the clock. It never guesses: a session
// whose evidence is not read has no state.
import { HOOK_AGENTS } from "../base/hooks.js";
import { STALE_MS, comparePositions, relayNow, state } from "../base/state.js";
import { CANCEL, PAUSE } from "../base/types.js";
import { isUserNamed } from "../../shared/user.js";
import { pastClaims } from "./claims.js";
import { KEPT_MILESTONES } from "./evidence.js";
/** @import { Position } from "../base/state.js" */
/** @import { Evidence, Mark } from "./evidence.js" */
/** @import { Session } from "./sessions.js" */

/** The states of a session without an open question. */
export const EVIDENCE_STATES = ["working", "paused", "disconnected", "stalled", "idle", "failed", "ended"];

/** Milliseconds without an event after which a session's agent is presumed to have stopped. */
const SILENT_MS = 12 * 3_600_000;

/** Milliseconds without a live event after which a turn's publisher has missed several heartbeats. */
export const HEARTBEAT_TIMEOUT = 20_000;

/** Events with these meanings do not end a pause or a cancellation, since work that has begun can still report. */
const WHILE_HALTED = ["report", "compacted", "announced", "prompting", "joined"];

/**
 * @typedef {object} Activity What the agent has last reported.
 * @property {string} phase "working", "paused", "idle", "failed" or "ended".
 * @property {boolean} isCancelling Whether it has accepted a cancellation, and has neither reported an end nor continued.
 * @property {boolean} hasAccepted Whether it has accepted a command since it started, which takes a connection.
 */

/** Returns "waiting", "silent", one of the `EVIDENCE_STATES`, or "" while the evidence is not read. @param {Session} session */
export function stateOf(session) {
  const { evidence, lastMs } = session;
  if (session.questions.open.length) return isSilent(session) ? "silent" : "waiting";
  if (!evidence.isRead) return "";
  // The token may read only the live text, which does not report the end of a turn.
  if (session.hasLiveText && !session.position) return relayNow() - lastMs > HEARTBEAT_TIMEOUT ? "idle" : "working";

  const { phase } = activityOf(evidence);
  if (phase !== "working" && phase !== "paused") return phase;
  if (hasLeft(session)) return "disconnected";
  if (phase === "paused") return isSilent(session) ? "idle" : phase;

  // Only the time in which the page would have seen a heartbeat counts.
  if (session.hasLiveText && Math.max(state.followedMs, session.liveReadMs) - lastMs > HEARTBEAT_TIMEOUT) return "stalled";
  return relayNow() - lastMs > STALE_MS ? "idle" : phase;
}

/** Returns whether nothing suggests that the agent still runs: no recent event, no connection, and no deadline to come. @param {Session} session */
export function isSilent({ name, questions, lastMs, roster }) {
  return relayNow() - lastMs > SILENT_MS && roster.lacks(name) && !questions.open.some(({ deadline }) => deadline > relayNow());
}

/** Returns whether an agent stays connected while it works. Hooks and conversations connect for a part of their work. @param {Session} session */
const keepsConnection = ({ agent, hasLiveText }) => !hasLiveText && !HOOK_AGENTS.includes(agent);

/** Returns whether the roster must list a session as long as its agent runs. @param {Session} session */
function isExpected(session) {
  const { phase, isCancelling, hasAccepted } = activityOf(session.evidence);
  return isCancelling || phase === "paused" || (keepsConnection(session) && (hasAccepted || pastClaims.has(session)));
}

/** Returns whether the roster is recent enough for a session. An older one may precede its agent's connection. @param {Session} session */
export const hasCurrentRoster = ({ roster, evidence }) => roster.askedAt > evidence.changedAt;

/** Returns whether a session's agent was connected, and no longer is. @param {Session} session */
export function hasLeft(session) {
  const { name, roster, evidence } = session;
  // The roster of a scoped token can omit a session whose events it may read, although the agent is connected.
  if (isUserNamed() && !pastClaims.has(session) && !activityOf(evidence).isCancelling) return false;

  return evidence.isRead && hasCurrentRoster(session) && roster.extent === "complete" && roster.lacks(name) && isExpected(session);
}

/** Returns whether the next roster can change a session's state, or show that its agent is connected. @param {Session} session */
export function needsRoster(session) {
  const current = stateOf(session);
  if (!current || !["working", "paused"].includes(activityOf(session.evidence).phase)) return false;
  if (isExpected(session)) return true;
  // A truncated roster is large, and never shows that an agent has left.
  return current === "working" && keepsConnection(session) && !hasCurrentRoster(session) && session.roster.extent !== "truncated";
}

/** @param {Evidence} evidence @returns {Activity} */
export function activityOf(evidence) {
  if (evidence.conclusion) return evidence.conclusion;

  const { milestones, signals, commands } = evidence;
  // Nothing before the latest end of the session counts.
  const end = milestones.findLast(({ meaning }) => meaning === "ended");
  const oldest = end ?? (milestones.length < KEPT_MILESTONES ? undefined : milestones[0]);
  const counts = (/** @type {Position} */ position) => !oldest || comparePositions(position, oldest) >= 0;
  const marks = [...milestones, ...signals.filter(({ meaning }) => meaning !== "started")].filter(counts).sort(comparePositions);

  const accepted = commands.flatMap(({ type, acceptance }) => (acceptance ? { ...acceptance, type } : [])).filter(counts).sort(comparePositions);
  const laterThan = (/** @type {Position} */ at) => marks.filter((mark) => comparePositions(mark, at) >= 0);
  const isHaltedSince = (/** @type {Position | undefined} */ at) =>
    !!at && laterThan(at).every(({ epoch, meaning }) => epoch === at.epoch && WHILE_HALTED.includes(meaning));

  let phase = phaseAfter(marks);
  const pause = accepted.findLast(({ type }) => type !== CANCEL);
  if (phase !== "ended" && pause?.type === PAUSE && isHaltedSince(pause)) phase = "paused";

  const isCancelling = phase === "working" && isHaltedSince(accepted.findLast(({ type }) => type === CANCEL));
  const latest = accepted.at(-1);
  const hasAccepted = !!latest && laterThan(latest).every(({ epoch }) => epoch === latest.epoch);
  return (evidence.conclusion = { phase, isCancelling, hasAccepted });
}

/** @param {Mark[]} marks Oldest first. */
function phaseAfter(marks) {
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
    if (meaning === "announced") continue;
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
