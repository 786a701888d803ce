// Checks the limits and a race of the server's cache, with a relay that is a function.
import assert from "node:assert/strict";
import { test } from "node:test";
import v8 from "node:v8";
import vm from "node:vm";
import { HistoryCache } from "../../answers/history-cache.js";

v8.setFlagsFromString("--expose-gc");
const collectGarbage = vm.runInNewContext("gc");
const CACHE_BYTES = 8 << 20;

/** @param {number} seq @param {string} data */
function eventOf(seq, data) {
  const type = seq % 2 ? "message.agent.replied" : "message.user.submitted";
  return `{"id":"${seq}","seq":${seq},"type":"${type}","capture":"full","data":${data}}`;
}

/**
 * Reads a conversation's first page, and returns its events and whether the cache has served them.
 * @param {HistoryCache} cache @param {string} name @param {string[]} stored The JSON of the relay's events.
 * @param {string[]} [arriving] Events that arrive just after the relay has counted the others.
 */
async function readPage(cache, name, stored, arriving = []) {
  const [first, latest] = [stored[0], stored[stored.length - 1]].map((json) => JSON.parse(json));
  let isCached = true;
  const history = cache.historyFor(name, {
    async history(_, { limit = 1000 } = {}) {
      isCached &&= limit < 1000;
      const json = [...stored, ...arriving].slice(-limit);
      return { events: json.map((event) => JSON.parse(event)), json, next: null, cursor: "", evicted: false };
    },
    summary: async () => ({ session: name, events: stored.length, first, latest }),
  });
  return { events: (await history(name)).events, isCached };
}

/**
 * Reads a conversation of one message, and returns whether the cache has served it.
 * @param {HistoryCache} cache @param {string} name @param {string} data
 */
async function read(cache, name, data) {
  return (await readPage(cache, name, [eventOf(0, data)])).isCached;
}

test("the cache stays within its memory, however many users it has and whatever they store", async () => {
  /** @type {[number, unknown][]} */
  const rows = [
    [20_000, { text: "short" }],
    [1000, { text: "x".repeat(66_000) }],
    [200, { text: "狐".repeat(66_000) }],
    [30, { metadata: Array(22_000).fill({}) }],
    [30, { metadata: Array(14_000).fill([[]]) }],
  ];
  for (const [users, data] of rows) {
    const cache = new HistoryCache({ cacheBytes: CACHE_BYTES, historyBytes: Infinity });
    const json = JSON.stringify(data);
    const heapBytes = () => (collectGarbage(), process.memoryUsage().heapUsed);
    const before = heapBytes();
    for (let user = 0; user < users; user++) await read(cache, `user/${user}`, json);
    assert.ok(heapBytes() - before < 1.25 * CACHE_BYTES, json.slice(0, 20));
    const served = [await read(cache, `user/${users - 1}`, json), await read(cache, "user/0", json)];
    assert.deepEqual(served, [json.length > 100, false], json.slice(0, 20));
  }
});

test("a conversation in use stays, and one that is too large pushes out no other", async () => {
  const cache = new HistoryCache({ cacheBytes: 500_000, historyBytes: Infinity });
  const [long, tooLong] = [70_000, 300_000].map((length) => JSON.stringify({ text: "x".repeat(length) }));
  await read(cache, "busy", long);
  for (const name of ["a", "b", "c", "d"]) {
    await read(cache, name, long);
    await read(cache, "huge", tooLong);
    assert.ok(await read(cache, "busy", long));
  }
  assert.equal(await read(cache, "huge", tooLong), false);
});

test("a late event is not missed when a new one arrives during the check", async () => {
  const cache = new HistoryCache({ cacheBytes: CACHE_BYTES, historyBytes: Infinity });
  const [a, b, c, d, e] = [0, 1, 2, 3, 4].map((seq) => eventOf(seq, `"${"x".repeat(40_000)}"`));
  await readPage(cache, "name", [a, c, d]);
  const { events } = await readPage(cache, "name", [a, b, c, d], [e]);
  assert.equal(events.map(({ seq }) => seq).join(), "0,1,2,3,4");
});
