// @ts-check
// Shows the selected session's task and its agent's latest message as plain text.
import { $, setText } from "../../shared/elements.js";
import { CONTROLS, symbolOf } from "../../shared/text.js";
import { shortTime } from "../../shared/words.js";
import { lacksContent } from "./conversation.js";
/** @import { Conversation, Quotation } from "./conversation.js" */

/** Maximum characters of a task or a message. The rest is in its event. */
export const SUMMARY_CHARS = 40_000;

/** Replaces the control characters of a text, except line breaks and tabs. @param {string} text */
export function plainText(text) {
  const shown = text.length > SUMMARY_CHARS ? `${text.slice(0, SUMMARY_CHARS)}…` : text;
  return shown.replaceAll("\r\n", "\n").replace(CONTROLS, (character) => ("\n\t".includes(character) ? character : symbolOf(character)));
}

/** @param {"task" | "message"} id @param {Quotation | undefined} quotation @param {unknown[]} remarks Those that are not false follow the heading. */
function drawQuotation(id, quotation, remarks) {
  $(`${id}-box`).hidden = !quotation;
  if (!quotation) return;

  setText($(`${id}-time`), remarks.filter(Boolean).join(" · "));

  // Replacing the text would clear the user's selection.
  const text = plainText(quotation.text);
  if ($(id).textContent === text) return;
  $(id).textContent = text;
  $(id).scrollTop = 0;
}

/**
 * @param {Partial<ReturnType<Conversation["summarize"]>>} summary
 * @param {string} error Why the events are not loaded or downloaded, or "".
 */
export function drawSummary({ task, followUp, message, run }, error) {
  const isEarlier = !!message?.isEarlier;
  const isFailure = message?.event.type === "run.failed";
  // An excerpt of the task comes from a later event, which has a different time.
  const taskTime = task?.event.type === "run.started" && shortTime(task.event.ms);

  drawQuotation("task", task, [taskTime, run?.end?.type === "run.cancelled" && "cancelled"]);
  setText($("follow-up"), followUp ? `Latest prompt: ${followUp.text}` : "");
  drawQuotation("message", message, [message && shortTime(message.event.ms), isFailure && "failed", isEarlier && "from an earlier run"]);
  setText($("message-title"), isEarlier ? "Earlier message" : "Latest message");
  $("message").classList.toggle("earlier", isEarlier);
  $("message").classList.toggle("failure", isFailure);

  const isWithheld = !task && run && lacksContent(run.start);
  const notice = error || (isWithheld ? "Prompts and messages are not captured, or your token may not read them." : "");
  setText($("withheld"), notice);
  $("withheld").className = error ? "caution" : "dim";
  $("summary").hidden = !task && !message && !notice;
}
