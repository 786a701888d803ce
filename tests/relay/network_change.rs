//! An agent whose address disappears, so that its connection ends without a FIN or a reset.

use std::process::Command;

use crate::support::program::expect_success;
use crate::support::*;

const OLD_NETWORK: &str = "192.0.2.1";

#[test]
#[ignore = "needs root"]
fn the_connection_of_an_agent_that_changed_networks_is_closed_after_it_reconnects() {
    network_namespace::run_isolated(assert_network_change_closes_old_connection);
}

/// Runs in a network namespace, because it adds and removes an address.
fn assert_network_change_closes_old_connection() {
    network_namespace::assert_isolated();
    let change_address =
        |verb| expect_success(Command::new("ip").args(["address", verb, &format!("{OLD_NETWORK}/32"), "dev", "lo"]));
    change_address("add");
    let relay = Relay::start(|options| {
        options.token("sesame").env("AEP_HOST", "0.0.0.0");
    });
    let mut http = Http::connect_to(format!("{OLD_NETWORK}:{}", relay.address().port()).parse().unwrap());
    http.send(upgrade_request(&relay, &[]));
    let mut old = Ws::from_pending_upgrade(http);
    old.send_text(r#"{"type":"hello","versions":["0.1"],"identity":{"agent":"coder","instance":"coder-1"}}"#);
    assert_eq!(old.read_json()["type"], "hello");
    old.send_text(event("s", 0).kind("attention.requested").build());
    old.sync_with_ping();
    change_address("delete");

    let mut new = Ws::connect_with_role(&relay, "emitter", "coder");
    // The test's deadline is far shorter than the 90 seconds of the usual timeouts.
    wait_until("only the new connection remains, with the claim", || {
        let listed = relay.get("/connections").json();
        matches!(&listed["connections"].as_array().unwrap()[..], [only] if only["sessions"][0] == "s")
    });
    let mut sender = Ws::connect_with_role(&relay, "consumer", "page");
    let answer = command_event("control.attention.respond", "s").build();
    sender.send_text(&answer);
    new.expect_messages(&[answer]);
}
