# shellcheck shell=bash
# The steps of .ci/run that check the optimised binary, the static binary and the files that ship with them.

musl=$(uname -m)-unknown-linux-musl

build_release() {
    steps packages
    cargo build --release --locked --quiet --bin aep-relay
}

# Fails if admission or delivery takes more instructions than perf/results/instructions.json allows.
instruction_counts() {
    steps build_release
    timeout 1200 perf/compare instructions
}

# Runs every feature and one wave of vanishing consumers, and checks the relay's resident and kernel memory.
soak() {
    steps python build_release
    timeout 300 "$AEP_PYTHON" perf/compare soak target/release/aep-relay --duration 40
}

# Checks the generated deployment files with the programs that read them.
deployment_files() {
    steps build_tests
    local files=$PWD/target/ci/deployment kind
    rm -rf "$files"
    mkdir -p "$files/checks"
    for kind in systemd alerts nginx haproxy; do
        target/debug/aep-relay generate "$kind" --output "$files" >/dev/null
    done
    promtool check rules "$files/alerts.yaml"
    promtool test rules src/deploy/alerts_test.yaml
    proxies "$files" "$files/checks"
}

# proxies GENERATED CHECKS: checks the generated configurations with nginx and HAProxy. Only the paths of certificates
# and logs are changed.
proxies() {
    local generated=$1 checks=$2
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 -subj /CN=relay.example \
        -keyout "$checks/relay.example.key" -out "$checks/relay.example.pem" 2>/dev/null
    sed -i -E "s#/(etc/ssl/certs|etc/ssl/private|var/log/nginx)/#$checks/#" "$generated/nginx.conf"
    echo "pid $checks/nginx.pid; events {} http { include $generated/nginx.conf; }" >"$checks/nginx.conf"
    nginx -t -q -c "$checks/nginx.conf"
    cat "$checks"/relay.example.{pem,key} >"$checks/both.pem"
    sed -i "s#/etc/haproxy/relay.example.pem#$checks/both.pem#" "$generated/haproxy.cfg"
    printf 'global\n    log stderr format raw local0\n' >"$checks/global.cfg"
    haproxy -c -q -f "$checks/global.cfg" -f "$generated/haproxy.cfg"
}

# Builds the musl binaries without optimisation, because only their behaviour is tested. As in a release, they have no
# symbols or debug assertions, and abort on a panic.
build_static() {
    steps packages
    rustup target add "$musl"
    CARGO_PROFILE_DEV_DEBUG_ASSERTIONS=false CARGO_PROFILE_DEV_OVERFLOW_CHECKS=false CARGO_PROFILE_DEV_PANIC=abort \
        cargo build --locked --quiet --bin aep-relay --bin aep-load --target "$musl" \
        --config 'profile.dev.package.aep-relay.strip="symbols"'
}

# Runs the wire protocol suites against the musl binary.
static_binary() {
    steps build_static build_tests conda_programs
    local relay=target/$musl/debug/aep-relay
    AEP_TEST_RELAY=$PWD/$relay run_suite relay http:: sse:: websocket:: cores:: sockets::
    AEP_TEST_RELAY=$PWD/$relay run_suite backpressure bursts::
}

# Packs and checks a release of the unoptimised static binary.
packaging() {
    steps build_static cargo_deb install_mdbook
    .ci/package dev target/ci/dist "$(uname -m)"
    .ci/check-release target/ci/dist
}

# Checks that plain `cargo deb` packs the glibc binary. It uses that of the test build, and the files that `packaging`
# generated, except the licences.
glibc_package() {
    steps build_tests packaging
    local package=target/ci/glibc.deb root=target/ci/glibc
    rm -rf "$root" target/kit/licenses
    cargo deb --no-build --profile dev --strip --fast --quiet --output "$package"
    lintian --allow-root --fail-on error,warning --suppress-tags initial-upload-closes-no-bugs "$package"
    dpkg-deb --extract "$package" "$root"
    "$root/usr/bin/aep-relay" --version
    [ ! -e "$root/usr/bin/aep-load" ] || die "the package has aep-load, which belongs only in the static package"
}
