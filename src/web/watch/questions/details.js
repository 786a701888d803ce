// @ts-check
// The details of a question: the parts of its data and of its tool call that nothing else on its card shows.
import { TASK_MEMBERS, quotedTask } from "../base/hooks.js";
import { el } from "../../shared/elements.js";
import { asText } from "../../shared/event.js";
import { revealed } from "../../shared/text.js";
import { CONSTRAINT_MEMBERS, FORMATS } from "./constraints.js";
import { firstLine, itemsOf } from "./fields.js";
import { exactText, isRecord } from "./numbers.js";
import { deadlineOf } from "./questions.js";
import { renderText } from "./request.js";
/** @import { AepEvent } from "../../shared/event.js" */

/** The members of an option, a field or a choice that its control shows. */
const ITEM_MEMBERS = ["id", "label", "type", "required", "multi", "other", "choices", ...CONSTRAINT_MEMBERS];

/** @typedef {[name: string, value: unknown]} Detail */

/** Returns the members of an object other than the named ones. @param {object} object @param {string[]} names */
const membersExcept = (object, names) => Object.entries(object).filter(([name]) => !names.includes(name));

/**
 * Returns what the controls for a list of options, fields or choices leave out.
 * @param {string} name @param {unknown} list @returns {Detail[]}
 */
function unshownIn(name, list) {
  if (list === undefined) return [];
  if (!Array.isArray(list) || itemsOf(list).length < list.length) return [[name, list]];
  return itemsOf(list).flatMap((item) => [
    ...membersExcept(item, FORMATS.has(item.format) ? [...ITEM_MEMBERS, "format"] : ITEM_MEMBERS)
      .map(([key, value]) => /** @type {Detail} */ ([`${firstLine(item.label)}: ${key}`, value])),
    ...unshownIn(`${firstLine(item.label)}: choices`, item.choices),
  ]);
}

/** Returns the members of a question's data that neither its heading, its prompt nor its controls show. @param {AepEvent} request @param {boolean} isInTerminal */
export function detailsOf(request, isInTerminal) {
  const { data } = request;
  const shown = ["prompt", "command_range", "options", "fields", "respond_via", "needs_hold"];
  if (asText(data.kind) !== undefined) shown.push("kind");
  if (quotedTask(request)) shown.push(String(TASK_MEMBERS.get(request.type)));
  if (isInTerminal && asText(data.terminal_reason) !== undefined) shown.push("terminal_reason");
  if (deadlineOf(request) || data.expires_at === undefined) shown.push("expires_at");
  return [...membersExcept(data, shown), ...unshownIn("options", data.options), ...unshownIn("fields", data.fields)];
}

/** Renders named values in full. An object becomes a list of its members, so that their text needs no escapes. @param {Detail[]} details @returns {HTMLElement} */
export function renderDetails(details) {
  const render = (/** @type {unknown} */ value, /** @type {string} */ name) =>
    isRecord(value) && Object.keys(value).length
      ? renderDetails(Object.entries(value))
      : renderText(exactText(value) ?? JSON.stringify(value), name);
  return el("dl", {}, ...details.flatMap(([name, value]) => [el("dt", {}, revealed(name)), el("dd", {}, render(value, name))]));
}

/** Returns whether a hook's prompt already shows all of a tool's arguments. @param {string} prompt @param {unknown} args */
export function showsArguments(prompt, args) {
  /** Writes a value within an argument as a hook does. @param {unknown} value @returns {string} */
  const nested = (value) => {
    if (Array.isArray(value)) return `[${value.map(nested).join(", ")}]`;
    return isRecord(value) ? `{${Object.entries(value).map(named).join(", ")}}` : JSON.stringify(value);
  };
  const named = (/** @type {Detail} */ [name, value]) => `${name}: ${nested(value)}`;
  const isShown = (/** @type {Detail} */ [name, value]) =>
    value === null || prompt.includes(typeof value === "string" ? value : name === "command" ? nested(value) : named([name, value]));
  return prompt.startsWith("Permission requested: ") && isRecord(args) && Object.entries(args).every(isShown);
}

/** Returns whether a form already shows all of the arguments of a tool that asks questions. @param {unknown} fields @param {unknown} args */
export function showsQuestions(fields, args) {
  const labels = itemsOf(fields).flatMap((field) => [field, ...itemsOf(field.choices)]).map(({ label }) => label).join("\n");
  /** @param {[string, unknown]} member @returns {boolean} */
  const isShown = ([name, value]) =>
    value && typeof value === "object" ? Object.entries(value).every(isShown) : ["id", "multiSelect"].includes(name) || labels.includes(String(value));
  return !!labels && isRecord(args) && Object.keys(args).join() === "questions" && Object.entries(args).every(isShown);
}
