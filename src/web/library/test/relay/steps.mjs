// The chunks of answers with several steps, and a server that can die in the middle of one.
import { ChatPublisher } from "aep-relay-client/publisher";
import { backend, textChunks } from "./application.mjs";
import { startProxy } from "../harness.mjs";

/** @param {object[]} chunks */
export const stepOf = (...chunks) => [{ type: "start-step" }, ...chunks, { type: "finish-step" }];
/** @param {string} text */
export const saying = (text) => stepOf(...textChunks(text));
/** @param {string} toolCallId @param {unknown} output */
export const calling = (toolCallId, output) => [
  { type: "tool-input-available", toolCallId, toolName: "find", input: {} },
  { type: "tool-output-available", toolCallId, output },
];
/** Returns a stream that has these chunks, and does not end. @param {object[]} chunks */
export const hanging = (chunks) =>
  new ReadableStream({ start: (stream) => chunks.forEach((chunk) => stream.enqueue(chunk)) });

/** Returns a server that can neither reach the relay nor save after `die`. @param {import("aep-relay-client/publisher").Store | null} store */
export async function startMortalServer(store) {
  const proxy = await startProxy(backend.url);
  /** @type {typeof store} */
  const mortal = store && { load: store.load, save: (...args) => !proxy.isDown && store.save(...args) };
  const die = () => {
    proxy.isDown = true;
    proxy.cut();
  };
  return { server: new ChatPublisher({ ...backend, url: proxy.url, store: mortal }), die };
}
