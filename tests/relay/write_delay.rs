//! The write delay: which events wait, which take the waiting ones along, and that waiting makes no consumer slow. Also
//! what the log says about a reader that stops during a drain.

use std::time::{Duration, Instant};

use crate::support::*;

/// The longest delay, so that the tests can look at what has been written before it ends.
const DELAY: Duration = Duration::from_secs(5);

fn start_relay(configure: impl FnOnce(&mut Options)) -> Relay {
    Relay::start(|options| configure(options.env("AEP_WRITE_DELAY", DELAY.as_secs()).env("AEP_CORES", 1)))
}

/// Returns whether the relay has written bytes that `consumer` has not read. The relay has one core, so it has flushed
/// earlier events by the time it answers a further request.
fn has_unread_bytes(relay: &Relay, consumer: &Http) -> bool {
    relay.fetch_healthz();
    consumer.stream().set_nonblocking(true).unwrap();
    let has_arrived = consumer.stream().peek(&mut [0]).is_ok();
    consumer.stream().set_nonblocking(false).unwrap();
    has_arrived
}

/// Publishes `event`, and checks that the relay holds it back, unless the delay since `began` may be over.
#[track_caller]
fn publish_and_expect_delayed(relay: &Relay, consumer: &Http, event: &str, began: Instant) {
    relay.publish(&[event]);
    assert!(!has_unread_bytes(relay, consumer) || began.elapsed() >= DELAY, "{event} was not delayed");
}

#[test]
fn urgent_events_commands_and_replies_flush_delayed_events() {
    let relay = start_relay(|options| {
        options.token("secret");
    });
    let mut stream = Sse::open(&relay, "/stream");
    let mut socket = Ws::connect_consumer(&relay, "{}");
    let mut agent =
        Ws::connect_with_capabilities(&relay, "emitter", "coder", r#"{"control":{"accepts":["control.cancel"]}}"#);
    let began = Instant::now();
    let first = event("s", 0).build();
    agent.send_text(&first);
    agent.sync_with_ping();
    assert!(
        has_unread_bytes(&relay, &stream) && has_unread_bytes(&relay, &socket),
        "the first event is written at once"
    );
    stream.expect_events(&[&first]);
    socket.expect_messages(&[&first]);

    let mut operator = Ws::connect_with_role(&relay, "consumer", "operator");
    for (seq, urgent) in [
        (1, event("s", 2).severity("warning")),
        (3, event("s", 4).kind("attention.requested")),
        (5, command_event("control.cancel", "s")),
    ] {
        let events = [event("s", seq).severity(if seq == 1 { "notice" } else { "info" }).build(), urgent.build()];
        publish_and_expect_delayed(&relay, &stream, &events[0], began);
        assert!(!has_unread_bytes(&relay, &socket) || began.elapsed() >= DELAY);
        operator.send_text(&events[1]);
        operator.sync_with_ping();
        if seq == 5 {
            agent.expect_messages(&events[1..]);
        }
        assert!(has_unread_bytes(&relay, &stream) && has_unread_bytes(&relay, &socket), "{} was delayed", events[1]);
        stream.expect_events(&events);
        socket.expect_messages(&events);
    }

    let held = event("s", 6).build();
    publish_and_expect_delayed(&relay, &socket, &held, began);
    socket.send_text(r#"{"type":"ping","t":1}"#);
    relay.fetch_healthz();
    assert!(has_unread_bytes(&relay, &socket));
    socket.expect_messages(&[held.as_str(), r#"{"type":"pong","t":1}"#]);
}

#[test]
fn delayed_events_arrive_in_few_writes_when_the_delay_ends() {
    let relay = start_relay(|options| {
        options.env("AEP_WRITE_DELAY", "200ms");
    });
    let mut streams: Vec<Sse> = (0..20).map(|_| Sse::open(&relay, "/stream")).collect();
    let events: Vec<String> = (1..=40).map(|seq| event("s", seq).build()).collect();
    let before = relay.metric_sum("writes", "");
    let began = Instant::now();
    events.iter().for_each(|event| relay.publish(&[event]));
    streams.iter_mut().for_each(|stream| stream.expect_events(&events));
    // The other writes are the responses to the publisher and to the first request for metrics.
    let writes = relay.metric_sum("writes", "") - before - 41;
    let periods = u64::try_from(began.elapsed().as_millis() / 199).unwrap();
    assert!(writes <= 20 * (periods + 1) + 2, "{writes} writes in {periods} periods");
}

#[test]
fn delayed_bytes_do_not_count_towards_the_queue_limit() {
    let relay = start_relay(|options| {
        options.env("AEP_MAX_BODY", "100KiB").env("AEP_QUEUE_BYTES", "164KiB");
    });
    let mut stream = Sse::open(&relay, "/stream");
    let padded = |seq, len| event("s", seq).string_field("pad", &"x".repeat(len)).build();
    let events = [padded(1, 0), padded(2, 8000), padded(3, 100_000)];
    events.iter().for_each(|event| relay.publish(&[event]));
    stream.expect_events(&events);
    assert_eq!((relay.metric_sum("dropped", ""), relay.metric_sum("slow_consumers", "")), (0, 0));
}

#[test]
fn a_reload_changes_the_delay_and_a_shutdown_delivers_held_events() {
    let file = crate::support::scratch_path("write-delay.toml");
    std::fs::write(&file, "").unwrap();
    let mut relay = Relay::start(|options| {
        options.env("AEP_CONFIG", file.display()).env("AEP_CORES", 1);
    });
    let mut stream = Sse::open(&relay, "/stream");
    let events: Vec<String> = (0..4).map(|seq| event("s", seq).build()).collect();
    let reload = |relay: &Relay, seconds: u64, count| {
        std::fs::write(&file, format!("write-delay = {seconds}\n")).unwrap();
        relay.signal("HUP");
        wait_until("the relay has reloaded", || relay.stderr().matches("reloaded: ").count() == count);
        relay.fetch_healthz();
    };
    for (round, pair) in events.chunks(2).enumerate() {
        reload(&relay, DELAY.as_secs(), 2 * round + 1);
        let began = Instant::now();
        relay.publish(&pair[..1]);
        if round == 0 {
            stream.expect_events(&pair[..1]);
            publish_and_expect_delayed(&relay, &stream, &pair[1], began);
            reload(&relay, 0, 2);
            assert!(has_unread_bytes(&relay, &stream));
            stream.expect_events(&pair[1..]);
        } else {
            relay.publish(&pair[1..]);
            relay.signal("TERM");
            stream.expect_events(pair);
        }
    }
    assert!(relay.wait_for_exit().success());
    std::fs::remove_file(file).unwrap();
}

#[test]
fn log_counts_consumers_disconnected_during_the_drain() {
    let mut relay = Relay::start_default();
    let _paused_stream = Sse::open_with_small_buffer(&relay, &[]);
    let mut paused_socket = Ws::connect_with_small_buffer(&relay, "consumer", "paused", "{}");
    paused_socket.subscribe("s", "");
    let _idle = Sse::subscribe(&relay, &[("filter", r#"{"session":"other"}"#)]);
    for seq in 1..=8 {
        relay.publish(&[event("s", seq).string_field("pad", &"x".repeat(500_000)).build()]);
    }
    wait_until("both consumers' sockets are full", || relay.metric_sum("lagging", "64KiB") == 2);
    assert!(relay.terminate().success());
    wait_until("the last line is logged", || relay.stderr().contains("exiting"));
    let log = relay.stderr();
    assert!(
        log.contains("received all queued data; exiting connections=2") && !log.contains("all connections"),
        "{log}"
    );
}
