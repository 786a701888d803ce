// @ts-check
// Finds the events in an SSE stream and in a page of history.

/**
 * Returns a function that takes the bytes of the relay's SSE stream, and calls `onMessage` for each complete message.
 * @param {(fields: Record<string, string>) => void} onMessage
 */
export function sseParser(onMessage) {
  const decoder = new TextDecoder();
  /** @type {Record<string, string>} */
  let fields = {};
  let unfinished = "";
  return (/** @type {Uint8Array} */ bytes) => {
    const lines = decoder.decode(bytes, { stream: true }).split("\n");
    lines[0] = unfinished + lines[0];
    unfinished = lines.pop() ?? "";
    for (const line of lines) {
      const [prefix = "", name] = /^(id|event|data): /.exec(line) ?? [];
      if (name) fields[name] = (name in fields ? `${fields[name]}\n` : "") + line.slice(prefix.length);
      if (line) continue;
      onMessage(fields);
      fields = {};
    }
  };
}

/**
 * Returns the text of each event in a page of history: the objects in its only array. Parsing and serializing an event
 * would round its large numbers.
 * @param {string} body
 */
export function eventTexts(body) {
  const texts = [];
  for (let at = 0, depth = 0, start = 0; at < body.length; at++) {
    const character = body[at];
    if (character === '"') at = closingQuote(body, at);
    else if (character === "{" || character === "[") {
      if (++depth === 3) start = at;
    } else if ((character === "}" || character === "]") && depth-- === 3) texts.push(body.slice(start, at + 1));
  }
  return texts;
}

/** Returns the index of the quotation mark that ends a string. @param {string} json Valid JSON. @param {number} opening */
function closingQuote(json, opening) {
  for (let at = opening; (at = json.indexOf('"', at + 1)) >= 0;) {
    let backslashes = 0;
    while (json[at - 1 - backslashes] === "\\") backslashes++;
    if (backslashes % 2 === 0) return at;
  }
  return json.length;
}
