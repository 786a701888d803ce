//! Cursors and `/history` across the relays of a cluster, and sessions that NATS has discarded.

#[allow(dead_code, unreachable_pub, reason = "this suite uses a part of it")]
#[path = "../relay/cursor/client.rs"]
pub mod client;
#[path = "../relay/cursor/commands.rs"]
mod commands;

use std::ops::Range;

use serde_json::{Value, json};

use crate::nats::{Nats, start_clustered_relay};
use crate::support::Relay;
use crate::{events, replay_events_and_notices, resume_after_param};
use client::{CursorStream, expected_replay};

const SESSIONS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

fn events_for_all_sessions(seqs: Range<u64>) -> Vec<String> {
    SESSIONS.iter().flat_map(|session| events(session, seqs.clone())).collect()
}

/// Makes NATS discard every record, as its age and size limits do in time.
fn discard_all_records(nats: &Nats) {
    let info = nats.request_json("$JS.API.STREAM.INFO.AEP_aep", "");
    let mut config = info["config"].clone();
    for messages in [1, -1] {
        config["max_msgs"] = messages.into();
        assert_eq!(nats.request_json("$JS.API.STREAM.UPDATE.AEP_aep", &config.to_string())["error"], Value::Null);
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_cursor_resumes_exactly_on_relays_with_other_core_counts() {
    let nats = Nats::start();
    let start = |cores| start_clustered_relay(&nats.url(), &[("AEP_CORES", cores), ("AEP_BUFFER", "3")]);
    let first = start("2");
    let second = start("3");
    let mut stream = CursorStream::open_at_now(&first, "{}");
    // The consumer has seen the events that get evicted.
    second.publish(&events_for_all_sessions(0..5));
    stream.read_events(30);
    let missed = [events_for_all_sessions(5..7), events("new", 0..2)].concat();
    first.publish(&missed);
    for relay in [&second, &first, &start("1")] {
        assert_eq!(CursorStream::resume(relay, "{}", &stream.cursor).read_replay(), expected_replay(&[], &missed));
    }
    // These events evict a missed one from memory.
    let later = events("a", 7..9);
    first.publish(&later);
    assert_eq!(
        CursorStream::resume(&second, "{}", &stream.cursor).read_replay(),
        expected_replay(&[], &[missed, later].concat())
    );
}

#[test]
#[ignore = "needs nats-server"]
fn the_cursor_of_one_session_is_short_and_resumes_exactly_with_any_filter_on_any_relay() {
    let nats = Nats::start();
    let relays = ["16", "3", "1"].map(|cores| start_clustered_relay(&nats.url(), &[("AEP_CORES", cores)]));
    let filter = r#"{"session":"mine"}"#;
    let mut stream = CursorStream::open_at_now(&relays[0], filter);
    relays[1].publish(&events_for_all_sessions(0..2));
    relays[1].publish(&events("mine", 0..2));
    stream.read_events(2);
    assert!(stream.cursor.len() <= 25, "{}", stream.cursor);
    let mine = events("mine", 2..4);
    let all = [events_for_all_sessions(2..4), mine.clone()].concat();
    relays[0].publish(&all);
    for relay in &relays {
        assert_eq!(CursorStream::resume(relay, filter, &stream.cursor).read_replay(), expected_replay(&[], &mine));
        assert_eq!(CursorStream::resume(relay, "{}", &stream.cursor).read_replay(), expected_replay(&[], &all));
    }
}

#[test]
#[ignore = "needs nats-server"]
fn stalled_consumers_catch_up_with_the_events_and_commands_of_another_relay() {
    let nats = Nats::start();
    let start = |cores| start_clustered_relay(&nats.url(), &[("AEP_CORES", cores), ("AEP_MAX_BODY", "256KiB")]);
    commands::check_command_during_catch_up(&start("3"), &start("2"));
}

#[test]
#[ignore = "needs nats-server"]
fn a_cursor_from_another_stream_gets_a_gap_notice() {
    let one = Nats::start();
    let other = Nats::start();
    let cursor = CursorStream::open_at_now(&one.start_relay(), "{}").cursor;
    let relay = other.start_relay();
    let sent = events_for_all_sessions(0..2);
    sent.chunks(1).for_each(|event| relay.publish(event));
    assert_eq!(CursorStream::resume(&relay, "{}", &cursor).read_replay(), expected_replay(&["unknown-cursor"], &sent));
}

#[test]
#[ignore = "needs nats-server"]
fn a_session_that_nats_discarded_causes_a_gap_notice_after_a_restart() {
    let nats = Nats::start();
    let mut first = nats.start_relay();
    let cursor = CursorStream::open_at_now(&first, "{}").cursor;
    first.publish(&events("s", 1..6));
    assert!(first.terminate().success());
    discard_all_records(&nats);
    let relay = nats.start_relay();
    assert_eq!(replay_events_and_notices(&relay, &resume_after_param(&["s"], 2)), ["replay-exhausted s 0:3"]);
    assert_eq!(
        replay_events_and_notices(&relay, r#"[{"session":"s","seq":-1}]"#),
        [""; 0],
        "this consumer had seen nothing"
    );
    let mut stream = CursorStream::resume(&relay, "{}", &cursor);
    assert_eq!(stream.read_replay(), expected_replay(&["evicted"], &[]));
    assert_eq!(CursorStream::resume(&relay, "{}", &stream.cursor).read_replay(), expected_replay(&[], &[]));
}

/// Returns the pages of a query, asking the relays in turn as a balancer would.
pub(crate) fn fetch_pages(relays: &[Relay], query: &str) -> Vec<Value> {
    let mut pages: Vec<Value> = Vec::new();
    while let Some(before) = pages.last().map_or(Some(""), |page| page["next"].as_str()) {
        pages.push(relays[pages.len() % relays.len()].get(&format!("/history?{query}&before={before}")).json());
    }
    pages
}

fn member_values_by_page(pages: &[Value], list: &str, member: &str) -> Value {
    let of_page =
        |page: &Value| page[list].as_array().unwrap().iter().map(|item| item[member].clone()).collect::<Value>();
    pages.iter().map(of_page).collect()
}

#[test]
#[ignore = "needs nats-server"]
fn history_pages_continue_on_other_relays_and_into_nats() {
    let nats = Nats::start();
    let relays =
        ["2", "3"].map(|cores| start_clustered_relay(&nats.url(), &[("AEP_CORES", cores), ("AEP_BUFFER", "4")]));
    SESSIONS.iter().for_each(|session| relays[1].publish(&events(session, 0..8)));
    assert_eq!(
        member_values_by_page(&fetch_pages(&relays, "limit=4"), "sessions", "session"),
        json!([["f", "e", "d", "c"], ["b", "a"]])
    );
    let pages = fetch_pages(&relays, "session=a&limit=3");
    assert_eq!(member_values_by_page(&pages, "events", "seq"), json!([[5, 6, 7], [2, 3, 4], [0, 1]]));
    assert!(pages.iter().all(|page| page["evicted"] == false), "NATS has the whole session");
    let later = events("a", 8..9);
    relays[0].publish(&later);
    let mut stream = CursorStream::resume(&relays[1], "{}", pages[0]["cursor"].as_str().unwrap());
    assert_eq!(stream.read_replay(), expected_replay(&[], &later));
}

#[test]
#[ignore = "needs nats-server"]
fn history_has_the_last_position_of_a_session_that_only_nats_holds() {
    let nats = Nats::start();
    let first = nats.start_relay();
    first.publish(&events("old", 0..5));
    for batch in 0..12 {
        first.publish(&crate::large_events("filler", batch * 4..batch * 4 + 4, 100_000));
    }
    // This relay refills only the end of the stream.
    let late = start_clustered_relay(
        &nats.url(),
        &[("AEP_BUFFER_BYTES", "1MiB"), ("AEP_MAX_BODY", "128KiB"), ("AEP_CORES", "1")],
    );
    assert_eq!(late.get("/history?session=old&limit=0").json()["last"], json!({"epoch": 0, "seq": 4}));
    assert!(late.metric_sum("events_in", "") < 48, "the refill should not reach the old session");
    assert_eq!(member_values_by_page(&fetch_pages(&[late], "session=old"), "events", "seq"), json!([[0, 1, 2, 3, 4]]));
}
