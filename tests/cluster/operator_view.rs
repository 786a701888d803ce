//! What the admin API shows of a cluster.

use crate::nats::Nats;
use crate::support::operator_view::{admin_list, await_failing_stores, await_recent_failures};
use crate::support::{event, wait_until};

#[test]
#[ignore = "needs nats-server"]
fn an_outage_is_reported_as_a_failing_store_until_nats_is_back() {
    let mut nats = Nats::start();
    let relay = nats.start_ready_relay(&[]);

    await_recent_failures(&relay, &[]);

    nats.kill();
    await_failing_stores(&relay, &["cluster"]);

    nats.restart();
    await_failing_stores(&relay, &[]);
}

#[test]
#[ignore = "needs nats-server"]
fn a_flood_through_one_relay_is_named_by_another() {
    let nats = Nats::start();
    let [flooded, other] = [(); 2].map(|()| nats.start_ready_relay(&[]));

    flooded.publish(&(0..500).map(|seq| event("flood", seq).agent("loop").build()).collect::<Vec<_>>());
    flooded.publish(&[event("quiet", 1).build()]);

    let busiest = || admin_list(&other, "sessions", "sort=events_per_second");
    wait_until("both sessions have arrived", || busiest().len() == 2);
    let first = &busiest()[0];
    assert_eq!([&first["session"], &first["agent"]], ["flood", "loop"]);
}
