//! Cursor consumers that stall, or whose connection keeps breaking, still get every buffered event.

use std::collections::BTreeSet;

use serde_json::Value;

use super::client::{CursorMessage, CursorStream};
use super::commands::check_command_during_catch_up;
use super::{SnapshotFile, start_relay};
use crate::support::*;

const SESSIONS: u64 = 5;

/// Publishes `count` events with `bytes` bytes of text each, in turn to several sessions. Every tenth is a warning.
fn publish_padded_events(relay: &Relay, count: u64, bytes: usize) {
    let data = format!(r#"{{"text":"{}"}}"#, "x".repeat(bytes));
    let build = |seq: u64| {
        let severity = if seq.is_multiple_of(10) { "warning" } else { "info" };
        event(&format!("s{}", seq % SESSIONS), seq).severity(severity).data(&data).build()
    };
    (0..count).map(build).collect::<Vec<_>>().chunks(50).for_each(|batch| relay.publish(batch));
}

/// The events that a consumer has received, each once and in its session's order.
#[derive(Default)]
struct ReceivedEvents(BTreeSet<u64>);

impl ReceivedEvents {
    /// Records an event. Returns false if it is a repeat.
    fn record_if_new(&mut self, event: &str) -> bool {
        let seq = event.parse::<Value>().unwrap()["seq"].as_u64().unwrap();
        assert!(seq < SESSIONS || self.0.contains(&(seq - SESSIONS)), "event {seq} is out of order");
        self.0.insert(seq)
    }
}

fn open_stream_with_small_buffer(relay: &Relay) -> CursorStream {
    let mut http = Http::connect_with_small_buffer(relay);
    http.send(request_bytes("GET", "/stream?cursor=now", &[], b""));
    let mut stream = CursorStream::from_pending_response(http);
    stream.read_replay();
    stream
}

#[test]
fn stalled_consumers_catch_up_with_a_32_mb_burst() {
    let relay = start_relay(&[("AEP_CORES", "4")]);
    let mut stream = open_stream_with_small_buffer(&relay);
    let mut ws = Ws::connect_with_small_buffer(&relay, "consumer", "dashboard", "{}");
    ws.subscribe("all", r#""cursor":"now""#);
    let idle_bytes = relay.metric_sum("remembered_bytes", "");
    publish_padded_events(&relay, 4000, 8000);
    assert_eq!(relay.metric_sum("replays", ""), 2, "both consumers are catching up");
    assert!(relay.metric_sum("remembered_bytes", "") > idle_bytes, "the catch-ups count against the memory limit");
    let mut seen = ReceivedEvents::default();
    while seen.0.len() < 4000 {
        match stream.next_message().unwrap() {
            CursorMessage::Event(event) => assert!(seen.record_if_new(&event), "an event was repeated"),
            other => assert_eq!(other, CursorMessage::Cursor),
        }
    }
    let mut seen = ReceivedEvents::default();
    while seen.0.len() < 4000 {
        let message = ws.read_text();
        assert!(message.starts_with(r#"{"type":"cursor""#) || seen.record_if_new(&message), "an event was repeated");
    }
    let live = [event("later", 0).build()];
    relay.publish(&live);
    assert_eq!(stream.read_events(1), live);
    assert_eq!((relay.metric_sum("dropped", ""), relay.metric_sum("slow_consumers", "")), (0, 0));
}

#[test]
fn a_stalled_consumer_gets_a_gap_and_the_remaining_events_if_some_were_evicted() {
    let relay = start_relay(&[("AEP_BUFFER", "10")]);
    let mut stream = open_stream_with_small_buffer(&relay);
    publish_padded_events(&relay, 4000, 8000);
    let mut missing: BTreeSet<u64> = (4000 - 10 * SESSIONS..4000).collect();
    let mut gaps = 0;
    while !missing.is_empty() {
        match stream.next_message().unwrap() {
            CursorMessage::Event(event) => {
                let was_buffered = missing.remove(&event.parse::<Value>().unwrap()["seq"].as_u64().unwrap());
                assert!(!was_buffered || gaps > 0, "the gap must precede the events after it");
            }
            CursorMessage::Notice(name, data) => {
                assert_eq!((&*name, &data["reason"]), ("gap", &"evicted".into()));
                gaps += 1;
            }
            other => assert_eq!(other, CursorMessage::Cursor),
        }
    }
}

#[test]
fn a_session_that_outpaces_the_consumer_does_not_hold_back_the_others() {
    let relay = start_relay(&[("AEP_CORES", "4"), ("AEP_MAX_BODY", "512KiB")]);
    let mut stream = open_stream_with_small_buffer(&relay);
    let data = format!(r#"{{"text":"{}"}}"#, "x".repeat(8000));
    let mut seq = 0;
    let mut publish_busy = || {
        relay.publish(&(seq..seq + 20).map(|seq| event("busy", seq).data(&data).build()).collect::<Vec<_>>());
        seq += 20;
    };
    wait_until("the consumer is behind", || {
        publish_busy();
        relay.metric_sum("replays", "") > 0
    });
    let mut quiet: BTreeSet<String> =
        (0..20).map(|index| event(&format!("quiet{index}"), 0).data(&data).build()).collect();
    relay.publish(&quiet.iter().collect::<Vec<_>>());
    // The consumer reads 15 events for every 20 that are published, so it never reaches the busy session's end.
    for _ in 0..400 {
        publish_busy();
        stream.read_events(15).iter().for_each(|event| _ = quiet.remove(event));
        if quiet.is_empty() {
            return;
        }
    }
    panic!("{} buffered events did not arrive", quiet.len());
}

#[test]
fn a_catch_up_delivers_content_that_a_subscription_with_a_lower_ceiling_removed() {
    let relay = start_relay(&[("AEP_CORES", "1")]);
    let mut ws = Ws::connect_with_small_buffer(&relay, "consumer", "dashboard", "{}");
    ws.subscribe("outline", r#""filter":{"session":"private"},"capture":"none""#);
    ws.subscribe("all", r#""cursor":"now""#);
    publish_padded_events(&relay, 4000, 8000);
    let private = event("private", 0).severity("warning").capture("full").data(r#"{"text":"secret"}"#).build();
    relay.publish(&[&private]);
    while ws.read_text() != private {}
}

#[test]
fn a_command_reaches_a_stalled_agent_and_a_stalled_observer_once() {
    let relay = Relay::start(|options| _ = options.token("sesame").env("AEP_CORES", 8).env("AEP_MAX_BODY", "256KiB"));
    check_command_during_catch_up(&relay, &relay);
}

#[test]
fn an_agent_that_stays_behind_is_disconnected_when_its_commands_exceed_the_memory_limit() {
    let relay = Relay::start(|options| {
        options.token("sesame").env("AEP_MAX_BODY", "256KiB").env("AEP_SUBSCRIPTION_BYTES", "1MiB");
    });
    let mut sender = Ws::connect_with_role(&relay, "consumer", "controller");
    let idle_bytes = relay.metric_sum("remembered_bytes", "");
    let mut agent =
        Ws::connect_with_small_buffer(&relay, "both", "coder", r#"{"control":{"accepts":["control.cancel"]}}"#);
    agent.send_text(event("s", 0).build());
    agent.sync_with_ping();
    agent.subscribe("all", r#""cursor":"now""#);
    publish_padded_events(&relay, 2000, 4000);
    let mut filler = Ws::connect_with_role(&relay, "consumer", "filler");
    for id in 0.. {
        filler.send_text(format!(r#"{{"type":"subscribe","id":"{id}","filter":{{"session":"unused"}}}}"#));
        if filler.read_json()["code"] == "limit-exceeded" {
            break;
        }
    }
    // These commands fit in the reserve of the agent's queue, but not in the memory that is left.
    (0..200).for_each(|_| sender.send_text(command_event("control.cancel", "s").build()));
    sender.expect_error("no-route");
    assert_eq!(relay.metric_sum("slow_consumers", ""), 1);
    drop((agent, filler));
    wait_until("the memory is released", || relay.metric_sum("remembered_bytes", "") == idle_bytes);
}

#[test]
fn a_stalled_consumer_is_told_how_many_events_without_a_session_it_lost() {
    let relay = start_relay(&[]);
    let mut stream = open_stream_with_small_buffer(&relay);
    let data = format!(r#"{{"text":"{}"}}"#, "x".repeat(8000));
    let mut sent = 0;
    wait_until("events are dropped", || {
        relay.publish(
            &(sent..sent + 50)
                .map(|id| agent_event("agent.heartbeat").id(&format!("e{id}")).data(&data).build())
                .collect::<Vec<_>>(),
        );
        sent += 50;
        relay.metric_sum("dropped", "") > 0
    });
    let mut received = 0;
    let mut dropped = 0;
    while received + dropped < sent {
        match stream.next_message().unwrap() {
            CursorMessage::Event(_) => received += 1,
            CursorMessage::Notice(name, data) if name == "dropped" => dropped += data["count"].as_u64().unwrap(),
            other => assert_eq!(other, CursorMessage::Cursor),
        }
    }
    assert!(dropped > 0 && received + dropped == sent);
}

/// Resumes from `cursor`, and breaks the connection after 300 kB. Returns the last cursor and the number of repeats.
fn resume_and_disconnect_after_300_kb(relay: &Relay, cursor: &str, seen: &mut ReceivedEvents) -> (String, usize) {
    let mut stream = CursorStream::resume(relay, "{}", cursor);
    let mut bytes = 0;
    let mut repeats = 0;
    while bytes < 300_000 {
        match stream.next_message().unwrap() {
            CursorMessage::Event(event) => {
                (bytes, repeats) = (bytes + event.len(), repeats + usize::from(!seen.record_if_new(&event)))
            }
            CursorMessage::Live => break,
            CursorMessage::Notice(name, data) => {
                assert_eq!((&*name, &data["reason"]), ("gap", &"unknown-cursor".into()))
            }
            CursorMessage::Cursor => {}
        }
    }
    (stream.cursor, repeats)
}

#[test]
fn a_backlog_of_1_mb_gets_through_a_link_that_breaks_every_300_kb() {
    let unknown = CursorStream::open_at_now(&start_relay(&[]), "{}").cursor;
    let relay = start_relay(&[]);
    let known = CursorStream::open_at_now(&relay, "{}").cursor;
    publish_padded_events(&relay, 2000, 300);
    for mut cursor in [known, "start".into(), unknown] {
        let mut seen = ReceivedEvents::default();
        for _ in 0..4 {
            let repeats;
            (cursor, repeats) = resume_and_disconnect_after_300_kb(&relay, &cursor, &mut seen);
            assert_eq!(repeats, 0);
        }
        assert_eq!(seen.0.len(), 2000);
    }
}

#[test]
fn an_interrupted_replay_continues_after_restarts_with_other_core_counts() {
    let snapshot = SnapshotFile::new("interrupted");
    let mut relay = snapshot.start_relay(&[("AEP_CORES", "4")]);
    let mut cursor = CursorStream::open_at_now(&relay, "{}").cursor;
    let mut seen = ReceivedEvents::default();
    // So few of these fit between two breaks that the cursor must advance in small steps.
    publish_padded_events(&relay, 150, 8000);
    for cores in ["4", "1", "3", "2"].into_iter().cycle().take(20) {
        (cursor, _) = resume_and_disconnect_after_300_kb(&relay, &cursor, &mut seen);
        if seen.0.len() == 150 {
            return;
        }
        assert!(relay.terminate().success());
        relay = snapshot.start_relay(&[("AEP_CORES", cores)]);
    }
    panic!("only {} events arrived", seen.0.len());
}
