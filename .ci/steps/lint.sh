# shellcheck shell=bash
# The steps of .ci/run that check the sources without running them.

format() {
    cargo fmt --all --check
    cargo fmt --manifest-path tests/fuzz/Cargo.toml --check
}

# Scripts that predate these checks are exempt: see ruff.toml. Prettier checks the library, but not the pages.
lint_scripts() {
    steps python node_packages node_clients
    "$AEP_PYTHON" -m ruff check --no-cache
    "$AEP_PYTHON" -m mypy --strict --cache-dir target/ci/mypy perf/compare perf/*/*.py docs/examples/*.py \
        docs/examples/chat/*.py .ci/*.py .ci/book/*.py
    local modules=$PWD/target/ci/axe/node_modules
    NODE_PATH=$modules "$modules/.bin/eslint" -c src/web/eslint.config.cjs src/web perf/peers perf/benchmarks
    "$modules/.bin/tsc" -p src/web
    "$modules/.bin/tsc" --noEmit --strict --allowJs --checkJs --skipLibCheck --module nodenext --target es2023 \
        --typeRoots src/web/library/node_modules/@types --types node src/web/library/test/unit/*.mjs \
        perf/benchmarks/chats.mjs
    npm run --prefix src/web/library --silent format:check
    "$modules/.bin/tsc" --noEmit --strict --allowJs --checkJs --skipLibCheck --module preserve --target esnext \
        --typeRoots "$modules/@types" --types bun perf/peers/bun.mjs
    # The browser's types would hide Bun's direct streams.
    "$modules/.bin/tsc" --noEmit --strict --allowJs --checkJs --skipLibCheck --module preserve --target esnext \
        --lib esnext --typeRoots "$modules/@types" --types bun perf/peers/bun-crowd.mjs
    NODE_PATH=$modules "$modules/.bin/eslint" -c src/web/eslint.config.cjs tests/auth/provider.mjs \
        tests/interop/compressed.mjs tests/interop/cursors/follow.mjs tests/coding_agents/codex/login.mjs \
        tests/sessions/cut_early.mjs tests/web/library/node docs/examples .ci/book
    # The script is checked beside the packages that it imports.
    cp tests/auth/provider.mjs target/ci/oidc/
    (cd target/ci/oidc && "$modules/.bin/tsc" --noEmit --strict --allowJs --checkJs --skipLibCheck --module nodenext \
        --target esnext provider.mjs)
    # These are checked against the npm package's declarations, without the types of a browser.
    local project=target/ci/ws/project
    rm -rf "$project"
    mkdir "$project"
    cp docs/examples/*.mjs tests/web/library/node/*.mjs "$project/"
    .ci/pack-client 0.0.0 "$project"
    npm install --prefix "$project" --offline --silent --no-audit --no-fund "./$project/aep-relay-client-0.0.0.tgz"
    (cd "$project" && "$modules/.bin/tsc" --noEmit --strict --allowJs --checkJs --skipLibCheck --module nodenext \
        --target es2023 --lib es2023 --types node ./*.mjs)
    # The public page imports the relay's /client.js, which has the package's exports.
    cp -r docs/examples/public "$project/"
    echo 'export * from "aep-relay-client";' >"$project/client.d.ts"
    (cd "$project" && "$modules/.bin/tsc" --noEmit --strict --allowJs --checkJs --skipLibCheck --module preserve \
        --target es2023 public/page.js)
    # These also check the package's declarations against those of the AI SDK.
    project=target/ci/answers/project
    rm -rf "$project"
    mkdir -p "$project"
    tests/web/library/answers/create-project "$project"
    (cd "$project" && "$modules/.bin/tsc" --noEmit --strict --allowJs --checkJs --skipLibCheck --module nodenext \
        --target es2023 --types node {browser,relay}/*.mjs)
    # The chat example's server, and its page. The library's types are those of Node.js 20, which lacks node:sqlite.
    (cd "$project/chat" && "$modules/.bin/tsc" --noEmit --strict --allowJs --checkJs --skipLibCheck --module preserve \
        --target es2023 --jsx react-jsx --typeRoots "$modules/@types" --types node ./*.mjs ./*.jsx)
    NODE_PATH=$modules "$modules/.bin/eslint" -c tests/web/library/answers/eslint.config.cjs docs/examples/chat/*.{js,jsx} \
        docs/examples/public/page.js
}

lint_ci() {
    steps conda_programs
    actionlint
    grep -rlE '^#(!/usr/bin/env | shellcheck shell=)bash' .ci tests/reference | xargs shellcheck --external-sources
}

# Builds the manual in target/book, and checks its links and its search.
book() {
    steps install_mdbook
    .ci/book/build.py target/book
    node .ci/book/check-search.mjs target/book
}

dependencies() {
    steps conda_programs
    cargo deny --locked check licenses sources
    if [ "$CI_OFFLINE" = 1 ]; then
        skipped "security advisories, because their database is on GitHub (set CI_OFFLINE=0)"
    else
        cargo deny --locked check advisories
    fi
}

# Clippy has its own target directory, because Cargo's lock would make it and the tests wait for each other.
lint() {
    steps packages
    local -x CARGO_TARGET_DIR=$PWD/target/ci/clippy
    cargo clippy --locked --no-default-features -- -D warnings
    # This covers the default features too, because the other features add no code to the relay.
    cargo clippy --all-targets --locked --all-features -- -D warnings
    .ci/fuzz lint
}

macos() {
    steps packages
    timeout 1200 .ci/platforms macos
}

compatibility() {
    steps packages
    cargo_semver_checks
    timeout --foreground 5400 .ci/compatibility
}
