//! WebSockets: messages, the close handshake, peers that misbehave.

use std::sync::Arc;

use crate::engine::service::Liveness;
use crate::engine::tests::demo_service::STANDSTILL;
use crate::engine::tests::harness::{client_frame, start_demo_server, start_demo_server_with};
use crate::ops::metrics::{ConnectionKind, CoreMetrics, Ending};

const TEXT: u8 = 0x81;
const BINARY: u8 = 0x82;
const CLOSE: u8 = 0x88;
const PING: u8 = 0x89;
const PONG: u8 = 0x8a;

#[test]
fn messages_are_echoed_in_order_however_they_are_split() {
    let server = start_demo_server(1);
    let mut client = server.open_websocket();
    let long = vec![b'y'; 200_000];
    let mut bytes = client_frame(TEXT, b"one");
    bytes.extend(client_frame(0x01, b"tw"));
    bytes.extend(client_frame(PING, b"?"));
    bytes.extend(client_frame(0x80, b"o"));
    bytes.extend(client_frame(TEXT, &long));
    for piece in bytes.chunks(7000) {
        client.send(piece);
    }
    assert_eq!(client.read_frame(), (TEXT, b"one".to_vec()));
    assert_eq!(client.read_frame(), (PONG, b"?".to_vec()));
    assert_eq!(client.read_frame(), (TEXT, b"two".to_vec()));
    assert_eq!(client.read_frame(), (TEXT, long));
}

#[test]
fn text_of_any_length_is_sent_as_one_frame() {
    let server = start_demo_server(1);
    let mut client = server.open_websocket();
    for length in [0, 1, 125, 126, 65_535, 65_536, 131_072, 3 << 20] {
        let text = vec![b'x'; length];
        client.send_frame(TEXT, &text);
        assert!(client.read_frame() == (TEXT, text), "{length} bytes");
    }
}

/// A large text is not copied into the backlog. Its buffer is handed over to the connection.
#[test]
fn large_texts_reach_a_lagging_peer_unchanged() {
    const BYTES: usize = 4 << 20;
    let server = start_demo_server_with(1, |limits, _| {
        limits.write_queue_bytes_max = 64 << 20;
        limits.delivery_bytes_max = 1 << 20;
    });
    let mut client = server.open_websocket();
    let texts = [b'a', b'b', b'c', b'd', b'e'].map(|letter| vec![letter; BYTES]);
    for text in &texts {
        client.send_frame(TEXT, b"small");
        client.send_frame(TEXT, text);
    }
    server.wait_until_metric("it is far behind", |core| core.backlog_bytes.value(), |bytes| bytes > 2 * BYTES as u64);
    for text in texts {
        assert_eq!(client.read_frame(), (TEXT, b"small".to_vec()));
        assert!(client.read_frame() == (TEXT, text));
    }
}

#[test]
fn frames_sent_with_the_upgrade_request_are_processed_even_if_it_is_deferred() {
    for path in ["/socket/unchecked", "/socket/later"] {
        let server = start_demo_server(1);
        let mut client = server.connect();
        let head = format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n").into_bytes();
        client.send([head, client_frame(TEXT, b"one"), client_frame(TEXT, b"park"), vec![TEXT]].concat());
        assert!(client.read_until_inclusive("\r\n\r\n").starts_with("HTTP/1.1 101 "), "{path}");
        assert_eq!(client.read_frame(), (TEXT, b"one".to_vec()), "{path}");
        assert_eq!(client.read_frame(), (TEXT, b"park".to_vec()), "{path}");
        client.send(&client_frame(TEXT, b"three")[1..]);
        assert_eq!(client.read_frame(), (TEXT, b"three".to_vec()), "{path}");
    }
}

#[test]
fn upgrade_with_a_body_is_rejected_whether_immediate_or_deferred() {
    let server = start_demo_server(1);
    for path in ["/socket/unchecked", "/socket/later"] {
        let mut client = server.connect();
        client.send(format!("GET {path} HTTP/1.1\r\nHost: x\r\nContent-Length: 7\r\n\r\n"));
        client.send(client_frame(TEXT, b"x"));
        assert_eq!(client.read_response().0, 400, "{path}");
        assert!(client.read_to_end().is_empty(), "{path}");
    }
}

#[test]
fn disconnect_for_a_conflict_is_not_counted_as_a_slow_consumer() {
    let server = start_demo_server(1);
    let mut client = server.open_websocket();
    client.send_frame(TEXT, b"conflict");
    assert_eq!(client.read_frame(), (CLOSE, b"\x0f\xa2conflict".to_vec()));
    drop(client);
    server.wait_until_metric("gone", |core| core.connections.value(ConnectionKind::WebSocket), |n| n == 0);
    let ended = |ending| server.metrics.sum(|core| core.endings.value(ending));
    assert_eq!((ended(Ending::Conflict), ended(Ending::SlowConsumer)), (1, 0));
}

#[test]
fn a_message_of_more_frames_than_its_protocol_allows_is_too_big() {
    let server = start_demo_server_with(1, |_, settings| settings.rules.fragments_max = 3);
    for (frames, code) in [(3, None), (4, Some(1009_u16))] {
        let mut client = server.open_websocket();
        client.send_frame(0x01, b"x");
        (2..frames).for_each(|_| client.send_frame(0x00, b"x"));
        client.send_frame(0x80, b"x");
        let (first, payload) = client.read_frame();
        match code {
            None => assert_eq!((first, payload), (TEXT, b"xxx".to_vec())),
            Some(code) => assert_eq!((first, &payload[..2]), (CLOSE, code.to_be_bytes().as_slice())),
        }
    }
}

#[test]
fn websocket_queue_limit_is_separate_from_the_process_default() {
    let server = start_demo_server_with(1, |limits, settings| {
        limits.write_queue_bytes_max = 1 << 30;
        settings.rules.queue_bytes_max = 1 << 20;
    });
    let _stalled_stream = server.open_event_stream();
    let _stalled = server.open_websocket();
    let mut publisher = server.connect();
    // Only the WebSocket overflows. The stream has the larger default limit, and can queue the further events too.
    while server.disconnect_count() == 0 {
        publisher.publish(&"x".repeat(60_000));
    }
    (0..50).for_each(|_| publisher.publish(&"x".repeat(60_000)));
    assert_eq!(server.disconnect_count(), 1);
}

#[test]
fn paused_connection_resumes_reading_at_the_message_where_it_stopped() {
    let server = start_demo_server(2);
    let mut client = server.open_websocket();
    let messages: Vec<String> = (0..500).map(|n| format!("park {n}")).collect();
    let bytes: Vec<u8> = messages.iter().flat_map(|message| client_frame(TEXT, message.as_bytes())).collect();
    client.send(bytes);
    for message in messages {
        assert_eq!(client.read_frame(), (TEXT, message.into_bytes()));
    }
}

#[test]
fn message_of_a_paused_connection_counts_against_the_receive_budget_until_resumed() {
    let server = start_demo_server_with(1, |_, settings| settings.keeps_ingest = Arc::new(true.into()));
    let mut client = server.open_websocket();
    let message = [b"park", &*vec![b'x'; 300 << 10]].concat();
    client
        .send([vec![0x81, 0xff], (message.len() as u64).to_be_bytes().to_vec(), vec![0; 4], message.clone()].concat());
    assert!(client.read_frame() == (TEXT, message.clone()));
    let received = |core: &CoreMetrics| core.receiving_bytes.value();
    server.wait_until_metric("it is kept", received, |bytes| bytes >= message.len() as u64);
    server.release_held_ingest_mail();
    server.wait_until_metric("it is done with", received, |bytes| bytes == 0);
}

#[test]
fn events_reach_streams_and_websockets_in_the_same_order() {
    for cores in [1, 2, 4] {
        let server = start_demo_server(cores);
        let mut sockets: Vec<_> = (0..10).map(|_| server.open_websocket()).collect();
        let mut streams: Vec<_> = (0..10).map(|_| server.open_event_stream()).collect();
        for n in 0..100 {
            sockets[0].send_frame(TEXT, format!("publish {n}").as_bytes());
        }
        for n in 0..100 {
            for socket in &mut sockets {
                assert_eq!(socket.read_frame(), (TEXT, n.to_string().into_bytes()));
            }
            for stream in &mut streams {
                assert_eq!(stream.read_event(), Some(n.to_string()));
            }
        }
    }
}

#[test]
fn the_peers_close_is_answered_with_its_code() {
    let server = start_demo_server(1);
    for (sent, answer) in [(&b""[..], &b""[..]), (b"\x03\xe8bye", b"\x03\xe8"), (b"\x0f\xa0", b"\x0f\xa0")] {
        let mut client = server.open_websocket();
        client.send_frame(CLOSE, sent);
        assert_eq!(client.read_frame(), (CLOSE, answer.to_vec()));
        assert!(client.read_to_end().is_empty());
    }
}

#[test]
fn server_close_waits_for_the_peers_close_frame() {
    let server = start_demo_server(1);
    let mut client = server.open_websocket();
    client.send_frame(TEXT, b"close");
    let (first, payload) = client.read_frame();
    assert_eq!((first, payload.as_slice()), (CLOSE, b"\x03\xe8asked".as_slice()));
    client.send_frame(TEXT, b"this is discarded");
    client.send_frame(CLOSE, b"\x03\xe8");
    assert!(client.read_to_end().is_empty());
    drop(client);
    server.wait_until_metric("gone", |core| core.connections.value(ConnectionKind::WebSocket), |n| n == 0);
    assert_eq!(server.metrics.sum(|core| core.endings.value(Ending::Service)), 1);
}

#[test]
fn peer_that_never_answers_a_close_frame_is_disconnected() {
    let server = start_demo_server(1);
    let mut client = server.open_websocket();
    client.send_frame(TEXT, b"close");
    assert_eq!(client.read_frame().0, CLOSE);
    server.wait_until_metric(
        "the client is disconnected",
        |core| core.connections.value(ConnectionKind::WebSocket),
        |n| n == 0,
    );
}

#[test]
fn protocol_errors_get_the_rfc_close_code() {
    let server = start_demo_server_with(1, |_, settings| settings.body_bytes_max = 1000);
    for (bytes, code) in [
        (b"\x81\x01x".to_vec(), 1002_u16),
        (client_frame(0xc1, b"x"), 1002),
        (client_frame(0x83, b"x"), 1002),
        (client_frame(CLOSE, b"\x03\xed"), 1002),
        (client_frame(CLOSE, b"x"), 1002),
        (client_frame(TEXT, b"\xed\xa0\x80"), 1007),
        (client_frame(TEXT, &[b'x'; 1001]), 1009),
        (client_frame(BINARY, b"x"), 1003),
    ] {
        let mut client = server.open_websocket();
        client.send(bytes);
        let (first, payload) = client.read_frame();
        assert_eq!((first, &payload[..2]), (CLOSE, code.to_be_bytes().as_slice()));
        client.send_frame(CLOSE, &payload[..2]);
        assert!(client.read_to_end().is_empty());
    }
}

#[test]
fn a_flood_of_pings_is_answered_and_bounded() {
    let server = start_demo_server(1);
    let mut client = server.open_websocket();
    let ping = client_frame(PING, &[b'p'; 125]);
    let mut writer = client.stream.try_clone().unwrap();
    let count = 100_000;
    let thread = std::thread::spawn(move || {
        let many = ping.repeat(1000);
        for _ in 0..count / 1000 {
            std::io::Write::write_all(&mut writer, &many).unwrap();
        }
    });
    // The 12 MB of pongs far exceed the socket buffers of a client that does not read.
    server.wait_until_metric("the reading stops", |core| core.network_receive_bytes.value(), |n| n > 100_000);
    for _ in 0..count {
        assert_eq!(client.read_frame().0, PONG);
    }
    thread.join().unwrap();
    client.send_frame(TEXT, b"still here");
    assert_eq!(client.read_frame(), (TEXT, b"still here".to_vec()));
}

#[test]
fn disconnected_slow_websocket_receives_only_whole_frames() {
    let server = start_demo_server_with(1, |limits, _| limits.write_queue_bytes_max = 1 << 20);
    let mut stalled = server.open_websocket();
    let mut reader = server.open_event_stream();
    let mut publisher = server.connect();
    let filler = "x".repeat(60_000);
    let mut sent = 0;
    while server.disconnect_count() == 0 {
        publisher.publish(&format!("{sent} {filler}"));
        assert_eq!(reader.read_event(), Some(format!("{sent} {filler}")));
        sent += 1;
    }
    let mut seen = 0;
    loop {
        match stalled.read_frame() {
            (TEXT, text) if text == b"too slow" => break,
            (TEXT, text) => {
                assert!(text.starts_with(format!("{seen} ").as_bytes()));
                seen += 1;
            }
            (first, _) => panic!("frame {first:#x}"),
        }
    }
    assert!(seen < sent);
    assert_eq!(stalled.read_frame(), (CLOSE, 1013_u16.to_be_bytes().to_vec()));
}

/// A stalled core reads nothing, so the stall must not count as the peers' silence. Silence after it still counts.
#[test]
fn idle_timeout_restarts_after_the_core_stalls() {
    let server = start_demo_server_with(1, |_, settings| {
        let silence_max = STANDSTILL - STANDSTILL / 6;
        settings.rules.liveness = Liveness::Silence { ping_after: STANDSTILL / 3, silence_max };
    });
    let mut quiet = server.open_websocket();
    let mut gone = server.open_websocket();
    let mut other = server.open_websocket();
    other.send_frame(TEXT, b"stand still");
    assert_eq!(other.read_frame(), (TEXT, b"stand still".to_vec()));
    assert_eq!(quiet.read_frame(), (PING, Vec::new()));
    quiet.send_frame(PONG, b"");
    quiet.send_frame(TEXT, b"here");
    loop {
        match quiet.read_frame() {
            (PING, _) => quiet.send_frame(PONG, b""),
            frame => break assert_eq!(frame, (TEXT, b"here".to_vec())),
        }
    }
    let pings = gone.read_to_end();
    assert!(!pings.is_empty() && pings.chunks(2).all(|ping| ping == [PING, 0]), "{pings:?}");
}
