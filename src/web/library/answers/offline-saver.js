// @ts-check
// Saves a running answer while its server cannot reach the relay. The record then shows other servers that the answer
// goes on, and may run further tools.
import { OFFLINE_LEASE_MS } from "./checkpoint.js";

/** Milliseconds between two checks of the turn's connection. */
const CHECK_MS = 500;
/** Milliseconds between two saves. One save may fail before the lease ends. */
const RENEWAL_MS = OFFLINE_LEASE_MS / 4;

/** @internal */
export class OfflineSaver {
  #timer;
  /** The save in flight. @type {Promise<void> | undefined} */
  #saving;
  /** When the latest save began, or `undefined` while the turn is online. @type {number | undefined} */
  #savedAt;

  /** @param {import("./turn.js").Turn} turn @param {() => Promise<void>} save It must not reject. @param {() => void} onReconnect */
  constructor(turn, save, onReconnect) {
    this.#timer = setInterval(() => {
      if (this.#saving) return;
      if (!turn.isOffline) {
        if (this.#savedAt !== undefined) onReconnect();
        this.#savedAt = undefined;
      } else if (performance.now() - (this.#savedAt ?? -Infinity) >= RENEWAL_MS) {
        this.#savedAt = performance.now();
        this.#saving = save().finally(() => (this.#saving = undefined));
      }
    }, CHECK_MS);
  }

  /** Begins no further save, and waits for the one in flight. */
  async close() {
    clearInterval(this.#timer);
    await this.#saving;
  }
}
