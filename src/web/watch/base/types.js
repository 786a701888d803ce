// @ts-check
// The event types that several parts of the page name.

export const RESPOND = "control.attention.respond";
export const PAUSE = "control.pause";
export const RESUME = "control.resume";
export const CANCEL = "control.cancel";
export const RUN_END_TYPES = ["run.finished", "run.failed", "run.cancelled"];
export const SUBAGENT_TYPES = ["delegation.subagent.started", "delegation.subagent.stopped"];
/** Reports whether the user is at the desk. */
export const PRESENCE = "x.aep-relay.attention.presence";
