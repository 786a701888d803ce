// Two tabs chat through two servers that share a database, while servers die and the relay loses events. After each
// turn, the prompt, the database and the tabs must have the conversation that the users have seen.
//
// A fault happens at a chosen chunk or write, and never at a time. Where it may lose something that no user can rely on,
// each possible result is accepted, and the one that a new tab shows must then last. `SEEDS=FIRST-LAST` selects other seeds.
import assert from "node:assert/strict";
import { test } from "node:test";
import { isDeepStrictEqual } from "node:util";
import { RelayClient } from "aep-relay-client";
import { Conversation, RelayChatTransport } from "aep-relay-client/answers";
import * as ai from "ai";
import { GRANTS, jwt, newName, until } from "../harness.mjs";
import { ForgetfulRelay, KillableServer } from "./faulty-servers.mjs";
import { JsonStore, contentOf } from "./json-store.mjs";
import { PausingModel } from "./pausing-model.mjs";
import { createChat } from "./plain-chat.mjs";
import { ScriptedAnswer, describePart } from "./scripted-answer.mjs";
import { SeededRandom, chosenSeeds } from "./seeded-random.mjs";

/**
 * @typedef {{role: string, parts: import("./scripted-answer.mjs").Parts, isCutOff?: boolean}} Expected A message. Without `isCutOff`, either mark is right.
 * @typedef {{chat: ReturnType<typeof createChat>, transport: RelayChatTransport, conversation: Conversation, close: () => void}} Tab
 *
 * @typedef {object} Action
 * @property {string} title
 * @property {(chat: Tab["chat"]) => Promise<void>} act
 * @property {Expected[]} earlier The messages before the answer.
 * @property {Expected} [continued] The message that the answer continues.
 * @property {{call: string, approved: boolean}} [decision]
 * @property {Expected[]} [replaced] The conversation that stays until the answer finishes or runs a tool, or the user stops it.
 * @property {boolean} [isRefused] Whether the action would remove an approved call that has run.
 * @property {boolean} [isRepeatable] Whether the same request must change nothing later.
 */

const DEFAULT_SEEDS = 4;
const CONCURRENT_SEEDS = 4;
const TURNS = 12;
const ACTIONS = ["send", "send", "send", "edit", "regenerate"];
const LOSSES = ["restore", "restore", "erase", "expire"];
/** What happens during a turn. */
const INCIDENTS = [
  ...["nothing", "nothing", "reload", "backup", "loss", "loss"],
  ...["stop", "error", "newer turn", "delete", "kill", "kill", "kill in the request", "kill at the last save"],
];

/** @param {any[]} messages */
const linesOf = (messages, isPrompt = false) =>
  messages
    .map(({ role, parts }) => ({ role, texts: parts.flatMap((/** @type {any} */ one) => describePart(one, isPrompt)) }))
    .filter(({ texts }) => texts.length || isPrompt)
    .map(({ role, texts }) => `${role}: ${texts.join(", ")}`);
/** @param {Expected[]} messages */
const expectedLinesOf = (messages) => messages.map(({ role, parts }) => `${role}: ${Object.values(parts).join(", ")}`);
/** @param {Tab} tab */
const isIdle = ({ chat, conversation }) =>
  ["ready", "error"].includes(chat.status) && conversation.openTurn?.state !== "open";

/** Waits until a value is one of `allowed`, and returns its index. @param {string} label @param {() => unknown} actual @param {unknown[]} allowed */
async function untilOneOf(label, actual, allowed) {
  const find = () => allowed.findLastIndex((one) => isDeepStrictEqual(actual(), one));
  await until(label, () => find() >= 0).catch((timeout) => {
    assert.deepEqual({ [label]: actual() }, { [label]: allowed.at(-1) });
    throw timeout;
  });
  return find();
}

class Scenario {
  /** What has happened, for the report of a failure. @type {string[]} */
  log = [];
  #random;
  #relay;
  #store = new JsonStore();
  /** @type {KillableServer[]} */
  #servers = [];
  /** The server that gets the next request. */
  #serverIndex = 0;
  /** @type {unknown[]} */
  #serverErrors = [];
  /** @type {Tab[]} */
  #tabs = [];
  #name = newName();
  /** @type {string[]} */
  #deletedNames = [];
  /** @type {Expected[]} */
  #expected = [];
  /** The call whose approval the latest turn has asked for. @type {string | undefined} */
  #asked;
  /** The keys of the parts that a user has approved. @type {Set<string>} */
  #approved = new Set();
  /** The incidents that have yet to happen before any is repeated. @type {string[]} */
  #incidents = [];
  #backup = "";
  #turns = 0;
  /** @type {PausingModel["generate"]} */
  #generate = () => assert.fail("no turn has begun");
  /** The latest request, and its response. @type {{body: string, response: ReturnType<KillableServer["publisher"]["answer"]>} | undefined} */
  #request;
  /** The latest request, if it must change nothing when it comes again. @type {string | undefined} */
  #repeatable;

  /** @param {number} seed @param {ForgetfulRelay} relay */
  constructor(seed, relay) {
    this.#random = new SeededRandom(seed);
    this.#relay = relay;
  }

  async run() {
    this.#backup = await this.#relay.backUp();
    await this.#reload(0, 1);
    while (this.#turns < TURNS) {
      await this.#turn(this.#random.below(2));
      await this.#checkAll();
      await this.#betweenTurns();
    }
    this.log.push("finally, the relay forgets everything");
    await this.#relay.erase(this.#name);
    await this.#reload(0, 1);
    await this.#checkAll();
  }

  close() {
    for (const tab of this.#tabs) tab.close();
    for (const server of this.#servers) server.kill();
  }

  /** Chooses the server for the next request, and replaces it if it is dead. */
  #pickServer() {
    const index = (this.#serverIndex = this.#random.below(2));
    if (this.#servers[index]?.isDead !== false)
      this.#servers[index] = new KillableServer(this.#relay.url, this.#store, (error) =>
        this.#serverErrors.push(error),
      );
    this.#servers[index].latencyMs = this.#random.pick([0, 0, 30]);
    return this.#servers[index];
  }

  /** Loads pages as the guide does. @param {number[]} indexes */
  async #reload(...indexes) {
    this.log.push(`  tab ${indexes.join(" and ")} loads`);
    for (const index of indexes) this.#tabs[index]?.close();
    const id = this.#name;
    // Two pages that load together may reach different servers.
    const servers = indexes.map(() => this.#pickServer());
    /** @type {typeof globalThis.fetch} */
    const fetch = async (_, init) => {
      const [body, server] = [String(init?.body), this.#servers[this.#serverIndex]];
      const response = server.publisher.answer(id, JSON.parse(body), this.#generate);
      this.#request = { body, response };
      const lost = server.death.then(() => Promise.reject(new TypeError("fetch failed")));
      const { run, refusal } = await Promise.race([response, lost]);
      return Response.json({ run, refusal });
    };
    const open = async (/** @type {number} */ index, /** @type {number} */ position) => {
      await servers[position].publisher.restore(id);
      const client = new RelayClient({ url: this.#relay.url, token: jwt("page", GRANTS.page) });
      const conversation = await Conversation.open(client, id);
      while (conversation.hasOlder) await conversation.loadOlder();
      const transport = new RelayChatTransport({ conversation, fetch });
      const chat = createChat(ai, { id, transport });
      const unsync = transport.sync(chat);
      const close = () => (unsync(), conversation.close(), client.close());
      this.#tabs[index] = { chat, transport, conversation, close };
    };
    await Promise.all(indexes.map(open));
  }

  /** @param {number} index @param {Expected[][]} allowed */
  #untilShown(index, allowed) {
    const shown = () => linesOf(this.#tabs[index].chat.messages);
    return untilOneOf(`tab ${index}`, shown, allowed.map(expectedLinesOf));
  }

  #saved() {
    return contentOf(this.#store.load(this.#name)?.messages ?? []);
  }

  /** Compares the database, and then the tabs. */
  async #checkAll() {
    const expected = this.#expected;
    const saved = this.#saved();
    assert.deepEqual({ database: linesOf(saved) }, { database: expectedLinesOf(expected) });
    for (const [index, tab] of this.#tabs.entries()) {
      await this.#untilShown(index, [expected]);
      await until(`tab ${index} is idle`, () => isIdle(tab));
      await untilOneOf(`messages of tab ${index}`, () => contentOf(tab.chat.messages), [saved]);
      const marks = () =>
        saved.map(({ id }, at) => (expected[at].isCutOff === undefined ? undefined : tab.transport.isCutOff(id)));
      await untilOneOf(`cut-off marks of tab ${index}`, marks, [expected.map(({ isCutOff }) => isCutOff)]);
    }
    assert.deepEqual(this.#serverErrors, []);
  }

  async #betweenTurns() {
    const event = this.#random.pick(["nothing", "nothing", "backup", "loss", "loss", "delete or repeat"]);
    if (event === "backup") await this.#backUp();
    if (event === "loss") await this.#loseEvents();
    if (event === "delete or repeat" && !this.#random.below(3)) return this.#delete();
    if (event !== "nothing" && this.#repeatable && !this.#random.below(2)) {
      this.log.push("  the latest request comes again");
      await this.#post(this.#name, JSON.parse(this.#repeatable));
    }
    if (!this.#random.below(event === "loss" ? 3 : 10)) await this.#sendTogether();
    // Otherwise, the next request is the first to find a loss.
    if (this.#random.below(2)) return;
    await this.#reload(this.#random.below(2));
    await this.#checkAll();
  }

  /** Sends two messages at once. Either may come first and stop the other's answer, but both must be kept. */
  async #sendTogether() {
    const texts = [++this.#turns, ++this.#turns].map((turn) => `q${turn}`);
    const servers = texts.map(() => this.#pickServer());
    this.log.push(`${texts.join(" and ")} are sent at once to ${new Set(servers).size} servers`);
    const earlier = expectedLinesOf(this.#expected);
    /** @type {string[][]} */
    const prompts = [];
    /** @param {string} text @param {number} index */
    const send = async (text, index) => {
      const action = { type: /** @type {const} */ ("send"), id: text, parts: [{ type: "text", text }] };
      const chunks = ["start", "delta", "end"].map((step) => ({ type: `text-${step}`, id: "t", delta: `to ${text}` }));
      const { refusal, done } = await servers[index].publisher.answer(this.#name, { action }, (_, messages) => {
        prompts.push(linesOf(messages, true));
        return /** @type {any} */ (ReadableStream).from(chunks);
      });
      assert.equal(refusal, undefined);
      await done;
    };
    await Promise.all(texts.map(send));

    for (const prompt of prompts) assert.deepEqual({ prompt: prompt.slice(0, earlier.length) }, { prompt: earlier });
    const added = this.#saved().slice(earlier.length);
    const questions = linesOf(added.filter(({ role }) => role === "user"));
    assert.deepEqual(questions.toSorted(), texts.map((text) => `user: ${text}`).toSorted());
    assert.equal(added.at(-1).role, "assistant");
    this.#expected = [...this.#expected, ...added.map(({ role, parts: [{ text }] }) => ({ role, parts: { text } }))];
    [this.#asked, this.#repeatable] = [undefined, undefined];
    await this.#checkAll();
  }

  /** Posts a request that must not reach the model. @param {string} name @param {any} body */
  async #post(name, body) {
    let isAnswered = false;
    const generate = () => ((isAnswered = true), new ReadableStream({ start: (stream) => stream.close() }));
    const { done, refusal } = await this.#pickServer().publisher.answer(name, body, generate);
    await done;
    assert.equal(isAnswered, false, "the request has reached the model");
    return refusal;
  }

  async #backUp() {
    this.log.push("  the relay is backed up");
    this.#backup = await this.#relay.backUp();
  }

  async #loseEvents() {
    const [loss, share] = [this.#random.pick(LOSSES), this.#random.below(10) / 10];
    this.log.push(`  the relay loses events: ${loss}${loss === "expire" ? `, keeping ${share}` : ""}`);
    if (loss === "erase") await this.#relay.erase(this.#name);
    if (loss === "expire") await this.#relay.expire(this.#name, share);
    if (loss !== "restore") return;
    await this.#relay.restore(this.#backup);
    for (const name of this.#deletedNames) {
      await this.#pickServer().publisher.restore(name);
      await this.#checkDeleted(name);
    }
  }

  /** Deletes the conversation, and begins another. @param {Promise<void>} [done] That of a running turn. */
  async #delete(done) {
    const [name, server, dies] = [this.#name, this.#pickServer(), !done && !this.#random.below(3)];
    this.log.push(`  server ${this.#serverIndex} deletes the chat${dies ? ", and dies once it has saved that" : ""}`);
    if (dies) server.onWrite = (moment) => void (moment === "saved" && server.kill());
    await Promise.race([server.publisher.delete(name), server.death]);
    await done;
    if (!dies) await this.#checkDeleted(name);
    const action = { type: "send", id: "late", parts: [{ type: "text", text: "late" }] };
    assert.match(String(await this.#post(name, { action })), /deleted/);
    await this.#checkDeleted(name);

    this.#deletedNames.push(name);
    [this.#name, this.#expected, this.#asked, this.#repeatable] = [newName(), [], undefined, undefined];
    await this.#reload(0, 1);
  }

  /** @param {string} name */
  async #checkDeleted(name) {
    const events = [...(await this.#relay.eventsOf(name)), ...(await this.#relay.eventsOf(`${name}~live`))];
    const left = { messages: this.#store.load(name)?.messages, events: events.map(({ type }) => type) };
    assert.deepEqual(left, { messages: null, events: [] });
  }

  /** @param {string} [kind] @returns {Action} */
  #chooseAction(kind) {
    const [random, messages, call] = [this.#random, this.#expected, this.#asked];
    const text = `q${this.#turns}`;
    const question = { role: "user", parts: { text }, isCutOff: false };
    const questions = [...messages.keys()].filter((index) => messages[index].role === "user");
    kind ??= call && random.below(4) ? "decide" : questions.length ? random.pick(ACTIONS) : "send";
    if (kind === "send") {
      const earlier = [...messages, question];
      return { title: `sends ${text}`, act: (chat) => chat.sendMessage({ text }), earlier, isRepeatable: true };
    }
    if (kind === "decide" && call) {
      const approved = random.below(3) > 0;
      if (approved) this.#approved.add(`#${call}`);
      const parts = { ...messages.at(-1)?.parts, [`#${call}`]: `${call} ${approved ? "has no result" : "denied"}` };
      return {
        title: `${approved ? "approves" : "denies"} ${call}`,
        act: async (chat) => (await chat.addToolApprovalResponse({ id: call, approved }), chat.sendMessage()),
        earlier: messages.slice(0, -1),
        continued: { role: "assistant", parts },
        decision: { call, approved },
        isRepeatable: true,
      };
    }
    const index = random.pick([...questions, ...questions.slice(-1), ...questions.slice(-1)]);
    /** An approved call that was interrupted may have run. @param {[string, string]} part */
    const hasRun = ([key, text]) => text.includes(" gave ") || (this.#approved.has(key) && text.endsWith("no result"));
    /** @param {number} start */
    const hasApprovedRunFrom = (start) =>
      messages
        .slice(start)
        .some(({ parts }) => Object.entries(parts).some((part) => this.#approved.has(part[0]) && hasRun(part)));
    if (kind === "edit")
      return {
        title: `edits message ${index} to ${text}`,
        act: (chat) => chat.sendMessage({ text, messageId: chat.messages[index].id }),
        earlier: [...messages.slice(0, index), question],
        isRefused: hasApprovedRunFrom(index),
      };
    const answer = Object.entries(messages[index + 1]?.role === "assistant" ? messages[index + 1].parts : {});
    const kept = answer.slice(0, answer.findLastIndex(hasRun) + 1);
    return {
      title: `has message ${index} answered again`,
      act: (chat) => chat.regenerate({ messageId: chat.messages[index].id }),
      earlier: messages.slice(0, index + 1),
      continued: kept.length ? { role: "assistant", parts: Object.fromEntries(kept) } : undefined,
      replaced: messages,
      isRefused: hasApprovedRunFrom(index + (kept.length ? 2 : 1)),
    };
  }

  /** @param {boolean} followsOpenTurn Until a request is stored, only the relay has that turn's last text. */
  #drawIncident(followsOpenTurn) {
    if (new Set(this.#incidents).size < 2) this.#incidents.push(...INCIDENTS);
    const incident = this.#random.pick(
      this.#incidents.filter((one) => !followsOpenTurn || one !== "kill in the request"),
    );
    this.#incidents.splice(this.#incidents.indexOf(incident), 1);
    return incident;
  }

  /**
   * Runs a turn with an incident.
   * @param {number} tabIndex @param {{kind?: string, followsOpenTurn?: boolean, stopped?: Promise<void>}} [options] `stopped` is the `done` of the turn that this one stops.
   * @returns {Promise<void>}
   */
  async #turn(tabIndex, { kind, followsOpenTurn = false, stopped } = {}) {
    const random = this.#random;
    const label = `a${++this.#turns}`;
    const action = this.#chooseAction(kind);
    if (action.isRefused) {
      await this.#checkRefusal(tabIndex, action);
      return this.#turn(tabIndex, { kind: "send", followsOpenTurn });
    }
    const { earlier, continued, decision, replaced } = action;
    const { moves, asked } = new ScriptedAnswer(random, label, continued?.parts ?? {}, decision);
    const incident = this.#drawIncident(followsOpenTurn);
    const pauseAt = incident === "kill at the last save" ? moves.length - 1 : random.below(moves.length - 1);
    const server = this.#pickServer();
    this.log.push(
      `tab ${tabIndex} ${action.title} on server ${this.#serverIndex}: ${incident} after ` +
        `[${Object.values(moves[pauseAt].parts)}] of [${Object.values(moves[moves.length - 1].parts)}]`,
    );
    /** Returns the conversation after some moves. @param {number} count @param {boolean} [isCutOff] @returns {Expected[]} */
    const after = (count, isCutOff) => {
      const { parts } = moves[count];
      return Object.keys(parts).length ? [...earlier, { role: "assistant", parts, isCutOff }] : earlier;
    };
    const before = this.#expected;
    const firstResult = moves.findIndex(({ chunks }) => chunks.some(({ type }) => type === "tool-output-available"));
    /** Returns what is left if the answer ends there against the user's will. @type {typeof after} */
    const abandoned = (count, isCutOff) =>
      replaced && !(firstResult >= 0 && count >= firstResult) ? replaced : after(count, isCutOff);
    /** Returns each result of a loss that spares the first `least` moves. @param {number} least */
    const shortened = (least) => Array.from({ length: pauseAt + 1 - least }, (_, more) => abandoned(least + more));
    const cut = abandoned(pauseAt, pauseAt ? true : undefined);
    [this.#asked, this.#repeatable] = [undefined, undefined];

    const model = new PausingModel(moves, pauseAt, random.below(2) && !continued ? label : undefined);
    this.#generate = (signal, messages) => model.generate(signal, messages);
    server.backdates = incident.startsWith("kill") || incident === "backup";
    if (incident === "kill in the request") {
      let writes = random.below(9);
      this.log.push(`  the server dies after ${writes} writes`);
      server.onWrite = () => void (writes-- || server.kill());
    }
    const tab = this.#tabs[tabIndex];
    const acting = action.act(tab.chat);
    const refused = acting.then(
      () => server.isDead || assert.fail(`the model was not called: ${tab.chat.error?.cause ?? tab.chat.error}`),
    );
    await Promise.race([model.called, refused, server.death]);
    if (model.prompt) this.#checkPrompt(model.prompt, action);
    if (incident === "kill in the request") {
      await server.kill();
      return this.#recover(model.prompt ? shortened(0) : [before, abandoned(0)], false);
    }

    const { body, response } = this.#request ?? assert.fail("no request");
    const [{ done }] = await Promise.all([response, stopped]);
    for (const index of [0, 1]) await this.#untilShown(index, [after(pauseAt)]);
    if (incident === "delete") return this.#delete(done);
    if (incident === "kill" && random.below(2)) {
      await server.kill();
      return this.#recover([cut], false);
    }
    if (incident === "kill") {
      // The database gets the finished steps of an answer that has run a tool, and the rest may be lost.
      const lastStep = moves.slice(0, pauseAt + 1).findLastIndex(({ chunks }) => chunks[0]?.type === "finish-step");
      const allowed = shortened(firstResult >= 0 && lastStep > firstResult ? lastStep : 0);
      await untilOneOf("database", () => linesOf(this.#saved()), allowed.map(expectedLinesOf));
      await server.kill();
      return this.#recover(allowed, true);
    }
    if (incident === "kill at the last save") {
      const fatal = random.pick(["save", "saved"]);
      server.onWrite = (moment) => void (moment === fatal && server.kill());
      model.resume("finish");
      await Promise.race([done, server.death]);
      await server.kill();
      return this.#recover([abandoned(pauseAt), after(pauseAt)], false);
    }
    if (incident === "newer turn") {
      this.#expected = cut;
      return this.#turn(1 - tabIndex, { kind: "send", followsOpenTurn: true, stopped: done });
    }

    if (incident === "reload")
      await this.#reload(1 - tabIndex).then(() => this.#untilShown(1 - tabIndex, [after(pauseAt)]));
    if (incident === "backup") await this.#backUp();
    if (incident === "loss") await this.#loseEvents();
    if (incident === "stop") await this.#tabs[random.below(2)].transport.cancel();
    else model.resume(incident === "error" ? "error" : "finish");
    await done;
    server.backdates = false;
    if (incident === "stop" && pauseAt) this.#expected = after(pauseAt, true);
    else if (incident === "stop" || incident === "error") this.#expected = cut;
    else [this.#expected, this.#asked] = [after(moves.length - 1, false), asked];
    if (action.isRepeatable) this.#repeatable = body;
  }

  /** @param {number} tabIndex @param {Action} action */
  async #checkRefusal(tabIndex, { title, act }) {
    this.#pickServer();
    this.log.push(`tab ${tabIndex} ${title} on server ${this.#serverIndex}, which must refuse that`);
    this.#generate = () => assert.fail("the request has reached the model");
    const { chat } = this.#tabs[tabIndex];
    await act(chat);
    assert.equal(Reflect.get(chat.error ?? {}, "status"), 409);
    await this.#untilShown(tabIndex, [this.#expected]);
  }

  /** @param {any[]} prompt @param {Action} action */
  #checkPrompt(prompt, { earlier, continued, decision }) {
    const pending = decision && {
      [`#${decision.call}`]: `${decision.call} ${decision.approved ? "may" : "may not"} run`,
    };
    const expected = continued ? [...earlier, { ...continued, parts: { ...continued.parts, ...pending } }] : earlier;
    assert.deepEqual({ prompt: linesOf(prompt, true) }, { prompt: expectedLinesOf(expected) });
  }

  /**
   * Lets the users reload after a server's death, and go on with what they then see.
   * @param {Expected[][]} allowed @param {boolean} losesEvents
   */
  async #recover(allowed, losesEvents) {
    if (losesEvents) await this.#loseEvents();
    // A tab that stays open may go on showing what only it has seen.
    await (allowed.length > 1 || losesEvents ? this.#reload(0, 1) : this.#reload(0));
    const [tab] = this.#tabs;
    await until("the turn stalls", () => isIdle(tab) && tab.conversation.status.state === "live");
    this.#expected = allowed[await this.#untilShown(0, allowed)];
    this.log.push(`  tab 0 shows ${JSON.stringify(expectedLinesOf(this.#expected.slice(-2)))}`);
    if (this.#random.below(8)) await this.#turn(0, { followsOpenTurn: true });
    else await this.#delete();
  }
}

const seeds = chosenSeeds(DEFAULT_SEEDS);
// A relay that started later could take the port of one that is restarting.
const relays = await Promise.all(seeds.slice(0, CONCURRENT_SEEDS).map(ForgetfulRelay.start));

test(
  "prompts, database and tabs agree despite kills, deletions and losses",
  { concurrency: relays.length },
  async (t) => {
    /** @param {number} seed */
    const check = async (seed) => {
      const relay = relays.pop() ?? assert.fail("no relay is free");
      const scenario = new Scenario(seed, relay);
      try {
        await scenario.run();
      } catch (error) {
        throw new Error(`SEEDS=${seed}-${seed} fails after:\n${scenario.log.join("\n")}`, { cause: error });
      } finally {
        scenario.close();
        relays.push(relay);
      }
    };
    await Promise.all(seeds.map((seed) => t.test(`seed ${seed}`, () => check(seed))));
  },
);
