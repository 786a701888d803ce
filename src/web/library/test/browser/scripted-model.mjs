// A model with an OpenAI-compatible API, at the address that the guide uses. The last message decides what it answers.
import { once } from "node:events";
import http from "node:http";
import { json } from "node:stream/consumers";
import { sleep } from "../harness.mjs";

export const MODEL_ENV = { MODEL: "llama3.2", MODEL_URL: "http://127.0.0.1:11434/v1" };

/**
 * "Count" streams numbers until `finish` is called or the client disconnects. "Refund" calls that tool. "Fail" gets an
 * error. Any other message, including a tool's result, is repeated.
 */
export async function startModel() {
  const model = {
    /** The messages of each request, as "ROLE: TEXT". @type {string[][]} */
    prompts: [],
    /** The whole text of each count that `finish` has ended. @type {string[]} */
    finished: [],
    /** The number of counts whose client has disconnected. */
    stopped: 0,
    finish() {},
  };

  /** @param {http.ServerResponse} response @param {(delta: object) => void} send */
  async function count(response, send) {
    let [text, isFinished] = ["", false];
    model.finish = () => void (isFinished = true);
    for (let word = 0; !response.destroyed && !isFinished; word++, await sleep(50)) {
      send({ content: `${word} ` });
      text += `${word} `;
    }
    if (isFinished) model.finished.push(text);
    else model.stopped++;
  }

  const server = http.createServer(async (request, response) => {
    const { messages } = /** @type {{messages: {role: string, content?: string}[]}} */ (await json(request));
    model.prompts.push(messages.map(({ role, content }) => `${role}: ${content ?? ""}`));
    const text = messages.at(-1)?.content;
    if (text === "Fail")
      return response
        .writeHead(400, { "content-type": "application/json" })
        .end('{"error":{"message":"no such model"}}');

    response.writeHead(200, { "content-type": "text/event-stream" });
    const head = {
      id: `completion-${model.prompts.length}`,
      object: "chat.completion.chunk",
      created: 1,
      model: MODEL_ENV.MODEL,
    };
    /** @param {object} delta @param {string} [finish_reason] */
    const send = (delta, finish_reason) =>
      response.write(`data: ${JSON.stringify({ ...head, choices: [{ index: 0, delta, finish_reason }] })}\n\n`);
    const call = {
      index: 0,
      id: `call-${model.prompts.length}`,
      type: "function",
      function: { name: "refund", arguments: '{"order":"A7","euros":20}' },
    };
    if (text === "Count") await count(response, send);
    else send(text === "Refund" ? { tool_calls: [call] } : { content: `Got ${text}` });
    send({}, text === "Refund" ? "tool_calls" : "stop");
    response.end("data: [DONE]\n\n");
  });
  await once(server.listen(Number(new URL(MODEL_ENV.MODEL_URL).port), "127.0.0.1"), "listening");
  return model;
}
