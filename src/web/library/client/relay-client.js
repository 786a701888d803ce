// @ts-check
// The client of aep-relay for browsers and Node.js: follows events and questions, reads history and sends commands.
import { mayContainFreeText, outcomeOf } from "./commands.js";
import { Connector } from "./connector.js";
import {
  STALL_MS,
  acceptedBodyOf,
  authorization,
  closeDeadConnections,
  fetchChunks,
  fetchWithinRate,
  isChallengeOrPage,
  objectOf,
} from "./http.js";
import { exceedsJoinLimits } from "./join.js";
import {
  KNOWN_OPTIONS,
  isOutsidePrefix,
  requireKnownOptions,
  requireName,
  selectionOf,
  selectionParameters,
} from "./options.js";
import { eventTexts, sseParser } from "./parsers.js";
import { StreamPosition } from "./position.js";
import { ACK_TYPES, SUBSCRIPTION_ID, jsonCopy, randomId } from "./protocol.js";
import { QuestionWatcher } from "./question-watcher.js";
import { CONNECTION_FAILED, Reconnector } from "./reconnector.js";
import { RequestQueue } from "./request-queue.js";
/** @import { LinkMonitor } from "./link-monitor.js" */
/** @import { Claim, ClientOptions, Command, Handlers, Message, Outcome, Page, PageQuery } from "./types.js" */
/** @import { QuestionPage, QuestionQuery, QuestionWatch, QuestionWatchOptions, Refresh } from "./types.js" */
/** @import { RelayEvent, Selection, SessionEntry, Status, Subscription, SubscriptionHandle } from "./types.js" */
/** @import { ViewerCount } from "./types.js" */

const REPLY_TIMEOUT_MS = 10_000;
const URL_REQUIRED =
  "RelayClient needs the relay's address in its `url` option, because the relay did not serve this module";
const PREFIX_IGNORED = "the relay ignores `prefix`: upgrade it, or name the sessions in `filter`";

export class RelayClient {
  #position = new StreamPosition("now");
  /** @type {Status} */
  status = { state: "closed" };
  #connector;
  /** The module's address, if it replaces `url` and no relay has been found there yet. @type {string | undefined} */
  #unverifiedModule;
  /** The subscriptions from `subscribe` and `watchQuestions`. @type {Set<RelayClient | QuestionWatcher>} */
  #children = new Set();
  #isChild = false;
  /** Carries commands if the client has only such subscriptions. @type {{client: RelayClient, requests: number} | undefined} */
  #sender;
  /** @type {Handlers} */
  #handlers = {};
  /** @type {Selection} */
  #selection = {};
  #requests = new RequestQueue();
  #reconnector;
  /** Whether a replay has timed out. That suggests an event too large for the link, rather than a dead link. */
  #hasStalled = false;

  /** @param {ClientOptions} [options] */
  constructor(options = {}) {
    requireKnownOptions(options, KNOWN_OPTIONS.client);
    const { url, token, agent, WebSocket } = options;
    if (url === undefined) {
      // Bundlers take `import.meta.url` inside `new URL` for an import. Some replace it with a `file:` address.
      this.#unverifiedModule = import.meta.url;
      if (!/^https?:/.test(this.#unverifiedModule)) throw new TypeError(URL_REQUIRED);
    }
    this.#connector = new Connector({
      url: url === undefined ? new URL(".", this.#unverifiedModule) : url,
      token,
      agent,
      WebSocket,
    });
    this.#reconnector = new Reconnector(this.#connector);
  }

  /** The position from which the stream resumes. */
  get cursor() {
    return this.#position.cursor;
  }

  /** Follows the relay's events until `close` is called. Replaces an earlier `connect`. @param {Subscription} [subscription] */
  connect(subscription = {}) {
    this.#connector.requireWebSocket();
    this.#selection = selectionOf(subscription, KNOWN_OPTIONS.subscription);
    this.#position = this.#position.next(subscription.cursor ?? "now", subscription.onEvent);
    this.#handlers = subscription;
    this.#reconnector.resetDelay();
    this.#open();
    this.#report({ state: "connecting" });
  }

  /**
   * Adds a subscription that is independent of all others. Each has its own WebSocket.
   * @param {Subscription} [subscription]
   * @returns {SubscriptionHandle}
   */
  subscribe(subscription) {
    const child = this.#newChild();
    child.connect(subscription);
    this.#children.add(child);
    return {
      get status() {
        return child.status;
      },
      get cursor() {
        return child.cursor;
      },
      close: () => void (this.#children.delete(child) && child.close()),
    };
  }

  /**
   * Keeps a list of the open questions up to date, through reconnects and gaps. By default it has its own WebSocket.
   * @param {Selection & QuestionWatchOptions} [options] `filter` applies to the `attention.requested` events.
   * @returns {QuestionWatch & {refresh: Refresh}}
   */
  watchQuestions(options = {}) {
    if (options.follow !== false) this.#connector.requireWebSocket();
    const watcher = new QuestionWatcher(this.#newChild(), options);
    this.#children.add(watcher);
    return {
      get questions() {
        return [...watcher.questions];
      },
      get incomplete() {
        return watcher.incomplete;
      },
      get lostAt() {
        return watcher.lostAt;
      },
      get status() {
        return watcher.status;
      },
      refresh: (session, { ifListed = false } = {}) => watcher.refresh(session, !ifListed),
      close: () => void (this.#children.delete(watcher) && watcher.close()),
    };
  }

  /** Ends all subscriptions, and gives up unsent commands. A connection closes once its commands have an outcome. */
  close() {
    for (const child of this.#children) child.close();
    this.#children.clear();
    this.#sender?.client.close();
    this.#sender = this.#connector.pageKey = undefined;
    this.#stop({ state: "closed" });
  }

  /** Returns a page of sessions, most recently active first. @param {PageQuery} [query] @returns {Promise<Page & {sessions: SessionEntry[]}>} */
  async sessions(query = {}) {
    return (await this.#getPage("history", "sessions", query)).page;
  }

  /** Returns a page of open questions, newest first. @param {QuestionQuery} [query] @returns {Promise<QuestionPage>} */
  async questions(query = {}) {
    if ("session" in query) requireName("session", query.session);
    return (await this.#getPage("questions", "questions", query, query.session)).page;
  }

  /**
   * Closes a question for all users without answering it. Throws a `RelayError` if the token may not answer it.
   * @param {{session: string, id: string, agent?: string}} request The question's `attention.requested` event.
   */
  async dismiss({ session, id, agent = this.#connector.agent }) {
    // With the request's `agent`, the event reaches the consumers that select that agent.
    const attributes = {
      type: "attention.routed",
      agent,
      session,
      subject: id,
      relaydismiss: true,
      data: { via: "dismissal" },
    };
    const body = JSON.stringify({ ...this.#connector.envelope(), id: randomId(), ...attributes });
    const headers = { ...authorization(await this.#connector.token()), "content-type": "application/json" };
    const signal = AbortSignal.timeout(REPLY_TIMEOUT_MS);
    try {
      const response = await fetch(this.#connector.address("events", {}), { method: "POST", headers, body, signal });
      // The specification confirms with 202 and an optional body.
      await acceptedBodyOf(
        response,
        (reply, text) => "accepted" in reply || (response.status === 202 && !isChallengeOrPage(response, text)),
      );
    } finally {
      if (signal.aborted) closeDeadConnections(this.#connector.url);
    }
  }

  /**
   * Returns a session's latest events, oldest first. `json` holds the same events as they were published.
   * @param {string} session
   * @param {PageQuery} [query]
   * @returns {Promise<Page & {events: RelayEvent[], json: string[], evicted: boolean}>}
   */
  async history(session, query = {}) {
    requireName("session", session);
    const { page, body } = await this.#getPage("history", "events", query, session);
    return { ...page, json: eventTexts(body) };
  }

  /**
   * Returns the number of subscriptions that name a session.
   * @param {string} session @param {{signal?: AbortSignal}} [options] @returns {Promise<ViewerCount>}
   */
  async viewers(session, options = {}) {
    requireName("session", session);
    requireKnownOptions(options, KNOWN_OPTIONS.viewers);
    const response = await this.#get("viewers", { session }, options.signal);
    return (await acceptedBodyOf(response, ({ viewers }) => typeof viewers === "number")).page;
  }

  /** Returns the sessions that can receive commands. @returns {Promise<{entries: Claim[], truncated: boolean}>} */
  async roster() {
    if (this.#needsSender) return this.#withSender((sender) => sender.roster());
    const id = randomId();
    const { isSent, reply } = await this.#request(
      { type: "roster", id },
      (message) => message.id === id,
      REPLY_TIMEOUT_MS,
    );
    if (!isSent) throw new Error("not connected to the relay");
    if (reply?.type !== "roster") throw new Error(reply?.detail ?? "the relay did not send the roster");
    return { entries: reply.entries, truncated: reply.truncated === true };
  }

  /**
   * Sends a command once, and resolves with its outcome.
   * @param {Command} command
   * @param {{timeoutMs?: number}} [options] How long to wait for a connection and for the agent's acknowledgement.
   * @returns {Promise<Outcome>}
   */
  async command(command, { timeoutMs = REPLY_TIMEOUT_MS } = {}) {
    if (this.#needsSender) return this.#withSender((sender) => sender.command(command, { timeoutMs }));
    const id = command.id ?? randomId();
    const event = /** @type {Message} */ (jsonCopy({ ...this.#connector.envelope(), ...command, id }));
    // Nothing masks what the user typed. The label lets capture ceilings hide it from subscribers.
    if (mayContainFreeText(event.data)) event.capture ??= "full";
    const isReply = (/** @type {Message} */ { type, cause, session }) =>
      cause === id && (type === "error" || (ACK_TYPES.includes(type) && session === event.session));
    const { isSent, reply } = await this.#request(event, isReply, timeoutMs);
    return isSent
      ? outcomeOf(id, reply)
      : { id, state: "undelivered", reason: "not-connected", detail: "not connected to the relay" };
  }

  /** @param {Message} frame @param {(message: Message) => boolean} isReply @param {number} timeoutMs */
  #request(frame, isReply, timeoutMs) {
    return this.#isStopped || !(timeoutMs > 0)
      ? { isSent: false, reply: undefined }
      : this.#requests.add(frame, isReply, timeoutMs);
  }

  #newChild() {
    const child = new RelayClient(this.#connector.options);
    child.#unverifiedModule = this.#unverifiedModule;
    child.#isChild = true;
    return child;
  }

  get #isStopped() {
    return ["closed", "failed"].includes(this.status.state);
  }

  get #needsSender() {
    // A request on another connection could overtake those of the sender.
    return !!this.#sender?.requests || (this.#children.size > 0 && this.#isStopped);
  }

  /**
   * Runs a request on a connection that no subscriber can close. Concurrent requests share it, which keeps their order.
   * @template T @param {(sender: RelayClient) => Promise<T>} request
   */
  async #withSender(request) {
    const sender = (this.#sender ??= { client: this.#newChild(), requests: 0 });
    /** @type {Handlers["onEvent"]} */
    const onEvent = (ack, json) => this.#isStopped || this.#deliver(ack, json);
    // This filter matches no event, so only the acknowledgements of the sender's commands arrive.
    if (sender.requests++ === 0) sender.client.connect({ filter: { type: ACK_TYPES, cause: randomId() }, onEvent });
    try {
      return await request(sender.client);
    } finally {
      if (--sender.requests === 0) sender.client.close();
    }
  }

  /**
   * Fails if the server that has this module is running, but is not a relay or refuses the page's origin. Browsers hide
   * why a WebSocket failed. A relay refuses a plain `GET /socket`.
   */
  async #verifyDefaultUrl() {
    const get = (/** @type {string | URL} */ url, /** @type {BlobPart[]} */ parts = []) =>
      fetchChunks(new URL(url), { cache: "no-store", redirect: "manual" }, STALL_MS, (bytes) =>
        parts.push(bytes),
      ).catch(() => undefined);
    if (!this.#unverifiedModule) return;

    // A login page, or a proxy that lacks the site, answers every address with 200.
    const module = await get(this.#unverifiedModule);
    if (module?.status !== 200 || !/script/i.test(module.headers.get("content-type") ?? "")) return;

    /** @type {BlobPart[]} */
    const body = [];
    const status = (await get(this.#connector.address("socket", {}), body))?.status;
    const { error, detail } = objectOf(await new Blob(body).text());
    const isOriginRefused = error === "forbidden-origin";
    if (status !== 200 && status !== 404 && !isOriginRefused) this.#unverifiedModule = undefined;
    else if (this.#unverifiedModule && !this.#isStopped)
      this.#fail(isOriginRefused ? `${error}: ${detail}` : URL_REQUIRED);
  }

  /** @param {string} path @param {string} list The array that the relay's page has. @param {QuestionQuery} query @param {string} [session] */
  async #getPage(path, list, query, session) {
    const selection = selectionOf(query, list === "questions" ? KNOWN_OPTIONS.questions : KNOWN_OPTIONS.page);
    const { limit, before, since, until, digest, signal } = query;
    const parameters = { session, ...selectionParameters(selection), limit, before, since, until, digest };
    return acceptedBodyOf(await this.#get(path, parameters, signal), (page) => Array.isArray(page[list]));
  }

  /** @param {string} path @param {Record<string, unknown>} parameters @param {AbortSignal} [signal] */
  #get(path, parameters, signal) {
    return fetchWithinRate(this.#connector.address(path, parameters), () => this.#connector.token(), signal);
  }

  /** @param {Status} status */
  #stop(status) {
    this.#requests.carrier = undefined;
    this.#reconnector.stop();
    this.#requests.abandonUnsent();
    if (this.#isChild && !this.#isStopped) this.#position.keepForHandler();
    this.#report(status);
  }

  #open(afterTimeout = false) {
    this.#requests.carrier = undefined;
    const downloads = afterTimeout && this.#hasStalled && this.cursor !== "now";
    this.#reconnector.open({
      onSocket: (socket, monitor, signal, token) => this.#follow(socket, monitor, signal, { token, downloads }),
      onFailure: (reason, monitor) => {
        this.#hasStalled ||= monitor.isReplaying;
        this.#retry(reason);
      },
      onBehind: () => {
        if (this.#requests.carrier && this.status.reason !== "behind")
          this.#report({ state: "replaying", reason: "behind" });
      },
    });
  }

  /**
   * Handles a new connection until `signal` aborts.
   * @param {WebSocket} socket @param {LinkMonitor} monitor @param {AbortSignal} signal @param {{token: string, downloads: boolean}} options
   */
  #follow(socket, monitor, signal, { token, downloads }) {
    signal.addEventListener("abort", () =>
      signal.reason === CONNECTION_FAILED ? socket.close() : this.#requests.retire(socket),
    );
    const subscribe = () => {
      this.#position.expectRepeats(this.#selection);
      socket.send(JSON.stringify({ type: "subscribe", id: SUBSCRIPTION_ID, cursor: this.cursor, ...this.#selection }));
    };
    socket.onopen = () => {
      const identity = { agent: this.#connector.agent };
      socket.send(JSON.stringify({ type: "hello", versions: ["0.1"], role: "consumer", identity, capabilities: {} }));
      monitor.socket = socket;
      this.#unverifiedModule = undefined;
      if (!downloads) subscribe();
    };
    socket.onmessage = ({ data }) => {
      /** @type {Message} */
      const message = JSON.parse(data);
      // This only resolves a promise, so the caller continues after the message has been handled below.
      this.#requests.receive(message);
      if (signal.aborted) return;
      monitor.progress();
      if (message.type.includes(".")) return this.#deliver(/** @type {RelayEvent} */ (message), data);
      this.#handle(message, socket, monitor);
      if (downloads && message.type === "hello" && !signal.aborted)
        this.#download(socket, monitor, token, signal).then(() => signal.aborted || subscribe());
    };
    const onEnd = (reason = "") => {
      if (!signal.aborted) this.#retry(reason || (this.#requests.carrier ? "connection-lost" : "cannot-connect"));
    };
    socket.onclose = ({ reason }) => onEnd(reason);
    // Node.js 22 reports a failed connection only here, and `ws` throws an error that has no handler.
    socket.onerror = () => onEnd();
  }

  /**
   * Reads the missed events over HTTP. A WebSocket shows no progress within a message, so a large event on a slow link
   * looks like a dead link there. After a failure, the subscription continues from wherever the download ended.
   * @param {WebSocket} socket @param {LinkMonitor} monitor @param {string} token @param {AbortSignal} signal
   */
  async #download(socket, monitor, token, signal) {
    const { capture } = this.#selection;
    const url = this.#connector.address("stream", {
      cursor: this.cursor,
      // A 0.11.0 relay needs `cursor_events` to send cursor notices with data. Later relays ignore it.
      cursor_events: 1,
      ...selectionParameters(this.#selection),
    });
    const download = new AbortController();
    signal.addEventListener("abort", () => download.abort());
    const parse = sseParser(({ id, event, data }) => {
      if (download.signal.aborted) return;
      try {
        if (data && !event) {
          const message = JSON.parse(data);
          // A command from before the download may be waiting for this event.
          this.#requests.receive(message);
          this.#deliver(message, data);
        } else if (event === "gap" || event === "dropped")
          this.#handle({ ...JSON.parse(data), type: event }, socket, monitor);
      } catch (error) {
        // As on the WebSocket, an error in the page's handler does not end the stream.
        throwLater(error);
      }
      if (id && !signal.aborted) this.#advance(id);
      // `live=0` would end the stream too, but a relay may then close a slow connection before the last event is sent.
      if (event === "cursor" && JSON.parse(data).live) download.abort();
    });
    this.#position.expectRepeats(this.#selection);
    // The connection has no subscription until the download ends.
    this.#requests.carrier = { socket, hidesAcks: true, capture };
    monitor.isReplaying = true;
    this.#report({ state: "replaying" });
    const onBytes = (/** @type {Uint8Array} */ bytes, /** @type {Response} */ { ok, headers }) => {
      monitor.progress();
      if (ok && /^text\/event-stream/i.test(headers.get("content-type") ?? "")) parse(bytes);
    };
    await fetchChunks(url, { signal: download.signal, headers: authorization(token) }, STALL_MS, onBytes).catch(
      () => undefined,
    );
  }

  /** @param {string} cursor */
  #advance(cursor) {
    // A connection that advances the cursor works, even if it breaks before the replay ends.
    if (cursor !== this.cursor) this.#reconnector.resetDelay();
    if (this.#position.advance(cursor)) this.#reportJoinGap();
  }

  /** @param {RelayEvent} event @param {string} json */
  #deliver(event, json) {
    // A command's acknowledgement has its own subscription.
    if (isOutsidePrefix(this.#selection, event.session) && !ACK_TYPES.includes(event.type))
      return this.#fail(PREFIX_IGNORED);

    const position = this.#position;
    if (position.followsGap(event)) {
      this.#reportJoinGap();
      // The handler may have closed or replaced the subscription.
      if (this.#isStopped || position !== this.#position) return;
    }
    if (position.admit(event)) position.deliver(() => this.#handlers.onEvent?.(event, json));
  }

  #reportJoinGap() {
    try {
      this.#handlers.onGap?.({ reason: "interrupted-join" });
    } catch (error) {
      throwLater(error);
    }
  }

  /** Handles a protocol frame. @param {Message} frame @param {WebSocket} socket @param {LinkMonitor} monitor */
  #handle(frame, socket, monitor) {
    const { type, id, reason, code } = frame;
    if (type === "hello" && !frame.capabilities?.experimental?.cursor) this.#fail("the relay does not support cursors");
    else if (type === "subscribed" && id === SUBSCRIPTION_ID) {
      const { filter, prefix, capture } = this.#selection;
      this.#requests.carrier = { socket, hidesAcks: !!(filter || prefix), capture };
      monitor.isReplaying = true;
      if (this.status.state !== "replaying") this.#report({ state: "replaying" });
    } else if (type === "cursor") {
      const position = this.#position;
      this.#advance(frame.cursor);
      // `onGap` may have closed or replaced the subscription.
      if (this.#isStopped || position !== this.#position) return;
      // A cursor names its subscription during a replay, and while the relay catches up after a full queue.
      monitor.isReplaying = frame.sub !== undefined && !frame.live;
      if (frame.live) {
        this.#reconnector.resetDelay();
        this.#position.endReplay();
      }
      this.#reportIfLive(monitor);
    } else if (type === "pong") {
      monitor.pong(frame.t);
      if (this.status.reason === "behind") this.#reportIfLive(monitor);
    } else if (type === "gap") this.#handlers.onGap?.({ reason });
    else if (type === "dropped") this.#handlers.onGap?.({ reason: type, count: frame.count });
    else if (type === "closing") this.#retry(reason, frame.retry_ms, frame.cell);
    else if (type === "error" && id === SUBSCRIPTION_ID) {
      // The relay would refuse the same filter or cursor again. Other limits, such as a full memory, can pass.
      const isTooLarge = code === "limit-exceeded" && exceedsJoinLimits(this.cursor, this.#selection);
      if (code === "invalid-filter" || isTooLarge) this.#fail(frame.detail ?? code);
      else this.#retry(frame.detail ?? code);
    }
  }

  /** @param {LinkMonitor} monitor */
  #reportIfLive({ isReplaying, isBehind }) {
    if (!isReplaying && !isBehind && this.status.state !== "live") this.#report({ state: "live" });
  }

  /** @param {string} reason @param {number} [minimumMs] The delay that the relay asked for. @param {string} [cell] */
  #retry(reason, minimumMs = 0, cell = undefined) {
    this.#requests.carrier = undefined;
    const open = () => this.#open(reason === "timeout");
    if (reason !== "timeout") this.#connector.pageKey = undefined;
    const signal = this.#reconnector.retry(open, minimumMs);
    globalThis.addEventListener?.("online", open, { signal });
    this.#verifyDefaultUrl();
    this.#report({ state: "reconnecting", reason, ...(cell && { cell }) });
  }

  /** @param {string} reason */
  #fail(reason) {
    this.#stop({ state: "failed", reason });
  }

  /** @param {Status} status */
  #report(status) {
    this.status = status;
    const notify = () => this.#handlers.onStatus?.(status);
    // The handler may use the handle that `subscribe` has yet to return, and its errors must not affect other subscribers.
    if (this.#isChild) queueMicrotask(notify);
    else notify();
  }
}

/** Reports a handler's error as uncaught, without interrupting the caller. @param {unknown} error */
function throwLater(error) {
  setTimeout(() => {
    throw error;
  });
}
