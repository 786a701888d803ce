// A model that writes some moves of a scripted answer, and then waits until it is resumed or stopped.
import assert from "node:assert/strict";
import { once } from "node:events";
import { contentOf } from "./json-store.mjs";

export class PausingModel {
  /** @type {any[] | undefined} */
  prompt;
  #events = new EventTarget();
  called = once(this.#events, "call");
  /** @type {(ending: "finish" | "error") => void} */
  resume = () => assert.fail("the model has not been called");
  #moves;
  #pauseAt;
  #messageId;

  /** @param {import("./scripted-answer.mjs").Move[]} moves @param {number} pauseAt @param {string} [messageId] */
  constructor(moves, pauseAt, messageId) {
    this.#moves = moves;
    this.#pauseAt = pauseAt;
    this.#messageId = messageId;
  }

  /** @param {AbortSignal} signal @param {any[]} messages @returns {ReadableStream<any>} */
  generate(signal, messages) {
    this.prompt = contentOf(messages);
    this.#events.dispatchEvent(new Event("call"));
    /** @param {number} start @param {number} [end] */
    const chunksOf = (start, end) => this.#moves.slice(start, end).flatMap(({ chunks }) => chunks);
    return new ReadableStream({
      start: (stream) => {
        const write = (/** @type {object[]} */ ...chunks) => chunks.forEach((chunk) => stream.enqueue(chunk));
        write({ type: "start", messageId: this.#messageId }, ...chunksOf(0, this.#pauseAt + 1));
        this.resume = (ending) => {
          assert.equal(signal.reason, undefined);
          if (ending === "error") write({ type: "error", errorText: "overloaded" });
          else write(...chunksOf(this.#pauseAt + 1), { type: "finish", finishReason: "stop" });
          stream.close();
        };
      },
    });
  }
}
