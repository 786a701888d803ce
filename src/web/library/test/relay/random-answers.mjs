// Generates valid streams of the AI SDK's UI message chunks from a seed.
import { SeededRandom } from "./seeded-random.mjs";

/** @typedef {{type: string} & Record<string, any>} Chunk */

const WORDS = ["a ", "狐", "\n", '"\\', "😀", "\u2028", "\0", "<b>", "", "\ud83d", "\ude00"];
const LARGE = "large ".repeat(200_000);

/** Two such values fill one of the events into which a long answer is split. */
const BULKY = "bulky é ".repeat(5000);

export class RandomAnswers extends SeededRandom {
  #isNewest;
  #ids = 0;
  /** Whether one of the next words is `#large`. An answer may not use that word, or may be cut before it. */
  #owesLargeValue;
  #large = LARGE;
  /** The calls whose results a later step brings. @type {string[]} */
  #deferred = [];

  /** @param {number} seed @param {boolean} isNewest Whether the SDK has the chunks that version 7.1 has added. */
  constructor(seed, isNewest) {
    super(seed);
    this.#isNewest = isNewest;
    this.#owesLargeValue = seed % 10 === 0;
  }

  /**
   * Returns an answer's chunks, and whether it reaches its `finish`.
   * @param {Chunk[]} [results] The chunks with which it continues a message. Otherwise it may name its own message.
   * @param {boolean} [isLong] Whether it has many steps, which also change the parts of earlier ones.
   */
  answer(results, isLong = false) {
    // The SDK copies its message for each chunk. This size still makes one part need several events.
    if (isLong) this.#large = LARGE.slice(0, 150_000);
    const start = () => ({
      type: "start",
      messageId: results ? undefined : this.#maybe(this.#id()),
      messageMetadata: this.#maybe({ model: { name: this.#word() } }),
    });
    const opening = this.pick([
      () => [start()],
      () => [start()],
      () => [],
      () => [{ type: "data-status", data: 1 }, { type: "data-status", data: 2 }, start()],
    ])();
    const steps = isLong ? this.#longSteps() : Array.from({ length: 1 + this.below(3) }, () => this.#step());
    const finishReason = this.pick([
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

  /** @returns {Chunk[][]} */
  #longSteps() {
    return Array.from({ length: 4 + this.below(9) }, () => {
      const step = this.below(3) ? [{ type: "start-step" }, { type: "finish-step" }] : this.#step();
      const added = Array.from({ length: this.below(4) }, () => this.#agentPart()).flat();
      // An application also writes between the model's steps.
      const between = this.below(4) ? [] : [this.#progress()];
      return [...step.slice(0, -1), ...added, ...step.slice(-1), ...between];
    });
  }

  /** Returns what the steps of a long agent run have. @returns {Chunk[]} */
  #agentPart() {
    /** @param {string} toolCallId */
    const call = (toolCallId, fields = {}) => ({
      type: "tool-input-available",
      toolCallId,
      toolName: "search",
      input: { query: this.#word() },
      ...fields,
    });
    /** @param {string} toolCallId @param {unknown} output */
    const result = (toolCallId, output = this.#value()) => ({ type: "tool-output-available", toolCallId, output });
    const id = this.#id();
    return this.pick([
      () => [this.#progress()],
      () => [this.#progress()],
      () => [call(id), result(id)],
      () => [call(id), result(id, BULKY)],
      // Some models number the calls of each step from the start.
      () => [call("call-0"), result("call-0")],
      () => (this.#deferred.push(id), [call(id, { providerExecuted: true })]),
      () => this.#deferred.splice(0, 1).map((earlier) => result(earlier)),
      () => [call(id), { type: "tool-approval-request", toolCallId: id, approvalId: `approval-${id}` }],
      () => this.#text("text"),
      () => this.#text("text").toSpliced(1, 0, { type: "text-delta", id: `id-${this.#ids - 1}`, delta: BULKY }),
      () => [{ type: "message-metadata", messageMetadata: { steps: { [id]: true } } }],
    ])();
  }

  /** Returns one of a few data parts, which therefore replaces an earlier step's. @returns {Chunk} */
  #progress() {
    const data = this.below(8) ? this.#value() : BULKY;
    return { type: this.pick(["data-plan", "data-note"]), id: this.pick(["note", "plan"]), data };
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
    for (let left; (left = lists.filter((list) => list.length)).length;) chunks.push(...this.pick(left).splice(0, 1));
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
      () => ({ type: this.pick(["file", "reasoning-file"]), mediaType: "image/png", url: url(), providerMetadata }),
      () => ({ type: "custom", kind: "acme.note", providerMetadata }),
      () => ({ type: "data-note", id: this.#maybe("note"), data: this.#value(), transient: this.#maybe(true) }),
      () => ({ type: "message-metadata", messageMetadata: { [this.pick(["a", "b"])]: this.#value() } }),
    ];
    if (this.#isNewest)
      single.push(() => ({ type: "steering-message", id: this.#id(), parts: [{ type: "text", text: this.#word() }] }));
    return this.pick([
      () => this.#text("text"),
      () => this.#text("reasoning"),
      () => this.#tool(),
      () => this.#tool(),
      () => [this.pick(single)()],
      () => [this.pick(single)()],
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
      providerExecuted: this.pick([undefined, true, false]),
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
    const outcome = this.pick([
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
    return word === this.#large
      ? word
      : this.pick([word, null, 0.1, false, [word, { text: word, length: 1 }], new Date(0), hidden]);
  }

  #word() {
    if (!this.#owesLargeValue || this.below(3)) return this.pick(WORDS);
    this.#owesLargeValue = false;
    return this.#large;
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
}
