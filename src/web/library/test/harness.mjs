// Starts relays, NATS and other programs for a test, and ends them when the process exits.
import { spawn } from "node:child_process";
import { createHmac } from "node:crypto";
import { once } from "node:events";
import fs from "node:fs";
import net from "node:net";
import os from "node:os";

/** @typedef {import("node:child_process").ChildProcess} ChildProcess */

const SECRET = "a secret of at least thirty-two bytes";
const WAIT_MS = 60_000;
/** This process's own loopback address, on which no other test can take a port while a relay restarts. */
const RELAY_HOST = `127.${100 + (process.pid >> 16)}.${(process.pid >> 8) & 255}.${process.pid & 255}`;

/** @type {Set<ChildProcess>} */
const children = new Set();
export const scratch = fs.mkdtempSync(`${os.tmpdir()}/aep-answers-`);
process.on("exit", () => {
  for (const child of children) child.kill("SIGKILL");
  // Chromium's helper processes may still write to its profile while they exit.
  for (const deadline = performance.now() + WAIT_MS; fs.existsSync(scratch); ) {
    try {
      fs.rmSync(scratch, { recursive: true, force: true });
    } catch (error) {
      if (performance.now() > deadline) throw error;
    }
  }
});
for (const signal of ["SIGINT", "SIGTERM"]) process.on(signal, () => process.exit(1));

/** @param {number} ms */
export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** Resolves with the condition's first truthy value. @template T @param {string} what @param {() => T | Promise<T>} condition */
export async function until(what, condition) {
  for (const deadline = performance.now() + WAIT_MS; performance.now() < deadline; await sleep(25)) {
    const value = await condition();
    if (value) return value;
  }
  throw new Error(`timeout: ${what}`);
}

/**
 * Starts a program, and resolves once its output matches `ready`.
 * @param {string} program @param {string[]} args @param {RegExp} ready @param {import("node:child_process").SpawnOptions} [options]
 */
export async function startProgram(program, args, ready, options = {}) {
  const child = spawn(program, args, { ...options, stdio: ["ignore", "pipe", "pipe"] });
  children.add(child);
  const exited = once(child, "exit").finally(() => children.delete(child));
  let output = "";
  for (const stream of [child.stdout, child.stderr]) stream?.on("data", (text) => (output += text));
  const match = await until(`${program} starts`, () => {
    if (child.exitCode !== null) throw new Error(`${program} has exited: ${output}`);
    return ready.exec(output);
  });
  return { match, exited, output: () => output, reload: () => child.kill("SIGHUP"), kill: () => (child.kill("SIGKILL"), exited) };
}

/** Returns a JWT with these grants. @param {string} sub @param {object} aep */
export function jwt(sub, aep, seconds = 3600) {
  const claims = { iss: "test", aud: "aep-relay", sub, exp: Math.ceil(Date.now() / 1000) + seconds, aep };
  const signed = [{ alg: "HS256", typ: "JWT" }, claims].map((part) => Buffer.from(JSON.stringify(part)).toString("base64url")).join(".");
  return `${signed}.${createHmac("sha256", SECRET).update(signed).digest("base64url")}`;
}

/** The least grants that docs/reference/answers.md asks for. */
export const GRANTS = {
  backend: { publish: [{ session: "acme/*" }], read: [{ filter: { session: "acme/*" } }] },
  publisher: { publish: [{ session: "acme/*" }], read: [{ filter: { session: "acme/*", type: "run.started" }, capture: "none" }] },
  page: { read: [{ filter: { session: "acme/*" } }], command: [{ session: "acme/*", type: "control.cancel" }] },
};

/**
 * Starts a relay that accepts the tokens of `jwt`. It restarts at the same address, by default with the same `args`.
 * @param {string} binary @param {{history?: boolean, args?: string[]}} [options]
 */
export async function startRelay(binary, { history = false, args = [] } = {}) {
  const home = fs.mkdtempSync(`${scratch}/relay-`);
  fs.writeFileSync(`${home}/secret`, SECRET, { mode: 0o600 });
  fs.writeFileSync(`${home}/relay.toml`, `[[auth.jwt]]\nissuer = "test"\naudience = "aep-relay"\nsecret-file = "${home}/secret"\n`);
  const common = ["--config", `${home}/relay.toml`, "--host", RELAY_HOST, "--cores", "2"];
  if (history) common.push("--history", "--data-dir", `${home}/data`);
  const launch = (/** @type {string} */ port, /** @type {string[]} */ settings) => startProgram(binary, [...common, ...settings, "--port", port], /http:\/\/127[\d.]+:(\d+)/, { env: { HOME: home } });

  let program = await launch("0", args);
  const [url, port] = program.match;
  return { url, reload: () => program.reload(), kill: () => program.kill(), restart: async (settings = args) => void (program = await launch(port, settings)) };
}

/**
 * Starts the relays for a mode. A cluster has one for the backend and one for the pages.
 * @param {string} binary @param {string} mode "memory", "history" or "cluster".
 */
export async function startRelays(binary, mode) {
  if (mode !== "cluster") {
    const relay = await startRelay(binary, { history: mode === "history" });
    return { backend: relay, pages: relay };
  }
  // By default, NATS refuses a message with a photo.
  fs.writeFileSync(`${scratch}/nats.conf`, "max_payload: 8MB\n");
  const natsArgs = ["--config", `${scratch}/nats.conf`, "--addr", "127.0.0.1", "--port", "-1", "--jetstream", "--store_dir", fs.mkdtempSync(`${scratch}/nats-`)];
  const nats = await startProgram(process.env.NATS_SERVER ?? "nats-server", natsArgs, /client connections on (\S+)[^]*Server is ready/);
  const args = ["--cluster-url", `nats://${nats.match[1]}`, "--cluster-bytes", "64MiB"];
  return { backend: await startRelay(binary, { args }), pages: await startRelay(binary, { args }) };
}

/** Starts a TCP proxy to a relay. It can discard either direction's bytes, or refuse connections. @param {string} url */
export async function startProxy(url) {
  const { hostname, port } = new URL(url);
  /** @type {Set<net.Socket>} */
  const sockets = new Set();
  const faults = { losesRequests: false, losesReplies: false, isDown: false, lostBytes: 0 };
  const server = net.createServer((near) => {
    if (faults.isDown) return void near.destroy();
    const far = net.connect(Number(port), hostname);
    for (const [from, to] of [[near, far], [far, near]]) {
      sockets.add(from);
      from.on("data", (bytes) => ((from === near ? faults.losesRequests : faults.losesReplies) ? (faults.lostBytes += bytes.length) : to.write(bytes)));
      from.on("error", () => {}).on("close", () => to.destroy());
    }
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const cut = () => sockets.forEach((socket) => socket.destroy());
  return Object.assign(faults, { url: `http://127.0.0.1:${/** @type {net.AddressInfo} */ (server.address()).port}`, cut });
}

/**
 * Runs the tests whose names match, one after another, and exits. Each gets a conversation's name.
 * @param {Record<string, (name: string) => Promise<void>>} tests
 * @param {{only?: string, afterEach?: (hasFailed: boolean) => unknown}} [options]
 */
export async function runTests(tests, { only = "", afterEach } = {}) {
  const selected = Object.entries(tests).filter(([title]) => title.match(only));
  let failures = selected.length ? 0 : 1;
  for (const [index, [title, test]] of selected.entries()) {
    const began = performance.now();
    const error = await test(`acme/ann/${index}`).catch((error) => error);
    console.log(`${error ? "FAIL" : "ok  "} ${title} (${Math.round(performance.now() - began)} ms)`, error ?? "");
    if (error) failures++;
    await afterEach?.(Boolean(error));
  }
  process.exit(failures ? 1 : 0);
}
