//! A light publisher does not wait while backpressure holds up heavy ones.

use std::io::Read;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use crate::support::*;
use crate::{events_filling_batch, lock_out_other_tests};

/// The number of consumers that read so slowly that the relay slows publishers down for them.
const TRICKLING: usize = 6;
/// The number of publishers of [`FLOOD_BYTES`] each. Under backpressure, the relay needs many seconds for them.
const FLOODS: usize = 4;
const FLOOD_BYTES: usize = 15 << 20;
/// The number of events that the light publisher sends over each binding.
const SMALL: u64 = 50;

/// The binding that carries the flood.
#[derive(Clone, Copy)]
enum FloodBinding {
    Post,
    WebSocket,
}

/// Builds [`FLOOD_BYTES`] of 4 kB events, which the relay may drop for a slow consumer.
fn build_flood_events(session: &str) -> Vec<String> {
    events_filling_batch(session, "info", FLOOD_BYTES)
}

/// Encodes one publisher's flood. The relay sends that publisher nothing until it has admitted the whole flood.
fn encode_flood(by: FloodBinding, events: &[String]) -> Vec<u8> {
    match by {
        FloodBinding::Post => {
            request_bytes("POST", "/events", &[("Content-Type", "application/x-ndjson")], events.join("\n").as_bytes())
        }
        FloodBinding::WebSocket => {
            let ping = r#"{"type":"ping"}"#.to_owned();
            events.iter().chain([&ping]).flat_map(|text| frame_bytes(true, opcode::TEXT, text.as_bytes())).collect()
        }
    }
}

fn assert_light_publisher_overtakes_flood(by: FloodBinding) {
    let _machine = lock_out_other_tests();
    let floods = (0..FLOODS).map(|index| encode_flood(by, &build_flood_events(&format!("flood-{index}"))));
    let floods: Vec<Vec<u8>> = floods.collect();

    for cores in [1, 2, 4] {
        publish_lightly_during_floods(by, &floods, cores);
    }
}

fn publish_lightly_during_floods(by: FloodBinding, floods: &[Vec<u8>], cores: usize) {
    let mut relay = Relay::start(|options| {
        options.env("AEP_CORES", cores);
    });
    let mut small = Sse::subscribe(&relay, &[("filter", r#"{"session":"small"}"#)]);
    let mut emitter = Ws::connect_with_role(&relay, "emitter", "little");
    let mut trickling: Vec<Sse> = (0..TRICKLING).map(|_| Sse::open_with_small_buffer(&relay, &[])).collect();
    let floods: Vec<(Http, &Vec<u8>)> = floods
        .iter()
        .map(|bytes| match by {
            FloodBinding::Post => (Http::connect(&relay), bytes),
            FloodBinding::WebSocket => (Ws::connect_with_role(&relay, "emitter", "much").into_http(), bytes),
        })
        .collect();
    let answered = AtomicUsize::new(0);
    let over = AtomicBool::new(false);
    thread::scope(|scope| {
        for (mut http, bytes) in floods {
            let answered = &answered;
            scope.spawn(move || {
                // The relay is killed before the flood ends.
                if http.send_if_open(bytes) && http.stream().read(&mut [0]).is_ok_and(|count| count > 0) {
                    answered.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        scope.spawn(|| {
            while !over.load(Ordering::Relaxed) {
                for stream in &mut trickling {
                    let _closed = stream.stream().read(&mut [0; 4 << 10]);
                }
                thread::park_timeout(Duration::from_millis(20));
            }
        });
        wait_until("the slow consumers cause backpressure", || relay.metric_sum("congested_turns", "") > 200);
        let seen = (1..=SMALL).all(|index| {
            let posted = event("small", 2 * index - 1).build();
            relay.publish(&[&posted]);
            let sent = event("small", 2 * index).build();
            emitter.send_text(&sent);
            emitter.sync_with_ping();
            small.expect_events(&[posted, sent]);
            answered.load(Ordering::Relaxed) == 0
        });
        let held = answered.load(Ordering::Relaxed);
        over.store(true, Ordering::Relaxed);
        relay.kill();
        assert!(seen, "{held} floods ended before the light publisher had finished");
    });
}

#[test]
#[ignore = "slow"]
fn a_light_publisher_does_not_wait_for_a_flood_of_batches() {
    assert_light_publisher_overtakes_flood(FloodBinding::Post);
}

#[test]
#[ignore = "slow"]
fn a_light_publisher_does_not_wait_for_a_flood_over_websockets() {
    assert_light_publisher_overtakes_flood(FloodBinding::WebSocket);
}
