// @ts-check
// Posts a page's actions to the application's handler.
import { ACTION_VERSION } from "./format.js";
import { isPassingStatus } from "./retries.js";

/**
 * @typedef {Record<string, string> | Headers} RequestHeaders
 *
 * @typedef {object} RequestOptions
 * @property {string | URL} [api] The application's handler. Default: "/api/chat".
 * @property {RequestHeaders | (() => RequestHeaders | Promise<RequestHeaders>)} [headers]
 * @property {object | (() => object | Promise<object>)} [body] Further members of each request.
 * @property {"omit" | "same-origin" | "include"} [credentials]
 * @property {typeof globalThis.fetch} [fetch]
 * @property {number} [timeoutMs] A request fails after this long, plus 1 s for each 10 kB that it has. Default: 30,000.
 *
 * @typedef {{chatId: string, abortSignal?: AbortSignal, headers?: RequestHeaders, body?: object}} RequestCall What a `Chat` adds to one request.
 */

const SLOW_UPLOAD_CHARS_PER_MS = 10;
const REFUSAL_STATUS = 409;
/**
 * A request that changes nothing. A server of version 0.10.0 takes it for an outdated approval, and responds with
 * `run: null`. A later server sees its `action`.
 */
const VERSION_PROBE = {
  action: { type: "probe", version: ACTION_VERSION },
  messages: [{ id: "probe", role: "assistant", parts: [{ type: "tool-probe", state: "approval-responded" }] }],
  relay: { after: -1 },
};

/** A request that has failed, or that the handler has refused. */
export class ChatRequestError extends Error {
  /** @param {string} message @param {number} [status] @param {unknown} [cause] */
  constructor(message, status, cause) {
    super(message, { cause });
    this.name = "ChatRequestError";
    /** The HTTP status, 409 for an action that does not fit the conversation, or `undefined` without a response. */
    this.status = status;
    /** Whether the same request may succeed later. */
    this.isRetryable = status === undefined || isPassingStatus(status);
  }
}

/** @internal */
export class ActionSender {
  #options;
  /** Whether the server is known to understand actions, or has been asked in vain. */
  #isVersionChecked = false;

  /** @param {RequestOptions} options */
  constructor(options) {
    this.#options = options;
  }

  /** Resolves with the run of the action's turn. @param {import("./chat-action.js").Action} action @param {RequestCall} call @returns {Promise<string>} */
  async send(action, call) {
    const { ok, status, text, json } = await this.#post({ action: { ...action, version: ACTION_VERSION } }, call);
    if (status === 500 && (await this.#isServerOutdated(call)))
      throw new ChatRequestError(
        "the server has aep-relay-client 0.10.0, which is older than this page: upgrade the server",
        REFUSAL_STATUS,
      );
    if (!ok) throw new ChatRequestError(text || `the chat request failed with HTTP ${status}`, status);

    this.#isVersionChecked = true;
    if (json?.run === null)
      throw new ChatRequestError(
        json.refusal ?? "the request does not fit the stored conversation: reload the page",
        REFUSAL_STATUS,
      );
    if (typeof json?.run !== "string")
      throw new ChatRequestError("the chat handler must respond with the JSON object {run, refusal}", status);
    return json.run;
  }

  /** A server of version 0.10.0 throws for an action, and its handler hides why. @param {RequestCall} call */
  async #isServerOutdated(call) {
    if (this.#isVersionChecked) return false;
    const reply = await this.#post(VERSION_PROBE, call).catch(() => undefined);
    this.#isVersionChecked = reply?.json?.run !== null;
    return !this.#isVersionChecked;
  }

  /** @param {object} members @param {RequestCall} call */
  async #post(members, { chatId, abortSignal, ...call }) {
    const { api = "/api/chat", credentials, timeoutMs = 30_000, fetch = globalThis.fetch, ...common } = this.#options;
    const headers = new Headers({ "content-type": "application/json" });
    for (const added of [await resolveOption(common.headers), call.headers])
      new Headers(added).forEach((value, name) => headers.set(name, value));
    const body = JSON.stringify({ ...(await resolveOption(common.body)), ...call.body, id: chatId, ...members });

    const request = new AbortController();
    const abort = () => request.abort();
    abortSignal?.throwIfAborted();
    abortSignal?.addEventListener("abort", abort);
    const timer = setTimeout(abort, Math.min(timeoutMs + body.length / SLOW_UPLOAD_CHARS_PER_MS, 2 ** 31 - 1));
    try {
      const response = await fetch(api, { method: "POST", headers, credentials, body, signal: request.signal });
      const text = await response.text();
      return { ok: response.ok, status: response.status, text, json: parseOrUndefined(text) };
    } catch (error) {
      abortSignal?.throwIfAborted();
      throw new ChatRequestError(
        request.signal.aborted ? "the chat request has timed out" : "cannot reach the server",
        undefined,
        error,
      );
    } finally {
      clearTimeout(timer);
      abortSignal?.removeEventListener("abort", abort);
    }
  }
}

/** Returns an option's value, which a function may provide. @param {unknown} option @returns {any} */
function resolveOption(option) {
  return typeof option === "function" ? option() : option;
}

/** @param {string} text */
function parseOrUndefined(text) {
  try {
    return JSON.parse(text);
  } catch {
    return undefined;
  }
}
