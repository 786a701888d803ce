// The entry point of the npm package.
import { RelayClient as ServedClient } from "./client/relay-client.js";

export { RelayError } from "./client/relay-error.js";

/**
 * @typedef {import("./client/types.js").ClientOptions & {url: string | URL}} ClientOptions
 * @typedef {import("./client/types.js").Claim} Claim
 * @typedef {import("./client/types.js").Command} Command
 * @typedef {import("./client/types.js").Envelope} Envelope
 * @typedef {import("./client/types.js").Gap} Gap
 * @typedef {import("./client/types.js").Handlers} Handlers
 * @typedef {import("./client/types.js").OpenQuestion} OpenQuestion
 * @typedef {import("./client/types.js").Outcome} Outcome
 * @typedef {import("./client/types.js").Page} Page
 * @typedef {import("./client/types.js").PageQuery} PageQuery
 * @typedef {import("./client/types.js").QuestionPage} QuestionPage
 * @typedef {import("./client/types.js").QuestionQuery} QuestionQuery
 * @typedef {import("./client/types.js").QuestionStatus} QuestionStatus
 * @typedef {import("./client/types.js").QuestionWatch} QuestionWatch
 * @typedef {import("./client/types.js").QuestionWatchOptions} QuestionWatchOptions
 * @typedef {import("./client/types.js").Refresh} Refresh
 * @typedef {import("./client/types.js").RelayEvent} RelayEvent
 * @typedef {import("./client/types.js").Selection} Selection
 * @typedef {import("./client/types.js").SessionEntry} SessionEntry
 * @typedef {import("./client/types.js").Status} Status
 * @typedef {import("./client/types.js").Subscription} Subscription
 * @typedef {import("./client/types.js").SubscriptionHandle} SubscriptionHandle
 * @typedef {import("./client/types.js").ViewerCount} ViewerCount
 */

/** Follows a relay's events, reads its history and sends commands. */
export class RelayClient extends ServedClient {
  /** @param {ClientOptions} options `url` is required, because a bundle does not come from the relay. */
  constructor(options) {
    if (!options?.url) throw new TypeError("RelayClient needs the relay's address in its `url` option");
    super(options);
  }
}
