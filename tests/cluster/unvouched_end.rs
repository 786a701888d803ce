//! The stream may have lost its newest records, and no relay that had read them is left.

use std::net::{TcpListener, TcpStream};
use std::ops::Range;

use crate::cursors::client::{CursorMessage, CursorStream, expected_replay};
use crate::erasure::LONG_TIMEOUTS;
use crate::index_copy::start_from_copy;
use crate::nats::{LONG_WITNESS_TIMEOUTS, Nats, TOKEN, set_cluster_options};
use crate::restarts::{SMALL_BUFFERS, publish_session_and_evict_it};
use crate::stream_rollback::{RollbackKind, SavedStream};
use crate::support::{Http, Relay, Sse, event, path_with_query, request_bytes, wait_until};
use crate::{is_ready, replay_events_and_notices, resume_after_param};

const FILTER: &str = r#"{"session":"s"}"#;

/// Returns events that are the same at every call.
fn events(session: &str, seqs: Range<u64>) -> Vec<String> {
    seqs.map(|seq| event(session, seq).id(&format!("{session}-{seq}")).build()).collect()
}

fn resume(relay: &Relay, seen: u64) -> Vec<String> {
    replay_events_and_notices(relay, &resume_after_param(&["s"], seen))
}

fn notice_and_events(seq: u64, events: &[String]) -> Vec<String> {
    [&[format!("replay-exhausted s 0:{seq}")], events].concat()
}

/// Publishes `seq` 0 to 2, and returns the cursor after the first.
fn publish_around_cursor(relay: &Relay) -> String {
    relay.publish(&events("s", 0..1));
    let cursor = CursorStream::open_at_now(relay, "{}").cursor;
    relay.publish(&events("s", 1..3));
    cursor
}

/// Returns whether the session's page, the list of sessions and the questions say that something may be missing.
fn loss_flags(relay: &Relay) -> [bool; 3] {
    [("/history?session=s", "damaged"), ("/history", "damaged"), ("/questions", "incomplete")]
        .map(|(path, flag)| relay.get(path).json()[flag] == true)
}

/// Checks that resumes from before `seq` 3 get a notice and the remaining events, and that the next cursor gets none.
#[track_caller]
fn expect_notices(relay: &Relay, cursor: &str) {
    let rest = events("s", 1..3);
    let mut stream = CursorStream::resume(relay, FILTER, cursor);
    assert_eq!(stream.read_replay(), expected_replay(&["evicted"], &rest));
    assert_eq!(CursorStream::resume(relay, "{}", &stream.cursor).read_replay(), expected_replay(&[], &[]));

    assert_eq!(resume(relay, 0), notice_and_events(1, &rest));
    assert_eq!(resume(relay, 2), notice_and_events(3, &[]));
    // A notice for a position that the stream lacks names the session's first.
    assert_eq!(resume(relay, 4), notice_and_events(0, &[]));
    assert_eq!(loss_flags(relay), [true; 3]);
}

#[track_caller]
fn expect_no_notice(relay: &Relay, cursor: &str) {
    let rest = events("s", 1..3);
    assert_eq!(CursorStream::resume(relay, FILTER, cursor).read_replay(), expected_replay(&[], &rest));
    assert_eq!(resume(relay, 0), rest);
    assert_eq!(resume(relay, 2), [""; 0]);
    assert_eq!(loss_flags(relay), [false; 3]);
}

#[test]
#[ignore = "needs nats-server"]
fn a_lost_end_gets_a_notice_after_every_relay_that_saw_it_has_stopped() {
    for (loss, is_graceful) in
        [(RollbackKind::Tail, false), (RollbackKind::StoreCopy, true), (RollbackKind::Backup, false)]
    {
        let mut nats = Nats::start();
        let mut first = nats.start_ready_relay(&[]);
        let cursor = publish_around_cursor(&first);
        let saved = SavedStream::save(&nats, loss);
        first.publish(&events("s", 3..6));
        if is_graceful {
            assert!(first.terminate().success());
        }
        drop(first);
        saved.restore(&mut nats, &[]);

        // Relays that start together cannot vouch for each other.
        let relays = std::thread::scope(|scope| {
            [(); 2].map(|()| scope.spawn(|| nats.start_ready_relay(&[]))).map(|start| start.join().unwrap())
        });
        relays.iter().for_each(|relay| expect_notices(relay, &cursor));

        let later = events("s", 6..8);
        relays[0].publish(&later);
        assert_eq!(resume(&relays[1], 2), notice_and_events(3, &later));
        assert_eq!(resume(&relays[1], 6), later[1..]);
        assert!(relays[1].get("/history?session=s&limit=2").json()["damaged"].is_null());
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_resume_that_reaches_a_starting_relay_gets_the_notice() {
    let nats = Nats::start();
    publish_around_cursor(&nats.start_ready_relay(&[]));

    let port = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut http = Http::connect_to(port.local_addr().unwrap());
    let path = path_with_query("/stream", &[("from", &resume_after_param(&["s"], 2)), ("access_token", TOKEN)]);
    http.send(request_bytes("GET", &path, &[], b""));
    let _relay = Relay::start(|options| set_cluster_options(options.inherit_listener(&port), &nats.url(), &[]));

    assert_eq!(Sse::from_pending_response(http).0.next_comment(), "replay-exhausted s 0:3");
}

#[test]
#[ignore = "needs nats-server"]
fn a_relay_that_copies_or_builds_its_index_later_gives_the_notice_too() {
    let nats = Nats::start();
    let cursor = publish_around_cursor(&nats.start_ready_relay(&[]));
    let mut second = nats.start_ready_relay(&[]);
    publish_session_and_evict_it(&second);

    let mut copied = start_from_copy(&nats, &[]);
    expect_notices(&copied, &cursor);
    assert!(second.terminate().success() && copied.terminate().success());
    expect_notices(&nats.start_ready_relay(&SMALL_BUFFERS), &cursor);
}

#[test]
#[ignore = "needs nats-server"]
fn a_position_gets_a_notice_after_a_loss_that_a_relay_or_an_operator_reports() {
    for is_announced in [false, true] {
        let mut nats = Nats::start();
        let relay = nats.start_ready_relay(&[]);
        publish_around_cursor(&relay);
        if is_announced {
            nats.request_json("aep.aep.log.c", "aep-cluster restored");
            wait_until("the relay reads the record", || relay.stderr().contains("was restored"));
        } else {
            let saved = SavedStream::save(&nats, RollbackKind::Tail);
            relay.publish(&events("s", 3..6));
            saved.restore(&mut nats, &[&relay]);
            wait_until("the relay starts over", || relay.metric_sum("cluster_gaps", "") > 0 && is_ready(&relay));
        }

        for relay in [&nats.start_ready_relay(&[]), &relay] {
            assert_eq!(resume(relay, 2), notice_and_events(3, &[]), "{is_announced}");
        }
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_position_gets_a_notice_after_the_whole_stream_was_lost() {
    let mut nats = Nats::start();
    publish_around_cursor(&nats.start_ready_relay(&[]));
    SavedStream::save(&nats, RollbackKind::Deletion).restore(&mut nats, &[]);

    assert_eq!(resume(&nats.start_ready_relay(&[]), 1), notice_and_events(2, &[]));
}

#[test]
#[ignore = "needs nats-server"]
fn a_survivor_that_was_cut_off_from_the_lost_records_disconnects_its_consumers() {
    let mut nats = Nats::start();
    let cut_off = nats.start_ready_relay(&LONG_TIMEOUTS);
    let mut killed = nats.start_ready_relay(&[]);
    publish_around_cursor(&cut_off);
    let mut consumer = CursorStream::open_at_now(&cut_off, "{}");

    // The restart closes the paused relay's connection, so that no later record waits in its socket.
    cut_off.signal("STOP");
    nats.kill();
    nats.restart();
    wait_until("NATS listens", || TcpStream::connect(nats.address()).is_ok());
    killed.publish(&events("other", 0..1));
    let saved = SavedStream::save(&nats, RollbackKind::StoreCopy);
    killed.publish(&events("s", 3..6));
    killed.kill();
    // The restore goes back by more than three heartbeats.
    std::thread::sleep(std::time::Duration::from_millis(3100));
    saved.restore(&mut nats, &[&cut_off]);

    assert_eq!(resume(&cut_off, 2), notice_and_events(3, &[]));
    let notice = std::iter::from_fn(|| consumer.next_message()).find(|item| matches!(item, CursorMessage::Notice(..)));
    assert!(matches!(&notice, Some(CursorMessage::Notice(name, _)) if name == "closing"), "{notice:?}");
    let replay = CursorStream::resume(&cut_off, "{}", &consumer.cursor).read_replay();
    assert_eq!(replay, expected_replay(&["evicted"], &[]));
}

#[test]
#[ignore = "needs nats-server"]
fn a_rolling_restart_a_crash_beside_a_survivor_and_a_graceful_stop_give_no_notice() {
    let mut nats = Nats::start();
    let mut relays = [(); 2].map(|()| nats.start_ready_relay(&LONG_WITNESS_TIMEOUTS));
    let cursor = publish_around_cursor(&relays[0]);

    for (index, is_graceful) in [(0, true), (1, true), (0, false)] {
        if is_graceful {
            assert!(relays[index].terminate().success());
        } else {
            relays[index].kill();
        }
        relays[index] = nats.start_ready_relay(&LONG_WITNESS_TIMEOUTS);
        relays.iter().for_each(|relay| expect_no_notice(relay, &cursor));
    }

    relays.iter_mut().for_each(|relay| assert!(relay.terminate().success()));
    nats.kill();
    nats.restart();
    expect_no_notice(&nats.start_ready_relay(&LONG_WITNESS_TIMEOUTS), &cursor);
}
