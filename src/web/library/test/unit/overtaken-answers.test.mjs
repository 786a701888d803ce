// Checks a turn's late save against a record that already has later turns.
import assert from "node:assert/strict";
import { test } from "node:test";
import { Conversation } from "../../answers/conversation.js";
import { MESSAGE_TYPES, REGENERATION_TYPE, UPDATE_TYPE } from "../../answers/format.js";
import { mergeRecord } from "../../answers/record-merge.js";

/** @param {string} id @param {object} [fields] */
const question = (id, fields) => ({ type: MESSAGE_TYPES.user, subject: id, data: { text: id, ...fields } });
/** @param {string} id @param {object[]} parts @param {object} [fields] */
const answer = (id, parts, fields) => ({ type: MESSAGE_TYPES.assistant, subject: id, data: { parts, ...fields } });
/** @param {string} continues @param {object[]} parts */
const update = (continues, parts) => ({ type: UPDATE_TYPE, data: { continues, keep: 0, parts } });
/** @param {string} toolCallId */
const call = (toolCallId, state = "output-available") => ({ type: "tool-find", toolCallId, state });
const REGENERATION = { type: REGENERATION_TYPE, data: { follows: "q" } };

/** @param {number} epoch @param {object[]} events @returns {any[]} */
function turnOf(epoch, ...events) {
  const shared = { session: "s", run: `r${epoch}`, epoch, time: new Date(epoch).toISOString() };
  const start = { type: "run.started", data: {} };
  return [start, ...events].map((event, seq) => ({ ...event, ...shared, id: `${epoch}-${seq}`, seq }));
}

/** @param {any[]} events */
async function relayWith(events) {
  /** @type {any} */
  const history = async (/** @type {string} */ name) => ({ events: name === "s" ? events : [], json: [], next: null });
  return (await Conversation.read({ history }, "s", 1000)).conversation;
}

/**
 * Returns the messages and their calls after a late save, in a record that has no anchor.
 * @param {{saved: any[], own: any[], relayed?: any[]}} events Those of the record, of the late turn and of the relay.
 */
async function saveLate({ saved, own, relayed = [] }) {
  const first = mergeRecord({ version: 0, messages: [] }, await relayWith(saved));
  const record = { version: 1, messages: first.messages, checkpoint: { ...first.checkpoint, anchor: undefined } };
  const { messages } = mergeRecord(record, await relayWith(relayed), own);
  return messages.map(({ id, parts }) => id + parts.map(({ toolCallId }) => toolCallId ?? "").join("")).join();
}

test("a late regeneration does not replace an answer that was continued since", async () => {
  const first = turnOf(1, question("q"), answer("A", [call("x", "approval-requested")]));
  const own = turnOf(2, REGENERATION, answer("B", [call("y")], { parent: "q", removes: ["A"] }));
  assert.equal(await saveLate({ saved: [...first, ...turnOf(3, update("A", [call("x")]))], own }), "q,Ax");
  assert.equal(await saveLate({ saved: [...first, ...turnOf(3, question("next"))], own }), "q,By,next");
});

test("a late regeneration keeps its call although it replaces a denied one", async () => {
  const first = turnOf(1, question("q"), answer("A", [call("x"), { type: "step-start" }, call("y", "output-denied")]));
  const own = turnOf(2, REGENERATION, answer("B", [call("z")], { continues: "A", keep: 1, parent: "A", removes: [] }));
  assert.equal(await saveLate({ saved: [...first, ...turnOf(3, question("next"))], own }), "q,Axz,next");
});

test("a late answer is saved although another turn has salvaged the same regeneration", async () => {
  const first = turnOf(1, question("q"), answer("A", []));
  const salvage = answer("B", [call("x")], { parent: "q", removes: ["A"], salvages: "r2" });
  const own = turnOf(3, salvage, question("b"), answer("C", [call("y")]));
  const saved = [...first, ...own.slice(0, -1), ...turnOf(4, salvage, question("c"))];
  assert.equal(await saveLate({ saved, own }), "q,Bx,b,Cy,c");
});

test("a replaced answer does not return after many continuations of its successor", async () => {
  const own = turnOf(1, question("q"), answer("A", [call("x", "input-available")]));
  const regeneration = turnOf(2, REGENERATION, answer("B", [], { parent: "q", removes: ["A"] }));
  const updates = Array.from({ length: 40 }, (_, index) => turnOf(3 + index, update("B", [call("y")])));
  assert.equal(await saveLate({ saved: [...own, ...regeneration, ...updates.flat()], own }), "q,By");
});

test("the save of a step does not shorten the answer that a restoration has salvaged", async () => {
  const rows = [
    [call("x"), call("y", "input-available")],
    [call("x", "output-error"), call("y")],
  ];
  for (const parts of rows) {
    const own = turnOf(1, question("q"), answer("A", [call("x")], { partial: true }));
    const saved = turnOf(2, question("q", { restores: 2, restored: 1 }), answer("A", parts, { restored: 1 }));
    assert.equal(await saveLate({ saved, own, relayed: saved }), "q,Axy");
  }
});

test("a late save does not undo a removal that only the relay has", async () => {
  const own = turnOf(1, question("q"), answer("A", [call("x")]));
  const second = turnOf(2, question("b"), answer("B", []));
  const relayed = [...second, ...turnOf(3, question("c", { removes: ["A"] }))];
  assert.equal(await saveLate({ saved: [...own, ...second], own, relayed }), "q,b,B,c");
});
