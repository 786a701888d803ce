// What the watch page and the admin page share.
import { oneLine } from "./text.js";

const SIGNS = { debug: "·", info: "•", notice: "◆", warning: "▲", error: "✕", critical: "‼" };
/** Holds the `main` element while it is out of the document. @type {DocumentFragment | undefined} */
let detached;
export const $ = (id) => /** @type {HTMLElement} */ (document.getElementById(id) ?? detached?.getElementById(id));

/** Takes the page's content out of the document, or puts it back. `$` finds it in both places. @param {boolean} isDetached */
export function setContentDetached(isDetached) {
  detached ??= new DocumentFragment();
  if (isDetached) detached.append(...document.querySelectorAll("main"));
  else document.body.append(detached);
}

/** An element with properties and content. */
export function el(tag, properties, ...content) {
  const made = Object.assign(document.createElement(tag), properties);
  made.append(...content);
  return made;
}

/** Wraps a node, or text on one line, in a span of that class. */
export const cell = (className, content = "") => el("span", { className }, content instanceof Node ? content : oneLine(content));

/** Sets an element's text if it differs, so that a screen reader does not announce it again. */
export function setText(element, text) {
  const shown = oneLine(text);
  if (element.textContent !== shown) element.textContent = shown;
}

/** A sign, with its meaning for who does not see it. */
export const sign = (text, meaning) => Object.assign(cell("sign", text), { role: "img", ariaLabel: meaning, title: meaning });
export const severitySign = (severity) => sign(SIGNS[severity] ?? "•", severity);

export const quoted = (text) => `'${text.replaceAll("'", "'\\''")}'`;

/** Counts the names of members in a JSON text. @param {string} json */
const countKeys = (json) => [...json.matchAll(/"(?:\\.|[^"\\])*"\s*(:)?/g)].filter(([, colon]) => colon).length;

/** Minifies a JSON filter. Throws if it repeats a key, whose first value would be lost. @param {string} text */
function minifyFilter(text) {
  const json = JSON.stringify(JSON.parse(text));
  if (countKeys(json) < countKeys(text)) throw new Error("The filter repeats a key. Put alternatives in an array.");
  return json;
}

/** What the box says as attr-match JSON: that itself, or conditions like `type=tool.*,run.* severity>=warning`. */
export function compile(text) {
  text = text.trim();
  if (!text || text.startsWith("{")) return text && minifyFilter(text);
  const made = {};
  const earlier = [];
  for (const [condition] of text.matchAll(/(?:"[^"]*"|[^\s"])+/g)) {
    const [, name, sign, value] = /^([a-z0-9]+)(>=|<=|=)(.+)$/.exec(condition) ?? [];
    if (!name) throw new Error(`“${condition}” is not a valid condition. Write name=value or severity>=warning.`);
    // Only the two ends of a range can share a name.
    const rival = earlier.find((one) => one.name === name && (one.sign === sign || [one.sign, sign].includes("=")));
    if (rival) throw new Error(`“${rival.condition}” and “${condition}” cannot be combined. Keep one, or write alternatives as ${name}=a,b.`);
    earlier.push({ name, sign, condition });
    if (sign !== "=") {
      made[name] = { ...made[name], [sign === ">=" ? "gte" : "lte"]: value };
      continue;
    }
    const words = /^(id|type|subject|source|agent|session|run|step|cause|severity|capture)$/.test(name);
    const values = [...value.matchAll(/"([^"]*)"|([^,]+)/g)].map(
      ([, quoted, bare]) => quoted ?? (!words && /^(true|false|-?\d{1,15})$/.test(bare) ? JSON.parse(bare) : bare),
    );
    made[name] = values.length === 1 ? values[0] : values;
  }
  return JSON.stringify(made);
}
