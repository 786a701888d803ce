// @ts-check
// Splits a message, or its changes, into payloads that each fit in one event. `unpackMessages` joins them again.
import { isSameJson, packMessage } from "./ui-messages.js";

/**
 * @typedef {import("./turn.js").NewMessage} NewMessage
 * @typedef {import("./ui-messages.js").ChatMessage} ChatMessage
 * @typedef {import("./ui-messages.js").Part} Part
 */

/** The characters of JSON in a payload of several parts, and in a fragment. */
const PIECE_CHARS = 64 << 10;
/** A larger payload is split into fragments. At 3 bytes a character, this stays well below the 1 MiB that NATS takes. */
const PAYLOAD_CHARS_MAX = 2 * PIECE_CHARS;

/**
 * Returns the payloads that store a message, or its changes since `before`. A user's message is always one payload.
 * @internal
 * @param {ChatMessage | undefined} before @param {ChatMessage} after @returns {NewMessage[]}
 */
export function packPieces(before, after) {
  const { id, parts } = after;
  if (after.role === "user") return [{ role: "user", id, ...packMessage(after) }];

  /** @type {NewMessage[]} */
  const pieces = [];
  /** @param {number} keep @param {{text: string}} payload */
  const add = (keep, payload) =>
    pieces.push({ role: "assistant", ...(before || pieces.length ? { continues: id, keep } : { id }), ...payload });
  let { keep, ...once } = changesOf(before, after);
  for (;;) {
    const end = endOfPiece(parts, keep);
    const payload = { ...packMessage({ parts: parts.slice(keep, end) }), ...once };
    const fragments = fragmentsOf(payload);
    if (fragments && !before && !pieces.length) add(keep, { ...packMessage({ parts: [] }) });
    for (const each of fragments ?? [payload]) add(keep, each);
    // Readers take the number of parts from the last payload, so that is never a fragment.
    if (end === parts.length && !fragments) return pieces;
    [keep, once] = [end, {}];
  }
}

/**
 * Returns how many parts stay, and what else has changed. `keep` cannot skip a part, so one that has changed before the
 * last step is in `changed`. All later steps would otherwise be stored again.
 * @param {ChatMessage | undefined} before @param {ChatMessage} after
 * @returns {{keep: number, changed?: {index: number, part: Part}[], metadata?: unknown}}
 */
function changesOf(before, { parts, metadata }) {
  const known = before?.parts ?? [];
  const lastStep = Math.min(
    known.findLastIndex(({ type }) => type === "step-start"),
    parts.length,
  );
  const differing = [...known.keys()].filter((index) => !isSameJson(known[index], parts[index]));
  const changed = differing.filter((index) => index < lastStep).map((index) => ({ index, part: parts[index] }));
  return {
    keep: differing[changed.length] ?? known.length,
    changed: changed.length ? changed : undefined,
    metadata: isSameJson(before?.metadata, metadata) ? undefined : metadata,
  };
}

/** Returns the index after the parts that share a payload with the part at `start`. @param {Part[]} parts @param {number} start */
function endOfPiece(parts, start) {
  let chars = 0;
  for (let end = start; end < parts.length; end++) {
    chars += JSON.stringify(parts[end]).length;
    if (chars > PIECE_CHARS && end > start) return end;
  }
  return parts.length;
}

/** Splits a payload that is too large. The text stays in `text`, for readers that want nothing else. @param {{text: string}} payload */
function fragmentsOf({ text, ...fields }) {
  const json = JSON.stringify(fields);
  if (json.length + JSON.stringify(text).length <= PAYLOAD_CHARS_MAX) return undefined;
  const slices = [
    ...slicesOf(text).map((text) => ({ text, json: "" })),
    ...slicesOf(json).map((json) => ({ text: "", json })),
  ];
  return slices.map(({ text, json }, number) => ({
    text,
    parts: [],
    fragment: { number, count: slices.length, json },
  }));
}

/** Splits a text, but never within a surrogate pair. @param {string} text */
function slicesOf(text) {
  const slices = [];
  for (let start = 0, end = 0; start < text.length; start = end) {
    end = start + PIECE_CHARS;
    if ((text.codePointAt(end - 1) ?? 0) > 0xffff) end++;
    slices.push(text.slice(start, end));
  }
  return slices;
}
