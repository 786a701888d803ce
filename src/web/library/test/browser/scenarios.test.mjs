// Drives React's `useChat` in Chromium through the relay.
import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";
import { afterEach, test } from "node:test";
import { bundle, startBrowser } from "./browser.mjs";
import { GRANTS, errorOf, jwt, newName, startProgram, startRelays, until } from "../harness.mjs";

/** @typedef {import("./browser.mjs").Tab} Tab */

const [relays, browser, script] = await Promise.all([
  startRelays(),
  startBrowser(),
  bundle(`${import.meta.dirname}/page.mjs`),
]);

const tokens = { seconds: 3600, issued: { backend: 0, page: 0 } };
const site = http.createServer(({ url = "" }, response) => {
  const role = url === "/token/page" ? "page" : url === "/token/backend" ? "backend" : undefined;
  if (role) tokens.issued[role]++;
  if (role) response.end(jwt(role, GRANTS[role], tokens.seconds));
  else if (url === "/page.js")
    response
      .writeHead(200, { "content-type": "text/javascript; charset=utf-8", "cache-control": "max-age=600" })
      .end(script);
  else response.writeHead(200, { "content-type": "text/html" }).end('<script type="module" src="/page.js"></script>');
});
await once(site.listen(0, "127.0.0.1"), "listening");
const siteUrl = `http://127.0.0.1:${/** @type {any} */ (site.address()).port}`;

async function startWorker(skewMs = 0) {
  const args = [`${import.meta.dirname}/worker.mjs`, relays.backend.url, `${siteUrl}/token/backend`, String(skewMs)];
  const worker = await startProgram(process.execPath, args, /(http:\S+)\n/);
  const api = worker.match[1];
  return { ...worker, api, release: () => fetch(`${api}/release`, { method: "POST" }) };
}
const [first, slow] = await Promise.all([startWorker(), startWorker(-3_600_000)]);

/** The current scenario's tabs. @type {Tab[]} */
const tabs = [];
/** Tabs for reuse, because opening one takes much CPU time. @type {Tab[]} */
const spareTabs = [];
/** @param {string} id @param {Record<string, string>} [query] */
async function open(id, query) {
  const url = `${siteUrl}/?${new URLSearchParams({ relay: relays.pages.url, api: first.api, id, ...query })}`;
  const tab = (await spareTabs.pop()?.goTo(url)) ?? (await browser.open(url));
  tabs.push(tab);
  await tab.until("!!window.app");
  return tab;
}

/** @param {Tab} tab */
async function reload(tab) {
  assert.deepEqual(await tab.evaluate("app.seen.faults"), []);
  await tab.reload();
  await tab.until("!!window.app");
}

/** @param {Tab} tab @param {string} text */
const ask = (tab, text) => tab.evaluate(`void app.chat.sendMessage({ text: ${JSON.stringify(text)} })`);
/** @param {number} words */
const whole = (words) => `${Array.from({ length: words }, (_, word) => `${word}狐 `).join("")}.`;
/** @param {Tab} tab @returns {Promise<string[]>} */
const states = (tab) => tab.evaluate("app.conversation.turns.map(({ state }) => state)");

/** Waits until a tab streams the last of `count` messages, and has added words to it. @param {Tab} tab @param {number} count */
async function streams(tab, count) {
  const length = await tab.until(
    `!!document.querySelector(".streaming") && app.shown().length === ${count} && app.shown().at(-1).includes("狐") && app.shown().at(-1).length`,
  );
  await tab.until(`app.shown().at(-1).length > ${length}`);
}

/** Waits until the tabs are idle after `turns` turns and show the same stored messages. Returns their texts. @param {number} turns @param {Tab[]} all */
async function settled(turns, ...all) {
  const isIdle = `document.querySelector(".ready") && app.conversation.turns.length === ${turns} && !app.conversation.turns.some(({ state }) => state === "open")`;
  const isRendered =
    "app.shown().length === app.chat.messages.length && !JSON.stringify(app.chat.messages).match(/providerExecuted|streaming/)";
  const hasLastText = "app.shown().at(-1).includes(app.conversation.messages.at(-1).text.replace(/^(I \\w+\\.)+/, ''))";
  const view = `${isIdle} && ${isRendered} && ${hasLastText} && { shown: app.shown(), messages: app.chat.messages, faults: app.seen.faults }`;
  const views = await Promise.all(all.map((tab) => tab.until(`(() => ${view})()`)));
  for (const { faults } of views) assert.deepEqual(faults, []);
  for (const other of views.slice(1)) assert.deepEqual(other, views[0]);
  return /** @type {string[]} */ (views[0].shown);
}

/** @param {string} text */
function assertComplete(text) {
  assert.equal(text, whole(text.split(" ").length - 1));
}

afterEach((context) => releaseTabs(Boolean(errorOf(context))));

test("a second tab streams an answer with a tool call", async () => {
  const id = newName();
  const [a, b] = [await open(id), await open(id)];
  await ask(a, "search");
  await Promise.all([streams(a, 2), streams(b, 2)]);
  await first.release();
  const [, answer] = await settled(1, a, b);
  assertComplete(answer.replace("I search.[output-available]", ""));
  const types = await b.evaluate("app.chat.lastMessage.parts.map(({ type }) => type)");
  assert.deepEqual(types, ["step-start", "text", "tool-search", "step-start", "reasoning", "text"]);
});

test("regenerating, editing and removing messages replace the later ones", async () => {
  const id = newName();
  const [a, b] = [await open(id), await open(id)];
  await ask(a, "3");
  await settled(1, a);
  await a.evaluate("app.chat.regenerate()");
  assert.deepEqual(await settled(2, a, b), ["3", whole(3)]);
  await ask(b, "4");
  await settled(3, a, b);
  await a.evaluate("app.chat.messages = app.chat.messages.slice(0, 2); app.chat.sendMessage({ text: '5' })");
  assert.deepEqual(await settled(4, a, b), ["3", whole(3), "5", whole(5)]);
  await a.evaluate("app.chat.sendMessage({ text: '7', messageId: app.chat.messages[0].id })");
  await reload(b);
  assert.deepEqual(await settled(5, a, b), ["7", whole(7)]);
});

test("an answer continues through three reloads", async () => {
  const id = newName();
  const tab = await open(id, { api: slow.api });
  await ask(tab, "write");
  for (let reloads = 0; reloads < 3; reloads++) await streams(tab, 2).then(() => reload(tab));
  await streams(tab, 2);
  await slow.release();
  assertComplete((await settled(1, tab))[1]);
});

test("stop works after a reload, on two workers of which one is an hour slow", async () => {
  const id = newName();
  const both = [await open(id), await open(id, { api: slow.api })];
  for (const [turn, tab] of [...both, both[0]].entries()) {
    await ask(tab, "write");
    await streams(tab, 2 * turn + 2);
    await reload(tab);
    await tab.click("#stop");
    assert.match((await settled(turn + 1, ...both))[2 * turn + 1], /^0狐 1狐 /);
  }
  assert.deepEqual(await states(both[1]), ["cancelled", "cancelled", "cancelled"]);
});

test("of two turns that overlap the newer goes on, hides nothing, and ignores a late stop", async () => {
  const id = newName();
  const [a, b] = [await open(id), await open(id)];
  /** @param {string} api @param {string} messageId */
  const post = (api, messageId) =>
    fetch(api, {
      method: "POST",
      body: JSON.stringify({ id, action: { type: "send", id: messageId, parts: [{ type: "text", text: "write" }] } }),
    });
  await Promise.all([post(first.api, "one"), post(slow.api, "two")]);
  await a.until("app.conversation.turns.map(({ state }) => state).join() === 'cancelled,open'");
  // The older turn's claim ends just after the turn does, and it would refuse the stop too.
  await a.until("app.conversation.cancel(app.conversation.turns[0].run).then(({ state }) => state === 'rejected')");
  await b.until("app.conversation.openTurn.text && app.shown().at(-1).includes('狐')");
  assert.deepEqual(await states(b), ["cancelled", "open"]);
  await b.until("app.transport.cancel().then((outcome) => outcome?.state === 'accepted')");
  assert.deepEqual(
    (await settled(2, a, b)).filter((text) => text === "write"),
    ["write", "write"],
  );
});

test("a tool is approved after a reload, and runs once", async () => {
  const id = newName();
  const [a, b] = [await open(id), await open(id)];
  await ask(a, "pay");
  await settled(1, a, b);
  await reload(a);
  await a.click("#approve");
  await streams(a, 2);
  await reload(a);
  for (const tab of [a, b]) {
    await streams(tab, 2);
    assert.match((await tab.evaluate("app.shown()"))[1], /^I pay\.\[output-available\]0狐 /);
  }
  await first.release();
  assertComplete((await settled(2, a, b))[1].replace("I pay.[output-available]", ""));
  assert.equal(first.output().match(/paid/g)?.length, 1);
  const stored = await a.evaluate("JSON.stringify(app.conversation.turns.map(({ events }) => events))");
  assert.equal(stored.match(/I pay/g).length, 1);
});

test("a page's tool runs only in the tab that asked, also if it reloads at once", async () => {
  const id = newName();
  const [a, b] = [await open(id), await open(id)];
  await ask(a, "locate locate 2");
  const located = "I locate.[output-available]";
  assert.deepEqual(await settled(3, a, b), ["locate locate 2", located + located + whole(2)]);
  assert.deepEqual(await Promise.all([a, b].map((tab) => tab.evaluate("app.seen.toolRuns.length"))), [2, 0]);

  // The transport alone sends this, so the tab has seen none of the answer when it reloads.
  const userMessage = "{ id: 'again', role: 'user', parts: [{ type: 'text', text: 'locate 3' }] }";
  await a.evaluate(
    `app.transport.sendMessages({ chatId: app.chat.id, messages: [...app.chat.messages, ${userMessage}] }).then(() => app.conversation.close())`,
  );
  await settled(4, b);
  await reload(a);
  assert.equal((await settled(5, a, b))[3], located + whole(3));
  assert.deepEqual(await Promise.all([a, b].map((tab) => tab.evaluate("app.seen.toolRuns.length"))), [1, 0]);
});

test("an answer continues while the tokens of its page and its worker expire", async () => {
  const id = newName();
  tokens.seconds = 5;
  try {
    const tab = await open(id);
    await ask(tab, "write");
    await streams(tab, 2);
    const issued = tokens.issued.backend;
    tokens.seconds = 3600;
    await tab.until("app.seen.reasons.includes('token-expired')");
    await until("the worker gets another token", () => tokens.issued.backend > issued);
    await streams(tab, 2);
    await first.release();
    assertComplete((await settled(1, tab))[1]);
  } finally {
    tokens.seconds = 3600;
  }
});

test("a reload of a finished conversation of 95 kB fetches at most four times its text", async () => {
  const id = newName();
  const turns = 50;
  for (let turn = 0; turn < turns; turn++) {
    const action = { type: "send", id: `user-${turn}`, parts: [{ type: "text", text: "287" }] };
    await fetch(first.api, { method: "POST", body: JSON.stringify({ id, action }) });
    const ends = `${relays.pages.url}/history?${new URLSearchParams({ session: id, limit: "1", access_token: jwt("page", GRANTS.page) })}`;
    await until("the turn ends", async () => (await (await fetch(ends)).text()).includes("run.finished"));
  }
  const tab = await open(id);
  await tab.call("Page.enable", {});
  const { identifier } = await tab.call("Page.addScriptToEvaluateOnNewDocument", {
    source: `(${countReceivedBytes})(${JSON.stringify(relays.pages.url)})`,
  });
  await reload(tab);
  await tab.call("Page.removeScriptToEvaluateOnNewDocument", { identifier });
  await tab.until("app.conversation.status.state === 'live'");
  const textBytes = Buffer.byteLength((await settled(turns, tab)).join(""));
  const received = await tab.evaluate("receivedBytes");
  console.log(`     ${received} bytes for ${textBytes} bytes of text`);
  assert.ok(textBytes >= 95_000 && received > textBytes && received <= 4 * textBytes);
});

test("a worker that ends with its turn can be stopped, and exits", async () => {
  const id = newName();
  const worker = await startWorker();
  const tab = await open(id, { api: `${worker.api}/once` });
  await ask(tab, "write");
  await streams(tab, 2);
  await reload(tab);
  await tab.click("#stop");
  await settled(1, tab);
  assert.deepEqual([await states(tab), await worker.exited], [["cancelled"], [0, null]]);
});

test("a killed worker is reported, and the next turn hides no earlier message", async () => {
  const id = newName();
  const [a, b] = [await open(id, { api: slow.api, silenceMs: "2000" }), await open(id)];
  await ask(a, "write");
  await streams(b, 2);
  await slow.kill();
  await a.until("document.querySelector('aside')?.textContent.includes('stalled') && app.shown()[1].includes('狐')");
  await reload(b);
  await b.until("app.shown()[1]?.includes('狐')");
  await ask(b, "5");
  const [userMessage, partial, ...rest] = await settled(2, a, b);
  assert.deepEqual([userMessage, partial.slice(0, 2), ...rest], ["write", "0狐", "5", whole(5)]);
  assert.deepEqual(await states(a), ["stalled", "finished"]);
});

test("an answer continues in an old and a new tab after the relay is killed", async () => {
  const id = newName();
  const a = await open(id);
  await ask(a, "write");
  await streams(a, 2);
  await relays.backend.kill();
  await relays.backend.restart();
  const b = await open(id);
  await Promise.all([streams(a, 2), streams(b, 2)]);
  await first.release();
  assertComplete((await settled(1, a, b))[1]);
});

test("a quiet tool call is stopped after the relay is killed", async () => {
  const id = newName();
  const tab = await open(id);
  await ask(tab, "hang");
  await tab.until("app.shown()[1]?.includes('input-available')");
  await relays.backend.kill();
  await relays.backend.restart();
  await tab.click("#stop");
  assert.deepEqual([await settled(1, tab), await states(tab)], [["hang", "I hang.[input-available]"], ["cancelled"]]);
  assert.doesNotMatch(first.output() + slow.output(), /error:/);
});

test("a page without a bundler reads and continues a conversation with /answers.js", async () => {
  const id = newName();
  const tab = await open(id);
  await ask(tab, "3");
  await settled(1, tab);
  const texts = await tab.evaluate(`(async (relay, id, api) => {
    const [{ RelayClient }, { Conversation, RelayChatTransport }] = await Promise.all([import(relay + "/client.js"), import(relay + "/answers.js")]);
    const conversation = await Conversation.open(new RelayClient({ token: await (await fetch("/token/page")).text() }), id);
    const chat = { messages: [], status: "ready" };
    const transport = new RelayChatTransport({ conversation, api });
    transport.sync(chat)();

    const messages = [...chat.messages, { id: "next", role: "user", parts: [{ type: "text", text: "4" }] }];
    const chunks = await Array.fromAsync(await transport.sendMessages({ chatId: id, messages, trigger: "submit-message" }));
    transport.close();
    return [...messages.map(({ parts }) => parts.at(-1).text), chunks.map(({ type, delta }) => (type === "text-delta" ? delta : "")).join("")];
  })(...${JSON.stringify([relays.pages.url, id, first.api])})`);
  assert.deepEqual(texts, ["3", whole(3), "4", whole(4)]);
});

/** Runs in a page before its script. Adds up the bodies and messages that it receives from the relay. @param {string} relay */
function countReceivedBytes(relay) {
  const page = Object.assign(globalThis, { receivedBytes: 0 });
  const { fetch, WebSocket } = page;
  page.fetch = async (url, init) => {
    const response = await fetch(url, init);
    const { size } = await response.clone().blob();
    if (String(url).startsWith(relay)) page.receivedBytes += size;
    return response;
  };
  page.WebSocket = class extends WebSocket {
    /** @param {string | URL} url */
    constructor(url) {
      super(url);
      this.addEventListener("message", ({ data }) => (page.receivedBytes += new Blob([data]).size));
    }
  };
}

/** @param {boolean} hasFailed */
async function releaseTabs(hasFailed) {
  const report =
    "JSON.stringify([app.chat.status, app.chat.error?.message, app.conversation.turns.map(({ state }) => state), app.seen, app.chat.messages])";
  for (const tab of tabs.splice(0)) {
    if (hasFailed) console.log("tab:", (await tab.evaluate(report).catch(String)).slice(0, 2000));
    await tab.evaluate("window.app?.conversation.close()");
    spareTabs.push(tab);
  }
  if (hasFailed) console.log("workers:", first.output(), slow.output());
}
