// @ts-check
// Makes invisible characters in untrusted text visible. Both pages use this file.

/** Characters that break a line or change the direction of the text around them. */
export const CONTROLS = /[\p{Cc}\p{Bidi_Control}\p{Zl}\p{Zp}]/gu;
/** Every character that is not drawn or looks like a space, except the space itself. `invisible_characters.rs` has the same rule. */
const INVISIBLE = /((?! )[\p{C}\p{Z}\p{Default_Ignorable_Code_Point}\u2800])/u;

/** Returns the symbol that stands for an invisible character. @param {string} character */
export function symbolOf(character) {
  if (character === "\n") return "↵";
  if (character === "\t") return "⇥";
  return `⟨U+${character.codePointAt(0)?.toString(16).toUpperCase().padStart(4, "0")}⟩`;
}

/** Shortens text for a list or a status line, and replaces its control characters. @param {string} text */
export const oneLine = (text) => text.slice(0, 2000).replace(CONTROLS, symbolOf) + (text.length > 2000 ? "…" : "");

/** Renders all of the text, with a highlighted symbol for each invisible character. @param {string} text */
export function revealed(text) {
  const fragment = new DocumentFragment();
  text.split(INVISIBLE).forEach((part, index) => {
    if (index % 2) fragment.append(Object.assign(document.createElement("mark"), { textContent: symbolOf(part) }));
    if (index % 2 === 0 || part === "\n") fragment.append(part);
  });
  return fragment;
}
