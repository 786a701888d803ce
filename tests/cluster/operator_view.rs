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

#[test]
#[ignore = "needs nats-server"]
fn events_from_before_a_relays_start_have_no_rate_on_it() {
    let nats = Nats::start();
    let first = nats.start_ready_relay(&[]);
    first.publish(&(0..5000).map(|seq| event("old", seq).build()).collect::<Vec<_>>());

    let second = nats.start_ready_relay(&[]);
    second.publish(&[event("new", 1).build()]);

    wait_until("both sessions are buffered", || admin_list(&second, "sessions", "").len() == 2);
    let busiest = admin_list(&second, "sessions", "sort=events_per_second");
    assert_eq!(busiest.iter().map(|row| &row["session"]).collect::<Vec<_>>(), ["new"]);
}
