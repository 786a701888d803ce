// Checks approvals, tools and failures with the AI SDK's `Chat` in Node.js.
import assert from "node:assert/strict";
import { test } from "node:test";
import { Conversation, RelayChatTransport } from "aep-relay-client/answers";
import { ChatPublisher, Publisher } from "aep-relay-client/publisher";
import * as ai from "ai";
import {
  api,
  app,
  askToPay,
  backend,
  client,
  erase,
  messageOf,
  open,
  publisher,
  relays,
  sending,
  streamOf,
  textChunks,
  textsOf,
} from "./application.mjs";
import { newName, sleep, until } from "../harness.mjs";

/** @param {{messages: ai.UIMessage[]}} state */
const hasUnansweredResults = (state) =>
  state.messages.at(-1)?.parts.at(-1)?.type !== "text" && ai.lastAssistantMessageIsCompleteWithToolCalls(state);

test("a stopped tool is interrupted, and neither a retry nor a later message runs it again", async () => {
  const id = newName();
  const [a] = await askToPay(id);
  app.hangs = true;
  await a.approve();
  await until("the tool runs", () => app.payments);
  await a.transport.cancel();
  await a.shows("pay,output-error");
  await a.chat.sendMessage();
  const fresh = await open(id);
  await fresh.chat.sendMessage({ text: "next" });
  await a.shows("pay,output-error,ok,next,ok");
  assert.equal(app.payments, 1);
});

test("a message is answered while an approved tool runs, and after a late approval", async () => {
  const id = newName();
  const [a, b] = await askToPay(id);
  app.hangs = true;
  await a.approve();
  await until("the tool runs", () => app.payments && b.chat.status === "streaming");
  await b.chat.stop();
  await b.chat.sendMessage({ text: "next" });
  await a.shows("pay,output-error,next,ok");

  const [late] = await askToPay(`${id}-late`);
  await late.chat.sendMessage({ text: "next" });
  await late.approve();
  await late.chat.sendMessage({ text: "last" });
  await (await open(`${id}-late`)).shows("pay,approval-requested,next,ok,last,ok");
  assert.equal(app.payments, 1);
});

test("a tab that is behind cannot approve again, and catches up", async () => {
  const id = newName();
  const [a, offline] = await askToPay(id);
  const unsynced = await open(id);
  offline.pause();
  unsynced.unsync();
  await a.approve();
  await until("the turn ends", () => unsynced.conversation.turns[1]?.end);
  for (const tab of [offline, unsynced]) await Promise.all([tab.approve(), tab.isRefused()]);
  offline.resume();
  unsynced.transport.sync(unsynced.chat);
  for (const tab of [a, offline, unsynced]) await tab.shows("pay,output-available,ok");
  assert.equal(app.payments, 1);
});

test("of two tabs that approve together, one runs the tool and both show its result", async () => {
  const id = newName();
  const both = await askToPay(id);
  await Promise.all(both.map((tab) => tab.approve()));
  for (const tab of both) await tab.shows("pay,output-available,ok");
  assert.equal(app.payments, 1);
});

test("of the workers that continue one turn on several relays, exactly one finishes", async () => {
  const id = newName();
  const workers = [publisher, new ChatPublisher({ ...backend, url: relays.pages.url })];
  workers.push(
    new ChatPublisher({ ...backend, agent: "other" }),
    new ChatPublisher({ ...backend, agent: "other", url: relays.pages.url }),
  );
  const a = await open(id, { sendAutomaticallyWhen: undefined });
  for (let round = 0; round < 8; round++) {
    await a.chat.sendMessage({ text: "pay" });
    await until("the turn ends", () => a.conversation.turns[2 * round]?.end);
    const { id: last, parts } = /** @type {any} */ (a.chat.lastMessage);
    const responses = [
      { ...parts.at(-1), state: "approval-responded", approval: { ...parts.at(-1).approval, approved: true } },
    ];
    let runs = 0;
    const answers = await Promise.all(
      workers.map((worker) =>
        worker.answer(
          id,
          { action: { type: "continue", id: last, responses } },
          () => (runs++, streamOf(textChunks("ok"))),
        ),
      ),
    );
    await Promise.all(answers.map(({ done }) => done));
    const end = await until("the turn ends", () => a.conversation.turns[2 * round + 1]?.end);
    assert.deepEqual([runs, end.type, answers.flatMap(({ run }) => run ?? [])], [1, "run.finished", [end.run]]);
    await until("the chat is idle", () => a.chat.status === "ready");
  }
});

test("after an erasure an approval and a user message are refused, and nothing is stored again", async () => {
  const id = newName();
  const [a] = await askToPay(id);
  await erase(id);
  await Promise.all([a.approve(), a.isRefused()]);
  await a.shows("pay,approval-requested");
  assert.deepEqual([app.payments, (await client.history(id)).events], [0, []]);

  const b = await open(`${id}-text`);
  await b.chat.sendMessage({ text: "q" });
  await erase(`${id}-text`);
  await Promise.all([b.chat.sendMessage({ text: "next" }), b.isRefused()]);
  assert.deepEqual((await client.history(`${id}-text`)).events, []);
});

test("a continuation whose start is lost is shown, and reported", async () => {
  const id = newName();
  const turn = await new Publisher(backend).begin(id);
  turn.message({ role: "assistant", continues: "lost", keep: 2, text: "rest" });
  await turn.end();
  const tab = await open(id);
  await tab.shows("rest");
  assert.ok(tab.conversation.incomplete);
});

test("a page's tool runs once through a replay, and its result is sent", async () => {
  const id = newName();
  for (const isResultEarly of [true, false]) {
    const { readable, writable } = new TransformStream();
    const writer = writable.getWriter();
    app.generate = () => ((app.generate = () => streamOf(textChunks("ok"))), readable);
    let runs = 0;
    const { chat, transport, unsync, shows } = await open(`${id}-${isResultEarly}`, {
      onToolCall: () => void runs++,
      sendAutomaticallyWhen: hasUnansweredResults,
    });
    const addResult = () => chat.addToolOutput({ tool: "locate", toolCallId: "c", output: "here" });
    chat.sendMessage({ text: "q" });
    await writer.write({ type: "tool-input-available", toolCallId: "c", toolName: "locate", input: {} });
    await until("the tool runs", () => runs);
    if (isResultEarly) await addResult();
    unsync();
    await chat.stop();
    transport.sync(chat);
    await writer.write({ type: "data-note", data: "replayed" });
    await until("the replay", () => chat.lastMessage?.parts.length === 2);
    if (!isResultEarly) await addResult();
    await writer.close();
    await shows("q,output-available,ok");
    assert.equal(runs, 1);
  }
});

test("a failed user message is marked until it is sent again or replaced, and is stored once", async () => {
  const id = newName();
  const tab = await open(id);
  await tab.chat.sendMessage({ text: "one" });
  app.loses = "request";
  await tab.chat.sendMessage({ text: "two" });
  await (
    await publisher.answer(id, sending("other"), () => streamOf(textChunks("ok")))
  ).done;
  await tab.shows("one,ok,other,ok,two");
  assert.deepEqual(
    tab.chat.messages.map((message) => tab.transport.isUnsent(message.id)),
    [false, false, false, false, true],
  );
  app.loses = "";
  await tab.chat.sendMessage({ text: "two" });
  await tab.shows("one,ok,other,ok,two,ok");
  assert.equal(app.prompt, "one,ok,other,ok,two");

  app.loses = "request";
  await tab.chat.sendMessage({ text: "three" });
  app.loses = "";
  await tab.chat.regenerate();
  await (await open(id)).shows("one,ok,other,ok,two,ok,three,ok");
});

test("a user message whose response was lost is answered once, and its retry does not undo another tab's edit", async () => {
  const id = newName();
  const [behind, other] = [await open(id), await open(id)];
  behind.pause();
  app.loses = "response";
  await behind.chat.sendMessage({ text: "q" });
  app.loses = "";
  await until("the turn ends", () => other.conversation.turns[0]?.end).then(() => other.shows("q,ok"));
  await other.chat.sendMessage({ text: "edited", messageId: other.chat.messages[0].id });
  behind.chat.regenerate();
  await sleep(300);
  behind.resume();
  for (const tab of [behind, other]) await tab.shows("edited,ok");
  assert.equal(other.conversation.turns.length, 2);
});

test("an edit or a regeneration that fails changes nothing", async () => {
  const id = newName();
  const [tab, other] = [await open(id), await open(id)];
  for (const text of ["one", "two"]) await tab.chat.sendMessage({ text });
  await tab.shows("one,ok,two,ok");
  const [edited, regenerated] = tab.chat.messages.map((message) => ({ messageId: message.id }));
  app.loses = "request";
  await tab.chat.sendMessage({ text: "edited", ...edited });
  await tab.shows("one,ok,two,ok");
  await tab.chat.regenerate(regenerated);
  app.loses = "";
  await tab.chat.sendMessage({ text: "three" });
  await tab.shows("one,ok,two,ok,three,ok");
  app.generate = () => streamOf([...textChunks("half"), { type: "error", errorText: "failed" }]);
  await tab.chat.regenerate(regenerated);
  await until("the turn ends", () => other.conversation.turns[3]?.end);
  for (const each of [tab, other, await open(id)]) await each.shows("one,ok,two,ok,three,ok");
});

test("a regeneration hides the old answer while it runs, and replaces nothing if a user message stops it", async () => {
  const id = newName();
  const [a, b] = [await open(id), await open(id)];
  for (const text of ["one", "two"]) await a.chat.sendMessage({ text });
  app.generate = () => (
    (app.generate = undefined),
    new ReadableStream({ start: (stream) => textChunks("new").forEach((chunk) => stream.enqueue(chunk)) })
  );
  a.chat.regenerate({ messageId: a.chat.messages[1].id });
  await until("the other tab follows", () => textsOf(b.chat.messages) === "one,new");
  await b.chat.stop();
  await b.chat.sendMessage({ text: "three" });
  for (const tab of [a, b]) await tab.shows("one,ok,two,ok,three,ok");
  assert.equal(app.prompt, "one,ok,two,ok,three");
});

test("a tab that is behind can ask, but cannot remove a user message that it has not seen", async () => {
  const id = newName();
  const [a, behind] = [await open(id), await open(id)];
  await a.chat.sendMessage({ text: "one" });
  await behind.shows("one,ok");
  behind.pause();
  await a.chat.sendMessage({ text: "two" });
  await Promise.all([behind.chat.regenerate(), behind.isRefused()]);
  behind.chat.sendMessage({ text: "three" });
  await a.shows("one,ok,two,ok,three,ok");
  assert.equal(app.prompt, "one,ok,two,ok,three");
});

test("an approval that was not sent can be given again", async () => {
  const id = newName();
  const [a] = await askToPay(id);
  app.loses = "request";
  await a.approve();
  await until("the error", () => a.chat.error);
  await a.shows("pay,approval-requested");
  app.loses = "";
  await a.approve();
  await a.shows("pay,output-available,ok");
  assert.equal(app.payments, 1);
});

test("a page decides only whether a call is approved", async () => {
  const id = newName();
  const [a] = await askToPay(id);
  const { id: last, parts } = /** @type {any} */ (a.chat.lastMessage);
  const call = parts.at(-1);
  /** @type {any} */
  let seen;
  const post = (/** @type {any} */ response) =>
    publisher.answer(
      id,
      { action: { type: "continue", id: last, responses: [response] } },
      (_, messages) => ((seen = messages), streamOf([])),
    );
  assert.equal((await post({ ...call, state: "output-available", output: "paid" })).run, null);
  await (
    await post({
      ...call,
      input: { to: "other" },
      state: "approval-responded",
      approval: { ...call.approval, approved: true },
    })
  ).done;
  assert.deepEqual(seen.at(-1).parts.at(-1).input, {});
});

test("the next turn stores a silent worker's partial answer, until the worker stores its own", async () => {
  const id = newName();
  const turn = await new Publisher({ ...backend, heartbeatMs: 60_000 }).begin(id);
  turn.message({ role: "user", text: "q" });
  turn.stream().write("half");
  const tab = await open(id, {}, { silenceMs: 300 });
  await tab.shows("q,half");
  await tab.chat.sendMessage({ text: "next" });
  const fresh = await open(id);
  for (const each of [tab, fresh]) await each.shows("q,half,next,ok");
  assert.deepEqual([app.prompt, fresh.transport.isCutOff(fresh.chat.messages[1].id)], ["q,half,next", true]);
  turn.message({ role: "assistant", text: "half and more" });
  await turn.end();
  await fresh.shows("q,half and more,next,ok");
});

test("a regeneration replaces a silent worker's partial answer, and an emptied chat removes nothing", async () => {
  const id = newName();
  const turn = await new Publisher({ ...backend, heartbeatMs: 60_000 }).begin(id);
  turn.message({ role: "user", text: "q" });
  turn.stream().write("half");
  const tab = await open(id, {}, { silenceMs: 300 });
  await tab.shows("q,half");
  await tab.chat.regenerate();
  await turn.end();
  await sleep(200);
  await tab.shows("q,ok");
  tab.chat.messages = [];
  await tab.chat.sendMessage({ text: "next" });
  assert.match(String(tab.chat.error), /lost its messages/);
  await tab.shows("q,ok,next");
});

test("the model gets more than the page has loaded, or a window, or the request is refused", async () => {
  const id = newName();
  await publisher.seed(
    id,
    [..."abcdefghijkl"].map((text, index) => messageOf(text, index % 2 ? "assistant" : "user")),
  );
  const tab = await open(id, {}, { limit: 4 });
  await tab.chat.sendMessage({ text: "m" });
  assert.equal(app.prompt, [..."abcdefghijklm"].join());
  /** @type {unknown[]} */
  const seen = [];
  /** @type {Parameters<ChatPublisher["answer"]>[2]} */
  const generate = (_, messages, { hasOlder }) => (seen.push(textsOf(messages), hasOlder), streamOf(textChunks("ok")));
  const windowed = new ChatPublisher({ ...backend, window: 3 });
  await (
    await windowed.answer(id, sending("n"), generate)
  ).done;
  await (
    await windowed.answer(id, { action: { type: "regenerate", id: "e", latest: "n" } }, generate)
  ).done;
  assert.deepEqual(seen, ["m,ok,n", true, "c,d,e", true]);
  const tooLarge = await new ChatPublisher({ ...backend, window: 9, historyBytes: 100 }).answer(
    id,
    { action: { type: "regenerate", id: "a" } },
    generate,
  );
  assert.match(String(tooLarge.refusal), /too large/);
});

test("a chat's first messages are refused until the server has seeded them", async () => {
  const id = newName();
  const greeting = [messageOf("hello", "assistant")];
  const tab = await open(id, { messages: greeting });
  await Promise.all([tab.chat.sendMessage({ text: "q" }), tab.isRefused()]);
  await Promise.all([publisher.seed(id, greeting), publisher.seed(id, greeting)]);
  await tab.chat.regenerate();
  await tab.shows("hello,q,ok");
  assert.equal(app.prompt, "hello,q");
});

test("an approval is refused after a stalled turn that may have used it", async () => {
  const id = newName();
  await askToPay(id);
  const worker = new Publisher({ ...backend, heartbeatMs: 60_000 });
  const silent = await worker.begin(id);
  const tab = await open(id, {}, { silenceMs: 100 });
  await until("the stall", () => tab.conversation.turns[1]?.state === "stalled");
  await tab.shows("pay,approval-requested");
  await Promise.all([tab.approve(), tab.isRefused()]);
  await silent.end();
  assert.equal(app.payments, 0);
});

test("a page's tool result is sent if it arrives just after the replay of a finished turn", async () => {
  const id = newName();
  const { readable, writable } = new TransformStream();
  const writer = writable.getWriter();
  app.generate = () => ((app.generate = () => streamOf(textChunks("ok"))), readable);
  let runs = 0;
  const { chat, conversation, transport, unsync, shows } = await open(id, {
    onToolCall: () => void runs++,
    sendAutomaticallyWhen: hasUnansweredResults,
  });
  chat.sendMessage({ text: "q" });
  await writer.write({ type: "tool-input-available", toolCallId: "c", toolName: "locate", input: {} });
  await until("the tool runs", () => runs);
  unsync();
  await chat.stop();
  await writer.close();
  await until("the turn ends", () => conversation.turns[0].end && chat.status === "ready");
  transport.sync(chat);
  await new Promise((resolve) => setImmediate(resolve));
  await chat.addToolOutput({ tool: "locate", toolCallId: "c", output: "here" });
  await shows("q,output-available,ok");
  assert.equal(runs, 1);
});

test("a stopped answer is stored however long it takes to build", async () => {
  const id = newName();
  /** @returns {AsyncIterable<ai.UIMessage>} */
  async function* readUIMessageStream() {
    await sleep(5500);
    yield { id: "a", role: "assistant", parts: [{ type: "text", text: "slow" }] };
  }
  const { done } = await new ChatPublisher({ ...backend, readUIMessageStream }).answer(
    id,
    sending(),
    () => new ReadableStream(),
  );
  const tab = await open(id);
  await until("the turn begins", () => tab.conversation.openTurn);
  await Promise.all([tab.transport.cancel(), done]);
  await tab.shows("q,slow");
});

test("a failed answer has its error and is cut off, also after a reload", async () => {
  const id = newName();
  const tab = await open(id);
  await tab.chat.sendMessage({ text: "q" });
  app.generate = () => streamOf([...textChunks("half"), { type: "error", errorText: "failed" }]);
  await tab.chat.sendMessage({ text: "q" });
  await until("the turn ends", () => tab.conversation.turns[1]?.end);
  const { chat, transport } = await open(id);
  await until("the error", () => chat.error?.message === "failed");
  assert.deepEqual(
    chat.messages.map((message) => transport.isCutOff(message.id)),
    [false, false, false, true],
  );
});

test("a late reader gets a stream's consecutive deltas as one chunk", async () => {
  const id = newName();
  const { readable, writable } = new TransformStream();
  const writer = writable.getWriter();
  const { done } = await new ChatPublisher({ ...backend, joinMs: 0 }).answer(id, sending(), () => readable);
  for (const toolCallId of "ab") await writer.write({ type: "tool-input-start", toolCallId, toolName: "x" });
  for (const [toolCallId, inputTextDelta] of ["a1", "a2", "b3", "b4", "a5"])
    await writer.write({ type: "tool-input-delta", toolCallId, inputTextDelta });
  await writer.write({ type: "text-start", id: "a" });
  for (const delta of "678")
    await writer.write({ type: "text-delta", id: "a", delta, providerMetadata: delta === "7" ? { p: {} } : undefined });

  const conversation = await Conversation.open(client, id);
  await until("the deltas", () => conversation.openTurn?.text === "678");
  const stream = await new RelayChatTransport({ conversation, api }).reconnectToStream();
  await writer.close();
  const seen = [];
  for await (const { type, toolCallId = "", inputTextDelta, delta, providerMetadata } of /** @type {any} */ (stream))
    if (type.endsWith("-delta"))
      seen.push(`${toolCallId}${providerMetadata ? "metadata" : ""}${inputTextDelta ?? delta}`);
  assert.deepEqual(seen, ["a12", "b34", "a5", "67", "metadata8"]);
  await done;
});

test("a message is built from one delta for each stream, and lets timers run", async () => {
  const id = newName();
  const inputs = ["a", "b"].map((toolCallId) => ({ type: "tool-input-start", toolCallId, toolName: "x" }));
  const deltas = [...'"abc"'].flatMap((inputTextDelta) =>
    inputs.map(({ toolCallId }) => ({ type: "tool-input-delta", toolCallId, inputTextDelta })),
  );
  /** @type {string[]} */
  const seen = [];
  /** @param {{stream: ReadableStream<any>}} options */
  async function* readUIMessageStream({ stream }) {
    setTimeout(() => seen.push("timer"));
    for await (const { inputTextDelta, delta } of /** @type {any} */ (stream)) {
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 6);
      if (inputTextDelta ?? delta) seen.push(inputTextDelta ?? delta);
    }
    yield /** @type {ai.UIMessage} */ ({ id: "a", role: "assistant", parts: [] });
  }
  const chunks = [...inputs, ...deltas, ...textChunks("d"), ...textChunks("e")];
  await (
    await new ChatPublisher({ ...backend, readUIMessageStream }).answer(id, sending(), () => streamOf(chunks))
  ).done;
  assert.deepEqual(seen, ["timer", '"abc"', '"abc"', "d", "e"]);
});
