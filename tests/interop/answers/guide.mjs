// Runs the guide's files and commands as written. They use fixed ports, so run this in a network namespace.
// Usage: node guide.mjs RELAY_BINARY GUIDE
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import fs from "node:fs";
import http from "node:http";
import path from "node:path";
import { startBrowser } from "./browser.mjs";
import { runTests, scratch, sleep, startProgram, until } from "./harness.mjs";

const [binary, guide] = process.argv.slice(2);
const env = { HOME: scratch, PATH: [path.dirname(binary), path.dirname(process.execPath), process.env.PATH].join(":") };
const blocks = [...fs.readFileSync(guide, "utf8").matchAll(/(?:Save this as `(.+)`:\n\n)?^```(\w+)\n([^]*?)^```/gm)];
const blocksIn = (/** @type {string} */ language) => blocks.filter((block) => block[2] === language).map((block) => block[3]);
const [starting, building, erasing] = blocksIn("sh");

/** @param {string} commands */
async function run(commands) {
  for (const line of commands.trim().split("\n")) {
    if (line.startsWith("npm install")) expectInstalled(line.split(" ").slice(2));
    else if (line.endsWith("&")) await startProgram("sh", ["-c", `exec env ${line.slice(0, -1)}`], /^/, { env });
    else execFileSync("sh", ["-c", line], { env });
  }
}

/** Checks that the project has these packages, which CI pins. @param {string[]} packages */
function expectInstalled(packages) {
  for (const wanted of packages) {
    const [, name, major = ""] = /^(?:\.\/)?(.+?)(?:-\*\.tgz|@(\d+))?$/.exec(wanted) ?? [];
    assert.ok(JSON.parse(fs.readFileSync(`node_modules/${name}/package.json`, "utf8")).version.startsWith(major), wanted);
  }
}

// The model counts until its client disconnects.
const model = http.createServer(async (_, response) => {
  response.writeHead(200, { "content-type": "text/event-stream" });
  for (let word = 0; !response.destroyed; word++, await sleep(25))
    response.write(`data: ${JSON.stringify({ choices: [{ delta: { content: `${word} ` } }] })}\n\n`);
  model.emit("stopped");
});
await once(model.listen(11434, "127.0.0.1"), "listening");

const SITE = "http://127.0.0.1:3000";
const RELAY = "http://127.0.0.1:8787";
const SHOWN = "[...document.querySelectorAll('p')].map(({ textContent }) => textContent)";

/** Waits until a tab's answer has grown twice, and checks its text. @param {import("./browser.mjs").Tab} tab */
async function streams(tab) {
  const length = await tab.until(`${SHOWN}[1]?.includes("1 ") && ${SHOWN}[1].length`);
  await tab.until(`${SHOWN}[1].length > ${length}`);
  const [question, answer] = await tab.evaluate(SHOWN);
  const words = answer.trim().split(" ").slice(1);
  assert.deepEqual([question, words.map(Number)], ["user: Count", [...words.keys()]]);
}

await runTests({
  async "the guide's page streams through a reload, stops from a second tab, and is erased"() {
    for (const [, file, , text] of blocks) if (file) fs.writeFileSync(file, text);
    fs.mkdirSync("node_modules/.bin");
    fs.symlinkSync("../vite/bin/vite.js", "node_modules/.bin/vite");
    await run(starting + building);
    for (const url of [`${RELAY}/healthz`, SITE]) await until(url, () => fetch(url).then(({ ok }) => ok, () => false));

    const { token } = /** @type {any} */ (await (await fetch(`${SITE}/api/token`, { method: "POST" })).json());
    const shownPayload = JSON.parse(blocksIn("json")[0]);
    assert.deepEqual({ ...JSON.parse(Buffer.from(token.split(".")[1], "base64url").toString()), exp: shownPayload.exp }, shownPayload);
    const foreign = { method: "POST", headers: { "content-type": "application/json" }, body: '{"id":"acme/anna/first"}' };
    assert.equal((await fetch(`${SITE}/api/chat`, foreign)).status, 403);
    const failed = await fetch(`${SITE}/api/chat`, { ...foreign, body: '{"id":"acme/ann/first"}' });
    assert.deepEqual([failed.status, await failed.text()], [500, "The message could not be sent."]);

    const browser = await startBrowser();
    const first = await browser.open(SITE);
    await first.until("!!document.querySelector('input')");
    await first.evaluate("document.querySelector('input').value = 'Count'");
    await first.click("button:not([type])");
    await streams(first);
    await first.reload();
    await streams(first);
    const second = await browser.open(SITE);
    await streams(second);

    await Promise.all([once(model, "stopped"), second.click("button[type=button]:enabled")]);
    for (const tab of [first, second]) await tab.until("document.querySelector('button[type=button]').disabled");
    await second.reload();
    const stored = await second.until(`${SHOWN}.length === 2 && ${SHOWN}`);
    assert.match(stored[1], /\d +\(cut off\)$/);
    await first.until(`${SHOWN}[1] === ${JSON.stringify(stored[1])}`);

    const sessions = async () => /** @type {any} */ (await (await fetch(`${RELAY}/history?access_token=${token}`)).json()).sessions;
    assert.equal((await sessions()).length, 2);
    await run(erasing);
    assert.deepEqual(await sessions(), []);
  },
});
