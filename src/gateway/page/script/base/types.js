// @ts-check
// The event types that several parts of the page name.

export const RESPOND = "control.attention.respond";
export const RUN_END_TYPES = ["run.finished", "run.failed", "run.cancelled"];
export const SUBAGENT_TYPES = ["delegation.subagent.started", "delegation.subagent.stopped"];
