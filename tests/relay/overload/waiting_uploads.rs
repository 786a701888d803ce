//! The limit on complete bodies and messages that wait for a disk or a rate limit.

use std::io::Write;
use std::thread;
use std::time::{Duration, SystemTime};

use super::*;

const LARGE: usize = 200 * KIB;

fn gzip_request(protocol: Protocol, number: usize, padding: usize) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    encoder.write_all(protocol.event(number, padding).as_bytes()).unwrap();
    request_bytes(
        "POST",
        protocol.path(),
        &[JSON, MAIN_TOKEN, ("content-encoding", "gzip")],
        &encoder.finish().unwrap(),
    )
}

/// Sends a request that the relay reads in full, and cannot answer yet.
fn send_waiting_post(relay: &Relay, request: &[u8]) -> Http {
    let mut client = send(relay, request);
    client.shutdown_write();
    assert_eq!(client.read_exact(9), b"HTTP/1.1 ");
    client
}

/// Exceeds the limit with the events numbered 0 to 4, whose clients leave.
fn fill_with_bodies(relay: &Relay, protocol: Protocol) {
    for number in 0..5 {
        send_waiting_post(relay, &protocol.request(number, 250 * KIB));
    }
}

fn expect_large_and_gzipped_posts_to_pass(relay: &Relay, protocol: Protocol) {
    for request in [protocol.request(1000, LARGE), gzip_request(protocol, 1001, 0), gzip_request(protocol, 1002, LARGE)]
    {
        assert_eq!(send(relay, &request).read_response().status, 202, "{protocol:?}");
    }
}

#[test]
#[ignore = "needs Python"]
fn a_stall_refuses_large_bodies_after_the_timeout_and_keeps_small_ones() {
    for protocol in Protocol::BOTH {
        let relay = start_relay(|options| _ = options.env("AEP_BODY_TIME", 2));
        let stall = protocol.stall_disk(&relay);
        fill_with_bodies(&relay, protocol);

        let small = [protocol.request(5, 31 * KIB), gzip_request(protocol, 6, 0)].map(|request| send(&relay, &request));
        // The first of these could arrive in the same read as its head.
        let large = [33 * KIB, LARGE].map(|padding| send(&relay, &protocol.request(7, padding)));
        for mut client in large {
            let refusal = client.read_response();
            assert!(refusal.status == 503 && refusal.text().contains("AEP_RECEIVE_BYTES"), "{refusal:?}");
        }
        expect_large_and_gzipped_posts_to_pass(&relay, protocol.other());

        drop(stall);
        for mut client in small {
            assert_eq!(client.read_response().status, 202);
        }
        wait_until("no input is left", || input_bytes(&relay) == 0);
        assert_eq!(protocol.stored_events(&relay), 7);
    }
}

#[test]
#[ignore = "needs Python"]
fn a_burst_stays_unread_during_a_stall_and_is_then_accepted() {
    const POSTS: usize = 60;

    for (protocol, cores) in [(Protocol::Activity, 1), (Protocol::Activity, 8), (Protocol::Sessions, 2)] {
        let relay = &start_relay(|options| _ = options.env("AEP_CORES", cores));
        let stall = protocol.stall_disk(relay);

        thread::scope(|scope| {
            for number in 0..POSTS {
                scope.spawn(move || assert_eq!(protocol.post(relay, number, LARGE).status, 202));
            }
            wait_for_connections(relay, POSTS as u64);
            wait_until("the limit is reached", || input_bytes(relay) >= MIB);

            expect_large_and_gzipped_posts_to_pass(relay, protocol.other());
            let read = relay.metric_sum("network_receive_bytes", "") as usize;
            assert!(read < POSTS * LARGE * 3 / 4, "{read} bytes were read");
            drop(stall);
        });

        assert_eq!(protocol.stored_events(relay), POSTS);
        wait_until("no input is left", || input_bytes(relay) == 0);
    }
}

#[test]
#[ignore = "needs Python"]
fn a_session_event_that_expires_while_its_upload_is_paused_reaches_open_streams() {
    const LIFETIME: Duration = Duration::from_secs(5);
    let relay = start_relay(|options| _ = options.env("AEP_BODY_TIME", 600).env("AEP_CORES", 1));
    let target = "/aep/events?session_id=reader";
    let mut stream = Sse::open(&relay, target);
    let subscription = session_event("watch", "subscription.requested", r#"{"types":"context.*"}"#);
    assert_eq!(relay.request("POST", target, &[JSON], subscription.as_bytes()).json()["accepted"], 1);

    let request_sent_at = |now: SystemTime| {
        let line = |id, padding, expiry| {
            let payload =
                format!(r#""{}","expires_at":"{}""#, "a".repeat(padding), humantime::format_rfc3339_millis(expiry));
            session_event(id, "context.updated", &payload)
        };
        let day = Duration::from_secs(86_400);
        let lines =
            [line("stale", 60 * KIB, now - day), line("delayed", 0, now + LIFETIME), line("last", 0, now + day)];
        request_bytes("POST", "/aep/events", &[("content-type", "application/x-ndjson")], lines.join("\n").as_bytes())
    };

    let stall = Protocol::Sessions.stall_disk(&relay);
    fill_with_bodies(&relay, Protocol::Sessions);
    let waiting = input_bytes(&relay);
    let mut publisher = send(&relay, &request_sent_at(SystemTime::now())[..50 * KIB]);
    wait_until("the upload is paused", || input_bytes(&relay) >= waiting + 16 * KIB);

    // The expiry times are in the second part, so the lifetime starts during the pause.
    publisher.send(&request_sent_at(SystemTime::now())[50 * KIB..]);
    thread::sleep(LIFETIME);
    drop(stall);
    assert_eq!(publisher.read_response().json()["accepted"], 3);

    let mut events = std::iter::repeat_with(|| stream.next_message().json());
    let first = events.find(|event| event["type"] == "context.updated").unwrap();
    assert_eq!(first["id"], "delayed");
}

#[test]
#[ignore = "needs Python"]
fn short_gzip_bodies_that_inflate_to_large_ones_are_limited_too() {
    let relay = start_relay(|options| _ = options.env("AEP_BODY_TIME", 1).env("AEP_CORES", 1));
    let _stall = Protocol::Activity.stall_disk(&relay);

    let requests = (0..100).map(|number| gzip_request(Protocol::Activity, number, 50 * KIB));
    let _clients: Vec<Http> = requests.map(|request| send(&relay, &request)).collect();

    wait_until("most are refused", || relay.metric_sum("requests", "5xx") >= 60);
}

#[test]
#[ignore = "needs Python"]
fn messages_of_reconnecting_websockets_count_until_the_disk_responds() {
    let relay = start_relay(|options| {
        _ = options
            .env("AEP_BODY_TIME", 1)
            .env("AEP_ADMIN", 0)
            .env("AEP_ADMIN_TOKEN", "admin")
            .env("AEP_ADMIN_HOSTS", "relay.internal")
    });
    let stall = Protocol::Activity.stall_disk(&relay);
    let admin = |method, target: &str| {
        let mut http = Http::connect_to(relay.admin_address());
        http.send(request_bytes(method, target, &[JSON, ("authorization", "Bearer admin")], b""));
        http.read_response()
    };

    let mut waiting = 0;
    for number in 0..5 {
        let message = Protocol::Activity.event(number, 250 * KIB);
        let mut agent = Ws::connect_with_role(&relay, "emitter", "coder");
        agent.send_text(&message);
        waiting += message.len();
        wait_until("the message waits", || {
            input_bytes(&relay) >= waiting && relay.metric_sum("mailbox_bytes", "") as usize >= waiting
        });

        let connections = admin("GET", "/connections?kind=websocket").json();
        admin("POST", &format!("/connections/{}/disconnect", connections["connections"][0]["id"].as_str().unwrap()));
        drop(agent);
        wait_for_connections(&relay, 0);
    }

    let mut refused = Ws::connect_with_role(&relay, "emitter", "coder");
    refused.send_text(Protocol::Activity.event(5, 33 * KIB));
    refused.expect_close(1013);

    drop(stall);
    wait_until("the events are stored", || Protocol::Activity.stored_events(&relay) == 5);
    wait_until("no input is left", || input_bytes(&relay) == 0);
}

/// Starts a relay whose clients use a scoped token that may publish `bytes_per_second`. The token `main` has no limit.
fn start_throttling_relay(bytes_per_second: usize, body_time: u32) -> Relay {
    let directory = scratch_directory("throttling");
    let [token, config] = ["token", "relay.toml"].map(|name| directory.join(name));
    let grant = format!("[[auth.token]]\nname = 'slow'\nfile = '{}'\npublish = true\ninspect = true", token.display());
    let limit = format!("[[auth.limit]]\nprincipal = 'token:slow'\nbyte-rate = {bytes_per_second}");
    std::fs::write(&token, "throttled").unwrap();
    std::fs::write(&config, format!("{grant}\n{limit}")).unwrap();

    Relay::start(|options| {
        options.token("throttled").env("AEP_TOKEN", "main").env("AEP_CONFIG", config.display());
        options.env("AEP_SESSIONS", "on").env("AEP_DATA_DIR", directory.join("data").display());
        options.env("AEP_MAX_BODY", 256 * KIB).env("AEP_RECEIVE_BYTES", MIB).env("AEP_BODY_TIME", body_time);
        options.env("AEP_COMPRESSION", "on");
    })
}

#[test]
fn throttled_websockets_stay_within_the_limit_and_delay_no_post() {
    let relay = start_throttling_relay(1, 600);
    let mut agents: Vec<Ws> = (0..60).map(|_| Ws::connect_with_role(&relay, "emitter", "coder")).collect();
    for (number, agent) in agents.iter_mut().enumerate() {
        agent.send_text(Protocol::Activity.event(number, LARGE));
    }
    wait_until("the limit is reached", || input_bytes(&relay) >= MIB);

    for protocol in Protocol::BOTH {
        expect_large_and_gzipped_posts_to_pass(&relay, protocol);
    }
    let read = relay.metric_sum("network_receive_bytes", "") as usize;
    assert!(read < agents.len() * LARGE / 2, "{read} bytes were read");
}

#[test]
#[ignore = "slow"]
fn an_upload_waits_beyond_the_timeout_while_earlier_ones_finish() {
    // The rate stretches the burst to three times the timeout.
    let relay = start_throttling_relay(5 * LARGE, 4);
    let mut agents: Vec<Ws> = (0..65).map(|_| Ws::connect_with_role(&relay, "emitter", "coder")).collect();
    for (number, agent) in agents.iter_mut().enumerate() {
        agent.send_text(Protocol::Activity.event(number, LARGE));
    }

    wait::wait_with_timeout(3 * DEADLINE, "every event is accepted", || relay.metric_sum("events_in", "") == 65);
}

#[test]
fn short_messages_of_another_token_pass_throttled_websockets() {
    const COMPRESSED: u8 = 0x40;
    let relay = start_throttling_relay(1, 600);

    // The first event uses up the rate, and the others wait.
    let mut agents: Vec<Ws> = (0..7).map(|_| Ws::connect_with_role(&relay, "emitter", "coder")).collect();
    for (number, agent) in agents.iter_mut().enumerate() {
        let read = relay.metric_sum("network_receive_bytes", "") as usize;
        agent.send_text(Protocol::Activity.event(number, LARGE));
        wait_until("the message is read", || {
            relay.metric_sum("network_receive_bytes", "") as usize >= read + LARGE || input_bytes(&relay) >= MIB
        });
    }

    let upgrade = upgrade_request(&relay, &[("Sec-WebSocket-Extensions", "permessage-deflate")]);
    let upgrade = String::from_utf8(upgrade).unwrap().replace("throttled", "main");
    let mut other = send(&relay, upgrade.as_bytes());
    assert_eq!(other.read_response_head().status, 101);
    other.send(frame_bytes(true, opcode::TEXT, br#"{"type":"hello","versions":["0.1"]}"#));
    let before = relay.metric_sum("events_in", "");

    let mut encoder = flate2::write::DeflateEncoder::new(Vec::new(), flate2::Compression::default());
    encoder.write_all(Protocol::Activity.event(100, 0).as_bytes()).unwrap();
    encoder.flush().unwrap();
    other.send(frame_bytes(true, opcode::TEXT | COMPRESSED, encoder.get_ref().strip_suffix(b"\0\0\xff\xff").unwrap()));
    other.send(frame_bytes(true, opcode::TEXT, Protocol::Activity.event(101, 31 * KIB).as_bytes()));

    wait_until("both events are accepted", || relay.metric_sum("events_in", "") == before + 2);
}

#[test]
#[ignore = "needs Python"]
fn slow_uploads_of_another_protocol_need_not_take_turns_during_a_stall() {
    let relay = start_relay(|options| _ = options.env("AEP_BODY_TIME", 600));
    let _stall = Protocol::Activity.stall_disk(&relay);
    fill_with_bodies(&relay, Protocol::Activity);

    let waiting = input_bytes(&relay);
    let _paused: Vec<Http> =
        (0..70).map(|number| send(&relay, &Protocol::Activity.request(number, 40 * KIB))).collect();
    wait_until("the receive budget is full", || input_bytes(&relay) >= waiting + 70 * 16 * KIB);

    // Only two uploads can borrow memory, so a third that did would make the relay reject one.
    let requests = [0, 1, 2].map(|number| Protocol::Sessions.request(number, 30 * KIB));
    let clients = requests.each_ref().map(|request| {
        let before = input_bytes(&relay);
        let client = send(&relay, &request[..25 * KIB]);
        wait_until("the first part is read", || input_bytes(&relay) >= before + 24 * KIB);
        client
    });

    for (mut client, request) in clients.into_iter().zip(&requests) {
        client.send(&request[25 * KIB..]);
        assert_eq!(client.read_response().status, 202);
    }
}
