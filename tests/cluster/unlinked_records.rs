//! NATS loses a record that the relay has read, and the links of the later records do not show it.

use crate::cursors::client::{CursorStream, expected_replay};
use crate::index_copy::start_from_copy;
use crate::lost_records::{
    delete_record, expected_replay_after_loss, newest_record, publish_record, start_nats_allowing_deletes,
    write_record_without_link,
};
use crate::nats::session_subject;
use crate::restarts::publish_session_and_evict_it;
use crate::support::Relay;
use crate::{events, large_events, replay_events_and_notices, resume_after_param, stop_gracefully};

const FILTER: &str = r#"{"session":"s"}"#;

/// Checks that a cursor from before `sent`, and a resume after its first event, get a notice and the other events.
#[track_caller]
fn expect_announced_loss(relay: &Relay, cursor: &str, sent: &[String], lost: usize) {
    let others = [&sent[..lost], &sent[lost + 1..]].concat();
    let by_cursor = CursorStream::resume(relay, FILTER, cursor).read_replay();
    assert!(by_cursor == expected_replay(&["evicted"], &others), "{lost}: {:?}", by_cursor.gaps);

    let by_position = replay_events_and_notices(relay, &resume_after_param(&["s"], 0));
    assert!(by_position == [&sent[1..lost], &expected_replay_after_loss(sent, lost + 1)].concat(), "{lost}");
}

#[test]
#[ignore = "needs nats-server"]
fn a_loss_is_announced_if_a_relay_that_never_read_the_record_continues_the_session() {
    // The session has parts of seven events, so these are at the end, at the start and in the middle of one.
    for (lost, is_loss_cached) in [6, 7, 9].into_iter().flat_map(|lost| [(lost, false), (lost, true)]) {
        let nats = start_nats_allowing_deletes();
        let running = nats.start_ready_relay(&[("AEP_BUFFER", "1"), ("AEP_CLUSTER_COLD_BYTES", "3MiB")]);
        let cursor = CursorStream::open_at_now(&running, "{}").cursor;
        let sent = large_events("s", 0..16, 20_000);

        running.publish(&sent[..lost]);
        let record = publish_record(&nats, &running, &sent[lost..=lost]);
        running.publish(&events("other", 0..1));
        let later_cursor = CursorStream::open_at_now(&running, "{}").cursor;
        delete_record(&nats, &record);
        let late = nats.start_ready_relay(&[]);
        late.publish(&sent[lost + 1..]);
        stop_gracefully(late);

        if is_loss_cached {
            expect_announced_loss(&running, &cursor, &sent, lost);
        }
        let rest = CursorStream::resume(&running, FILTER, &later_cursor).read_replay();
        assert!(rest == expected_replay(&[], &sent[lost + 1..]), "{lost} {is_loss_cached}: {:?}", rest.gaps);
        expect_announced_loss(&running, &cursor, &sent, lost);
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_relay_that_copied_the_index_announces_the_loss_of_an_unlinked_record() {
    let nats = start_nats_allowing_deletes();
    let first = nats.start_ready_relay(&[]);
    let cursor = CursorStream::open_at_now(&first, "{}").cursor;
    let sent = events("s", 0..5);

    first.publish(&sent[..2]);
    let record = publish_record(&nats, &first, &sent[2..3]);
    write_record_without_link(&nats, &sent[3..]);
    publish_session_and_evict_it(&first);
    let second = start_from_copy(&nats, &[]);
    delete_record(&nats, &record);

    expect_announced_loss(&second, &cursor, &sent, 2);
}

#[test]
#[ignore = "needs nats-server"]
fn a_record_without_events_does_not_hide_the_loss_of_the_newest_events() {
    let nats = start_nats_allowing_deletes();
    let relay = nats.start_ready_relay(&[("AEP_BUFFER", "1")]);
    let sent = events("s", 0..5);

    relay.publish(&sent[..2]);
    let record = publish_record(&nats, &relay, &sent[2..]);
    nats.request_json(&session_subject("s"), "aep-cluster 1 ff 1 1\n");
    delete_record(&nats, &record);

    let replay = replay_events_and_notices(&relay, &resume_after_param(&["s"], 0));
    assert_eq!(replay, [&sent[1..2], &expected_replay_after_loss(&sent, 4)].concat());
}

#[test]
#[ignore = "needs nats-server"]
fn a_record_that_is_stored_twice_causes_a_notice_only_if_its_first_copy_is_lost() {
    for (linked_copy, lost_copy) in [(0, 0), (1, 0), (0, 1), (1, 1)] {
        let nats = start_nats_allowing_deletes();
        let relay = nats.start_ready_relay(&[("AEP_BUFFER", "1")]);
        let cursor = CursorStream::open_at_now(&relay, "{}").cursor;
        let sent = events("s", 0..5);

        relay.publish(&sent[..2]);
        let copies = [(); 2].map(|()| {
            write_record_without_link(&nats, &sent[2..3]);
            newest_record(&nats, "s")
        });
        let next = format!("aep-cluster 1 ee 1 1 {}:ff:1\n{}\n", copies[linked_copy]["seq"], sent[3]);
        nats.request_json(&session_subject("s"), &next);
        relay.publish(&sent[4..]);
        delete_record(&nats, &copies[lost_copy]);

        if lost_copy == 0 {
            expect_announced_loss(&relay, &cursor, &sent, 2);
        } else {
            assert_eq!(CursorStream::resume(&relay, FILTER, &cursor).read_replay(), expected_replay(&[], &sent));
        }
    }
}
