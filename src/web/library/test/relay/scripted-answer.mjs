// Generates an answer together with what a user must see after each of its moves. It uses neither the SDK nor the library.

/**
 * @typedef {import("./random-answers.mjs").Chunk} Chunk
 * @typedef {Record<string, string>} Parts A short text for each visible part, in order, under a key that names the part.
 * @typedef {{chunks: Chunk[], parts: Parts}} Move Some chunks, and the answer's parts after them.
 */

/** Two results of this size need more than one event. */
const LARGE_OUTPUT = "x".repeat(40_000);

/**
 * Returns the short text of a `UIMessage`'s part. Only a prompt tells a decision that has yet to be carried out from one
 * that was interrupted, because a page shows it until the turn is known to be over.
 * @param {any} part @param {boolean} isPrompt @returns {string[]}
 */
export function describePart({ type, text, data, toolCallId, state, approval, output }, isPrompt) {
  if (type === "step-start") return [];
  if (type === "text") return [text];
  if (type === "data-plan") return [`plan ${data}`];
  if (state === "output-available") return [`${toolCallId} gave ${output.length}`];
  if (state === "approval-requested") return [`${toolCallId} asks`];
  if (state === "approval-responded" && isPrompt) return [`${toolCallId} ${approval.approved ? "may" : "may not"} run`];
  return [`${toolCallId} ${approval?.approved === false ? "denied" : "has no result"}`];
}

export class ScriptedAnswer {
  /** The first move has no chunks. @type {Move[]} */
  moves;
  /** The call whose approval the whole answer asks for. @type {string | undefined} */
  asked;
  #random;

  /**
   * @param {import("./seeded-random.mjs").SeededRandom} random @param {string} label Begins each text and id.
   * @param {Parts} parts Those of the message that the answer continues.
   * @param {{call: string, approved: boolean}} [decision]
   */
  constructor(random, label, parts, decision) {
    this.#random = random;
    this.moves = [{ chunks: [], parts }];
    if (decision?.approved) this.#addResult(decision.call, "paid");
    else if (decision) this.#add({}, { type: "tool-output-denied", toolCallId: decision.call });

    const toolSteps = random.pick([0, 0, 1, 2, 4]);
    for (let step = 0; step < toolSteps; step++)
      this.#addStep(`${label}.${step}`, (id) => {
        this.#add({ [`#${id}`]: `${id} has no result` }, callOf(id));
        this.#addResult(id, random.below(5) ? "found" : LARGE_OUTPUT);
      });
    this.#addStep(label, (id) => {
      if (random.below(3)) return this.#addText(id);
      this.asked = id;
      const request = { type: "tool-approval-request", toolCallId: id, approvalId: id };
      this.#add({ [`#${id}`]: `${id} asks` }, callOf(id), request);
    });
  }

  /** @param {string} id @param {(id: string) => void} addContent */
  #addStep(id, addContent) {
    const first = this.moves.length;
    if (!this.#random.below(3)) this.#add({ plan: `plan ${id}` }, { type: "data-plan", id: "plan", data: id });
    if (!this.#random.below(4)) this.#addText(`${id}-note`);
    addContent(id);
    this.moves[first].chunks.unshift({ type: "start-step" });
    this.#add({}, { type: "finish-step" });
  }

  /** @param {string} id */
  #addText(id) {
    this.#add({ [id]: id }, { type: "text-start", id }, { type: "text-delta", id, delta: id });
    this.#add({ [id]: `${id}!` }, { type: "text-delta", id, delta: "!" }, { type: "text-end", id });
  }

  /** @param {string} toolCallId @param {string} output */
  #addResult(toolCallId, output) {
    const result = { type: "tool-output-available", toolCallId, output };
    this.#add({ [`#${toolCallId}`]: `${toolCallId} gave ${output.length}` }, result);
  }

  /** @param {Parts} changes @param {Chunk[]} chunks */
  #add(changes, ...chunks) {
    this.moves.push({ chunks, parts: { ...this.moves[this.moves.length - 1].parts, ...changes } });
  }
}

/** @param {string} toolCallId */
function callOf(toolCallId) {
  return { type: "tool-input-available", toolCallId, toolName: "act", input: {} };
}
