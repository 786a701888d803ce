// An application's database in memory. Like a real one, it keeps only a record's JSON text.
import { copyJson } from "./copy-json.mjs";

/** @typedef {NonNullable<ConstructorParameters<typeof import("aep-relay-client/publisher").ChatPublisher>[0]["store"]>} Store */

/** @implements {Store} */
export class JsonStore {
  /** @type {Map<string, {version: number, text: string}>} */
  #rows = new Map();

  /** @param {string} name */
  load(name) {
    const row = this.#rows.get(name);
    return row && JSON.parse(row.text);
  }

  /** @param {string} name @param {{version: number}} record */
  save(name, record) {
    if ((this.#rows.get(name)?.version ?? -Infinity) >= record.version) return false;
    this.#rows.set(name, { version: record.version, text: JSON.stringify(record) });
    return true;
  }
}

/** Returns a copy of messages with only the members that the AI SDK defines. @param {any[]} messages @returns {any[]} */
export function contentOf(messages) {
  return copyJson(messages.map(({ id, role, metadata, parts }) => ({ id, role, metadata, parts })));
}
