// Lints the project's JavaScript. In a page's module without `// @ts-check`, it checks only imports, exports and names.
const { readdirSync, readFileSync } = require("node:fs");
const js = require("@eslint/js");
const { importX, createNodeResolver } = require("eslint-plugin-import-x");
const globals = require("globals");

const checked = ["shared", "watch"]
  .flatMap((folder) => readdirSync(`${__dirname}/${folder}`, { recursive: true }).map((name) => `${folder}/${name}`))
  .filter((name) => name.endsWith(".js") && readFileSync(`${__dirname}/${name}`, "utf8").startsWith("// @ts-check"))
  .map((name) => `src/web/${name}`);

/** The globals whose names a page has taken. No module may use them as the browser's. */
const SHADOWED = ["open"];
const isGlobal = (name) => (name in globals.browser || name in globals.builtin) && !SHADOWED.includes(name);

/** The file that declares each top-level name of each page, and of /answers.js. */
const declarers = { watch: new Map(), admin: new Map(), answers: new Map() };

function declarersFor(file) {
  if (/\/library\/(answers\/(format|branch)|client\/(relay-error|timing))\.js$/.test(file)) return [declarers.answers, declarers.watch];
  if (file.includes("/library/answers/")) return [declarers.answers];
  if (file.includes("/web/shared/")) return [declarers.watch, declarers.admin];
  return [file.includes("/web/admin/") ? declarers.admin : declarers.watch];
}

/** Refuses what would break when `bundle.rs` removes the imports and puts a page's modules in one scope. */
const joinable = {
  create: ({ filename, sourceCode, report }) => ({
    ImportDeclaration(node) {
      const lines = sourceCode.lines.slice(node.loc.start.line - 1, node.loc.end.line);
      const isPlain = /^import \{\s+[\w$]+(,\s+[\w$]+)*( |,\n)\} from "\.[^"]+\.js";$/.test(lines.join("\n"));
      if (!isPlain) report({ node, message: 'Write `import { a, b } from "./file.js";` by itself, without `as`.' });
    },
    "ImportExpression, ExportAllDeclaration, ExportDefaultDeclaration, ExportNamedDeclaration[specifiers.length>0]"(node) {
      report({ node, message: "Use only static imports, and `export` before a named declaration." });
    },
    Program(program) {
      for (const { name, defs: [{ type, node }] } of sourceCode.scopeManager.acquire(program, true).variables) {
        if (type === "ImportBinding") continue;
        for (const page of declarersFor(filename)) {
          if (!page.has(name)) page.set(name, isGlobal(name) ? "the browser" : filename);
          if (page.get(name) !== filename) report({ node, message: `\`${name}\` is also declared by ${page.get(name)}.` });
        }
      }
    },
  }),
};

module.exports = [
  {
    files: ["src/web/**/*.js"],
    languageOptions: { globals: globals.browser },
    plugins: { "import-x": importX, page: { rules: { joinable } } },
    settings: { "import-x/resolver-next": [createNodeResolver()] },
    rules: {
      "import-x/named": "error",
      "import-x/no-cycle": "error",
      "import-x/no-unresolved": "error",
      "no-import-assign": "error",
      "no-restricted-globals": ["error", ...SHADOWED],
      "no-undef": "error",
      "page/joinable": "error",
    },
  },
  {
    files: [...checked, "src/web/library/{answers,client}/*.js"],
    rules: { ...js.configs.recommended.rules, eqeqeq: "error", "no-var": "error", "prefer-const": "error" },
  },
  { files: ["**/*.mjs"], languageOptions: { globals: globals.nodeBuiltin }, rules: js.configs.recommended.rules },
];
