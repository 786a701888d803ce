// @ts-check
// The sessions: what the page knows about each, and their list.
import { arrange } from "../base/frames.js";
import { liveEventOwner, liveNameOf } from "../base/live.js";
import { SESSIONS, STALE_MS, comparePositions, isNarrowed, relayNow, state } from "../base/state.js";
import { Search } from "../events/search.js";
import { Questions } from "../questions/questions.js";
import { $, cell, el, setText } from "../../shared/elements.js";
import { asText } from "../../shared/event.js";
import { oneLine } from "../../shared/text.js";
import { count, localTime, shortId, shortTime, span } from "../../shared/words.js";
import { EVIDENCE_STATES, hasCurrentRoster, isSilent, needsRoster, stateOf } from "./activity.js";
import { pastClaims } from "./claims.js";
import { Evidence, STATE_COMMANDS } from "./evidence.js";
import { TaskCandidates } from "./task.js";
/** @import { Roster } from "../base/channel.js" */
/** @import { Position } from "../base/state.js" */
/** @import { AepEvent } from "../../shared/event.js" */

/** Sessions in the list at first, and those added by each press of "Show more". */
export const SESSION_ROWS = 200;

/** The activities that come first in the list. All other sessions follow, the most recently active first. */
const LIST_ORDER = ["waiting", "working", "paused"];

/** Returns the machine that a source such as `aep://HOST/agent/codex` names, or "". @param {string} source */
function machineOf(source) {
  const host = /^aep:\/\/([^/]+)\/agent\//.exec(source)?.[1] ?? "";
  try {
    return host === "localhost" ? "" : decodeURIComponent(host);
  } catch {
    return host;
  }
}

/** What the page knows about a session. Apart from questions, its events may be applied in any order. */
export class Session {
  static created = 0;
  /** Keeps sessions with equal times in a fixed order. */
  number = Session.created++;
  questions = new Questions();
  agent = "";
  /** The host in the `source` of its events, unless that is `localhost`. */
  machine = "";
  label = "";
  directory = "";
  task = new TaskCandidates();
  evidence = new Evidence();
  /** The highest position among the events that the page has seen. @type {Position | undefined} */
  position;
  /** Whether it is a conversation with live text. */
  hasLiveText = false;
  /** The relay's time at which the page last read its latest live event. */
  liveReadMs = -Infinity;
  firstMs = Infinity;
  lastMs = -Infinity;
  /** The time of its latest event that matches the filter and the end time, if there is one. @type {number | undefined} */
  matchMs;
  /** @type {HTMLElement | undefined} */
  row;
  rowText = "";

  /** @param {string} name @param {Roster} roster */
  constructor(name, roster) {
    this.name = name;
    this.roster = roster;
  }

  get epoch() {
    return this.questions.epoch;
  }

  /** @param {AepEvent} event */
  apply(event) {
    const { type, data, epoch, seq, ms } = event;
    // A command has no `seq`, and says nothing about the agent until that has accepted it.
    if (seq === undefined) return this.evidence.apply(event);
    const text = (/** @type {unknown} */ value) => asText(value)?.slice(0, 300).trim() ?? "";
    if (ms >= this.lastMs) [this.lastMs, this.agent, this.machine] = [ms, event.agent, machineOf(text(event.attributes.source))];
    this.firstMs = Math.min(this.firstMs, ms);
    // Live text has its own positions.
    if (event.session !== this.name) return void (this.hasLiveText = true);
    this.questions.noteEpoch(epoch);
    if (!this.position || comparePositions(this.position, event) < 0) this.position = { epoch, seq };
    if (type === "session.started") {
      this.label = text(data.label) || this.label;
      this.directory = text(data.cwd) || this.directory;
    }
    this.task.apply(event);
    this.evidence.apply(event);
  }

  get shortName() {
    return shortId(this.name);
  }

  /** The name that the session's events suggest, or "". */
  get givenName() {
    // A session whose prompts were all evicted shows its id, and the quoted task beside that.
    const task = this.task.first ? this.task.text : "";
    return this.label || (this.directory.split(/[/\\]/).findLast(Boolean) ?? this.directory) || task;
  }

  get title() {
    return this.givenName || (this.shortName === this.name ? this.name : `${this.agent} ${this.shortName}`);
  }

  /** Whether `aep-relay doctor` made this session to test an agent's hooks. A prefix may precede its name. */
  get isDoctor() {
    return this.name.endsWith(`aep-relay-doctor-${this.agent}`) && !this.questions.open.length;
  }

  get isSilent() {
    return isSilent(this);
  }

  get isWaiting() {
    return this.questions.open.length > 0 && !this.isSilent;
  }

  /** The session's state, or "" while that is not read. */
  get activity() {
    return stateOf(this);
  }

  /** The state as the page shows it. */
  get status() {
    const { open } = this.questions;
    if (!this.isWaiting) return this.activity || "…";
    return open.every(({ isInTerminal }) => isInTerminal) ? "Waiting in the terminal" : `${count(open.length, "question")} waiting`;
  }

  /** Its place in `LIST_ORDER`, or -1. An unread session that may be working comes early, so that the page reads it. */
  get rank() {
    const latest = this.evidence.milestones.at(-1)?.meaning ?? "";
    const mayWork = relayNow() - this.lastMs <= STALE_MS && !["finished", "failed", "ended"].includes(latest);
    return LIST_ORDER.indexOf(this.activity || (mayWork ? "working" : ""));
  }

  /** Everything that identifies the session, one item per line. */
  get description() {
    return [this.name, this.label, this.directory, this.task.text, this.agent, this.machine].filter(Boolean).join("\n");
  }

  /** What a search examines besides the state. Users also remember a session by how it began. */
  get searchText() {
    return [this.description, this.task.first?.excerpt, this.hasLiveText ? liveNameOf(this.name) : ""].join("\n");
  }

  /** Returns whether its state decides if a search finds it. @param {Search} search */
  needsStateFor({ words }) {
    const text = this.searchText.toLowerCase();
    const missing = words.filter((word) => !text.includes(word));
    return missing.length > 0 && EVIDENCE_STATES.some((name) => missing.every((word) => name.includes(word)));
  }

  /** Updates and returns the session's row in the list. @param {(name: string) => void} onSelect */
  render(onSelect) {
    const { name, title, agent, machine, activity, status, description, lastMs } = this;
    const row = (this.row ??= /** @type {HTMLElement} */ (el("li", {}, el("button", { onclick: () => onSelect(name) }))));
    const button = /** @type {HTMLElement} */ (row.firstChild);
    button.ariaPressed = String(state.view?.name === name);
    const hasTime = Number.isFinite(lastMs);
    const age = hasTime ? span(Math.max(0, relayNow() - lastMs), true) : "";
    const text = [description, age, status, this.firstMs].join("\n");
    if (text === this.rowText) return row;
    this.rowText = text;
    row.className = activity;
    button.dataset.session = name;
    button.title = [...description.split("\n").map(oneLine), hasTime ? `Last event: ${localTime(lastMs)}` : ""].join("\n");
    // Sessions in one directory have the same title, so the other lines tell them apart.
    const since = hasTime && `since ${shortTime(this.firstMs)}`;
    const task = this.task.text;
    const prompt = task && task !== title ? [cell("prompt", task)] : [];
    const parts = this.givenName ? [agent, machine, !prompt.length && this.shortName] : [title === name && agent, machine, since];
    const detail = parts.filter((part) => part && part !== title).join(" · ");
    const heading = cell(title === task ? "name" : "name whole", title);
    const origin = cell("dim whole", detail);
    button.replaceChildren(heading, cell("age dim", age), ...prompt, origin, cell("activity", status));
    return row;
  }
}

export class SessionList {
  /** The sessions by name, in the order in which the page last received one of their events. @type {Map<string, Session>} */
  byName = new Map();
  search = new Search();
  rows = SESSION_ROWS;
  /** Whether a session that belongs in the list has been removed to stay within the limit. */
  hasForgotten = false;

  /** @param {Roster} roster */
  constructor(roster) {
    this.roster = roster;
  }

  /** Whether any session has an open question. The roster then shows whether it can be answered. */
  get hasQuestions() {
    return [...this.byName.values()].some(({ questions }) => questions.open.length);
  }

  /** Notes which agents are connected, and refreshes the roster if any state depends on it. */
  followRoster() {
    const { roster } = this;
    const sessions = [...this.byName.values()];
    const takesCommands = (/** @type {Session} */ { name }) =>
      roster.bySession.get(name)?.some(({ control }) => STATE_COMMANDS.some((type) => [control?.accepts].flat().includes(type)));
    pastClaims.add(sessions.filter((session) => hasCurrentRoster(session) && takesCommands(session)));

    if (this.hasQuestions || sessions.some(needsRoster)) roster.poll();
  }

  /** Prepares for a new listing. */
  resetMatches() {
    this.hasForgotten = false;
    for (const session of this.byName.values()) session.matchMs = undefined;
  }

  /** Applies an event to its session, or live text to its conversation, and returns that session. @param {AepEvent} event */
  apply(event) {
    if (event.session === undefined) return undefined;
    const name = liveEventOwner(event) ?? event.session;
    const session = this.byName.get(name) ?? new Session(name, this.roster);
    this.byName.delete(session.name);
    if (this.byName.size >= SESSIONS) this.forgetOne();
    this.byName.set(session.name, session);
    session.apply(event);
    return session;
  }

  forgetOne() {
    let [forgotten] = this.byName.values();
    for (const session of this.byName.values()) {
      if (session.isWaiting) continue;
      forgotten = session;
      break;
    }
    this.byName.delete(forgotten.name);
    if (!isNarrowed() || forgotten.matchMs !== undefined) this.hasForgotten = true;
  }

  /** Returns the sessions that wait for an answer, after closing the questions that have expired. */
  waiting() {
    const waiting = [];
    for (const session of this.byName.values()) {
      if (session.questions.open.length) session.questions.expire();
      if (session.isWaiting) waiting.push(session);
    }
    return waiting;
  }

  /** Returns the open questions of the waiting sessions, and those of the selected session even if it is silent. */
  shownQuestions(waiting = this.waiting()) {
    const selected = state.view && this.byName.get(state.view.name);
    return [...new Set([...waiting, selected])].flatMap((session) => session?.questions.open ?? []);
  }

  /** Returns a short name for a session. @param {string} name */
  nameOf(name) {
    const session = this.byName.get(name);
    return session?.givenName || session?.shortName || name;
  }

  showMore() {
    this.rows += SESSION_ROWS;
  }

  /** Says what the list lacks, or else why it is empty. @param {string} coverage */
  drawCoverage(coverage) {
    const scope = this.search.words.length ? " The search covers names, states and the start of each task." : "";
    const absence = isNarrowed() || scope ? `No session matches.${scope}` : "Sessions appear here when an agent connects.";
    $("sessions").dataset.empty = coverage ? "No match so far." : absence;
    setText($("coverage"), coverage);
  }

  /** Draws the list, and returns the sessions in it. @param {boolean} hasOlder Whether the relay has more. @param {(name: string) => void} onSelect */
  draw(hasOlder, onSelect) {
    const all = [...this.byName.values()].filter(({ isDoctor }) => !isDoctor);
    const listed = all
      .filter((session) => !isNarrowed() || session.matchMs !== undefined || session.isWaiting)
      .filter((session) => !this.search.words.length || this.search.findsText(`${session.searchText}\n${session.status}`))
      .map((session) => {
        if (state.until) return { session, rank: 0, ms: session.matchMs ?? 0 };
        const { rank } = session;
        // Active sessions are ordered by their start, so that they do not swap places with every event.
        return rank < 0 ? { session, rank: LIST_ORDER.length, ms: session.lastMs } : { session, rank, ms: session.firstMs };
      });
    listed.sort((a, b) => a.rank - b.rank || b.ms - a.ms || a.session.number - b.session.number);
    const shown = listed.slice(0, this.rows).map(({ session }) => session);
    arrange($("sessions"), shown.map((session) => session.render(onSelect)));
    $("total").textContent = listed.length ? count(listed.length) + (hasOlder ? "+" : "") : "";
    $("more").hidden = listed.length <= this.rows && !hasOlder;
    return shown;
  }
}
