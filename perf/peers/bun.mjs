// The least that Bun can do for a fan-out: `server.publish` of each posted line to every WebSocket, without parsing it.
// For a fleet, a WebSocket at /publish sends events. Each is parsed and published to its session's topic, to which a
// consumer subscribes with its `filter` parameter. Once a consumer has connected without a filter, the events of
// sessions that have no subscriber are broadcast.
// Usage: [DASHBOARDS=1] [KEEP=COUNT] [COMPRESSOR=shared|dedicated] bun bun.mjs PORT [CERT KEY]
// With DASHBOARDS, the consumers without a filter get the events of all sessions.
// With KEEP, each session's newest COUNT events from /publish are kept by id.
// `shared` compresses each message without history. `dedicated` keeps a deflate stream for each connection.
import { argv, env, file, serve } from "bun";
import { ReplayBuffer } from "./replay-buffer.mjs";

const [port, cert, key] = argv.slice(2);
const compressor = env.COMPRESSOR === "shared" || env.COMPRESSOR === "dedicated" ? env.COMPRESSOR : undefined;
const hasDashboards = env.DASHBOARDS === "1";
const keptEventsMax = Number(env.KEEP ?? 0);
/** @type {Map<string, ReplayBuffer>} */
const buffers = new Map();
let broadcasts = false;

/**
 * Adds an event to its session's buffer.
 * @param {{session: string, id: string}} event
 * @param {string} text
 */
function keep(event, text) {
  let buffer = buffers.get(event.session);
  if (buffer === undefined) {
    buffer = new ReplayBuffer(keptEventsMax);
    buffers.set(event.session, buffer);
  }

  buffer.add(event.id, text);
}

const listener = serve({
  hostname: "127.0.0.1",
  port: Number(port),
  tls: cert ? { cert: file(cert), key: file(key) } : undefined,
  /**
   * @param {Request} request
   * @param {import("bun").Server<string[]>} server
   * @returns {Promise<Response | undefined>}
   */
  async fetch(request, server) {
    if (request.method === "POST") {
      const events = (await request.text()).split("\n");
      for (const event of events) server.publish("load", event, compressor !== undefined);
      return Response.json({ accepted: events.length }, { status: 202 });
    }
    const { pathname, searchParams } = new URL(request.url);
    /** @type {string[]} */
    const topics = pathname === "/publish" ? [] : (JSON.parse(searchParams.get("filter") ?? "{}").session ?? ["load"]);
    return server.upgrade(request, { data: topics }) ? undefined : Response.json({ ok: true });
  },
  websocket: {
    perMessageDeflate: compressor ? { compress: compressor, decompress: "shared" } : false,
    /** @param {import("bun").ServerWebSocket<string[]>} socket */
    open(socket) {
      for (const topic of socket.data) socket.subscribe(topic);
      broadcasts ||= socket.data.includes("load");
    },
    /**
     * @param {import("bun").ServerWebSocket<string[]>} socket
     * @param {string | Buffer} text
     */
    message(socket, text) {
      const message = JSON.parse(text.toString());
      if (keptEventsMax > 0 && message.type !== "ping") keep(message, text.toString());

      if (message.type === "ping") socket.send('{"type":"pong","t":0}');
      else if (hasDashboards) {
        listener.publish(message.session, text);
        listener.publish("load", text);
      } else if (broadcasts && listener.subscriberCount(message.session) === 0) listener.publish("load", text);
      else listener.publish(message.session, text);
    },
  },
});
