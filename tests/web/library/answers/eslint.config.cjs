// Lints the pages of the examples. The chat example has JSX.
const js = require("@eslint/js");
const globals = require("globals");

module.exports = [
  {
    files: ["docs/examples/chat/*.{js,jsx}", "docs/examples/public/*.js"],
    languageOptions: { globals: globals.browser, parserOptions: { ecmaFeatures: { jsx: true } } },
    // ESLint does not count a JSX tag as a use of its component.
    rules: { ...js.configs.recommended.rules, "no-unused-vars": ["error", { varsIgnorePattern: "^[A-Z][a-z]" }] },
  },
];
