// Copies a value as JSON would carry it.

/**
 * Returns the same as `JSON.parse(JSON.stringify(value))`, but shares the strings. A chat copies its message for every
 * chunk, and some of the tests' messages hold megabytes of text.
 * @param {any} value @returns {any}
 */
export function copyJson(value) {
  if (typeof value === "string") return value;
  if (Array.isArray(value)) return Array.from(value, (item) => copyJson(item) ?? null);

  if (value && Object.getPrototypeOf(value) === Object.prototype && !value.toJSON) {
    const members = Object.entries(value).map(([name, member]) => [name, copyJson(member)]);
    return Object.fromEntries(members.filter(([, member]) => member !== undefined));
  }

  const text = JSON.stringify(value);
  return text && JSON.parse(text);
}
