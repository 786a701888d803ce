// Checks a chat's page while its connections fail.
import assert from "node:assert/strict";
import { test } from "node:test";
import { RelayClient } from "aep-relay-client";
import { ChatRequestError, Conversation, RelayChatTransport } from "aep-relay-client/answers";
import { Publisher } from "aep-relay-client/publisher";
import * as ai from "ai";
import {
  api,
  app,
  askToPay,
  backend,
  client,
  endlessAnswer,
  messageOf,
  open,
  publisher,
  relays,
  sending,
  streamOf,
  textsOf,
} from "./application.mjs";
import { GRANTS, jwt, newName, startProxy, until } from "../harness.mjs";
import { createChat } from "./plain-chat.mjs";

/** Returns a page's client whose connections to the relay can be cut. */
async function startUnreliableClient() {
  const proxy = await startProxy(relays.pages.url);
  const goOffline = () => {
    proxy.isDown = true;
    proxy.cut();
  };
  return {
    goOffline,
    goOnline: () => void (proxy.isDown = false),
    client: new RelayClient({ url: proxy.url, token: jwt("page", GRANTS.page) }),
  };
}

/** Begins a turn whose worker then says nothing. @param {string} id */
async function beginSilentTurn(id) {
  const turn = await new Publisher({ ...backend, heartbeatMs: 3_600_000 }).begin(id);
  turn.message({ role: "user", text: "q" });
  turn.stream().write("half");
  return turn;
}

/** Wraps objects deeply in proxies, as Vue and Svelte do. @type {<T>(value: T) => T} */
const reactive = (value) =>
  value && typeof value === "object"
    ? new Proxy(value, { get: (target, key) => reactive(Reflect.get(target, key)) })
    : value;

test("a page that opens while the relay is down waits for it, unless it gives up", async () => {
  const id = newName();
  await publisher.seed(id, [messageOf("hello", "assistant")]);
  const network = await startUnreliableClient();
  network.goOffline();
  const opening = open(id, {}, {}, { client: network.client });
  await assert.rejects(
    Conversation.open(network.client, id, { signal: AbortSignal.timeout(300) }),
    /cannot reach the relay/,
  );
  network.goOnline();
  await (await opening).shows("hello");
});

test("a page that opens waits for its token's server, but not for a sign-in that has failed", async () => {
  const id = newName();
  /** Opens with a token function that first throws these errors. @param {Error[]} errors */
  function openAfter(...errors) {
    const token = () => (errors.length ? Promise.reject(errors.shift()) : jwt("page", GRANTS.page));
    return Conversation.open(new RelayClient({ url: relays.pages.url, token }), id);
  }
  const httpError = (/** @type {number} */ status) => Object.assign(new Error(`HTTP ${status}`), { status });
  (
    await openAfter(new TypeError("fetch failed"), new DOMException("too slow", "TimeoutError"), httpError(503))
  ).close();
  for (const error of [new Error("signed out"), httpError(401)]) await assert.rejects(openAfter(error), error);
});

test("a stop that is pressed offline is sent later, even if the page has not seen its turn", async () => {
  const id = newName();
  app.generate = endlessAnswer;
  for (const hasSeenTurn of [true, false]) {
    const network = await startUnreliableClient();
    const { chat, conversation, transport, shows } = await open(
      `${id}-${hasSeenTurn}`,
      {},
      {},
      { client: network.client },
    );
    await until("the page is live", () => conversation.status.state === "live");
    if (!hasSeenTurn) network.goOffline();
    app.loses = hasSeenTurn ? "" : "response";
    chat.sendMessage({ text: "q" });
    await until("the answer or the error", () => chat.error ?? textsOf(chat.messages) === "q,half");
    network.goOffline();
    await until("the page is offline", () => conversation.status.state !== "live");

    const stopped = transport.cancel();
    network.goOnline();
    assert.deepEqual([(await stopped)?.state, conversation.turns[0].state], ["accepted", "cancelled"]);
    await shows("q,half");
  }
});

test("the time offline does not count towards a stop's timeout", async () => {
  const id = newName();
  await publisher.answer(id, sending(), endlessAnswer);
  const network = await startUnreliableClient();
  const connected = client.subscribe({ filter: { session: id } });
  let attempts = 0;
  /** @type {RelayClient["command"]} */
  const command = (...args) => (++attempts > 2 ? client.command(args[0]) : network.client.command(...args));
  const conversation = await Conversation.open(
    { command, history: client.history.bind(client), subscribe: network.client.subscribe.bind(network.client) },
    id,
  );
  const { run } = await until("the turn", () => conversation.openTurn);
  network.goOffline();
  await until("the page is offline", () => conversation.status.state === "reconnecting");
  assert.equal((await conversation.cancel(run, { timeoutMs: 400 }))?.state, "accepted");
  for (const each of [conversation, connected]) each.close();
});

test("a request whose response is lost shows no error, whether its turn appears before or after", async () => {
  const id = newName();
  /** @type {typeof fetch} */
  const loseLate = async (url, init) => {
    const { run } = /** @type {any} */ (await (await fetch(url, init)).json());
    await until("the turn ends", () => early.conversation.turn(run)?.end);
    throw new TypeError("fetch failed");
  };
  const early = await open(id, {}, {}, { fetch: loseLate });
  await early.chat.sendMessage({ text: "q" });
  await early.chat.regenerate();
  assert.equal(early.chat.error, undefined);
  await early.shows("q,ok");

  const [late] = await askToPay(`${id}-late`);
  late.pause();
  app.loses = "response";
  await late.approve();
  await until("the error", () => late.chat.error);
  late.resume();
  await late.shows("pay,output-available,ok");
  assert.deepEqual([late.chat.error, app.payments], [undefined, 1]);
});

test("a failed request says whether a retry may help", async () => {
  const id = newName();
  const FAILED = "The server could not take the request.";
  /** @type {[typeof fetch, unknown[]][]} */
  const cases = [
    [() => Promise.reject(new TypeError("fetch failed")), ["Cannot reach the server.", undefined, true]],
    [
      (_, init) => new Promise((_, reject) => init?.signal?.addEventListener("abort", reject)),
      ["The request has timed out.", undefined, true],
    ],
    [async () => new Response("busy", { status: 503 }), ["busy", 503, true]],
    [async () => new Response("broken", { status: 500 }), ["broken", 500, true]],
    [async () => new Response("<pre>at /srv/app.js</pre>", { status: 502 }), [FAILED, 502, true]],
    [async () => new Response("too large", { status: 413 }), ["too large", 413, false]],
    [async () => Response.json({ run: null, refusal: "changed" }), ["changed", 409, false]],
  ];
  for (const [fetch, expected] of cases) {
    const { chat, transport } = await open(id, {}, {}, { fetch, timeoutMs: 50 });
    await chat.sendMessage({ text: "q" });
    assert.ok(chat.error instanceof ChatRequestError && transport.isUnsent(chat.messages[0].id));
    assert.deepEqual([chat.error.message, chat.error.status, chat.error.isRetryable], expected);
  }
});

test("a request that fails with 500 is the only one that the page sends", async () => {
  let requests = 0;
  const { chat } = await open(
    newName(),
    {},
    {},
    { fetch: async () => (requests++, new Response("broken", { status: 500 })) },
  );
  await chat.sendMessage({ text: "q" });
  assert.deepEqual([chat.error?.message, requests], ["broken", 1]);
});

test("a request from another transport or another version is refused with the reason", async () => {
  const id = newName();
  const ofDefaultTransport = /** @type {any} */ ({ id, messages: [messageOf("q", "user")], trigger: "submit-message" });
  await assert.rejects(
    publisher.answer(id, ofDefaultTransport, () => streamOf([])),
    { status: 400, message: /needs the `action` that RelayChatTransport posts/ },
  );
  const { refusal } = await publisher.answer(id, { action: { ...sending().action, version: 1 } }, () => streamOf([]));
  assert.match(String(refusal), /out of date/);
});

test("reconnects do not hide a dead worker", async () => {
  const id = newName();
  /** @type {import("aep-relay-client").Status} */
  let status = { state: "live" };
  let report = () => {};
  /** @type {RelayClient["subscribe"]} */
  const subscribe = (wanted = {}) => {
    const { close, cursor } = client.subscribe(wanted);
    report = () => wanted.onStatus?.(status);
    return {
      close,
      cursor,
      get status() {
        return status;
      },
    };
  };
  const conversation = await Conversation.open(
    { subscribe, history: client.history.bind(client), command: client.command.bind(client) },
    id,
    { silenceMs: 1000 },
  );
  const turn = await beginSilentTurn(id);
  await until("the stall", () => {
    for (const state of /** @type {const} */ (["reconnecting", "live"])) {
      status = { state };
      report();
    }
    return conversation.openTurn?.state === "stalled";
  });
  await turn.end();
});

test("a turn that was dead long before the page loaded does not block it for silenceMs", async () => {
  const id = newName();
  const { now } = Date;
  Date.now = () => now() - 7_200_000;
  const turn = await beginSilentTurn(id).finally(() => (Date.now = now));
  await until("the text", async () => (await client.history(`${id}~live`)).events.length === 2);
  const { chat, shows } = await open(id, {}, { silenceMs: 3_600_000 });
  await until("the stall", () => chat.error?.message.includes("stalled"));
  await shows("q,half");
  await turn.end();
});

test("older messages appear while the page's own answer runs", async () => {
  const id = newName();
  await publisher.seed(
    id,
    [..."abcdef"].map((text, index) => messageOf(text, index % 2 ? "assistant" : "user")),
  );
  app.generate = endlessAnswer;
  const { chat, conversation, transport } = await open(id, {}, { limit: 3 });
  chat.sendMessage({ text: "q" });
  await until("the answer", () => textsOf(chat.messages) === "e,f,q,half");
  while (conversation.hasOlder) await conversation.loadOlder();
  assert.equal(textsOf(chat.messages), "a,b,c,d,e,f,q,half");
  await transport.cancel();
});

test("a chat whose messages are proxies keeps syncing", async () => {
  const id = newName();
  const [other] = await askToPay(id);
  const transport = new RelayChatTransport({ conversation: await Conversation.open(client, id), api });
  const chat = createChat(ai, { id, transport }, reactive);
  transport.sync(chat);
  const { approval } = /** @type {any} */ (chat.messages[1].parts.at(-1));
  await chat.addToolApprovalResponse({ id: approval.id, approved: true });
  transport.sync(chat)();
  await chat.sendMessage();
  await other.shows("pay,output-available,ok");
  await other.chat.sendMessage({ text: "next" });
  await until("the other tab's turn", () => textsOf(chat.messages) === "pay,output-available,ok,next,ok");
});

test("body and headers may be functions", async () => {
  const id = newName();
  /** @type {unknown[]} */
  const seen = [];
  /** @type {typeof fetch} */
  const spy = (url, init) => (
    seen.push(JSON.parse(String(init?.body)).model, new Headers(init?.headers).get("x-user")),
    fetch(url, init)
  );
  const { chat } = await open(
    id,
    {},
    {},
    { fetch: spy, body: async () => ({ model: "small" }), headers: () => ({ "x-user": "ann" }) },
  );
  await chat.sendMessage({ text: "q" });
  assert.deepEqual(seen, ["small", "ann"]);
});
