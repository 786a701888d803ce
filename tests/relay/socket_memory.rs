//! The kernel memory of consumers that stop reading stays within the budget, and healthy consumers lose nothing.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::thread;
use std::time::Duration;

use crate::support::*;

const MIB: usize = 1 << 20;

/// Returns the bytes in the send queues of the relay's sockets.
fn kernel_send_queue_bytes(relay: &Relay) -> usize {
    socket_queues::queued_bytes(relay).unsent
}

/// Returns an event of about `bytes` bytes that compresses badly.
fn incompressible_event(session: &str, seq: u64, bytes: usize) -> String {
    let mut hasher = DefaultHasher::new();
    let mut letter = |index: usize| {
        (seq, index).hash(&mut hasher);
        char::from(b'A' + (hasher.finish() % 26) as u8)
    };
    let text: String = (0..bytes).map(&mut letter).collect();
    event(session, seq).severity("warning").data(&format!(r#"{{"text":"{text}"}}"#)).build()
}

/// Starts a relay whose sockets may hold 8 MiB: 4 MiB of backlog, and 16 KiB for each of 256 connections.
fn start_relay_with_small_socket_budget(configure: impl FnOnce(&mut Options)) -> Relay {
    Relay::start(|options| {
        options.env("AEP_CORES", 2).env("AEP_MAX_BODY", MIB).env("AEP_MAX_CONNECTIONS", 256);
        configure(options.env("AEP_BACKLOG_BYTES", 4 * MIB));
    })
}

/// Publishes the events one by one to a consumer that reads them. Returns the most kernel memory seen meanwhile.
fn deliver_and_measure_peak_kernel_bytes(relay: &Relay, events: &[String]) -> usize {
    let mut healthy = Sse::subscribe(relay, &[]);
    let mut most = 0;
    for group in events.chunks(events.len().div_ceil(8)) {
        for event in group {
            relay.publish(&[event]);
            healthy.expect_events(&[event]);
        }
        most = most.max(kernel_send_queue_bytes(relay));
    }
    most
}

#[test]
#[ignore = "slow"]
fn a_thousand_vanished_consumers_fit_in_a_budget_of_256_mib() {
    ConsumerPool::raise_descriptor_limit();
    let relay = Relay::start(|options| {
        options.env("AEP_CORES", 2).env("AEP_MEMORY", "256MiB");
    });

    // The sockets' part of the budget depends on the connection limit. Each socket may also always hold 8 KiB.
    let limit = |name| relay.metric_sum("limit", name) as usize;
    let allowed = limit("backlog-bytes") + (limit("max-connections") << 14) + (1001 << 13);
    assert!(allowed < 100 * MIB);

    let vanished: Vec<_> = (0..1000).map(|_| Sse::subscribe(&relay, &[])).collect();
    vanished.iter().for_each(|stream| stream.start_dropping_packets());
    let events: Vec<_> = (1..=16).map(|seq| incompressible_event("s", seq, 40_000)).collect();
    let most = deliver_and_measure_peak_kernel_bytes(&relay, &events);
    assert!(most < allowed, "the sockets hold {} MiB", most / MIB);

    wait_until("the metric reports the kernel memory", || {
        let reported = relay.metric_sum("socket_bytes", "") as usize;
        let held = kernel_send_queue_bytes(&relay);
        // The metric includes the kernel's overhead for each segment.
        held > 16 * MIB && (held..2 * held).contains(&reported)
    });
    let large = [incompressible_event("s", 17, 3 * MIB)];
    assert!(deliver_and_measure_peak_kernel_bytes(&relay, &large) < allowed);
}

#[test]
#[ignore = "needs other programs"]
fn kernel_memory_of_stalled_sockets_is_limited_with_every_transport_and_event_size() {
    let transports = ["plain", "no io_uring", "gzip", "tls"];
    for (transport, event_bytes) in
        transports.into_iter().flat_map(|transport| [(transport, 4_000), (transport, 400_000)])
    {
        let relay = start_relay_with_small_socket_budget(|options| {
            match transport {
                "no io_uring" => options.env("AEP_IO_URING", "off"),
                "gzip" => options.env("AEP_COMPRESSION", "on"),
                "tls" => options.tls(Certificate::shared_for_all_tests()),
                _ => options,
            };
        });
        let stall = |_| {
            let mut http = Http::connect_with_small_buffer(&relay);
            let fields = [("Accept-Encoding", "gzip")];
            http.send(request_bytes("GET", "/stream", &fields, b""));
            assert_eq!(http.read_response_head().status, 200);
            http
        };
        let _stalled: Vec<_> = (0..100).map(stall).collect();
        let events: Vec<_> =
            (1..=400_000 / event_bytes).map(|seq| incompressible_event("s", seq as u64, event_bytes)).collect();
        let most = deliver_and_measure_peak_kernel_bytes(&relay, &events);
        assert!(most < 10 * MIB, "{transport}, events of {event_bytes} bytes: the sockets hold {most} bytes");
    }
}

#[test]
fn consumers_that_read_are_not_disconnected_by_a_burst_above_the_socket_budget() {
    let relay = start_relay_with_small_socket_budget(|_| {});
    let events: Vec<_> = (1..=3).map(|seq| incompressible_event("s", seq, 200_000)).collect();
    let mut streams: Vec<_> = (0..100).map(|_| Sse::subscribe(&relay, &[])).collect();
    thread::scope(|scope| {
        for stream in &mut streams {
            scope.spawn(|| stream.expect_events(&events));
        }
        relay.publish(&events);
    });
    wait_until("the sockets are empty", || {
        kernel_send_queue_bytes(&relay) == 0 && relay.metric_sum("socket_bytes", "") == 0
    });
}

/// Connects 50 consumers that will not read, and 50 that receive no packets.
fn connect_unresponsive_consumers(relay: &Relay) -> (Vec<Sse>, Vec<Sse>) {
    let (paused, unreachable): (Vec<_>, Vec<_>) =
        (0..50).map(|_| (Sse::open_with_small_buffer(relay, &[]), Sse::subscribe(relay, &[]))).unzip();
    unreachable.iter().for_each(|stream| stream.start_dropping_packets());
    (paused, unreachable)
}

#[test]
fn consumers_that_pause_or_lose_packets_for_seconds_lose_nothing_while_socket_memory_is_short() {
    let relay = start_relay_with_small_socket_budget(|_| {});
    let (paused, unreachable) = connect_unresponsive_consumers(&relay);
    let events = [incompressible_event("s", 1, 400_000)];
    relay.publish(&events);
    wait_until("the budget is used up", || relay.metric_sum("socket_bytes", "") as usize > 7 * MIB);
    thread::sleep(Duration::from_secs(4));
    unreachable.iter().for_each(|stream| stream.stop_dropping_packets());
    thread::scope(|scope| {
        for mut stream in unreachable.into_iter().chain(paused) {
            let events = &events;
            scope.spawn(move || stream.expect_events(events));
        }
    });
    assert_eq!(relay.metric_sum("slow_consumers", ""), 0);
}

#[test]
#[ignore = "slow"]
fn consumers_that_stay_stalled_are_reset_until_a_quarter_of_the_socket_budget_is_free() {
    let relay = start_relay_with_small_socket_budget(|options| _ = options.override_timeout_ms("SOCKET_RESET", 5000));
    let _absent = connect_unresponsive_consumers(&relay);
    relay.publish(&[incompressible_event("s", 1, 400_000)]);
    // This is shorter than the timeout that ends any connection without progress.
    wait::wait_with_timeout(Duration::from_secs(75), "consumers are reset", || {
        relay.metric_sum("slow_consumers", "") > 0
    });
    wait_until("a quarter is free again", || relay.metric_sum("socket_bytes", "") as usize <= 6 * MIB);
    wait_until("the limit is logged", || relay.stderr().contains("AEP_BACKLOG_BYTES is reached"));
    assert!(relay.metric_sum("slow_consumers", "") < 30, "more connections were reset than necessary");
}

#[test]
#[ignore = "slow"]
fn unsent_bytes_of_closed_sockets_count_towards_the_socket_budget() {
    let relay = start_relay_with_small_socket_budget(|options| {
        options.env("AEP_MAX_BODY", 512 << 10);
    });
    let mut stalled = Vec::new();
    for round in 0..10 {
        // Six sockets leave the budget more than half empty, so they are closed normally at first.
        stalled.extend((0..6).map(|_| Sse::open_with_small_buffer(&relay, &[])));
        for seq in 0..4 {
            relay.publish(&[incompressible_event("s", 4 * round + seq, 300_000)]);
        }
        wait_until("the consumers are disconnected", || relay.metric_sum("connections", "sse") == 0);
        let held = kernel_send_queue_bytes(&relay);
        assert!(held < 10 * MIB, "round {round}: the sockets hold {held} bytes");
    }
    assert!(kernel_send_queue_bytes(&relay) > MIB, "the first consumers can still read what they were sent");
    let _admitted: Vec<_> = (0..250).map(|_| Sse::subscribe(&relay, &[])).collect();
}

/// Requests a history of about 200 KB, and shuts down the sending side once the response has begun.
fn start_half_closed_download(relay: &Relay) -> Http {
    let mut http = Http::connect_with_small_buffer(relay);
    http.send(request_bytes("GET", "/history?session=stored", &[], b""));
    http.stream().peek(&mut [0]).unwrap();
    http.shutdown_write();
    http
}

fn publish_200_kb_session(relay: &Relay) {
    relay.publish(&(1..=10).map(|seq| incompressible_event("stored", seq, 20_000)).collect::<Vec<_>>());
}

#[test]
fn a_half_closed_client_gets_its_whole_response_while_socket_memory_is_short() {
    let relay = start_relay_with_small_socket_budget(|options| _ = options.env("AEP_CORES", 1));
    publish_200_kb_session(&relay);
    let mut downloads: Vec<_> = (0..30).map(|_| start_half_closed_download(&relay)).collect();
    wait_until("over half of the budget is in use", || relay.metric_sum("socket_bytes", "") as usize > 4 * MIB);
    for http in &mut downloads {
        assert!(http.read_response().text().len() > 200_000);
        http.expect_clean_close();
    }
}

#[test]
fn aborted_downloads_do_not_count_towards_the_socket_budget() {
    let relay = start_relay_with_small_socket_budget(|_| {});
    publish_200_kb_session(&relay);
    let downloads: Vec<_> = (0..10).map(|_| start_half_closed_download(&relay)).collect();
    wait_until("the responses are counted", || relay.metric_sum("socket_bytes", "") as usize > MIB / 2);
    drop(downloads);
    wait_until("nothing is counted", || relay.metric_sum("socket_bytes", "") == 0);
}

#[test]
#[ignore = "slow"]
fn a_probe_closes_a_vanished_claimant_but_not_one_that_is_too_busy_to_read() {
    let relay = Relay::start(|options| {
        options.token("secret");
    });
    let claim = |name: &str, session: &str| {
        let mut agent =
            Ws::connect_with_small_buffer(&relay, "emitter", name, r#"{"control":{"accepts":["control.cancel"]}}"#);
        agent.send_text(event(session, 0).build());
        agent.sync_with_ping();
        agent
    };
    // The first leaves its socket writable, and the second fills it.
    let mut busy = [10, 100].map(|count| {
        let mut agent = claim(&format!("busy-{count}"), &format!("claimed-{count}"));
        agent.subscribe("s", &format!(r#""filter":{{"session":"events-{count}"}}"#));
        let events: Vec<_> =
            (1..=count).map(|seq| incompressible_event(&format!("events-{count}"), seq, 10_000)).collect();
        relay.publish(&events);
        (agent, events)
    });
    let vanished = claim("vanished", "claimed-last");
    vanished.start_dropping_packets();
    let _rivals =
        ["claimed-10", "claimed-100", "claimed-last"].map(|session| claim(&format!("rival-{session}"), session));

    wait_until("the vanished claimant is disconnected", || relay.metric_sum("endings", "silent") > 0);
    for (agent, events) in &mut busy {
        agent.expect_messages(events);
        agent.sync_with_ping();
    }
}
