// @ts-check
// Decides which tab runs a tool of the page. A `Chat` runs every call that it sees, unless the call is the provider's.

/**
 * @typedef {import("./ui-messages.js").ChatMessage} ChatMessage
 * @typedef {import("./ui-chunks.js").Chunk} Chunk
 * @typedef {import("./ui-messages.js").Part} Part
 */

const RESULT_STATES = ["output-available", "output-error"];
/** The states in which a tool call waits for the page, each with the states that the page's response gives it. */
const RESPONSE_STATES = new Map([
  ["input-available", RESULT_STATES],
  ["approval-requested", ["approval-responded"]],
]);

/** @internal Lets only the tab that began a turn run its tools, also after a reload. */
export class PageTools {
  #storageKey;
  /** @type {string | undefined} */
  #ownRun;
  /** The calls of `ownRun` that the chat has been given to run, each with the stream that gave it. @type {Map<string, object>} */
  #started = new Map();
  /** The results of started calls, which a replay would remove from the chat. @type {Map<string, Chunk>} */
  #results = new Map();
  /** The calls that the chat has been told are the provider's. @type {Set<string>} */
  #masked = new Set();

  /** @param {string} conversationName */
  constructor(conversationName) {
    this.#storageKey = `aep-relay-run:${conversationName}`;
    this.#ownRun = withTabStorage((storage) => storage.getItem(this.#storageKey)) ?? undefined;
  }

  /** The turn that this tab began, until the chat has received all of it. */
  get ownRun() {
    return this.#ownRun;
  }

  set ownRun(run) {
    this.#ownRun = run;
    this.#started.clear();
    this.#results.clear();
    withTabStorage((storage) => (run ? storage.setItem(this.#storageKey, run) : storage.removeItem(this.#storageKey)));
  }

  /** Returns whether a part of `ownRun` is a call that has yet to be run. @param {Part} part */
  isDue({ state, toolCallId, providerExecuted }) {
    return state === "input-available" && !providerExecuted && !this.#started.has(toolCallId);
  }

  /** Whether a replay has marked a started call. The chat does not send a result that it adds to such a call. */
  get hasMaskedOwnCall() {
    return [...this.#started.keys()].some((toolCallId) => this.#masked.has(toolCallId));
  }

  /** Whether such a call has no result yet. */
  get awaitsMaskedResult() {
    return [...this.#started.keys()].some(
      (toolCallId) => this.#masked.has(toolCallId) && !this.#results.has(toolCallId),
    );
  }

  /** Notes the results of the started calls, before a replay. Returns whether a marked call has a new one. @param {ChatMessage[]} messages */
  keepResults(messages) {
    let hasMaskedResult = false;
    for (const { toolCallId, state, output, preliminary, errorText, providerExecuted } of messages.at(-1)?.parts ??
      []) {
      if (!this.#started.has(toolCallId) || !RESULT_STATES.includes(state)) continue;
      hasMaskedResult ||= providerExecuted === true && !this.#results.has(toolCallId);
      this.#results.set(toolCallId, {
        type: `tool-${state}`,
        toolCallId,
        output,
        preliminary,
        errorText,
        providerExecuted: false,
      });
    }
    return hasMaskedResult;
  }

  /** Returns what the chat must receive for a chunk of a stream. @param {Chunk} chunk @param {boolean} mayRun @param {object} stream @returns {Chunk[]} */
  admit(chunk, mayRun, stream) {
    // A call's later chunks must not remove the mark.
    if (chunk.providerExecuted === false) chunk = { ...chunk, providerExecuted: undefined };
    if (!["tool-input-available", "tool-input-error"].includes(chunk.type) || chunk.providerExecuted) return [chunk];
    // Some models use an id again in a later step.
    if (mayRun && (this.#started.get(chunk.toolCallId) ?? stream) === stream) {
      this.#started.set(chunk.toolCallId, stream);
      return [chunk];
    }
    this.#masked.add(chunk.toolCallId);
    const result = this.#results.get(chunk.toolCallId);
    return [{ ...chunk, providerExecuted: true }, ...(result ? [result] : [])];
  }

  /** Removes the marks of `admit` from one of the chat's messages. @param {ChatMessage} message @returns {ChatMessage} */
  unmask(message) {
    const parts = message.parts.map((part) =>
      this.#masked.has(part.toolCallId) ? { ...part, providerExecuted: undefined } : part,
    );
    return { ...message, parts };
  }

  /** Adds the tool results, and perhaps approvals, that the page has not yet sent. @param {ChatMessage} stored @param {ChatMessage} local */
  withResponses(stored, local, takesApprovals = true) {
    if (!stored.parts.some(({ state }) => RESPONSE_STATES.has(state))) return stored;
    const { parts } = this.unmask(local);
    /** @param {Part} part */
    const responseTo = ({ toolCallId, state }) => {
      const states = RESPONSE_STATES.get(state);
      const isLeftOut = state === "approval-requested" && !takesApprovals;
      if (!states || isLeftOut) return undefined;
      return parts.findLast((part) => part.toolCallId === toolCallId && states.includes(part.state));
    };
    return { ...stored, parts: stored.parts.map((part) => responseTo(part) ?? part) };
  }
}

/** Uses the storage that outlives a reload of this tab, if the browser allows it. @template T @param {(storage: Storage) => T} use */
function withTabStorage(use) {
  try {
    return globalThis.document ? use(sessionStorage) : undefined;
  } catch {
    return undefined;
  }
}
