// @ts-check
// The input controls for the fields of a question.
import { randomId } from "../../client.js";
import { el } from "../shared/elements.js";
import { asText, isObject } from "../shared/event.js";
import { revealed } from "../shared/text.js";
import { highlighted } from "./request.js";

/**
 * @typedef {Record<string, unknown> & {id: string, label: string}} Item An option, a field or a choice.
 *
 * @typedef {object} Field
 * @property {string} id
 * @property {HTMLElement} element
 * @property {() => unknown} value Returns `undefined` if the field was left empty.
 * @property {() => boolean} hasText Returns whether the value includes text that the user typed.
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
  const lines = description.length ? [el("span", { className: "description dim" }, highlighted(description.join("\n")))] : [];
  return [highlighted(name), ...lines];
}

/** Renders a field. One of an unknown type takes text. @param {Item} spec @returns {Field} */
export function renderField(spec) {
  const required = spec.required === true;
  const bound = (/** @type {string} */ word, /** @type {unknown} */ value) => asText(value) && `${word} ${value}`;
  const hints = [required && "required", bound("at least", spec.min), bound("at most", spec.max)].filter(Boolean).join(", ");
  const caption = el("span", {}, highlighted(spec.label), el("small", { className: "dim" }, revealed(hints && ` (${hints})`)));
  if (spec.type === "boolean" || spec.type === "select") return renderChoices(spec, caption);
  const isNumber = spec.type === "number";
  /** @type {HTMLInputElement} */
  const input = isNumber
    ? el("input", { type: "number", step: "any", min: asText(spec.min) ?? "", max: asText(spec.max) ?? "", required })
    : el("textarea", { rows: 2, required });
  input.name = randomId();
  return {
    id: spec.id,
    element: el("label", { className: "field" }, caption, input),
    value: () => (input.value === "" ? undefined : isNumber ? input.valueAsNumber : input.value),
    hasText: () => !isNumber && input.value !== "",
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
  /** @type {HTMLInputElement} */
  const other = el("input", { name: randomId(), autocomplete: "off" });
  /** @type {HTMLElement} */
  const element = el("fieldset", { className: "choices" }, el("legend", {}, caption));
  choices.forEach(({ label }, index) => element.append(el("label", {}, boxes[index], " ", ...renderLabel(label))));
  if (isSelect && spec.other === true) element.append(el("label", {}, "Other: ", other));

  const value = () => {
    const chosen = choices.filter((_, index) => boxes[index].checked).map(({ id }) => id);
    if (other.value) chosen.push(other.value);
    return isMulti && chosen.length ? chosen : chosen[0];
  };
  const validate = () =>
    (boxes[0] ?? other).setCustomValidity(spec.required === true && value() === undefined ? "Choose an answer." : "");
  element.oninput = ({ target }) => {
    // A single answer is either a choice or text.
    if (!isMulti && target === other) for (const box of boxes) box.checked = false;
    else if (!isMulti) other.value = "";
    validate();
  };
  validate();
  return { id: spec.id, element, value, hasText: () => other.value !== "" };
}
