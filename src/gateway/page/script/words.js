// What an event says in one line, and numbers and times as people read them.

/** A time of the day. */
function clock(ms, title = "") {
  const date = new Date(ms);
  const small = el("small", {}, `.${`${date.getMilliseconds()}`.padStart(3, "0")}`);
  return el("time", { title }, date.toTimeString().slice(0, 8), small);
}

/** Members of `data`, the most telling first, one of each group; with what makes words of them. */
const TELLING = [
  ["tool.name|client.name|agent_type|task.title|artifact.name|key|gen_ai.evaluation.name|name"],
  ["prompt|message|text|content|title|query|comment|command|input.command|input.file_path|input.query"],
  ["error.message|error.type|detail|explanation"],
  ["guardrail.verdict"],
  ["answer.option", (id) => `answer: ${id}`],
  ["rule|reason"],
  ["resolution|status|state|phase"],
  ["role|scope"],
  ["trigger|by", (who) => `by ${who}`],
  ["gen_ai.request.model|gen_ai.evaluation.score.label"],
  ["percent", (n) => `${n} %`],
  ["count", (n) => `${n} found`],
  ["duration_ms", (ms) => span(ms)],
  ["after_ms", (ms) => `after ${span(ms)}`],
  ["gen_ai.usage.output_tokens", (n) => `${n} tokens`],
  ["cost.total", (n) => `cost ${n}`],
];

/** A member by its path; names may hold dots themselves. */
function member(of, path) {
  if (of === null || typeof of !== "object") return undefined;
  if (Object.hasOwn(of, path)) return of[path];
  const dot = path.indexOf(".");
  return dot < 0 ? undefined : member(of[path.slice(0, dot)], path.slice(dot + 1));
}

const clipped = (text) => (text.length > 300 ? `${text.slice(0, 300)}…` : text);

/** Summarizes a parsed event in one line. @param {AepEvent} event */
function says({ type, subject, session, run, data, oddData }) {
  if (oddData !== undefined) return clipped(JSON.stringify(oddData));
  const found = [];
  for (const [paths, worded = String] of TELLING) {
    const value = paths
      .split("|")
      .map((path) => member(data, path))
      .find((value) => /string|number/.test(typeof value));
    if (value !== undefined && value !== "" && found.length < 4) found.push(clipped(worded(value)));
  }
  if (found.length) return found.join(" · ");
  if (Object.keys(data).length) return clipped(JSON.stringify(data));
  return /^control\.(?!accepted|rejected)/.test(type) ? `to ${session}` : (subject ?? run ?? "");
}

function count(n, what) {
  const text = Number(n).toLocaleString("en");
  return what ? `${text} ${what}${n === 1 ? "" : "s"}` : text;
}

/** A time in ms as people say it. */
function span(ms, coarse) {
  if (!Number.isFinite(+ms)) return String(ms);
  if (ms < 1000 && !coarse) return `${Math.round(ms)} ms`;
  const s = ms / 1000;
  if (s < 60) return `${s < 10 && !coarse ? s.toFixed(1) : Math.floor(s)} s`;
  if (s < 3600) return `${Math.floor(s / 60)}${coarse ? "" : `:${`${Math.floor(s % 60)}`.padStart(2, "0")}`} min`;
  return s < 172_800 ? `${Math.floor(s / 3600)} h` : `${Math.floor(s / 86_400)} d`;
}

/** An event's own text with line breaks and indents: numbers stay as they were written. */
function pretty(raw) {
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
