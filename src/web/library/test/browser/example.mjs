// Builds the chat example in the directory "chat", and starts its programs. They use fixed ports.
import { randomBytes } from "node:crypto";
import fs from "node:fs";
import { afterEach } from "node:test";
import { build } from "vite";
import { RELAY_BINARY, errorOf, scratch, startProgram, until } from "../harness.mjs";

export const [SERVER_PORT, RELAY_PORT] = [3000, 8787];

/** Makes the example's directory the current one, and builds its page. Returns the secret of its tokens. */
export async function prepareExample() {
  process.chdir("chat");
  const secret = randomBytes(32).toString("hex");
  fs.writeFileSync("secret", secret, { mode: 0o600 });
  await build({ logLevel: "error" });
  return secret;
}

/** @param {string} [home] The directory below which the relay keeps its history. */
export function startExampleRelay(home = scratch) {
  return startProgram(RELAY_BINARY, ["--config", "relay.toml"], /http:\/\/127/, { env: { HOME: home } });
}

/** The result's `match[1]` is the server's process id. @param {NodeJS.ProcessEnv} env */
export async function startExampleServer(env) {
  const args = ["-c", 'echo "pid $$" && exec "$0" server.mjs', process.execPath];
  const program = await startProgram("/bin/sh", args, /^pid (\d+)\n/, { env });
  await until("the server listens", () =>
    fetch(`http://127.0.0.1:${SERVER_PORT}`).then(
      ({ ok }) => ok,
      () => false,
    ),
  );
  return program;
}

/** Each test continues from the one before it, so after a failure the later ones would only wait for their timeouts. */
export function exitAfterFirstFailure() {
  afterEach((context) => {
    if (!errorOf(context)) return;
    console.error(context.name, errorOf(context));
    process.exit(1);
  });
}
