// The least that Bun can do for a crowd: it keeps each session's newest events, sends a joining viewer the last N of
// them, and then sends it the live ones. It speaks as much of the relay's protocol as `aep-load crowd` needs.
//
// A WebSocket viewer uses Bun's publish and subscribe, and a join is one corked write. SSE viewers who join between two
// events share the bytes of their replay. Unlike the relay, this server checks no grants, removes no content, ignores slow
// viewers and cannot resume: its cursor is a constant, and live events have none.
// Usage: bun bun-crowd.mjs PORT
import { argv, serve } from "bun";

const KEPT_EVENTS = 10_000;
const capabilities = { replay: { buffer: KEPT_EVENTS }, experimental: { cursor: { version: 1 } } };
const HELLO = JSON.stringify({ type: "hello", version: "0.1", role: "collector", capabilities });
/** The response to both the health check and discovery. */
const ABOUT = { ok: true, aep: ["0.1"], role: "collector", capabilities };
const SSE_OPEN = Buffer.from(": open\n\n");
const SSE_LIVE = Buffer.from('id: c\nevent: cursor\ndata: {"cursor":"c","live":true}\n\n');

class Session {
  /** The events, oldest first. @type {string[]} */
  #events = [];
  /** The SSE replay of each length since the latest event. @type {Map<number, Buffer>} */
  #replays = new Map();
  /** @type {Set<ReadableStreamDirectController>} */
  streams = new Set();

  /** @param {string} event */
  keep(event) {
    // Evicting in bulk moves each event once.
    if (this.#events.push(event) === 2 * KEPT_EVENTS) this.#events.splice(0, KEPT_EVENTS);
    this.#replays.clear();
  }

  /** @param {number} count */
  newest(count) {
    return count > 0 ? this.#events.slice(-count) : [];
  }

  /** @param {number} count */
  sseReplay(count) {
    let replay = this.#replays.get(count);
    if (!replay) this.#replays.set(count, (replay = sseMessages(this.newest(count))));
    return replay;
  }
}

/** @type {Map<string, Session>} */
const sessions = new Map();

/** @param {string} name */
function sessionNamed(name) {
  let session = sessions.get(name);
  if (!session) sessions.set(name, (session = new Session()));
  return session;
}

/** @param {string[]} events */
function sseMessages(events) {
  return Buffer.from(events.map((event) => `data: ${event}\n\n`).join(""));
}

/** Returns N for the cursor `last-N`, and 0 for `now`. @param {string | null} cursor */
function replayLength(cursor) {
  return cursor?.startsWith("last-") ? Number(cursor.slice("last-".length)) : 0;
}

/** @param {string} line */
function publish(line) {
  const name = JSON.parse(line).session;
  const session = sessionNamed(name);
  session.keep(line);
  listener.publish(name, line);

  const message = sseMessages([line]);
  for (const stream of session.streams) {
    stream.write(message);
    stream.flush();
  }
}

/** @param {URLSearchParams} query */
function openStream(query) {
  const followed = [JSON.parse(query.get("filter") ?? "{}").session].flat().map(sessionNamed);
  const count = replayLength(query.get("cursor"));
  let end = () => {};
  const body = new ReadableStream({
    type: "direct",
    /** @param {ReadableStreamDirectController} stream */
    pull(stream) {
      stream.write(SSE_OPEN);
      for (const session of followed) {
        stream.write(session.sseReplay(count));
        session.streams.add(stream);
      }
      stream.write(SSE_LIVE);
      stream.flush();
      // The response ends when this promise resolves.
      return new Promise((resolve) => {
        end = () => {
          for (const session of followed) session.streams.delete(stream);
          resolve();
        };
      });
    },
    cancel: () => end(),
  });
  return new Response(body, { headers: { "content-type": "text/event-stream" } });
}

/** @param {import("bun").ServerWebSocket<undefined>} socket @param {{id: string, filter: {session: string | string[]}, cursor: string}} frame */
function subscribe(socket, { id, filter, cursor }) {
  socket.send(JSON.stringify({ type: "subscribed", id }));
  for (const name of [filter.session].flat()) {
    for (const event of sessionNamed(name).newest(replayLength(cursor))) socket.sendText(event);
    socket.subscribe(name);
  }
  socket.send(JSON.stringify({ type: "cursor", sub: id, cursor: "c", live: true }));
}

const listener = serve({
  hostname: "127.0.0.1",
  port: Number(argv[2]),
  idleTimeout: 0,
  /** @param {Request} request @param {import("bun").Server<undefined>} server */
  fetch(request, server) {
    if (request.method === "POST") {
      return request.text().then((body) => {
        const lines = body.split("\n");
        lines.forEach(publish);
        return Response.json({ accepted: lines.length }, { status: 202 });
      });
    }
    if (server.upgrade(request)) return undefined;
    const { pathname, searchParams } = new URL(request.url);
    return pathname === "/stream" ? openStream(searchParams) : Response.json(ABOUT);
  },
  websocket: {
    /** @param {import("bun").ServerWebSocket<undefined>} socket @param {string | Buffer} text */
    message(socket, text) {
      const frame = JSON.parse(text.toString());
      if (frame.type === "hello") socket.send(HELLO);
      else if (frame.type === "subscribe") socket.cork(() => subscribe(socket, frame));
    },
  },
});
