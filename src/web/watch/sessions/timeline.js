// @ts-check
// The timeline of one session: its runs, steps, tool calls and questions as bars that open to show their events.
import { arrange } from "../base/frames.js";
import { HOOK_AGENTS } from "../base/hooks.js";
import { STALE_MS, comparePositions, relayNow, state } from "../base/state.js";
import { expiryOf, isDenial, isDismissal } from "../questions/questions.js";
import { $, cell, el, sign } from "../../shared/elements.js";
import { asText } from "../../shared/event.js";
import { oneLine } from "../../shared/text.js";
import { clock, mainArgument, member, pretty, says, shortId, span } from "../../shared/words.js";
/** @import { Search } from "../events/search.js" */
/** @import { AepEvent } from "../../shared/event.js" */

/** Maximum spans that wait for their end. Beyond that, the oldest is shown without an end. */
const OPEN_SPANS = 1000;
/** The last words of the types that end a span, and the state in which they leave it. */
const ENDS = new Map([
  ...["finished", "completed", "returned", "stopped", "resolved", "answered"].map((word) => /** @type {const} */ ([word, "done"])),
  ["failed", "failed"],
  ["denied", "denied"],
  ["timeout", "expired"],
  ["cancelled", "cancelled"],
]);
/** @type {Record<string, string>} */
const STATES = { open: "▸", done: "✓", failed: "✕", denied: "✕", cancelled: "⊘", expired: "⊘", closed: "–", lost: "?" };
const KINDS = new Map([
  ["run.step", "step"],
  ["attention", "question"],
  ["delegation.subagent", "subagent"],
  ["progress.task", "task"],
  ["resource.retrieval", "retrieval"],
]);

/**
 * @typedef {object} Span
 * @property {string} kind The event type without its last word.
 * @property {string} [key] The id that both of its events carry.
 * @property {AepEvent} first The event that began it, or `last` if that one is not loaded.
 * @property {AepEvent} [last] The event that ended it.
 * @property {number} start
 * @property {number} [end]
 * @property {string} state A key of `STATES`.
 * @property {boolean} [isDelegated] Whether it is a subagent's own run.
 * @property {number} [deniedAt] When the question about this tool call was denied.
 */

/** @param {AepEvent} [event] */
const durationOf = (event) => (Number.isFinite(event?.data.duration_ms) ? Number(event?.data.duration_ms) : undefined);

/** @param {string} kind @param {AepEvent} event */
function spanKey(kind, { run, step, data }) {
  if (kind === "run") return run;
  if (kind === "run.step") return `${run} ${step}`;
  return ["tool.call_id", "task.id", "child.session"].map((path) => asText(member(data, path))).find((id) => id !== undefined);
}

/** Returns the state in which an event leaves the span that it ends. @param {AepEvent} event @param {string} usual */
function outcomeAfter(event, usual) {
  const { status, resolution } = event.data;
  if (isDenial(event)) return "denied";
  if (event.type === "attention.resolved" && resolution === "dismissed") return "closed";
  return status === "failed" || status === "error" ? "failed" : usual;
}

/** Returns the open tool call that a question is about, if that is certain. @param {AepEvent} request @param {Span[]} open */
function callAskedAbout({ cause, run, subject, data }, open) {
  const calls = open.filter(({ kind, deniedAt }) => kind === "tool" && deniedAt === undefined);
  const named = calls.find(({ first }) => first.id === cause);
  if (named) return named;
  // A hook's question has no call id. It names the tool, and quotes the command.
  const alike = calls.filter(({ first }) => first.run === run && subject !== undefined && first.subject === subject);
  const quoted = alike.filter(({ first }) => {
    const command = asText(mainArgument(first.data.args ?? first.data.args_redacted));
    return command === undefined || asText(data.prompt)?.includes(command);
  });
  return quoted.length === 1 ? quoted[0] : undefined;
}

/**
 * Pairs the events that begin and end something.
 * @param {AepEvent[]} events Oldest first.
 * @param {number} epoch @param {boolean} isSilent
 * @param {AepEvent[]} outline Has the starts of runs that began before `events`.
 */
function spansOf(events, epoch, isSilent, outline) {
  /** @type {Span[]} */
  const spans = [];
  /** @type {Span[]} */
  let open = [];
  /** The time of each run's latest event. @type {Map<string | undefined, number>} */
  const activeAt = new Map();
  const abandon = (/** @type {(one: Span) => boolean} */ which, state = "lost") => {
    for (const one of open.filter(which)) {
      const isExpired = one.kind === "attention" && expiryOf(one.first, epoch);
      Object.assign(one, { end: activeAt.get(one.first.run), state: isExpired ? "expired" : state });
    }
    open = open.filter((one) => one.state === "open");
  };
  for (const event of events) {
    const { type, run, cause, subject, ms } = event;
    const dot = type.lastIndexOf(".");
    const [kind, word] = [type.slice(0, dot), type.slice(dot + 1)];
    if (event.seq !== undefined) activeAt.set(run, ms);
    if (type === "session.ended") abandon(() => true);
    if (/^(session|agent|control)$/.test(kind)) continue;
    const key = spanKey(kind, event);
    if (/^(started|requested|planned)$/.test(word)) {
      const isDelegated = kind === "run" && open.some((one) => one.kind === "delegation.subagent" && one.first.run === run);
      spans.push({ kind, key, first: event, start: ms, state: "open", isDelegated });
      if (open.push(spans[spans.length - 1]) > OPEN_SPANS) abandon((one) => one === open[0]);
    }
    const outcome = isDismissal(event) ? "closed" : ENDS.get(word);
    if (!outcome) continue;
    const ending = { end: ms, last: event, state: outcomeAfter(event, outcome) };
    const isNamed = (/** @type {Span} */ { first }) => first.id === cause || first.id === subject;
    const isAlike = (/** @type {Span} */ one) =>
      kind !== "attention" && (key === undefined ? one.first.run === run && one.first.subject === subject : one.key === key);
    const index = open.findLastIndex((one) => one.kind === kind && (isNamed(one) || isAlike(one)));
    // An agent that is told to continue ends its run a second time.
    const repeated = kind === "run" && key !== undefined ? spans.findLast((one) => one.kind === kind && one.key === key) : undefined;
    const ended = index >= 0 ? open.splice(index, 1)[0] : repeated;
    const isItsStart = (/** @type {AepEvent} */ one) => one.type === "run.started" && one.run === run && comparePositions(one, events[0]) < 0;
    const earlierStart = !ended && kind === "run" && run !== undefined && outline.findLast(isItsStart);
    if (ended) Object.assign(ended, ending);
    else if (earlierStart) spans.unshift({ kind, key, first: earlierStart, start: earlierStart.ms, ...ending });
    else if (kind !== "attention") spans.push({ kind, key, first: event, start: ms - (durationOf(event) ?? 0), ...ending });
    const refused = ended && isDenial(event) && callAskedAbout(ended.first, open);
    if (refused) refused.deniedAt = ms;
    // Older hooks do not end a subagent's own run.
    const delegated = kind === "delegation.subagent" && open.find((one) => one.isDelegated && one.key === run);
    if (delegated) Object.assign(delegated, ending);
    // A subagent can outlive the run that started it.
    const isOver = (/** @type {Span} */ one) => one.first.run === run && one.state === "open" && one.kind !== "delegation.subagent";
    // A run that is named after its subagent has no end event.
    const endsOwnRun = kind === "delegation.subagent" && run !== undefined && run === subject;
    if (kind === "run" || delegated || endsOwnRun) abandon(isOver, outcome === "cancelled" ? outcome : "lost");
  }
  // Most agents report no end for a call that was denied.
  for (const one of spans) if (one.deniedAt !== undefined && !one.last) Object.assign(one, { end: one.deniedAt, state: "denied" });
  open = open.filter((one) => one.state === "open");
  abandon(({ kind, first }) => isSilent || first.epoch < epoch || (kind === "attention" && !!expiryOf(first, epoch)));
  // Some agents never end a run, and a hook may not. Such a run is over if nothing in it is open and a later run has
  // begun since.
  const endsRuns = spans.some(({ kind, last }) => kind === "run" && last && !HOOK_AGENTS.includes(last.agent));
  if (endsRuns) return spans;

  const latestStart = spans.findLast(({ kind, isDelegated }) => kind === "run" && !isDelegated)?.start ?? 0;
  const busy = new Set(open.filter(({ kind }) => kind !== "run").map(({ first }) => first.run));
  abandon(({ kind, first }) => kind === "run" && !busy.has(first.run) && (activeAt.get(first.run) ?? 0) < latestStart);
  return spans;
}

/** Summarizes an event without some members of its data. @param {AepEvent} event @param {string[]} names */
const saysWithout = (event, ...names) =>
  says({ ...event, data: { ...event.data, ...Object.fromEntries(names.map((name) => [name])) } });

/** @param {Span} span */
function labelOf({ kind, key, first, last, state, deniedAt }) {
  if (kind === "run") return asText(first.data.prompt)?.slice(0, 300) || shortId(first.run ?? "");
  const label = saysWithout(first, "duration_ms") || key || "";
  const hasReason = state === "failed" || (last?.type === "tool.denied" && deniedAt === undefined);
  return hasReason && last && last !== first ? `${label}: ${saysWithout(last, "tool", "duration_ms")}` : label;
}

export class Timeline {
  /** @type {Span[]} */
  spans = [];
  /** The rows by their first event. @type {Map<AepEvent, {element: HTMLElement, content: string}>} */
  rows = new Map();
  /** Says why there are no rows, or that earlier ones are missing. @type {HTMLElement} */
  placeholder = el("li", { className: "none dim" });
  /** The scroll position after the last drawing, if that showed the end of the list. */
  endScroll = NaN;

  /** @param {AepEvent[]} events @param {number} epoch @param {boolean} isSilent Whether no further end is expected. @param {AepEvent[]} outline */
  update(events, epoch, isSilent, outline) {
    this.spans = spansOf(events, epoch, isSilent, outline);
  }

  /** @param {Search} search @param {number} limit Maximum rows. @param {string} emptyText @param {boolean} isPartial Whether earlier events are missing. */
  draw(search, limit, emptyText, isPartial) {
    const lastMs = this.spans.reduce((ms, one) => Math.max(ms, one.end ?? one.start), -Infinity);
    // What is open lasts until now, unless the session has long been silent.
    const present = state.until ? Date.parse(state.until) : relayNow();
    const now = present - lastMs < STALE_MS ? Math.max(lastMs, present) : lastMs;
    // Each run has its own scale. On the scale of a long session, no bar could be told from another.
    /** @type {Map<string | undefined, {start: number, end: number}>} */
    const scales = new Map();
    for (const { first, start, end = now } of this.spans) {
      const scale = scales.get(first.run) ?? { start, end };
      scales.set(first.run, { start: Math.min(scale.start, start), end: Math.max(scale.end, end) });
    }
    const found = this.spans.filter(({ first, last }) => search.finds(first) || (last && search.finds(last)));
    const newest = found.slice(-limit);
    // A run keeps its row however many calls follow it.
    const cutRun = found.slice(0, -limit).findLast(({ kind, first }) => kind === "run" && first.run === newest[0].first.run);
    const shown = cutRun ? [cutRun, ...newest] : newest;
    const list = $("spans");
    // A new card makes the list shorter, which does not mean that the user has scrolled away from its end.
    const isAtEnd = list.scrollTop === this.endScroll || list.scrollHeight - list.scrollTop - list.clientHeight < 30;
    const isFollowing = isAtEnd && !list.querySelector("[open]");
    this.rows = new Map(shown.map((one) => [one.first, this.render(one, now, scales.get(one.first.run))]));
    const absence = this.spans.length ? "Nothing in the timeline matches the search." : emptyText;
    const isCut = isPartial || shown.length < found.length;
    this.placeholder.textContent = isCut ? "Earlier events are not shown here." : absence;
    const rows = [...this.rows.values()].map(({ element }) => element);
    arrange(list, isCut || !rows.length ? [this.placeholder, ...rows] : rows);
    if (isFollowing) list.scrollTop = list.scrollHeight;
    this.endScroll = isFollowing ? list.scrollTop : NaN;
  }

  /** @param {Span} one @param {number} now */
  render(one, now, scale = { start: 0, end: 0 }) {
    const { kind, first, last, start, end = now, state } = one;
    const row = this.rows.get(first) ?? { element: el("li", {}, el("details", {}, el("summary"))), content: "" };
    const share = (/** @type {number} */ ms) => Math.round(((ms - scale.start) / (scale.end - scale.start || 1)) * 1000) / 10;
    const ms = durationOf(last) ?? (first === last ? undefined : Math.max(0, end - start));
    const duration = ms === undefined ? "no start" : span(ms);
    const took = { lost: "no end", open: `${duration} …`, done: duration, failed: duration }[state] ?? state;
    const content = [state, took, share(start), share(end)].join();
    if (content === row.content) return row;

    const bar = el("i");
    bar.style.left = `min(${share(start)}%, 100% - 2px)`;
    bar.style.width = `${share(end) - share(start)}%`;
    const label = labelOf(one);
    const details = row.element.firstChild;
    details.firstChild.replaceChildren(
      clock(start, first.time),
      sign(STATES[state], state),
      cell("kind dim", KINDS.get(kind) ?? kind),
      Object.assign(cell("label", label), { title: oneLine(label) }),
      cell("track", bar),
      cell("took", took),
    );
    const events = last && last !== first ? [first, last] : [first];
    details.ontoggle = () => {
      const missing = details.open ? events.slice(details.childElementCount - 1) : [];
      details.append(...missing.map(({ json }) => el("pre", { tabIndex: 0 }, pretty(json))));
    };
    details.ontoggle();
    row.element.className = kind === "run" ? `${state} run` : state;
    row.content = content;
    return row;
  }
}
