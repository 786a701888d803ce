// Checks that the book's search answers common questions with its first result.
//
// Usage: node .ci/book/check-search.mjs BOOK_DIRECTORY
import assert from "node:assert/strict";
import { readFileSync, readdirSync } from "node:fs";
import { join } from "node:path";
import { argv } from "node:process";
import { createContext, runInContext } from "node:vm";

/** @type {Record<string, string>} */
const ANSWERS = {
  "rotate token": "guide/security.html#rotate-a-token",
  "too many open files": "guide/monitoring.html#too-many-open-files",
  "delete a user's data": "guide/security.html#delete-a-users-data",
  "admin page": "reference/admin-api.html#the-admin-page",
};

const book = argv[2];
const browser = createContext({ search: {} });
runInContext("window = globalThis", browser);
for (const prefix of ["elasticlunr", "searchindex", "ranking"]) {
  const script = readdirSync(book).find((name) => name.startsWith(prefix) && name.endsWith(".js"));
  assert(script, `${book} has no ${prefix} script`);
  runInContext(readFileSync(join(book, script), "utf8"), browser);
}

const { elasticlunr, search } = browser;
const index = elasticlunr.Index.load(search.index);
const firstResults = Object.keys(ANSWERS).map((query) => [query, search.doc_urls[index.search(query, search.search_options)[0]?.ref]]);
assert.deepEqual(Object.fromEntries(firstResults), ANSWERS);
