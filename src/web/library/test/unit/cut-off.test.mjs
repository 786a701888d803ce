// Checks `isCutOff` with a relay that is a function.
import assert from "node:assert/strict";
import { test } from "node:test";
import { Conversation, RelayChatTransport } from "../../answers.mjs";

test("an answer is cut off even if the page has asked between two pages of a recovery", async () => {
  const started = { session: "s", run: "r", epoch: 1, seq: 0, type: "run.started" };
  const salvaged = { ...started, seq: 1, type: "message.agent.replied", subject: "a", data: { salvages: "q" } };
  let stored = { events: [started], json: [], next: /** @type {string | null} */ (null) };
  let onGap = async () => {};
  /** @type {any} */
  const client = {
    async history(/** @type {string} */ session, /** @type {{before?: string}} */ { before }) {
      if (before) transport.isCutOff("a");
      return session === "s" && !before ? stored : { events: [], json: [], next: null };
    },
    subscribe: (/** @type {any} */ options) => void ({ onGap } = options),
  };
  const conversation = await Conversation.open(client, "s");
  const transport = new RelayChatTransport({ conversation });

  stored = { events: [salvaged], json: [], next: "older" };
  await onGap();
  assert.equal(transport.isCutOff("a"), true);
});
