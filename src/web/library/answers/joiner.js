// @ts-check
// Joins the values that a turn publishes in quick succession, so that they need few events.

/** @internal */
export class Joiner {
  /** The values that wait, by the function that publishes them. @type {Map<(value: any) => void, unknown>} */
  #waiting = new Map();
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #timer;
  #isClosed = false;
  #joinMs;

  /** @param {number} joinMs How long a value may wait for further ones. */
  constructor(joinMs) {
    this.#joinMs = joinMs;
  }

  /**
   * Returns a function that passes its first value to `publish` at once, and joins the later ones.
   * @template T @param {(value: T) => void} publish @param {(waiting: T, next: T) => T} join
   */
  writer(publish, join) {
    let isFirst = true;
    return (/** @type {T} */ value) => {
      if (this.#isClosed) return;
      const waiting = /** @type {T | undefined} */ (this.#waiting.get(publish));
      this.#waiting.set(publish, waiting === undefined ? value : join(waiting, value));
      if (isFirst || !this.#timer) this.#tick();
      isFirst = false;
    };
  }

  /** Publishes the values that wait. */
  flush() {
    if (!this.#waiting.size) return;
    const waiting = this.#waiting;
    this.#waiting = new Map();
    for (const [publish, value] of waiting) publish(value);
  }

  /** Publishes the values that wait, and ignores later ones. */
  close() {
    this.flush();
    this.#isClosed = true;
    clearTimeout(this.#timer);
  }

  #tick() {
    clearTimeout(this.#timer);
    this.#timer = this.#waiting.size && this.#joinMs ? setTimeout(() => this.#tick(), this.#joinMs) : undefined;
    this.flush();
  }
}
