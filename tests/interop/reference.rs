//! Compatibility with the reference relay. `tests/reference/install` downloads it, with the SDK's own test suites.

use std::path::PathBuf;
use std::process::Command;

use crate::support::program::expect_success;
use crate::support::require::python_with_sdk;
use crate::support::tool;
use crate::support::{Relay, require};

/// Checks that the reference relay is installed, and returns the Python interpreter.
fn require_reference_relay() -> PathBuf {
    require::reference_relay_directory();
    python_with_sdk()
}

#[test]
#[ignore = "needs Python"]
fn sdk_smoke_suites_give_the_same_results_as_on_the_reference_relay() {
    // To run this file's comparisons:
    //   pip install agenteventprotocol-sdk==0.1.0.dev1
    //   tests/reference/install
    //   cargo test --test interop reference:: -- --ignored
    // The SDK's test "capture param down-levels delivered events" expects all of `data` to be removed, but the
    // conformance cases require removing only the sensitive fields. The SDK's copy of the reference relay passes only
    // because it lacks the schema files. With those files (`AEP_TEST_SCHEMAS`), both relays give the same results.
    let python = require_reference_relay();
    let relay = Relay::start(|options| {
        options.token("sesame");
    });
    let mut command = tool::command_with_relay_env(python, &relay);
    command.args(["-B", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/reference/smoke.py")]);
    expect_success(command.env("AEP_RELAY", format!("http://{}", relay.address())).env("AEP_TOKEN", "sesame"));
}

#[test]
#[ignore = "needs Python"]
#[cfg(feature = "client")]
fn every_difference_from_the_reference_relay_is_documented() {
    // Why aep-relay differs from the reference relay, by the names in `docs/guide/migrating.md`:
    // - `settings`: A relay without a token must not be exposed by accident.
    // - `other-websites`: Any page in a local browser could read and publish events.
    // - `limits`: One client must not exhaust the relay's resources.
    // - `atomic-batch`: A refused batch can be corrected and sent again.
    // - `duplicate-names`: The relay could check one value while a consumer reads the other.
    // - `invalid-utf8`: Replacing bytes corrupts the event silently.
    // - `post-commands`: AEP-0004 forbids it, and publishing a copied history would repeat its commands.
    // - `non-object-frames`: An array of events would be lost silently.
    // - `odd-positions`: Every accepted event must be replayable.
    // - `gap-notices`: Losses must be visible.
    // - `last-event-id`: The client believes that it has resumed.
    // - `sse-id`: The name could inject lines into the stream.
    // - `replay-ceiling`: A replay must not reveal content that the ceiling hides.
    // - `lowering`: Content outside the schema could contain sensitive text.
    // - `reused-id`: Clients must be able to end every subscription.
    // - `slow-consumers`: Losses must be visible.
    // - `exact-paths`: An alternative spelling of a path could bypass a proxy's access rules.
    // - `websocket-version`: Version 8 sends no `Origin` header, which would bypass `AEP_ORIGINS`.
    // - `proxy-token`: Another website could answer an agent's questions as the signed-in user.
    // - `more-accepted`: Existing publishers omit both.
    // - `delivered-once`: Existing consumers would get duplicates.
    // - `replay-only`: Scripts that export all events with `live=0` would receive nothing.
    // - `command-history`: Subscribers treat the history as a record of delivered commands.
    // - `ended-claims`: Commands would be ambiguous if another agent reused the session name.
    // - `connection-list`: Clients use the list to find agents that take commands.
    // - `heartbeats`: Existing clients do not expect a JSON `ping`.
    // - `compression`: A 415 tells a client to retry without compression.
    // - `error-line`: Clients use `line` to find the invalid line.
    // - `error-codes`: Clients written for aep-relay check for these codes. Both relays refuse the same requests.
    let python = require_reference_relay();
    let suite = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/reference/differential.py");
    expect_success(Command::new(python).args(["-B", suite, env!("CARGO_BIN_EXE_aep-relay")]));
}
