# shellcheck shell=bash
# The steps of .ci/run that run the test suites.

newest_postgres=postgresql=18.6

# Starts a temporary PostgreSQL server on loopback for the store tests. The server refuses to run as root.
postgres() {
    local port
    postgres_bin=$(compgen -G '/usr/lib/postgresql/*/bin' | sort -V | tail -n 1)
    postgres_home=$(mktemp -d /tmp/aep-postgres.XXXXXX)
    chown postgres "$postgres_home"
    port=$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
    as_postgres initdb --pgdata=data --auth=trust --username=aep --encoding=UTF8 --no-sync >/dev/null
    as_postgres pg_ctl start --wait --silent --pgdata=data --log=log \
        --options="-h 127.0.0.1 -p $port -k $postgres_home -N 1000 -F" || { cat "$postgres_home/log"; die "no PostgreSQL"; }
    export AEP_TEST_POSTGRES=postgres://aep@127.0.0.1:$port/postgres
    as_postgres postgres --version
}

# as_postgres PROGRAM ARGUMENT…: a program of the server, as its user and in its folder.
as_postgres() {
    local program=$1
    shift
    (cd "$postgres_home" && setpriv --reuid=postgres --regid=postgres --clear-groups "$postgres_bin/$program" "$@")
}

stop_postgres() {
    as_postgres pg_ctl stop --silent --mode=immediate --pgdata=data || true
    rm -rf "$postgres_home"
}

# with_test_build ARGUMENT…: runs `timeout ARGUMENT…` with the test build's settings. Without them, `cargo test`
# would build the relay and its tests again.
with_test_build() {
    RUSTC_WORKSPACE_WRAPPER=$PWD/.ci/optimise-relay timeout "$@"
}

build_tests() {
    with_test_build --foreground 2700 cargo test --all-features --locked --no-run --quiet
}

tests() {
    with_test_build 2700 cargo test --all-features
}

# Repeats the engine suite without io_uring, and the wire suites over TLS. The skipped tests expect an http:// startup
# line.
other_transports() {
    TEST_IO_URING=off with_test_build 300 cargo test --all-features --test engine
    TEST_TLS=1 with_test_build 600 cargo test --all-features --test relay -- \
        http:: http_framing:: sse:: websocket:: websocket_messages:: drain:: slow_consumers:: --skip boot_line --skip ipv6
    TEST_TLS=1 with_test_build 300 cargo test --all-features --test backpressure -- bursts::
    TEST_TLS=1 with_test_build 300 cargo test --all-features --test sessions -- delivery:: streams::
    TEST_TLS=1 with_test_build 300 cargo test --all-features --test devices -- calls:: updates::
}

# Repeats the conformance and SDK tests on relays that start with thousands of stored sessions.
stored_history() {
    TEST_HISTORY=1 with_test_build 600 cargo test --all-features --test relay -- conformance:: conformance_rules::
    TEST_HISTORY=1 with_test_build 600 cargo test --all-features --test interop -- python::
}

fallbacks() {
    with_test_build 600 .ci/platforms fallbacks
}

# Repeats the tests of database settings on a PostgreSQL that has transaction_timeout. The server's user must be able to
# read the programs, so they are installed outside the repository.
new_postgres() (
    prefix=$(mktemp -d /tmp/aep-postgresql.XXXXXX)
    trap 'rm -rf "$prefix"' EXIT
    chmod 755 "$prefix"
    micromamba create --quiet --yes --prefix "$prefix/env" --channel conda-forge "$newest_postgres"
    AEP_TEST_POSTGRES_BIN=$prefix/env/bin with_test_build 600 cargo test --all-features --test sessions -- \
        failover::settings failover::commits
)

# The tests that need a small disk to fill.
full_disk() (
    disk=$PWD/target/ci/disk
    mkdir -p "$disk"
    mount -t tmpfs -o size=40m tmpfs "$disk"
    trap 'umount "$disk"' EXIT
    for test in a_full_disk filled_its_disk; do
        TMPDIR=$disk with_test_build 300 cargo test --all-features --lib -- --ignored "$test" |
            tee target/ci/full_disk.log
        grep -q "1 passed" target/ci/full_disk.log || die "not exactly one test matches $test"
    done
)

build_fuzz() {
    .ci/fuzz build
}

fuzz() {
    basename --suffix=.rs tests/fuzz/fuzz_targets/*.rs | xargs --max-args=1 --max-procs="$(nproc)" .ci/fuzz run
}
