// Checks which stored messages form a conversation's current branch.
import assert from "node:assert/strict";
import { test } from "node:test";
import { Branch, currentBranch } from "../../answers/branch.js";
import { MESSAGE_TYPES } from "../../answers/format.js";

/** Returns a message's event. A capital letter is an answer. @param {string} id @param {object} [data] */
function stored(id, data = {}, run = id.toLowerCase()) {
  const type = id === id.toLowerCase() ? MESSAGE_TYPES.user : MESSAGE_TYPES.assistant;
  return { id: `event-${id}`, type, run, subject: id, data: { text: id, ...data } };
}

/** Each row has the events that follow a, A, b and B, the branch, and the discarded messages. @type {[string, ReturnType<typeof stored>[], string, string[]][]} */
const ROWS = [
  ["a message without a parent is appended", [stored("c")], "aAbBc", []],
  ["an event of another type is ignored", [{ ...stored("c"), type: "run.started" }], "aAbB", []],
  [
    "an edit replaces all after its parent",
    [stored("c", { parent: "A" })],
    "aAc",
    ["b replaced by c", "B replaced by c"],
  ],
  [
    "a null parent replaces everything",
    [stored("c", { parent: null })],
    "c",
    [..."aAbB"].map((id) => `${id} replaced by c`),
  ],
  [
    "a parent keeps its continuations",
    [stored("C", { continues: "B" }), stored("d"), stored("e", { parent: "B" })],
    "aAbBCe",
    ["d replaced by e"],
  ],
  ["an unknown parent hides nothing", [stored("c", { parent: "lost" })], "aAbBc", []],
  [
    "a user's repeated id replaces the later messages too",
    [stored("b")],
    "aAb",
    ["b replaced by b", "B replaced by b"],
  ],
  ["an answer's repeated id replaces only that answer", [stored("A")], "aAbB", ["A replaced by A"]],
  ["a removal takes only the named messages", [stored("c", { removes: ["A"] })], "abBc", ["A removed by c"]],
  [
    "a removal takes a message's continuations",
    [stored("C", { continues: "B" }), stored("d", { removes: ["B"] })],
    "aAbd",
    ["B removed by d", "C removed by d"],
  ],
  [
    "a restoration begins again",
    [stored("c", { restores: true })],
    "c",
    [..."aAbB"].map((id) => `${id} replaced by c`),
  ],
  [
    "a resent submission appears once",
    [stored("c", { submission: 1 }), stored("d", { submission: 1, resent: true })],
    "aAbBc",
    ["d duplicate by d"],
  ],
  ["a salvaged copy yields to its turn's own answer", [stored("C", { salvages: "b" })], "aAbB", ["C duplicate by C"]],
  ["a salvaged copy stays if its turn has no answer", [stored("c"), stored("D", { salvages: "c" })], "aAbBcD", []],
];

for (const [title, events, branch, discards] of ROWS) {
  test(title, () => {
    const { messages, discarded } = currentBranch([...[..."aAbB"].map((id) => stored(id)), ...events]);
    assert.equal(messages.map(({ id }) => id).join(""), branch);
    assert.deepEqual(
      [...discarded].map(([{ text }, { reason, by }]) => `${text} ${reason} by ${by.id}`),
      discards,
    );
  });
}

test("a branch reports a missing parent or start, until a restoration", () => {
  const lacks = (/** @type {ReturnType<typeof stored>[]} */ ...events) => {
    const { lacksParent, lacksStart } = currentBranch(events);
    return [lacksParent, lacksStart];
  };
  assert.deepEqual(lacks(stored("b", { parent: "A" })), [false, false]);
  assert.deepEqual(lacks(stored("b"), stored("c", { parent: "A" })), [true, false]);
  assert.deepEqual(lacks(stored("B", { continues: "A" })), [false, true]);
  assert.deepEqual(lacks(stored("B", { continues: "A" }), stored("c", { restores: true })), [false, false]);
});

test("wherever expiry cuts the events, no replaced message returns", () => {
  // Version 0.11.0 stored only `parent`.
  for (const fields of [{ parent: "A" }, { parent: "A", removes: ["B", "c", "C"] }]) {
    const events = [...[..."aAbBcC"].map((id) => stored(id)), stored("b", fields), stored("D")];
    for (let expired = 1; expired < events.length; expired++) {
      const branch = new Branch(true);
      for (const event of events.slice(expired)) branch.add(event);
      const ids = branch.messages.map(({ id }) => id).join("");
      assert.ok(ids && "aAbD".endsWith(ids), `${ids} after ${expired} events have expired`);
    }
  }
});
