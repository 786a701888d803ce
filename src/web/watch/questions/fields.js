// @ts-check
// The input controls for the fields of a question.
import { randomId } from "../../library/client/protocol.js";
import { el } from "../../shared/elements.js";
import { asText, isObject } from "../../shared/event.js";
import { revealed } from "../../shared/text.js";
import { choicesProblem, constraintWords, isSingleLine, numberProblem, textProblem } from "./constraints.js";
import { exactNumber, numberJson } from "./numbers.js";
import { highlighted } from "./request.js";

/**
 * @typedef {Record<string, unknown> & {id: string, label: string}} Item An option, a field or a choice.
 *
 * @typedef {object} Field
 * @property {string} id
 * @property {HTMLElement} element
 * @property {unknown[]} [choiceIds]
 * @property {() => unknown} value Returns `undefined` if the field was left empty.
 * @property {() => boolean} hasText Returns whether the value includes text that the user typed.
 * @property {(isWhole: boolean) => void} validate Sets the controls' validity. Only a whole form needs its required fields.
 */

/** Returns the entries of a list that have an id. A bare string is its own id. @param {unknown} list @returns {Item[]} */
export function itemsOf(list) {
  return (Array.isArray(list) ? list : []).flatMap((entry) => {
    /** @type {Record<string, unknown>} */
    const item = isObject(entry) ? entry : { id: entry };
    const id = asText(item.id);
    return id === undefined ? [] : [{ ...item, id, label: asText(item.label) || id }];
  });
}

/** Returns the label of an option or a choice without its description. @param {string} label */
export const firstLine = (label) => label.split("\n", 1)[0];

/** Renders the label of an option or a choice. Any lines after the first are its description. @param {string} label @returns {Node[]} */
export function renderLabel(label) {
  const [name, ...description] = label.split("\n");
  // Only a blank line is marked, because many of them could push text out of sight.
  const parts = description.flatMap((line, index) => [index ? (line.trim() ? "\n" : revealed("\n")) : "", highlighted(line)]);
  const lines = parts.length ? [el("span", { className: "description dim" }, ...parts)] : [];
  return [highlighted(name), ...lines];
}

/** Words an entry's problem. With an option, every field may be empty. @param {string} problem @param {boolean} isWhole */
const withRemedy = (problem, isWhole) => (problem && !isWhole ? `${problem} Or clear this field to answer without it.` : problem);

/**
 * Renders a box for a short text. Unlike an `input`, it keeps the line breaks of pasted text.
 * @param {string} className @param {string} enterKeyHint @returns {HTMLTextAreaElement}
 */
export const renderLineBox = (className, enterKeyHint) => el("textarea", { className, rows: 1, name: className, autocomplete: "off", enterKeyHint });

/** Renders a field. One of an unknown type takes text. @param {Item} spec @returns {Field} */
export function renderField(spec) {
  const hints = constraintWords(spec);
  const [name, description] = renderLabel(spec.label);
  const caption = el("span", { className: "caption" }, name, el("small", { className: "dim" }, revealed(hints && ` (${hints})`)), description ?? "");
  if (spec.type === "boolean" || spec.type === "select") return renderChoices(spec, caption);

  const isNumber = spec.type === "number";
  // An input of the type `number` drops characters, so that "1,5" becomes 15. A phone's keypad has no minus or point.
  const inputMode = spec.integer === true && typeof spec.min === "number" && spec.min >= 0 ? "numeric" : "text";
  /** @type {HTMLInputElement} */
  const input = isNumber ? el("input", { inputMode, autocomplete: "off", enterKeyHint: "next" }) : el("textarea", { rows: 2 });
  if (isSingleLine(spec)) input.enterKeyHint = "next";
  Object.assign(input, { name: randomId(), ariaRequired: String(spec.required === true) });
  const isEmpty = () => (isNumber ? input.value.trim() : input.value) === "";
  const problem = (/** @type {boolean} */ isWhole) => {
    if (isEmpty()) return isWhole && spec.required === true ? "Fill in this field." : "";
    return withRemedy(isNumber ? numberProblem(spec, input.value) : textProblem(spec, input.value), isWhole);
  };
  const number = () => {
    const json = numberJson(input.value);
    return (json && exactNumber(json)) ?? input.value;
  };
  return {
    id: spec.id,
    element: el("label", { className: "field" }, caption, input),
    value: () => (isEmpty() ? undefined : isNumber ? number() : input.value),
    hasText: () => !isNumber && input.value !== "",
    validate: (isWhole) => input.setCustomValidity(problem(isWhole)),
  };
}

/** Renders radio buttons or checkboxes. No answer is preselected. @param {Item} spec @param {Node} caption @returns {Field} */
function renderChoices(spec, caption) {
  const isSelect = spec.type === "select";
  const isMulti = isSelect && spec.multi === true;
  /** @type {{id?: string | boolean, label: string}[]} */
  const choices = isSelect ? itemsOf(spec.choices) : [{ id: true, label: "Yes" }, { id: false, label: "No" }];
  if (!isMulti && spec.required !== true) choices.push({ label: "No answer" });
  const name = randomId();
  /** @type {HTMLInputElement[]} */
  const boxes = choices.map(() => el("input", { type: isMulti ? "checkbox" : "radio", name }));
  const other = renderLineBox("other", "next");
  /** @type {HTMLElement} */
  const element = el("fieldset", { className: "choices" }, el("legend", {}, caption));
  choices.forEach(({ label }, index) => element.append(el("label", {}, boxes[index], " ", ...renderLabel(label))));
  if (isSelect && spec.other === true) element.append(el("label", { className: "other-choice" }, "Other:", other));

  const chosen = () => [...choices.filter((_, index) => boxes[index].checked).flatMap(({ id }) => id ?? []), ...(other.value ? [other.value] : [])];
  const value = () => (isMulti && chosen().length ? chosen() : chosen()[0]);
  const validate = (/** @type {boolean} */ isWhole) => {
    // An answer carries typed text and the ids of choices alike.
    const twin = choices.find(({ id, label }) => other.value && id === other.value && firstLine(label).toLowerCase() !== id.toLowerCase());
    const confusion = twin ? `The agent would take this text for the choice “${firstLine(twin.label)}”. Add a word to it.` : "";
    other.setCustomValidity(withRemedy(confusion, isWhole));

    const { length } = chosen();
    const problem = length ? withRemedy(choicesProblem(spec, length), isWhole) : isWhole && spec.required === true ? "Choose an answer." : "";
    (boxes[0] ?? other).setCustomValidity(problem);
  };
  element.oninput = ({ target }) => {
    // A single answer is either a choice or text.
    if (!isMulti && target === other) for (const box of boxes) box.checked = false;
    else if (!isMulti) other.value = "";
  };
  return { id: spec.id, element, choiceIds: choices.map(({ id }) => id), value, hasText: () => other.value !== "", validate };
}
