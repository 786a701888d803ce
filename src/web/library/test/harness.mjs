// Starts relays, NATS and other programs for a test, and ends them when the process exits.
import { spawn } from "node:child_process";
import { createHmac } from "node:crypto";
import { once } from "node:events";
import fs from "node:fs";
import net from "node:net";
import os from "node:os";

/** @typedef {import("node:child_process").ChildProcess} ChildProcess */

export const RELAY_BINARY = process.env.AEP_TEST_RELAY ?? `${import.meta.dirname}/../../../../target/debug/aep-relay`;
if (!fs.existsSync(RELAY_BINARY))
  throw new Error(`${RELAY_BINARY} is missing: run \`cargo build\`, or set AEP_TEST_RELAY`);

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
  for (const deadline = performance.now() + WAIT_MS; fs.existsSync(scratch);) {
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
  return {
    match,
    exited,
    output: () => output,
    reload: () => child.kill("SIGHUP"),
    kill: () => (child.kill("SIGKILL"), exited),
  };
}

/** Returns a JWT with these grants. @param {string} sub @param {object} aep */
export function jwt(sub, aep, seconds = 3600) {
  const claims = { iss: "test", aud: "aep-relay", sub, exp: Math.ceil(Date.now() / 1000) + seconds, aep };
  const signed = [{ alg: "HS256", typ: "JWT" }, claims]
    .map((part) => Buffer.from(JSON.stringify(part)).toString("base64url"))
    .join(".");
  return `${signed}.${createHmac("sha256", SECRET).update(signed).digest("base64url")}`;
}

/** The least grants that docs/reference/answers.md asks for. */
export const GRANTS = {
  backend: { publish: [{ session: "acme/*" }], read: [{ filter: { session: "acme/*" } }] },
  publisher: {
    publish: [{ session: "acme/*" }],
    read: [{ filter: { session: "acme/*", type: "run.started" }, capture: "none" }],
  },
  page: { read: [{ filter: { session: "acme/*" } }], command: [{ session: "acme/*", type: "control.cancel" }] },
};

/**
 * Starts a relay that accepts the tokens of `jwt`. It restarts at the same address, by default with the same `args`.
 * @param {{history?: boolean, args?: string[], config?: string}} [options] `config` is added to the configuration file.
 */
export async function startRelay({ history = false, args = [], config = "" } = {}) {
  const home = fs.mkdtempSync(`${scratch}/relay-`);
  fs.writeFileSync(`${home}/secret`, SECRET, { mode: 0o600 });
  fs.writeFileSync(
    `${home}/relay.toml`,
    `[[auth.jwt]]\nissuer = "test"\naudience = "aep-relay"\nsecret-file = "${home}/secret"\n${config}`,
  );
  const common = ["--config", `${home}/relay.toml`, "--host", RELAY_HOST, "--cores", "2"];
  if (history) common.push("--history", "--data-dir", `${home}/data`);
  const launch = (/** @type {string} */ port, /** @type {string[]} */ settings) =>
    startProgram(RELAY_BINARY, [...common, ...settings, "--port", port], /http:\/\/127[\d.]+:(\d+)/, {
      env: { HOME: home },
    });

  let program = await launch("0", args);
  const [url, port] = program.match;
  return {
    url,
    reload: () => program.reload(),
    kill: () => program.kill(),
    restart: async (settings = args) => void (program = await launch(port, settings)),
  };
}

/**
 * Starts the relays for `RELAY_MODE`, which is "memory", "history" (the default) or "cluster". A cluster has one relay for
 * the backend and one for the pages.
 */
export async function startRelays() {
  const mode = process.env.RELAY_MODE ?? "history";
  if (mode !== "cluster") {
    const relay = await startRelay({ history: mode === "history" });
    return { backend: relay, pages: relay };
  }
  // By default, NATS refuses a message with a photo.
  fs.writeFileSync(`${scratch}/nats.conf`, "max_payload: 8MB\n");
  const natsArgs = [
    "--config",
    `${scratch}/nats.conf`,
    "--addr",
    "127.0.0.1",
    "--port",
    "-1",
    "--jetstream",
    "--store_dir",
    fs.mkdtempSync(`${scratch}/nats-`),
  ];
  const nats = await startProgram(
    process.env.NATS_SERVER ?? "nats-server",
    natsArgs,
    /client connections on (\S+)[^]*Server is ready/,
  );
  const args = ["--cluster-url", `nats://${nats.match[1]}`, "--cluster-bytes", "64MiB"];
  return { backend: await startRelay({ args }), pages: await startRelay({ args }) };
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
    for (const [from, to] of [
      [near, far],
      [far, near],
    ]) {
      sockets.add(from);
      from.on("data", (bytes) =>
        (from === near ? faults.losesRequests : faults.losesReplies)
          ? (faults.lostBytes += bytes.length)
          : to.write(bytes),
      );
      from.on("error", () => {}).on("close", () => to.destroy());
    }
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const cut = () => sockets.forEach((socket) => socket.destroy());
  return Object.assign(faults, {
    url: `http://127.0.0.1:${/** @type {net.AddressInfo} */ (server.address()).port}`,
    cut,
  });
}

let conversationCount = 0;

/** Returns the name of a new conversation that `GRANTS` cover. */
export const newName = () => `acme/ann/${conversationCount++}`;

/** Returns the error of the test that has just ended, if any. Node.js 20's types lack it. @param {object} context */
export const errorOf = (context) => ("error" in context ? context.error : undefined);
