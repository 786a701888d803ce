// Checks what `RelayChatTransport` tells a chat and its user, and what may stop a turn.
import assert from "node:assert/strict";
import { test } from "node:test";
import { ChatRequestError, Conversation, RelayChatTransport } from "aep-relay-client/answers";
import { Publisher } from "aep-relay-client/publisher";
import * as newest from "ai";
import * as oldest from "ai-oldest";
import {
  api,
  app,
  askToPay,
  backend,
  client,
  endlessAnswer,
  open,
  publisher,
  sending,
  streamOf,
  textChunks,
  textsOf,
} from "./application.mjs";
import { createChat } from "./plain-chat.mjs";
import { newName, sleep, until } from "../harness.mjs";

const SDKS = { newest, oldest: /** @type {typeof newest} */ (/** @type {unknown} */ (oldest)) };
/** @returns {Promise<never>} */
const hang = () => new Promise(() => {});

/** @param {typeof newest} sdk @param {string} id @param {Partial<import("ai").ChatInit<import("ai").UIMessage>>} [options] */
async function connect(sdk, id, options) {
  const conversation = await Conversation.open(client, id);
  const transport = new RelayChatTransport({ conversation, api });
  return { conversation, transport, chat: createChat(sdk, { id, transport, ...options }) };
}

/** Returns the texts of a tab's answers that are cut off. @param {Awaited<ReturnType<typeof open>>} tab */
const cutOffIn = ({ chat, transport }) => textsOf(chat.messages.filter(({ id }) => transport.isCutOff(id)));

/** Begins a turn whose worker sends no heartbeat. @param {string} id */
const beginSilent = (id) => new Publisher({ ...backend, heartbeatMs: 3_600_000 }).begin(id);

for (const [version, sdk] of Object.entries(SDKS)) {
  test(`a chat that is busy with a slow tool is not polled, and catches up afterwards (${version} SDK)`, async () => {
    const id = newName();
    let finishTool = () => {};
    const onToolCall = () => new Promise((resolve) => (finishTool = () => resolve(undefined)));
    const { chat, conversation, transport } = await connect(sdk, id, { onToolCall });
    let statusReads = 0;
    transport.sync(new Proxy(chat, { get: (_, key) => (key === "status" && statusReads++, Reflect.get(chat, key)) }));
    app.generate = () => streamOf([{ type: "tool-input-available", toolCallId: "c", toolName: "locate", input: {} }]);
    chat.sendMessage({ text: "q" });
    await until("the turn ends", () => conversation.turns[0]?.state === "finished");
    await publisher.answer(id, sending("other"), () => streamOf(textChunks("ok")));
    await until("the other turn ends", () => conversation.turns[1]?.state === "finished");

    await until("the transport leaves the chat alone", async () => {
      const before = statusReads;
      await sleep(200);
      return statusReads === before;
    });
    assert.deepEqual([chat.status, textsOf(chat.messages)], ["streaming", "q,input-available"]);
    finishTool();
    await until("the other turn", () => textsOf(chat.messages) === "q,input-available,other,ok");
  });

  test(`stop, a second resume and dispose leave the turn running (${version} SDK)`, async () => {
    const id = newName();
    const { readable, writable } = new TransformStream();
    const writer = writable.getWriter();
    app.generate = () => readable;
    const { chat, transport } = await connect(sdk, id);
    transport.sync(chat);
    /** @param {string} delta @param {string} expected */
    const write = async (delta, expected) => {
      await writer.write({ type: "text-delta", id: "t", delta });
      await until(expected, () => textsOf(chat.messages) === expected);
    };

    chat.sendMessage({ text: "q" });
    await writer.write({ type: "text-start", id: "t" });
    await write("a", "q,a");
    await chat.stop();
    chat.resumeStream();
    await write("b", "q,ab");
    chat.resumeStream();
    await write("c", "q,abc");
    await chat.dispose();

    const other = await open(id);
    await writer.write({ type: "text-end", id: "t" });
    await writer.close();
    const end = await until("the turn ends", () => other.conversation.turns[0].end);
    assert.equal(end.type, "run.finished");
  });
}

test("the SDK's queue calls stop for an edit, which leaves the turn running if the edit fails", async () => {
  const id = newName();
  const { chat, conversation, transport } = await connect(newest, id, { experimental_queue: true });
  transport.sync(chat);
  app.generate = endlessAnswer;
  chat.sendMessage({ text: "q" });
  await until("the answer", () => textsOf(chat.messages) === "q,half");
  app.loses = "request";
  await chat.sendMessage({ text: "edited", messageId: chat.messages[0].id });
  assert.equal(conversation.openTurn?.state, "open");
  assert.equal((await transport.cancel())?.state, "accepted");
});

test("the timeout and the chat's signal end a request whose headers, body or fetch never return", async () => {
  const id = newName();
  const stalledBody = async () => new Response(new ReadableStream());
  for (const callbacks of [{ headers: hang }, { body: hang }, { fetch: hang }, { fetch: stalledBody }]) {
    const { chat, transport } = await open(id, {}, {}, { ...callbacks, timeoutMs: 50 });
    chat.sendMessage({ text: "q" });
    const error = await until("the timeout", () => chat.error);
    assert.ok(error instanceof ChatRequestError && error.isRetryable && transport.isUnsent(chat.messages[0].id));

    const patient = await open(id, {}, {}, { ...callbacks, timeoutMs: 3_600_000 });
    patient.chat.sendMessage({ text: "q" });
    await until("the request", () => patient.chat.status === "submitted");
    patient.chat.stop();
    await until("the request ends", () => patient.chat.status === "ready");
  }
});

test("a response that arrives after a later request's does not take over the chat", async () => {
  const id = newName();
  let release = () => {};
  const released = new Promise((resolve) => (release = () => resolve(undefined)));
  let requests = 0;
  /** @type {typeof fetch} */
  const delayFirst = async (url, init) => (await Promise.all([fetch(url, init), requests++ || released]))[0];
  const { chat, conversation, transport, shows } = await open(id, {}, {}, { fetch: delayFirst });
  const first = chat.sendMessage({ text: "one" });
  await until("the first turn ends", () => conversation.turns[0]?.end);
  app.generate = endlessAnswer;
  chat.sendMessage({ text: "two" });
  await until("the second answer", () => textsOf(chat.messages) === "one,ok,two,half");
  release();
  await first;
  assert.equal((await transport.cancel())?.state, "accepted");
  await shows("one,ok,two,half");
});

test("an edit or a regeneration cannot remove a message or an edit that the page has received but not shown", async () => {
  for (const isEdit of [false, true]) {
    const id = newName();
    const [a, behind] = [await open(id), await open(id)];
    for (const text of ["one", "two"]) await a.chat.sendMessage({ text });
    await until("the turn ends", () => behind.conversation.turns[1]?.end).then(() => behind.shows("one,ok,two,ok"));
    behind.unsync();
    await a.chat.sendMessage({ text: "new", messageId: isEdit ? a.chat.messages[2].id : undefined });
    await until("the page has received it", () => behind.conversation.turns[2]?.end);

    const messageId = behind.chat.messages[0].id;
    await Promise.all([behind.chat.sendMessage({ text: "edited", messageId }), behind.isRefused()]);
    behind.transport.sync(behind.chat);
    await behind.shows(isEdit ? "one,ok,new,ok" : "one,ok,two,ok,new,ok");
    await behind.chat.sendMessage({ text: "edited", messageId });
    await a.shows("edited,ok");
  }
});

test("an answer that ends at the token limit is cut off in every tab, and has no error", async () => {
  const id = newName();
  const asking = await open(id);
  app.generate = () => streamOf([...textChunks("long"), { type: "finish", finishReason: "length" }]);
  await asking.chat.sendMessage({ text: "q" });
  for (const tab of [asking, await open(id)]) {
    await until("the mark", () => cutOffIn(tab) === "long");
    assert.equal(tab.chat.error, undefined);
  }
});

test("a stalled answer is cut off until its worker returns", async () => {
  const id = newName();
  const turn = await beginSilent(id);
  turn.message({ role: "user", text: "q" });
  const stream = turn.stream();
  stream.write("half");
  const tab = await open(id, {}, { silenceMs: 300 });
  await until("the mark", () => cutOffIn(tab) === "half");
  turn.message({ role: "assistant", text: "whole" });
  await turn.end();
  await tab.shows("q,whole");
  await until("the error goes", () => !tab.chat.error);
  assert.equal(cutOffIn(tab), "");
});

test("a stalled answer returns when the request that would have replaced it fails", async () => {
  const id = newName();
  const turn = await beginSilent(id);
  turn.message({ role: "user", text: "q" });
  turn.stream().write("half");
  const tab = await open(id, {}, { silenceMs: 300 });
  await until("the stall", () => tab.chat.error && cutOffIn(tab) === "half");
  app.loses = "request";
  await tab.chat.regenerate();
  await tab.shows("q,half");
  assert.ok(tab.chat.error instanceof ChatRequestError && cutOffIn(tab) === "half");
  await turn.end();
});

test("a live event after a stall removes the mark of stored steps, and hides a regenerated answer again", async () => {
  const id = newName();
  const turn = await beginSilent(id);
  turn.message({ role: "user", id: "q", text: "q" });
  turn.message({ role: "assistant", id: "a", text: "step", partial: true });
  const { chat, conversation, transport } = await open(id, {}, { silenceMs: 300 });
  /** Makes a turn's worker return, and reads the tab before the next stall. @param {typeof turn} silent @param {() => unknown} read */
  const readAtReturn = (silent, read) =>
    new Promise((resolve) => {
      conversation.onChange(() => conversation.openTurn?.state === "open" && resolve(read()));
      silent.publish("x.acme.chat.note", {}, { live: true });
    });
  await until("the mark", () => chat.error && transport.isCutOff("a"));
  assert.equal(await readAtReturn(turn, () => transport.isCutOff("a")), false);
  await turn.end();
  await until("the turn ends", () => conversation.turns[0].end && chat.status === "ready");

  const again = await beginSilent(id);
  again.publish("x.aisdk.ui.regeneration", { follows: "q" });
  const hasStalledAgain = () => conversation.turns[1]?.events.length === 2 && conversation.turns[1].state === "stalled";
  await until("the stall", () => hasStalledAgain() && textsOf(chat.messages) === "q,step");
  assert.equal(await readAtReturn(again, () => textsOf(chat.messages)), "q");
  await again.end();
});

test("a stopped answer is cut off although its turn has no end", async () => {
  const id = newName();
  const turn = await beginSilent(id);
  turn.message({ role: "user", text: "q" });
  turn.message({ role: "assistant", text: "half", cut_off: true });
  const tab = await open(id, {}, { silenceMs: 300 });
  await until("the mark", () => tab.conversation.openTurn?.state === "stalled" && cutOffIn(tab) === "half");
  await turn.end();
});

test("a whole answer is not cut off when its regeneration stalls", async () => {
  const id = newName();
  const { chat } = await open(id);
  await chat.sendMessage({ text: "q" });
  const turn = await beginSilent(id);
  turn.publish("x.aisdk.ui.regeneration", { follows: chat.messages[0].id });
  turn.stream().write("half");
  const tab = await open(id, {}, { silenceMs: 300 });
  await until("the stall", () => tab.chat.error && textsOf(tab.chat.messages) === "q,ok");
  assert.equal(cutOffIn(tab), "");
  await turn.end();
});

test("a stalled regeneration that has run a tool stays on the page, as it does in the next prompt", async () => {
  const id = newName();
  const { chat } = await open(id);
  await chat.sendMessage({ text: "q" });
  const turn = await beginSilent(id);
  turn.publish("x.aisdk.ui.regeneration", { follows: chat.messages[0].id });
  const chunks = [
    { type: "start", messageId: "again" },
    { type: "tool-input-available", toolCallId: "c", toolName: "pay", input: {} },
    { type: "tool-output-available", toolCallId: "c", output: "paid" },
  ];
  for (const chunk of chunks) turn.publish("x.aisdk.ui.chunk", { chunk }, { live: true });
  turn.stream().write("half");
  const tab = await open(id, {}, { silenceMs: 300 });
  await until("the mark", () => tab.chat.error && cutOffIn(tab) === "output-available,half");
  await tab.shows("q,output-available,half");
  await tab.chat.sendMessage({ text: "next" });
  assert.equal(app.prompt, "q,output-available,half,next");
  await tab.shows("q,output-available,half,next,ok");
  await turn.end();
});

test("a message that stops a regeneration follows the earlier messages while it is answered", async () => {
  const id = newName();
  const [a, b] = [await open(id), await open(id)];
  for (const text of ["one", "two"]) await a.chat.sendMessage({ text });
  app.generate = endlessAnswer;
  a.chat.regenerate({ messageId: a.chat.messages[1].id });
  await until("the other tab follows", () => textsOf(b.chat.messages) === "one,half");
  await b.chat.stop();
  b.chat.sendMessage({ text: "three" });
  await until("the earlier messages", () => textsOf(b.chat.messages) === "one,ok,two,ok,three,half");
  await b.transport.cancel();
});

test("answering again keeps a tool that has run, in the asking tab, a second one and a reloaded one", async () => {
  const id = newName();
  const [a, b] = await askToPay(id);
  const { toolCallId } = /** @type {any} */ (a.chat.messages[1].parts.at(-1));
  const result = { type: "tool-output-available", toolCallId, output: "paid" };
  app.generate = () => streamOf([result, ...textChunks("lost"), { type: "error", errorText: "failed" }]);
  await a.approve();
  await until("the mark", () => cutOffIn(a) === "output-available,lost");

  const { readable, writable } = new TransformStream();
  const writer = writable.getWriter();
  app.generate = () => readable;
  a.chat.regenerate();
  for (const chunk of textChunks("new")) await writer.write(chunk);
  const tabs = [a, b, await open(id)];
  for (const { chat } of tabs) await until("the new text", () => textsOf(chat.messages) === "pay,output-available,new");
  assert.equal(app.prompt, "pay,output-available");
  await writer.close();
  for (const tab of tabs) {
    await until("the turn ends", () => tab.conversation.turns[2].end).then(() => tab.shows("pay,output-available,new"));
    assert.deepEqual([tab.chat.messages.length, tab.chat.error, cutOffIn(tab)], [2, undefined, ""]);
  }
});

test("the errors that the transport creates have no advice for developers", async () => {
  const id = newName();
  const html = () => new Response("<!DOCTYPE html><pre>Error: at /srv/app.js:1</pre>", { status: 502 });
  const responses = [html, () => Response.json({}), () => Response.json({ run: "unknown" })];
  const errors = [];
  for (const respond of responses) {
    const { chat } = await open(id, {}, { silenceMs: 100 }, { fetch: async () => respond() });
    await chat.sendMessage({ text: "q" });
    errors.push(chat.error);
  }
  const greeted = await open(id, { messages: [{ id: "hello", role: "assistant", parts: [] }] });
  await greeted.chat.sendMessage({ text: "q" });
  const empty = await open(id);
  await empty.chat.sendMessage();

  for (const error of [...errors, greeted.chat.error, empty.chat.error]) {
    assert.match(String(error?.message), /^[A-Z][\w ,.']+\.$/);
    assert.doesNotMatch(String(error?.message), /seed|handler|JSON|HTTP|relay|worker|turn\b/);
  }
});
