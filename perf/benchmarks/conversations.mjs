// Streams one answer in each of many conversations, with the npm package's publisher and reader. conversations.py runs it.
//
// Usage: AEP_TOKEN=TOKEN node conversations.mjs URL CONVERSATIONS DELTAS DELTAS_PER_SECOND [JOIN_MS]
//
// The script prints a line when all viewers are live, and begins at the first line of its input. Once every viewer has
// its answer, it prints the number of `stream.delta` events. The viewers stay until the input ends.
import assert from "node:assert/strict";
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { Conversation } from "../../src/web/library/answers/conversation.js";
import { Publisher } from "../../src/web/library/answers/publisher.js";
import { RelayClient } from "../../src/web/library/client/relay-client.js";

/** About one token of English. */
const DELTA = "the ";
const USER_MESSAGE = "q".repeat(100);
/** The answers begin evenly within this many milliseconds, so that their deltas do not arrive together. */
const SPREAD_MS = 1000;
const TIMEOUT_MS = 30_000;

const [url, ...numbers] = process.argv.slice(2);
const [conversations, deltas, deltasPerSecond, joinMs] = numbers.map(Number);
const token = process.env.AEP_TOKEN;
const publisher = new Publisher({ url, token, joinMs });

/** @param {Conversation} viewer @param {() => unknown} condition @returns {Promise<void>} */
function until(viewer, condition) {
  return new Promise((resolve, reject) => {
    const timer = setTimeout(() => reject(new Error(`the viewer of ${viewer.name} has timed out`)), TIMEOUT_MS);
    const check = () => {
      if (!condition()) return;
      clearTimeout(timer);
      unlisten();
      resolve();
    };
    const unlisten = viewer.onChange(check);
    check();
  });
}

async function openViewer() {
  const viewer = await Conversation.open(new RelayClient({ url, token }), `acme/${crypto.randomUUID()}`);
  await until(viewer, () => viewer.status.state === "live");
  return viewer;
}

/** Publishes a turn, checks what its viewer has received, and returns the number of deltas' events. @param {Conversation} viewer @param {number} index */
async function answer(viewer, index) {
  await sleep((SPREAD_MS * index) / conversations);
  const turn = await publisher.begin(viewer.name);
  turn.message({ role: "user", text: USER_MESSAGE });
  const stream = turn.stream();
  const began = performance.now();
  for (let count = 1; count <= deltas; count++) {
    stream.write(DELTA);
    await sleep(Math.max(0, began + (1000 * count) / deltasPerSecond - performance.now()));
  }
  stream.end();
  const text = DELTA.repeat(deltas);
  turn.message({ role: "assistant", text });
  await turn.end();

  await until(viewer, () => viewer.turn(turn.run)?.state === "finished");
  const received = viewer.turns[0].live.filter(({ type }) => type === "stream.delta");
  assert.equal(received.map(({ data }) => data?.text).join(""), text);
  assert.equal(viewer.messages.at(-1)?.text, text);
  return received.length;
}

const viewers = await Promise.all(Array.from({ length: conversations }, openViewer));
console.log("live");
await once(process.stdin, "data");
const counts = await Promise.all(viewers.map(answer));
console.log(counts.reduce((sum, count) => sum + count));
await once(process.stdin.resume(), "end");
viewers.forEach((viewer) => viewer.close());
