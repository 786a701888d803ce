// Checks what a viewer's client does: joins with `last-N`, selects by prefix, counts viewers and obeys the read rate.
import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";
import { test } from "node:test";
import { RelayClient } from "aep-relay-client";
import { jwt, startRelay, until } from "../harness.mjs";

/** @typedef {Awaited<ReturnType<typeof startRelay>>} Relay */
/** @typedef {import("node:test").TestContext} TestContext */

const ANONYMOUS = '[auth.anonymous]\nread = [{ filter = { session = "public/*" } }]\n';
const token = jwt("operator", { publish: true, read: true, command: true });
const relay = await startRelay({ config: ANONYMOUS });
const { url } = relay;
const { WebSocket } = globalThis;

/** @param {number} from @param {number} to */
const range = (from, to) => Array.from({ length: to - from }, (_, index) => from + index);
/** Returns the names under which `follow` records events. @param {string} session @param {number} from @param {number} to */
const names = (session, from, to) => range(from, to).map((seq) => `${session}:${seq}`);

/** @param {string} session @param {number} seq @param {object} [attributes] */
function eventOf(session, seq, attributes) {
  const envelope = { aep: "0.1", time: new Date().toISOString(), source: "aep://agent", agent: "agent" };
  return { ...envelope, id: `${session}:${seq}`, type: "run.started", session, seq, ...attributes };
}

/** @param {Relay} to @param {string} session @param {number[]} seqs @param {object} [attributes] */
async function publish(to, session, seqs, attributes) {
  const body = seqs.map((seq) => JSON.stringify(eventOf(session, seq, attributes))).join("\n");
  const headers = { authorization: `Bearer ${token}`, "content-type": "application/x-ndjson" };
  assert.equal((await fetch(`${to.url}/events`, { method: "POST", headers, body })).status, 202);
}

/**
 * Connects a new client, and records its events and gaps in one list.
 * @param {TestContext} context @param {import("aep-relay-client").ClientOptions} options @param {import("aep-relay-client").Subscription} subscription
 */
function follow(context, options, subscription) {
  const client = new RelayClient(options);
  context.after(() => client.close());
  const record = { client, received: /** @type {string[]} */ ([]), states: /** @type {string[]} */ ([]) };
  client.connect({
    onEvent: ({ id }) => record.received.push(id),
    onGap: ({ reason }) => record.received.push(reason),
    onStatus: ({ state }) => record.states.push(state),
    ...subscription,
  });
  return { ...record, reaches: (/** @type {string} */ state) => until(state, () => client.status.state === state) };
}

/**
 * Returns a WebSocket class whose first connections break after some events. Each breaks once its `meanwhile` is done.
 * @param {{events: number, meanwhile?: () => Promise<unknown>}[]} cuts
 */
function breakingSocket(cuts) {
  return class extends WebSocket {
    /** @param {string} address */
    constructor(address) {
      super(address);
      const cut = cuts.shift();
      let events = 0;
      this.addEventListener("message", (message) => {
        if (!cut) return;
        if (events === cut.events) return message.stopImmediatePropagation();
        if (JSON.parse(message.data).type.includes(".") && ++events === cut.events)
          Promise.resolve(cut.meanwhile?.()).then(() => this.close());
      });
    }
  };
}

test("an anonymous viewer gets each session's newest events and then live ones", async (context) => {
  for (const session of ["public/a", "public/b", "private/a"]) await publish(relay, session, range(0, 60));
  const filter = { session: ["public/a", "public/b", "private/a"] };
  const { received, reaches, states } = follow(context, { url }, { cursor: "last-50", filter });
  await reaches("live");
  for (const session of ["private/a", "public/a"]) await publish(relay, session, [60]);
  await until("the live event", () => received.includes("public/a:60"));

  const of = (/** @type {string} */ session) => received.filter((name) => name.startsWith(session));
  assert.deepEqual([of("public/a"), of("public/b")], [names("public/a", 10, 61), names("public/b", 10, 60)]);
  assert.deepEqual([received.length, states], [101, ["connecting", "replaying", "live"]]);
});

/** Each join asks for the newest 10 of the events 0 to 19. A cut gives the events received, and the session's length afterwards. */
// prettier-ignore
const INTERRUPTIONS = [
  { name: "nothing is published", cuts: [[4, 20]], ranges: [[10, 20]] },
  { name: "only the cursor is lost", cuts: [[10, 22]], ranges: [[10, 22]] },
  { name: "the attempts overlap by one event", cuts: [[4, 23]], ranges: [[10, 23]] },
  { name: "one event lies between the attempts", cuts: [[4, 25]], ranges: [[10, 14], [15, 25]] },
  { name: "a second cut comes among the repeats", cuts: [[6, 20], [2, 25]], ranges: [[10, 25]] },
  { name: "only the second cut loses events", cuts: [[4, 22], [4, 40]], ranges: [[10, 16], [30, 40]] },
];

for (const [index, { name, cuts, ranges }] of INTERRUPTIONS.entries()) {
  test(`an interrupted join delivers each event once and reports each gap if ${name}`, async (context) => {
    const session = `public/cut-${index}`;
    let length = 0;
    const growTo = async (/** @type {number} */ to) =>
      to > length && publish(relay, session, range(length, (length = to)));
    await growTo(20);
    const WebSocket = breakingSocket(cuts.map(([events, to]) => ({ events, meanwhile: () => growTo(to) })));
    const { received, reaches } = follow(context, { url, WebSocket }, { cursor: "last-10", filter: { session } });
    await reaches("live");
    const expected = ranges.flatMap(([from, to]) => ["interrupted-join", ...names(session, from, to)]).slice(1);
    assert.deepEqual(received, expected);
  });
}

test("an interrupted join reports a gap if the relay has lost the session", async (context) => {
  const forgetful = await startRelay({ config: ANONYMOUS });
  await publish(forgetful, "public/a", range(0, 10));
  const WebSocket = breakingSocket([{ events: 2, meanwhile: () => forgetful.kill().then(() => forgetful.restart()) }]);
  const subscription = { cursor: "last-10", filter: { session: "public/a" } };
  const { received, reaches } = follow(context, { url: forgetful.url, WebSocket }, subscription);
  await reaches("live");
  assert.deepEqual(received, [...names("public/a", 0, 2), "interrupted-join"]);
});

test("a handler that closes the client at a join's gap gets nothing more", async (context) => {
  const session = "public/closed-at-gap";
  await publish(relay, session, range(0, 5));
  const WebSocket = breakingSocket([{ events: 1, meanwhile: () => publish(relay, session, range(5, 20)) }]);
  const onGap = () => viewer.client.close();
  const viewer = follow(context, { url, WebSocket }, { cursor: "last-5", filter: { session }, onGap });
  await viewer.reaches("closed");
  assert.deepEqual(viewer.received, names(session, 0, 1));
});

test("a handler that changes to another session during a join gets no gap", async (context) => {
  const [left, chosen] = ["public/left", "public/chosen"];
  for (const session of [left, chosen]) await publish(relay, session, range(0, 3));
  const client = new RelayClient({ url });
  context.after(() => client.close());
  const received = /** @type {string[]} */ ([]);
  /** @type {import("aep-relay-client").Subscription} */
  const join = {
    cursor: "last-3",
    onEvent: ({ id }) => void (received.push(id) === 1 && client.connect({ ...join, filter: { session: chosen } })),
    onGap: ({ reason }) => received.push(reason),
  };
  client.connect({ ...join, filter: { session: left } });
  await until("live", () => client.status.state === "live");
  assert.deepEqual(received, [...names(left, 0, 1), ...names(chosen, 0, 3)]);
});

test("a viewer that is live resumes from its cursor, beyond the N of its join", async (context) => {
  const session = "public/resumed";
  await publish(relay, session, range(0, 5));
  const WebSocket = breakingSocket([{ events: 3, meanwhile: () => publish(relay, session, range(6, 20)) }]);
  const { received, reaches } = follow(context, { url, WebSocket }, { cursor: "last-2", filter: { session } });
  await reaches("live");
  await publish(relay, session, [5]);
  await until("the last event", () => received.includes(`${session}:19`));
  assert.deepEqual(received, names(session, 3, 20));
});

test("a refused join fails with the relay's reason, and is not retried", async (context) => {
  const sessions = (/** @type {number} */ count) => ({ session: range(0, count).map((index) => `public/${index}`) });
  for (const [cursor, filter, reason] of /** @type {const} */ ([
    ["last-50", undefined, /session/],
    ["last-50", { type: "run.*" }, /session/],
    ["last-50", sessions(101), /100/],
    ["last-1001", sessions(1), /1,?000/],
    ["last-99999999999999999999999", sessions(1), /last-/],
    ["last-0", sessions(1), /last-/],
    ["last-x", sessions(1), /last-/],
  ])) {
    const { client, states } = follow(context, { url }, { cursor, filter });
    await until("the relay's response", () => states.length > 1);
    assert.deepEqual(states, ["connecting", "failed"], cursor);
    assert.match(client.status.reason ?? "", reason);
  }
  await follow(context, { url }, { cursor: "last-1000", filter: sessions(100) }).reaches("live");
});

test("every call that reads obeys a prefix", async (context) => {
  const question = { type: "attention.requested", data: { kind: "permission" } };
  for (const session of ["globex/s", "acme/s"]) await publish(relay, session, [0], question);
  const prefix = "acme/";
  const { client, received } = follow(context, { url, token }, { cursor: "start", prefix });
  const watch = client.watchQuestions({ prefix });
  await until("the watch is live", () => watch.status.state === "live" && client.status.state === "live");
  await publish(relay, "none", [0], { type: "agent.started", session: undefined, seq: undefined });
  for (const session of ["globex/s", "acme/s"]) await publish(relay, session, [1], question);
  await until("the new question", () => watch.questions.length > 1 && received.length > 1);

  const ids = (/** @type {import("aep-relay-client").OpenQuestion[]} */ list) =>
    list.map(({ event }) => event.id).sort();
  const { questions } = await client.questions({ prefix });
  assert.deepEqual([received, ids(watch.questions), ids(questions)], Array(3).fill(names("acme/s", 0, 2)));
  assert.deepEqual(
    (await client.sessions({ prefix })).sessions.map(({ session }) => session),
    ["acme/s"],
  );
  assert.deepEqual((await client.history("globex/s", { prefix })).events, []);
  assert.deepEqual([client.status.state, watch.status.state], ["live", "live"]);
});

test("a command is acknowledged in a session outside the subscription's prefix", async (context) => {
  const session = "globex/commanded";
  const agent = new WebSocket(`${url.replace("http", "ws")}/socket?access_token=${token}`);
  context.after(() => agent.close());
  await once(agent, "open");
  agent.addEventListener("message", ({ data }) => {
    const { type, id } = JSON.parse(data);
    if (type === "control.pause")
      agent.send(JSON.stringify(eventOf(session, 1, { type: "control.accepted", cause: id })));
  });
  agent.send(JSON.stringify({ type: "hello", versions: ["0.1"], role: "emitter" }));
  agent.send(JSON.stringify(eventOf(session, 0)));

  const { client } = follow(context, { url, token }, { prefix: "acme/" });
  await until("the claim", async () => (await client.roster()).entries.some((claim) => claim.session === session));
  assert.equal((await client.command({ type: "control.pause", session })).state, "accepted");
  assert.equal(client.status.state, "live");
});

test("if the relay ignores a subscription's prefix, no other session reaches the caller", async (context) => {
  await publish(relay, "initech/s", [0], { type: "attention.requested", data: { kind: "permission" } });
  class WithoutPrefix extends WebSocket {
    /** @param {string} text */
    send(text) {
      super.send(JSON.stringify({ ...JSON.parse(text), prefix: undefined }));
    }
  }
  const prefix = "nobody/";
  const { client, received, reaches } = follow(
    context,
    { url, token, WebSocket: WithoutPrefix },
    { cursor: "start", prefix },
  );
  await reaches("failed");
  assert.deepEqual(received, []);
  assert.match(client.status.reason ?? "", /ignores `prefix`/);
});

test("an option that would be ignored is refused", async () => {
  const client = new RelayClient({ url, token });
  /** @type {any[]} */
  const mistakes = [{ agent: "a" }, { sessions: ["s"] }, { fliter: {} }, { type: undefined }, "acme/"];
  mistakes.push(...[undefined, null, "", ["acme/"]].map((prefix) => ({ prefix })));
  for (const options of [...mistakes, { session: "s" }]) {
    for (const method of /** @type {const} */ (["connect", "subscribe", "watchQuestions"]))
      assert.throws(() => client[method](options), TypeError);
    for (const request of [
      () => client.sessions(options),
      () => client.history("s", options),
      () => client.viewers("s", options),
    ])
      await assert.rejects(request, TypeError);
  }
  for (const options of mistakes) await assert.rejects(client.questions(options), TypeError);
  assert.throws(
    () => new RelayClient({ url, ...{ prefix: "acme/" } }),
    /`prefix` is not an option of this call: use url, /,
  );
  assert.equal(client.status.state, "closed");
});

test("an anonymous client counts the viewers of public sessions only", async (context) => {
  const session = "public/counted";
  const viewers = range(0, 2).map(() => follow(context, { url }, { cursor: "last-1", filter: { session } }));
  await Promise.all(viewers.map(({ reaches }) => reaches("live")));
  const client = new RelayClient({ url });
  assert.deepEqual(await client.viewers(session), { session, viewers: 2 });
  await assert.rejects(client.viewers("private/a"), { name: "RelayError", code: "unauthorized" });
  await assert.rejects(client.viewers(JSON.parse("null")), TypeError);
});

test("a page above the read rate is requested again after Retry-After", async (context) => {
  const limited = await startRelay({ config: ANONYMOUS, args: ["--anonymous-read-rate", "64KiB"] });
  await publish(limited, "public/a", range(0, 200), { padding: "x".repeat(700) });
  const client = new RelayClient({ url: limited.url });
  const requests = context.mock.method(globalThis, "fetch");
  for (let page = 0; page < 2; page++)
    assert.equal((await client.history("public/a", { limit: 200 })).events.length, 200);
  const statuses = await Promise.all(requests.mock.calls.map(async ({ result }) => (await result)?.status));
  // The client waits long enough for its one repeat to succeed.
  assert.deepEqual(statuses, [200, 429, 200]);
});

test("an abort ends the wait after a 429, and another server's 429 is thrown", async (context) => {
  let body = '{"error":"limit-exceeded"}';
  const server = http.createServer((_, response) => response.writeHead(429, { "retry-after": "3600" }).end(body));
  context.after(() => server.close());
  await once(server.listen(0, "127.0.0.1"), "listening");
  const { port } = /** @type {import("node:net").AddressInfo} */ (server.address());
  const client = new RelayClient({ url: `http://127.0.0.1:${port}` });

  await assert.rejects(client.sessions({ signal: AbortSignal.timeout(500) }), { name: "TimeoutError" });
  body = "<h1>Too many requests</h1>";
  await assert.rejects(client.sessions(), { status: 429, isForeign: true });
});
