// @ts-check
// Decides whether the agent has this user's answer to a question that has closed.
import { exactText, isRecord } from "./numbers.js";
/** @import { Attempt } from "../base/channel.js" */
/** @import { Field } from "./fields.js" */
/** @import { Ending } from "./questions.js" */

/**
 * @typedef {{name: string, answer: {option?: string, text?: string, values?: Record<string, unknown>}, fields: Field[], attempt: Attempt}} SentAnswer
 *
 * @typedef {object} Verdict
 * @property {"received" | "pending" | "missed"} kind An answer counts as missed unless the agent is known to have it.
 * @property {string} text
 */

/** Writes a value as JSON in which the order of members is fixed. @param {unknown} value */
const sortedJson = (value) =>
  JSON.stringify(value, (_, part) => (isRecord(part) ? Object.fromEntries(Object.entries(part).sort(([a], [b]) => (a < b ? -1 : 1))) : part));

/** Returns a field's value in a form that `===` compares, and `undefined` for text, which may be redacted. @param {unknown} value @param {Field} field */
function comparable(value, { choiceIds = [] }) {
  const chosen = [value].flat().filter((item) => item !== undefined && choiceIds.includes(item));
  if (chosen.length) return JSON.stringify(chosen.sort());

  const digits = typeof value === "string" || typeof value === "boolean" ? undefined : exactText(value);
  return digits === undefined ? undefined : Number(digits);
}

/** Returns whether the reported answer has another option, choice or number than this one. @param {SentAnswer} sent @param {Ending} ending */
function isContradicted({ answer, fields }, { answer: reported = {} }) {
  const differ = (/** @type {unknown} */ a, /** @type {unknown} */ b) => a !== undefined && b !== undefined && a !== b;
  const values = isRecord(reported.values) ? reported.values : {};
  const hasOtherValue = fields.some((field) => differ(comparable(answer.values?.[field.id], field), comparable(values[field.id], field)));
  return hasOtherValue || differ(answer.option, reported.option);
}

/** Returns whether the agent's report names this answer's command, or its acknowledgement, as its cause. @param {SentAnswer} sent @param {Ending | undefined} ending */
const isNamed = ({ attempt }, ending) => !!ending?.command && [attempt.id, attempt.ackId].includes(ending.command);

/** Returns whether the agent's report shows that it has applied this answer. @param {SentAnswer} sent @param {Ending | undefined} ending */
function wasApplied(sent, ending) {
  const { answer, attempt } = sent;
  if (!ending?.isAnswer || attempt.state === "rejected" || attempt.state === "undelivered") return false;
  if (isNamed(sent, ending)) return !isContradicted(sent, ending);
  // Different answers can look equal once their text is removed, so a named command counts for more.
  return (!ending.command || attempt.state === "accepted") && sortedJson(answer) === sortedJson(ending.answer);
}

/** Returns whether the agent's report shows that it has applied another answer. @param {SentAnswer} sent @param {Ending | undefined} ending */
const wasOvertaken = (sent, ending) => !!ending?.isAnswer && (ending.isFromTerminal || isContradicted(sent, ending) || !!ending.command);

/**
 * Returns what became of a user's entries, or `undefined` if there were none.
 * @param {SentAnswer[]} sent Oldest first.
 * @param {Ending | undefined} ending
 * @param {boolean} hasDraft Whether the controls hold entries that have not been sent.
 * @returns {Verdict | undefined}
 */
export function verdictOf(sent, ending, hasDraft) {
  const last = sent.at(-1);
  if (!last) return hasDraft ? { kind: "missed", text: "✕ What you entered was not sent." } : undefined;

  const { name, attempt } = last;
  const edits = hasDraft ? " Your later changes were not sent." : "";
  /** @type {(kind: Verdict["kind"], text: string) => Verdict} */
  const verdict = (kind, text) => ({ kind: hasDraft ? "missed" : kind, text: text + edits });
  // A repetition of an unconfirmed answer has the same id, and the agent may reject it as a duplicate.
  const applied = sent.findLast((one) => wasApplied(one, ending));
  if (applied?.attempt.content === attempt.content) return verdict("received", "✓ The agent has your answer.");
  if (applied) return verdict("missed", `✕ ${name}: not used. The agent has the answer that you sent before.`);

  const doubt = sent.some((one) => one.attempt.state === "unconfirmed") ? " The agent may have an answer that you sent before." : "";
  if (attempt.state === "undelivered") return verdict("missed", attempt.status + doubt);
  if (isNamed(last, ending)) return verdict("missed", attempt.state === "rejected" ? attempt.status : `✕ ${name}: the agent reports a different answer.`);
  if (wasOvertaken(last, ending)) return verdict("missed", `✕ ${name}: not used, because another answer came first.`);
  if (attempt.state === "unconfirmed") return verdict("missed", `${name}: not confirmed. The agent may not have received it.`);
  return verdict(attempt.state === "sent" ? "pending" : attempt.state === "accepted" ? "received" : "missed", attempt.status);
}
