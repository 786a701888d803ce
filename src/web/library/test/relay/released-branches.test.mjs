// Reads and continues conversations that version 0.11.0 and its package wrote, and then moved to another cell.
// tests/relay/stored_history/released_cells.rs describes the cells.
//
// `acme/ann/branches` has two regenerations and two edits, of which one each replaced later turns. It also has an approved
// tool call and a stop. Its last edit was made after the move. `acme/ann/waiting` awaits an approval, and
// `acme/bob/greeted` begins with a seeded greeting.
import assert from "node:assert/strict";
import fs from "node:fs";
import { after, test } from "node:test";
import { gunzipSync } from "node:zlib";
import { RelayClient } from "aep-relay-client";
import { ChatPublisher } from "aep-relay-client/publisher";
import { backend, open, streamOf, textChunks, textsOf } from "./application.mjs";
import { JsonStore, contentOf } from "./json-store.mjs";
import { GRANTS, jwt, scratch, startRelay } from "../harness.mjs";

const RELEASED = `${import.meta.dirname}/../../../../../tests/relay/stored_history/aaa4ce01`;
/** What that package showed for each conversation. @type {Record<string, {messages: any[], cutOff: string[]}>} */
const SHOWN = JSON.parse(fs.readFileSync(`${RELEASED}/messages.json`, "utf8"));

const directory = fs.mkdtempSync(`${scratch}/released-`);
fs.writeFileSync(`${directory}/history.db`, gunzipSync(fs.readFileSync(`${RELEASED}/east/history.db.gz`)));
const cell = ["--cell", "east", "--cell-map", `${RELEASED}/cells.map`];
const { url } = await startRelay({ args: [...cell, "--history", "--data-dir", directory, "--history-age", "36500d"] });
const client = new RelayClient({ url, token: jwt("page", GRANTS.page) });
after(() => client.close());

/** Opens a page whose server has this store, and whose model answers with these chunks. @param {string} id @param {JsonStore} store @param {object[]} chunks */
async function openWithServer(id, store, chunks = textChunks("ok")) {
  const publisher = new ChatPublisher({ ...backend, url, store });
  const turn = { prompt: /** @type {any[]} */ ([]), done: Promise.resolve() };
  /** @type {typeof globalThis.fetch} */
  const fetch = async (_, init) => {
    const { run, refusal, done } = await publisher.answer(id, JSON.parse(String(init?.body)), (_, messages) => {
      turn.prompt = contentOf(messages);
      return streamOf(chunks);
    });
    turn.done = done;
    return Response.json({ run, refusal });
  };
  await publisher.restore(id);
  return { ...(await open(id, { sendAutomaticallyWhen: undefined }, {}, { client, fetch })), turn };
}

for (const [id, { messages, cutOff }] of Object.entries(SHOWN))
  test(`${id} has the released messages in the page and in a new record`, async () => {
    const store = new JsonStore();
    const { chat, transport } = await openWithServer(id, store);
    assert.deepEqual(contentOf(chat.messages), messages);
    assert.deepEqual(contentOf(store.load(id).messages), messages);
    const ids = chat.messages.map((message) => message.id);
    assert.deepEqual(
      ids.filter((message) => transport.isCutOff(message)),
      cutOff,
    );
  });

test("an application's record that lacks the last two turns gets them, and the chat continues", async () => {
  const id = "acme/ann/branches";
  const { messages } = SHOWN[id];
  const store = new JsonStore();
  store.save(id, /** @type {any} */ ({ version: 1, messages: messages.slice(0, -4) }));
  const { chat, shows, turn } = await openWithServer(id, store);

  await chat.sendMessage({ text: "next" });
  await turn.done;
  await shows(`${textsOf(messages)},next,ok`);
  assert.deepEqual(turn.prompt.slice(0, -1), messages);
  assert.equal(textsOf(store.load(id).messages), `${textsOf(messages)},next,ok`);
});

test("an approval that was requested before the move can be given", async () => {
  const result = { type: "tool-output-available", toolCallId: "c2", output: "paid" };
  const { chat, approve, shows, turn } = await openWithServer("acme/ann/waiting", new JsonStore(), [result]);

  await approve();
  await chat.sendMessage();
  await turn.done;
  assert.equal(textsOf(turn.prompt), "pay,approval-responded");
  await shows("pay,output-available");
});
