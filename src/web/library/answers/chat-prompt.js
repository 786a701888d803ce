// @ts-check
// Chooses the messages that the model gets, and refuses a prompt that would lack some in silence.
import { lacksShown } from "./chat-snapshot.js";
import { REASONS, Refusal } from "./refusals.js";

/**
 * @typedef {import("./ui-messages.js").ChatMessage} ChatMessage
 * @typedef {{window: number, historyBytes: number, allowIncomplete: boolean}} PromptLimits
 * @typedef {{hasOlder: boolean, incomplete: boolean}} Omissions Whether `window` leaves messages out, and whether some are lost.
 */

/**
 * Returns whether messages are lost. Throws if only the page shows that, and the application expects the whole conversation.
 * @internal
 * @param {import("./chat-snapshot.js").Snapshot} snapshot @param {import("./chat-action.js").Action} action @param {PromptLimits} limits
 */
export function checkForLosses(snapshot, action, { window }) {
  if (snapshot.incomplete) return true;
  if (snapshot.hasOlder || !lacksShown(snapshot, action)) return false;
  if (window === Infinity) throw new Refusal(REASONS.notStored);
  return true;
}

/**
 * Returns copies of the newest messages that fit in the window. If older ones are left out or lost, the prompt begins at
 * a user message, because an answer without its question misleads a model, and some models refuse it.
 * @internal
 * @param {ChatMessage[]} messages @param {Omissions} known What the read has left out. @param {PromptLimits} limits
 * @returns {{prompt: ChatMessage[], omissions: Omissions}}
 */
export function promptOf(messages, known, { window, historyBytes, allowIncomplete }) {
  const hasOlder = known.hasOlder || messages.length > window;
  const { incomplete } = known;
  if (incomplete && !hasOlder && !allowIncomplete) throw new Refusal(REASONS.lost);

  let start = 0;
  if (hasOlder || incomplete) {
    start = messages.findIndex(({ role }, index) => role === "user" && index >= messages.length - window);
    // A continued answer keeps its question, even beyond the window.
    if (start < 0) start = messages.findLastIndex(({ role }) => role === "user");
    if (start < 0 && incomplete) throw new Refusal(REASONS.lost);
  }
  const size = { chars: 0 };
  const prompt = copyJson(messages.slice(start), size);
  if (size.chars > historyBytes) throw new Refusal(REASONS.tooLarge);
  return { prompt, omissions: { hasOlder, incomplete } };
}

/**
 * Copies a JSON value, so that `generate` cannot change what is saved, and adds its length to `size`. Unlike
 * `structuredClone`, this shares the strings.
 * @template T @param {T} value @param {{chars: number}} size @returns {T}
 */
function copyJson(value, size) {
  size.chars += typeof value === "string" ? value.length + 2 : 2;
  if (!value || typeof value !== "object") return value;
  if (Array.isArray(value)) return /** @type {T} */ (value.map((item) => copyJson(item, size)));
  const copy = { ...value };
  for (const name in copy) {
    size.chars += name.length;
    copy[name] = copyJson(copy[name], size);
  }
  return copy;
}
