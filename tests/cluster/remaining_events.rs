//! After NATS has lost records, a read gets every event that remains, and each notice at the place of its loss.
//!
//! A session is written as its records, such as `0,1 X2 u,3`. NATS loses those with an `X`, and `u` has no `seq`. A
//! replay is written as `1 !3 3`, where `!3` is a notice that names `seq` 3.

use serde_json::{Value, json};

use crate::cursors::client::{CursorStream, expected_replay};
use crate::erasure::LONG_TIMEOUTS;
use crate::lost_records::{delete_record, newest_record, start_nats_allowing_deletes};
use crate::nats::{Nats, session_subject};
use crate::restarts::{SMALL_BUFFERS, publish_session_and_evict_it};
use crate::support::{Message, Relay, Sse, event, event_without_seq, path_with_query, request_bytes};
use crate::{events, replay_events_and_notices, resume_after_param, stop_gracefully};

/// Starts a relay that does not answer 503 when an overloaded machine makes it lag.
fn start_relay(nats: &Nats, settings: &[(&str, &str)]) -> Relay {
    nats.start_ready_relay(&[&LONG_TIMEOUTS, settings].concat())
}

fn build_event(session: &str, id: &str, bytes: usize) -> String {
    let builder = id.parse().map_or_else(|_| event_without_seq("attention.routed", session), |seq| event(session, seq));
    builder
        .id(id)
        .source(&format!("urn:test:{session}"))
        .data(&json!({ "text": "x".repeat(bytes) }).to_string())
        .build()
}

/// Publishes a session's records with `bytes` of data in each event, and deletes the marked ones.
fn publish_with_losses(nats: &Nats, relay: &Relay, session: &str, records: &str, bytes: usize) {
    let mut lost = Vec::new();
    for record in records.split(' ') {
        let ids = record.trim_start_matches('X').split(',');
        relay.publish(&Vec::from_iter(ids.map(|id| build_event(session, id, bytes))));
        if record.starts_with('X') {
            lost.push(newest_record(nats, session));
        }
    }

    // Deleting the stream's newest record would look like a restore.
    relay.publish(&events(&format!("after-{session}"), 0..1));
    lost.iter().for_each(|record| delete_record(nats, record));
}

fn abbreviate(text: &str) -> String {
    match serde_json::from_str::<Value>(text) {
        Ok(event) => event["id"].as_str().unwrap().to_owned(),
        Err(_) => text.rsplit_once(" 0:").map_or_else(|| text.to_owned(), |(_, seq)| format!("!{seq}")),
    }
}

fn resume(relay: &Relay, session: &str, seen: u64) -> String {
    let replay = replay_events_and_notices(relay, &resume_after_param(&[session], seen));
    Vec::from_iter(replay.iter().map(|text| abbreviate(text))).join(" ")
}

/// Checks cases that consist of records, the `seq` to resume from, and the expected replay.
fn check_resumes(settings: &[(&str, &str)], restarts: bool, cases: &[(&str, u64, &str)]) {
    let nats = start_nats_allowing_deletes();
    let mut relay = start_relay(&nats, settings);
    // A page holds all of the small events, but only one large event.
    let sessions = Vec::from_iter(cases.iter().flat_map(|case| [(case, 0), (case, 40_000)]).enumerate());
    for (number, ((records, ..), bytes)) in &sessions {
        publish_with_losses(&nats, &relay, &format!("s{number}"), records, *bytes);
    }
    if restarts {
        stop_gracefully(relay);
        relay = start_relay(&nats, settings);
    }

    for (number, ((records, seen, expected), bytes)) in sessions {
        // For all that a new relay knows, the records that later sessions have lost were this session's last.
        let highest = expected.split(' ').filter_map(|item| item.parse::<u64>().ok()).max().unwrap();
        let end = if restarts { format!(" !{}", highest + 1) } else { String::new() };

        let replay = resume(&relay, &format!("s{number}"), *seen);
        assert_eq!(replay.strip_suffix(&end).unwrap_or(&replay), *expected, "{records} after {seen}, {bytes} bytes");

        // A consumer that is disconnected before its first notice must still get one.
        for reached in expected.split(' ').map_while(|item| item.parse().ok()) {
            let rest = resume(&relay, &format!("s{number}"), reached);
            assert!(rest.contains('!'), "{records} after {seen} and then {reached}: {rest}");
        }
    }
}

#[test]
#[ignore = "needs nats-server"]
fn purging_one_session_hides_no_event_before_a_new_epoch_of_another() {
    let nats = Nats::start();
    let first = start_relay(&nats, &[]);
    let old_epoch = events("kept", 0..100);
    let new_epoch = [0, 1].map(|seq| event("kept", seq).json_field("epoch", "1").build());
    first.publish(&old_epoch);
    first.publish(&new_epoch);
    first.publish(&events("purged", 0..3));
    stop_gracefully(first);
    nats.request_json("$JS.API.STREAM.PURGE.AEP_aep", &json!({ "filter": session_subject("purged") }).to_string());

    let replay = replay_events_and_notices(&start_relay(&nats, &[]), &resume_after_param(&["kept"], 0));
    let notice = |seq| [format!("replay-exhausted kept 1:{seq}")];
    assert_eq!(replay, [&old_epoch[1..], &notice(0), &new_epoch[..], &notice(2)].concat());
}

#[test]
#[ignore = "needs nats-server"]
fn each_loss_gets_one_notice_at_its_place() {
    let cases = [
        ("0,1 X2 3 X4 5 X6 7", 0, "1 !3 3 !5 5 !7 7"),
        ("0,1 X2 3 X4 5 X6 7", 4, "!5 5 !7 7"),
        ("0,1 X2 X3 X4 5", 2, "!5 5"),
        ("0,1 X2,3 u 4", 2, "!4 u 4"),
        ("0,1 Xu 2 X3 4", 0, "!1 1 2 !4 4"),
    ];
    check_resumes(&[("AEP_BUFFER", "1")], false, &cases);
    check_resumes(&[], true, &cases);
}

#[test]
#[ignore = "needs nats-server"]
fn a_loss_that_leaves_no_jump_gets_a_notice() {
    let cases = [("0 X9 2,1,3", 0, "!1 1 2 3"), ("0,2 X9 1", 0, "1 !2 2"), ("0,2,1 X3", 0, "!1 1 2")];
    check_resumes(&[], true, &cases);
}

#[test]
#[ignore = "needs nats-server"]
fn a_lost_event_without_a_seq_gets_a_notice_unless_the_resume_is_from_after_it() {
    let cases = [
        ("0,1 Xu 2,3", 1, "!2 2 3"),
        ("0,1 Xu 2,3", 2, "3"),
        ("0,1 Xu v,2,3", 1, "v !2 2 3"),
        ("0,1 X2,u 3,4", 2, "!3 3 4"),
        ("0,1 X2,u 3,4", 3, "4"),
        ("X0,u 1,2", 0, "!1 1 2"),
        ("X0,u 1,2", 1, "2"),
        ("X0,u 1", 0, "!1 1"),
        ("0,1 Xu v", 1, "v !2"),
        ("0,1 u 2,3", 1, "u 2 3"),
    ];
    for (records, seen, expected) in cases {
        let nats = start_nats_allowing_deletes();
        let running = start_relay(&nats, &[("AEP_BUFFER", "1")]);
        publish_with_losses(&nats, &running, "s", records, 0);

        // The second relay has never read the lost record.
        for (name, relay) in [("running", &running), ("new", &start_relay(&nats, &[]))] {
            assert_eq!(resume(relay, "s", seen), expected, "{records} after {seen} on the {name} relay");
        }
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_resume_from_the_highest_position_gets_a_notice_if_memory_has_only_older_events() {
    let nats = start_nats_allowing_deletes();
    let first = start_relay(&nats, &[]);
    publish_with_losses(&nats, &first, "s", "1,3 0 4,5 X8 6 1,u", 0);
    publish_with_losses(&nats, &first, "other", "X0", 0);
    publish_with_losses(&nats, &first, "s", "3", 0);
    stop_gracefully(first);

    assert_eq!(resume(&start_relay(&nats, &[]), "s", 6), "u !7");
}

/// Resumes `filler` and then `s`, and calls `meanwhile` while the unread `filler` holds the replay back. Returns the
/// replay of `s`.
fn resume_during(relay: &Relay, seen: u64, meanwhile: impl FnOnce()) -> String {
    let from = resume_after_param(&["filler", "s"], seen);
    let mut stream = Sse::open_with_small_buffer(relay, &[("from", &from), ("live", "0")]);
    stream.next_event();
    meanwhile();

    let texts = stream.remaining_messages().into_iter().filter_map(|message| match message {
        Message::Event { data, .. } => data.contains("urn:test:s").then_some(data),
        Message::Comment(text) => text.starts_with("replay-exhausted s ").then_some(text),
    });
    Vec::from_iter(texts.map(|text| abbreviate(&text))).join(" ")
}

#[test]
#[ignore = "needs nats-server"]
fn an_event_during_a_resume_does_not_hide_the_lost_end_of_a_loaded_session() {
    let nats = start_nats_allowing_deletes();
    let relay = start_relay(&nats, &[("AEP_MAX_SESSIONS", "1"), ("AEP_MAX_FROM", "2"), ("AEP_CORES", "1")]);
    publish_session_and_evict_it(&relay);
    publish_with_losses(&nats, &relay, "s", "0,1,2 X3,4", 0);

    let replay = resume_during(&relay, 2, || {
        // This loads the session before its next event.
        assert_eq!(resume(&relay, "s", 2), "!5");
        publish_with_losses(&nats, &relay, "s", "5", 0);
        relay.publish(&events("other", 0..1));
    });
    assert_eq!(replay, "!5");
}

#[test]
#[ignore = "needs nats-server"]
fn an_event_during_a_resume_does_not_hide_the_uncertain_end_of_a_long_session() {
    let nats = start_nats_allowing_deletes();
    let first = start_relay(&nats, &[]);
    // The session has two full parts of seven events.
    publish_with_losses(&nats, &first, "s", "0,1,2,3,4,5,6,7,8,9,10,11,12,13 X14", 20_000);
    publish_session_and_evict_it(&first);
    stop_gracefully(first);

    let relay = start_relay(&nats, &[&SMALL_BUFFERS[..], &[("AEP_CLUSTER_COLD_BYTES", "3MiB")]].concat());
    assert_eq!(resume_during(&relay, 12, || relay.publish(&[build_event("s", "15", 0)])), "13 !14");
}

#[test]
#[ignore = "needs nats-server"]
fn an_event_during_a_resume_from_memory_gets_a_notice_for_its_suspect_jump() {
    let nats = start_nats_allowing_deletes();
    let first = start_relay(&nats, &[]);
    publish_session_and_evict_it(&first);
    publish_with_losses(&nats, &first, "s", "0,1 X3 2", 0);
    stop_gracefully(first);

    let relay = start_relay(&nats, &[("AEP_CORES", "1")]);
    assert_eq!(resume_during(&relay, 2, || relay.publish(&[build_event("s", "4", 0)])), "!3");
}

#[test]
#[ignore = "needs nats-server"]
fn memory_announces_every_jump_of_a_page() {
    let nats = start_nats_allowing_deletes();
    let first = start_relay(&nats, &[]);
    publish_with_losses(&nats, &first, "s", "X2,4 0,1,3,5", 0);
    stop_gracefully(first);

    assert_eq!(resume(&start_relay(&nats, &[]), "s", 0), "1 !3 3 !5 5");
}

#[test]
#[ignore = "needs nats-server"]
fn a_resume_merges_the_events_of_nats_with_those_that_only_memory_has() {
    let cases = [
        ("0,1 X2 X3 X4 5 X6 7", 0, "1 !4 4 5 6 7"),
        ("0,1 X2 3,4,5 Xu 6,7", 0, "1 !3 3 4 5 u 6 7"),
        ("0,1 X2 3,4,5 X6 7,6", 0, "1 !3 3 4 5 6 7"),
    ];
    check_resumes(&[("AEP_BUFFER", "4")], false, &cases);
}

#[test]
#[ignore = "needs nats-server"]
fn history_has_the_events_on_both_sides_of_a_loss() {
    let nats = start_nats_allowing_deletes();
    let relay = start_relay(&nats, &[("AEP_BUFFER", "4")]);
    publish_with_losses(&nats, &relay, "s", "0,1 X2 X3 X4 5 X6 7", 40_000);

    let page = relay.get("/history?session=s").json();
    let seqs = Vec::from_iter(page["events"].as_array().unwrap().iter().map(|event| event["seq"].as_u64().unwrap()));
    assert_eq!(seqs, [0, 1, 4, 5, 6, 7]);
    assert_eq!((&page["damaged"], &page["evicted"]), (&json!(true), &json!(true)));
}

#[test]
#[ignore = "needs nats-server"]
fn a_repeated_event_replaces_its_lost_original() {
    let nats = start_nats_allowing_deletes();
    let relay = start_relay(&nats, &[("AEP_BUFFER", "1")]);
    let cursor = CursorStream::open_at_now(&relay, "{}").cursor;
    publish_with_losses(&nats, &relay, "s", "0 X1,2 0,2,3", 0);

    let remaining = ["0", "2", "3"].map(|id| build_event("s", id, 0));
    let replay = CursorStream::resume(&relay, r#"{"session":"s"}"#, &cursor).read_replay();
    assert_eq!(replay, expected_replay(&["evicted"], &remaining));
    assert_eq!(resume(&relay, "s", 0), "!2 2 3");
}

#[test]
#[ignore = "needs nats-server"]
fn a_token_that_may_not_know_of_the_session_gets_its_notice_before_the_events() {
    const TOKEN: &str = "scoped-token-0123456789abcdef0123456789";
    let nats = start_nats_allowing_deletes();
    let (config, file) = (nats.site.directory.join("relay.toml"), nats.site.directory.join("team.token"));
    let grants = json!({ "read": [{ "filter": { "type": "run.started" } }] });
    std::fs::write(&file, TOKEN).unwrap();
    std::fs::write(&config, format!("[[auth.token]]\nname = 'team'\nfile = {file:?}\ngrants = '{grants}'\n")).unwrap();
    let relay = start_relay(&nats, &[("AEP_BUFFER", "1"), ("AEP_CONFIG", config.to_str().unwrap())]);
    publish_with_losses(&nats, &relay, "s", "0,1,3 Xu 2", 0);

    let target = path_with_query("/stream", &[("from", &resume_after_param(&["s"], 0)), ("live", "0")]);
    let request = request_bytes("GET", &target, &[("Authorization", &format!("Bearer {TOKEN}"))], b"");
    let messages = Sse::open_with_request(&relay, &request).0.remaining_messages();
    let texts = messages.iter().map(|(Message::Event { data: text, .. } | Message::Comment(text))| abbreviate(text));
    assert_eq!(Vec::from_iter(texts.filter(|text| text != "ping")).join(" "), "!1 1 2 !3 3 replay-complete");
}
