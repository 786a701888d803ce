# shellcheck shell=bash
# The steps of .ci/run that install programs. Versions are pinned, so that a run fails only because of a change.

sdk_version=0.1.0.dev1
axe_version=4.14.1
oidc_provider_version=9.16.1
oidc_provider_types_version=9.13.1
node_types_version=20.19.43
# The chat example needs node:sqlite, which the types of Node.js 20 lack.
new_node_types_version=26.6.13
eslint_version=9.39.5
eslint_import_version=4.20.5
typescript_version=5.9.3
bun_types_version=1.4.5
codex_version=0.177.4
node_22=nodejs=22.22.3
ws_version=8.23.4
ws_types_version=8.18.2
qwen_code_version=0.35.1
gemini_cli_version=0.72.0
eventsource_version=4.1.1
vite_version=8.4.6
conda_packages=(caddy=2.11.2 traefik=3.7.1 oauth2-proxy=7.15.1 ntfy=2.21.0
    actionlint=1.7.12 cargo-deny=0.19.0 shellcheck=0.11.0 cargo-nextest=0.9.132)
firefox_packages=(firefox=157.0 geckodriver=0.37.1)
mdbook_version=0.5.2
cargo_deb_version=3.8.0
cargo_semver_checks_version=0.51.0

die() {
    echo "ci: $*" >&2
    exit 1
}

has() {
    command -v "$1" >/dev/null 2>&1
}

toolchain() {
    has cargo || die "no cargo: a Rust toolchain is needed"
    cargo --version
}

packages() {
    local missing=()
    has curl || missing+=(curl)
    has c++ || missing+=(g++)
    has chromium || missing+=(chromium)
    has chromium-headless-shell || missing+=(chromium-headless-shell)
    has chromedriver || missing+=(chromium-driver)
    has valgrind || missing+=(valgrind)
    # This package provides promtool. Its Prometheus server is not started.
    has promtool || missing+=(prometheus)
    has ip || missing+=(iproute2)
    has git || missing+=(git)
    has ps || missing+=(procps)
    has jq || missing+=(jq)
    has xz || missing+=(xz-utils)
    has npm || missing+=(npm)
    has openssl || missing+=(openssl)
    has nginx || missing+=(nginx-light)
    has haproxy || missing+=(haproxy)
    has ss || missing+=(iproute2)
    has pgbouncer || missing+=(pgbouncer)
    [ -x /usr/sbin/nats-server ] || missing+=(nats-server)
    has lintian || missing+=(lintian)
    has man || missing+=(man-db)
    has musl-gcc || missing+=(musl-tools)
    has buildah || missing+=(buildah)
    has systemd-analyze || missing+=(systemd)
    compgen -G '/usr/lib/postgresql/*/bin/initdb' >/dev/null || missing+=(postgresql)
    compgen -G '/usr/lib/*/faketime/libfaketimeMT.so.1' >/dev/null || missing+=(faketime)
    python3 -c 'import ensurepip, venv' 2>/dev/null || missing+=(python3 python3-venv)
    if [ ${#missing[@]} -gt 0 ]; then
        echo "installing: ${missing[*]}"
        apt-get update -qq
        apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null
    fi
    curl --version | sed -n 1p
    chromium --version
}

# conda_install NAME PACKAGE…: installs packages from conda-forge in target/ci/NAME.
conda_install() {
    has micromamba || die "no micromamba: it installs ${*:2} from conda-forge"
    micromamba create --quiet --yes --prefix "$PWD/target/ci/$1" --channel conda-forge "${@:2}"
}

# Installs the proxies and tools that Debian lacks, or has only in old versions.
conda_programs() {
    conda_install conda "${conda_packages[@]}"
    export PATH=$PWD/target/ci/conda/bin:$PATH
}

# Unpacks the nats-server of Debian testing, because replicated streams need 2.12 or later. The separate package lists
# keep testing out of the system's apt. The version cannot be pinned, because testing has only its latest one.
new_nats() {
    steps packages
    local directory=$PWD/target/ci/nats mirror
    local options=(-qq -o "Dir::Etc::SourceList=$directory/sources.list" -o Dir::Etc::SourceParts=-
        -o "Dir::State::Lists=$directory/lists" -o "Dir::Cache=$directory" -o APT::Sandbox::User=root)
    mirror=$(debian_mirror)
    rm -rf "$directory"
    mkdir -p "$directory/lists/partial"
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror testing main" >"$directory/sources.list"
    apt-get "${options[@]}" update
    (cd "$directory" && apt-get "${options[@]}" download nats-server && dpkg-deb --extract nats-server_*.deb .)
    export PATH=$directory/usr/sbin:$PATH
    "$directory/usr/sbin/nats-server" --version
}

# Prints the URL of the Debian mirror that this machine uses.
debian_mirror() {
    # shellcheck disable=SC2016 # apt expands the placeholder.
    local query=(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian')
    [ -n "$("${query[@]}")" ] || apt-get update -qq >&2
    "${query[@]}" | sed -n 1p
}

install_firefox() {
    conda_install firefox "${firefox_packages[@]}"
}

install_mdbook() {
    conda_install mdbook "mdbook=$mdbook_version"
    export PATH=$PWD/target/ci/mdbook/bin:$PATH
}

reference_relay() {
    steps python test_data
    tests/reference/install
}

# Installs what the ignored tests need, except the real agents and Firefox.
test_tools() {
    steps packages test_data conda_programs new_nats python node_packages node_clients reference_relay
}

python() {
    steps packages
    [ -x "$AEP_PYTHON" ] || python3 -m venv target/ci/venv
    "$AEP_PYTHON" -m pip install --quiet --disable-pip-version-check "agenteventprotocol-sdk==$sdk_version" \
        --requirement .ci/requirements.txt
    "$AEP_PYTHON" -m pip show agenteventprotocol-sdk | sed -n 1,2p
}

# Installs the accessibility checker for the browser tests, and the JavaScript linter and type checker.
node_packages() {
    steps packages
    npm install --prefix target/ci/axe --silent --no-audit --no-fund "axe-core@$axe_version" \
        "eslint@$eslint_version" "eslint-plugin-import-x@$eslint_import_version" \
        "typescript@$typescript_version" "@types/bun@$bun_types_version" "@types/node@$new_node_types_version"
    [ -f "$AEP_AXE" ] || die "npm installed no $AEP_AXE"
    # The identity provider for the single sign-on tests.
    npm install --prefix target/ci/oidc --silent --no-audit --no-fund "oidc-provider@$oidc_provider_version" \
        "@types/oidc-provider@$oidc_provider_types_version" "@types/node@$node_types_version"
    npm install --prefix target/ci/eventsource --silent --no-audit --no-fund "eventsource@$eventsource_version"
    # The bundler for the tests of the browser client's npm package.
    npm install --prefix target/ci/vite --silent --no-audit --no-fund "vite@$vite_version"
    # The library's own tools: Prettier, and the AI SDK and React for its tests.
    npm ci --prefix src/web/library --silent --no-audit --no-fund
}

# Installs the two WebSockets with which the npm client is tested outside a browser: Node.js 22's own, and ws.
node_clients() {
    steps packages
    conda_install node22 "$node_22"
    npm install --prefix target/ci/ws --silent --no-audit --no-fund "ws@$ws_version" "@types/ws@$ws_types_version" \
        "@types/node@$node_types_version"
}

# Installs the Codex CLI. Only its test runs it, in a network namespace that has nothing but loopback.
codex() {
    steps packages
    npm install --prefix target/ci/codex --silent --no-audit --no-fund "@openai/codex@$codex_version"
    AEP_CODEX=$(compgen -G "$PWD/target/ci/codex/node_modules/@openai/codex-linux-*/vendor/*/bin/codex")
    export AEP_CODEX
}

# Installs Qwen Code and Gemini CLI, with the newer Node.js that they need. Their tests also use a network namespace.
agents() {
    local prefix=$PWD/target/ci/agents
    conda_install agents "$node_22"
    PATH=$prefix/bin:$PATH npm install --global --prefix "$prefix" --silent --no-audit --no-fund \
        "@qwen-code/qwen-code@$qwen_code_version" "@google/gemini-cli@$gemini_cli_version"
}

# cargo_tool NAME VERSION [OPTION...]: builds a tool without optimisation, which would take longer than the tool runs.
# --debug is not enough, because a tool's own profile may optimise its dependencies.
cargo_tool() {
    cargo install "$1" --version "$2" --locked --quiet --debug --config profile.dev.debug=0 \
        --config 'profile.dev.package."*".opt-level=0' "${@:3}"
}

# Without its default features, cargo-deb runs xz instead of building liblzma.
cargo_deb() {
    cargo_tool cargo-deb "$cargo_deb_version" --no-default-features
}

cargo_semver_checks() {
    cargo_tool cargo-semver-checks "$cargo_semver_checks_version"
}
