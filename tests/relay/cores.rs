//! Checks that ordering, resume, eviction and commands work alike on one core and on several, and that connections are
//! balanced across cores (protocol §3, §7).

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::thread;

use crate::support::random::incompressible_text;
use crate::support::*;
use serde_json::{Value, json};

#[track_caller]
fn start_with_cores(cores: usize, configure: impl FnOnce(&mut Options)) -> Relay {
    Relay::start(|options| {
        options.env("AEP_CORES", cores);
        configure(options);
    })
}

/// A deterministic random number generator (splitmix64).
struct Random(u64);

impl Random {
    fn number_below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        (z ^ (z >> 31)) % bound
    }
}

// ── resume and live under load ──

const SESSIONS: u64 = 12;
const EVENTS: u64 = 400;
const CONSUMERS: u64 = 50;

/// Names a session of the load test. Each has one publisher, so its events arrive in `seq` order.
fn session_name(index: u64) -> String {
    format!("session:{index}")
}

/// The next `seq` that one consumer expects in each session.
struct ExpectedEvents {
    next: BTreeMap<String, u64>,
    /// The sessions that have had a gap notice, and the `seq` at which each continues.
    announced: HashMap<String, u64>,
    gaps: u64,
    /// Whether subscriptions overlap. Each then reports its own gaps, even for events that another one delivered.
    shared: bool,
}

impl ExpectedEvents {
    fn for_sessions(sessions: impl Iterator<Item = u64>) -> Self {
        Self {
            next: sessions.map(|index| (session_name(index), 1)).collect(),
            announced: HashMap::new(),
            gaps: 0,
            shared: false,
        }
    }

    /// Returns the last position seen in each session, as a `from` value.
    fn resume_positions(&self) -> String {
        let positions = self.next.iter().map(|(session, next)| json!({"session": session, "seq": next - 1}));
        Value::from_iter(positions).to_string()
    }

    /// Returns the `Last-Event-ID` for a consumer that follows one session.
    fn last_event_id(&self) -> String {
        let (session, next) = self.next.iter().next().expect("a session");
        format!("{session}:0:{}", next - 1)
    }

    fn has_received_all(&self) -> bool {
        self.next.values().all(|next| *next > EVENTS)
    }

    #[track_caller]
    fn on_event(&mut self, session: &str, seq: u64) {
        let next = self.next.get_mut(session).unwrap_or_else(|| panic!("{session} was not asked for"));
        let announced = self.announced.get(session).copied();
        let expected = announced.filter(|from| !self.shared || *from == seq).unwrap_or(*next);
        assert_eq!(seq, expected, "{session}: no hole, no repeat, no step back (announced: {announced:?})");
        if announced == Some(seq) {
            self.announced.remove(session);
        }
        *next = seq + 1;
    }

    #[track_caller]
    fn on_gap(&mut self, session: &str, earliest: u64) {
        let next = self.next[session];
        // The session had not begun when it was resumed from `seq` 0.
        if earliest == 1 && (next == 1 || self.shared) {
            return;
        }
        assert!(self.shared || earliest > next, "{session}: a gap up to {earliest} behind {}", next - 1);
        if earliest > next {
            self.announced.insert(session.to_owned(), earliest);
        }
        self.gaps += 1;
    }

    #[track_caller]
    fn on_websocket_message(&mut self, text: &str) {
        let value: Value = serde_json::from_str(text).expect("JSON");
        match value["type"].as_str() {
            Some("replay-exhausted") => {
                let earliest = value["earliest"]["seq"].as_u64().expect("a position");
                self.on_gap(value["session"].as_str().expect("a session"), earliest);
            }
            Some("subscribed") => {}
            _ => {
                let seq = value["seq"].as_u64().unwrap_or_else(|| panic!("an event, not {text}"));
                self.on_event(value["session"].as_str().expect("a session"), seq);
            }
        }
    }

    /// Handles an SSE message, and checks that an event's id agrees with its data.
    #[track_caller]
    fn on_sse_message(&mut self, message: &Message) {
        match message {
            Message::Event { id, data, .. } => {
                let value: Value = serde_json::from_str(data).expect("JSON");
                let session = value["session"].as_str().unwrap();
                let seq = value["seq"].as_u64().unwrap();
                assert_eq!(id.as_deref(), Some(format!("{session}:0:{seq}").as_str()));
                self.on_event(session, seq);
            }
            Message::Comment(text) if text == "ping" => {}
            Message::Comment(text) => {
                let rest = text.strip_prefix("replay-exhausted ").unwrap_or_else(|| panic!("{text:?}"));
                let (session, position) = rest.split_once(' ').expect("session and position");
                let earliest = position.strip_prefix("0:").expect("epoch 0").parse().expect("a number");
                self.on_gap(session, earliest);
            }
        }
    }
}

struct PublishProgress {
    published: AtomicU64,
    running: AtomicUsize,
}

impl PublishProgress {
    /// Waits until `more` further events are published, or all publishers have finished.
    fn wait_for_more_events(&self, more: u64) {
        let goal = self.published.load(Ordering::SeqCst) + more;
        wait_until("events are published", || {
            self.published.load(Ordering::SeqCst) >= goal || self.running.load(Ordering::SeqCst) == 0
        });
    }
}

/// Publishes its sessions' events in order: as single posts, as batches over several sessions, or by WebSocket.
fn run_publisher(relay: &Relay, index: u64, of: u64, progress: &PublishProgress) {
    let mut random = Random(1000 + index);
    let mut open: Vec<(u64, u64)> = (0..SESSIONS).filter(|session| session % of == index).map(|s| (s, 1)).collect();
    let mut ws = (index % 3 == 2).then(|| Ws::connect_with_role(relay, "emitter", "coder"));
    while !open.is_empty() {
        let mut batch = Vec::new();
        for _ in 0..=random.number_below(12) {
            if open.is_empty() {
                break;
            }
            let at = random.number_below(open.len() as u64) as usize;
            let (index, seq) = &mut open[at];
            batch.push(event(&session_name(*index), *seq).severity("notice").build());
            *seq += 1;
            if *seq > EVENTS {
                open.remove(at);
            }
        }
        match &mut ws {
            Some(ws) => {
                for event in &batch {
                    ws.send_text(event);
                }
                ws.sync_with_ping();
            }
            None => relay.publish(&batch),
        }
        progress.published.fetch_add(batch.len() as u64, Ordering::SeqCst);
    }
    progress.running.fetch_sub(1, Ordering::SeqCst);
}

/// Reads all expected events, disconnecting and resuming repeatedly. Returns the number of gap notices.
fn run_consumer(relay: &Relay, index: u64, progress: &PublishProgress) -> u64 {
    let mut random = Random(index);
    // One in five follows a single session and resumes by its last event id, as a browser does.
    let single = index.is_multiple_of(5);
    let mut promise = if single {
        ExpectedEvents::for_sessions(std::iter::once(index % SESSIONS))
    } else {
        ExpectedEvents::for_sessions(
            (0..SESSIONS).filter(|session| index.is_multiple_of(2) || !(session + index).is_multiple_of(3)),
        )
    };
    let sessions: Vec<&String> = promise.next.keys().collect();
    let filter = json!({"session": sessions}).to_string();
    let halves = sessions.split_at(sessions.len() / 2);
    let halves = [json!({"session": halves.0}).to_string(), json!({"session": halves.1}).to_string()];
    while !promise.has_received_all() {
        let budget = 1 + random.number_below(if single { 60 } else { 500 });
        let from = promise.resume_positions();
        if single {
            let id = promise.last_event_id();
            let target = path_with_query("/stream", &[("filter", &filter)]);
            let mut stream = Sse::open_with(relay, &target, &[("Last-Event-ID", &id)]);
            read_messages_up_to_budget(&mut promise, budget, |promise| promise.on_sse_message(&stream.next_message()));
        } else if random.number_below(2) == 0 {
            let mut stream = Sse::subscribe(relay, &[("filter", &filter), ("from", &from)]);
            read_messages_up_to_budget(&mut promise, budget, |promise| promise.on_sse_message(&stream.next_message()));
        } else {
            let mut ws = Ws::connect_with_role(relay, "consumer", "watcher");
            // Use one subscription, two disjoint ones, or two that overlap.
            let kind = random.number_below(3);
            let filters: &[&String] = match kind {
                0 => &[&filter],
                1 => &[&halves[0], &halves[1]],
                _ => &[&halves[0], &filter],
            };
            promise.shared = kind == 2;
            for (id, filter) in filters.iter().enumerate() {
                let positions = positions_matching_filter(&from, filter);
                ws.send_text(format!(r#"{{"type":"subscribe","id":"{id}","filter":{filter},"from":{positions}}}"#));
            }
            read_messages_up_to_budget(&mut promise, budget, |promise| promise.on_websocket_message(&ws.read_text()));
            if random.number_below(4) == 0 {
                drop(ws);
            } else {
                ws.send_if_open(frame_bytes(true, opcode::CLOSE, &1000_u16.to_be_bytes()));
            }
        }
        // A gap notice with no event after it did not move the position, so the next resume reports the gap again.
        promise.announced.clear();
        promise.shared = false;
        if random.number_below(3) == 0 {
            progress.wait_for_more_events(random.number_below(200));
        }
    }
    promise.gaps
}

fn read_messages_up_to_budget(promise: &mut ExpectedEvents, budget: u64, mut one: impl FnMut(&mut ExpectedEvents)) {
    for _ in 0..budget {
        if promise.has_received_all() {
            return;
        }
        one(promise);
    }
}

fn positions_matching_filter(from: &str, filter: &str) -> String {
    let from: Vec<Value> = serde_json::from_str(from).unwrap();
    let filter: Value = serde_json::from_str(filter).unwrap();
    let named = filter["session"].as_array().unwrap();
    Value::from_iter(from.into_iter().filter(|position| named.contains(&position["session"]))).to_string()
}

/// Runs the load test with `buffer` events retained per session. Returns the number of gap notices.
fn run_load_and_count_gaps(cores: usize, buffer: u64) -> u64 {
    const PUBLISHERS: u64 = 6;
    let relay = start_with_cores(cores, |options| {
        // Without affinity, consumers with the same filter stay on different cores.
        options.env("AEP_BUFFER", buffer).env("AEP_SESSION_AFFINITY", if cores == 2 { "off" } else { "on" });
    });
    let progress = PublishProgress { published: AtomicU64::new(0), running: AtomicUsize::new(PUBLISHERS as usize) };
    let gaps = thread::scope(|scope| {
        let consumers: Vec<_> = (0..CONSUMERS)
            .map(|index| {
                let relay = &relay;
                let progress = &progress;
                scope.spawn(move || run_consumer(relay, index, progress))
            })
            .collect();
        for index in 0..PUBLISHERS {
            let relay = &relay;
            let progress = &progress;
            scope.spawn(move || run_publisher(relay, index, PUBLISHERS, progress));
        }
        consumers.into_iter().map(|consumer| consumer.join().expect("a consumer's promise is kept")).sum()
    });
    assert_eq!(relay.metric_sum("slow_consumers", ""), 0);
    assert_eq!(relay.metric_sum("dropped", ""), 0);
    gaps
}

#[test]
#[ignore = "slow"]
fn one_core_delivers_in_order_or_reports_gaps_under_load() {
    assert_eq!(run_load_and_count_gaps(1, EVENTS), 0, "nothing was evicted, so there is no gap to announce");
    run_load_and_count_gaps(1, 20);
}

#[test]
#[ignore = "slow"]
fn two_cores_deliver_in_order_or_report_gaps_under_load() {
    assert_eq!(run_load_and_count_gaps(2, EVENTS), 0, "nothing was evicted, so there is no gap to announce");
    run_load_and_count_gaps(2, 20);
}

#[test]
#[ignore = "slow"]
fn four_cores_deliver_in_order_or_report_gaps_under_load() {
    assert_eq!(run_load_and_count_gaps(4, EVENTS), 0, "nothing was evicted, so there is no gap to announce");
    run_load_and_count_gaps(4, 20);
}

// ── reads after writes ──

#[test]
fn accepted_events_are_visible_from_every_core() {
    for cores in [1, 4] {
        let relay = start_with_cores(cores, |_| {});
        let mut emitter = Ws::connect_with_role(&relay, "emitter", "coder");
        for round in 1..=20 {
            // The sessions span all owners. Most events go in one POST, and the rest over a WebSocket.
            let batch: Vec<String> = (0..32).map(|index| event(&format!("s{index}"), round).build()).collect();
            relay.publish(&batch[..24]);
            for event in &batch[24..] {
                emitter.send_text(event);
            }
            // Connections are spread over the cores, so repeat the read once per core.
            let expected: HashSet<String> = batch[..24].iter().cloned().collect();
            for _ in 0..cores {
                let seen = Sse::replay(&relay, &[]);
                let seen: HashSet<String> = seen.iter().map(|message| message.data().to_owned()).collect();
                assert!(expected.is_subset(&seen), "{cores} cores, round {round}");
            }
        }
    }
}

// ── the session cap ──

/// Returns the sessions that appear in a full replay.
#[track_caller]
fn retained_sessions(relay: &Relay) -> HashSet<String> {
    let session = |message: &Message| message.json()["session"].as_str().unwrap().to_owned();
    Sse::replay(relay, &[]).iter().map(session).collect()
}

#[test]
fn least_recently_written_session_is_evicted_on_any_core() {
    const CAP: usize = 16;
    for cores in [1, 4] {
        let relay = start_with_cores(cores, |options| {
            options.env("AEP_MAX_SESSIONS", CAP);
        });
        let mut random = Random(7);
        // The model: sessions by their last write, the oldest first.
        let mut model: Vec<String> = Vec::new();
        let mut posts: Vec<Http> = (0..8).map(|_| Http::connect(&relay)).collect();
        let mut emitters: Vec<Ws> = (0..4).map(|_| Ws::connect_with_role(&relay, "emitter", "coder")).collect();
        for step in 1..=400 {
            let session = format!("s{}", random.number_below(40));
            let text = event(&session, step).build();
            if random.number_below(4) == 0 {
                let ws = &mut emitters[random.number_below(4) as usize];
                ws.send_text(&text);
                ws.sync_with_ping();
            } else {
                let http = &mut posts[random.number_below(8) as usize];
                http.send(request_bytes("POST", "/events", &[("Content-Type", "application/json")], text.as_bytes()));
                http.read_response().expect_status_and_body(202, r#"{"accepted":1}"#);
            }
            model.retain(|other| *other != session);
            model.push(session);
            if model.len() > CAP {
                model.remove(0);
            }
            if step % 10 == 0 {
                assert_eq!(retained_sessions(&relay), model.iter().cloned().collect(), "{cores} cores, step {step}");
            }
        }
        assert_eq!(relay.healthz_counter("sessions"), CAP as u64);
        assert_eq!(relay.metric_sum("sessions", ""), CAP as u64);
    }
}

#[test]
fn eviction_under_concurrent_publishers_matches_some_serial_order() {
    const CAP: usize = 20;
    for cores in [1, 4] {
        let relay = start_with_cores(cores, |options| {
            options.env("AEP_MAX_SESSIONS", CAP);
        });
        // Each session is written once, between two ticks of this logical clock.
        let clock = AtomicU64::new(0);
        let tick = || clock.fetch_add(1, Ordering::SeqCst);
        let writes: Vec<(String, u64, u64)> = thread::scope(|scope| {
            let writers: Vec<_> = (0..8)
                .map(|writer| {
                    let relay = &relay;
                    let tick = &tick;
                    scope.spawn(move || {
                        let mut http = Http::connect(relay);
                        let write = |seq: u64| {
                            let session = format!("w{writer}-{seq}");
                            let event = event(&session, seq).build();
                            let begun = tick();
                            let fields = [("Content-Type", "application/json")];
                            http.send(request_bytes("POST", "/events", &fields, event.as_bytes()));
                            http.read_response().expect_status_and_body(202, r#"{"accepted":1}"#);
                            (session, begun, tick())
                        };
                        (0..60).map(write).collect::<Vec<_>>()
                    })
                })
                .collect();
            writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect()
        });
        let held = retained_sessions(&relay);
        assert_eq!(held.len(), CAP, "exactly the cap");
        assert_eq!(relay.healthz_counter("sessions"), CAP as u64);
        let (kept, evicted): (Vec<_>, Vec<_>) = writes.iter().partition(|(session, ..)| held.contains(session));
        for (session, _, kept_end) in &kept {
            for (other, evicted_begin, _) in &evicted {
                assert!(evicted_begin < kept_end, "{session} was written before {other}, which went instead");
            }
        }
    }
}

// ── the byte budget ──

#[test]
#[ignore = "slow"]
fn the_byte_budget_evicts_and_never_refuses_a_publish() {
    const BODY: usize = 64 << 10;
    for cores in [1, 4] {
        let budget = 16 * BODY * 2;
        let relay = start_with_cores(cores, |options| {
            options.env("AEP_MAX_BODY", BODY).env("AEP_BUFFER_BYTES", budget).env("AEP_DELIVERY_BYTES", 1 << 20);
        });
        // Consumers that stall during a replay must not prevent eviction.
        let first: Vec<String> = (1..=50).map(|seq| sized_event("first", seq, 8 << 10)).collect();
        relay.publish(&first[..7]);
        let stalled: Vec<Sse> = (0..10).map(|_| Sse::open_with_small_buffer(&relay, &[("from", "all")])).collect();
        let before = relay.resident_kib();
        let mut newest = String::new();
        for round in 0..400_u64 {
            // Each session has one to four events, and the sizes vary. `publish` asserts that each batch is accepted.
            newest = format!("s{round}");
            let batch: Vec<String> = (1..=1 + round % 4)
                .map(|seq| sized_event(&newest, seq, 1000 + (round as usize * 977) % 14_000))
                .collect();
            relay.publish(&batch);
            let used = relay.metric_sum("replay_bytes", "");
            assert!(used <= budget as u64, "{used} bytes of {budget}");
        }
        assert!(relay.metric_sum("sessions_evicted", "bytes") > 0);
        let held_now = retained_sessions(&relay);
        assert!(held_now.contains(&newest), "what was written last is there");
        assert!(!held_now.contains("first"), "what was written least recently is not");
        // Whole sessions are evicted, oldest first.
        let oldest =
            held_now.iter().filter_map(|session| session.strip_prefix('s')?.parse::<u64>().ok()).min().unwrap();
        for round in oldest + 1..400 {
            assert!(held_now.contains(&format!("s{round}")), "{round} is newer than {oldest}");
        }
        // Events near the maximum size are accepted too. A session that fills the budget alone loses its oldest events.
        for seq in 1..=40 {
            let event = sized_event("alone", seq, BODY - 500);
            relay.post_event(event).expect_status_and_body(202, r#"{"accepted":1}"#);
        }
        let replay = Sse::replay(&relay, &[("filter", r#"{"session":"alone"}"#)]);
        let seqs: Vec<u64> = replay.iter().map(|message| message.json()["seq"].as_u64().unwrap()).collect();
        assert_eq!(seqs.last(), Some(&40));
        assert!(seqs.len() > 1 && seqs.len() < 40, "{} events of {BODY} bytes in {budget}", seqs.len());
        assert!(seqs.windows(2).all(|pair| pair[1] == pair[0] + 1), "{seqs:?}");
        let resumed = Sse::replay(&relay, &[("from", r#"[{"session":"alone","seq":1}]"#)]);
        assert_eq!(resumed[0], Message::Comment(format!("replay-exhausted alone 0:{}", seqs[0])));
        let grown = relay.resident_kib().saturating_sub(before);
        assert!(grown < 24 << 10, "{grown} KiB, with a budget of {} KiB", budget >> 10);
        drop(stalled);
    }
}

fn sized_event(session: &str, seq: u64, bytes: usize) -> String {
    event(session, seq).data(&format!(r#"{{"t":"{}"}}"#, incompressible_text(seq, bytes))).build()
}

// ── control ──

#[test]
fn a_command_finds_its_target_on_any_core() {
    const TARGETS: usize = 12;
    let relay = start_with_cores(4, |options| {
        options.token("sesame");
    });
    let mut targets: Vec<Ws> = (0..TARGETS)
        .map(|index| {
            let accepts = r#"{"control":{"accepts":["control.cancel"]}}"#;
            let mut ws = Ws::connect_with_capabilities(&relay, "emitter", &format!("worker-{index}"), accepts);
            ws.send_text(event(&format!("s{index}"), 1).build());
            ws.sync_with_ping();
            ws
        })
        .collect();
    let filter = r#"{"type":["control.*"]}"#;
    let mut observers: Vec<Sse> = (0..8).map(|_| Sse::subscribe(&relay, &[("filter", filter)])).collect();
    let mut senders: Vec<Ws> = (0..6).map(|_| Ws::connect_consumer(&relay, filter)).collect();
    let mut everything = Vec::new();
    for (number, sender) in (10..).zip(&mut senders) {
        for (index, target) in targets.iter_mut().enumerate() {
            let session = format!("s{index}");
            let command = command_event("control.cancel", &session).build();
            sender.send_text(&command);
            target.expect_messages(&[&command]);
            // The ack is sent as soon as the target has the command. On either binding, it must not overtake the
            // command.
            let id = serde_json::from_str::<Value>(&command).unwrap()["id"].as_str().unwrap().to_owned();
            let ack = event(&session, number).kind("control.accepted").string_field("cause", &id).build();
            if index % 2 == 0 {
                target.send_text(&ack)
            } else {
                relay.publish(&[&ack])
            }
            everything.extend([command, ack]);
        }
    }
    // In each session, every consumer sees commands and their acks alternate.
    let per_session = |seen: Vec<String>| {
        let mut sessions: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for text in seen {
            let value: Value = serde_json::from_str(&text).unwrap();
            sessions.entry(value["session"].as_str().unwrap().to_owned()).or_default().push(text);
        }
        sessions
    };
    let count = everything.len();
    let expected = per_session(everything);
    for stream in &mut observers {
        assert_eq!(per_session((0..count).map(|_| stream.next_event()).collect()), expected);
    }
    for ws in &mut senders {
        assert_eq!(per_session((0..count).map(|_| ws.read_text()).collect()), expected);
    }
    // The roster and `/connections` include the clients of all cores.
    senders[0].send_text(r#"{"type":"roster","id":"r"}"#);
    let roster = senders[0].read_json();
    let claimed: HashSet<&str> =
        roster["entries"].as_array().unwrap().iter().map(|entry| entry["session"].as_str().unwrap()).collect();
    assert_eq!(
        claimed,
        (0..TARGETS).map(|index| format!("s{index}")).collect::<Vec<_>>().iter().map(String::as_str).collect()
    );
    let connections = relay.get("/connections").json();
    assert_eq!(connections["connections"].as_array().unwrap().len(), TARGETS + senders.len());
    // A disconnect ends the client's claims on all cores.
    targets.truncate(1);
    let mut sender = Ws::connect_with_role(&relay, "consumer", "controller");
    wait_until("the claims have ended", || {
        sender.send_text(r#"{"type":"roster","id":"r"}"#);
        sender.read_json()["entries"].as_array().unwrap().len() == 1
    });
    sender.send_text(command_event("control.cancel", "s5").build());
    sender.expect_error("no-route");
}

// ── balance ──

/// Guards against one core accumulating all the long-lived connections.
#[test]
fn connections_are_spread_over_the_cores() {
    const STREAMS: usize = 400;
    let relay = start_with_cores(4, |_| {});
    let per_core = || -> Vec<u64> {
        (0..4)
            .map(|core| {
                sum_connection_metric(&relay.fetch_metrics_text(), &["kind=\"sse\"", &format!("core=\"{core}\"")])
            })
            .collect()
    };
    let mut streams: Vec<Sse> = (0..STREAMS).map(|_| Sse::open(&relay, "/stream")).collect();
    let mut random = Random(3);
    for round in 0..5 {
        let spread = per_core();
        assert_eq!(spread.iter().sum::<u64>(), STREAMS as u64);
        let most = spread.iter().max().unwrap();
        assert!(2 * 4 * most <= 3 * STREAMS as u64, "round {round}: at most 1.5 times the mean, not {spread:?}");
        // A random half of the clients reconnect.
        for _ in 0..STREAMS / 2 {
            streams.swap_remove(random.number_below(streams.len() as u64) as usize);
        }
        let left = streams.len() as u64;
        wait_until("half of them are gone", || per_core().iter().sum::<u64>() == left);
        streams.extend((streams.len()..STREAMS).map(|_| Sse::open(&relay, "/stream")));
    }
}

/// Sums the samples of `aep_relay_connections` that have all of `labels`.
fn sum_connection_metric(metrics: &str, labels: &[&str]) -> u64 {
    metrics
        .lines()
        .filter(|line| line.starts_with("aep_relay_connections{") && labels.iter().all(|label| line.contains(label)))
        .map(|line| line.rsplit(' ').next().and_then(|value| value.parse::<u64>().ok()).expect("a number"))
        .sum()
}
