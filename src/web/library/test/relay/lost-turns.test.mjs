// Checks answers whose relay loses their turn, or cannot be reached, while they run.
import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { ChatPublisher } from "aep-relay-client/publisher";
import {
  backend,
  client,
  endlessAnswer,
  erase,
  newStore,
  publisher,
  sending,
  streamOf,
  textsOf,
} from "./application.mjs";
import { calling, saying, startMortalServer } from "./steps.mjs";
import { newName, sleep, startProxy, startRelay, until } from "../harness.mjs";

/** @typedef {import("aep-relay-client/publisher").ChatRequest} ChatRequest */
/** @typedef {"answer" | "first step" | "regeneration"} AnswerKind With "first step" and "regeneration", both calls are in the first step, and only the relay has them. */

/**
 * Begins an answer, and waits until the database has its first call. Only the relay has its second call. While
 * `database.isDown`, the answer's server cannot save.
 * @param {{url?: string, heartbeatMs?: number, timeoutMs?: number}} [options] @param {string} [directUrl] The relay, if `url` is a proxy.
 * @param {AnswerKind} [kind]
 */
async function beginAnswer(options, directUrl = backend.url, kind = "answer") {
  const [id, store] = [newName(), newStore()];
  /** @type {unknown[]} */
  const errors = [];
  const database = { isDown: false };
  /** @type {import("aep-relay-client/publisher").Store} */
  const ownStore = {
    load: store.load,
    save: (name, record) => (database.isDown ? Promise.reject(new Error("no database")) : store.save(name, record)),
  };
  const server = new ChatPublisher({ ...backend, store: ownStore, onError: (error) => errors.push(error), ...options });
  const other = new ChatPublisher({ ...backend, url: directUrl, store });
  const relayed = async () => textsOf(await new ChatPublisher({ ...backend, url: directUrl }).messages(id));
  const saved = () => textsOf(store.records.get(id).messages);

  const { readable, writable } = new TransformStream();
  const writer = writable.getWriter();
  /** @param {object[]} chunks */
  const write = async (chunks) => {
    for (const chunk of chunks) await writer.write(chunk);
  };
  let signal = AbortSignal.abort();
  const isRegeneration = kind === "regeneration";
  if (isRegeneration) await ask(other, id, sending());
  const request = isRegeneration ? REGENERATION : sending();
  const { done } = await server.answer(id, request, (abortSignal) => ((signal = abortSignal), readable));
  await write([{ type: "start-step" }, ...calling("a", 1)]);
  if (kind === "answer") {
    await write([{ type: "finish-step" }, { type: "start-step" }]);
    await until("the first call", () => saved() === "q,output-available");
  }
  // A step that has not ended is not saved.
  await write(calling("b", 2));
  await until("the second call", async () => (await relayed()) === "q,output-available,output-available");
  const finish = async () => {
    await write([{ type: "finish-step" }, ...saying("end"), { type: "finish", finishReason: "stop" }]);
    await writer.close();
  };
  return { id, store, database, server, other, errors, signal, done, write, finish, saved, relayed };
}

/** Runs a turn, and returns its prompt or its refusal. @param {ChatPublisher} server @param {string} id @param {ChatRequest} request */
async function ask(server, id, request) {
  let prompt = "";
  const { refusal, done } = await server.answer(id, request, (_, messages) => {
    prompt = textsOf(messages);
    return streamOf(saying("ok"));
  });
  await done;
  return refusal ?? prompt;
}

const CALLS = "q,output-available,output-available";
const WITH_LATE_CALL = `${CALLS},output-available,next,ok`;
/** @type {ChatRequest} */
const REGENERATION = { action: { type: "regenerate", id: "q", latest: "q" } };

/**
 * Stops an answer with a message on another server, while the answer's last call is delayed on its way to the relay. The
 * other server then loses its connection, until `proxy.isDown` is false.
 * @param {AnswerKind} [kind]
 */
async function overtakeAnswer(kind) {
  const [slow, proxy] = [await startProxy(backend.url), await startProxy(backend.url)];
  const options = { url: slow.url, timeoutMs: 600_000 };
  const answer = await beginAnswer(options, backend.url, kind);
  const { id, store, database, write, relayed } = answer;
  slow.losesRequests = database.isDown = true;
  await write([...calling("c", 3), { type: "finish-step" }]);

  const { readable, writable } = new TransformStream();
  const server = new ChatPublisher({ ...backend, ...options, url: proxy.url, store });
  const next = await server.answer(id, sending("next"), () => readable);
  proxy.isDown = true;
  proxy.cut();
  await until("the server notices", () => store.records.get(id).checkpoint.offlineAt);

  const deliverLateCall = async ({ canSave = true } = {}) => {
    database.isDown = !canSave;
    slow.losesRequests = false;
    slow.cut();
    await until("the late call", async () => (await relayed()) === `${CALLS},output-available,next`);
  };
  return { ...answer, proxy, next, deliverLateCall, endNextAnswer: () => streamOf(saying("ok")).pipeTo(writable) };
}

/**
 * Stores an answer with the id "answer". The read before its server's last save waits for `openGate`.
 * @param {string} id @param {import("aep-relay-client/publisher").Store} store @param {object[]} chunks
 */
async function answerWithSlowSave(id, store, chunks) {
  let gate = Promise.resolve();
  let openGate = () => {};
  const token = () => gate.then(() => backend.token);
  const { done } = await new ChatPublisher({ ...backend, store, token }).answer(id, sending(), () => {
    gate = new Promise((resolve) => (openGate = resolve));
    return streamOf([{ type: "start", messageId: "answer" }, ...chunks, { type: "finish" }]);
  });
  await until("the turn ends", async () => (await client.history(id)).events.at(-1)?.type === "run.finished");
  return { done, openGate };
}

// These tests spend most of their time waiting for a timeout, and each has its own chat.
describe("lost turns", { concurrency: true }, () => {
  test("a page that opens before a turn has reconnected to an empty relay does not stop it", async () => {
    const relay = await startRelay();
    const proxy = await startProxy(relay.url);
    const options = { url: proxy.url, timeoutMs: 600_000 };
    const { id, other, signal, done, finish, saved, relayed } = await beginAnswer(options, relay.url);
    proxy.isDown = true;
    await relay.kill();
    await relay.restart();
    await other.restore(id);
    proxy.isDown = false;
    await until("the turn has reconnected", async () => signal.aborted || (await relayed()) === CALLS);
    assert.equal(signal.aborted, false);
    await Promise.all([finish(), done]);
    assert.deepEqual([saved(), await relayed()], [`${CALLS},end`, `${CALLS},end`]);
  });

  test("a page that opens does not stop an answer whose stored events are erased", async () => {
    const { id, other, signal, done, finish, saved, relayed } = await beginAnswer({ heartbeatMs: 100 });
    await erase(id);
    await other.restore(id);
    assert.equal(signal.aborted, false);
    await Promise.all([finish(), done]);
    assert.deepEqual([saved(), await relayed()], [`${CALLS},end`, `${CALLS},end`]);
  });

  test("a regeneration is refused while only a running turn's server has its newest call", async () => {
    const { id, other, signal, done, finish } = await beginAnswer({ heartbeatMs: 100 });
    await erase(id);
    assert.match(await ask(other, id, REGENERATION), /has changed/);
    assert.equal(signal.aborted, false);

    await Promise.all([finish(), done]);
    assert.equal(await ask(other, id, REGENERATION), CALLS);
  });

  test("a new message stops a lost turn, and its prompt has the call that was not saved", async () => {
    const proxy = await startProxy(backend.url);
    const { id, other, errors, signal, done, saved, relayed } = await beginAnswer({ url: proxy.url, heartbeatMs: 100 });
    // The stopped turn's last events are slower than the new message's request.
    signal.addEventListener("abort", async () => {
      proxy.losesRequests = true;
      await sleep(1000);
      proxy.losesRequests = false;
      proxy.cut();
    });
    await erase(id);
    assert.equal(await ask(other, id, sending("next")), `${CALLS},next`);
    await done;
    assert.deepEqual([saved(), await relayed(), errors], [`${CALLS},next,ok`, `${CALLS},next,ok`, []]);
  });

  test(
    "while a turn's server cannot reach the relay, no action is answered without its calls",
    { concurrency: true },
    async (t) => {
      /** @param {boolean} isLost @param {"isDown" | "losesRequests"} fault */
      const check = async (isLost, fault) => {
        const proxy = await startProxy(backend.url);
        const options = { url: proxy.url, timeoutMs: 600_000, heartbeatMs: 100 };
        const { id, store, other, signal, done, finish, saved, relayed } = await beginAnswer(options);
        const { version } = store.records.get(id);
        proxy[fault] = true;
        if (fault === "isDown") proxy.cut();
        if (isLost) await erase(id);
        else await until("the server notices", () => store.records.get(id).version > version);
        for (const result of await Promise.all(
          [REGENERATION, sending("next")].map((request) => ask(other, id, request)),
        ))
          assert.match(result, /still being written/);
        assert.equal(signal.aborted, false);

        proxy[fault] = false;
        proxy.cut();
        await Promise.all([finish(), done]);
        assert.deepEqual([saved(), await relayed()], [`${CALLS},end`, `${CALLS},end`]);
        assert.equal(await ask(other, id, REGENERATION), CALLS);
      };
      await Promise.all([
        t.test("the relay has lost the turn", () => check(true, "isDown")),
        t.test("the relay has lost the turn, and the connection is silent", () => check(true, "losesRequests")),
        t.test("the relay has the turn", () => check(false, "isDown")),
      ]);
    },
  );

  test("a server that dies without the relay has saved its finished steps, and does not block the chat", async () => {
    const proxy = await startProxy(backend.url);
    const { id, database, other, write, saved } = await beginAnswer({ url: proxy.url, timeoutMs: 600_000 });
    proxy.isDown = true;
    proxy.cut();
    await write([{ type: "finish-step" }]);
    await until("the second call", () => saved() === CALLS);
    database.isDown = true;
    await erase(id);
    assert.equal(await ask(other, id, REGENERATION), CALLS);
  });

  test("a new message stops a turn whose server has reached the relay again", async () => {
    const proxy = await startProxy(backend.url);
    const { id, store, other, done, saved } = await beginAnswer({ url: proxy.url, timeoutMs: 600_000 });
    const isOffline = () => store.records.get(id).checkpoint.offlineAt !== undefined;
    proxy.isDown = true;
    proxy.cut();
    await until("the server notices", isOffline);
    proxy.isDown = false;
    await until("the server has reconnected", () => !isOffline());
    assert.equal(await ask(other, id, sending("next")), `${CALLS},next`);
    await done;
    assert.equal(saved(), `${CALLS},next,ok`);
  });

  test("a stopped server's last save undoes no edit that the relay has lost", async () => {
    for (const isRestored of [false, true])
      for (const edited of ["first", "q"]) {
        const [id, store] = [newName(), newStore()];
        const other = new ChatPublisher({ ...backend, store });
        await ask(other, id, sending("first"));
        // The turn's WebSocket stays open, but the read before its last save waits.
        let gate = Promise.resolve();
        let openGate = () => {};
        const token = () => gate.then(() => backend.token);
        const { done } = await new ChatPublisher({ ...backend, store, token }).answer(id, sending(), endlessAnswer);
        await until("the text", async () => textsOf(await other.messages(id)).endsWith("half"));
        gate = new Promise((resolve) => (openGate = resolve));

        const parts = [{ type: "text", text: "edited" }];
        await ask(other, id, { action: { type: "edit", id: edited, latest: "q", parts } });
        await erase(id);
        if (isRestored) await other.restore(id);
        openGate();
        await done;
        const expected = edited === "q" ? "first,ok,edited,ok" : "edited,ok";
        for (const messages of [store.records.get(id).messages, await publisher.messages(id)])
          assert.equal(textsOf(messages), expected);
      }
  });

  test("a lost turn that reconnects after a restoration keeps its unsaved calls, unless an edit has removed them", async () => {
    const parts = [{ type: "text", text: "edited" }];
    /** @type {[ChatRequest[], string][]} */
    const rows = [
      [[], CALLS],
      [[sending("next")], `${CALLS},next,ok`],
      [[sending("next"), { action: { type: "regenerate", id: "next", latest: "next" } }], `${CALLS},next,ok`],
      [[sending("next"), { action: { type: "edit", id: "next", latest: "next", parts } }], `${CALLS},edited,ok`],
      [[{ action: { type: "edit", id: "q", latest: "q", parts } }], "edited,ok"],
    ];
    for (const [requests, expected] of rows) {
      const proxy = await startProxy(backend.url);
      const options = { url: proxy.url, timeoutMs: 600_000 };
      const { id, store, database, other, done, saved, relayed } = await beginAnswer(options);
      proxy.isDown = database.isDown = true;
      proxy.cut();
      await erase(id);
      // No server waits for a turn that has been silent for so long.
      store.records.get(id).checkpoint.last.time = new Date(0).toISOString();
      await other.restore(id);
      for (const request of requests) await ask(other, id, request);
      proxy.isDown = database.isDown = false;
      await done;
      assert.deepEqual([saved(), await relayed()], [expected, expected]);
    }
  });

  test("a server that counted as dead keeps its calls although the relay has lost the next message too", async () => {
    const proxy = await startProxy(backend.url);
    const options = { url: proxy.url, timeoutMs: 600_000 };
    const { id, store, database, other, done, saved, relayed } = await beginAnswer(options);
    proxy.isDown = database.isDown = true;
    proxy.cut();
    await erase(id);
    store.records.get(id).checkpoint.last.time = new Date(0).toISOString();
    await ask(other, id, sending("next"));
    await erase(id);
    await other.restore(id);
    proxy.isDown = database.isDown = false;
    await done;
    assert.deepEqual([saved(), await relayed()], [`${CALLS},next,ok`, `${CALLS},next,ok`]);
  });

  test("a stopped server's last save undoes no regeneration that the relay has lost", async () => {
    const proxy = await startProxy(backend.url);
    const { id, store, database, other, done, saved } = await beginAnswer({ url: proxy.url, timeoutMs: 600_000 });
    proxy.isDown = database.isDown = true;
    proxy.cut();
    await erase(id);
    store.records.get(id).checkpoint.last.time = new Date(0).toISOString();
    await ask(other, id, REGENERATION);
    await erase(id);
    await other.restore(id);
    proxy.isDown = database.isDown = false;
    await done;
    assert.equal(saved(), "q,output-available,ok");
  });

  test("a save without the relay does not skip the late events of the turn before it", async () => {
    const { deliverLateCall, endNextAnswer, proxy, next, done, saved, relayed } = await overtakeAnswer();
    await deliverLateCall();
    proxy.isDown = false;
    await Promise.all([endNextAnswer(), done, next.done]);
    assert.deepEqual([saved(), await relayed()], [WITH_LATE_CALL, WITH_LATE_CALL]);
  });

  for (const kind of /** @type {const} */ (["answer", "first step", "regeneration"]))
    test(`a stopped ${kind} saves its late call while the relay lacks the next answer`, async () => {
      const { deliverLateCall, endNextAnswer, proxy, next, done, saved, relayed } = await overtakeAnswer(kind);
      await endNextAnswer();
      await until("the next answer is saved", () => saved() === `${CALLS},next,ok`);
      await deliverLateCall();
      await done;
      const beforeReconnect = saved();
      proxy.isDown = false;
      await next.done;
      assert.deepEqual([beforeReconnect, saved(), await relayed()], Array(3).fill(WITH_LATE_CALL));
    });

  test("a late regeneration removes no later message", async () => {
    const proxy = await startProxy(backend.url);
    const options = { url: proxy.url, timeoutMs: 600_000 };
    const { id, store, database, other, done, saved } = await beginAnswer(options, backend.url, "regeneration");
    proxy.isDown = database.isDown = true;
    proxy.cut();
    await erase(id);
    store.records.get(id).checkpoint.last.time = new Date(0).toISOString();
    await ask(other, id, sending("second"));
    await erase(id);
    await ask(other, id, sending("third"));
    proxy.isDown = database.isDown = false;
    await done;
    assert.equal(saved(), "q,ok,second,ok,third,ok");
  });

  test("a slow last save undoes no continuation that has changed a part", async () => {
    const [id, store] = [newName(), newStore()];
    const other = new ChatPublisher({ ...backend, store });
    const progress = (/** @type {number} */ data) => ({ type: "data-progress", id: "p", data });
    const { done, openGate } = await answerWithSlowSave(id, store, [progress(1), ...saying("old")]);
    const request = /** @type {const} */ ({ action: { type: "continue", id: "answer" } });
    const continuation = await other.answer(id, request, () => streamOf([progress(2), ...saying("new")]));
    await continuation.done;
    await erase(id);
    openGate();
    await done;
    assert.equal(textsOf(store.records.get(id).messages), "q,old,new");
  });

  test("a slow last save undoes no tool result or denial that the relay has lost", async () => {
    for (const isRestored of [false, true])
      for (const approved of [true, false]) {
        const [id, store] = [newName(), newStore()];
        const other = new ChatPublisher({ ...backend, store });
        const asking = { type: "tool-approval-request", toolCallId: "a", approvalId: "may" };
        const { done, openGate } = await answerWithSlowSave(id, store, [
          { type: "start-step" },
          calling("a", 1)[0],
          asking,
        ]);

        const result = approved ? calling("a", 1)[1] : { type: "tool-output-denied", toolCallId: "a" };
        const [, call] = (await other.messages(id))[1].parts;
        const responses = [{ ...call, state: "approval-responded", approval: { id: "may", approved } }];
        /** @type {ChatRequest} */
        const request = { action: { type: "continue", id: "answer", responses } };
        const continuation = await other.answer(id, request, () => streamOf([result, ...saying("end")]));
        await continuation.done;
        await ask(other, id, sending("next"));
        await erase(id);
        if (isRestored) await other.restore(id);
        openGate();
        await done;
        for (const messages of [store.records.get(id).messages, await publisher.messages(id)])
          assert.equal(textsOf(messages), `q,${approved ? "output-available" : "output-denied"},end,next,ok`);
      }
  });

  test("a page that opens while the relay lacks the next answer does not lose an unsaved late call", async () => {
    const { id, other, deliverLateCall, endNextAnswer, proxy, next, done, saved, relayed } = await overtakeAnswer();
    await endNextAnswer();
    await until("the next answer is saved", () => saved() === `${CALLS},next,ok`);
    await other.restore(id);
    await deliverLateCall({ canSave: false });
    await done;
    proxy.isDown = false;
    await next.done;
    assert.deepEqual([saved(), await relayed()], [WITH_LATE_CALL, WITH_LATE_CALL]);
  });

  test("a late call that only the relay has is saved although the next turn's server stays away", async () => {
    const { id, other, deliverLateCall, endNextAnswer, proxy, next, done, saved } = await overtakeAnswer();
    await endNextAnswer();
    await until("the next answer is saved", () => saved() === `${CALLS},next,ok`);
    await deliverLateCall({ canSave: false });
    await done;
    const prompt = await ask(other, id, sending("third"));
    proxy.isDown = false;
    await next.done;
    assert.deepEqual([prompt, saved()], [`${WITH_LATE_CALL},third`, `${WITH_LATE_CALL},third,ok`]);
  });

  test("a server that counted as dead keeps its calls if only the record has the next turn", async () => {
    const proxy = await startProxy(backend.url);
    const options = { url: proxy.url, timeoutMs: 600_000 };
    const { id, store, database, other, done, finish, saved, relayed } = await beginAnswer(options);
    proxy.isDown = database.isDown = true;
    proxy.cut();
    await erase(id);
    store.records.get(id).checkpoint.last.time = new Date(0).toISOString();
    await ask(other, id, sending("next"));
    await erase(id);
    await finish();
    proxy.isDown = database.isDown = false;
    await done;
    assert.deepEqual([saved(), await relayed()], [`${CALLS},end,next,ok`, `${CALLS},end,next,ok`]);
  });

  test("a lost turn whose server is dead is restored", async () => {
    const [id, store] = [newName(), newStore()];
    const { server, die } = await startMortalServer(store);
    await server.answer(id, sending(), () => new ReadableStream());
    die();
    await erase(id);
    await new ChatPublisher({ ...backend, store }).restore(id);
    assert.equal(textsOf(await publisher.messages(id)), "q");
  });

  test("a drain ends without the relay, and the database has the answer although another server has saved", async () => {
    const proxy = await startProxy(backend.url);
    const { id, store, server, errors, done, finish, saved } = await beginAnswer({
      url: proxy.url,
      timeoutMs: 600_000,
    });
    store.records.get(id).version++;
    proxy.isDown = true;
    proxy.cut();
    await finish();
    assert.equal(await Promise.race([server.drain(1000), done.then(() => "done")]), undefined);
    assert.equal(saved(), `${CALLS},end`);
    assert.match(errors.join("\n"), /^[^\n]*the drain has ended[^\n]*$/);
  });
});
