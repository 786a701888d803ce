//! Fills each memory budget, and compares the relay's accounting with its resident memory. Also fills all budgets at
//! once under a small `AEP_MEMORY`.
//!
//! To see the figures, run `cargo test --test relay memory -- --include-ignored --nocapture`.

use std::io::{ErrorKind, Write};

use crate::support::random::incompressible_text;
use crate::support::*;

const MIB: usize = 1 << 20;
/// The size in bytes of the budget under test.
const BUDGET: usize = 32 * MIB;
/// The allowance for memory outside all budgets: read buffers, data in flight and the program's own pages.
const BESIDE: usize = 8 * MIB;

/// A relay and its resident memory at startup.
struct MeasuredRelay {
    relay: Relay,
    before: usize,
}

impl MeasuredRelay {
    fn start(settings: &[(&str, usize)]) -> Self {
        ConsumerPool::raise_descriptor_limit();
        let relay = Relay::start(|options| {
            // Some tests' budgets are too small for higher values.
            options.env("AEP_CORES", 2).env("AEP_MAX_BODY", MIB);
            for (name, value) in settings {
                options.env(name, value);
            }
        });
        let before = relay.resident_kib() as usize * 1024;
        Self { relay, before }
    }

    fn memory_growth(&self) -> usize {
        (self.relay.resident_kib() as usize * 1024).saturating_sub(self.before)
    }

    /// Asserts that `metric` is within `least..=most`, and that it accounts for the growth of resident memory.
    #[track_caller]
    fn expect_memory_matches_metric(&self, what: &str, metric: &str, least: usize, most: usize) {
        let counted = self.relay.metric_sum(metric, "") as usize;
        self.expect_growth_matches_accounted_bytes(what, counted);
        assert!((least..=most).contains(&counted), "{what}: {counted} counted, {least} to {most} expected");
    }

    #[track_caller]
    fn expect_growth_matches_accounted_bytes(&self, what: &str, counted: usize) {
        let grown = self.memory_growth();
        #[allow(clippy::print_stdout, reason = "the figures are what this suite is for")]
        {
            println!("{what}: {:.1} MiB counted, {:.1} MiB more resident", to_mib(counted), to_mib(grown));
        }
        assert!(grown <= counted / 4 * 5 + BESIDE, "{what}: {counted} bytes counted cost {grown}");
    }
}

fn to_mib(bytes: usize) -> f64 {
    bytes as f64 / MIB as f64
}

// ── hellos, subscriptions and claims ──

/// Sends `request(number)` with increasing numbers until the relay-wide limit is reached. Opens WebSockets as needed.
fn subscribe_until_memory_limit(relay: &Relay, request: impl Fn(usize) -> String) -> Vec<Ws> {
    const AT_ONCE: usize = 64;
    let mut all = Vec::new();
    let mut number = 0;
    loop {
        let mut ws = Ws::connect_with_role(relay, "consumer", "");
        let mut is_full = false;
        while !is_full {
            let mut requests = Vec::new();
            for _ in 0..AT_ONCE {
                requests.extend(frame_bytes(true, opcode::TEXT, request(number).as_bytes()));
                number += 1;
            }
            ws.send(requests);
            for _ in 0..AT_ONCE {
                let answer =
                    std::iter::repeat_with(|| ws.read_text()).find(|text| !text.contains("replay-exhausted")).unwrap();
                if answer.contains("AEP_SUBSCRIPTION_BYTES") {
                    all.push(ws);
                    return all;
                }
                // This connection has reached its own limit.
                is_full |= answer.contains("limit-exceeded");
            }
        }
        all.push(ws);
    }
}

fn join_with_commas(count: usize, item: impl Fn(usize) -> String) -> String {
    (0..count).map(item).collect::<Vec<_>>().join(",")
}

#[test]
#[ignore = "slow"]
fn subscription_memory_matches_its_accounting() {
    type Request = fn(usize) -> String;
    let kinds: [(&str, Request); 7] = [
        ("an id", |n| format!(r#""filter":{{"id":"{n:x}"}}"#)),
        ("nothing but the same", |_| r#""filter":{}"#.to_owned()),
        ("types and prefixes", |n| format!(r#""filter":{{"type":["a.{n}","b.{n}","c.{n}.*","d.{n}.*"]}}"#)),
        ("a hundred agents", |n| {
            format!(r#""filter":{{"agent":[{}]}}"#, join_with_commas(100, |i| format!("\"{n}-{i}\"")))
        }),
        ("an extension of integers", |n| {
            format!(r#""filter":{{"x{n}":[{}]}}"#, join_with_commas(50, |i| (n * 50 + i).to_string()))
        }),
        ("long names", |n| format!(r#""filter":{{"session":"{}{n}"}}"#, "s".repeat(2000))),
        ("positions in sessions nobody knows", |n| {
            format!(
                r#""filter":{{}},"from":[{}]"#,
                join_with_commas(200, |i| format!(r#"{{"session":"{n}-{i}","seq":1}}"#))
            )
        }),
    ];
    for (what, members) in kinds {
        let measured = MeasuredRelay::start(&[("AEP_SUBSCRIPTION_BYTES", BUDGET)]);
        let request = |n| format!(r#"{{"type":"subscribe","id":"{n}",{}}}"#, members(n));
        let held = subscribe_until_memory_limit(&measured.relay, request);
        measured.expect_memory_matches_metric(what, "remembered_bytes", BUDGET - BUDGET / 16, BUDGET + MIB);
        drop(held);
        wait_until("nothing is counted any more", || measured.relay.metric_sum("remembered_bytes", "") == 0);
    }
}

#[test]
#[ignore = "slow"]
fn resumed_stream_memory_matches_its_accounting() {
    let measured = MeasuredRelay::start(&[("AEP_SUBSCRIPTION_BYTES", BUDGET), ("AEP_HEAD_BYTES", MIB)]);
    let mut held = Vec::new();
    loop {
        let n = held.len();
        let positions = join_with_commas(500, |i| format!(r#"{{"session":"{n}-{i}","seq":1}}"#));
        let target = path_with_query("/stream", &[("from", &format!("[{positions}]"))]);
        let mut http = Http::connect(&measured.relay);
        http.send(request_bytes("GET", &target, &[], b""));
        let head = http.read_response_head();
        if head.status == 503 {
            break;
        }
        assert_eq!(head.status, 200);
        assert_eq!(http.read_chunk().as_deref(), Some(&b": open\n\n"[..]));
        held.push(http);
    }
    measured.expect_memory_matches_metric(
        "streams from positions",
        "remembered_bytes",
        BUDGET - BUDGET / 16,
        BUDGET + MIB,
    );
}

#[test]
fn memory_for_delivered_positions_is_accounted_for() {
    const CONSUMERS: usize = 200;
    const SESSIONS: usize = 500;
    let measured = MeasuredRelay::start(&[("AEP_BUFFER", 4)]);
    // Each consumer has a distinct filter, and half of them have a second subscription.
    let mut consumers: Vec<Ws> = (0..CONSUMERS)
        .map(|n| {
            let mut ws = Ws::connect_consumer(&measured.relay, &format!(r#"{{"type":["run.started","x.{n}"]}}"#));
            if n % 2 == 0 {
                ws.subscribe("other", r#""filter":{"type":"y"}"#);
            }
            ws
        })
        .collect();
    for seq in 0..4 {
        let events: Vec<_> = (0..SESSIONS).map(|n| event(&format!("session-{n}"), seq).build()).collect();
        measured.relay.publish(&events);
        for ws in &mut consumers {
            for _ in 0..SESSIONS {
                ws.read_text();
            }
        }
    }
    let replay = measured.relay.metric_sum("replay_bytes", "") as usize;
    let remembered = measured.relay.metric_sum("remembered_bytes", "") as usize;
    assert!(remembered > CONSUMERS * SESSIONS * 40, "{remembered}");
    measured.expect_growth_matches_accounted_bytes("positions handed over", replay + remembered);
    drop(consumers);
    wait_until("nothing is counted any more", || measured.relay.metric_sum("remembered_bytes", "") == 0);
}

#[test]
#[ignore = "slow"]
fn claim_memory_matches_its_accounting() {
    const CLAIMS: usize = 10_000;
    for name in ["s", "a-session-with-a-name-of-some-length-as-most-of-them-have-"] {
        let settings = [("AEP_SUBSCRIPTION_BYTES", BUDGET), ("AEP_BUFFER", 1), ("AEP_MAX_SESSIONS", 10)];
        let measured = MeasuredRelay::start(&settings);
        let held: Vec<Ws> = (0..6)
            .map(|n| {
                let mut ws = Ws::connect_with_role(&measured.relay, "emitter", "a");
                for first in (0..CLAIMS).step_by(500) {
                    let events = (first..first + 500).map(|i| event(&format!("{name}{n}-{i}"), 1).build());
                    ws.send(
                        events.flat_map(|event| frame_bytes(true, opcode::TEXT, event.as_bytes())).collect::<Vec<_>>(),
                    );
                    ws.sync_with_ping();
                }
                ws
            })
            .collect();
        measured.expect_memory_matches_metric(name, "remembered_bytes", BUDGET / 3, BUDGET);
        drop(held);
        wait_until("nothing is counted any more", || measured.relay.metric_sum("remembered_bytes", "") == 0);
    }
}

#[test]
#[ignore = "slow"]
fn hello_memory_matches_its_accounting_and_large_hellos_are_rejected_at_the_limit() {
    let kinds = [
        ("control of 63 KB", format!(r#"{{"control":{{"x":"{}"}}}}"#, "y".repeat(63_000))),
        (
            "2500 accepts",
            format!(r#"{{"control":{{"accepts":[{}]}}}}"#, join_with_commas(2500, |i| format!("\"control.x{i}\""))),
        ),
        ("emits of 63 KB", format!(r#"{{"emits":["{}"]}}"#, "y".repeat(63_000))),
    ];
    for (what, capabilities) in kinds {
        let measured = MeasuredRelay::start(&[("AEP_SUBSCRIPTION_BYTES", BUDGET)]);
        let hello = format!(
            r#"{{"type":"hello","versions":["0.1"],"role":"emitter","identity":{{"agent":"a"}},"capabilities":{capabilities}}}"#
        );
        let mut held = Vec::new();
        let mut refused = loop {
            let mut ws = Ws::connect(&measured.relay);
            ws.send_text(&hello);
            let answer = ws.read_text();
            if answer.contains("AEP_SUBSCRIPTION_BYTES") {
                assert!(answer.contains(r#""code":"limit-exceeded""#), "{answer}");
                break ws;
            }
            held.push(ws);
        };
        refused.expect_close(1008);
        measured.expect_memory_matches_metric(what, "remembered_bytes", BUDGET - BUDGET / 16, BUDGET);
        // A small hello is still accepted.
        Ws::connect_with_role(&measured.relay, "emitter", "b").close();
        drop(held);
        wait_until("nothing is counted any more", || measured.relay.metric_sum("remembered_bytes", "") == 0);
    }
}

// ── events ──

#[test]
#[ignore = "slow"]
fn replay_buffer_memory_matches_its_accounting() {
    for (what, sessions, text, budgets) in
        [("small events", 400, 0, 3), ("events of 4 KiB", 50, 4096, 3), ("events of 900 KB", 3, 900_000, 2)]
    {
        let measured = MeasuredRelay::start(&[("AEP_BUFFER_BYTES", BUDGET)]);
        // Half of the text can be compressed.
        let texts = Vec::from_iter((0..7).map(|seed| incompressible_text(seed, text / 2) + &"a".repeat(text / 2)));
        let data = Vec::from_iter(texts.iter().map(|text| format!(r#"{{"text":"{text}"}}"#)));
        let size = event("s", 1).data(&data[0]).build().len();
        let batch = (500_000 / size).clamp(1, 1000);
        let mut seq = 0;
        while seq * size < budgets * BUDGET {
            let events: Vec<_> = (seq..seq + batch)
                .map(|n| event(&format!("session-{}", n % sessions), n as u64).data(&data[n % 7]).build())
                .collect();
            measured.relay.publish(&events);
            seq += batch;
        }
        // Compare with the whole budget: evicted events leave the metric, but their memory is kept for reuse.
        measured.expect_growth_matches_accounted_bytes(what, BUDGET);
        let counted = measured.relay.metric_sum("replay_bytes", "") as usize;
        assert!((BUDGET / 2..=BUDGET).contains(&counted), "{what}: {counted}");
    }
}

#[test]
fn backlog_and_delivery_block_memory_matches_its_accounting() {
    const CONSUMERS: usize = 6;
    const SENT: usize = 6 * MIB;
    for (what, text) in [("small events", 0), ("events of 4 KiB", 4096)] {
        let settings = [
            ("AEP_BUFFER_BYTES", 8 * MIB),
            ("AEP_BACKLOG_BYTES", BUDGET),
            ("AEP_DELIVERY_BYTES", 2 * MIB),
            ("AEP_QUEUE_BYTES", 8 * MIB),
        ];
        let measured = MeasuredRelay::start(&settings);
        // The consumers do not read, but stay within the limits.
        let held: Vec<Ws> = (0..CONSUMERS)
            .map(|_| {
                let mut ws = Ws::connect_with_small_buffer(&measured.relay, "consumer", "", "{}");
                ws.subscribe("s", r#""filter":{}"#);
                ws
            })
            .collect();
        let data = format!(r#"{{"text":"{}"}}"#, "a".repeat(text));
        let size = event("s", 1).data(&data).build().len();
        let batch = 250_000 / size;
        for first in (0..SENT / size).step_by(batch) {
            let events = (first..first + batch).map(|n| event("s", n as u64).severity("error").data(&data).build());
            measured.relay.publish(&events.collect::<Vec<_>>());
        }
        let counted = |name| measured.relay.metric_sum(name, "") as usize;
        let backlog = counted("backlog_bytes");
        assert!((CONSUMERS * SENT / 2..BUDGET + 6 * MIB).contains(&backlog), "{what}: {backlog}");
        let others = ["delivery_block_bytes", "replay_bytes", "remembered_bytes"].map(counted);
        measured.expect_growth_matches_accounted_bytes(what, backlog + others.iter().sum::<usize>());
        drop(held);
    }
}

// ── requests and messages being received ──

#[test]
fn copying_shared_events_for_many_stalled_consumers_stays_within_the_backlog_limit() {
    let settings = [("AEP_BUFFER_BYTES", 8 * MIB), ("AEP_BACKLOG_BYTES", 8 * MIB), ("AEP_DELIVERY_BYTES", 2 * MIB)];
    let MeasuredRelay { relay, before } =
        MeasuredRelay::start(&[&settings[..], &[("AEP_QUEUE_BYTES", 8 * MIB)]].concat());
    // When the delivery blocks are full, each of these needs a copy of at least half a megabyte.
    let _stalled: Vec<Sse> = (0..400).map(|_| Sse::open_with_small_buffer(&relay, &[])).collect();
    let data = format!(r#"{{"text":"{}"}}"#, "a".repeat(20_000));
    for first in (0..300).step_by(10) {
        let events = (first..first + 10).map(|seq| event("s", seq).severity("error").data(&data).build());
        relay.publish(&events.collect::<Vec<_>>());
    }
    wait_until("most consumers are disconnected", || relay.metric_sum("slow_consumers", "") > 350);
    let peak = relay.peak_resident_kib() as usize * 1024 - before;
    assert!(peak < 64 * MIB, "resident memory grew by {} MiB", peak / MIB);
}

#[test]
#[ignore = "slow"]
fn upload_memory_matches_its_accounting() {
    let measured = MeasuredRelay::start(&[("AEP_RECEIVE_BYTES", BUDGET)]);
    let head =
        format!("POST /events HTTP/1.1\r\nHost: r\r\nContent-Type: application/json\r\nContent-Length: {MIB}\r\n\r\n");
    let sent = measured.relay.metric_sum("network_receive_bytes", "");
    let held: Vec<Http> = (0..40)
        .map(|_| {
            let mut http = Http::connect(&measured.relay);
            http.send(&head);
            send_without_blocking(&mut http, &vec![b' '; MIB - 1000]);
            http
        })
        .collect();
    wait_until("the room is used up", || {
        measured.relay.metric_sum("network_receive_bytes", "") >= sent + (BUDGET - MIB) as u64
    });
    // Two bodies may exceed the budget, and every upload may read 16 KiB. The metric counts buffer capacity, which
    // grows by doubling, so the last read of each of the two cores can add up to a whole body.
    let most = BUDGET + 2 * MIB + held.len() * (16 << 10) + 2 * MIB;
    measured.expect_memory_matches_metric("bodies", "receiving_bytes", BUDGET - MIB, most);
    drop(held);
}

#[test]
fn request_heads_count_towards_receive_memory() {
    const HEADS: usize = 1000;
    let measured = MeasuredRelay::start(&[("AEP_RECEIVE_BYTES", MIB), ("AEP_HEAD_TIME", 60)]);
    let head = format!("GET /healthz HTTP/1.1\r\nHost: r\r\nX: {}", "y".repeat(60_000));
    let held: Vec<Http> = (0..HEADS)
        .map(|_| {
            let mut http = Http::connect(&measured.relay);
            send_without_blocking(&mut http, head.as_bytes());
            http
        })
        .collect();
    // Each connection may buffer 16 KiB without waiting for receive memory.
    wait_until("all heads have come as far as they may", || {
        measured.relay.metric_sum("receiving_bytes", "") as usize >= HEADS * (16 << 10)
    });
    measured.expect_memory_matches_metric("heads", "receiving_bytes", HEADS * (16 << 10), HEADS * (20 << 10) + 3 * MIB);
    drop(held);
}

/// Writes as much of `bytes` as the socket accepts immediately.
fn send_without_blocking(http: &mut Http, bytes: &[u8]) {
    http.stream().set_nonblocking(true).unwrap();
    let mut rest = bytes;
    while !rest.is_empty() {
        match http.stream().write(rest) {
            Ok(written) => rest = &rest[written..],
            Err(error) if error.kind() == ErrorKind::WouldBlock => break,
            Err(error) => panic!("{error}"),
        }
    }
    http.stream().set_nonblocking(false).unwrap();
}

#[test]
#[ignore = "slow"]
fn idle_connection_memory_matches_its_accounting() {
    const CONNECTIONS: usize = 4000;
    /// The value of the relay's `CONNECTION_BYTES`.
    const EACH: usize = 1 << 10;
    let measured = MeasuredRelay::start(&[]);
    let sockets: Vec<Ws> = (0..CONNECTIONS).map(|_| Ws::connect_consumer(&measured.relay, "{}")).collect();
    let counted = measured.relay.metric_sum("remembered_bytes", "") as usize + CONNECTIONS * EACH;
    measured.expect_growth_matches_accounted_bytes("WebSockets", counted);
    drop(sockets);

    let measured = MeasuredRelay::start(&[]);
    let streams: Vec<Sse> = (0..CONNECTIONS).map(|_| Sse::open(&measured.relay, "/stream")).collect();
    let counted = measured.relay.metric_sum("remembered_bytes", "") as usize + CONNECTIONS * EACH;
    measured.expect_growth_matches_accounted_bytes("event streams", counted);
    drop(streams);
}

// ── all budgets together ──

/// Returns whether the relay has rejected any connection. `http` must be one that it accepted.
fn was_connection_rejected(http: &mut Http) -> bool {
    http.send(request_bytes("GET", "/metrics", &[], b""));
    !http.read_response().text().contains("aep_relay_refused_total 0\n")
}

#[test]
#[ignore = "slow"]
fn relay_stays_within_a_small_memory_limit_with_every_budget_full() {
    const LIMIT: usize = 300 * MIB;
    ConsumerPool::raise_descriptor_limit();
    let mut relay = Relay::start(|options| {
        options.env("AEP_MEMORY", LIMIT / 4 * 3).env("AEP_HEAD_TIME", 600).env("AEP_IDLE_TIME", 600);
    });
    let mut publisher = Http::connect(&relay);
    publisher.expect_still_serves_requests();

    // These consumers never read.
    let slow: Vec<Ws> = (0..40)
        .map(|_| {
            let mut ws = Ws::connect_with_small_buffer(&relay, "consumer", "", "{}");
            ws.subscribe("s", r#""filter":{}"#);
            ws
        })
        .collect();
    let remembering = subscribe_until_memory_limit(&relay, |n| {
        format!(r#"{{"type":"subscribe","id":"{n}","filter":{{"id":"{n:x}","agent":"{n}"}}}}"#)
    });
    let data = format!(r#"{{"text":"{}"}}"#, incompressible_text(0, 8000));
    for first in (0..20_000).step_by(100) {
        let events: Vec<_> = (first..first + 100)
            .map(|n| event(&format!("session-{}", n % 100), n).severity("error").data(&data).build())
            .collect();
        publisher.send(request_bytes(
            "POST",
            "/events",
            &[("Content-Type", "application/x-ndjson")],
            events.join("\n").as_bytes(),
        ));
        assert_eq!(publisher.read_response().status, 202);
    }
    let uploads: Vec<Http> = (0..64)
        .map(|_| {
            let mut http = Http::connect(&relay);
            http.send(
                "POST /events HTTP/1.1\r\nHost: r\r\nContent-Type: application/json\r\nContent-Length: 4000000\r\n\r\n",
            );
            send_without_blocking(&mut http, &vec![b' '; 3_900_000]);
            http
        })
        .collect();
    // Open connections up to the limit, each with an incomplete request head near the maximum size.
    let head = format!("GET /healthz HTTP/1.1\r\nHost: r\r\nX: {}", "y".repeat(60_000));
    let mut heads = Vec::new();
    while !was_connection_rejected(&mut publisher) {
        for _ in 0..50 {
            let mut http = Http::connect(&relay);
            send_without_blocking(&mut http, head.as_bytes());
            heads.push(http);
        }
    }
    publisher.expect_still_serves_requests();
    assert!(relay.is_running());
    let most = relay.peak_resident_kib() as usize * 1024;
    #[allow(clippy::print_stdout, reason = "the figures are what this suite is for")]
    {
        println!("all of it: {:.1} MiB at most, {} connections", to_mib(most), heads.len() + uploads.len());
    }
    assert!(most < LIMIT, "{most} bytes of {LIMIT}");
    drop((slow, remembering, uploads, heads));
}
