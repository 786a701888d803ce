//! `aep-relay move` between a history and a cluster.

use crate::is_ready;
use crate::moved_key::*;
use crate::nats::Nats;
use crate::support::{event, wait_until};

const ADMIN: (&str, &str) = ("AEP_ADMIN", "127.0.0.1:0");

fn start_cluster_cell(name: &str, nats: &Nats, bytes: &str) -> TestCell {
    let cell = TestCell::start(name, &[("AEP_CLUSTER_URL", &nats.url()), ("AEP_CLUSTER_BYTES", bytes), ADMIN]);
    wait_until("the relay is ready", || is_ready(&cell.relay));
    cell
}

fn start_small_history() -> TestCell {
    TestCell::start("west", &[("AEP_HISTORY_BYTES", "4MiB")])
}

#[test]
#[ignore = "needs nats-server"]
fn a_key_reads_the_same_on_every_relay_of_the_cluster_that_it_has_moved_to() {
    let nats = Nats::start();
    move_there_and_back(&mut start_small_history(), &mut start_cluster_cell("east", &nats, "256MiB"), |east, state| {
        // This relay copies the index, and its memory holds next to nothing.
        let mut other = east.start_relay(&[("AEP_MAX_SESSIONS", "1")]);
        wait_until("the relay is ready", || is_ready(&other));
        assert_eq!(readable_state(&other), *state);
        assert_eq!(other.metric_sum("cluster_rejected", ""), 0);
        assert!(other.terminate().success());
    });
}

#[test]
#[ignore = "needs nats-server"]
fn a_key_reads_the_same_after_it_has_left_a_full_cluster_and_returned() {
    let nats = Nats::start();
    move_there_and_back(&mut start_cluster_cell("west", &nats, "4MiB"), &mut TestCell::start("east", &[]), |_, _| {});
}

#[test]
#[ignore = "needs nats-server"]
fn a_repeated_move_tells_a_cluster_what_the_source_has_evicted_since() {
    let nats = Nats::start();
    repeat_while_the_source_evicts(&start_small_history(), &start_cluster_cell("east", &nats, "256MiB"));
}

#[test]
#[ignore = "needs nats-server"]
fn sessions_that_a_full_index_has_dropped_keep_their_losses_and_move_on() {
    let nats = Nats::start();
    let settings =
        [("AEP_CLUSTER_URL", &*nats.url()), ("AEP_CLUSTER_COLD_BYTES", "4MiB"), ("AEP_MAX_SESSIONS", "1"), ADMIN];
    move_there_and_back(&mut start_small_history(), &mut TestCell::start("east", &settings), |east, state| {
        let sessions = (0..1500).map(|number| event(&format!("bystander/{number}"), 0).build());
        east.relay.publish(&Vec::from_iter(sessions));
        assert!(east.relay.stderr().contains("more sessions than this relay can index"));
        assert_eq!(readable_state(&east.relay), *state);
        assert_losses_are_reported(&east.relay);
    });
}

/// Runs `check` with a cluster as the source, and with one as the destination.
fn from_and_to_a_cluster(check: impl Fn(&mut TestCell, &mut TestCell)) {
    let [first, second] = [Nats::start(), Nats::start()];
    check(&mut start_cluster_cell("west", &first, "4MiB"), &mut TestCell::start("east", &[]));
    check(&mut start_small_history(), &mut start_cluster_cell("east", &second, "256MiB"));
}

#[test]
#[ignore = "needs nats-server"]
fn a_resume_after_a_move_gets_every_event_or_a_notice() {
    from_and_to_a_cluster(resume_after_irregular_losses);
}

#[test]
#[ignore = "needs nats-server"]
fn a_move_that_the_source_has_evicted_past_continues_only_if_the_loss_is_accepted() {
    from_and_to_a_cluster(|west, east| continue_after_the_source_has_evicted(west, east));
}

#[test]
#[ignore = "needs nats-server"]
fn a_paged_read_skips_no_event_across_a_move() {
    from_and_to_a_cluster(|west, east| page_across_moves(west, east));
}
