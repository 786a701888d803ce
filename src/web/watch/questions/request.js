// @ts-check
// Renders the text of a request line by line, and colours the changes in it. Colour never hides or removes any text.
import { el } from "../../shared/elements.js";
import { revealed } from "../../shared/text.js";

/** The text that a publisher puts in place of a secret, such as `[REDACTED:secret]`. */
export const MASK = /(\[REDACTED(?::[\w.-]+)?\])/;
/** The tools whose request names the text to replace as `old_string`, and its replacement as `new_string`. */
const EDIT_TOOLS = /^(edit|replace)$/i;
/** A tab is not highlighted. A flag does not wrap, because `--force` would read as `-- force`. */
const TAB_OR_FLAG = /(\t|(?<= )--?\w[\w-]{0,20})/;
/** A longer series of blank lines is marked, because it could push the rest of a request out of sight. */
const BLANK_LINES = 2;

/** Returns the class of each line of the patches in a text: Codex's format, and unified diffs. @param {string[]} lines */
function patchClasses(lines) {
  let isInPatch = false;
  return lines.map((line, index) => {
    const isFilePair = (/** @type {number} */ at) => lines[at]?.startsWith("--- ") && lines[at + 1]?.startsWith("+++ ");
    // The lines of a hunk can look like file names, so the names count only before the start of a hunk.
    const isFile = [index, index - 1].some((at) => isFilePair(at) && lines[at + 2]?.startsWith("@@ -"));
    const isStart = isFile || line.endsWith("*** Begin Patch") || /^(diff --git |@@ -\d)/.test(line);
    isInPatch = isStart || (isInPatch && /^([-+ \\]|@@|\*\*\* |index |$)/.test(line) && !line.startsWith("*** End Patch"));
    if (!isInPatch) return "";
    if (isFile || /^(diff --git |\*\*\* (Add|Update|Delete|Move))/.test(line)) return "file";
    return line.startsWith("@@") ? "hunk" : ({ "+": "added", "-": "removed" }[line[0]] ?? "");
  });
}

/** Returns the class of each line of a hook's request to edit a file, unless its parts are ambiguous. @param {string[]} lines */
function editClasses(lines) {
  const starts = (/** @type {string} */ name) => lines.flatMap((line, index) => (line.startsWith(`${name}: `) ? [index] : []));
  const [removed, added] = [starts("old_string"), starts("new_string")];
  if (removed.length !== 1 || added.length !== 1) return undefined;
  const ends = ["replace_all", "Working directory"].map((name) => starts(name).at(-1));
  let current = "";
  return lines.map((_, index) => {
    if (index === removed[0]) current = "removed";
    else if (index === added[0]) current = "added";
    else if (ends.includes(index)) current = "";
    return current;
  });
}

/** Renders all of a text, with its masks and invisible characters highlighted. @param {string} text */
export function highlighted(text) {
  const fragment = new DocumentFragment();
  text.split(MASK).forEach((part, index) => fragment.append(index % 2 ? el("mark", { className: "mask" }, part) : revealed(part)));
  return fragment;
}

/**
 * Renders all of a text. Each line is a block, so that a line that wraps can be told from the next line.
 * @param {string} text
 * @param {string} [name] The tool that the text is about, or the argument that it is the value of.
 * @returns {HTMLElement}
 */
export function renderText(text, name = "") {
  const lines = text.split("\n");
  const whole = name === "old_string" ? "removed" : name === "new_string" ? "added" : "";
  const classes = (EDIT_TOOLS.test(name) && editClasses(lines)) || patchClasses(lines);
  const block = el("pre", { className: "lines" });
  let blanks = 0;
  lines.forEach((line, index) => {
    const row = el("span", { className: whole || classes[index] });
    line.split(TAB_OR_FLAG).forEach((part, at) => {
      if (at % 2 === 0) row.append(highlighted(part));
      else row.append(part === "\t" ? part : el("span", { className: "flag" }, part));
    });
    blanks = line.trim() ? 0 : blanks + 1;
    if (index < lines.length - 1) row.append(blanks > BLANK_LINES ? revealed("\n") : "\n");
    block.append(row);
  });
  return block;
}
