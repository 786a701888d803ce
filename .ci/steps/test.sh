# shellcheck shell=bash
# The steps of .ci/run that run the test suites.

newest_postgres=postgresql=18.6
# The tests of the step `long_tests`. The first two run alone for a minute or more. The others repeat, on another store,
# a test that the main part runs with a history.
longest_tests='test(the_rate_of_a_server_with_a_fixed_service_time) or test(expiring_events_that_rotate_through_types)
    or test(use_chat_passes_the_scenarios_in_) or test(to_find_50_questions_in_a_cluster)'

# Starts a temporary PostgreSQL server on loopback for the store tests. The server refuses to run as root.
postgres() {
    steps packages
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

# as_postgres PROGRAM ARGUMENT…: runs a PostgreSQL program as the server's user, in the server's directory.
as_postgres() {
    local program=$1
    shift
    (cd "$postgres_home" && setpriv --reuid=postgres --regid=postgres --clear-groups "$postgres_bin/$program" "$@")
}

stop_postgres() {
    as_postgres pg_ctl stop --silent --mode=immediate --pgdata=data || true
    rm -rf "$postgres_home"
}

# with_test_build ARGUMENT…: runs `timeout ARGUMENT…` with the test build's settings. Without them, Cargo would build
# the relay and its tests again.
with_test_build() {
    CARGO_PROFILE_DEV_OPT_LEVEL=1 RUSTC_WORKSPACE_WRAPPER=$PWD/.ci/optimise-relay timeout --foreground "$@"
}

# marked REASON: prints a nextest filter for the tests with this #[ignore] reason. `|` separates several reasons.
# docs/contributing/development.md lists them.
marked() {
    local names
    names=$(grep -rhPzo --include='*.rs' --exclude-dir={target,node_modules} \
        "ignore = \"($1)\"\)?\]\s*(#\[.*\]\s*)*fn \K\w+" src perf tests | tr '\0' '|') ||
        die "no test is ignored for the reason $1"
    echo "test(/(^|::)(${names%|})$/)"
}

# nextest FILTER ARGUMENT…: runs the tests that match a nextest filter, each in its own process. It omits measurements,
# and the tests of unpublished data if that is absent. It fails if no test matches. It keeps the JUnit report in
# $test_reports, even after a failure.
nextest() {
    local omitted='a measurement' report=target/nextest/default/junit.xml status=0
    [ ! -e "$AEP_TEST_SHARED/PUBLIC_ONLY" ] || omitted+='|needs unpublished test data'
    omitted=$(marked "$omitted")
    rm -f "$report"
    with_test_build 3600 cargo nextest run --locked --filterset "($1) and not $omitted" "${@:2}" || status=$?
    [ ! -s "$report" ] || mv "$report" "$(mktemp "${test_reports:?}/${current_step:?}.XXXXXX.xml")"
    return "$status"
}

# run_suite SUITE [NAME…]: runs the tests of a suite whose names contain a NAME, whether or not they are ignored.
run_suite() {
    nextest 'all()' --run-ignored all --test "$1" -- "${@:2}"
}

build_tests() {
    steps packages
    with_test_build 2700 cargo test --locked --no-run --quiet
}

# Runs the README's test command.
tests() {
    steps build_tests
    with_test_build 1200 cargo test
}

# Fails if `cargo run` cannot use the build of `cargo test`, which happens if a dev-dependency enables a feature of a
# crate that the relay uses. For that reason, Cargo.lock holds criterion's dependency `half` at 2.4.1.
shared_build() {
    steps build_tests
    local rebuilt
    rebuilt=$(with_test_build 1200 cargo build --locked --quiet --message-format json |
        jq --raw-output 'select(.fresh == false) | .target.name')
    [ -z "$rebuilt" ] || die "cargo run and cargo test build these crates differently: $rebuilt"
}

every_seed() {
    steps build_tests
    AEP_SIMULATION_SEED=all with_test_build 3600 cargo test --lib --quiet simulation::
}

# Runs the tests that `cargo test` ignores, except those that have a step in the extended part.
ignored_tests() {
    steps test_tools postgres build_tests
    [ ! -e "$AEP_TEST_SHARED/PUBLIC_ONLY" ] || skipped "the tests that need unpublished data"
    local matching
    matching=$(marked 'needs a coding agent|needs Firefox|needs --features load')
    nextest "not ($matching or $longest_tests)" --run-ignored only --partition "slice:${CI_SLICE:-1/1}"
}

long_tests() {
    steps test_tools build_tests
    nextest "$longest_tests" --run-ignored only
}

real_agents() {
    steps test_tools codex agents build_tests
    local matching
    matching=$(marked 'needs a coding agent')
    nextest "$matching" --run-ignored only --test-threads "$(nproc)"
}

firefox_tests() {
    steps conda_programs install_firefox build_tests
    local matching
    matching=$(marked 'needs Firefox')
    PATH=$PWD/target/ci/firefox/bin:$PATH nextest "$matching" --run-ignored only
}

# Tests the benchmarks' baseline servers and chart tool.
baselines() {
    steps packages conda_programs
    local matching
    matching=$(marked 'needs --features load')
    nextest "kind(bin) or $matching" --features load --bin aep-chart --test aep_load
}

# Repeats the engine's tests without io_uring, and the wire suites over TLS. The skipped tests expect an http://
# startup line.
other_transports() {
    steps conda_programs build_tests
    TEST_IO_URING=off nextest 'test(/^(engine|gateway)::tests::/)' --run-ignored all --lib
    TEST_TLS=1 run_suite relay \
        http:: http_framing:: sse:: websocket:: websocket_messages:: drain:: slow_consumers:: --skip boot_line --skip ipv6
    TEST_TLS=1 run_suite backpressure bursts::
    TEST_TLS=1 run_suite sessions delivery:: streams::
    TEST_TLS=1 run_suite devices calls:: updates::
}

# Repeats the conformance and SDK tests on relays that start with thousands of stored sessions. The tests of a suite
# run in one process, so that they create those sessions only once.
stored_history() {
    steps reference_relay build_tests
    TEST_HISTORY=1 with_test_build 600 cargo test --test relay -- --include-ignored conformance::
    TEST_HISTORY=1 with_test_build 600 cargo test --test interop -- --include-ignored python::
}

fallbacks() {
    steps build_tests
    with_test_build 600 .ci/platforms fallbacks
}

# Repeats the cluster suite on Debian's own nats-server. Debian 12 has 2.9.10, the oldest that the relay supports.
old_nats() {
    steps test_tools build_tests
    /usr/sbin/nats-server --version
    local matching
    matching=$(marked 'needs nats-server 2.12')
    PATH=/usr/sbin:$PATH nextest "not $matching" --run-ignored only --test cluster
}

# Repeats the tests of database settings on a PostgreSQL that has transaction_timeout. The server's user must be able to
# read the programs, so they are installed outside the repository.
new_postgres() {
    steps conda_programs build_tests
    (
        prefix=$(mktemp -d /tmp/aep-postgresql.XXXXXX)
        trap 'rm -rf "$prefix"' EXIT
        chmod 755 "$prefix"
        micromamba create --quiet --yes --prefix "$prefix/env" --channel conda-forge "$newest_postgres"
        AEP_TEST_POSTGRES_BIN=$prefix/env/bin run_suite sessions failover::database_settings failover::uncertain_commits
    )
}

fuzz() {
    steps packages
    cargo +nightly --version || die "no nightly toolchain: cargo fuzz needs one (rustup toolchain install nightly)"
    .ci/fuzz build
    basename --suffix=.rs tests/fuzz/fuzz_targets/*.rs | xargs --max-args=1 --max-procs="$(nproc)" .ci/fuzz run
}
