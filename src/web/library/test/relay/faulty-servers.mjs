// An application server that can be killed at a chosen moment, and a relay that can lose its events.
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import fs from "node:fs";
import { promisify } from "node:util";
import { RelayClient } from "aep-relay-client";
import { ChatPublisher } from "aep-relay-client/publisher";
import { readUIMessageStream } from "ai";
import { GRANTS, RELAY_BINARY, jwt, scratch, sleep, startRelay, until } from "../harness.mjs";

const TOKEN = jwt("backend", { ...GRANTS.backend, command: GRANTS.page.command, erase: [{ session: "acme/*" }] });
const HEADERS = { authorization: `Bearer ${TOKEN}`, "content-type": "application/x-ndjson" };
/** Longer than the silence after which pages and servers give a turn up. */
const BACKDATE_MS = 300_000;

/** @returns {Promise<never>} */
const never = () => new Promise(() => {});

/** A `ChatPublisher` that reaches neither the relay nor the database once it is killed. */
export class KillableServer {
  /** Dates the server's events back, so that nothing has to wait for its turn to stall. */
  backdates = false;
  /** Gets each moment at which the server is about to publish, is about to save, or has saved. @type {(moment: "event" | "save" | "saved") => void} */
  onWrite = () => {};
  /** Delays the result of each `load`, and the write of each `save`. That makes conflicts likely. */
  latencyMs = 0;
  isDead = false;
  /** @type {Set<WebSocket>} */
  #sockets = new Set();
  #deaths = new EventTarget();
  /** Resolves once the server is dead, and the relay has everything that it has sent. */
  death = once(this.#deaths, "death");

  /** @param {string} url @param {import("./json-store.mjs").JsonStore} store @param {(error: unknown) => void} onError */
  constructor(url, store, onError) {
    this.publisher = new ChatPublisher({
      url,
      readUIMessageStream,
      joinMs: 0,
      token: () => (this.isDead ? never() : TOKEN),
      WebSocket: this.#socketClass(),
      onError: (error) => this.isDead || onError(error),
      store: {
        load: async (name) => {
          const record = store.load(name);
          await sleep(this.latencyMs);
          return this.isDead ? never() : record;
        },
        save: async (name, record) => {
          await sleep(this.latencyMs);
          if (!this.#survives("save")) return never();
          const isSaved = store.save(name, record);
          return this.#survives("saved") ? isSaved : never();
        },
      },
    });
  }

  kill() {
    if (this.isDead) return this.death;
    this.isDead = true;
    const closed = [...this.#sockets].map(
      (socket) => new Promise((resolve) => (socket.addEventListener("close", resolve), socket.close())),
    );
    Promise.all(closed).then(() => this.#deaths.dispatchEvent(new Event("death")));
    return this.death;
  }

  /** @param {Parameters<KillableServer["onWrite"]>[0]} moment */
  #survives(moment) {
    if (!this.isDead) this.onWrite(moment);
    return !this.isDead;
  }

  #socketClass() {
    const server = this;
    return class extends globalThis.WebSocket {
      /** @param {string | URL} url */
      constructor(url) {
        super(url);
        this.addEventListener("open", () => (server.isDead ? this.close() : server.#sockets.add(this)));
        this.addEventListener("close", () => server.#sockets.delete(this));
      }

      /** @param {string} text */
      send(text) {
        const frame = JSON.parse(text);
        if (frame.seq === undefined ? server.isDead : !server.#survives("event")) return;
        if (frame.time && server.backdates) frame.time = new Date(Date.parse(frame.time) - BACKDATE_MS).toISOString();
        super.send(JSON.stringify(frame));
      }
    };
  }
}

/** A relay with a history, and what its operator can do to it. */
export class ForgetfulRelay {
  #relay;
  #directory;
  #client;

  /** @param {Awaited<ReturnType<typeof startRelay>>} relay @param {string} directory */
  constructor(relay, directory) {
    this.#relay = relay;
    this.#directory = directory;
    this.url = relay.url;
    this.#client = new RelayClient({ url: relay.url, token: TOKEN });
  }

  static async start() {
    const directory = fs.mkdtempSync(`${scratch}/data-`);
    return new ForgetfulRelay(await startRelay({ args: ["--history", "--data-dir", directory] }), directory);
  }

  /** Returns a session's events, oldest first. @param {string} session */
  async eventsOf(session) {
    let page = await this.#client.history(session, { limit: 1000 });
    const events = [...page.events];
    while (page.next) {
      page = await this.#client.history(session, { limit: 1000, before: page.next });
      events.unshift(...page.events);
    }
    return events;
  }

  /** Returns the directory of a new backup. */
  async backUp() {
    const backup = fs.mkdtempSync(`${scratch}/backup-`);
    await this.#command("backup", backup);
    return backup;
  }

  /** @param {string} backup */
  async restore(backup) {
    await this.#relay.kill();
    await this.#command("restore", backup);
    await this.#relay.restart();
  }

  /** Removes a conversation without a trace. @param {string} session */
  async erase(session) {
    const address = `${this.url}/history?${new URLSearchParams({ session })}`;
    assert.equal((await fetch(address, { method: "DELETE", headers: HEADERS })).status, 200);
  }

  /**
   * Lets all events expire, and then publishes a conversation's newest ones again. An age limit alone cannot choose the
   * event at which the rest begins.
   * @param {string} session @param {number} share The part of the conversation's events that remains, below 1.
   */
  async expire(session, share) {
    const events = (await this.eventsOf(session)).filter(({ seq }) => seq !== undefined);
    const remaining = events.slice(events.length - Math.floor(share * events.length));
    const ids = new Set(events.map(({ id }) => id));
    await this.#relay.kill();
    await this.#relay.restart(["--history", "--data-dir", this.#directory, "--history-age", "1s"]);
    await until("the events expire", async () => !(await this.eventsOf(session)).some(({ id }) => ids.has(id)));
    await this.#relay.kill();
    await this.#relay.restart();
    // In this order, a server that reads meanwhile finds only older events missing.
    for (const event of remaining.reverse()) {
      const response = await fetch(`${this.url}/events`, {
        method: "POST",
        headers: HEADERS,
        body: JSON.stringify(event),
      });
      assert.ok(response.ok, await response.text());
    }
  }

  /** @param {string} command @param {string} backup */
  #command(command, backup) {
    return promisify(execFile)(RELAY_BINARY, [command, backup, "--data-dir", this.#directory], { env: {} });
  }
}
