// Checks that a call of RelayClient acts in order, with the values that it was given, and not after `close()`.
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { after, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { RelayClient } from "aep-relay-client";
import { WebSocket } from "ws";

const { RELAY_URL: url = "", RELAY_TOKEN: token = "" } = process.env;
/** @type {{close: () => void}[]} */
const opened = [];
after(() => opened.forEach((connection) => connection.close()));

/** @param {() => unknown} condition */
async function until(condition) {
  for (const deadline = Date.now() + 20_000; !condition(); await sleep(5)) assert.ok(Date.now() < deadline, `timeout: ${condition}`);
}

/** Returns a client, and the sockets that it has opened. @param {() => Promise<string>} [getToken] */
function newClient(getToken) {
  /** @type {WebSocket[]} */
  const sockets = [];
  class RecordedSocket extends WebSocket {
    /** @param {string} address */
    constructor(address) {
      super(address);
      sockets.push(this);
    }
  }
  const client = new RelayClient({ url, token: getToken ?? token, WebSocket: RecordedSocket });
  opened.push(client);
  return { client, sockets };
}

/** Starts an agent that claims a new session, and records its commands. */
async function startAgent({ acknowledges = true } = {}) {
  const session = `session-${randomUUID()}`;
  const socket = new WebSocket(`${url.replace("http", "ws")}/socket?access_token=${token}`);
  opened.push(socket);
  await once(socket, "open");
  let seq = 0;
  /** @param {string} type @param {object} [attributes] */
  const publish = (type, attributes) => {
    const envelope = { aep: "0.1", id: randomUUID(), time: new Date().toISOString(), source: "aep://agent", agent: "agent" };
    socket.send(JSON.stringify({ ...envelope, type, session, seq: seq++, data: {}, ...attributes }));
  };
  /** @type {import("aep-relay-client").RelayEvent[]} */
  const commands = [];
  let isClaimed = false;
  socket.on("message", (text) => {
    const message = JSON.parse(String(text));
    isClaimed ||= message.type === "pong";
    if (!message.type.startsWith("control.")) return;
    commands.push(message);
    if (acknowledges) publish("control.accepted", { cause: message.id });
  });
  const capabilities = { control: { accepts: ["control.pause", "control.resume", "control.cancel", "control.attention.respond"] } };
  socket.send(JSON.stringify({ type: "hello", versions: ["0.1"], role: "emitter", identity: { agent: "agent" }, capabilities }));
  publish("run.started");
  socket.send(JSON.stringify({ type: "ping", t: 1 }));
  await until(() => isClaimed);
  return { session, commands, publish, types: () => commands.map(({ type }) => type) };
}

/** @type {Record<string, (client: RelayClient, session: string, handlers?: import("aep-relay-client").Handlers) => unknown>} */
const WAYS_TO_FOLLOW = {
  "without a filter": (client, _, handlers) => client.connect({ ...handlers }),
  "with a filter": (client, session, handlers) => client.connect({ filter: { session, type: "run.*" }, ...handlers }),
  "through subscribe": (client, session, handlers) => client.subscribe({ filter: { session }, ...handlers }),
};

test("an undefined session or agent is refused", async () => {
  const { client, sockets } = newClient();
  for (const filter of [{ session: undefined }, { agent: undefined, type: "run.*" }]) {
    for (const method of /** @type {const} */ (["connect", "subscribe", "watchQuestions"])) assert.throws(() => client[method]({ filter }), TypeError);
    for (const request of [client.sessions({ filter }), client.questions({ filter }), client.history("s", { filter })])
      await assert.rejects(request, /must be a name, but is undefined/);
  }
  await assert.rejects(client.questions({ session: undefined }), /`session` must be a name/);
  await assert.rejects(client.history(JSON.parse("null")), /`session` must be a name/);
  assert.deepEqual([sockets.length, client.status.state], [0, "closed"]);
  assert.ok(await client.sessions({ filter: { type: undefined } }));
});

test("a later change of a filter has no effect", async () => {
  const [first, second] = [await startAgent(), await startAgent()];
  const { client } = newClient();
  const filter = { session: [first.session] };
  /** @type {unknown[]} */
  const sessions = [];
  client.connect({ cursor: "start", filter, onEvent: ({ session }) => sessions.push(session) });
  const watch = client.watchQuestions({ filter });
  filter.session[0] = second.session;
  for (const agent of [first, second]) agent.publish("attention.requested", { data: { kind: "permission" } });
  await until(() => sessions.length === 2 && watch.questions.length);
  assert.deepEqual([...sessions, ...watch.questions.map(({ event }) => event.session)], Array(3).fill(first.session));
});

for (const isAsync of [false, true]) {
  for (const method of /** @type {const} */ (["connect", "subscribe"])) {
    test(`resuming with ${method} in ${isAsync ? "an async" : "a plain"} onEvent repeats nothing`, async () => {
      const { session, publish } = await startAgent();
      const { client } = newClient();
      /** @type {unknown[]} */
      const received = [];
      /** @param {string} cursor @returns {import("aep-relay-client").SubscriptionHandle} */
      const follow = (cursor) => client[method]({ cursor, filter: { session }, onEvent }) ?? client;
      const onEvent = async (/** @type {{seq?: number}} */ { seq }) => {
        received.push(seq);
        if (isAsync) await null;
        if (method === "subscribe") handle.close();
        handle = follow(handle.cursor);
      };
      let handle = follow("start");
      for (let count = 0; count < 3; count++) publish("progress.status");
      await until(() => received.length >= 4 && handle.status.state === "live");
      assert.deepEqual(received, [0, 1, 2, 3]);
    });
  }
}

test("the same handler resumes at a cursor that it has read earlier", async () => {
  const { session, publish } = await startAgent();
  publish("run.finished");
  const { client } = newClient();
  /** @type {unknown[]} */
  const received = [];
  /** @param {string} cursor */
  const follow = (cursor) => client.connect({ cursor, filter: { session }, onEvent });
  const onEvent = (/** @type {{seq?: number}} */ { seq }) => {
    if (received.push(seq) > 1) return;
    const { cursor } = client;
    client.close();
    setTimeout(() => follow(cursor));
  };
  follow("start");
  await until(() => received.includes(1));
  assert.deepEqual(received, [0, 1]);
});

test("connecting at a saved cursor within onEvent replays every event", async () => {
  const { client } = newClient();
  const { cursor } = await client.sessions({ limit: 0 });
  const { session, publish } = await startAgent();
  publish("run.finished");
  /** @type {unknown[]} */
  const replayed = [];
  const replay = () => client.connect({ cursor, filter: { session }, onEvent: ({ seq }) => replayed.push(seq) });
  client.connect({ cursor, onEvent: (event) => client.cursor && event.session === session && replay() });
  await until(() => replayed.includes(1));
  assert.deepEqual(replayed, [0, 1]);
});

test("resuming with a new handler in each onEvent ends", async () => {
  const { session, publish } = await startAgent();
  const { client } = newClient();
  /** @type {unknown[]} */
  const received = [];
  /** @param {string} cursor */
  const follow = (cursor) => client.connect({ cursor, filter: { session }, onEvent: ({ seq }) => (received.push(seq), follow(client.cursor)) });
  follow("start");
  for (let count = 0; count < 3; count++) publish("progress.status");
  await until(() => received.includes(3) && client.status.state === "live");
  assert.deepEqual([...new Set(received)], [0, 1, 2, 3]);
  assert.ok(received.length <= 12, String(received));
});

test("a subscription that resumes beside another does not skip the other's events", async () => {
  const { session, publish } = await startAgent();
  publish("run.finished");
  let nextToken = Promise.resolve(token);
  const { client } = newClient(() => nextToken);
  /** @type {unknown[]} */
  const received = [];
  const onEvent = () => {
    const cursors = [late.cursor, early.cursor];
    for (const handle of [late, early]) handle.close();
    nextToken = Promise.resolve(token);
    client.subscribe({ cursor: cursors[0], filter: { session }, onEvent: onLateEvent });
  };
  const onLateEvent = (/** @type {{seq?: number}} */ { seq }) => void received.push(seq);
  const early = client.subscribe({ cursor: "start", filter: { session }, onEvent });
  nextToken = new Promise(() => {});
  const late = client.subscribe({ cursor: "start", filter: { session }, onEvent: onLateEvent });
  await until(() => received.includes(1));
  assert.deepEqual(received, [0, 1]);
});

test("a command with free text is labelled, so that a capture ceiling hides the text", async () => {
  const { session, commands } = await startAgent();
  const { client } = newClient();
  /** @type {string[]} */
  const seen = [];
  client.connect({ filter: { session }, capture: "metadata", onEvent: (_, json) => seen.push(json) });
  await until(() => client.status.state === "live");
  const respond = { type: "control.attention.respond", subject: "q" };
  /** @type {[{type: string} & Record<string, unknown>, string | undefined][]} */
  const cases = [
    [{ ...respond, data: { answer: { text: "typed" } } }, "full"],
    [{ ...respond, data: { answer: { values: { name: "typed" } } } }, "full"],
    [{ ...respond, capture: undefined, data: { answer: { option: "deny", text: "typed" } } }, "full"],
    [{ ...respond, capture: "redacted", data: { answer: { text: "typed" } } }, "redacted"],
    [{ ...respond, data: { answer: { option: "allow", text: undefined } } }, undefined],
    [{ type: "control.cancel", data: { scope: "session", reason: "typed" } }, "full"],
    [{ type: "control.cancel", data: { scope: "session" } }, undefined],
    [{ type: "control.pause" }, undefined],
  ];
  for (const [command] of cases) assert.equal((await client.command({ ...command, session })).state, "accepted");
  assert.deepEqual(commands.map(({ capture }) => capture), cases.map(([, capture]) => capture));
  assert.ok(JSON.stringify(commands).includes("typed"));
  await until(() => seen.some((json) => json.includes('"control.pause"')));
  assert.ok(!seen.join().includes("typed"), seen.join());
});

test("a command from before connect is not overtaken on the new connection", async () => {
  const { session, types } = await startAgent();
  let delayMs = 0;
  const { client } = newClient(() => sleep(delayMs, token));
  client.subscribe({ filter: { session } });
  delayMs = 200;
  const pause = client.command({ type: "control.pause", session });
  delayMs = 0;
  /** @type {unknown[]} */
  const acknowledged = [];
  client.connect({ filter: { type: "tool.*" }, onEvent: ({ cause }) => acknowledged.push(cause) });
  const outcomes = await Promise.all([pause, client.command({ type: "control.resume", session })]);
  assert.deepEqual(acknowledged, outcomes.map(({ id }) => id));
  assert.deepEqual(types(), ["control.pause", "control.resume"]);
});

for (const [way, follow] of Object.entries(WAYS_TO_FOLLOW)) {
  test(`${way}, a command from onStatus does not overtake one that waited`, async () => {
    const { session, types } = await startAgent();
    const { client } = newClient();
    const onStatus = (/** @type {{state: string}} */ { state }) => state === "replaying" && client.command({ type: "control.resume", session });
    follow(client, session, { onStatus });
    assert.equal((await client.command({ type: "control.pause", session })).state, "accepted");
    await until(() => types().length === 2);
    assert.deepEqual(types(), ["control.pause", "control.resume"]);
  });

  test(`${way}, commands keep their order and the values of their calls`, async () => {
    const { session, commands } = await startAgent();
    const { client } = newClient();
    follow(client, session);
    const command = { type: "control.pause", session, data: { number: 0 } };
    const outcomes = [];
    for (; command.data.number < 50; command.data.number++) outcomes.push(client.command(command));
    command.session = "another";
    assert.deepEqual(new Set((await Promise.all(outcomes)).map(({ state }) => state)), new Set(["accepted"]));
    assert.deepEqual(commands.map(({ data }) => data?.number), [...outcomes.keys()]);
  });

  test(`${way}, close gives up a command and a roster request that wait for the connection`, async () => {
    const { session, types } = await startAgent();
    const { client } = newClient();
    follow(client, session);
    const [pause, roster] = [client.command({ type: "control.pause", session }, { timeoutMs: Infinity }), client.roster()];
    client.close();
    follow(client, session);
    await assert.rejects(roster, /not connected/);
    assert.deepEqual([(await pause).state, (await pause).reason], ["undelivered", "not-connected"]);
    assert.equal((await client.command({ type: "control.resume", session })).state, "accepted");
    assert.deepEqual(types(), ["control.resume"]);
  });

  test(`${way}, a command that was sent gets its acknowledgement after close`, async () => {
    const { session, commands, publish } = await startAgent({ acknowledges: false });
    const { client, sockets } = newClient();
    /** @type {string[]} */
    const received = [];
    follow(client, session, { onEvent: ({ type }) => received.push(type) });
    const pause = client.command({ type: "control.pause", session });
    await until(() => commands.length);
    client.close();
    received.length = 0;
    publish("run.finished");
    publish("control.accepted", { cause: commands[0].id });
    assert.equal((await pause).state, "accepted");
    await until(() => sockets.every((socket) => socket.readyState === socket.CLOSED));
    assert.deepEqual(received, []);
  });
}
