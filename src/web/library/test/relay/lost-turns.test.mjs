// Checks answers whose relay loses their turn, or cannot be reached, while they run.
import assert from "node:assert/strict";
import { test } from "node:test";
import { ChatPublisher } from "aep-relay-client/publisher";
import { backend, erase, newStore, publisher, sending, streamOf, textsOf } from "./application.mjs";
import { calling, saying, startMortalServer, stepOf } from "./steps.mjs";
import { newName, startProxy, startRelay, until } from "../harness.mjs";

/**
 * Begins an answer, and waits until the database has its first call. Only the relay has its second call.
 * @param {{url?: string, heartbeatMs?: number, timeoutMs?: number}} [options] @param {string} [directUrl] The relay, if `url` is a proxy.
 */
async function beginAnswer(options, directUrl = backend.url) {
  const [id, store] = [newName(), newStore()];
  /** @type {unknown[]} */
  const errors = [];
  const server = new ChatPublisher({ ...backend, store, onError: (error) => errors.push(error), ...options });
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
  const { done } = await server.answer(id, sending(), (abortSignal) => ((signal = abortSignal), readable));
  await write(stepOf(...calling("a", 1)));
  await until("the first call", () => saved() === "q,output-available");
  // A step that has not ended is not saved.
  await write([{ type: "start-step" }, ...calling("b", 2)]);
  await until("the second call", async () => (await relayed()) === "q,output-available,output-available");
  const finish = async () => {
    await write([{ type: "finish-step" }, ...saying("end"), { type: "finish", finishReason: "stop" }]);
    await writer.close();
  };
  return { id, store, server, other, errors, signal, done, finish, saved, relayed };
}

const CALLS = "q,output-available,output-available";

test("a page that opens before a turn has reconnected to an empty relay does not stop it", async (t) => {
  const relay = await startRelay();
  const proxy = await startProxy(relay.url);
  const { id, other, signal, done, finish, saved, relayed } = await beginAnswer({ url: proxy.url }, relay.url);
  proxy.isDown = true;
  await relay.kill();
  await relay.restart();
  const reads = t.mock.method(globalThis, "fetch");
  let isRestored = false;
  const restored = other.restore(id).then(() => (isRestored = true));
  await until("`restore` waits", () => isRestored || reads.mock.callCount() > 2);
  proxy.isDown = false;
  await restored;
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
  /** @type {string[]} */
  const prompts = [];
  const regenerate = async () => {
    const action = { type: /** @type {const} */ ("regenerate"), id: "q", latest: "q" };
    const response = await other.answer(id, { action }, (_, messages) => {
      prompts.push(textsOf(messages));
      return streamOf(saying("again"));
    });
    await response.done;
    return response.refusal;
  };
  const refusal = await regenerate();
  assert.deepEqual([prompts, signal.aborted], [[], false]);
  assert.match(String(refusal), /has changed/);

  await Promise.all([finish(), done]);
  await regenerate();
  assert.deepEqual(prompts, [CALLS]);
});

test("a lost turn that reconnects after a restoration keeps its unsaved calls, unless an edit has removed them", async () => {
  const parts = [{ type: "text", text: "edited" }];
  /** @type {[import("aep-relay-client/publisher").ChatRequest | undefined, string][]} */
  const rows = [
    [undefined, CALLS],
    [sending("next"), `${CALLS},next,ok`],
    [{ action: { type: "edit", id: "q", latest: "q", parts } }, "edited,ok"],
  ];
  for (const [request, expected] of rows) {
    const proxy = await startProxy(backend.url);
    const { id, store, other, done, saved, relayed } = await beginAnswer({ url: proxy.url, timeoutMs: 600_000 });
    proxy.isDown = true;
    proxy.cut();
    await erase(id);
    // No server waits for a turn that has been silent for so long.
    store.records.get(id).checkpoint.last.time = new Date(0).toISOString();
    await other.restore(id);
    if (request) await other.answer(id, request, () => streamOf(saying("ok"))).then(({ done }) => done);
    proxy.isDown = false;
    await done;
    assert.deepEqual([saved(), await relayed()], [expected, expected]);
  }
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
  const { id, store, server, errors, done, finish, saved } = await beginAnswer({ url: proxy.url, timeoutMs: 600_000 });
  store.records.get(id).version++;
  proxy.isDown = true;
  proxy.cut();
  await finish();
  assert.equal(await Promise.race([server.drain(1000), done.then(() => "done")]), undefined);
  assert.equal(saved(), `${CALLS},end`);
  assert.match(errors.join("\n"), /^[^\n]*the drain has ended[^\n]*$/);
});
