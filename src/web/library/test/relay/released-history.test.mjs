// Reads and continues the conversations of released versions, on a server whose database has no record of them.
//
// Version 0.10.0 and its package wrote the history, which tests/relay/stored_history/released_conversations.rs describes.
// Each conversations-VERSION.json has the `events` that a package published, and the `messages` that it then read. Those
// of 0.11.0 also have the `live` events of a turn whose server was killed, and the ids that its page marked as `cutOff`.
import assert from "node:assert/strict";
import fs from "node:fs";
import { after, test } from "node:test";
import { isDeepStrictEqual } from "node:util";
import { gunzipSync } from "node:zlib";
import { RelayClient } from "aep-relay-client";
import { ChatPublisher } from "aep-relay-client/publisher";
import { backend, open, streamOf, textChunks, textsOf } from "./application.mjs";
import { JsonStore, contentOf } from "./json-store.mjs";
import { GRANTS, jwt, newName, scratch, startRelay, until } from "../harness.mjs";

/** @typedef {{title: string, events: any[], live?: object[], messages: any[], cutOff?: string[]}} Sample */

const RELEASED = `${import.meta.dirname}/../../../../../tests/relay/stored_history/d6fb217`;
const directory = fs.mkdtempSync(`${scratch}/released-`);
fs.writeFileSync(`${directory}/history.db`, gunzipSync(fs.readFileSync(`${RELEASED}/history.db.gz`)));

const { url } = await startRelay({ args: ["--history", "--data-dir", directory, "--history-age", "36500d"] });
const publisher = new ChatPublisher({ ...backend, url, store: new JsonStore() });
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

const operator = jwt("operator", { ...GRANTS.backend, erase: true });
const headers = { authorization: `Bearer ${operator}`, "content-type": "application/x-ndjson" };

/** @param {unknown} value */
const plain = (value) => JSON.parse(JSON.stringify(value));
/** @param {string} version @returns {Sample[]} */
const samplesOf = (version) =>
  JSON.parse(fs.readFileSync(`${import.meta.dirname}/conversations-${version}.json`, "utf8"));

/** Publishes a sample as a new conversation, and returns a server for it whose database is empty. @param {Sample} sample */
async function load({ events, live = [] }, options = {}) {
  const id = newName();
  // After five minutes without events, a turn without an end has stalled.
  const time = new Date(Date.now() - 300_000).toISOString();
  const envelope = { aep: "0.1", source: "aep://assistant", agent: "assistant", time, capture: "full" };
  // A relay stores the command of a stop only if a turn receives it.
  const published = events.filter(({ type }) => type !== "control.cancel");
  for (const [session, list] of Object.entries({ [id]: published, [`${id}~live`]: live })) {
    const body = list.map((event) => JSON.stringify({ ...envelope, session, ...event })).join("\n");
    const response = body && (await globalThis.fetch(`${url}/events`, { method: "POST", headers, body }));
    if (response) assert.ok(response.ok, await response.text());
    await until("the events arrive", async () => (await client.history(session)).events.length === list.length);
  }

  const store = new JsonStore();
  const server = new ChatPublisher({ ...backend, url, store, ...options });
  const model = { prompt: /** @type {any[]} */ ([]), chunks: /** @type {object[]} */ (textChunks("ok")) };
  let saved = Promise.resolve();
  /** @type {typeof globalThis.fetch} */
  const fetch = async (_, init) => {
    const { run, refusal, done } = await server.answer(id, JSON.parse(String(init?.body)), (_, messages) => {
      model.prompt = plain(messages);
      return streamOf(model.chunks);
    });
    saved = done;
    return Response.json({ run, refusal });
  };
  /** Opens a page, and waits until it shows these messages. @param {any[]} messages */
  const openWith = async (messages) => {
    const tab = await open(id, { sendAutomaticallyWhen: undefined }, { silenceMs: 5000 }, { client, fetch });
    const isIdle = () => ["ready", "error"].includes(tab.chat.status) && tab.conversation.openTurn?.state !== "open";
    const shown = () => (tab.conversation.openTurn ? withoutLiveMarks : plain)(plain(tab.chat.messages));
    await until("the messages", () => isIdle() && isDeepStrictEqual(shown(), messages)).catch((timeout) => {
      assert.deepEqual(shown(), messages);
      throw timeout;
    });
    return tab;
  };
  const record = async () => (await saved, plain(store.load(id)?.messages ?? []));
  return { id, server, model, openWith, record };
}

/**
 * The server of a stalled turn may return. Its text is therefore still open, and its calls are marked so that only the
 * asking tab runs them.
 * @param {any[]} messages
 */
function withoutLiveMarks(messages) {
  for (const part of messages.at(-1)?.parts ?? []) {
    if (part.state === "streaming") part.state = "done";
    delete part.providerExecuted;
  }
  return messages;
}

/** @param {string} session */
async function expire(session) {
  const address = `${url}/history?${new URLSearchParams({ session })}`;
  assert.equal((await globalThis.fetch(address, { method: "DELETE", headers })).status, 200);
}

/** @param {Awaited<ReturnType<typeof open>>} tab */
const cutOffIn = ({ chat, transport }) => chat.messages.map(({ id }) => id).filter((id) => transport.isCutOff(id));
/** @param {Sample} sample */
const lacksStart = ({ title }) => title.includes("start is lost");

/** Reads a sample, sends a message, and reads the result from the database alone. @param {Sample} sample */
async function checkSample(sample) {
  const { messages, events } = sample;
  const isKilled = !events.at(-1).type.startsWith("run.");
  const { id, server, model, openWith, record } = await load(sample, { allowIncomplete: lacksStart(sample) });
  const tab = await openWith(messages);
  assert.deepEqual(plain(await server.messages(id, { allowIncomplete: lacksStart(sample) })), messages);
  if (sample.cutOff && !isKilled) assert.deepEqual(cutOffIn(tab), sample.cutOff);

  await tab.chat.sendMessage({ text: "next" });
  const saved = await record();
  assert.deepEqual(contentOf(saved.slice(0, -2)), messages);
  // No prompt begins with an answer whose user message is lost.
  assert.deepEqual(model.prompt, contentOf(saved.slice(lacksStart(sample) ? 1 : 0, -1)));
  assert.equal(textsOf(saved.slice(-2)), "next,ok");
  const cutOff = cutOffIn(await openWith(contentOf(saved)));
  if (sample.cutOff) assert.deepEqual(cutOff, isKilled ? [...sample.cutOff, messages.at(-1).id] : sample.cutOff);

  await expire(id);
  await server.restore(id);
  assert.deepEqual(cutOffIn(await openWith(contentOf(saved))), cutOff);
}

for (const version of ["0.10.0", "0.11.0"])
  test(`the conversations of ${version} are read alike, continued, saved and restored`, { concurrency: 4 }, (t) =>
    Promise.all(samplesOf(version).map((sample) => t.test(sample.title, () => checkSample(sample)))).then(),
  );

/** @param {string} words */
const sampleWith = (words) => /** @type {Sample} */ (samplesOf("0.11.0").find(({ title }) => title.includes(words)));

test("an approval that 0.11.0 has asked for can be given", async () => {
  const sample = sampleWith("awaits an approval");
  const { model, openWith, record } = await load(sample);
  const { chat, approve } = await openWith(sample.messages);
  model.chunks = [{ type: "tool-output-available", toolCallId: "c2", output: "paid" }, ...textChunks("done")];
  await approve();
  await chat.sendMessage();
  const saved = await record();
  assert.equal(textsOf(model.prompt), "refund,output-available,may I?,approval-responded");
  assert.equal(textsOf(saved), "refund,output-available,may I?,output-available,done");
  await openWith(contentOf(saved));
});

test("a message of 0.11.0 can be edited, and an answer regenerated", async () => {
  const sample = sampleWith("a failed regeneration");
  for (const [isEdit, prompt] of [
    [true, "a,A,edited"],
    [false, "a,A,b"],
  ]) {
    const { model, openWith, record } = await load(sample);
    const { chat } = await openWith(sample.messages);
    await (isEdit ? chat.sendMessage({ text: "edited", messageId: sample.messages[2].id }) : chat.regenerate());
    const saved = await record();
    assert.deepEqual([textsOf(model.prompt), textsOf(saved)], [prompt, `${prompt},ok`]);
    await openWith(contentOf(saved));
  }
});
