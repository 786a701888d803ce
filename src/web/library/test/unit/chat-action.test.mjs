// Checks which requests of a page the server accepts.
import assert from "node:assert/strict";
import { test } from "node:test";
import { parseAction } from "../../answers/chat-action.js";
import { Refusal } from "../../answers/refusals.js";

const SEND = { type: "send", id: "a", parts: [{ type: "text", text: "hello" }] };

test("a well-formed action is accepted", () => {
  for (const action of [SEND, { type: "regenerate", id: "a" }]) assert.equal(parseAction({ action }), action);
});

test("a malformed action is a bad request", () => {
  const changes = [
    { type: "other" },
    { id: "" },
    { parts: undefined },
    { parts: [{ type: "text" }] },
    { removes: [1] },
  ];
  for (const change of changes) assert.throws(() => parseAction({ action: { ...SEND, ...change } }), { status: 400 });
});

test("an action of another version is refused", () => {
  assert.throws(() => parseAction({ action: { ...SEND, version: 0 } }), Refusal);
});
