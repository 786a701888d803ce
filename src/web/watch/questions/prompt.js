// @ts-check
// Renders a question's prompt: first any warning, then the text, with the shell command in a block of its own.
import { el } from "../../shared/elements.js";
import { asCount, asText } from "../../shared/event.js";
import { itemsOf } from "./fields.js";
import { MASK, highlighted, renderText } from "./request.js";
/** @import { AepEvent } from "../../shared/event.js" */

const MASK_WARNING = "Part of this request is masked, so you cannot see all of it.";

/**
 * Divides a prompt into the text before its command, the command, and the text after it. Returns `undefined` if the
 * request has no valid `command_range`.
 * @param {string} prompt @param {AepEvent} request
 */
function divide(prompt, { data, attributes: { capture } }) {
  const range = data.command_range;
  // A relay that lowers a question's capture level replaces the prompt, but keeps the range.
  if (!Array.isArray(range) || range.length !== 2 || (capture !== "redacted" && capture !== "full")) return undefined;
  const [start, end] = range.map(asCount);
  const codePoints = [...prompt];
  if (start === undefined || end === undefined || start >= end || end > codePoints.length) return undefined;
  return [codePoints.slice(0, start), codePoints.slice(start, end), codePoints.slice(end)].map((part) => part.join(""));
}

/**
 * Renders the publisher's warning. Adds the page's own if nothing else points out a mask.
 * @param {string} warning @param {string} content @returns {HTMLElement[]}
 */
function renderWarnings(warning, content) {
  const texts = [warning, MASK.test(content) && !/mask/.test(warning) ? MASK_WARNING : ""];
  return texts.filter(Boolean).map((text) => el("p", { className: "masked", role: "note" }, highlighted(text)));
}

/**
 * Returns the directory and the branch with which a hook ends a permission request. Returns `undefined` if a tool or
 * a server may have written them, or anything like them.
 * @param {string} prompt @param {AepEvent} request
 * @param {string} content Everything that the card shows.
 */
export function placeOf(prompt, { data }, content) {
  const isWhole = data.kind === "permission" && /^Permission requested: (?!.*… \[truncated])/s.test(prompt);
  const labels = content.match(/(working.directory|git.branch)\W?:/gi)?.length;
  const [, directory, branch] = /\nWorking directory: (.+)(?:\nGit branch: (.+))?(?:\nWarning: .*)?$/.exec(prompt) ?? [];
  return isWhole && directory && labels === (branch ? 2 : 1) ? { directory, branch } : undefined;
}

/** Removes the words with which a hook's prompt repeats the card's heading. @param {string} text @param {AepEvent} request */
function withoutHeading(text, { agent, subject, data }) {
  if (text === `${agent} requests ${asText(data.kind)}${subject ? `: ${subject}` : ""}`) return "";
  const heading = `Permission requested: ${subject}`;
  const separator = subject && text.startsWith(heading) && /^( — |\n|$)/.exec(text.slice(heading.length));
  return separator ? text.slice(heading.length + separator[0].length) : text;
}

/** Returns whether a prompt only announces a form, or repeats the labels of its fields. @param {string} text @param {AepEvent} request */
function repeatsForm(text, { agent, data }) {
  const labels = itemsOf(data.fields).map(({ label }) => label);
  if (!labels.length) return false;
  if (text === `${agent} asks ${labels.length === 1 ? "a question" : `${labels.length} questions`}`) return true;

  // A label can begin with a header, as in "Store: Which database?".
  const lines = labels.join("\n").split("\n");
  const asked = text.split("\n");
  return asked.length === lines.length && asked.every((line, index) => `: ${lines[index]}`.endsWith(`: ${line}`));
}

/**
 * Renders all of a prompt that neither the card's heading nor its form says.
 * @param {string} prompt @param {AepEvent} request
 * @param {string} content Everything that the card shows.
 * @returns {HTMLElement[]}
 */
export function renderPrompt(prompt, request, content) {
  const [before, command, after] = divide(prompt, request) ?? ["", "", prompt];
  // A line of the command is never a warning.
  const warning = /\n(Warning: [^\n]*)$/.exec(after)?.[1] ?? "";
  const rest = warning ? after.slice(0, -warning.length - 1) : after;
  const warnings = renderWarnings(warning, content);
  if (!prompt) return [...warnings, el("p", { className: "dim" }, "The agent sent no prompt.")];
  if (!command && repeatsForm(rest, request)) return warnings;
  const block = (/** @type {string} */ text, /** @type {string} */ kind) =>
    text ? [Object.assign(renderText(text, request.subject), { className: `lines ${kind}` })] : [];
  if (!command) return [...warnings, ...block(withoutHeading(rest, request), "")];
  const lead = withoutHeading(before, request).replace(/ — $/, "");
  return [...warnings, ...block(lead, "aside"), ...block(command, "command"), ...block(rest.replace(/^[ \n]/, ""), "aside")];
}
