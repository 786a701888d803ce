//! Ordering, durability and resuming on any relay.

#[allow(dead_code, unreachable_pub, reason = "this suite uses a part of it")]
#[path = "../relay/compression/gzip.rs"]
mod gzip;

use std::thread;

use crate::nats::{Nats, NatsProxy, TOKEN, start_clustered_relay};
use crate::support::{Http, Message, Sse, Ws, agent_event, event, wait_until};
use crate::{events, large_events, replay_events_and_notices, resume_after_param, stop_gracefully};

#[test]
#[ignore = "needs nats-server"]
fn consumers_on_all_relays_see_one_order_of_concurrent_publishers() {
    let nats = Nats::start();
    let relays = [nats.start_relay(), nats.start_relay(), start_clustered_relay(&nats.url(), &[("AEP_CORES", "1")])];
    let mut consumers = relays.each_ref().map(|relay| Sse::subscribe(relay, &[]));
    let sent = [0, 100, 200].map(|first| events("a name. with * and >", first..first + 100));
    thread::scope(|scope| {
        scope.spawn(|| sent[0].chunks(1).for_each(|chunk| relays[0].publish(chunk)));
        scope.spawn(|| sent[1].chunks(3).for_each(|chunk| relays[1].publish(chunk)));
        let mut emitter = Ws::connect_with_role(&relays[2], "emitter", "e");
        sent[2].iter().for_each(|event| emitter.send_text(event));
        emitter.sync_with_ping();
    });
    let seen = consumers.each_mut().map(|consumer| (0..300).map(|_| consumer.next_event()).collect::<Vec<_>>());
    assert!(seen[0] == seen[1] && seen[1] == seen[2]);
    for sent in &sent {
        assert!(seen[0].iter().filter(|event| sent.contains(event)).eq(sent));
    }
    let presence = [agent_event("agent.presence").build()];
    relays[0].publish(&presence);
    consumers.iter_mut().for_each(|consumer| consumer.expect_events(&presence));
}

#[test]
#[ignore = "needs nats-server"]
fn accepted_event_is_in_the_next_replay_on_a_delayed_relay() {
    let nats = Nats::start();
    let link = NatsProxy::start(nats.address());
    let near = nats.start_relay();
    let far = start_clustered_relay(&link.url(), &[]);
    link.set_delay_ms(20);
    let sent = events("s", 0..25);
    for count in 1..=sent.len() {
        near.publish(&sent[count - 1..count]);
        assert_eq!(replay_events_and_notices(&far, "all"), sent[..count]);
    }
}

#[test]
#[ignore = "needs nats-server"]
fn history_survives_kill_of_the_relay_and_of_nats() {
    let mut nats = Nats::start();
    let mut first = nats.start_relay();
    // The large events span several pulls from the stream.
    let sent = [events("s", 0..50), large_events("s", 50..58, 1_000_000)].concat();
    first.publish(&sent);
    first.kill();
    nats.kill();
    nats.restart();
    let second = nats.start_relay();
    assert!(replay_events_and_notices(&second, "all") == sent);
    assert!(!second.stderr().contains("will be retried"), "{}", second.stderr());
}

#[test]
#[ignore = "needs nats-server"]
fn strictly_validating_relay_delivers_events_that_a_lenient_relay_accepted() {
    let nats = Nats::start();
    let strict = start_clustered_relay(&nats.url(), &[("AEP_VALIDATE", "strict")]);
    let sent = [event("s", 0).string_field("time", "yesterday").build()];
    assert_eq!(strict.post_event(&sent[0]).status, 400);
    nats.start_relay().publish(&sent);
    assert_eq!(replay_events_and_notices(&strict, "all"), sent);
}

#[test]
#[ignore = "needs nats-server"]
fn evicted_sessions_are_resumed_from_the_stream() {
    let nats = Nats::start();
    let home = nats.start_relay();
    let small =
        start_clustered_relay(&nats.url(), &[("AEP_MAX_SESSIONS", "5"), ("AEP_MAX_FROM", "50"), ("AEP_CORES", "1")]);
    let sent: Vec<_> = (0..30).map(|index| events(&format!("s{index:02}"), 0..6)).collect();
    home.publish(&sent.concat());
    // Redelivered events appear once.
    home.publish(&sent[0]);
    wait_until("sessions are evicted", || {
        small.metric_sum("events_in", "") == 186 && small.healthz_counter("sessions") == 5
    });
    // The last two sessions do not exist.
    let names: Vec<_> = (0..32).map(|index| format!("s{index:02}")).collect();
    let from = resume_after_param(&names.iter().map(String::as_str).collect::<Vec<_>>(), 2);
    let mut expected: Vec<_> = sent.iter().flat_map(|events| events[3..].to_vec()).collect();
    expected.extend(names[30..].iter().map(|name| format!("replay-exhausted {name} 0:3")));
    assert_eq!(replay_events_and_notices(&small, &from), expected);
    assert_eq!(small.healthz_counter("sessions"), 5);
}

#[test]
#[ignore = "needs nats-server"]
fn a_live_replay_of_everything_has_800_sessions_by_default() {
    let nats = Nats::start();
    let relay = nats.start_ready_relay(&[]);
    let mut sent = Vec::from_iter((0..800).flat_map(|number| events(&format!("s{number}"), 0..1)));
    sent.chunks(100).for_each(|batch| relay.publish(batch));

    let mut stream = Sse::subscribe(&relay, &[("from", "all")]);

    let mut received = Vec::from_iter(sent.iter().map(|_| stream.next_event()));
    received.sort();
    sent.sort();
    assert!(received == sent);
}

#[test]
#[ignore = "needs nats-server"]
fn late_relay_resumes_history_older_than_its_buffers_despite_a_redelivered_event() {
    let nats = Nats::start();
    let home = nats.start_relay();
    let sent = events("s", 0..11);
    home.publish(&sent[..10]);
    home.publish(&large_events("filler", 0..160, 50_000));
    home.publish(&[&sent[0], &sent[10]]);
    let late = start_clustered_relay(
        &nats.url(),
        &[("AEP_MAX_BODY", "64KiB"), ("AEP_BUFFER_BYTES", "4MiB"), ("AEP_CORES", "1")],
    );
    assert_eq!(replay_events_and_notices(&late, &resume_after_param(&["s"], 2)), sent[3..]);
    assert!(late.metric_sum("events_in", "") < 160, "the refill was partial");
}

#[test]
#[ignore = "needs nats-server"]
fn history_is_resumed_from_nats_after_a_startup_that_buffered_no_events() {
    let nats = Nats::start();
    let sent = events("s", 0..5);
    let filler = "x".repeat(500_000);
    let first = nats.start_relay();
    first.publish(&sent);
    stop_gracefully(first);
    (0..20).for_each(|_| drop(nats.request_json("aep.aep.log.x", &filler)));
    let late = start_clustered_relay(
        &nats.url(),
        &[("AEP_MAX_BODY", "64KiB"), ("AEP_BUFFER_BYTES", "4MiB"), ("AEP_CORES", "1")],
    );
    assert_eq!(replay_events_and_notices(&late, &resume_after_param(&["s"], 0)), sent[1..]);
    assert_eq!(late.metric_sum("events_in", ""), 0);
}

#[test]
#[ignore = "needs nats-server"]
fn resume_passes_from_the_stream_to_live_events_without_gap_or_repeat() {
    let nats = Nats::start();
    let home = nats.start_relay();
    let small = start_clustered_relay(&nats.url(), &[("AEP_BUFFER", "50")]);
    let sent = large_events("s", 0..340, 4000);
    home.publish(&sent[..300]);
    thread::scope(|scope| {
        scope.spawn(|| sent[300..].chunks(1).for_each(|chunk| home.publish(chunk)));
        let consumers = [(); 4].map(|()| Sse::subscribe(&small, &[("from", &resume_after_param(&["s"], 9))]));
        for mut consumer in consumers {
            consumer.expect_events(&sent[10..]);
        }
    });
    assert!(replay_events_and_notices(&small, &resume_after_param(&["s"], 0)) == sent[1..]);
    let reads = small.metric_sum("cluster_cold_reads", "");
    assert!(replay_events_and_notices(&small, &resume_after_param(&["s"], 5)) == sent[6..]);
    assert_eq!(small.metric_sum("cluster_cold_reads", ""), reads, "consumers share a read");
}

#[test]
#[ignore = "needs nats-server"]
fn events_that_nats_discards_cause_a_gap_notice_even_if_they_were_in_memory() {
    let nats = Nats::start();
    let [small, medium, large] =
        ["2", "15", "100"].map(|count| start_clustered_relay(&nats.url(), &[("AEP_BUFFER", count)]));
    let sent = events("s", 0..20);
    let from = resume_after_param(&["s"], 1);
    large.publish(&sent[..10]);
    let last = nats.request_json("$JS.API.STREAM.INFO.AEP_aep", "")["state"]["last_seq"].as_u64().unwrap();
    large.publish(&sent[10..]);
    wait_until("all have read it", || [&small, &medium].iter().all(|relay| relay.metric_sum("events_in", "") == 20));
    nats.request_json("$JS.API.STREAM.PURGE.AEP_aep", &format!(r#"{{"seq":{}}}"#, last + 1));
    let with_notice = |first: usize| [&[format!("replay-exhausted s 0:{first}")], &sent[first..]].concat();
    for relay in [small, medium, large] {
        wait_until("the events have left memory", || replay_events_and_notices(&relay, &from) != sent[2..]);
        assert_eq!(replay_events_and_notices(&relay, &from), with_notice(10));
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_session_larger_than_the_nats_read_cache_is_replayed_in_parts() {
    let nats = Nats::start();
    let small = [("AEP_CLUSTER_COLD_BYTES", "3MiB"), ("AEP_BUFFER_BYTES", "1MiB"), ("AEP_MAX_BODY", "128KiB")];
    let start =
        || start_clustered_relay(&nats.url(), &[&small[..], &[("AEP_BUFFER", "2"), ("AEP_CORES", "1")]].concat());
    let first = start();
    let sent = large_events("s", 0..100, 20_000);
    // Some events are late, and some are sent again.
    let mut published = sent.clone();
    published.chunks_mut(9).for_each(|chunk| chunk.rotate_left(1));
    published.splice(60..60, sent[35..55].iter().cloned());
    published.chunks(4).for_each(|chunk| first.publish(chunk));
    for relay in [first, start()] {
        assert!(replay_events_and_notices(&relay, "all") == sent);
        for seq in [0, 41, 90] {
            assert!(
                replay_events_and_notices(&relay, &resume_after_param(&["s"], seq)) == sent[seq as usize + 1..],
                "after {seq}"
            );
        }
        assert_eq!(relay.get("/history").json()["sessions"][0]["events"], 100);
        let pages = crate::cursors::fetch_pages(&[relay], "session=s&limit=7");
        let paged = pages.iter().rev().flat_map(|page| page["events"].as_array().unwrap());
        assert!(paged.map(|event| event["seq"].as_u64().unwrap()).eq(0..100));
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_resume_near_the_end_of_a_long_session_loads_only_that_part() {
    let nats = Nats::start();
    let relay = start_clustered_relay(&nats.url(), &[("AEP_BUFFER", "2"), ("AEP_CLUSTER_COLD_BYTES", "3MiB")]);
    let sent = large_events("s", 0..98, 20_000);
    relay.publish(&sent);
    assert!(replay_events_and_notices(&relay, &resume_after_param(&["s"], 93)) == sent[94..]);
    assert_eq!(relay.metric_sum("cluster_cold_reads", ""), 1);
}

#[test]
#[ignore = "needs nats-server"]
fn events_too_far_out_of_order_to_sort_in_the_nats_read_cache_are_announced_as_a_gap() {
    let nats = Nats::start();
    let relay = start_clustered_relay(&nats.url(), &[("AEP_BUFFER", "2"), ("AEP_CLUSTER_COLD_BYTES", "3MiB")]);
    let sent = large_events("s", 0..100, 20_000);
    relay.publish(&[&sent[..1], &sent[2..], &sent[1..2]].concat());
    for from in ["all", &resume_after_param(&["s"], 0), &resume_after_param(&["s"], 5)] {
        let seen = replay_events_and_notices(&relay, from);
        let first: usize = seen[0].strip_prefix("replay-exhausted s 0:").unwrap().parse().unwrap();
        assert!((48..80).contains(&first) && seen[1..] == sent[first..], "{first}");
    }
}

#[test]
#[ignore = "needs nats-server"]
fn replay_overtaken_by_eviction_continues_from_the_stream() {
    let nats = Nats::start();
    let relay = start_clustered_relay(&nats.url(), &[("AEP_BUFFER", "40"), ("AEP_CORES", "1")]);
    // The first part exceeds the socket buffers, so the replay stalls in it.
    let busy = [large_events("busy", 0..40, 200_000), large_events("busy", 40..201, 4000)].concat();
    let quiet = events("quiet", 0..3);
    let new = events("new", 0..100);
    relay.publish(&busy[..40]);
    let mut consumer = Sse::open_with_small_buffer(&relay, &[("from", &resume_after_param(&["busy"], 0))]);
    consumer.expect_events(&busy[1..2]);
    let later = [&busy[40..200], &new, &quiet].concat();
    later.chunks(30).for_each(|chunk| relay.publish(chunk));
    consumer.expect_events(&busy[2..40]);
    consumer.expect_events(&later);
    relay.publish(&busy[200..]);
    consumer.expect_events(&busy[200..]);
    assert!(relay.metric_sum("cluster_cold_reads", "") > 0);
    assert_eq!(relay.metric_sum("replay_exhausted", ""), 0);
}

#[test]
#[ignore = "needs nats-server"]
fn overtaken_replay_announces_a_gap_if_the_stream_lacks_the_events_too() {
    let nats = Nats::start();
    let relay = start_clustered_relay(&nats.url(), &[("AEP_BUFFER", "40"), ("AEP_CORES", "1")]);
    let old = large_events("old", 0..40, 200_000);
    let new = events("new", 0..100);
    relay.publish(&old);
    let mut consumer = Sse::open_with_small_buffer(&relay, &[("from", &resume_after_param(&["old"], 0))]);
    consumer.expect_events(&old[1..2]);
    relay.publish(&new[..60]);
    let last = nats.request_json("$JS.API.STREAM.INFO.AEP_aep", "")["state"]["last_seq"].as_u64().unwrap();
    relay.publish(&new[60..]);
    nats.request_json("$JS.API.STREAM.PURGE.AEP_aep", &format!(r#"{{"seq":{}}}"#, last + 1));
    wait_until("the old session has left memory", || relay.metric_sum("sessions", "") == 1);
    // The socket buffers still hold some of its events.
    let mut expected = old[2..].iter();
    let notice = loop {
        match consumer.next_message() {
            Message::Event { data, .. } => assert!(Some(&data) == expected.next()),
            Message::Comment(notice) => break notice,
        }
    };
    assert_eq!([notice, consumer.next_comment()], ["replay-exhausted old 0:40", "replay-exhausted new 0:60"]);
    consumer.expect_events(&new[60..]);
}

#[test]
#[ignore = "needs nats-server"]
fn compressed_consumers_receive_the_events_of_another_relay() {
    let nats = Nats::start();
    let publisher = nats.start_relay();
    let compressing = start_clustered_relay(&nats.url(), &[("AEP_COMPRESSION", "on")]);
    let open = || gzip::GzipStream::open(Http::connect(&compressing), &format!("/stream?access_token={TOKEN}"));
    let mut consumers = [open(), open(), open()];
    let sent = large_events("s", 0..60, 400);
    for batch in sent.chunks(7) {
        publisher.publish(batch);
        consumers.iter_mut().for_each(|consumer| consumer.expect_events(batch));
    }
    assert!(consumers.iter().all(|consumer| consumer.wire_bytes < consumer.plain_bytes / 2));
}

#[test]
#[ignore = "needs nats-server"]
fn many_short_sessions_are_loaded_together_and_only_if_they_can_match() {
    let nats = Nats::start();
    let relay = nats.start_relay();
    let sessions: Vec<_> = (0..300).map(|number| events(&number.to_string(), 0..2)).collect();
    for seq in 0..2 {
        relay.publish(&sessions.iter().map(|events| &events[seq]).collect::<Vec<_>>());
    }
    assert_eq!(
        relay.get("/history?filter=%7B%22type%22:%22run.failed%22%7D").json()["sessions"],
        serde_json::json!([])
    );
    assert_eq!(relay.metric_sum("cluster_cold_reads", ""), 0);
    let seen = replay_events_and_notices(&relay, "all");
    assert!(seen.len() == 600 && sessions.iter().all(|events| seen.chunks(2).any(|pair| pair == events)));
    assert_eq!(relay.metric_sum("cluster_cold_reads", ""), 1);
}

#[test]
#[ignore = "needs nats-server"]
fn a_replay_includes_the_sessions_that_do_not_fit_in_the_index() {
    let nats = Nats::start();
    let relay = start_clustered_relay(&nats.url(), &[("AEP_CLUSTER_COLD_BYTES", "3MiB")]);
    let mut sent: Vec<_> = (0..1500).flat_map(|number| events(&number.to_string(), 0..1)).collect();
    sent.chunks(100).for_each(|batch| relay.publish(batch));
    wait_until("the relay warns", || relay.stderr().contains("more sessions than this relay can index"));
    let mut seen = replay_events_and_notices(&relay, "all");
    seen.sort();
    sent.sort();
    assert!(seen == sent);
}

#[test]
#[ignore = "needs nats-server"]
fn a_relay_that_buffered_only_redelivered_events_at_startup_resumes_from_nats() {
    let nats = Nats::start();
    let first = nats.start_relay();
    let sent = events("s", 0..100);
    first.publish(&sent);
    large_events("filler", 0..200, 100_000).chunks(2).for_each(|chunk| first.publish(chunk));
    first.publish(&sent[..3]);
    let late = start_clustered_relay(
        &nats.url(),
        &[("AEP_BUFFER_BYTES", "2MiB"), ("AEP_MAX_BODY", "128KiB"), ("AEP_CORES", "1")],
    );
    assert_eq!(replay_events_and_notices(&late, &resume_after_param(&["s"], 1)), sent[2..]);
    assert_eq!(late.get("/history?session=s&limit=0").json()["last"]["seq"], 99);
}
