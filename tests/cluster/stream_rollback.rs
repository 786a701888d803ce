//! The stream goes back to older data, and new records take the sequence numbers that cursors refer to.
//!
//! `unvouched_end.rs` covers positions, and the cursors that are within the remaining data.

use std::fs::{self, File};
use std::net::TcpStream;
use std::ops::Range;
use std::path::PathBuf;
use std::process::Command;
use std::thread;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::cursors::client::{CursorMessage, CursorStream, expected_replay};
use crate::nats::{LONG_WITNESS_TIMEOUTS, Nats, start_clustered_relay};
use crate::support::{Relay, Ws, wait_until};
use crate::{events, is_ready, large_events};

const SESSIONS: [&str; 4] = ["a", "b", "c", "d"];

/// Publishes each event in its own record, and returns the events.
fn publish_one_event_per_record(relay: &Relay, seqs: Range<u64>) -> Vec<String> {
    let sent: Vec<_> = SESSIONS.iter().flat_map(|session| events(session, seqs.clone())).collect();
    sent.chunks(1).for_each(|event| relay.publish(event));
    sent
}

/// Publishes events, and returns the cursors after them: from a live stream, from a new stream and from `/history`.
fn publish_and_collect_cursors(relay: &Relay, seqs: Range<u64>) -> Vec<String> {
    let mut live = CursorStream::open_at_now(relay, "{}");
    live.read_events(publish_one_event_per_record(relay, seqs).len());
    let history = relay.get("/history").json()["cursor"].as_str().unwrap().to_owned();
    vec![live.cursor, CursorStream::open_at_now(relay, "{}").cursor, history]
}

fn last_stream_sequence(nats: &Nats) -> u64 {
    nats.request_json("$JS.API.STREAM.INFO.AEP_aep", "")["state"]["last_seq"].as_u64().unwrap()
}

/// Publishes new events until the stream is past `sequence`, and returns them.
fn publish_until_past_stream_sequence(nats: &Nats, relay: &Relay, sequence: u64) -> Vec<String> {
    let mut sent = publish_one_event_per_record(relay, 100..101);
    while last_stream_sequence(nats) <= sequence + 8 {
        let seq = 100 + (sent.len() / SESSIONS.len()) as u64;
        sent.extend(publish_one_event_per_record(relay, seq..seq + 1));
    }
    sent
}

/// Checks that each cursor gets a gap notice and all `new` events, and that a cursor made afterwards gets neither.
#[track_caller]
fn expect_gaps(relays: &[&Relay], cursors: &[String], new: &[String]) {
    for (relay, cursor) in relays.iter().flat_map(|relay| cursors.iter().map(move |cursor| (relay, cursor))) {
        let mut stream = CursorStream::resume(relay, "{}", cursor);
        let replay = stream.read_replay();
        let missing = new.iter().filter(|event| !replay.events.contains(event)).count();
        assert_eq!((replay.gaps.len(), missing), (1, 0), "gap notices and missing events after {cursor}");
        for other in relays {
            assert_eq!(CursorStream::resume(other, "{}", &stream.cursor).read_replay(), expected_replay(&[], &[]));
        }
    }
}

fn restart_nats(nats: &mut Nats) {
    nats.restart();
    wait_until("NATS listens", || TcpStream::connect(nats.address()).is_ok());
}

#[derive(Clone, Copy)]
pub(crate) enum RollbackKind {
    /// The store directory is replaced by a copy.
    StoreCopy,
    /// The newest records never reached the disk.
    Tail,
    /// The stream is deleted and restored through the backup API.
    Backup,
    Deletion,
}

/// The data that a [`RollbackKind`] goes back to.
pub(crate) enum SavedStream {
    StoreCopy,
    Tail(PathBuf, u64),
    Backup(serde_json::Value, Vec<Vec<u8>>),
    Nothing,
}

impl SavedStream {
    pub(crate) fn save(nats: &Nats, loss: RollbackKind) -> Self {
        let directory = &nats.site.directory;
        match loss {
            RollbackKind::StoreCopy => {
                nats.signal("STOP");
                assert!(
                    Command::new("cp").args(["-a", "store", "copy"]).current_dir(directory).status().unwrap().success()
                );
                nats.signal("CONT");
                Self::StoreCopy
            }
            RollbackKind::Tail => {
                let block = directory.join("store/jetstream/$G/streams/AEP_aep/msgs/1.blk");
                let bytes = fs::metadata(&block).unwrap().len();
                Self::Tail(block, bytes)
            }
            RollbackKind::Backup => {
                let (description, chunks) = nats.back_up_stream("AEP_aep");
                Self::Backup(description, chunks)
            }
            RollbackKind::Deletion => Self::Nothing,
        }
    }

    /// Puts the data back. `relays` are paused meanwhile, or they would create a deleted stream again at once.
    pub(crate) fn restore(self, nats: &mut Nats, relays: &[&Relay]) {
        let directory = nats.site.directory.clone();
        relays.iter().for_each(|relay| relay.signal("STOP"));
        match self {
            Self::StoreCopy => {
                nats.kill();
                fs::remove_dir_all(directory.join("store")).unwrap();
                fs::rename(directory.join("copy"), directory.join("store")).unwrap();
                restart_nats(nats);
            }
            Self::Tail(block, bytes) => {
                nats.kill();
                File::options().write(true).open(block).unwrap().set_len(bytes).unwrap();
                restart_nats(nats);
            }
            Self::Backup(description, chunks) => {
                nats.request_json("$JS.API.STREAM.DELETE.AEP_aep", "");
                nats.restore_stream("AEP_aep", &description, &chunks);
            }
            Self::Nothing => drop(nats.request_json("$JS.API.STREAM.DELETE.AEP_aep", "")),
        }
        relays.iter().for_each(|relay| relay.signal("CONT"));
    }
}

fn check_gap_after_all_relays_restart(loss: RollbackKind) {
    let mut nats = Nats::start();
    let mut first = nats.start_relay();
    publish_one_event_per_record(&first, 0..2);
    let saved = SavedStream::save(&nats, loss);
    // One relay is in the saved data, and one is not.
    let mut second = nats.start_relay();
    let cursors = [publish_and_collect_cursors(&first, 2..4), publish_and_collect_cursors(&second, 4..6)].concat();
    first.kill();
    second.kill();
    let end = last_stream_sequence(&nats);
    saved.restore(&mut nats, &[]);
    let relay = nats.start_relay();
    let new = publish_until_past_stream_sequence(&nats, &relay, end);
    expect_gaps(&[&relay, &nats.start_relay()], &cursors, &new);
}

fn check_gap_with_a_relay_running(loss: RollbackKind) {
    let mut nats = Nats::start();
    let running = nats.start_relay();
    let mut stopped = nats.start_relay();
    // These cursors are not ahead of the saved data, but their consumers miss the lost events.
    let early = [publish_and_collect_cursors(&running, 0..1), publish_and_collect_cursors(&stopped, 1..2)].concat();
    let saved = SavedStream::save(&nats, loss);
    let cursors =
        [early, publish_and_collect_cursors(&stopped, 2..4), publish_and_collect_cursors(&running, 4..6)].concat();
    assert!(stopped.terminate().success());
    let end = last_stream_sequence(&nats);
    saved.restore(&mut nats, &[&running]);
    wait_until("the relay starts over", || running.metric_sum("cluster_gaps", "") > 0 && is_ready(&running));
    let fresh = CursorStream::open_at_now(&running, "{}").cursor;
    let new = publish_until_past_stream_sequence(&nats, &running, end);
    let later = nats.start_relay();
    expect_gaps(&[&running, &later], &cursors, &new);
    for relay in [&running, &later] {
        assert_eq!(CursorStream::resume(relay, "{}", &fresh).read_replay(), expected_replay(&[], &new));
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_restored_store_directory_causes_a_gap_after_all_relays_restart() {
    check_gap_after_all_relays_restart(RollbackKind::StoreCopy);
}

#[test]
#[ignore = "needs nats-server"]
fn a_restored_store_directory_causes_a_gap_with_a_relay_running() {
    check_gap_with_a_relay_running(RollbackKind::StoreCopy);
}

#[test]
#[ignore = "needs nats-server"]
fn losing_the_newest_records_causes_a_gap_after_all_relays_restart() {
    check_gap_after_all_relays_restart(RollbackKind::Tail);
}

#[test]
#[ignore = "needs nats-server"]
fn losing_the_newest_records_causes_a_gap_with_a_relay_running() {
    check_gap_with_a_relay_running(RollbackKind::Tail);
}

#[test]
#[ignore = "needs nats-server"]
fn a_restored_backup_causes_a_gap_after_all_relays_restart() {
    check_gap_after_all_relays_restart(RollbackKind::Backup);
}

#[test]
#[ignore = "needs nats-server"]
fn a_restored_backup_causes_a_gap_with_a_relay_running() {
    check_gap_with_a_relay_running(RollbackKind::Backup);
}

#[test]
#[ignore = "needs nats-server"]
fn a_recreated_stream_causes_a_gap_after_all_relays_restart() {
    check_gap_after_all_relays_restart(RollbackKind::Deletion);
}

#[test]
#[ignore = "needs nats-server"]
fn a_recreated_stream_causes_a_gap_with_a_relay_running() {
    check_gap_with_a_relay_running(RollbackKind::Deletion);
}

#[test]
#[ignore = "needs nats-server"]
fn a_restore_causes_a_gap_on_a_relay_that_was_partitioned_during_the_lost_records() {
    let mut nats = Nats::start();
    let cut_off = nats.start_relay();
    let mut killed = nats.start_relay();
    // The restart closes the paused relay's connection, so that no later record waits in its socket.
    cut_off.signal("STOP");
    nats.kill();
    restart_nats(&mut nats);
    publish_one_event_per_record(&killed, 0..2);
    let saved = SavedStream::save(&nats, RollbackKind::StoreCopy);
    let cursors = publish_and_collect_cursors(&killed, 2..4);
    killed.kill();
    let end = last_stream_sequence(&nats);
    // The restore goes back by more than three heartbeats.
    thread::sleep(Duration::from_millis(3100));
    saved.restore(&mut nats, &[&cut_off]);
    let new = publish_until_past_stream_sequence(&nats, &cut_off, end);
    expect_gaps(&[&cut_off, &nats.start_relay()], &cursors, &new);
    assert_eq!(cut_off.metric_sum("cluster_gaps", ""), 0, "the relay had read no lost record");
}

#[test]
#[ignore = "needs nats-server"]
fn a_purge_causes_a_gap_on_running_and_new_relays() {
    let nats = Nats::start();
    let mut running = nats.start_relay();
    let cursors = publish_and_collect_cursors(&running, 0..2);
    publish_one_event_per_record(&running, 2..4);
    nats.request_json("$JS.API.STREAM.PURGE.AEP_aep", "");
    let new = publish_one_event_per_record(&running, 4..6);
    let has_gap = || !CursorStream::resume(&running, "{}", &cursors[1]).read_replay().gaps.is_empty();
    wait_until("the purged events leave memory", has_gap);
    expect_gaps(&[&running], &cursors, &new);
    assert!(running.terminate().success());
    expect_gaps(&[&nats.start_relay()], &cursors, &new);
}

/// No relay was running at the backup, so none can know of the lost events.
#[test]
#[ignore = "needs nats-server"]
fn announcing_a_restore_gives_a_gap_to_cursors_from_before_the_backup() {
    let mut nats = Nats::start();
    let mut first = nats.start_relay();
    let cursors = publish_and_collect_cursors(&first, 0..2);
    assert!(first.terminate().success());
    let saved = SavedStream::save(&nats, RollbackKind::StoreCopy);
    publish_one_event_per_record(&nats.start_relay(), 2..4);
    saved.restore(&mut nats, &[]);
    let relay = nats.start_relay();
    let mut connected = CursorStream::resume(&relay, "{}", &cursors[1]);
    assert_eq!(connected.read_replay(), expected_replay(&[], &[]));

    nats.request_json("aep.aep.log.c", "aep-cluster restored");
    let notice = std::iter::from_fn(|| connected.next_message()).find(|message| *message != CursorMessage::Cursor);
    assert!(matches!(&notice, Some(CursorMessage::Notice(name, _)) if name == "closing"), "{notice:?}");
    let new = publish_one_event_per_record(&relay, 4..6);
    expect_gaps(&[&relay, &nats.start_relay()], &[cursors, vec![connected.cursor]].concat(), &new);
    assert_eq!(relay.metric_sum("cluster_rejected", ""), 0);
}

#[test]
#[ignore = "needs nats-server"]
fn a_cursor_invalidated_by_a_restore_gets_every_event_on_a_relay_with_small_buffers() {
    let mut nats = Nats::start();
    let mut first = nats.start_relay();
    let mut kept = publish_one_event_per_record(&first, 0..1);
    let saved = SavedStream::save(&nats, RollbackKind::StoreCopy);
    let cursors = publish_and_collect_cursors(&first, 1..8);
    assert!(first.terminate().success());
    let end = last_stream_sequence(&nats);
    saved.restore(&mut nats, &[]);
    nats.request_json("aep.aep.log.c", "aep-cluster restored");
    let mut second = nats.start_relay();
    kept.extend(publish_until_past_stream_sequence(&nats, &second, end));
    large_events("filler", 0..60, 100_000).chunks(1).for_each(|event| second.publish(event));
    assert!(second.terminate().success());
    for cores in ["1", "2", "3"] {
        let late = start_clustered_relay(
            &nats.url(),
            &[("AEP_BUFFER_BYTES", "1536KiB"), ("AEP_MAX_BODY", "128KiB"), ("AEP_CORES", cores)],
        );
        for cursor in &cursors {
            let mut stream = CursorStream::resume(&late, r#"{"session":["a","b","c","d"]}"#, cursor);
            assert_eq!(stream.read_replay(), expected_replay(&["unknown-cursor"], &kept), "{cores} cores");
            assert_eq!(CursorStream::resume(&late, "{}", &stream.cursor).read_replay(), expected_replay(&[], &[]));
            expect_each_event_once_for_two_subscriptions(&late, cursor, kept.len());
        }
    }
}

/// Resumes two equal subscriptions of one WebSocket from the same cursor.
fn expect_each_event_once_for_two_subscriptions(relay: &Relay, cursor: &str, events: usize) {
    let mut client = Ws::connect_with_role(relay, "consumer", "twice");
    for (id, expected) in [("first", events), ("second", 0)] {
        client.subscribe(id, &format!(r#""filter":{{"session":["a","b","c","d"]}},"cursor":"{cursor}""#));
        let replay = std::iter::repeat_with(|| client.read_json()).take_while(|message| message["live"] != true);
        assert_eq!(replay.filter(|message| message["seq"].is_u64()).count(), expected, "{id}");
    }
}

#[test]
#[ignore = "needs nats-server"]
fn restarts_and_crashes_beside_a_survivor_cause_no_gap() {
    let nats = Nats::start();
    let _survivor = nats.start_ready_relay(&LONG_WITNESS_TIMEOUTS);
    let mut relay = nats.start_ready_relay(&LONG_WITNESS_TIMEOUTS);
    let mut cursors = Vec::new();
    let mut sent = Vec::new();
    for round in 0..3 {
        let mut live = CursorStream::open_at_now(&relay, "{}");
        sent.push(live.read_events(publish_one_event_per_record(&relay, round..round + 1).len()));
        cursors.push([live.cursor, CursorStream::open_at_now(&relay, "{}").cursor]);
        drop(live.http);
        if round == 0 {
            assert!(relay.terminate().success());
        } else {
            relay.kill();
        }
        relay = nats.start_ready_relay(&LONG_WITNESS_TIMEOUTS);
    }
    for (round, cursors) in (1_usize..).zip(cursors) {
        let missed = sent[round..].concat();
        for cursor in cursors {
            assert_eq!(CursorStream::resume(&relay, "{}", &cursor).read_replay(), expected_replay(&[], &missed));
        }
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_stopped_relays_last_cursor_resumes_on_a_relay_that_buffers_only_the_newest_records() {
    let nats = Nats::start();
    let mut first = start_clustered_relay(&nats.url(), &[("AEP_CORES", "1")]);
    let mut live = CursorStream::open_at_now(&first, "{}");
    for seq in 0..24 {
        first.publish(&large_events("s", seq..seq + 1, 100_000));
        live.read_events(1);
    }
    drop(live.http);
    assert!(first.terminate().success());
    let late = start_clustered_relay(
        &nats.url(),
        &[("AEP_BUFFER_BYTES", "1MiB"), ("AEP_MAX_BODY", "128KiB"), ("AEP_CORES", "1")],
    );
    assert_eq!(CursorStream::resume(&late, "{}", &live.cursor).read_replay(), expected_replay(&[], &[]));
}

/// The new relay may have read no earlier heartbeat, and must not have to wait for the next one.
#[test]
#[ignore = "needs nats-server"]
fn a_relay_includes_its_cursor_tag_in_its_response_to_a_join() {
    let nats = Nats::start();
    let _relay = nats.start_relay();
    let record = |sequence: u64| {
        let reply = nats.request_json("$JS.API.STREAM.MSG.GET.AEP_aep", &format!(r#"{{"seq":{sequence}}}"#));
        String::from_utf8(STANDARD.decode(reply["message"]["data"].as_str().unwrap()).unwrap()).unwrap()
    };
    let answer = || (1..=last_stream_sequence(&nats)).map(record).find(|record| record.contains(r#"{"announced":"#));
    wait_until("the relay answers its own join", || answer().is_some());
    assert!(answer().unwrap().contains(r#""tag":"#));
}

/// Earlier versions use the lowest entry as the base.
#[test]
#[ignore = "needs nats-server"]
fn a_cursor_without_a_tag_resumes_and_so_does_every_cursor_of_its_replay() {
    let nats = Nats::start();
    let first = nats.start_relay();
    let tagged = publish_and_collect_cursors(&first, 0..2).remove(0);
    let digits = |number: u64, count: u32| -> String {
        let alphabet = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
        (0..count).rev().map(|place| char::from(alphabet[(number >> (6 * place)) as usize % 64])).collect()
    };
    // One core is at the last record, which is a heartbeat, and the other at the start of the next record.
    let base = last_stream_sequence(&nats) << 16;
    let cursor = format!("cBD{}{}AAA{}", &tagged[3..11], digits(base, 11), digits(1 << 16, 3));
    let missed = publish_one_event_per_record(&first, 2..4);
    for cores in ["2", "3"] {
        let other = start_clustered_relay(&nats.url(), &[("AEP_CORES", cores)]);
        assert_eq!(CursorStream::resume(&other, "{}", &cursor).read_replay(), expected_replay(&[], &missed));
        let mut stream = CursorStream::resume(&other, "{}", &cursor);
        while stream.next_message().unwrap() != CursorMessage::Live {
            assert_eq!(
                CursorStream::resume(&first, "{}", &stream.cursor).read_replay().gaps,
                [""; 0],
                "{}",
                stream.cursor
            );
        }
    }
}
