// The least that Bun can do for a fan-out: `server.publish` of each posted line to every WebSocket, without parsing it.
// Usage: bun bun.mjs PORT [CERT KEY]
import { argv, file, serve } from "bun";

const [port, cert, key] = argv.slice(2);

serve({
  hostname: "127.0.0.1",
  port: Number(port),
  tls: cert ? { cert: file(cert), key: file(key) } : undefined,
  /**
   * @param {Request} request
   * @param {import("bun").Server<undefined>} server
   * @returns {Promise<Response | undefined>}
   */
  async fetch(request, server) {
    if (request.method === "POST") {
      const events = (await request.text()).split("\n");
      for (const event of events) server.publish("load", event);
      return Response.json({ accepted: events.length }, { status: 202 });
    }
    return server.upgrade(request) ? undefined : Response.json({ ok: true });
  },
  websocket: {
    /** @param {import("bun").ServerWebSocket} socket */
    open(socket) {
      socket.subscribe("load");
    },
    message() {},
  },
});
