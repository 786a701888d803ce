//! What the admin API shows of an outage of NATS.

use crate::nats::Nats;
use crate::support::operator_view::await_failing_stores;

#[test]
#[ignore = "needs nats-server"]
fn an_outage_is_reported_as_a_failing_store_until_nats_is_back() {
    let mut nats = Nats::start();
    let relay = nats.start_ready_relay(&[]);

    nats.kill();
    await_failing_stores(&relay, &["cluster"]);

    nats.restart();
    await_failing_stores(&relay, &[]);
}
