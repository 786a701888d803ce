// @ts-check
// Saves a running answer's finished steps in the background, so that the database has them if the server dies.

/** Each save writes the whole record. The pause after it is at least this long, and this many times its duration. */
const PAUSE_MIN_MS = 1000;
const PAUSE_FACTOR = 10;

/** @internal */
export class StepSaver {
  #save;
  #hasUnsavedStep = false;
  #isClosed = false;
  /** The latest save. @type {Promise<void> | undefined} */
  #saving;
  /** Whether a save or the pause after it is in progress. */
  #isBusy = false;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #timer;

  /** @param {() => Promise<void>} save It must not reject. */
  constructor(save) {
    this.#save = save;
  }

  noteStep() {
    this.#hasUnsavedStep = true;
    if (!this.#isBusy) this.#next();
  }

  /** Begins no further save, and waits for the one in flight. */
  async close() {
    this.#isClosed = true;
    await this.#saving;
    clearTimeout(this.#timer);
  }

  #next() {
    this.#isBusy = this.#hasUnsavedStep && !this.#isClosed;
    if (!this.#isBusy) return;
    this.#hasUnsavedStep = false;
    const began = performance.now();
    this.#saving = this.#save().then(() => {
      this.#timer = setTimeout(() => this.#next(), Math.max(PAUSE_MIN_MS, PAUSE_FACTOR * (performance.now() - began)));
    });
  }
}
