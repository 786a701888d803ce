/**
 * A session's newest events by id, which is the least that a replay without repeats needs.
 *
 * One `Map` of strings takes less CPU time than a `Set` of ids beside a ring of strings, of buffers or of bytes.
 */
export class ReplayBuffer {
  /** @type {Map<string, string>} */
  #events = new Map();
  /**
   * Yields the oldest id. A new iterator for each eviction would have to skip the deleted entries again.
   * @type {Iterator<string> | undefined}
   */
  #oldestIds;
  /** @type {number} */
  #eventsMax;

  /** @param {number} eventsMax */
  constructor(eventsMax) {
    this.#eventsMax = eventsMax;
  }

  /**
   * Keeps an event unless it is a repeat, and evicts the oldest if the buffer was full.
   * @param {string} id
   * @param {string} text
   */
  add(id, text) {
    if (this.#events.has(id)) return;
    this.#events.set(id, text);

    if (this.#events.size > this.#eventsMax) {
      this.#oldestIds ??= this.#events.keys();
      this.#events.delete(this.#oldestIds.next().value);
    }
  }
}
