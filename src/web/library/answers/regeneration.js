// @ts-check
// Says what a regeneration keeps and replaces. A tool call that has run stays, because the model would call it again.

/**
 * @typedef {import("./ui-messages.js").ChatMessage} ChatMessage
 * @typedef {import("./ui-messages.js").Part} Part
 * @typedef {{parent: string, removes: string[]}} Replacement The fields of the event that replaces the earlier answer.
 */

/**
 * Returns whether a part is a tool call that has run, or may have. A provider's own call, such as a search, counts only
 * if it needed approval: no tool message follows it, and many models refuse a prompt that ends with their own words.
 * @internal
 * @param {Part} part
 */
export function hasRun({ state, providerExecuted, approval }) {
  return (state === "output-available" || state === "output-error") && (!providerExecuted || approval !== undefined);
}

/**
 * Returns an answer up to its last call that has run, if it has one. The denied calls of the same step stay too.
 * @internal
 * @param {ChatMessage | undefined} message
 */
export function keptPartOf(message) {
  const parts = message?.role === "assistant" ? message.parts : [];
  let count = parts.findLastIndex(hasRun) + 1;
  if (!message || !count) return undefined;
  for (let index = count; index < parts.length && parts[index].type !== "step-start"; index++)
    if (parts[index].state === "output-denied") count = index + 1;
  return { ...message, parts: parts.slice(0, count) };
}

/** @internal Returns whether a regeneration has run a tool. @param {ChatMessage} reply @param {ChatMessage | undefined} kept */
export function hasRunTool(reply, kept) {
  return reply.parts.findLastIndex(hasRun) >= (kept?.parts.length ?? 0);
}

/** @internal Returns the fields that replace all messages after `parent`. @param {ChatMessage[]} stored @param {string} parent @returns {Replacement} */
export function replacementAfter(stored, parent) {
  const index = stored.findIndex(({ id }) => id === parent);
  // The list of ids still works when the parent has expired.
  return { parent, removes: stored.slice(index + 1).map(({ id }) => id) };
}
