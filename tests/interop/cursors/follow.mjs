// Follows the relay with npm's `eventsource`, as the manual's dashboard does with a browser's `EventSource`.
//
//     NODE_PATH=node_modules node follow.mjs URL
import { createRequire } from "node:module";

/** @type {{EventSource: typeof globalThis.EventSource}} */
const { EventSource } = createRequire(import.meta.url)("eventsource");
let cursor = "now";

function connect() {
  const stream = new EventSource(`${process.argv[2]}/stream?cursor=${cursor}`);
  stream.addEventListener("cursor", (message) => {
    cursor = message.lastEventId;
    if (JSON.parse(message.data).live) console.log("live");
  });
  stream.onmessage = (message) => {
    cursor = message.lastEventId || cursor;
    const event = JSON.parse(message.data);
    console.log(`${event.session} ${event.seq}`);
  };
  stream.addEventListener("gap", () => console.log("Some events are missing"));
  stream.onerror = () => {
    if (stream.readyState === EventSource.CLOSED) setTimeout(connect, 1000);
  };
}

connect();
