// Cuts the stream of npm's `eventsource` after `session.ready`, posts tasks while it is away, and prints their ids as
// they arrive.
//
//     NODE_PATH=node_modules node cut_early.mjs URL NDJSON
import { createRequire } from "node:module";

/** @type {{EventSource: new (url: string, init: {fetch: typeof fetch}) => globalThis.EventSource}} */
const { EventSource } = createRequire(import.meta.url)("eventsource");
const [url, body] = process.argv.slice(2);
const firstConnection = new AbortController();
let missing = body.trim().split("\n").length;

const stream = new EventSource(url, {
  async fetch(input, init) {
    if (!firstConnection.signal.aborted) return fetch(input, { ...init, signal: firstConnection.signal });
    await fetch(url, { method: "POST", headers: { "content-type": "application/x-ndjson" }, body });
    return fetch(input, init);
  },
});
stream.addEventListener("session.ready", () => firstConnection.abort(new Error("cut")));
stream.addEventListener("task.submitted", (message) => {
  console.log(message.lastEventId);
  if (--missing === 0) process.exit(0);
});
setTimeout(() => process.exit(1), 30_000);
