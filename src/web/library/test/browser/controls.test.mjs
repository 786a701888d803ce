// Uses each control of the chat example, with two users. The example uses fixed ports, so run this in a network namespace.
// Usage: AEP_AXE=SCRIPT node --test-force-exit browser/controls.test.mjs
import assert from "node:assert/strict";
import fs from "node:fs";
import { test } from "node:test";
import { startBrowser } from "./browser.mjs";
import {
  RELAY_PORT,
  SERVER_PORT,
  exitAfterFirstFailure,
  prepareExample,
  startExampleRelay,
  startExampleServer,
} from "./example.mjs";
import { scratch, until } from "../harness.mjs";
import { DESKTOP, IDLE, Phone } from "./phone.mjs";
import { startAgent } from "./scripted-agent.mjs";

const SITE = `http://127.0.0.1:${SERVER_PORT}`;
const FAILED = "The answer could not be finished.";
const TRIP = "Plan a trip to Lisbon for three days, with a day on the coast near Cascais";
const TRIP_TITLE = `${TRIP.slice(0, 60)}…`;

await prepareExample();
// The guide tells its reader to replace this function with their sign-in.
const source = fs.readFileSync("server.mjs", "utf8");
fs.writeFileSync("server.mjs", source.replace('() => "acme/ann"', '(request) => request.get("x-user") ?? "acme/ann"'));
const agent = await startAgent();
const browser = await startBrowser();
let relay = await startExampleRelay();
const server = await startExampleServer({ AGENT_URL: agent.url });
const phone = await Phone.open(browser, SITE);
const desktop = await Phone.open(browser, "about:blank", DESKTOP);
exitAfterFirstFailure();

/** @param {string} user @param {string} method @param {string} path @param {object} [body] */
function callAs(user, method, path, body) {
  const headers = { "x-user": user, "content-type": "application/json" };
  return fetch(`${SITE}/api/${path}`, { method, headers, body: JSON.stringify(body) });
}

/** @param {string} user @returns {Promise<string[]>} */
async function titlesOf(user) {
  const { chats } = /** @type {{chats: {title: string}[]}} */ (await (await callAs(user, "GET", "chats")).json());
  return chats.map(({ title }) => title);
}

/** Sends a message, and has it answered. @param {Phone} device @param {string} text @param {string} answer */
async function exchange(device, text, answer) {
  const { messages } = await device.shows(IDLE);
  await device.send(text);
  const request = await agent.next();
  request.say(answer).finish();
  await device.shows({ ...IDLE, messages: [...messages, `user: ${text}`, `assistant: ${answer}`] });
  return request.prompt;
}

/** @param {string} name */
async function begin(name) {
  await phone.tab.goTo(`${SITE}/?chat=${name}`);
  await phone.shows({ ...IDLE, messages: [] });
}

/** @param {string} toolCallId */
const askingToRefund = (toolCallId) => [
  { type: "tool-input-available", toolCallId, toolName: "refund", input: { order: toolCallId } },
  { type: "tool-approval-request", toolCallId, approvalId: `approval-${toolCallId}` },
];

test("the page shows that the model is working until its first word, and between steps", async () => {
  await phone.shows({ ...IDLE, messages: [], chats: [] });
  await phone.send(TRIP);
  const request = await agent.next();
  await phone.shows({ messages: [`user: ${TRIP}`], working: "Working…", buttons: ["Stop"] });
  await phone.inspect("working");
  await desktop.tab.goTo(SITE);
  await desktop.shows({ messages: [`user: ${TRIP}`], working: "Working…" });

  request.write({ type: "text-start", id: "t" }, { type: "text-delta", id: "t", delta: "Let me look." });
  await phone.shows({ messages: [`user: ${TRIP}`, "assistant: Let me look."], working: "" });
  request.write({ type: "text-end", id: "t" });
  await phone.shows({ working: "Working…" });
  request.say("Begin in Alfama.").finish();
  await phone.shows({ ...IDLE, working: "", actions: ["Edit", "Regenerate"] });
});

test("the list has each chat's title, newest first, and follows other tabs", async () => {
  await phone.shows({ chats: [`[${TRIP_TITLE}]`] });
  await phone.press("Chats");
  await phone.follow("New chat");
  await exchange(phone, "One", "First");
  await phone.shows({ chats: ["[One]", TRIP_TITLE] });
  await phone.press("Chats");
  await phone.inspect("list");
  await phone.press("Chats");

  await desktop.tab.call("Page.bringToFront", {});
  await desktop.shows({ chats: ["One", `[${TRIP_TITLE}]`] });
  await desktop.inspect("desktop");
  await desktop.follow("One");
  await desktop.shows({ ...IDLE, messages: ["user: One", "assistant: First"] });
});

test("Regenerate replaces the last answer in every tab", async () => {
  await exchange(phone, "Two", "Second");
  await phone.press("Regenerate");
  const request = await agent.next();
  request.say("Again").finish();
  assert.deepEqual(request.prompt, ["One", "First", "Two"]);
  const messages = ["user: One", "assistant: First", "user: Two", "assistant: Again"];
  for (const device of [phone, desktop]) await device.shows({ ...IDLE, messages });
  await phone.inspect("actions");
});

test("Edit replaces a message, the later ones and the title, and keeps its text if the request fails", async () => {
  await phone.press("Edit");
  await phone.shows({ buttons: ["Cancel", "Send"], disabled: ["Save"] });
  await phone.type(".editor input", "Uno");
  await phone.inspect("editor");
  await phone.tab.call("Network.enable", {});
  await phone.tab.call("Network.setBlockedURLs", { urls: [`${SITE}/api/chat`] });
  await phone.press("Save");
  await phone.shows({ alerts: ["The request could not be sent. Try again."], buttons: ["Cancel", "Save", "Send"] });
  await phone.tab.call("Network.setBlockedURLs", { urls: [] });

  await phone.press("Save");
  const request = await agent.next();
  request.say("Primero").finish();
  assert.deepEqual(request.prompt, ["Uno"]);
  for (const device of [phone, desktop])
    await device.shows({ ...IDLE, messages: ["user: Uno", "assistant: Primero"], chats: ["[Uno]", /^Plan/] });
});

test("a chat that the relay has lost returns from the database", async () => {
  await relay.kill();
  relay = await startExampleRelay(fs.mkdtempSync(`${scratch}/empty-`));
  await phone.tab.reload();
  await phone.shows({ ...IDLE, messages: ["user: Uno", "assistant: Primero"] });
  assert.deepEqual(await exchange(phone, "Dos", "Segundo"), ["Uno", "Primero", "Dos"]);
});

test("a user can list, write and delete only their own chats", async () => {
  const action = { type: "send", id: "q", parts: [{ type: "text", text: "Private" }] };
  const others = ["acme/anna", "acme/ann.b", "acme/ann0"];
  for (const user of others) {
    assert.equal((await callAs(user, "POST", "chat", { id: `${user}/own`, action })).status, 200);
    (await agent.next()).say("Yes").finish();
  }
  assert.equal((await callAs("acme/ann", "POST", "chat", { id: "acme/anna/own", action })).status, 403);
  assert.equal((await callAs("acme/ann", "DELETE", "chats/own")).status, 200);
  for (const name of ["..%2Fanna%2Fown", "*", "own~live"])
    assert.equal((await callAs("acme/ann", "DELETE", `chats/${name}`)).status, 400);

  for (const user of others) assert.deepEqual(await titlesOf(user), ["Private"]);
  assert.deepEqual(await titlesOf("acme/ann"), ["Uno", TRIP_TITLE]);
  await desktop.tab.goTo(`${SITE}/?chat=a/b`);
  await desktop.shows({ alerts: ["This chat cannot be opened. Go to your chats"] });
});

test("Delete asks first, stops the answer, erases the chat, and tells its other tab", async () => {
  await desktop.tab.goTo(SITE);
  await phone.send("Tres");
  const request = (await agent.next()).say("Ter");
  const name = await phone.tab.evaluate("new URLSearchParams(location.search).get('chat')");
  await desktop.shows({ chats: ["[Uno]", /^Plan/], buttons: ["Stop"] });
  await desktop.tab.evaluate("window.confirm = () => false");
  await desktop.press("Delete");
  assert.equal(await desktop.tab.evaluate("document.querySelector('nav button').textContent"), "Delete");
  await desktop.tab.evaluate("window.confirm = () => true");
  await desktop.tab.leaves(() => desktop.press("Delete"));
  await desktop.shows({ ...IDLE, chats: [/^\[Plan/], messages: [`user: ${TRIP}`, /Alfama/] });
  await until("the agent's client disconnects", () => request.isClosed);

  const { token } = /** @type {any} */ (await (await callAs("acme/ann", "POST", "token")).json());
  const history = await fetch(`http://127.0.0.1:${RELAY_PORT}/history?access_token=${token}`);
  assert.ok(history.ok && !(await history.text()).includes(name));
  const deleted = { banner: "This chat has been deleted.", messages: [], chats: [/^Plan/] };
  await phone.tab.call("Page.bringToFront", {});
  await phone.shows(deleted);
  await phone.tab.reload();
  await phone.shows(deleted);
  await phone.inspect("deleted");
});

test("a double tap on Send does not stop the answer, and one on Stop does not send the draft", async () => {
  await begin("taps");
  await phone.type(".composer input", "Go");
  const tapSendAgain = await phone.tap("Send");
  const request = (await agent.next()).say("a");
  await phone.shows({ messages: ["user: Go", "assistant: a"], buttons: ["Stop"] });
  await tapSendAgain();
  request.say("b");
  await phone.shows({ messages: ["user: Go", "assistant: ab"], buttons: ["Stop"] });

  await phone.type(".composer input", "Draft");
  const tapStopAgain = await phone.tap("Stop");
  const stopped = {
    messages: ["user: Go", "assistant: ab[Cut off]"],
    buttons: ["Answer again", "Send"],
    draft: "Draft",
  };
  await phone.shows(stopped);
  await tapStopAgain();
  await phone.shows(stopped);
});

test("the first of two approvals says that it waits for the other, and a double tap decides only one", async () => {
  await begin("approvals");
  await phone.send("Refund both");
  (await agent.next())
    .write({ type: "start-step" }, ...askingToRefund("A7"), ...askingToRefund("B8"))
    .finish("tool-calls");
  await phone.shows({ ...IDLE, buttons: ["Approve", "Deny", "Approve", "Deny", "Send"] });
  const tapAgain = await phone.tap("Approve");
  const waiting = {
    messages: ["user: Refund both", "assistant: [Approved. Runs after your other decisions.]"],
    buttons: ["Approve", "Deny", "Send"],
  };
  await phone.shows(waiting);
  await tapAgain();
  await phone.inspect("two-approvals");
  await phone.shows(waiting);
  assert.deepEqual(agent.waiting, []);

  await phone.press("Deny");
  await phone.shows({ messages: ["user: Refund both", "assistant: [Waiting for the result…][Denied]"] });
});

test("a failed answer shows no text for developers, and Answer again keeps the refund that has run", async () => {
  const failing = await agent.next();
  failing.write({ type: "tool-output-available", toolCallId: "A7", output: "refunded" });
  failing.write({ type: "tool-output-denied", toolCallId: "B8" }, { type: "start-step" }).say("I ha");
  failing.write({ type: "error", errorText: "401: incorrect API key sk-12" }).finish("error");
  await phone.shows({ alerts: [FAILED], messages: ["user: Refund both", "assistant: I ha[Done][Denied][Cut off]"] });
  await phone.inspect("failed");

  await phone.press("Answer again");
  const request = await agent.next();
  assert.deepEqual(request.prompt, ["Refund both", "output-available", "output-denied"]);
  request.write({ type: "start-step" }).say("I have refunded A7.").finish();
  const whole = { ...IDLE, messages: ["user: Refund both", "assistant: I have refunded A7.[Done][Denied]"] };
  await phone.shows(whole);
  await phone.tab.reload();
  await phone.shows(whole);
});

test("an answer that ends at the token limit is cut off", async () => {
  await begin("limit");
  await phone.send("Long");
  (await agent.next()).say("Once upon").finish("length");
  await phone.shows({ alerts: [], messages: ["user: Long", "assistant: Once upon[Cut off]"] });
});

test("a whole answer is not cut off when the server dies during its regeneration", async () => {
  await begin("stall");
  await exchange(phone, "Hello", "Whole");
  await phone.press("Regenerate");
  (await agent.next()).say("Hal");
  await phone.shows({ messages: ["user: Hello", "assistant: Hal"] });
  await server.kill();
  await phone.shows({
    alerts: [FAILED],
    messages: ["user: Hello", "assistant: Whole"],
    actions: ["Edit", "Regenerate"],
  });
});
