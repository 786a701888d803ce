// Runs the guide's commands as written, in a copy of the chat example. They use fixed ports, so run this in a network namespace.
// Usage: AEP_PYTHON=PYTHON AEP_AXE=SCRIPT node --test-force-exit browser/guide.test.mjs GUIDE
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import fs from "node:fs";
import path from "node:path";
import { test } from "node:test";
import { startBrowser } from "./browser.mjs";
import { RELAY_BINARY, scratch, startProgram, until } from "../harness.mjs";
import { IDLE, Phone } from "./phone.mjs";
import { startModel } from "./scripted-model.mjs";

const SITE = "http://127.0.0.1:3000";
const RELAY = "http://127.0.0.1:8787";
const AGENT = "http://127.0.0.1:8000";
const CUT_OFF = /^assistant: [\d ]+\[Cut off\]$/;

const guide = process.argv[2];
const programs = [RELAY_BINARY, process.execPath, process.env.AEP_PYTHON ?? "/usr/bin/python3"];
const env = { HOME: scratch, PATH: [...programs.map((program) => path.dirname(program)), process.env.PATH].join(":") };
const blocks = [...fs.readFileSync(guide, "utf8").matchAll(/^```(\w+)\n([^]*?)^```/gm)];
const blocksIn = (/** @type {string[]} */ ...languages) =>
  blocks.filter((block) => languages.includes(block[1])).map((block) => block[2]);
const [preparing, serving, servingPython, erasing] = blocksIn("sh");

/** Returns the programs that the commands leave running. @param {string} commands */
async function run(commands) {
  const started = [];
  for (const line of commands.trim().split("\n")) {
    if (line.startsWith("npm install")) expectInstalled(line.split(" ").slice(2));
    // pip fails unless the environment has these packages, which CI pins.
    else if (line.startsWith("pip install")) execFileSync("sh", ["-c", `${line} --no-index --dry-run`], { env });
    else if (line.endsWith("&"))
      started.push(await startProgram("sh", ["-c", `exec env ${line.slice(0, -1)}`], /^/, { env }));
    else execFileSync("sh", ["-c", line], { env });
  }
  return started;
}

/** Checks that the project has these packages, which CI pins. @param {string[]} packages */
function expectInstalled(packages) {
  for (const wanted of packages) {
    const [, name, major = ""] = /^(?:\.\/)?(.+?)(?:-\*\.tgz|@(\d+))?$/.exec(wanted) ?? [];
    assert.ok(
      JSON.parse(fs.readFileSync(`../node_modules/${name}/package.json`, "utf8")).version.startsWith(major),
      wanted,
    );
  }
}

/** @param {string[]} urls */
async function waitFor(...urls) {
  for (const url of urls)
    await until(url, () =>
      fetch(url).then(
        ({ ok }) => ok,
        () => false,
      ),
    );
}

/** @returns {Promise<string>} */
const pageToken = async () =>
  /** @type {any} */ (await (await fetch(`${SITE}/api/token`, { method: "POST" })).json()).token;

/** Follows the guide's "Reload, open a second tab, and press Stop", and then asks again. @param {string} url */
async function reloadAndStop(url) {
  const first = await Phone.open(browser, url);
  const [prompts, stopped] = [model.prompts.length, model.stopped];
  await first.send("Count");
  await first.showsCounting();
  await first.tab.reload();
  await first.showsCounting();
  const second = await Phone.open(browser, url);
  await second.showsCounting();
  assert.deepEqual([model.prompts.slice(prompts), model.stopped], [[["user: Count"]], stopped]);

  await second.press("Stop");
  await until("the model's client disconnects", () => model.stopped > stopped);
  const stoppedView = { ...IDLE, messages: ["user: Count", CUT_OFF], buttons: ["Answer again", "Send"] };
  await second.shows(stoppedView);
  await second.tab.reload();
  const { messages } = await second.shows(stoppedView);
  await first.shows({ ...stoppedView, messages });

  await second.send("Thanks");
  for (const phone of [first, second])
    await phone.shows({ ...IDLE, messages: [...messages, "user: Thanks", "assistant: Got Thanks"] });
  assert.deepEqual(model.prompts.at(-1), ["user: Count", messages[1].replace("[Cut off]", ""), "user: Thanks"]);
  for (const { tab } of [first, second]) await tab.close();
}

fs.mkdirSync("node_modules/.bin", { recursive: true });
fs.symlinkSync("../vite/bin/vite.js", "node_modules/.bin/vite");
process.chdir("chat");
const sources = fs.readdirSync(".").map((file) => fs.readFileSync(file, "utf8"));
const model = await startModel();
const browser = await startBrowser();
await run(preparing);
const [server] = await run(serving);
await waitFor(`${RELAY}/healthz`, SITE);
/** @type {Awaited<ReturnType<typeof startProgram>>} */
let agent;
const refunds = () => agent.output().match(/^refund: .*/gm) ?? [];

// Each test continues from the one before it, as a reader of the guide does.
test("the guide's code is that of the example", async () => {
  const unindent = (/** @type {string} */ code) => code.replace(/^ +/gm, "");
  for (const code of blocksIn("toml", "js", "python"))
    assert.ok(
      sources.some((source) => unindent(source).includes(unindent(code))),
      code,
    );
  const shownPayload = JSON.parse(blocksIn("json")[0]);
  const payload = JSON.parse(Buffer.from((await pageToken()).split(".")[1], "base64url").toString());
  assert.deepEqual({ ...payload, exp: shownPayload.exp }, shownPayload);
});

test("the server refuses another user's conversation, and a request without an action", async () => {
  const post = (/** @type {object} */ body) =>
    fetch(`${SITE}/api/chat`, {
      method: "POST",
      headers: { "content-type": "application/json" },
      body: JSON.stringify(body),
    });
  assert.equal((await post({ id: "acme/anna/first" })).status, 403);
  const failed = await post({ id: "acme/ann/first" });
  assert.deepEqual([failed.status, await failed.text()], [400, "The request is invalid. Reload the page."]);
});

test("an answer streams through a reload, and a second tab stops it", () => reloadAndStop(SITE));

test("a Python agent's answer streams through a reload, and Stop reaches its model", async () => {
  await server.kill();
  [agent] = await run(servingPython);
  await waitFor(`${AGENT}/openapi.json`, SITE);
  await reloadAndStop(`${SITE}/?chat=python`);
  assert.equal(agent.output().match(/"POST \/chat HTTP\/1.1" 200/g)?.length, 2);
});

test("a Python agent's tool runs once after an approval, and never after a denial or another message", async () => {
  const phone = await Phone.open(browser, `${SITE}/?chat=refund`);
  const asking = { ...IDLE, buttons: ["Approve", "Deny", "Send"] };
  await phone.send("Refund");
  await phone.shows(asking);
  await phone.tab.reload();
  await phone.shows(asking);
  await phone.inspect("approval");
  assert.deepEqual(refunds(), []);
  await phone.press("Approve");
  const messages = ["user: Refund", "assistant: Got refunded[Done]"];
  await phone.shows({ ...IDLE, messages });

  await phone.send("Refund");
  await phone.press("Deny");
  messages.push("user: Refund", "assistant: Got The tool call was denied.[Denied]");
  await phone.shows({ ...IDLE, messages });

  await phone.send("Refund");
  await phone.shows(asking);
  await phone.send("Wait");
  messages.push("user: Refund", "assistant: [Not approved]", "user: Wait", "assistant: Got Wait");
  await phone.shows({ ...IDLE, messages });
  await phone.tab.reload();
  await phone.shows({ ...IDLE, messages });
  await phone.inspect("approvals-answered");
  assert.deepEqual(refunds(), ["refund: 20 euros for order A7"]);
});

test("the page shows that a Python agent has failed or died, and gets nothing of its model's error", async () => {
  const phone = await Phone.open(browser, `${SITE}/?chat=failures`);
  await phone.send("Fail");
  const failed = { alerts: ["The answer could not be finished."], buttons: ["Answer again", "Send"] };
  await phone.shows(failed);
  const stored = await (
    await fetch(`${RELAY}/history?session=acme/ann/failures&access_token=${await pageToken()}`)
  ).text();
  assert.ok(stored.includes("The answer has failed.") && !stored.includes("no such model"), stored);
  await until("the agent logs the error", () => agent.output().includes("no such model"));
  await phone.send("Count");
  await phone.showsCounting();
  await agent.kill();
  const { messages } = await phone.shows(failed);
  assert.match(messages.at(-1) ?? "", CUT_OFF);
  await phone.inspect("agent-died");
});

test("erasing the customer removes every conversation, and opening one does not restore it", async () => {
  const url = `${RELAY}/history?access_token=${await pageToken()}`;
  const sessions = async () => /** @type {any} */ (await (await fetch(url)).json()).sessions;
  assert.equal((await sessions()).length, 8);
  await run(erasing);
  assert.deepEqual(await sessions(), []);
  const phone = await Phone.open(browser, `${SITE}/?chat=refund`);
  await phone.shows({ banner: "This chat has been deleted.", messages: [], chats: [] });
  assert.deepEqual(await sessions(), []);
});
