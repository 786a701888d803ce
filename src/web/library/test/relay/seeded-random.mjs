// Makes the same choices for the same seed.

export class SeededRandom {
  #state;

  /** @param {number} seed */
  constructor(seed) {
    this.#state = Math.imul(seed + 1, 0x9e3779b1) >>> 0;
  }

  /** Returns a whole number below `limit`. @param {number} limit */
  below(limit) {
    this.#state = (Math.imul(this.#state, 1664525) + 1013904223) >>> 0;
    return Math.floor((this.#state / 2 ** 32) * limit);
  }

  /** @template T @param {T[]} values */
  pick(values) {
    return values[this.below(values.length)];
  }
}

/** Returns the seeds of `SEEDS=FIRST-LAST`, or else the first `count`. @param {number} count */
export function chosenSeeds(count) {
  const [, first, last] = /^(\d+)-(\d+)$/.exec(process.env.SEEDS ?? `0-${count - 1}`) ?? [];
  if (!(Number(first) <= Number(last))) throw new RangeError("SEEDS must be FIRST-LAST, such as 0-99");
  return Array.from({ length: Number(last) - Number(first) + 1 }, (_, index) => Number(first) + index);
}
