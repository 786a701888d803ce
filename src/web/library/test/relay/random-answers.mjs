// Generates valid streams of the AI SDK's UI message chunks from a seed.

/** @typedef {{type: string} & Record<string, any>} Chunk */

const WORDS = ["a ", "狐", "\n", '"\\', "😀", "\u2028", "\0", "<b>", "", "\ud83d", "\ude00"];
const LARGE = "large ".repeat(200_000);

export class RandomAnswers {
  #state;
  #isNewest;
  #ids = 0;
  /** Whether the next value is above 1 MiB. */
  #owesLargeValue;

  /** @param {number} seed @param {boolean} isNewest Whether the SDK has the chunks that version 7.1 has added. */
  constructor(seed, isNewest) {
    this.#state = Math.imul(seed + 1, 0x9e3779b1) >>> 0;
    this.#isNewest = isNewest;
    this.#owesLargeValue = seed % 10 === 0;
  }

  /** Returns a whole number below `limit`. @param {number} limit */
  below(limit) {
    this.#state = (Math.imul(this.#state, 1664525) + 1013904223) >>> 0;
    return Math.floor((this.#state / 2 ** 32) * limit);
  }

  /**
   * Returns an answer's chunks, and whether it reaches its `finish`.
   * @param {Chunk[]} [results] The chunks with which it continues a message. Otherwise it may name its own message.
   */
  answer(results) {
    const start = () => ({
      type: "start",
      messageId: results ? undefined : this.#maybe(this.#id()),
      messageMetadata: this.#maybe({ model: { name: this.#word() } }),
    });
    const opening = this.#pick([
      () => [start()],
      () => [start()],
      () => [],
      () => [{ type: "data-status", data: 1 }, { type: "data-status", data: 2 }, start()],
    ])();
    const steps = Array.from({ length: 1 + this.below(3) }, () => this.#step());
    const finishReason = this.#pick([
      undefined,
      "stop",
      "length",
      "tool-calls",
      "error",
      "other",
      this.#isNewest ? "interrupted" : "stop",
    ]);
    const rest = [
      ...steps.flat(),
      { type: "finish", finishReason, messageMetadata: this.#maybe({ model: { tokens: 7 } }) },
    ];
    const head = [...opening, ...(results ?? [])];

    const at = this.below(rest.length);
    const error = { type: "error", errorText: `failed ${this.#word()}` };
    const cuts = [[], [{ type: "abort" }], [error], [error, ...rest.slice(at)]];
    const cut = cuts[this.below(2 * cuts.length + 2)];
    return { chunks: cut ? [...head, ...rest.slice(0, at), ...cut] : [...head, ...rest], isWhole: !cut };
  }

  /** @returns {Chunk[]} */
  #step() {
    const content = () => this.#interleave(Array.from({ length: 1 + this.below(4) }, () => this.#part()));
    const discarded = this.below(4) ? [] : [...content().slice(0, 1 + this.below(6)), { type: "reset-step" }];
    return [{ type: "start-step" }, ...discarded, ...content(), { type: "finish-step" }];
  }

  /** @param {Chunk[][]} lists */
  #interleave(lists) {
    /** @type {Chunk[]} */
    const chunks = [];
    for (let left; (left = lists.filter((list) => list.length)).length;) chunks.push(...this.#pick(left).splice(0, 1));
    return chunks;
  }

  /** @returns {Chunk[]} */
  #part() {
    const providerMetadata = this.#providerMetadata();
    const url = () => `data:image/png;base64,${this.#word()}`;
    /** @type {(() => Chunk)[]} */
    const single = [
      () => ({
        type: "source-url",
        sourceId: this.#id(),
        url: "https://example.com",
        title: this.#maybe("title"),
        providerMetadata,
      }),
      () => ({
        type: "source-document",
        sourceId: this.#id(),
        mediaType: "text/plain",
        title: this.#word(),
        filename: this.#maybe("a.txt"),
        providerMetadata,
      }),
      () => ({ type: this.#pick(["file", "reasoning-file"]), mediaType: "image/png", url: url(), providerMetadata }),
      () => ({ type: "custom", kind: "acme.note", providerMetadata }),
      () => ({ type: "data-note", id: this.#maybe("note"), data: this.#value(), transient: this.#maybe(true) }),
      () => ({ type: "message-metadata", messageMetadata: { [this.#pick(["a", "b"])]: this.#value() } }),
    ];
    if (this.#isNewest)
      single.push(() => ({ type: "steering-message", id: this.#id(), parts: [{ type: "text", text: this.#word() }] }));
    return this.#pick([
      () => this.#text("text"),
      () => this.#text("reasoning"),
      () => this.#tool(),
      () => this.#tool(),
      () => [this.#pick(single)()],
      () => [this.#pick(single)()],
    ])();
  }

  /** @param {string} kind @returns {Chunk[]} */
  #text(kind) {
    const id = this.#id();
    const chunk = (/** @type {string} */ step, fields = {}) => ({
      type: `${kind}-${step}`,
      id,
      providerMetadata: this.#providerMetadata(),
      ...fields,
    });
    return [
      chunk("start"),
      ...Array.from({ length: this.below(5) }, () => chunk("delta", { delta: this.#word() })),
      chunk("end"),
    ];
  }

  /** @returns {Chunk[]} */
  #tool() {
    const toolCallId = this.#id();
    const approvalId = `approval-${toolCallId}`;
    const input = { query: this.#value() };
    const details = () => ({
      toolCallId,
      providerMetadata: this.#providerMetadata(),
      toolMetadata: this.#maybe({ version: this.below(9) }),
    });
    const call = {
      toolName: "search",
      dynamic: this.#maybe(true),
      providerExecuted: this.#pick([undefined, true, false]),
      title: this.#maybe("Search"),
    };
    const json = JSON.stringify(input);
    const deltas = [json.slice(0, 4), json.slice(4, 12), json.slice(12)].map((inputTextDelta) => ({
      type: "tool-input-delta",
      toolCallId,
      inputTextDelta,
    }));
    const streamed = this.below(2) ? [{ type: "tool-input-start", ...call, ...details() }, ...deltas] : [];
    if (!this.below(6))
      return [...streamed, { type: "tool-input-error", ...call, ...details(), input, errorText: "bad input" }];

    const output = (isPreliminary = false) => ({
      type: "tool-output-available",
      ...details(),
      output: this.#value(),
      preliminary: isPreliminary || undefined,
    });
    const request = {
      type: "tool-approval-request",
      toolCallId,
      approvalId,
      reason: this.#maybe("costly"),
      signature: this.#maybe("signed"),
    };
    const response = (/** @type {boolean} */ approved) => ({
      type: "tool-approval-response",
      approvalId,
      approved,
      reason: this.#maybe("policy"),
    });
    const outcome = this.#pick([
      () => [],
      () => [output()],
      () => [output(true), output(true), output(true), output()],
      () => [output(true), { type: "tool-output-error", ...details(), errorText: "broken" }],
      () => [request],
      () => [request],
      () => [request, response(true), output()],
      () => [request, response(false), { type: "tool-output-denied", toolCallId }],
    ])();
    return [...streamed, { type: "tool-input-available", ...call, ...details(), input }, ...outcome];
  }

  #value() {
    const hidden = { name: "ann", passwordHash: "secret", toJSON: () => ({ name: "ann" }) };
    const word = this.#word();
    return word === LARGE
      ? word
      : this.#pick([word, null, 0.1, false, [word, { text: word, length: 1 }], new Date(0), hidden]);
  }

  #word() {
    if (!this.#owesLargeValue || this.below(3)) return this.#pick(WORDS);
    this.#owesLargeValue = false;
    return LARGE;
  }

  #providerMetadata() {
    return this.#maybe({ acme: { signature: this.below(100) } });
  }

  #id() {
    return `id-${this.#ids++}`;
  }

  /** @template T @param {T} value */
  #maybe(value) {
    return this.below(3) ? undefined : value;
  }

  /** @template T @param {T[]} values */
  #pick(values) {
    return values[this.below(values.length)];
  }
}
