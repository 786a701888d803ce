// Checks what a regeneration or an edit keeps, and when it is refused.
import assert from "node:assert/strict";
import { test } from "node:test";
import { ChatPublisher, Publisher } from "aep-relay-client/publisher";
import { app, askToPay, backend, newStore, open, publisher, sending, streamOf, textsOf } from "./application.mjs";
import { calling, hanging, saying, startMortalServer, stepOf } from "./steps.mjs";
import { newName, until } from "../harness.mjs";

const ERROR = { type: "error", errorText: "failed" };
const AGAIN = { action: { type: /** @type {const} */ ("regenerate"), id: "q", latest: "q" } };
/** @param {string} text @returns {import("aep-relay-client/publisher").ChatRequest} */
const editing = (text) => ({ action: { type: "edit", id: "q", latest: "q", parts: [{ type: "text", text }] } });

/** Runs a turn, and returns its prompt or its refusal. @param {string} id @param {import("aep-relay-client/publisher").ChatRequest} request @param {object[]} chunks */
async function act(id, request, chunks, server = publisher) {
  let prompt = "";
  const { refusal, done } = await server.answer(id, { ...request }, (_, messages) => {
    prompt = textsOf(messages);
    return streamOf(chunks);
  });
  await done;
  return refusal ?? prompt;
}

test("answering again keeps a payment that has run, in the prompt and in every tab", async () => {
  const id = newName();
  const [a, b] = await askToPay(id);
  await a.approve();
  for (const tab of [a, b]) await tab.shows("pay,output-available,ok");
  const answerId = a.chat.lastMessage?.id;

  const { readable, writable } = new TransformStream();
  const writer = writable.getWriter();
  app.generate = () => readable;
  const answered = a.chat.regenerate();
  for (const chunk of saying("new").slice(0, 3)) await writer.write(chunk);
  const tabs = [a, b, await open(id)];
  for (const { chat } of tabs) await until("the new text", () => textsOf(chat.messages) === "pay,output-available,new");
  for (const chunk of saying("new").slice(3)) await writer.write(chunk);
  await Promise.all([writer.close(), answered]);
  for (const tab of tabs) await tab.shows("pay,output-available,new");

  app.generate = undefined;
  await b.chat.regenerate();
  for (const tab of tabs) await tab.shows("pay,output-available,ok");
  assert.deepEqual([app.prompt, app.payments, b.chat.lastMessage?.id], ["pay,output-available", 1, answerId]);
});

for (const hasStore of [false, true]) {
  const newServer = () => {
    const store = hasStore ? newStore() : null;
    return { id: newName(), store, server: new ChatPublisher({ ...backend, store }) };
  };
  const variant = hasStore ? "with a store" : "without a store";

  test(`answering again after a server's death continues from its last call, ${variant}`, async () => {
    const { id, store, server } = newServer();
    const mortal = await startMortalServer(store);
    const chunks = [...stepOf(...calling("a", 1)), ...stepOf(...calling("b", 2)), ...saying("half").slice(0, 3)];
    await mortal.server.answer(id, sending(), () => hanging(chunks));
    await until("the text", async () => textsOf(await server.messages(id)).endsWith("half"));
    mortal.die();
    assert.equal(await act(id, AGAIN, saying("whole"), server), "q,output-available,output-available");
    const { chat, transport, shows } = await open(id);
    await shows("q,output-available,output-available,whole");
    assert.equal(transport.isCutOff(chat.messages[1].id), false);
  });

  test(`a regeneration that fails replaces the earlier answer only if it has run a tool, ${variant}`, async () => {
    const { id, server } = newServer();
    await act(id, sending(), saying("old"), server);
    /** @type {[object[], string][]} */
    const rows = [
      [[...saying("a"), ...saying("b"), ERROR], "q,old"],
      [[{ type: "start-step" }, ...calling("a", 1), ERROR], "q,output-available"],
      [saying("new"), "q,output-available,new"],
      [[...saying("a"), ...saying("b"), ERROR], "q,output-available,new"],
      [[...stepOf(...calling("b", 2)), ERROR], "q,output-available,output-available"],
    ];
    for (const [chunks, expected] of rows) {
      await act(id, AGAIN, chunks, server);
      for (const reader of [server, publisher]) assert.equal(textsOf(await reader.messages(id)), expected);
    }
  });

  test(`a tool that a dead regeneration has run reaches the next prompt, ${variant}`, async () => {
    const { id, store, server } = newServer();
    await act(id, sending(), saying("old"), server);
    const mortal = await startMortalServer(store);
    await mortal.server.answer(id, { ...AGAIN }, () => hanging([{ type: "start-step" }, ...calling("a", 1)]));
    await until("the call", async () => textsOf(await server.messages(id)) === "q,output-available");
    mortal.die();
    assert.equal(await act(id, sending("next"), saying("ok"), server), "q,output-available,next");
    await (await open(id)).shows("q,output-available,next,ok");
  });
}

test("answering again keeps a denial in the step whose tool has run", async () => {
  const id = newName();
  const denied = [calling("b", 0)[0], { type: "tool-output-denied", toolCallId: "b" }];
  await act(id, sending(), [...stepOf(...calling("a", 1), ...denied), ...saying("old")]);
  assert.equal(await act(id, AGAIN, saying("new")), "q,output-available,output-denied");
});

test("a provider's own search is answered again from the start", async () => {
  const id = newName();
  const search = calling("s", 1).map((chunk) => ({ ...chunk, providerExecuted: true }));
  await act(id, sending(), [...search, ...saying("old")]);
  assert.equal(await act(id, AGAIN, saying("new")), "q");
});

test("an edit removes the calls that needed no approval", async () => {
  const id = newName();
  await act(id, sending(), [...stepOf(...calling("a", 1)), ...saying("old")]);
  assert.equal(await act(id, editing("edited"), saying("new")), "edited");
  assert.equal(textsOf(await publisher.messages(id)), "edited,new");
});

test("neither an edit nor an earlier answer's regeneration removes an approved call that has run", async () => {
  const id = newName();
  await act(id, sending(), saying("first"));
  const tab = await open(id);
  await tab.chat.sendMessage({ text: "pay" });
  await tab.approve();
  await tab.shows("q,first,pay,output-available,ok");
  const latest = tab.chat.messages[2].id;
  for (const { action } of [AGAIN, editing("other")])
    assert.match(await act(id, { action: { ...action, latest } }, []), /already been carried out/);
});

test("an edit is refused while another tab's message is on its way, even behind a newer turn", async () => {
  const id = newName();
  await act(id, sending(), saying("ok"));
  const slow = await new Publisher(backend).begin(id);
  /** @type {any} */ (slow).keepOpenUntilEnd();
  assert.match(await act(id, editing("edited"), saying("ok")), /has changed/);
  await (await new Publisher(backend).begin(id)).end();
  assert.match(await act(id, editing("edited"), saying("ok")), /has changed/);
  slow.message({ role: "user", text: "accepted" });
  await slow.end();
  assert.equal(textsOf(await publisher.messages(id)), "q,ok,accepted");
});

test("of an edit and a message that are sent together, an accepted message always stays", async () => {
  for (let round = 0; round < 12; round++) {
    const id = newName();
    await act(id, sending(), saying("ok"));
    const sent = act(id, sending("other"), saying("ok"));
    // Each read shifts the edit by one round trip.
    for (let reads = 0; reads < round % 4; reads++) await publisher.messages(id);
    await Promise.all([sent, act(id, editing("edited"), saying("ok"))]);
    assert.match(textsOf(await publisher.messages(id)), /other/);
  }
});

test("a tab that is behind cannot replace another tab's edit", async () => {
  const id = newName();
  await act(id, sending(), saying("ok"));
  const behind = await open(id);
  behind.pause();
  await act(id, editing("theirs"), saying("ok"));
  await Promise.all([behind.chat.sendMessage({ text: "mine", messageId: "q" }), behind.isRefused()]);
  assert.equal(textsOf(await publisher.messages(id)), "theirs,ok");
});

test("an answer at the token limit is cut off without a failure, also as a regeneration", async () => {
  const id = newName();
  const { chat, conversation, transport, shows } = await open(id);
  for (const [index, finishReason] of ["length", "stop", "length", "content-filter"].entries()) {
    await act(id, index ? AGAIN : sending(), [...saying(`a${index}`), { type: "finish", finishReason }]);
    await until("the turn ends", () => conversation.turns[index]?.state === "finished");
    await shows(`q,a${index}`);
    assert.equal(transport.isCutOff(chat.messages[1].id), finishReason !== "stop");
  }
});

test("a whole answer is not cut off when its regeneration stalls", async () => {
  for (const start of [[], stepOf(...calling("a", 1))]) {
    const id = newName();
    const named = { type: "start", messageId: "same" };
    await act(id, sending(), [named, ...start, ...saying("whole")]);
    const { server, die } = await startMortalServer(null);
    const { chat, conversation, transport } = await open(id, {}, { silenceMs: 500 });
    await server.answer(id, { ...AGAIN }, () => hanging([named, ...saying("half").slice(0, 3)]));
    await until("the text", () => conversation.openTurn?.text === "half");
    die();
    await until(
      "the stall",
      () => conversation.openTurn?.state === "stalled" && textsOf(chat.messages).endsWith("whole"),
    );
    assert.equal(transport.isCutOff("same"), false);
  }
});
