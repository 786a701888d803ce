// @ts-check
// Opens authenticated connections to a relay.
import { SILENT_CHECKS } from "./link-monitor.js";
/** @import { LinkMonitor } from "./link-monitor.js" */
/** @import { ClientOptions } from "./types.js" */

const WEBSOCKET_REQUIRED =
  "RelayClient needs a WebSocket: use Node.js 22 or later, or pass the `ws` package's class as the `WebSocket` option";

/** The addresses of the relays to which this page has failed to open a WebSocket without a page key. @type {Set<string>} */
const relaysWantingKey = new Set();

/** Holds a relay's address and a client's credentials, and opens WebSockets with them. */
export class Connector {
  /** The page key, which outlives a timeout: the browser's idle HTTP connections are probably dead too. @type {string | null | undefined} */
  pageKey;
  #tokenOption;
  #WebSocket;

  /** @param {ClientOptions & {url: string | URL}} options */
  constructor({ url, token = "", agent = "browser", WebSocket }) {
    this.url = new URL(url, globalThis.location?.href);
    this.url.protocol = this.url.protocol.replace("ws", "http");
    this.url.pathname = this.url.pathname.replace(/\/?$/, "/");
    this.token = typeof token === "function" ? token : () => token;
    this.#tokenOption = token;
    this.agent = agent;
    this.#WebSocket = WebSocket;
  }

  /** Returns the options for another client of the same relay. */
  get options() {
    return { url: this.url, token: this.#tokenOption, agent: this.agent, WebSocket: this.#WebSocket };
  }

  /** @param {string} path @param {Record<string, unknown>} parameters */
  address(path, parameters) {
    const url = new URL(path, this.url);
    for (const [name, value] of Object.entries(parameters))
      if (value !== undefined && value !== null) url.searchParams.set(name, String(value));
    return url;
  }

  /** Returns the default attributes of the events that this client sends. */
  envelope() {
    return {
      aep: "0.1",
      time: new Date().toISOString(),
      source: `aep://${encodeURIComponent(this.agent)}`,
      agent: this.agent,
      data: {},
    };
  }

  /** Returns the WebSocket class, or throws if there is none. */
  requireWebSocket() {
    const found = this.#WebSocket ?? globalThis.WebSocket;
    if (!found) throw new TypeError(WEBSOCKET_REQUIRED);
    return /** @type {typeof WebSocket} */ (found);
  }

  /**
   * Gets a token, and calls `onSocket` with a new WebSocket unless `signal` has aborted by then. The caller closes the socket.
   * @param {AbortSignal} signal @param {LinkMonitor} monitor @param {(socket: WebSocket, token: string) => void} onSocket
   */
  async openSocket(signal, monitor, onSocket) {
    const token = await this.token();
    monitor.progress(SILENT_CHECKS.connecting);
    const mayNeedKey = !token && this.url.origin === globalThis.location?.origin;
    // Only some sign-on proxies need the key. A client without any token tries without it, and so joins with one request.
    const readsKey = mayNeedKey && (typeof this.#tokenOption === "function" || relaysWantingKey.has(this.url.href));
    const key = readsKey ? (this.pageKey ??= await this.#readPageKey(signal)) : null;
    if (signal.aborted) return;
    // Browsers cannot set headers on a WebSocket.
    const url = this.address("socket", { access_token: token || null, page_key: key });
    url.protocol = url.protocol.replace("http", "ws");
    const Socket = this.requireWebSocket();
    const socket = new Socket(url.href);
    if (mayNeedKey) socket.addEventListener("error", () => relaysWantingKey.add(this.url.href));
    onSocket(socket, token);
  }

  /**
   * Returns the key that lets a page of the relay's own origin use the token that a sign-on proxy adds.
   * @param {AbortSignal} signal
   */
  async #readPageKey(signal) {
    const response = await fetch(new URL("healthz", this.url), { signal, cache: "no-store" }).catch(() => null);
    await response?.arrayBuffer().catch(() => null);
    const key = response?.headers.get("aep-page-key");
    if (response?.ok && !key) relaysWantingKey.delete(this.url.href);
    return key;
  }
}
