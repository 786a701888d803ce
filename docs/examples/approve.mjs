// A bot that allows every request for the named tools, and leaves other questions to people.
//
// Usage: AEP_URL=http://127.0.0.1:8787 AEP_TOKEN=sesame node approve.mjs TOOL...
//
// It needs Node.js 22 and the package aep-relay-client. It saves nothing: after a restart, the relay lists the
// questions that still wait.
import { setTimeout as sleep } from "node:timers/promises";
import { RelayClient } from "aep-relay-client";

/** @typedef {import("aep-relay-client").OpenQuestion["event"]} Request */

const tools = process.argv.slice(2);
if (tools.length === 0) {
  console.error("usage: node approve.mjs TOOL...");
  process.exit(2);
}

const url = process.env.AEP_URL ?? "http://127.0.0.1:8787";
const client = new RelayClient({ url, token: process.env.AEP_TOKEN, agent: "approval-bot" });
/** The open questions that this process has begun to answer. @type {Set<string>} */
let handled = new Set();

/** @param {Request} request */
const keyOf = ({ session, id }) => JSON.stringify([session, id]);

/** Returns whether a request asks for permission and offers the option "allow". @param {Request} request */
const offersAllow = ({ data }) =>
  data?.kind === "permission" && Array.isArray(data.options) && data.options.some((option) => option?.id === "allow");

/** Answers a request, and tries again until the agent replies or the question closes. @param {Request} request */
async function approve(request) {
  const { id, session, subject } = request;
  // The command's id is the same after a restart, so that the agent recognizes a repeat.
  const command = { type: "control.attention.respond", id: `approve-${session}-${id}`, session, subject: id };
  while (handled.has(keyOf(request))) {
    const { state, reason } = await client.command({ ...command, data: { answer: { option: "allow" } } });
    console.log(JSON.stringify({ session, tool: subject, state, reason }));
    if (state === "accepted" || state === "rejected") return;
    await sleep(2000);
  }
}

client.watchQuestions({
  filter: { subject: tools },
  onChange(questions, { incomplete }) {
    if (incomplete) console.error("the relay's table or store has overflowed, so questions may be missing");
    handled = new Set(questions.map(({ event }) => keyOf(event)).filter((key) => handled.has(key)));
    for (const { event, answerable, reason } of questions) {
      if (reason === "unauthorized") console.error(`this token may not answer ${keyOf(event)}`);
      if (!answerable || !offersAllow(event) || handled.has(keyOf(event))) continue;
      handled.add(keyOf(event));
      approve(event);
    }
  },
  onStatus({ state, reason }) {
    console.error(reason ? `${state}: ${reason}` : state);
    if (state === "failed") process.exit(1);
  },
});
