// @ts-check
// The server's half of the AI SDK's `ChatTransport`. It publishes a request and the `UIMessageChunk`s of its answer.
import { randomId } from "../client.js";
import { Publisher } from "./publisher.js";
import { CHUNK_TYPE, DELTA_MEMBERS, UPDATE_TYPE, isInApproval, packMessage, sharedParts } from "./ui-messages.js";

/**
 * @typedef {import("./publisher.js").Turn} Turn
 * @typedef {import("./ui-messages.js").ChatMessage} ChatMessage
 * @typedef {import("./ui-messages.js").Chunk} Chunk
 * @typedef {(options: {stream: ReadableStream<any>, message?: any, onError?: (error: unknown) => void}) => AsyncIterable<any>} ReadMessages
 * @typedef {(abortSignal: AbortSignal) => ReadableStream<any> | Promise<ReadableStream<any>>} Generate Returns the answer's chunks.
 *
 * @typedef {object} ChatOptions
 * @property {ReadMessages} readUIMessageStream The function of that name from the package `ai`.
 * @property {(error: unknown) => void} [onError] Receives what goes wrong after `answer` has resolved. Default: `console.error`.
 *
 * @typedef {object} ChatRequest The JSON body that `RelayChatTransport` posts.
 * @property {any[]} messages
 * @property {string} [trigger]
 * @property {string} [messageId]
 * @property {{keep?: number, parent?: string | null, after?: number, submission?: string, unsent?: Record<string, string>}} [relay] `after` is the epoch of the
 *   newest turn whose outcome the page knows. `submission` identifies this version of the question. `unsent` has the
 *   submissions of earlier questions whose requests have failed, by their ids.
 */

const MESSAGE_ID_CHARS = 20;
/** Milliseconds after which building a message lets other work run. The SDK copies the message for each chunk. */
const ASSEMBLY_SLICE_MS = 5;

export class ChatPublisher {
  #publisher;
  #readMessages;
  #onError;

  /** @param {import("./publisher.js").PublisherOptions & ChatOptions} options */
  constructor({ readUIMessageStream, onError = (error) => console.error(error), ...options }) {
    if (typeof readUIMessageStream !== "function") throw new TypeError("ChatPublisher needs `readUIMessageStream` from the package `ai`");
    this.#publisher = new Publisher(options);
    this.#readMessages = readUIMessageStream;
    this.#onError = onError;
  }

  /**
   * Begins a turn, and publishes its answer in the background. Respond with `{run}`. `done` resolves once the turn has
   * ended, and never rejects. A serverless function must wait for it. `run` is null if the request continues a message,
   * and the page is behind or its approval is no longer stored.
   * @param {string} name The conversation. @param {ChatRequest} request @param {Generate} generate
   * @returns {Promise<{run: string | null, done: Promise<void>}>}
   */
  async answer(name, request, generate) {
    const input = parseRequest(request);
    const position = await this.#publisher.readPosition(name);
    const turn = await this.#begin(position, input);
    if (!turn) return { run: null, done: Promise.resolve() };
    const keep = position.lastEpoch === undefined ? undefined : input.keep;
    return { run: turn.run, done: this.#publish(turn, { ...input, keep }, generate) };
  }

  /**
   * Lets only one request continue each state of a conversation, so that an approval takes effect at most once.
   * @param {import("./publisher.js").Position} position @param {ReturnType<typeof parseRequest>} input
   */
  #begin(position, { continued, after }) {
    if (!continued) return this.#publisher.beginAt(position);
    if (position.lastEpoch !== undefined) return position.lastEpoch === after ? this.#publisher.beginSuccessor(position) : undefined;
    // The conversation is erased or lost, and with it the record of which approvals have been used.
    return continued.parts.some(isInApproval) ? undefined : this.#publisher.beginAt(position);
  }

  /** @param {Turn} turn @param {ReturnType<typeof parseRequest>} input @param {Generate} generate */
  async #publish(turn, { unsent, question, continued, keep, parent }, generate) {
    let failed = false;
    /** @param {unknown} error */
    const fail = (error) => {
      failed = true;
      if (!turn.signal.aborted) this.#onError(error);
    };
    const chunks = new ChunkPublisher(turn, continued);
    turn.keepOpenUntilEnd();
    try {
      for (const message of unsent) {
        turn.message({ role: "user", id: message.id, parent, resent: true, submission: message.submission, ...packMessage(message) });
        parent = undefined;
      }
      if (question) turn.message({ role: "user", id: question.id, parent, submission: question.submission, ...packMessage(question) });
      if (continued) {
        if (keep === undefined) turn.message({ role: "assistant", id: continued.id, ...packMessage(continued) });
        // The page's approvals and tool results are stored before they take effect.
        const stored = keep ?? continued.parts.length;
        turn.publish(UPDATE_TYPE, { continues: continued.id, keep: stored, ...packMessage(continued, stored) });
        await turn.flush();
      }
      await readUntilAborted(async () => generate(turn.signal), turn.signal, (chunk) => chunks.add(chunk)).catch(fail);

      const reply = await this.#assemble(chunks.kept, continued, fail);
      if (reply && continued) {
        const shared = sharedParts(continued, reply);
        turn.message({ role: "assistant", continues: continued.id, keep: shared, ...packMessage(reply, shared) });
      } else if (reply) turn.message({ role: "assistant", id: reply.id, parent: question ? undefined : parent, ...packMessage(reply) });
    } catch (error) {
      fail(error);
    } finally {
      await turn.end({ failed: failed || chunks.hasError }).catch(this.#onError);
    }
  }

  /**
   * Returns the message that the chunks build, unless it is empty.
   * @param {Chunk[]} chunks @param {ChatMessage | undefined} continued @param {(error: unknown) => void} onError
   * @returns {Promise<ChatMessage | undefined>}
   */
  async #assemble(chunks, continued, onError) {
    const remaining = chunks.values();
    let sliceBegan = performance.now();
    const stream = new ReadableStream({
      async pull(controller) {
        if (performance.now() - sliceBegan > ASSEMBLY_SLICE_MS) {
          await new Promise((resolve) => setTimeout(resolve));
          sliceBegan = performance.now();
        }
        const { done, value } = remaining.next();
        if (done) controller.close();
        else controller.enqueue(value);
      },
    });
    /** @type {ChatMessage | undefined} */
    let message;
    for await (const snapshot of this.#readMessages({ stream, message: structuredClone(continued), onError })) message = snapshot;
    if (!message?.parts.length) return undefined;
    // A stopped text does not continue.
    return { ...message, parts: message.parts.map((part) => (part.state === "streaming" ? { ...part, state: "done" } : part)) };
  }
}

/** Publishes an answer's chunks as live events, and keeps them for its message. */
class ChunkPublisher {
  /** The chunks so far, with each stream's deltas joined. @type {Chunk[]} */
  kept = [];
  hasError = false;
  #turn;
  #continued;
  /** @type {string | undefined} */
  #messageId;
  /** The open streams, by kind and id. @type {Map<string, {write: (text: string) => void, end?: (fields: {chunk: Chunk}) => void}>} */
  #streams = new Map();
  /** The chunk in `kept` that each stream's next delta joins, by the delta's type and the stream's id. @type {Map<string, Chunk>} */
  #keptDeltas = new Map();

  /** @param {Turn} turn @param {ChatMessage | undefined} continued */
  constructor(turn, continued) {
    this.#turn = turn;
    this.#continued = continued;
  }

  /** @param {Chunk} chunk */
  add(chunk) {
    if (this.#messageId === undefined) {
      this.#start(chunk.type === "start" ? chunk : { type: "start" });
      if (chunk.type === "start") return;
    }
    // Every tab must give the message the same id.
    if (chunk.type === "start") chunk = { ...chunk, messageId: this.#messageId };
    if (chunk.type === "error") this.hasError = true;
    else this.#keep(chunk);

    const [, kind, step] = /^(text|reasoning|tool-input)-(start|delta|end)$/.exec(chunk.type) ?? [];
    const key = `${kind}:${chunk.id ?? chunk.toolCallId}`;
    const stream = this.#streams.get(key);
    if (step === "start" && kind !== "tool-input") {
      this.#streams.set(key, this.#turn.stream(kind === "text" ? "message" : "reasoning", { chunk }));
    } else if (step === "start") {
      const { toolCallId } = chunk;
      this.#show(chunk);
      this.#streams.set(key, { write: this.#turn.joiner((inputTextDelta) => this.#show({ type: "tool-input-delta", toolCallId, inputTextDelta })) });
    } else if (step === "delta" && stream) {
      stream.write(chunk.delta ?? chunk.inputTextDelta);
      if (chunk.providerMetadata && kind !== "tool-input") this.#show({ ...chunk, delta: "" });
    } else if (step === "end" && stream?.end) {
      stream.end({ chunk });
      this.#streams.delete(key);
    } else this.#show(chunk);
  }

  /** @param {Chunk} chunk */
  #start(chunk) {
    const continued = this.#continued;
    this.#messageId = continued?.id ?? (chunk.messageId || randomId().slice(0, MESSAGE_ID_CHARS));
    const start = { ...chunk, messageId: this.#messageId };
    this.#keep(start);
    const earlier = continued ? { continues: continued.id, parts_before: continued.parts.length } : {};
    this.#turn.publish(CHUNK_TYPE, { chunk: start, ...earlier }, { live: true });
  }

  /** @param {Chunk} chunk */
  #show(chunk) {
    this.#turn.publish(CHUNK_TYPE, { chunk }, { live: true });
  }

  /** @param {Chunk} chunk */
  #keep(chunk) {
    const [text, id] = DELTA_MEMBERS.get(chunk.type) ?? [];
    if (!text || !id) {
      if (chunk.type.endsWith("-step")) this.#keptDeltas.clear();
      for (const [type, [, member]] of DELTA_MEMBERS) this.#keptDeltas.delete(`${type}:${chunk[member]}`);
      return void this.kept.push({ ...chunk });
    }
    const key = `${chunk.type}:${chunk[id]}`;
    const last = this.#keptDeltas.get(key);
    if (!last) {
      const first = { ...chunk };
      this.#keptDeltas.set(key, first);
      return void this.kept.push(first);
    }
    last[text] += chunk[text];
    last.providerMetadata = chunk.providerMetadata ?? last.providerMetadata;
  }
}

/** @param {any} message @returns {message is ChatMessage} */
function isMessage(message) {
  const isPart = (/** @type {any} */ part) => typeof part?.type === "string" && (part.type !== "text" || typeof part.text === "string");
  return typeof message?.id === "string" && message.id !== "" && Array.isArray(message.parts) && message.parts.every(isPart);
}

/** Returns a request's new question, or the message that it continues. Throws if it is malformed. @param {ChatRequest} request */
function parseRequest(request) {
  const { messages, trigger, messageId, relay } = request ?? {};
  /** @type {ChatMessage | undefined} */
  const message = Array.isArray(messages) ? (messages.find((known) => trigger !== "regenerate-message" && messageId && known?.id === messageId) ?? messages.at(-1)) : undefined;
  if (!isMessage(message)) throw new TypeError("a chat request needs `messages`, a list of UI messages");

  const continued = message.role === "assistant" && trigger !== "regenerate-message" ? message : undefined;
  const { keep, parent, after, submission, unsent } = relay ?? {};
  const unsentSubmissions = new Map(Object.entries(unsent ?? {}));
  const withSubmission = (/** @type {ChatMessage} */ question, /** @type {unknown} */ id) => ({ ...question, submission: typeof id === "string" ? id : undefined });
  const earlier = messages.filter(isMessage).filter(({ id, role }) => role === "user" && id !== message.id && unsentSubmissions.has(id));
  return {
    after,
    unsent: earlier.map((question) => withSubmission(question, unsentSubmissions.get(question.id))),
    question: message.role === "user" ? withSubmission(message, submission) : undefined,
    continued,
    keep: continued && Number.isInteger(keep) ? Math.min(Math.max(Number(keep), 0), continued.parts.length) : undefined,
    parent: typeof parent === "string" || parent === null ? parent : undefined,
  };
}

/**
 * Reads a stream to its end or until `signal` aborts, even if its source ignores the signal.
 * @param {() => Promise<ReadableStream<Chunk>>} create @param {AbortSignal} signal @param {(chunk: Chunk) => void} onChunk
 * @returns {Promise<void>}
 */
function readUntilAborted(create, signal, onChunk) {
  const read = async () => {
    const reader = (await create()).getReader();
    const cancel = () => void reader.cancel(signal.reason).catch(() => undefined);
    signal.addEventListener("abort", cancel);
    try {
      for (let next; !signal.aborted && !(next = await reader.read()).done && !signal.aborted; ) onChunk(next.value);
    } finally {
      cancel();
    }
  };
  return new Promise((resolve, reject) => {
    if (signal.aborted) return resolve();
    signal.addEventListener("abort", () => resolve());
    read().then(resolve, reject);
  });
}
