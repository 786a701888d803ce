//! NATS loses records from the middle of the stream, and the relay announces the loss.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::cursors::client::{CursorMessage, CursorStream, expected_replay};
use crate::nats::{Nats, NatsProxy, session_subject, start_clustered_relay};
use crate::restarts::{SMALL_BUFFERS, publish_session_and_evict_it};
use crate::support::{Relay, Sse, Ws, wait_until};
use crate::{events, is_ready, large_events, replay_events_and_notices, resume_after_param, stop_gracefully};

/// Starts NATS with a stream that, unlike one created by a relay, allows deleting records.
pub(crate) fn start_nats_allowing_deletes() -> Nats {
    let nats = Nats::start();
    let day_ns = 86_400_000_000_000_u64;
    let config = json!({ "name": "AEP_aep", "subjects": ["aep.aep.log.>"], "max_bytes": 256 << 20, "max_age": day_ns });
    nats.request_json("$JS.API.STREAM.CREATE.AEP_aep", &config.to_string());
    nats
}

/// Publishes events of the session `s`, and returns the NATS message that holds them.
pub(crate) fn publish_record(nats: &Nats, relay: &Relay, events: &[String]) -> Value {
    relay.publish(events);
    newest_record(nats, "s")
}

pub(crate) fn newest_record(nats: &Nats, session: &str) -> Value {
    let request = json!({ "last_by_subj": session_subject(session) });
    nats.request_json("$JS.API.STREAM.MSG.GET.AEP_aep", &request.to_string())["message"].take()
}

/// Stores events of the session `s` as a concurrent writer does, which has not read the session's latest record.
pub(crate) fn write_record_without_link(nats: &Nats, events: &[String]) {
    nats.request_json(&session_subject("s"), &format!("aep-cluster 1 ff 1 1\n{}\n", events.join("\n")));
}

pub(crate) fn delete_record(nats: &Nats, message: &Value) {
    nats.request_json(
        "$JS.API.STREAM.MSG.DELETE.AEP_aep",
        &json!({ "seq": message["seq"], "no_erase": true }).to_string(),
    );
}

pub(crate) fn expected_replay_after_loss(sent: &[String], first: usize) -> Vec<String> {
    [&[format!("replay-exhausted s 0:{first}")], &sent[first..]].concat()
}

#[test]
#[ignore = "needs nats-server"]
fn record_lost_from_history_is_announced_unless_memory_has_it() {
    let nats = start_nats_allowing_deletes();
    let large = nats.start_relay();
    let small = start_clustered_relay(&nats.url(), &[("AEP_BUFFER", "1")]);
    let sent = events("s", 0..9);
    large.publish(&sent[..3]);
    let lost = publish_record(&nats, &small, &sent[3..6]);
    assert_eq!(replay_events_and_notices(&large, "all"), sent[..6]);
    large.publish(&sent[6..]);
    delete_record(&nats, &lost);
    for relay in [&small, &nats.start_relay()] {
        assert_eq!(
            replay_events_and_notices(relay, &resume_after_param(&["s"], 0)),
            [&sent[1..3], &expected_replay_after_loss(&sent, 6)].concat()
        );
        let resume = |seen| replay_events_and_notices(relay, &resume_after_param(&["s"], seen));
        // The lost record may have ended with an event without a `seq`.
        assert_eq!(resume(5), expected_replay_after_loss(&sent, 6));
        assert_eq!(resume(6), sent[7..]);
        assert!(relay.metric_sum("cluster_gaps", "") > 0);
    }
    assert_eq!(replay_events_and_notices(&large, &resume_after_param(&["s"], 0)), sent[1..]);
}

#[test]
#[ignore = "needs nats-server"]
fn loss_of_the_newest_record_of_a_session_is_announced() {
    let nats = start_nats_allowing_deletes();
    let small = start_clustered_relay(&nats.url(), &[("AEP_BUFFER", "1")]);
    let sent = events("s", 0..7);
    small.publish(&sent[..3]);
    let lost = publish_record(&nats, &small, &sent[3..6]);
    small.publish(&events("other", 0..1));
    delete_record(&nats, &lost);
    assert_eq!(
        replay_events_and_notices(&small, &resume_after_param(&["s"], 0)),
        [&sent[1..3], &expected_replay_after_loss(&sent[..6], 5)].concat()
    );
    // This relay never read the lost record, so it doubts the end of every session that has not continued.
    let late = nats.start_relay();
    assert_eq!(
        replay_events_and_notices(&late, &resume_after_param(&["s"], 0)),
        [&sent[1..3], &expected_replay_after_loss(&sent[..3], 3)].concat()
    );
    let mut consumer = Sse::subscribe(&late, &[("from", &resume_after_param(&["s"], 0))]);
    consumer.expect_events(&sent[1..3]);
    assert_eq!(consumer.next_comment(), "replay-exhausted s 0:3");
    late.publish(&sent[6..]);
    consumer.expect_events(&sent[6..]);
    assert_eq!(
        replay_events_and_notices(&late, &resume_after_param(&["s"], 0)),
        [&sent[1..3], &expected_replay_after_loss(&sent, 6)].concat()
    );
}

#[test]
#[ignore = "needs nats-server"]
fn a_relay_that_meets_a_lost_record_while_indexing_doubts_ends_and_jumps() {
    let nats = start_nats_allowing_deletes();
    let first = nats.start_relay();
    // The long session has parts of seven events.
    let sessions = [("s", events("s", 0..17)), ("long", large_events("long", 0..17, 20_000))];
    let mut lost = Vec::new();
    for (name, sent) in &sessions {
        first.publish(&sent[..14]);
        first.publish(&sent[14..15]);
        lost.push(newest_record(&nats, name));
    }
    publish_session_and_evict_it(&first);
    stop_gracefully(first);
    lost.iter().for_each(|record| delete_record(&nats, record));

    let relay = nats.start_ready_relay(&[&SMALL_BUFFERS[..], &[("AEP_CLUSTER_COLD_BYTES", "3MiB")]].concat());
    for (name, sent) in &sessions {
        let resume = |seen| replay_events_and_notices(&relay, &resume_after_param(&[name], seen));
        let notice = |seq| [format!("replay-exhausted {name} 0:{seq}")];
        assert!(resume(0) == [&sent[1..14], &notice(14)].concat(), "{name}");
        assert_eq!(resume(13), notice(14));

        relay.publish(&sent[15..]);
        assert!(resume(13) == [&notice(15), &sent[15..]].concat(), "{name}");
        assert!(resume(15) == sent[16..], "{name}");
    }
    assert_eq!(replay_events_and_notices(&relay, &resume_after_param(&["filler"], 199)), [""; 0]);
}

/// A diverged replica lacks a record although its sequence numbers are consecutive. Here that is record 2 of `ff`.
#[test]
#[ignore = "needs nats-server"]
fn record_lost_without_a_skipped_sequence_number_is_announced() {
    // The next record reveals the loss by its number, or by its link if another relay wrote it.
    for next in ["ff 3 3", "ee 1 1 9:ff:2"] {
        let nats = Nats::start();
        let relay = nats.start_relay();
        let sent = events("s", 0..4);
        let mut consumer = Ws::connect_consumer(&relay, "{}");
        let first = publish_record(&nats, &relay, &sent[..1]);
        let text = String::from_utf8(STANDARD.decode(first["data"].as_str().unwrap()).unwrap()).unwrap();
        let id = text.split(' ').collect::<Vec<_>>()[2..4].join(":");
        nats.request_json(&session_subject("s"), &format!("aep-cluster 1 ff 1 1 {}:{id}\n{}\n", first["seq"], sent[1]));
        consumer.expect_messages(&sent[..2]);
        nats.request_json(&session_subject("s"), &format!("aep-cluster 1 {next}\n{}\n", sent[3]));
        assert_eq!(consumer.read_json()["type"], "closing");
        wait_until("the relay recovers", || relay.metric_sum("cluster_gaps", "") == 1 && is_ready(&relay));
        assert_eq!(
            replay_events_and_notices(&relay, &resume_after_param(&["s"], 1)),
            expected_replay_after_loss(&sent, 3)
        );
        assert_eq!(relay.get("/questions").json()["incomplete"], true, "the record may have held a question");
    }
}

#[test]
#[ignore = "needs nats-server"]
fn positions_skipped_by_the_emitter_and_records_without_back_links_cause_no_gap_notice() {
    let nats = Nats::start();
    let relay = start_clustered_relay(&nats.url(), &[("AEP_BUFFER", "1")]);
    let sent: Vec<_> = events("s", 0..40).into_iter().step_by(10).collect();
    relay.publish(&sent[..1]);
    nats.request_json(&session_subject("s"), &format!("aep-cluster 1 ff 7 7\n{}\n", sent[1]));
    sent[2..].chunks(1).for_each(|event| relay.publish(event));
    assert_eq!(replay_events_and_notices(&relay, &resume_after_param(&["s"], 0)), sent[1..]);
    assert_eq!(relay.metric_sum("cluster_gaps", ""), 0);
}

#[test]
#[ignore = "needs nats-server"]
fn every_kind_of_replay_reports_a_record_that_a_long_session_has_lost() {
    // The session has parts of seven events, so these are at the end, at the start and in the middle of one.
    for lost in [13, 14, 16] {
        let nats = start_nats_allowing_deletes();
        let relay = start_clustered_relay(&nats.url(), &[("AEP_BUFFER", "1"), ("AEP_CLUSTER_COLD_BYTES", "3MiB")]);
        let sent = large_events("s", 0..30, 20_000);
        let cursor = CursorStream::open_at_now(&relay, "{}").cursor;
        let records: Vec<_> = sent.chunks(1).map(|event| publish_record(&nats, &relay, event)).collect();
        delete_record(&nats, &records[lost]);
        for (from, first) in [("all".to_owned(), 0), (resume_after_param(&["s"], 0), 1)] {
            let expected = [&sent[first..lost], &expected_replay_after_loss(&sent, lost + 1)].concat();
            assert!(replay_events_and_notices(&relay, &from) == expected, "{lost} {from}");
        }
        let others = [&sent[..lost], &sent[lost + 1..]].concat();
        for filter in ["{}", r#"{"session":"s"}"#] {
            let mut stream = CursorStream::resume(&relay, filter, &cursor);
            let mut events = Vec::new();
            let mut gaps = Vec::new();
            loop {
                match stream.next_message().unwrap() {
                    CursorMessage::Event(event) => events.push(event),
                    CursorMessage::Notice(name, _) if name == "gap" => gaps.push(events.len()),
                    CursorMessage::Live => break,
                    _ => {}
                }
            }
            assert!(events == others && matches!(gaps[..], [at] if at <= lost), "{lost} {filter}: {gaps:?}");
        }
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_late_or_repeated_event_does_not_hide_a_lost_record() {
    // The `seq` values before the lost record, in it, and after it.
    let cases: [[&[usize]; 3]; 11] = [
        [&[], &[1], &[2, 3, 0, 4, 5]],
        [&[0, 1, 3], &[2], &[1, 4, 5]],
        [&[0, 1, 4], &[3], &[5, 2]],
        [&[], &[1], &[0, 2, 3, 4, 5]],
        [&[0], &[2, 4], &[1, 3, 5]],
        [&[0, 1, 3], &[4], &[2, 5]],
        [&[0, 1], &[3], &[2, 4, 5]],
        [&[0, 1, 4], &[2], &[3, 5]],
        [&[0, 1, 2, 5], &[3], &[4]],
        [&[0, 1], &[2, 3], &[2, 4, 5]],
        [&[0, 1], &[2, 3, 4], &[3, 5]],
    ];
    let sent = events("s", 0..6);
    for case in cases {
        let nats = start_nats_allowing_deletes();
        let running = start_clustered_relay(&nats.url(), &[("AEP_BUFFER", "1")]);
        let [before, lost, after] = case.map(|seqs| Vec::from_iter(seqs.iter().map(|seq| sent[*seq].clone())));
        if !before.is_empty() {
            running.publish(&before);
        }
        let lost = publish_record(&nats, &running, &lost);
        running.publish(&after);
        delete_record(&nats, &lost);

        let check = |relay: &Relay| {
            for seen in 0..5 {
                let replay = replay_events_and_notices(relay, &resume_after_param(&["s"], seen as u64));
                let has_notice = replay.iter().any(|text| text.starts_with("replay-exhausted"));
                assert!(has_notice || replay == sent[seen + 1..], "{case:?} after {seen}: {replay:?}");
            }
            // Without a new highest position after it, the lost record may have held one.
            let replay = replay_events_and_notices(relay, &resume_after_param(&["s"], 5));
            assert!(replay.is_empty() || case[0].contains(&5), "{case:?}: {replay:?}");
        };
        check(&running);
        stop_gracefully(running);
        // These relays have never read the lost record.
        let started = nats.start_relay();
        check(&started);
        stop_gracefully(started);
        check(&start_clustered_relay(&nats.url(), &[("AEP_BUFFER", "1")]));
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_resume_gets_a_notice_if_only_a_repeated_event_follows_a_lost_record() {
    let nats = start_nats_allowing_deletes();
    let first = nats.start_relay();
    let sent = events("s", 0..5);
    first.publish(&sent[..4]);
    let lost = publish_record(&nats, &first, &sent[4..]);
    first.publish(&sent[1..2]);
    stop_gracefully(first);
    delete_record(&nats, &lost);

    let relay = nats.start_relay();
    let resume = |seen| replay_events_and_notices(&relay, &resume_after_param(&["s"], seen));
    // No jump shows the hole, so its notice precedes the last event. The session's end is uncertain too.
    let end = [expected_replay_after_loss(&sent[..4], 3), expected_replay_after_loss(&sent[..4], 4)].concat();
    assert_eq!(resume(0), [&sent[1..3], &end].concat());
    assert_eq!(resume(1), [&sent[2..3], &end].concat());
    assert_eq!(resume(3), end[2..]);
}

#[test]
#[ignore = "needs nats-server"]
fn memory_announces_a_jump_only_in_a_session_that_has_lost_a_record() {
    let nats = start_nats_allowing_deletes();
    let first = nats.start_relay();
    let (damaged, healthy) = (events("s", 0..6), events("healthy", 0..6));
    first.publish(&[&damaged[..2], &healthy[..2]].concat());
    let lost = publish_record(&nats, &first, &damaged[3..4]);
    first.publish(&[&damaged[2..3], &healthy[2..3]].concat());
    stop_gracefully(first);
    delete_record(&nats, &lost);

    let relay = nats.start_relay();
    let read = publish_record(&nats, &relay, &damaged[4..]);
    relay.publish(&healthy[4..]);
    // The relay has read this record, so its loss must not cost the resume an event.
    delete_record(&nats, &read);

    let resume = |session, seen| replay_events_and_notices(&relay, &resume_after_param(&[session], seen));
    assert_eq!(resume("healthy", 2), healthy[4..]);
    assert_eq!(resume("s", 3), damaged[4..]);
    assert_eq!(resume("s", 4), damaged[5..]);
    assert_eq!(resume("s", 2), expected_replay_after_loss(&damaged, 4));
    assert_eq!(relay.metric_sum("cluster_cold_reads", ""), 0);
}

#[test]
#[ignore = "needs nats-server"]
fn memory_announces_a_jump_that_precedes_the_link_to_the_lost_record() {
    let sent = events("s", 0..6);
    let mut unnumbered: Value = serde_json::from_str(&sent[5]).unwrap();
    unnumbered["type"] = json!("attention.routed");
    unnumbered.as_object_mut().unwrap().retain(|name, _| name != "seq" && name != "epoch");

    for last in [sent[5].clone(), unnumbered.to_string()] {
        let nats = start_nats_allowing_deletes();
        let first = nats.start_relay();
        first.publish(&sent[..2]);
        let lost = publish_record(&nats, &first, &sent[3..4]);
        write_record_without_link(&nats, &[sent[2].clone(), sent[4].clone()]);
        first.publish(&[&last]);
        stop_gracefully(first);
        delete_record(&nats, &lost);

        let relay = nats.start_relay();
        let resume = |seen| replay_events_and_notices(&relay, &resume_after_param(&["s"], seen));
        assert_eq!(resume(2), ["replay-exhausted s 0:4", sent[4].as_str(), last.as_str()]);
        assert_eq!(resume(4), [last]);
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_repeated_event_does_not_hide_a_lost_record_that_a_gap_has_removed_from_memory() {
    let sent = events("s", 0..5);
    let notice = |seq| format!("replay-exhausted s 0:{seq}");
    let event = |seq: usize| sent[seq].clone();
    // The `seq` values that follow the lost record of 0 to 3, and the replay after 0.
    let cases = [
        (vec![0, 4], vec![notice(4), event(4)]),
        (vec![2, 4], vec![notice(2), event(2), notice(4), event(4)]),
        (vec![0, 1], vec![event(1), notice(4)]),
        (vec![0, 1, 2, 3, 4], sent[1..].to_vec()),
    ];

    for ((after, expected), unlinked) in cases.iter().flat_map(|case| [(case, 0), (case, 1)]) {
        let events_after = Vec::from_iter(after.iter().map(|seq| event(*seq)));
        let nats = start_nats_allowing_deletes();
        let link = NatsProxy::start(nats.address());
        let (writer, reader) = (nats.start_relay(), start_clustered_relay(&link.url(), &[]));
        let lost = publish_record(&nats, &writer, &sent[..4]);
        assert_eq!(replay_events_and_notices(&reader, "all"), sent[..4]);

        link.simulate_outage(|| {
            writer.publish(&events("other", 0..1));
            let unread = newest_record(&nats, "other");
            if unlinked > 0 {
                write_record_without_link(&nats, &events_after[..unlinked]);
            }
            writer.publish(&events_after[unlinked..]);
            delete_record(&nats, &lost);
            delete_record(&nats, &unread);
        });
        wait_until("the relay recovers", || reader.metric_sum("cluster_gaps", "") == 1 && is_ready(&reader));

        let replay = replay_events_and_notices(&reader, &resume_after_param(&["s"], 0));
        assert_eq!(replay, *expected, "{after:?}, of which {unlinked} without a link");
    }
}

#[test]
#[ignore = "needs nats-server"]
fn memory_announces_a_jump_once_wherever_a_page_ends() {
    let nats = start_nats_allowing_deletes();
    let first = nats.start_relay();
    let sent = large_events("s", 0..40, 20_000);
    let lost = publish_record(&nats, &first, &sent[30..31]);
    first.publish(&sent[..30]);
    first.publish(&sent[31..]);
    stop_gracefully(first);
    delete_record(&nats, &lost);

    let relay = nats.start_relay();
    for seen in 0..30 {
        let expected = [&sent[seen + 1..30], &expected_replay_after_loss(&sent, 31)].concat();
        let replay = replay_events_and_notices(&relay, &resume_after_param(&["s"], seen as u64));
        assert!(replay == expected, "after {seen}");
    }
}

#[test]
#[ignore = "needs nats-server"]
fn each_jump_after_a_lost_record_gets_a_notice_and_costs_no_event() {
    let nats = start_nats_allowing_deletes();
    let relay = start_clustered_relay(&nats.url(), &[("AEP_BUFFER", "1")]);
    let sent = events("s", 0..12);
    relay.publish(&sent[..1]);
    let lost = publish_record(&nats, &relay, &sent[1..2]);
    relay.publish(&[&sent[2..4], &sent[6..8], &sent[10..]].concat());
    delete_record(&nats, &lost);

    let resume = |seen| replay_events_and_notices(&relay, &resume_after_param(&["s"], seen));
    assert_eq!(
        resume(1),
        [(4, 2), (8, 6), (12, 10)].map(|(end, first)| expected_replay_after_loss(&sent[..end], first)).concat()
    );
    assert_eq!(resume(5), [&sent[6..8], &expected_replay_after_loss(&sent, 10)].concat());
    assert_eq!(resume(9), sent[10..]);
}

#[test]
#[ignore = "needs nats-server"]
fn purging_one_session_leaves_another_that_skips_positions_readable() {
    let nats = Nats::start();
    let first = nats.start_relay();
    let kept = events("kept", 0..40).into_iter().step_by(10).collect::<Vec<_>>();
    first.publish(&kept);
    first.publish(&events("s", 0..3));
    stop_gracefully(first);
    nats.request_json("$JS.API.STREAM.PURGE.AEP_aep", &json!({ "filter": session_subject("s") }).to_string());
    let relay = nats.start_relay();
    assert_eq!(replay_events_and_notices(&relay, "all"), kept);
    assert_eq!(CursorStream::resume(&relay, "{}", "start").read_replay(), expected_replay(&[], &kept));
}

#[test]
#[ignore = "needs nats-server"]
fn a_lost_record_is_counted_once_and_costs_other_sessions_no_extra_read() {
    for lost in [1, 2] {
        let nats = start_nats_allowing_deletes();
        let relay = start_clustered_relay(&nats.url(), &[("AEP_BUFFER", "1")]);
        let sent = events("s", 0..3);
        let publish_others = |seq| (0..50).for_each(|name| relay.publish(&events(&name.to_string(), seq..seq + 1)));
        publish_others(0);
        let records: Vec<_> = sent.chunks(1).map(|event| publish_record(&nats, &relay, event)).collect();
        publish_others(1);
        delete_record(&nats, &records[lost]);
        let answer = replay_events_and_notices(&relay, "all");
        let expected = [&sent[..lost], &expected_replay_after_loss(&sent, lost + 1)].concat();
        assert_eq!(answer[..expected.len()], expected);
        assert_eq!(answer.len(), expected.len() + 100);
        assert_eq!(relay.metric_sum("cluster_gaps", ""), 1);
        assert!(relay.metric_sum("cluster_cold_reads", "") <= 2);
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_start_passes_records_purged_with_the_nats_tools_without_an_alert() {
    let nats = Nats::start();
    let first = nats.start_relay();
    let cursor = CursorStream::open_at_now(&first, "{}").cursor;
    let kept = events("kept", 0..100);
    for (purged, kept) in events("s", 0..100).iter().zip(&kept) {
        first.publish(&[purged]);
        first.publish(&[kept]);
    }
    stop_gracefully(first);
    nats.request_json("$JS.API.STREAM.PURGE.AEP_aep", &json!({ "filter": session_subject("s") }).to_string());

    let relay = nats.start_ready_relay(&[]);
    assert_eq!(CursorStream::resume(&relay, "{}", &cursor).read_replay(), expected_replay(&["evicted"], &kept));
    assert_eq!(replay_events_and_notices(&relay, &resume_after_param(&["kept"], 0)), kept[1..]);
    assert_eq!(relay.metric_sum("cluster_gaps", ""), 0);
    assert_eq!(relay.stderr().matches("purged or lost").count(), 1);
}
