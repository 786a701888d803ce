// @ts-check
// What the page knows about the events of `aep-relay hook`.
import { asText } from "../../shared/event.js";
/** @import { AepEvent } from "../../shared/event.js" */

export const HOOK_AGENTS = ["claude-code", "codex", "gemini-cli", "qwen-code"];
/** The agent of `aep-relay demo` that asks as a hook does. */
const DEMO_AGENT = "simulated-coder";

/** The member of each type's data in which a hook quotes the user's prompt. */
export const TASK_MEMBERS = new Map([
  ["attention.requested", "prompt.task"],
  ["run.finished", "summary.task"],
  ["run.failed", "error.message.task"],
]);

/** Returns the excerpt of the user's prompt that an event carries, or "". @param {AepEvent} event */
export function quotedTask({ type, data }) {
  const name = TASK_MEMBERS.get(type);
  return (name && asText(data[name])) || "";
}

/**
 * Returns whether a question is a hook's permission request, whose agent receives text only with a denial. Every
 * release publishes these members, and they survive a ceiling of `metadata`.
 * @param {AepEvent} request
 */
export function isHookPermission({ agent, data: { kind, options } }) {
  const ids = Array.isArray(options) ? options.map((option) => asText(option?.id)) : [];
  return [...HOOK_AGENTS, DEMO_AGENT].includes(agent) && kind === "permission" && ids.join() === "allow,deny";
}

/** Returns whether a question is a hook's form, whose agent receives no entries with a denial. @param {AepEvent} request */
export const isHookForm = ({ agent, data }) => HOOK_AGENTS.includes(agent) && data.kind === "form";
