// Opens a history that version 0.10.0 and its package wrote. tests/relay/stored_history/released_conversations.rs
// describes it.
import assert from "node:assert/strict";
import fs from "node:fs";
import { after, test } from "node:test";
import { gunzipSync } from "node:zlib";
import { RelayClient } from "aep-relay-client";
import { ChatPublisher } from "aep-relay-client/publisher";
import { backend, open, streamOf, textChunks, textsOf } from "./application.mjs";
import { GRANTS, jwt, scratch, startRelay } from "../harness.mjs";

const RELEASED = `${import.meta.dirname}/../../../../../tests/relay/stored_history/d6fb217`;
const directory = fs.mkdtempSync(`${scratch}/released-`);
fs.writeFileSync(`${directory}/history.db`, gunzipSync(fs.readFileSync(`${RELEASED}/history.db.gz`)));

const { url } = await startRelay({ args: ["--history", "--data-dir", directory, "--history-age", "36500d"] });
const publisher = new ChatPublisher({ ...backend, url });
const client = new RelayClient({ url, token: jwt("page", GRANTS.page) });
after(() => client.close());

/** Handles a page's request. The model answers with its prompt in brackets. @type {typeof globalThis.fetch} */
const fetch = async (_, init) => {
  const body = JSON.parse(String(init?.body));
  const { run, refusal } = await publisher.answer(body.id, body, (_, messages) =>
    streamOf(textChunks(`[${textsOf(messages)}]`)),
  );
  return Response.json({ run, refusal });
};

test("a released conversation has the same messages for the page, the server and the model", async () => {
  const id = "acme/ann/whole";
  const messages = JSON.parse(fs.readFileSync(`${RELEASED}/messages.json`, "utf8"));
  const { chat, transport, shows } = await open(id, {}, {}, { client, fetch });
  for (const read of [chat.messages, await publisher.messages(id)])
    assert.deepEqual(JSON.parse(JSON.stringify(read)), messages);
  assert.equal(textsOf(chat.messages.filter((message) => transport.isCutOff(message.id))), "half,begun");

  await chat.sendMessage({ text: "next" });
  await shows(`${textsOf(messages)},next,[${textsOf(messages)},next]`);
});

test("the next turn stores the partial answer of a released server that was killed", async () => {
  const id = "acme/ann/dead";
  const { chat, shows } = await open(id, {}, { silenceMs: 100 }, { client, fetch });
  const earlier = "hello,answer 8 é😀,hang,half";
  await shows(earlier);

  await chat.sendMessage({ text: "next" });
  const continued = `${earlier},next,[${earlier},next]`;
  await shows(continued);
  const reloaded = await open(id, {}, {}, { client, fetch });
  await reloaded.shows(continued);
  assert.ok(reloaded.transport.isCutOff(reloaded.chat.messages[3].id));
});
