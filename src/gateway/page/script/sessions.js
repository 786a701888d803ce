// @ts-check
// The sessions: what the page knows about each, and their list.
/* global $, Questions, STALE_MS, Search, arrange, asText, cell, comparePositions, count, el, localTime, oneLine,
   relayNow, selectSession, span, state */
/* exported SessionList */

/** Maximum sessions in memory. The least recently active are forgotten, and those that wait for an answer last. */
const SESSIONS = 10_000;
/** Sessions added to the list by each press of "Show more". */
const SESSION_ROWS = 500;

/** The activity that each type of event shows. Other types leave the activity unchanged. */
const ACTIVITIES = Object.entries({
  working: /^(run\.(started$|step\.)|tool\.|progress\.|resource\.|delegation\.subagent\.started$)/,
  idle: /^(session\.started|run\.(finished|failed|cancelled))$/,
  ended: /^session\.ended$/,
});
/** The activities that come first in the list. All other sessions follow, the most recently active first. */
const LIST_ORDER = ["waiting", "working"];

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
class Session {
  questions = new Questions();
  agent = "";
  /** The host in the `source` of its events, unless that is `localhost`. */
  machine = "";
  label = "";
  directory = "";
  /** The first prompt. @type {Position & {text: string} | undefined} */
  prompt;
  /** The latest event that shows an activity. @type {Position & {activity: string} | undefined} */
  latest;
  epoch = 0;
  firstMs = Infinity;
  lastMs = -Infinity;
  /** Whether one of its events matches the filter. */
  isMatch = false;
  /** @type {HTMLElement | undefined} */
  row;
  rowText = "";

  /** @param {string} name */
  constructor(name) {
    this.name = name;
  }

  /** @param {AepEvent} event */
  apply(event) {
    const { type, data, epoch, seq, ms } = event;
    // A command has no `seq`, and says nothing about the agent.
    if (seq === undefined) return;
    const text = (/** @type {unknown} */ value) => asText(value)?.slice(0, 300).trim() ?? "";
    if (ms >= this.lastMs) [this.lastMs, this.agent, this.machine] = [ms, event.agent, machineOf(text(event.attributes.source))];
    this.firstMs = Math.min(this.firstMs, ms);
    this.epoch = Math.max(this.epoch, epoch);
    if (type === "session.started") {
      this.label = text(data.label) || this.label;
      this.directory = text(data.cwd) || this.directory;
    }
    if (type === "run.started" && text(data.prompt) && (!this.prompt || comparePositions(event, this.prompt) < 0))
      this.prompt = { epoch, seq, text: text(data.prompt).replace(/\s+/g, " ") };
    const activity = ACTIVITIES.find(([, types]) => types.test(type))?.[0];
    if (activity && (!this.latest || comparePositions(event, this.latest) >= 0)) this.latest = { epoch, seq, activity };
  }

  /** The name, with a final UUID reduced to its end. Time-ordered UUIDs of one day all begin alike. */
  get shortName() {
    return this.name.replace(/[\da-f]{8}(?:-[\da-f]{4}){3}-[\da-f]{4}([\da-f]{8})$/i, "…$1");
  }

  /** The name that the session's events suggest, or "". */
  get givenName() {
    return this.label || (this.directory.split(/[/\\]/).findLast(Boolean) ?? this.directory) || (this.prompt?.text ?? "");
  }

  get title() {
    return this.givenName || (this.shortName === this.name ? this.name : `${this.agent} ${this.shortName}`);
  }

  /** "waiting", "working", "idle" or "ended". */
  get activity() {
    if (this.questions.open.length) return "waiting";
    const activity = this.latest?.activity ?? "working";
    return activity === "working" && relayNow() - this.lastMs > STALE_MS ? "idle" : activity;
  }

  /** Everything that identifies the session, one item per line. */
  get description() {
    return [this.name, this.label, this.directory, this.prompt?.text, this.agent, this.machine].filter(Boolean).join("\n");
  }

  /** Updates and returns the session's row in the list. */
  render() {
    const { name, title, agent, machine, activity, description, lastMs } = this;
    const row = (this.row ??= /** @type {HTMLElement} */ (el("li", {}, el("button", { onclick: () => selectSession(name) }))));
    const button = /** @type {HTMLElement} */ (row.firstChild);
    button.ariaPressed = String(state.view?.name === name);
    const hasTime = Number.isFinite(lastMs);
    const age = hasTime ? span(Math.max(0, relayNow() - lastMs), true) : "";
    const status = activity === "waiting" ? `${count(this.questions.open.length, "question")} waiting` : activity;
    const text = [description, age, status, this.firstMs].join("\n");
    if (text === this.rowText) return row;
    this.rowText = text;
    row.className = activity;
    button.dataset.session = name;
    button.title = [...description.split("\n").map(oneLine), hasTime ? `Last event: ${localTime(lastMs)}` : ""].join("\n");
    // Sessions in one directory have the same title, so the second line tells them apart.
    const since = hasTime && `since ${localTime(this.firstMs).slice(0, -7)}`;
    const parts = this.givenName ? [agent, machine, this.prompt?.text, this.shortName] : [title === name && agent, machine, since];
    const detail = parts.filter((part) => part && part !== title).join(" · ");
    button.replaceChildren(cell("name", title), cell("age dim", age), cell("dim", detail), cell("activity", status));
    return row;
  }
}

class SessionList {
  /** The sessions by name, in the order in which the page last received one of their events. @type {Map<string, Session>} */
  byName = new Map();
  search = new Search();
  rows = SESSION_ROWS;

  /** Applies an event to its session, and returns the session. @param {AepEvent} event */
  apply(event) {
    if (event.session === undefined) return undefined;
    const session = this.byName.get(event.session) ?? new Session(event.session);
    this.byName.delete(session.name);
    if (this.byName.size >= SESSIONS) this.forgetOne();
    this.byName.set(session.name, session);
    session.apply(event);
    return session;
  }

  forgetOne() {
    for (const { name, questions } of this.byName.values()) if (!questions.open.length) return void this.byName.delete(name);
    const [oldest] = this.byName.keys();
    this.byName.delete(oldest);
  }

  /** Returns the sessions that wait for an answer, after closing the questions that have expired. */
  waiting() {
    const waiting = [];
    for (const session of this.byName.values()) {
      if (session.questions.open.length) session.questions.expire(session.epoch);
      if (session.questions.open.length) waiting.push(session);
    }
    return waiting;
  }

  /** Returns a short name for a session. @param {string} name */
  nameOf(name) {
    const session = this.byName.get(name);
    return session?.givenName || session?.shortName || name;
  }

  showMore() {
    this.rows += SESSION_ROWS;
  }

  draw() {
    const listed = [...this.byName.values()]
      .filter((session) => !state.filter || session.isMatch || session.questions.open.length)
      .filter((session) => this.search.findsText(`${session.description}\n${session.activity}`))
      .map((session) => {
        const rank = LIST_ORDER.indexOf(session.activity);
        // Active sessions are ordered by their start, so that they do not swap places with every event.
        return rank < 0 ? { session, rank: LIST_ORDER.length, ms: session.lastMs } : { session, rank, ms: session.firstMs };
      });
    listed.sort((a, b) => a.rank - b.rank || b.ms - a.ms);
    arrange($("sessions"), listed.slice(0, this.rows).map(({ session }) => session.render()));
    $("total").textContent = listed.length ? count(listed.length) : "";
    $("more").hidden = listed.length <= this.rows;
  }
}
