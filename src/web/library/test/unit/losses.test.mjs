// Checks what readers and records make of lost events, with a relay that is a function.
import assert from "node:assert/strict";
import { test } from "node:test";
import { Conversation } from "../../answers/conversation.js";
import { cutOffIds } from "../../answers/cut-off.js";
import { MESSAGE_TYPES } from "../../answers/format.js";
import { mergeRecord } from "../../answers/record-merge.js";

/**
 * Returns a finished turn's events. A capital letter is an answer.
 * @param {number} epoch @param {Record<string, object>} messages The further fields, by id. @returns {any[]}
 */
function turnOf(epoch, messages) {
  const events = [
    { type: "run.started", data: epoch > 1 ? { follows_messages: true, previous: { epoch: epoch - 1, seq: 3 } } : {} },
    ...Object.entries(messages).map(([id, fields]) => ({
      type: id === id.toLowerCase() ? MESSAGE_TYPES.user : MESSAGE_TYPES.assistant,
      subject: id,
      data: { text: id, ...fields },
    })),
    { type: "run.finished", data: {} },
  ];
  const time = new Date(epoch).toISOString();
  return events.map((event, seq) => ({
    ...event,
    id: `${epoch}-${seq}`,
    session: "s",
    run: `r${epoch}`,
    epoch,
    seq,
    time,
  }));
}

/** @param {any[]} events @param {object} [flags] */
async function read(events, flags) {
  /** @type {any} */
  const history = async (/** @type {string} */ session) =>
    session === "s" ? { events, json: [], next: null, ...flags } : { events: [], json: [], next: null };
  return (await Conversation.read({ history }, "s", 1000)).conversation;
}

/** @param {readonly {id: string}[]} messages */
const idsOf = (messages) => messages.map(({ id }) => id).join("");
const EVENTS = [...turnOf(1, { a: {}, A: {} }), ...turnOf(2, { b: {}, B: {} }), ...turnOf(3, { c: {}, C: {} })];

test("`damaged` makes a conversation incomplete only if an event is missing", async () => {
  const flags = { damaged: true, last: { epoch: 3, seq: 3 } };
  assert.equal((await read(EVENTS, flags)).incomplete, false);
  for (let index = 0; index < EVENTS.length; index++)
    for (const count of [1, 4])
      assert.equal((await read(EVENTS.toSpliced(index, count), flags)).incomplete, true, `${count} from ${index}`);
});

test("an edit whose parent has expired still replaces the later messages", async () => {
  const events = [...EVENTS, ...turnOf(4, { b: { parent: "A" }, D: {} })];
  assert.equal(idsOf((await read(events.slice(6), { evicted: true })).messages), "bD");
});

test("wherever expiry cuts the events, the record keeps exactly its messages", async () => {
  const events = [...EVENTS, ...turnOf(4, { b: { parent: "A", removes: ["B", "c", "C"] }, D: {} })];
  for (const savedEvents of [12, 14, 16]) {
    const record = {
      version: 1,
      ...mergeRecord({ version: 0, messages: [] }, await read(events.slice(0, savedEvents))),
    };
    for (let expired = 1; expired <= savedEvents; expired++) {
      const { messages, checkpoint } = mergeRecord(record, await read(events.slice(expired), { evicted: true }));
      assert.deepEqual([idsOf(messages), checkpoint.needsRestoration], ["aAbD", true]);
    }
  }
});

test("a restoration that has stopped halfway does not shorten the record", async () => {
  const record = { version: 1, ...mergeRecord({ version: 0, messages: [] }, await read(EVENTS)) };
  const half = turnOf(4, { a: { restores: 6, restored: 2 }, A: { restored: 2 }, b: { restored: 2 } }).slice(0, -1);
  for (const events of [[...EVENTS, ...half], half, half.slice(2)])
    assert.equal(idsOf(mergeRecord(record, await read(events)).messages), "aAbBcC");
});

test("a user message that a restoration has overtaken is saved", async () => {
  const own = turnOf(2, { b: {} });
  const restoration = turnOf(3, { a: { restores: 2, restored: 1 }, A: { restored: 1 } });
  const record = { version: 2, ...mergeRecord({ version: 0, messages: [] }, await read(restoration)) };
  const { messages, checkpoint } = mergeRecord(record, await read([...own, ...restoration]), own);
  assert.deepEqual([idsOf(messages), checkpoint.needsRestoration], ["aAb", true]);
});

test("of two first messages that are sent at once, the one that arrives late keeps its place", async () => {
  for (const greeting of [[], turnOf(1, { G: {} })])
    for (const arrived of [0, 1]) {
      const epoch = greeting.length ? 2 : 0;
      const [late, early] = [turnOf(epoch, { a: {} }), turnOf(epoch + 1, { b: {}, B: {} })];
      const first = await read([...greeting, ...late.slice(0, arrived), ...early.slice(0, 2)]);
      const record = { version: 1, ...mergeRecord({ version: 0, messages: [] }, first) };
      const { messages, checkpoint } = mergeRecord(record, await read([...greeting, ...late, ...early]));
      assert.deepEqual([idsOf(messages), checkpoint.needsRestoration], [greeting.length ? "GabB" : "abB", undefined]);
    }
});

test("without an anchor, a user message that sorts before the checkpoint is saved, unless an edit removes it", async () => {
  const own = turnOf(2, { b: {} });
  for (const removes of [[], ["b"]]) {
    const [before, after] = [turnOf(1, { a: {}, A: {} }), turnOf(3, { c: { removes } })];
    const { messages, checkpoint } = mergeRecord({ version: 0, messages: [] }, await read([...before, ...after]));
    const record = { version: 1, messages, checkpoint: { ...checkpoint, anchor: undefined } };
    const merged = mergeRecord(record, await read([...before, ...own, ...after]), own);
    assert.equal(idsOf(merged.messages), removes.length ? "aAc" : "aAcb");
  }
});

test("a server completes its answer after another one has saved it without a middle step", async () => {
  const step = (/** @type {number} */ keep) => ({ continues: "A", keep, partial: true });
  const own = turnOf(1, { a: {}, A: { partial: true }, B: step(1), C: step(2), D: step(3) });
  const first = { version: 1, ...mergeRecord({ version: 0, messages: [] }, await read(own.slice(0, 3))) };
  const relay = await read([own[0], own[1], own[5]]);
  const gapped = { version: 2, ...mergeRecord(first, relay) };
  const { messages } = mergeRecord(gapped, relay, own);
  assert.equal(messages[1].parts.map(({ text }) => text).join(""), "ABCD");
});

test("a stopped answer is cut off without its turn's end, and a whole one is not", async () => {
  for (const cut_off of [true, undefined])
    assert.equal(cutOffIds(await read(turnOf(1, { a: {}, A: { cut_off } }).slice(0, -1))).has("A"), cut_off === true);
});
