// Makes one call of the npm client, and prints what its handlers receive as lines of JSON. It closes the client on
// SIGTERM, after which nothing may keep the process alive.
//
//     node driver.mjs builtin|ws-option|ws-global|none subscribe|watchQuestions|dismiss|requests|withoutWebSocket OPTIONS
import { RelayClient, RelayError } from "aep-relay-client";
import { WebSocket } from "ws";

const [webSocket, call, json = "{}"] = process.argv.slice(2);
if (webSocket !== "builtin") Reflect.deleteProperty(globalThis, "WebSocket");
if (webSocket === "ws-global") Object.assign(globalThis, { WebSocket });
const client = new RelayClient({
  url: process.env.RELAY_URL ?? "",
  token: process.env.RELAY_TOKEN,
  WebSocket: webSocket === "ws-option" ? WebSocket : undefined,
});
process.once("SIGTERM", () => client.close());

/** @param {unknown} value */
const print = (value) => console.log(JSON.stringify(value));

/** @param {import("aep-relay-client").QuestionStatus} status */
function onStatus({ state, reason, error }) {
  print({ state, reason, status: error instanceof RelayError ? error.status : undefined });
}

if (call === "subscribe") {
  client.subscribe({ ...JSON.parse(json), onStatus, onEvent: ({ session, seq }) => print({ event: `${session}:${seq}` }) });
} else if (call === "watchQuestions") {
  client.watchQuestions({
    ...JSON.parse(json),
    onStatus,
    onChange(list, { incomplete }) {
      const questions = list.map(({ event, reason }) => `${event.id} ${reason ?? "answerable"}`);
      print({ questions, incomplete, prompt: list[0]?.event.data?.prompt });
    },
  });
} else if (call === "dismiss") {
  await client.dismiss(JSON.parse(json)).then(() => print("dismissed"), (error) => print(error.status));
} else if (call === "requests") {
  const dismiss = () => client.dismiss({ session: "s", id: "q" });
  for (const request of [() => client.sessions(), () => client.history("s"), () => client.questions(), dismiss])
    print(await request().then(() => "done", ({ status, isForeign }) => ({ status, isForeign })));
} else {
  for (const start of [() => client.connect(), () => client.subscribe(), () => client.watchQuestions()]) {
    try {
      start();
    } catch (error) {
      print(String(error));
    }
  }
  print((await client.history("s")).events.length);
  print((await client.questions({ session: "s" })).questions.length);
}
