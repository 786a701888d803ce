// An agent that speaks the AI SDK's stream protocol. A test writes each of its answers chunk by chunk.
import { once } from "node:events";
import http from "node:http";
import { json } from "node:stream/consumers";
import { until } from "../harness.mjs";

/** One request to the agent, and its open response. */
export class AgentRequest {
  #response;

  /** @param {import("ai").UIMessage[]} messages @param {http.ServerResponse} response */
  constructor(messages, response) {
    /** Each text of the prompt, and the state of each tool call. */
    this.prompt = messages.flatMap(({ parts }) =>
      parts.flatMap((/** @type {any} */ { text, state }) => text ?? state ?? []),
    );
    this.#response = response;
  }

  /** Whether the chat's server has disconnected. */
  get isClosed() {
    return this.#response.destroyed;
  }

  /** @param {object[]} chunks */
  write(...chunks) {
    for (const chunk of chunks) this.#response.write(`data: ${JSON.stringify(chunk)}\n\n`);
    return this;
  }

  /** @param {string} delta */
  say(delta) {
    return this.write(
      { type: "text-start", id: "t" },
      { type: "text-delta", id: "t", delta },
      { type: "text-end", id: "t" },
    );
  }

  finish(finishReason = "stop") {
    this.write({ type: "finish", finishReason }).#response.end();
  }
}

export async function startAgent() {
  /** The requests that `next` has not returned yet. @type {AgentRequest[]} */
  const waiting = [];
  const server = http.createServer(async (request, response) => {
    const { messages } = /** @type {any} */ (await json(request));
    response.writeHead(200, { "content-type": "text/event-stream" }).flushHeaders();
    waiting.push(new AgentRequest(messages, response));
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const url = `http://127.0.0.1:${/** @type {import("node:net").AddressInfo} */ (server.address()).port}`;
  return { url, waiting, next: () => until("the agent is asked", () => waiting.shift()) };
}
