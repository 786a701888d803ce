// @ts-check
// The reasons for which a server refuses a page's action. The page shows the text to its user.

/** @typedef {{text: string, advice?: string}} Reason `advice` is for the developer, and goes only to `onError`. */

/** @internal @satisfies {Record<string, Reason>} */
export const REASONS = {
  changed: { text: "The conversation has changed, or is no longer stored. Check it and try again." },
  notContinuable: { text: "The answer cannot be continued, because the conversation has changed." },
  awaitsApproval: { text: "The answer is waiting for an approval." },
  stillAnswering: { text: "The previous answer is still being written. Try again in a moment." },
  removesAction: { text: "This would remove an action that has already been carried out. Send a new message instead." },
  deleted: { text: "This conversation has been deleted." },
  otherVersion: {
    text: "This page is out of date. Reload it and try again.",
    advice: "the page and the server have different versions of aep-relay-client",
  },
  notStored: {
    text: "This page shows messages that are not stored. Reload it and try again.",
    advice: "the page shows messages that are lost or were never stored: store a chat's first messages with `seed`",
  },
  lost: {
    text: "Earlier messages of this conversation are no longer stored. Begin a new conversation.",
    advice: "the relay has lost messages that no `store` has: set `allowIncomplete` to answer without them",
  },
  tooLarge: {
    text: "This conversation is too large. Begin a new conversation.",
    advice: "the prompt exceeds `historyBytes`: raise it, or set `window`",
  },
};

/** @internal An action that does not fit the stored conversation. */
export class Refusal extends Error {
  /** @param {Reason} reason */
  constructor(reason) {
    super(reason.text);
    this.reason = reason;
  }
}

/** @internal @param {unknown} error */
export function isDeletion(error) {
  return error instanceof Refusal && error.reason === REASONS.deleted;
}
