// Forwards TCP ports on loopback, and fails as a phone's network does.
import { once } from "node:events";
import net from "node:net";

export class FaultyNetwork {
  /** Requests that match get no response, and their connections stay open. @type {RegExp | undefined} */
  swallows;
  /** Requests that match arrive, but their connections are reset in place of the response. @type {RegExp | undefined} */
  losesResponses;
  /** The number of requests that have met one of those two faults. */
  losses = 0;
  /** @type {"up" | "frozen" | "cut"} */
  #state = "up";
  /** @type {Set<net.Socket>} */
  #sockets = new Set();

  /** Returns the address at which a local port is reached through this network. @param {number} port */
  async forward(port) {
    const server = net.createServer((client) =>
      this.#state === "cut" ? client.resetAndDestroy() : this.#join(client, net.connect(port, "127.0.0.1")),
    );
    await once(server.listen(0, "127.0.0.1"), "listening");
    return `http://127.0.0.1:${/** @type {net.AddressInfo} */ (server.address()).port}`;
  }

  /** Closes all connections, and refuses new ones. */
  cut() {
    this.#state = "cut";
    for (const socket of this.#sockets) socket.destroy();
  }

  /** Delays all bytes until `restore`, without an error. */
  freeze() {
    this.#state = "frozen";
    for (const socket of this.#sockets) socket.pause();
  }

  restore() {
    this.#state = "up";
    this.swallows = this.losesResponses = undefined;
    for (const socket of this.#sockets) socket.resume();
  }

  /** @param {net.Socket} client @param {net.Socket} server */
  #join(client, server) {
    let [isSwallowed, losesResponse] = [false, false];
    client.on("data", (bytes) => {
      if (this.swallows?.test(String(bytes))) [isSwallowed, this.losses] = [true, this.losses + 1];
      if (this.losesResponses?.test(String(bytes))) losesResponse = true;
      if (!isSwallowed) server.write(bytes);
    });
    server.on("data", (bytes) => {
      if (!losesResponse) return void client.write(bytes);
      this.losses++;
      client.resetAndDestroy();
    });
    for (const [socket, other] of [
      [client, server],
      [server, client],
    ]) {
      this.#sockets.add(socket);
      if (this.#state === "frozen") socket.pause();
      socket.on("error", () => other.destroy());
      socket.on("close", () => {
        this.#sockets.delete(socket);
        other.end();
      });
    }
  }
}
