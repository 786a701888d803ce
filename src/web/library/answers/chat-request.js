// @ts-check
// Posts a page's actions to the application's handler.
import { abortable, delayUntil } from "../client/timing.js";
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
const REQUEST_FAILED = "The server could not take the request.";

/** A request that has failed, or that the handler has refused. `message` is for the user, and `cause` for the developer. */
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

  /** @param {RequestOptions} options */
  constructor(options) {
    this.#options = options;
  }

  /** Resolves with the run of the action's turn. @param {import("./chat-action.js").Action} action @param {RequestCall} call @returns {Promise<string>} */
  async send(action, call) {
    const { ok, status, text, json } = await this.#post({ ...action, version: ACTION_VERSION }, call);
    // HTML and JSON come from a proxy or a framework, and may have a stack trace.
    const isForUsers = /^\s*[^\s<{[]/.test(text);
    if (!ok) throw new ChatRequestError(isForUsers ? text : REQUEST_FAILED, status, `HTTP ${status}: ${text}`);

    if (json?.run === null)
      throw new ChatRequestError(json.refusal ?? "The conversation has changed. Reload the page.", REFUSAL_STATUS);
    if (typeof json?.run !== "string")
      throw new ChatRequestError(
        REQUEST_FAILED,
        status,
        "the chat handler must respond with the JSON object {run, refusal}",
      );
    return json.run;
  }

  /** @param {import("./chat-action.js").Action} action @param {RequestCall} call */
  async #post(action, { chatId, abortSignal, ...call }) {
    const deadline = performance.now() + (this.#options.timeoutMs ?? 30_000);
    const { api = "/api/chat", credentials, fetch = globalThis.fetch, ...common } = this.#options;
    const request = new AbortController();
    const { signal } = request;
    const abort = () => request.abort();
    abortSignal?.throwIfAborted();
    abortSignal?.addEventListener("abort", abort);
    let timer = setTimeout(abort, delayUntil(deadline));
    let isSent = false;
    try {
      const headers = new Headers({ "content-type": "application/json" });
      for (const added of [await abortable(resolveOption(common.headers), signal), call.headers])
        new Headers(added).forEach((value, name) => headers.set(name, value));
      const commonBody = await abortable(resolveOption(common.body), signal);
      const body = JSON.stringify({ ...commonBody, ...call.body, id: chatId, action });

      clearTimeout(timer);
      timer = setTimeout(abort, delayUntil(deadline + body.length / SLOW_UPLOAD_CHARS_PER_MS));
      isSent = true;
      const response = await abortable(fetch(api, { method: "POST", headers, credentials, body, signal }), signal);
      const text = await abortable(response.text(), signal);
      return { ok: response.ok, status: response.status, text, json: parseOrUndefined(text) };
    } catch (error) {
      abortSignal?.throwIfAborted();
      // The application's own function has thrown, for example because the user is signed out.
      if (!isSent && !signal.aborted) throw error;
      const message = signal.aborted ? "The request has timed out." : "Cannot reach the server.";
      throw new ChatRequestError(message, undefined, error);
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
