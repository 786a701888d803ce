// Checks that deadlines and signals also end a call whose callback never returns.
import assert from "node:assert/strict";
import { test } from "node:test";
import { RelayClient } from "aep-relay-client";
import { Conversation } from "aep-relay-client/answers";
import { ChatPublisher, Publisher } from "aep-relay-client/publisher";
import { backend, newStore, open, sending, streamOf, textChunks } from "./application.mjs";
import { newName, until } from "../harness.mjs";

const ok = () => streamOf(textChunks("ok"));
/** @returns {Promise<never>} */
const never = () => new Promise(() => {});

test("a token function that hangs does not outlast a signal or a deadline", async () => {
  const id = newName();
  const client = new RelayClient({ url: backend.url, token: never });
  await assert.rejects(client.history(id, { signal: AbortSignal.timeout(50) }), { name: "TimeoutError" });
  await assert.rejects(Conversation.open(client, id, { signal: AbortSignal.timeout(50) }));
  const options = { ...backend, token: never, timeoutMs: 50 };
  const server = new ChatPublisher(options);
  const calls = [
    new Publisher(options).begin(id),
    server.answer(id, sending(), ok),
    server.messages(id),
    server.delete(id),
  ];
  await Promise.all(calls.map((call) => assert.rejects(call, /cannot reach the relay/)));
});

test("a `load` that hangs fails each call, and its signal aborts", async () => {
  const id = newName();
  /** @type {AbortSignal[]} */
  const signals = [];
  const server = new ChatPublisher({
    ...backend,
    timeoutMs: 50,
    store: { load: (_, { signal }) => (signals.push(signal), never()), save: never },
  });
  const calls = [server.answer(id, sending(), ok), server.messages(id), server.restore(id), server.delete(id)];
  await Promise.all(calls.map((call) => assert.rejects(call, /`load` has taken more than 50 ms/)));
  assert.ok(signals.every(({ aborted }) => aborted));
});

test("a `save` that hangs fails the request before the model is called, and lets `done` resolve after it", async () => {
  const store = newStore();
  /** @type {unknown[]} */
  const errors = [];
  const server = new ChatPublisher({ ...backend, store, timeoutMs: 3000, onError: (error) => errors.push(error) });
  store.beforeSave = ({ messages }) => messages.at(-1).id !== "saved" && never();
  await Promise.all([
    assert.rejects(
      server.answer(newName(), sending(), () => assert.fail("the model was called")),
      /`save` has taken/,
    ),
    server.answer(newName(), sending("saved"), ok).then(({ done }) => done),
  ]);
  assert.match(errors.join("\n"), /^[^\n]*`save` has taken[^\n]*$/);
});

test("a stop ends a turn that waits for `save`", async () => {
  const [id, store] = [newName(), newStore()];
  const isSaving = new Promise((resolve) => {
    store.beforeSave = () => ((store.beforeSave = () => {}), resolve(undefined), never());
  });
  const response = new ChatPublisher({ ...backend, store }).answer(id, sending(), () =>
    assert.fail("the model was called"),
  );
  const [{ conversation }] = await Promise.all([open(id), isSaving]);
  await until("the turn", () => conversation.openTurn);
  await conversation.cancel();
  await (
    await response
  ).done;
  await until("the end", () => conversation.turns[0].state === "cancelled");
});

test("a drain's timeout ends a request that waits for `load`", async () => {
  const server = new ChatPublisher({ ...backend, store: { load: never, save: never } });
  await Promise.all([assert.rejects(server.answer(newName(), sending(), ok), { status: 503 }), server.drain(0)]);
});

test("an `onError` that throws leaves no interval that would keep the process alive", async (t) => {
  const [started, cleared] = [t.mock.method(globalThis, "setInterval"), t.mock.method(globalThis, "clearInterval")];
  const onError = (/** @type {unknown} */ error) => assert.fail(String(error));
  const server = new ChatPublisher({ ...backend, store: newStore(), onError });
  const { done } = await server.answer(newName(), sending(), () => Promise.reject(new Error("no model")));
  await Promise.allSettled([done]);
  const ended = new Set(cleared.mock.calls.map((call) => call.arguments[0]));
  assert.equal(started.mock.calls.filter(({ result }) => !ended.has(result)).length, 0);
});
