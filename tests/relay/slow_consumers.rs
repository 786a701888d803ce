//! Slow consumers (protocol §9). They must not delay others or use unbounded memory. Every loss must be reported, and a
//! resume must be exact.

use std::io::ErrorKind;
use std::thread;
use std::time::Duration;

use crate::support::*;
use serde_json::{Value, json};

/// A body limit just large enough for [`BATCH`] events. The write queue's limit is derived from it.
const BODY: usize = 256 << 10;
const BATCH: u64 = 200;
const KIB: usize = 1 << 10;

fn kilobyte_event(session: &str, seq: u64, severity: &str) -> String {
    event(session, seq).severity(severity).data(&format!(r#"{{"text":"{}"}}"#, "x".repeat(850))).build()
}

fn kilobyte_events(session: &str, seqs: std::ops::RangeInclusive<u64>, severity: &str) -> Vec<String> {
    seqs.map(|seq| kilobyte_event(session, seq, severity)).collect()
}

#[track_caller]
fn publish_in_batches(relay: &Relay, events: &[String]) {
    for batch in events.chunks(BATCH as usize) {
        relay.publish(batch);
    }
}

fn event_seq(event: &str) -> u64 {
    serde_json::from_str::<Value>(event).unwrap()["seq"].as_u64().expect("an event with seq")
}

/// Reads a stalled stream to its clean end. Asserts that its events are a prefix of `sent`, and returns their count.
#[track_caller]
fn read_stalled_stream_to_end(stream: &mut Sse, sent: &[String]) -> usize {
    let mut seen = 0;
    for message in stream.remaining_messages() {
        if let Message::Event { data, .. } = message {
            assert_eq!(data, sent[seen], "in order and whole");
            seen += 1;
        }
    }
    stream.expect_clean_close();
    seen
}

/// Reads a stalled WebSocket's events and drop notices, its `closing` frame and close code 1013. Returns the index in
/// `sent` after the last delivered event, and the `closing` frame's positions.
#[track_caller]
fn read_stalled_websocket_to_close(ws: &mut Ws, sent: &[String], session: &str) -> (usize, Value) {
    read_rest_of_stalled_websocket(ws, sent, 0, session)
}

/// Continues like [`read_stalled_websocket_to_close`] after the first `passed` events have been read.
#[track_caller]
fn read_rest_of_stalled_websocket(ws: &mut Ws, sent: &[String], mut passed: usize, session: &str) -> (usize, Value) {
    let mut last = passed;
    let closing = loop {
        let message = ws.read_text();
        if sent.get(passed) == Some(&message) {
            passed += 1;
            last = passed;
            continue;
        }
        let frame: Value = serde_json::from_str(&message).unwrap();
        if frame["type"] != "dropped" {
            break frame;
        }
        passed += frame["count"].as_u64().expect("a count") as usize;
    };
    let delivered = json!([{"sub": "s", "session": session, "epoch": 0, "seq": last}]);
    assert_eq!(closing, json!({"type": "closing", "reason": "slow-consumer", "delivered": delivered}));
    ws.expect_close(1013);
    (last, delivered)
}

// ── isolation ──

#[test]
fn stalled_consumers_are_disconnected_and_resume_without_affecting_others() {
    const EVENTS: u64 = 10_000;
    let relay = Relay::start(|options| {
        options.env("AEP_MAX_BODY", 1024 * KIB);
    });
    let mut flock = ConsumerPool::new();
    flock.add_streams(&relay, 20, &[]);
    flock.add_websockets(&relay, 20, "{}");
    let mut streams: Vec<Sse> = (0..3).map(|_| Sse::open_with_small_buffer(&relay, &[])).collect();
    let mut sockets: Vec<Ws> = (0..3)
        .map(|_| {
            let mut ws = Ws::connect_with_small_buffer(&relay, "consumer", "watcher", "{}");
            ws.subscribe("s", "");
            ws
        })
        .collect();

    let sent = kilobyte_events("s", 1..=EVENTS, "notice");
    let mut positions: Vec<(usize, Option<Value>)> = Vec::new();
    thread::scope(|scope| {
        let publisher = scope.spawn(|| publish_in_batches(&relay, &sent));
        let healthy = scope.spawn(|| {
            let mut next = vec![0; flock.len()];
            flock.read_until_goal(next.len() * sent.len(), |member, piece| {
                assert_ne!(piece, ChunkOrFrame::End, "consumer {member} was cut");
                for event in piece.events() {
                    assert!(event == sent[next[member]].as_bytes(), "consumer {member} at {}", next[member]);
                    next[member] += 1;
                }
                piece.events().count()
            });
        });
        // A reader that began before its own core had disconnected it would catch up, and its stream would never end.
        // After the disconnect, it has one second to read the rest.
        wait_until("all stalled readers are disconnected", || relay.metric_sum("slow_consumers", "") == 6);
        let sent = &sent;
        let streams: Vec<_> =
            streams.iter_mut().map(|stream| scope.spawn(|| (read_stalled_stream_to_end(stream, sent), None))).collect();
        let sockets: Vec<_> = sockets
            .iter_mut()
            .map(|ws| {
                scope.spawn(|| {
                    let (seen, delivered) = read_stalled_websocket_to_close(ws, sent, "s");
                    (seen, Some(delivered))
                })
            })
            .collect();
        positions.extend(streams.into_iter().chain(sockets).map(|reader| reader.join().unwrap()));
        publisher.join().unwrap();
        healthy.join().unwrap();
    });
    assert_eq!(relay.metric_sum("slow_consumers", ""), 6);
    assert_eq!(relay.metric_sum("dropped", ""), 0);

    for (seen, delivered) in positions {
        assert!(seen < sent.len(), "it was cut");
        let delivered = delivered.unwrap_or_else(|| json!([{"session": "s", "seq": seen}]));
        let replayed = Sse::replay(&relay, &[("from", &delivered.to_string())]);
        let replayed: Vec<&str> = replayed.iter().map(Message::data).collect();
        assert!(replayed == sent[seen..], "resumed exactly behind {seen}: {} events", replayed.len());
    }
}

/// Back-to-back bursts would overflow the small write queues. Backpressure must protect the consumers that keep
/// reading.
#[test]
#[ignore = "slow"]
fn active_consumers_stay_connected_with_the_smallest_queue() {
    for (body, batch) in [(BODY, 200), (64 * KIB, 50), (4 * KIB, 3)] {
        let relay = Relay::start(|options| {
            options.env("AEP_MAX_BODY", body);
        });
        let mut flock = ConsumerPool::new();
        flock.add_streams(&relay, 20, &[]);
        flock.add_websockets(&relay, 20, "{}");
        let sessions = ["a", "b", "c"];
        let sent: Vec<Vec<String>> =
            sessions.iter().map(|session| kilobyte_events(session, 1..=1500, "notice")).collect();
        thread::scope(|scope| {
            for events in &sent {
                scope.spawn(|| events.chunks(batch).for_each(|batch| relay.publish(batch)));
            }
            let mut next = vec![[0; 3]; flock.len()];
            flock.read_until_goal(flock.len() * 3 * 1500, |member, piece| {
                assert_ne!(piece, ChunkOrFrame::End, "consumer {member} was cut with bodies of {body}");
                for event in piece.events() {
                    let next = &mut next[member];
                    let which =
                        (0..3).find(|&which| sent[which].get(next[which]).is_some_and(|e| e.as_bytes() == event));
                    next[which
                        .unwrap_or_else(|| panic!("consumer {member} at {next:?} was cut with bodies of {body}"))] += 1;
                }
                piece.events().count()
            });
        });
        assert_eq!(relay.metric_sum("slow_consumers", ""), 0);
    }
}

// ── accounting ──

/// Counts the events that one consumer has received, and those reported to it as dropped.
struct DeliveryTally {
    next: u64,
    seen: u64,
    announced: u64,
    pending: u64,
}

impl DeliveryTally {
    fn new() -> Self {
        Self { next: 1, seen: 0, announced: 0, pending: 0 }
    }

    /// Records an event, and asserts that the drop notices since the previous event account exactly for any gap.
    #[track_caller]
    fn on_event(&mut self, data: &str) {
        let seq = event_seq(data);
        assert_eq!(seq, self.next + self.pending, "the announcement is exact");
        self.next = seq + 1;
        self.seen += 1;
        self.pending = 0;
    }

    #[track_caller]
    fn on_dropped(&mut self, count: u64) {
        assert!(count > 0);
        assert_eq!(self.pending, 0, "one announcement tells of all that is missing between two events");
        self.pending += count;
        self.announced += count;
    }
}

#[track_caller]
fn tally_sse_message(stream: &mut Sse, account: &mut DeliveryTally) {
    match stream.next_message() {
        Message::Event { data, .. } => account.on_event(&data),
        Message::Comment(text) => {
            let count = text.strip_prefix("dropped ").unwrap_or_else(|| panic!("{text:?}"));
            account.on_dropped(count.parse().expect("a count"));
        }
    }
}

#[track_caller]
fn tally_websocket_message(ws: &mut Ws, account: &mut DeliveryTally) {
    let message = ws.read_text();
    let value: Value = serde_json::from_str(&message).unwrap();
    if value["type"] == "dropped" {
        assert_eq!(value.as_object().unwrap().len(), 2, "type and count: {message}");
        account.on_dropped(value["count"].as_u64().expect("a count"));
    } else {
        account.on_event(&message);
    }
}

/// Guards against silent loss of events whose publishers were told that they were accepted.
#[test]
#[ignore = "slow"]
fn drop_notices_count_exactly_the_dropped_events() {
    const EVENTS: u64 = 20_000;
    let relay = Relay::start(|options| {
        options.env("AEP_MAX_BODY", BODY);
    });
    let mut stream = Sse::open_with_small_buffer(&relay, &[]);
    let mut ws = Ws::connect_with_small_buffer(&relay, "consumer", "watcher", "{}");
    ws.subscribe("s", "");
    let mut by_stream = DeliveryTally::new();
    let mut by_socket = DeliveryTally::new();
    // Ten events are read for every two hundred published.
    let mut seq = 0;
    while seq < EVENTS {
        let batch: Vec<String> =
            (1..=BATCH).map(|n| kilobyte_event("s", seq + n, if n % 2 == 0 { "info" } else { "debug" })).collect();
        relay.publish(&batch);
        seq += BATCH;
        for _ in 0..10 {
            tally_sse_message(&mut stream, &mut by_stream);
            tally_websocket_message(&mut ws, &mut by_socket);
        }
    }
    // Read until the number of missing events equals the relay's count of dropped events.
    while 2 * EVENTS - by_stream.seen - by_socket.seen > relay.metric_sum("dropped", "") {
        while by_stream.seen < EVENTS && has_pending_message(&mut stream) {
            tally_sse_message(&mut stream, &mut by_stream);
        }
        while by_socket.seen < EVENTS && has_pending_message(&mut ws) {
            tally_websocket_message(&mut ws, &mut by_socket);
        }
    }
    let dropped = relay.metric_sum("dropped", "");
    assert!(dropped > 0, "the readers fell behind");
    // One more event flushes any outstanding drop notice.
    relay.publish(&[kilobyte_event("s", EVENTS + 1, "notice")]);
    while by_stream.next <= EVENTS {
        tally_sse_message(&mut stream, &mut by_stream);
    }
    while by_socket.next <= EVENTS {
        tally_websocket_message(&mut ws, &mut by_socket);
    }
    for account in [&by_stream, &by_socket] {
        assert_eq!(account.seen + account.announced, EVENTS + 1, "seen + announced = published");
    }
    assert_eq!(by_stream.announced + by_socket.announced, dropped, "the metric agrees");
    assert_eq!(relay.metric_sum("slow_consumers", ""), 0, "nobody is cut for events that may be dropped");
}

/// Returns whether input is buffered or arrives within 50 ms.
fn has_pending_message(http: &mut Http) -> bool {
    if !http.unread_text().is_empty() {
        return true;
    }
    let stream = http.stream();
    stream.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
    let more = match retry_on_interrupt(|| stream.peek(&mut [0])) {
        Ok(count) => count > 0,
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => false,
        Err(error) => panic!("the connection broke: {error}"),
    };
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    more
}

#[test]
fn notice_severity_event_on_a_full_queue_disconnects_and_a_resume_recovers_dropped_events() {
    let relay = Relay::start(|options| {
        options.env("AEP_MAX_BODY", BODY);
        // On one core an event has been delivered once its publisher is answered.
        options.env("AEP_CORES", 1);
    });
    let mut ws = Ws::connect_with_small_buffer(&relay, "consumer", "watcher", "{}");
    ws.subscribe("s", "");
    let mut sent = Vec::new();
    while relay.metric_sum("dropped", "") == 0 {
        let from = sent.len() as u64 + 1;
        let batch = kilobyte_events("s", from..=from + BATCH - 1, "info");
        relay.publish(&batch);
        sent.extend(batch);
    }
    // Part of the queue is reserved for events that cannot be dropped. The consumer is disconnected only when that part
    // is full too.
    let notices = |sent: &[String], count: u64| {
        let from = sent.len() as u64 + 1;
        kilobyte_events("s", from..=from + count - 1, "notice")
    };
    let first = notices(&sent, 40);
    relay.publish(&first);
    sent.extend(first);
    assert_eq!(relay.metric_sum("slow_consumers", ""), 0, "room is kept for notices");
    let beyond = notices(&sent, 60);
    relay.publish(&beyond);
    sent.extend(beyond);
    wait_until("the cut comes last", || relay.metric_sum("slow_consumers", "") == 1);
    let (seen, delivered) = read_stalled_websocket_to_close(&mut ws, &sent, "s");
    assert!(seen < sent.len() - 1);
    let mut resumed = Ws::connect_with_role(&relay, "consumer", "watcher");
    resumed.subscribe("s", &format!(r#""from":{delivered}"#));
    resumed.expect_messages(&sent[seen..]);
}

// ── commands ──

#[test]
fn command_is_rejected_when_its_targets_queue_is_full() {
    let relay = Relay::start(|options| {
        options.token("sesame").env("AEP_MAX_BODY", BODY);
    });
    let mut target =
        Ws::connect_with_small_buffer(&relay, "both", "worker", r#"{"control":{"accepts":["control.cancel"]}}"#);
    target.send_text(event("own", 1).build());
    target.subscribe("s", r#""filter":{"session":"noise"}"#);
    let mut sender = Ws::connect_with_role(&relay, "consumer", "controller");
    // Droppable events fill the target's queue without disconnecting it. Repeat, because the kernel's socket buffers
    // grow at first.
    let mut seq = 0;
    let mut full = 0;
    while full < 5 {
        let dropped = relay.metric_sum("dropped", "");
        relay.publish(&kilobyte_events("noise", seq + 1..=seq + BATCH, "info"));
        seq += BATCH;
        full = if relay.metric_sum("dropped", "") > dropped { full + 1 } else { 0 };
    }
    assert_eq!(relay.metric_sum("slow_consumers", ""), 0);
    let large = format!(r#"{{"reason":"{}"}}"#, "x".repeat(BODY - 1000));
    let command = command_event("control.cancel", "own").data(&large).build();
    sender.send_text(&command);
    let refusal = sender.expect_error("no-route");
    let id = serde_json::from_str::<Value>(&command).unwrap()["id"].clone();
    assert_eq!(refusal["cause"], id);
    assert_eq!(relay.metric_sum("slow_consumers", ""), 1, "the target was cut");
    // The rejected command was not retained, and the claim has ended.
    let history = Sse::replay(&relay, &[("filter", r#"{"session":"own"}"#)]);
    assert_eq!(history.len(), 1, "{history:?}");
    sender.send_text(&command);
    sender.expect_error("no-route");
    // A target that keeps reading receives the same command.
    let mut target =
        Ws::connect_with_capabilities(&relay, "both", "worker", r#"{"control":{"accepts":["control.cancel"]}}"#);
    target.send_text(event("own", 2).build());
    target.sync_with_ping();
    sender.send_text(&command);
    sender.sync_with_ping();
    target.expect_messages(&[&command]);
}

// ── memory ──

#[test]
#[ignore = "slow"]
fn stalled_consumers_use_no_more_memory_than_their_queues() {
    const READERS: usize = 100;
    const QUEUE: usize = (64 + 64) * KIB;
    let relay = Relay::start(|options| {
        options.env("AEP_MAX_BODY", 64 * KIB).env("AEP_DELIVERY_BYTES", 1024 * KIB).env("AEP_BUFFER", 100);
    });
    let stalled: Vec<Sse> = (0..READERS).map(|_| Sse::open_with_small_buffer(&relay, &[])).collect();
    let before = relay.resident_kib();
    let mut healthy = Sse::open(&relay, "/stream");
    for batch in 0..1000 {
        let events = kilobyte_events("s", batch * 50 + 1..=batch * 50 + 50, "info");
        relay.publish(&events);
        healthy.expect_events(&events);
    }
    let grown = relay.resident_kib().saturating_sub(before) as usize * KIB;
    let bound = READERS * QUEUE + (16 << 20);
    assert!(grown < bound, "{} KiB for 50 MB of events and {READERS} stalled readers", grown / KIB);
    assert!(relay.metric_sum("dropped", "") > 0);
    assert_eq!(relay.metric_sum("slow_consumers", ""), 0);
    drop(stalled);
    wait_until("their backlog is given back", || relay.metric_sum("backlog_bytes", "") == 0);
}

#[test]
fn total_backlog_of_all_consumers_is_limited() {
    const BUDGET: usize = 1024 * KIB;
    let relay = Relay::start(|options| {
        options.env("AEP_MAX_BODY", 64 * KIB).env("AEP_DELIVERY_BYTES", 256 * KIB).env("AEP_BACKLOG_BYTES", BUDGET);
    });
    let stalled: Vec<Sse> = (0..40).map(|_| Sse::open_with_small_buffer(&relay, &[])).collect();
    let mut healthy = Sse::open(&relay, "/stream");
    let mut seq = 0;
    // Forty full queues would be five times the budget.
    while relay.metric_sum("slow_consumers", "") == 0 {
        assert!(seq < 100_000, "nobody was cut; backlog {}", relay.metric_sum("backlog_bytes", ""));
        let events = kilobyte_events("s", seq + 1..=seq + 50, "info");
        relay.publish(&events);
        healthy.expect_events(&events);
        seq += 50;
    }
    for _ in 0..100 {
        let events = kilobyte_events("s", seq + 1..=seq + 50, "info");
        relay.publish(&events);
        healthy.expect_events(&events);
        seq += 50;
        let backlog = relay.metric_sum("backlog_bytes", "") as usize;
        // The total may exceed the budget by one queue before the largest backlog's consumer is disconnected.
        assert!(backlog <= BUDGET + 128 * KIB, "{backlog} bytes");
    }
    assert!((relay.metric_sum("slow_consumers", "") as usize) < stalled.len(), "the largest go first, not all");
    wait_until("the log says so", || relay.stderr().contains("AEP_BACKLOG_BYTES is reached"));
}

#[test]
#[ignore = "slow"]
fn stalled_consumers_are_disconnected_before_a_new_one_with_a_larger_backlog() {
    let relay = Relay::start(|options| {
        options.env("AEP_CORES", 1).env("AEP_MAX_BODY", 1024 * KIB);
        options.env("AEP_DELIVERY_BYTES", 4096 * KIB).env("AEP_BACKLOG_BYTES", 2048 * KIB);
    });
    // Gives a new consumer an event that it does not read. Four later ones push that event into a backlog. With TLS,
    // the encrypted event is a backlog at once.
    let fall_behind = |index: usize, bytes: usize| {
        let session = format!("session-{index}");
        let stream = Sse::open_with_small_buffer(&relay, &[("filter", &json!({"session": session}).to_string())]);
        let unread = [event(&session, 1).data(&json!({"text": "x".repeat(bytes)}).to_string()).build()];
        relay.publish(&unread);
        (stream, unread)
    };
    let _stalled: Vec<_> = (0..4).map(|index| fall_behind(index, 900 * KIB)).collect();
    thread::sleep(Duration::from_secs(3));

    let (mut reader, unread) = fall_behind(4, 1000 * KIB);
    let three_are_disconnected = || relay.metric_sum("slow_consumers", "") >= 3;
    let later = (5..9).take_while(|_| !three_are_disconnected());
    let _later: Vec<_> = later.map(|index| fall_behind(index, 900 * KIB)).collect();
    wait_until("three consumers are disconnected", three_are_disconnected);
    reader.expect_events(&unread);
}

#[test]
#[ignore = "slow"]
fn a_replay_is_paced_by_the_socket() {
    const READERS: usize = 20;
    let relay = Relay::start(|options| {
        options.env("AEP_MAX_BODY", 64 * KIB).env("AEP_DELIVERY_BYTES", 1024 * KIB);
    });
    let mut sent = Vec::new();
    for session in ["a", "b"] {
        let events = kilobyte_events(session, 1..=8000, "notice");
        for batch in events.chunks(50) {
            relay.publish(batch);
        }
        sent.push(events);
    }
    let before = relay.resident_kib();
    let mut streams: Vec<Sse> =
        (0..READERS / 2).map(|_| Sse::open_with_small_buffer(&relay, &[("from", "all")])).collect();
    let mut sockets: Vec<Ws> = (0..READERS / 2)
        .map(|_| {
            let mut ws = Ws::connect_with_small_buffer(&relay, "consumer", "watcher", "{}");
            ws.subscribe("s", r#""from":"all""#);
            ws
        })
        .collect();
    // Each consumer starts a 16 MB replay, and then stalls on a full socket.
    let stream_firsts: Vec<String> = streams.iter_mut().map(Sse::next_event).collect();
    let socket_firsts: Vec<String> = sockets.iter_mut().map(Ws::read_text).collect();
    let last = kilobyte_event("a", 8001, "notice");
    relay.publish(&[&last]);
    sent[0].push(last);
    let grown = relay.resident_kib().saturating_sub(before) as usize * KIB;
    assert!(grown < READERS * 128 * KIB + (8 << 20), "{} KiB for {READERS} stalled replays", grown / KIB);
    assert_eq!(relay.metric_sum("slow_consumers", ""), 0, "a replay waits for its reader");

    // Once the consumers read on, each session arrives complete and in order, with the live event last in its session.
    let sent = &sent;
    let check = |first: String, mut read: Box<dyn FnMut() -> String + '_>| {
        let mut next = [0, 0];
        let mut data = first;
        loop {
            let which = (0..2).find(|&which| sent[which].get(next[which]) == Some(&data));
            next[which.unwrap_or_else(|| panic!("out of order at {next:?}: {}", &data[..100]))] += 1;
            if next == [8001, 8000] {
                return;
            }
            data = read();
        }
    };
    thread::scope(|scope| {
        for (stream, first) in streams.iter_mut().zip(stream_firsts) {
            scope.spawn(move || check(first, Box::new(|| stream.next_event())));
        }
        for (ws, first) in sockets.iter_mut().zip(socket_firsts) {
            scope.spawn(move || check(first, Box::new(|| ws.read_text())));
        }
    });
}

/// Guards against memory that grows with each event when there are many consumers.
#[test]
fn memory_is_flat_once_the_replay_buffer_is_full() {
    const READERS: usize = 500;
    const HALF: u64 = 400;
    let relay = Relay::start(|options| {
        options.env("AEP_BUFFER", 100);
    });
    let mut flock = ConsumerPool::new();
    flock.add_streams(&relay, READERS, &[]);
    let mut resident = Vec::new();
    for half in 0..3 {
        let sent = kilobyte_events("s", half * HALF + 1..=(half + 1) * HALF, "info");
        thread::scope(|scope| {
            scope.spawn(|| {
                for event in sent.chunks(20) {
                    relay.publish(event);
                }
            });
            flock.read_until_goal(READERS * sent.len(), |_, piece| piece.events().count());
        });
        resident.push(relay.resident_kib());
    }
    // The first round fills the buffer and the queues. Later rounds must not add memory.
    let slack = resident[0] / 10 + 2048;
    assert!(resident[2] < resident[1] + slack && resident[1] < resident[0] + slack, "KiB: {resident:?}");
    assert_eq!(relay.metric_sum("dropped", ""), 0);
}

/// Connects an agent that claims the session `mine`, subscribes to `busy` with `members`, and does not read.
fn connect_non_reading_agent(relay: &Relay, members: &str) -> Ws {
    let mut agent =
        Ws::connect_with_small_buffer(relay, "emitter", "lagging", r#"{"control":{"accepts":["control.cancel"]}}"#);
    agent.send_text(event("mine", 0).build());
    agent.subscribe("s", &format!(r#""filter":{{"session":"busy"}}{members}"#));
    agent
}

fn send_cancel_command(sender: &mut Ws, id: &str) -> String {
    let sent = command_event("control.cancel", "mine").id(id).build();
    sender.send_text(&sent);
    sender.sync_with_ping();
    sent
}

#[test]
fn commands_overtake_the_events_queued_for_a_lagging_agent_and_keep_their_order() {
    // The smallest delivery memory moves the queued events to the agent's backlog.
    for (delivery_bytes, members) in [(64 << 20, ""), (64 << 20, r#","cursor":"now""#), (BODY + 64 * KIB, "")] {
        let relay = Relay::start(|options| {
            options.token("secret").env("AEP_MAX_BODY", BODY).env("AEP_QUEUE_BYTES", 16 << 20);
            options.env("AEP_DELIVERY_BYTES", delivery_bytes);
        });
        let mut agent = connect_non_reading_agent(&relay, members);
        let mut sender = Ws::connect_with_role(&relay, "consumer", "page");
        let events = kilobyte_events("busy", 1..=6000, "debug");
        let mut commands = Vec::new();
        for (index, part) in events.chunks(2000).enumerate() {
            publish_in_batches(&relay, part);
            commands.push(send_cancel_command(&mut sender, &format!("c{index}")));
        }

        let messages =
            std::iter::repeat_with(|| agent.read_text()).filter(|text| !text.starts_with(r#"{"type":"cursor""#));
        let received: Vec<String> = messages.take(events.len() + commands.len()).collect();
        let last = received.iter().position(|message| message == &commands[2]).unwrap();
        assert!(last < 600, "{last} events of 1 KiB came before the last command");
        let (got_commands, got_events): (Vec<_>, Vec<_>) =
            received.into_iter().partition(|text| commands.contains(text));
        assert_eq!(got_commands, commands);
        assert!(got_events == events, "the events are complete and in order");
    }
}

#[test]
fn closing_frame_reports_the_last_event_sent_although_a_command_overtook_others() {
    let relay = Relay::start(|options| {
        options.token("secret").env("AEP_MAX_BODY", BODY).env("AEP_QUEUE_BYTES", 2 << 20);
    });
    let mut agent = connect_non_reading_agent(&relay, "");
    // A second subscription gives the agent its own position log.
    agent.subscribe("other", r#""filter":{"session":"other"}"#);
    let events = kilobyte_events("busy", 1..=5000, "warning");
    publish_in_batches(&relay, &events[..1500]);
    let sent = send_cancel_command(&mut Ws::connect_with_role(&relay, "consumer", "page"), "c");
    let mut passed = 0;
    while agent.read_text() != sent {
        passed += 1;
    }
    assert!(passed < 600, "{passed} events came before the command");
    // The agent has a second to read its `closing` message, so publishing stops as soon as it is disconnected.
    for batch in events[1500..].chunks(50).take_while(|_| relay.metric_sum("slow_consumers", "") == 0) {
        relay.publish(batch);
    }
    // This checks the reported position against the last event received.
    let (last, _) = read_rest_of_stalled_websocket(&mut agent, &events, passed, "busy");
    assert!(last < 1500, "the relay discarded events that the command had overtaken");
}

#[test]
fn a_finite_response_waits_for_a_reader_that_pauses() {
    let relay = Relay::start_default();
    let large = event("s", 1).data(&format!(r#"{{"text":"{}"}}"#, "x".repeat(2 << 20))).build();
    relay.publish(&[&large]);
    let from = r#"[{"session":"s","epoch":0,"seq":0}]"#;
    let mut replays =
        [("from", from), ("cursor", "start")].map(|start| Sse::open_with_small_buffer(&relay, &[start, ("live", "0")]));
    let mut history = Http::connect_with_small_buffer(&relay);
    history.send(request_bytes("GET", "/history?session=s", &[("Connection", "close")], b""));
    // A closing connection whose peer does not answer is given up after five seconds at most.
    thread::sleep(Duration::from_secs(7));
    for replay in &mut replays {
        let chunks: Vec<_> = std::iter::from_fn(|| replay.read_chunk()).collect();
        let is_complete = String::from_utf8(chunks.concat()).unwrap().contains(&large);
        assert!(is_complete, "the replay lacks its event");
    }
    assert!(history.read_response().text().contains(&large), "the history lacks its event");
}
