// Checks the limit of the server's cache, with a relay that is a function.
import assert from "node:assert/strict";
import { test } from "node:test";
import v8 from "node:v8";
import vm from "node:vm";
import { HistoryCache } from "../../answers/history-cache.js";

v8.setFlagsFromString("--expose-gc");
const collectGarbage = vm.runInNewContext("gc");
const CACHE_BYTES = 8 << 20;

/**
 * Reads a conversation of one message, and returns whether the cache has served it.
 * @param {HistoryCache} cache @param {string} name @param {string} data
 */
async function read(cache, name, data) {
  const json = `{"id":"1","type":"message.user.submitted","session":"${name}","data":${data}}`;
  const event = JSON.parse(json);
  const history = cache.historyFor(name, {
    history: async () => ({ events: [event], json: [json], next: null, cursor: "", evicted: false }),
    summary: async () => ({ session: name, events: 1, first: event, latest: event }),
  });
  return (await history(name)).json.length === 0;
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
