// What an event says in one line, and numbers and times as people read them.
import { el } from "./elements.js";
import { asText } from "./event.js";
import { CONTROLS, symbolOf } from "./text.js";
/** @import { AepEvent } from "./event.js" */

/** Formats a time in the local time zone, as in `2026-02-10 10:10:43.404`. @param {number} ms */
export function localTime(ms) {
  const date = new Date(ms);
  const two = (/** @type {number} */ n) => `${n}`.padStart(2, "0");
  const day = `${date.getFullYear()}-${two(date.getMonth() + 1)}-${two(date.getDate())}`;
  return `${day} ${date.toTimeString().slice(0, 8)}.${`${date.getMilliseconds()}`.padStart(3, "0")}`;
}

/** Returns today's date in the local time zone. */
export const today = () => localTime(Date.now()).split(" ")[0];

/** Formats a time to the minute, with its date unless that is today. @param {number} ms */
export const shortTime = (ms) => localTime(ms).slice(0, -7).replace(`${today()} `, "");

/** Renders a date and time. Today's date has the class `today`. @param {number} ms */
export function clock(ms, title = "") {
  const [day, time, fraction] = localTime(ms).split(/[ .]/);
  return el("time", { title }, el("span", { className: day === today() ? "day today" : "day" }, `${day} `), time, el("small", {}, `.${fraction}`));
}

/**
 * The members of `data` that summarize each type of event. Of alternatives joined by `|`, the first that is present is
 * shown. A test checks this table against the protocol's schemas, so it must stay valid JSON.
 * @type {Record<string, string>}
 */
const SUMMARIES = {
  "agent.health": "status detail",
  "agent.heartbeat": "tick",
  "agent.idle": "reason",
  "agent.presence": "state",
  "assessment.evaluation.recorded": "gen_ai.evaluation.name gen_ai.evaluation.score.label|gen_ai.evaluation.score.value gen_ai.evaluation.explanation",
  "assessment.feedback.received": "label rating comment|correction",
  "assessment.guardrail.recorded": "guardrail.verdict guardrail.stage guardrail.explanation",
  "attention.answered": "answer.option|answer.text|answer.values by",
  "attention.requested": "prompt|kind",
  "attention.resolved": "resolution",
  "attention.routed": "to via",
  "attention.timeout": "after_ms",
  "control.attention.respond": "answer.option|answer.text|answer.values",
  "control.cancel": "scope reason",
  "control.rejected": "reason detail",
  "delegation.subagent.started": "agent_type|child.agent role",
  "delegation.subagent.stopped": "agent_type|child.agent status duration_ms",
  "error.raised": "error.message|error.type code",
  "progress.artifact.produced": "artifact.name|artifact.uri|artifact.id artifact.mime",
  "progress.status": "message|phase percent",
  "progress.task.completed": "task.title|task.id status",
  "progress.task.planned": "task.title|task.id",
  "resource.citation.recorded": "count",
  "resource.retrieval.requested": "query corpus",
  "resource.retrieval.reranked": "query model count duration_ms",
  "resource.retrieval.returned": "corpus count duration_ms",
  "run.cancelled": "reason by duration_ms",
  "run.failed": "reason error.message|error.type duration_ms",
  "run.finished": "summary duration_ms gen_ai.usage.output_tokens cost.total",
  "run.started": "prompt trigger",
  "run.step.finished": "status",
  "run.step.started": "name",
  "session.compacted": "strategy trigger",
  "session.ended": "reason duration_ms",
  "session.started": "label cwd client.name gen_ai.request.model",
  "state.delta": "key",
  "state.snapshot": "key",
  "tool.completed": "tool.name status duration_ms result|result_redacted",
  "tool.denied": "tool.name rule by",
  "tool.failed": "tool.name error.message|error.type duration_ms",
  "tool.requested": "tool.name args|args_redacted"
};
/** The members to try for a type that has no schema, such as a vendor's. */
const GENERIC_SUMMARY = "tool.name|name|title message|text|prompt error.message status duration_ms at_desk";
/** The names under which common tools take their main argument. The schemas leave a tool's arguments open. */
const MAIN_ARGUMENTS = ["command", "cmd", "file_path", "notebook_path", "pattern", "path", "url", "query", "description"];

/** Returns the command, file or query of a tool call, or else all of its arguments. @param {unknown} args */
export function mainArgument(args) {
  const main = MAIN_ARGUMENTS.map((name) => member(args, name)).find(Boolean) ?? args;
  return Array.isArray(main) && main.every((word) => typeof word === "string") ? main.join(" ") : main;
}

/** Replaces the patch of Codex's tool `apply_patch` with the names of its files. @param {string} text */
function withoutPatch(text) {
  const files = [...text.matchAll(/^\*\*\* (Add File|Update File|Delete File|Move to): (.*)/gm)];
  if (!files.length || !/^\*\*\* End Patch$/m.test(text)) return text;
  return files.map(([, verb, file]) => `${verb.replace(" File", "").toLowerCase()} ${file}`).join(", ");
}

/** Leaves out the words with which each request of a hook begins and ends. @param {string} prompt */
function shortPrompt(prompt) {
  const text = /^Permission requested: (.*)\nWorking directory: /s.exec(prompt)?.[1] ?? prompt;
  const lead = "apply_patch — ";
  return text.startsWith(lead) ? lead + withoutPatch(text.slice(lead.length)) : text;
}

/** Reduces a final UUID to its end. Time-ordered UUIDs of one day all begin alike. @param {string} id */
export const shortId = (id) => id.replace(/[\da-f]{8}(?:-[\da-f]{4}){3}-[\da-f]{4}([\da-f]{8})$/i, "…$1");

/** The wording of members whose bare value would be unclear. @type {Record<string, (value: string) => string>} */
const WORDINGS = {
  "answer.option": (id) => `answer: ${id}`,
  prompt: shortPrompt,
  trigger: (who) => `by ${who}`,
  by: (who) => `by ${who}`,
  at_desk: (value) => (value === "true" ? "the user is at the desk" : "the user has left the desk"),
  percent: (n) => `${n} %`,
  count: (n) => `${n} found`,
  duration_ms: (ms) => span(ms),
  after_ms: (ms) => `after ${span(ms)}`,
  "gen_ai.usage.output_tokens": (n) => `${n} tokens`,
  "cost.total": (n) => `cost ${n}`,
};

/** Returns a member of `data` as short text, or "" if it is missing. @param {object} data @param {string} path */
function phrase(data, path) {
  const value = path.startsWith("args") ? mainArgument(member(data, path)) : member(data, path);
  const text = asText(value) ?? JSON.stringify(value ?? {}).replace(/^{}$/, "");
  // Any other tool could run text that only looks like a patch.
  if (path.startsWith("args") && member(data, "tool.name") === "apply_patch") return clipped(withoutPatch(text));
  return text && clipped(WORDINGS[path]?.(text) ?? text);
}

/** A member by its path; names may hold dots themselves. */
export function member(of, path) {
  if (of === null || typeof of !== "object") return undefined;
  if (Object.hasOwn(of, path)) return of[path];
  const dot = path.indexOf(".");
  return dot < 0 ? undefined : member(of[path.slice(0, dot)], path.slice(dot + 1));
}

export const clipped = (text) => (text.length > 300 ? `${text.slice(0, 300)}…` : text);

/** Summarizes a parsed event in one line. @param {AepEvent} event */
export function says({ type, subject, session, run, data, oddData }) {
  if (oddData !== undefined) return clipped(JSON.stringify(oddData));
  const groups = (Object.hasOwn(SUMMARIES, type) ? SUMMARIES[type] : GENERIC_SUMMARY).split(" ");
  const found = groups.map((group) => group.split("|").map((path) => phrase(data, path)).find(Boolean)).filter(Boolean);
  if (found.length) return found.join(" · ");
  if (Object.keys(data).length) return clipped(JSON.stringify(data));
  return /^control\.(?!accepted|rejected)/.test(type) ? `to ${shortId(session ?? "")}` : shortId(subject ?? run ?? "");
}

export function count(n, what) {
  const text = Number(n).toLocaleString("en");
  return what ? `${text} ${what}${n === 1 ? "" : "s"}` : text;
}

/** A time in ms as people say it. */
export function span(ms, coarse) {
  if (!Number.isFinite(+ms)) return String(ms);
  if (ms < 1000 && !coarse) return `${Math.round(ms)} ms`;
  const s = ms / 1000;
  if (s < 60) return `${s < 10 && !coarse ? s.toFixed(1) : Math.floor(s)} s`;
  if (s < 3600) return `${Math.floor(s / 60)}${coarse ? "" : `:${`${Math.floor(s % 60)}`.padStart(2, "0")}`} min`;
  const hours = Math.floor(s / 3600);
  if (hours < 48) return `${hours}${coarse ? "" : `:${`${Math.floor(s / 60) % 60}`.padStart(2, "0")}`} h`;
  return `${Math.floor(hours / 24)} d${coarse ? "" : ` ${hours % 24} h`}`;
}

/** An event's own text with line breaks and indents: numbers stay as they were written. */
export function pretty(raw) {
  let out = "";
  let depth = 0;
  for (const [token] of raw
    .slice(0, 1 << 18)
    .matchAll(/"(?:\\.|[^"\\])*"?|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:"]+/g)) {
    if (token === "}" || token === "]") out += `\n${"  ".repeat(--depth)}`;
    out += token === ":" ? ": " : token.replace(CONTROLS, symbolOf);
    if (token === "{" || token === "[") depth++;
    if (/^[{[,]$/.test(token)) out += `\n${"  ".repeat(depth)}`;
  }
  return raw.length > 1 << 18 ? `${out}\n… (${count(raw.length)} characters)` : out;
}
