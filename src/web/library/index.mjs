// The entry point of the npm package.
import { RelayClient as ServedClient } from "./client.js";

export * from "./client.js";

/** @typedef {import("./client.js").ClientOptions & {url: string | URL}} ClientOptions */

/** Follows a relay's events, reads its history and sends commands. */
export class RelayClient extends ServedClient {
  /** @param {ClientOptions} options `url` is required, because a bundle does not come from the relay. */
  constructor(options) {
    if (!options?.url) throw new TypeError("RelayClient needs the relay's address in its `url` option");
    super(options);
  }
}
