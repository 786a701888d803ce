// Checks that the package and the served scripts export the documented classes, and nothing else.
import assert from "node:assert/strict";
import fs from "node:fs";
import { test } from "node:test";
import { scratch, startRelay } from "../harness.mjs";

const CLIENT = ["RelayClient", "RelayError"];
const ANSWERS = ["ChatRequestError", "Conversation", "ConversationTurn", "RelayChatTransport"];

/** @param {string} module */
const exportsOf = async (module) => Object.keys(await import(module));

test("the package's entry points export only their classes", async () => {
  assert.deepEqual(await exportsOf("aep-relay-client"), CLIENT);
  assert.deepEqual(await exportsOf("aep-relay-client/answers"), ANSWERS);
  assert.deepEqual(await exportsOf("aep-relay-client/publisher"), ["ChatPublisher", "Publisher", "Turn"]);
});

test("the served scripts export the same classes", async () => {
  const { url } = await startRelay();
  fs.writeFileSync(`${scratch}/package.json`, JSON.stringify({ type: "module" }));
  for (const file of ["client.js", "answers.js"])
    fs.writeFileSync(`${scratch}/${file}`, await (await fetch(`${url}/${file}`)).text());
  assert.deepEqual(await exportsOf(`${scratch}/client.js`), CLIENT);
  assert.deepEqual(await exportsOf(`${scratch}/answers.js`), ANSWERS);
});
