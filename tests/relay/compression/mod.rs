//! Compression over real sockets: negotiation, sharing, slow consumers, replays and compressed input.

mod gzip;

use std::io::Write;

use flate2::write::GzDecoder;
use flate2::{Compress, Compression, Decompress, FlushCompress, FlushDecompress};
use serde_json::Value;

use crate::support::*;
use gzip::{GZIP, GzipStream};

const HELLO: &str =
    r#"{"type":"hello","versions":["0.1"],"role":"consumer","identity":{"agent":"a","instance":"a-1"}}"#;
const OFFER: &str = "permessage-deflate; client_max_window_bits";
/// The bit of a frame's first byte that marks a compressed message.
const COMPRESSED: u8 = 0x40;

fn start_relay(configure: impl FnOnce(&mut Options)) -> Relay {
    Relay::start(|options| configure(options.env("AEP_COMPRESSION", "on").env("AEP_CORES", 1)))
}

/// A WebSocket with permessage-deflate.
struct DeflateSocket {
    http: Http,
    inflater: Decompress,
    takeover: bool,
    wire_bytes: usize,
    plain_bytes: usize,
}

impl DeflateSocket {
    fn open(relay: &Relay, mut http: Http, offer: &str) -> Self {
        http.send(upgrade_request(relay, &[("Sec-WebSocket-Extensions", offer)]));
        let head = http.read_response_head();
        let agreed = head.header("sec-websocket-extensions").expect("compression is accepted");
        assert!(agreed.starts_with("permessage-deflate; client_no_context_takeover"), "{agreed}");
        let takeover = !agreed.contains("server_no_context_takeover");
        Self { http, inflater: Decompress::new(false), takeover, wire_bytes: 0, plain_bytes: 0 }
    }

    fn open_with_hello(relay: &Relay, http: Http, offer: &str) -> Self {
        let mut socket = Self::open(relay, http, offer);
        socket.send_compressed(HELLO);
        assert_eq!(socket.read_json()["type"], "hello");
        socket
    }

    fn subscribe(mut self, members: &str) -> Self {
        self.send_compressed(&format!(r#"{{"type":"subscribe","id":"s"{members}}}"#));
        assert_eq!(self.read_json()["type"], "subscribed");
        self
    }

    fn send_compressed(&mut self, text: &str) {
        self.http.send_if_open(frame_bytes(true, COMPRESSED | opcode::TEXT, &deflate_payload(text.as_bytes())));
    }

    /// Returns the next message's opcode and content. Skips pings.
    fn read_message(&mut self) -> (u8, Vec<u8>) {
        let (first, mut payload) = loop {
            let head = self.http.read_exact(2);
            let extended = self.http.read_exact([0, 2, 8][usize::from(head[1].saturating_sub(125))]);
            let len = extended.iter().map(|byte| usize::from(*byte)).reduce(|len, byte| len << 8 | byte);
            let payload = self.http.read_exact(len.unwrap_or(head[1].into()));
            self.wire_bytes += 2 + extended.len() + payload.len();
            assert!(head[0] & 0x80 != 0, "a message is fragmented");
            if head[0] & 0x0f != opcode::PING {
                break (head[0], payload);
            }
        };
        if first & COMPRESSED != 0 {
            if !self.takeover {
                self.inflater.reset(false);
            }
            let deflated = [&payload[..], &[0, 0, 0xff, 0xff]].concat();
            payload = Vec::with_capacity(1 << 20);
            self.inflater.decompress_vec(&deflated, &mut payload, FlushDecompress::Sync).unwrap();
        }
        self.plain_bytes += payload.len();
        (first & 0x0f, payload)
    }

    fn read_json(&mut self) -> Value {
        serde_json::from_slice(&self.read_message().1).unwrap()
    }

    #[track_caller]
    fn expect_events(&mut self, events: &[String]) {
        for event in events {
            assert!(self.read_message().1 == event.as_bytes(), "expected {event:.200}");
        }
    }

    #[track_caller]
    fn expect_close(&mut self, code: u16) {
        let (kind, payload) = self.read_message();
        assert_eq!((kind, &payload[..2]), (opcode::CLOSE, &code.to_be_bytes()[..]), "{payload:?}");
    }
}

/// Reads a connection to its end at once, and replaces it with one that repeats those bytes. A client that was cut has
/// too little time to decode while it reads.
fn buffer_remaining_response(http: &mut Http) {
    let bytes = http.read_to_end();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    *http = Http::connect_to(listener.local_addr().unwrap());
    let (mut peer, _) = listener.accept().unwrap();
    std::thread::spawn(move || peer.write_all(&bytes));
}

/// Returns the payload of a compressed message.
fn deflate_payload(text: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(2 * text.len() + 100);
    Compress::new(Compression::default(), false).compress_vec(text, &mut out, FlushCompress::Sync).unwrap();
    out.truncate(out.len() - 4);
    out
}

/// Returns an event with `len` bytes of data that compress to about half their size.
fn half_compressible_event(seq: u64, len: usize) -> EventBuilder {
    let words = (0..len as u64 / 16).map(|word| (word ^ seq << 32).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let text: String = words.map(|word| format!("{:016x}", (word ^ word >> 29).wrapping_mul(word | 1))).collect();
    event("s", seq).data(&format!(r#"{{"text":"{text}"}}"#))
}

/// Returns the events of the trace of real sessions, with the sessions interleaved.
fn recorded_trace_events() -> Vec<String> {
    let text = require::test_data_text("traces/metadata.jsonl");
    let mut counts = std::collections::HashMap::<String, usize>::new();
    let mut rank = |line: &str| {
        let session = serde_json::from_str::<Value>(line).unwrap()["session"].to_string();
        *counts.entry(session).and_modify(|count| *count += 1).or_default()
    };
    let mut events: Vec<(usize, String)> = text.lines().map(|line| (rank(line), line.to_owned())).collect();
    events.sort_by_key(|(rank, _)| *rank);
    events.into_iter().map(|(_, line)| line).collect()
}

#[test]
fn only_clients_that_offer_compression_get_it_and_only_when_it_is_on() {
    let off = Relay::start_default();
    let on = start_relay(|_| {});
    let live = [event("s", 1).build()];
    for (relay, coding, offer) in
        [(&off, "gzip", OFFER), (&on, "gzip;q=0, br", "permessage-deflate; server_max_window_bits=9")]
    {
        let (mut stream, head) =
            Sse::open_with_request(relay, &request_bytes("GET", "/stream", &[("Accept-Encoding", coding)], b""));
        assert_eq!(head.header("content-encoding"), None);
        let mut socket = Ws::connect_with_headers(relay, &[("Sec-WebSocket-Extensions", offer)]);
        socket.send_frame(true, COMPRESSED | opcode::TEXT, &deflate_payload(HELLO.as_bytes()));
        socket.expect_close(1002);
        relay.publish(&live);
        stream.expect_events(&live);
    }
}

#[test]
#[ignore = "needs unpublished test data"]
fn real_events_published_singly_shrink_to_a_fifth_with_one_compressor_per_framing() {
    let events = recorded_trace_events();
    let relay = start_relay(|_| {});
    let mut streams: Vec<_> = (0..2).map(|_| GzipStream::open(Http::connect(&relay), "/stream")).collect();
    let mut sockets: Vec<_> =
        (0..2).map(|_| DeflateSocket::open_with_hello(&relay, Http::connect(&relay), OFFER).subscribe("")).collect();
    let mut publisher = Http::connect(&relay);
    for event in events[..1500].chunks(1) {
        publisher.send(request_bytes("POST", "/events", &[("Content-Type", "application/json")], event[0].as_bytes()));
        assert_eq!(publisher.read_response().status, 202);
        streams.iter_mut().for_each(|stream| stream.expect_events(event));
        sockets.iter_mut().for_each(|socket| socket.expect_events(event));
    }
    let streamed = streams.iter().map(|stream| (stream.wire_bytes, stream.plain_bytes));
    for (wire, plain) in streamed.chain(sockets.iter().map(|socket| (socket.wire_bytes, socket.plain_bytes))) {
        assert!(5 * wire <= plain, "{wire} bytes for {plain}");
    }
    assert_eq!(relay.metric_sum("compressors", ""), 2);
    assert!(4 * relay.metric_sum("compression_output_bytes", "") < relay.metric_sum("compression_input_bytes", ""));
    drop((streams, sockets));
    wait_until("the compressors are freed", || {
        relay.publish(&[agent_event("agent.presence").build()]);
        relay.metric_sum("compressors", "") == 0
    });
}

#[test]
fn short_writes_long_events_replays_and_shutdown_lose_nothing() {
    assert_short_writes_lose_nothing(false);
}

#[test]
#[ignore = "needs other programs"]
fn short_writes_long_events_replays_and_shutdown_lose_nothing_over_tls() {
    assert_short_writes_lose_nothing(true);
}

fn assert_short_writes_lose_nothing(tls: bool) {
    for mode in ["on", "off"] {
        let mut relay = start_relay(|options| {
            options.env("AEP_IO_URING", mode);
            if tls {
                options.tls(Certificate::shared_for_all_tests());
            }
        });
        let len = |seq| if seq % 10 == 0 { 150_000 } else { 3000 };
        let events: Vec<String> = (1..=60).map(|seq| half_compressible_event(seq, len(seq)).build()).collect();
        let mut streams =
            [Http::connect, Http::connect_with_small_buffer].map(|to| GzipStream::open(to(&relay), "/stream"));
        let mut sockets = [
            DeflateSocket::open_with_hello(&relay, Http::connect(&relay), OFFER).subscribe(""),
            DeflateSocket::open_with_hello(&relay, Http::connect_with_small_buffer(&relay), OFFER).subscribe(""),
            DeflateSocket::open_with_hello(
                &relay,
                Http::connect(&relay),
                "permessage-deflate; server_no_context_takeover",
            )
            .subscribe(""),
        ];
        for batch in events[..50].chunks(5) {
            relay.publish(batch);
            streams[0].expect_events(batch);
            sockets[0].expect_events(batch);
        }
        wait_until("a socket is full", || relay.metric_sum("lagging", "") > 0);
        streams[1].expect_events(&events[..50]);
        sockets[1..].iter_mut().for_each(|socket| socket.expect_events(&events[..50]));

        let mut resumed_stream = GzipStream::open(Http::connect(&relay), "/stream?from=all");
        let mut resumed_socket =
            DeflateSocket::open_with_hello(&relay, Http::connect(&relay), OFFER).subscribe(r#","from":"all""#);
        resumed_stream.expect_events(&events[..50]);
        resumed_socket.expect_events(&events[..50]);
        assert!(3 * resumed_stream.wire_bytes < 2 * resumed_stream.plain_bytes, "a replay is compressed");
        assert!(3 * resumed_socket.wire_bytes < 2 * resumed_socket.plain_bytes, "a replay is compressed");
        assert!(3 * sockets[0].wire_bytes < 2 * sockets[0].plain_bytes, "long live events are compressed");

        relay.publish(&events[50..]);
        streams.iter_mut().chain([&mut resumed_stream]).for_each(|stream| stream.expect_events(&events[50..]));
        sockets.iter_mut().chain([&mut resumed_socket]).for_each(|socket| socket.expect_events(&events[50..]));
        relay.signal("TERM");
        for stream in streams.iter_mut().chain([&mut resumed_stream]) {
            assert_eq!(stream.next_event(), None, "io_uring {mode}, TLS {tls}");
        }
        for socket in sockets.iter_mut().chain([&mut resumed_socket]) {
            assert_eq!(socket.read_json()["type"], "closing");
            socket.expect_close(1001);
        }
        assert!(relay.wait_for_exit().success());
    }
}

#[test]
fn stalled_cursor_consumers_catch_up_with_short_and_long_events_of_many_cores() {
    const SESSIONS: u64 = 12;
    let relay = start_relay(|options| _ = options.env("AEP_CORES", 8).env("AEP_MAX_BODY", "256KiB"));
    let mut stream = GzipStream::open(Http::connect_with_small_buffer(&relay), "/stream?cursor=now");
    let mut socket = DeflateSocket::open_with_hello(&relay, Http::connect_with_small_buffer(&relay), OFFER)
        .subscribe(r#","cursor":"now""#);
    let mut sent = Vec::new();
    let mut sent_behind = 0;
    while sent_behind < 60 {
        let seq = sent.len() as u64;
        assert!(seq < 2000, "the consumers do not fall behind");
        let len = if seq % 5 < 2 { 100_000 } else { 500 };
        sent.push(half_compressible_event(seq, len).string_field("session", &format!("s{}", seq % SESSIONS)).build());
        relay.publish(&sent[seq as usize..]);
        sent_behind += u64::from(relay.metric_sum("replays", "") >= 2);
    }
    let check = |next_event: &mut dyn FnMut() -> String| {
        let mut next_seq: Vec<u64> = (0..SESSIONS).collect();
        for _ in 0..sent.len() {
            let event = next_event();
            let seq = event.parse::<Value>().unwrap()["seq"].as_u64().expect("an event");
            let expected = &mut next_seq[(seq % SESSIONS) as usize];
            assert!(seq == *expected && event == sent[seq as usize], "got {seq} instead of {expected}");
            *expected += SESSIONS;
        }
    };
    check(&mut || stream.next_event().unwrap());
    check(&mut || {
        let mut messages = std::iter::repeat_with(|| String::from_utf8(socket.read_message().1).unwrap());
        messages.find(|message| !message.starts_with(r#"{"type":"cursor""#)).unwrap()
    });
    assert!(3 * socket.wire_bytes < 2 * socket.plain_bytes, "a catch-up is compressed");
}

#[test]
fn disconnected_slow_consumer_gets_whole_events_a_valid_end_and_its_position() {
    for is_websocket in [false, true] {
        let relay = start_relay(|options| {
            options.env("AEP_MAX_BODY", "64KiB").env("AEP_QUEUE_BYTES", "1MiB");
        });
        let narrow = Http::connect_with_small_buffer(&relay);
        let mut stream = None;
        let mut socket = None;
        if is_websocket {
            socket = Some(DeflateSocket::open_with_hello(&relay, narrow, OFFER).subscribe(""));
        } else {
            stream = Some(GzipStream::open(narrow, "/stream"));
        }
        let mut events = Vec::new();
        while relay.metric_sum("slow_consumers", "") == 0 {
            events.push(half_compressible_event(events.len() as u64 + 1, 50_000).severity("warning").build());
            relay.publish(&events[events.len() - 1..]);
        }
        let connections = stream.iter_mut().map(|stream| &mut stream.http);
        connections.chain(socket.iter_mut().map(|socket| &mut socket.http)).for_each(buffer_remaining_response);
        let mut received: Vec<String> = std::iter::from_fn(|| stream.as_mut()?.next_event()).collect();
        if let Some(socket) = &mut socket {
            let closing = loop {
                let message = String::from_utf8(socket.read_message().1).unwrap();
                if message.starts_with(r#"{"type":"closing""#) {
                    break message;
                }
                received.push(message);
            };
            assert!(closing.contains(&format!(r#""seq":{}}}"#, received.len())), "{closing} after {}", received.len());
            socket.expect_close(1013);
        }
        assert!(!received.is_empty() && received.len() < events.len() && received == events[..received.len()]);
    }
}

#[test]
fn consumers_keep_their_own_capture_ceiling_when_compressors_run_out() {
    let relay = start_relay(|options| {
        options.env("AEP_COMPRESSORS", 1).env("AEP_HEARTBEAT", 1);
    });
    let targets = ["/stream", "/stream?capture=metadata", "/stream?capture=none"];
    let mut pairs = targets.map(|target| (GzipStream::open(Http::connect(&relay), target), Sse::open(&relay, target)));
    for seq in 1..=20 {
        relay.publish(&[half_compressible_event(seq, 500).capture("full").build()]);
        for (compressed, plain) in &mut pairs {
            let event =
                std::iter::repeat_with(|| plain.next_message()).find(|message| !matches!(message, Message::Comment(_)));
            compressed.expect_events(&[event.unwrap().data().to_owned()]);
            if seq == 10 {
                assert_eq!(compressed.next_message().as_deref(), Some(": ping\n\n"));
            }
        }
    }
    assert_eq!(relay.metric_sum("compressors", ""), 1);
}

#[test]
fn consumers_with_different_grants_never_share_a_compressor() {
    let directory = crate::support::scratch_directory("compressed-grants");
    let token = |name: &str| name.repeat(32);
    let config = ["a", "b"].map(|name| {
        let file = directory.join(name);
        std::fs::write(&file, token(name)).unwrap();
        let grants = format!("read = [{{ filter = {{ session = ['both', '{name}'] }} }}]");
        format!("[[auth.token]]\nname = '{name}'\nfile = '{}'\n{grants}\n", file.display())
    });
    std::fs::write(directory.join("config.toml"), config.concat()).unwrap();
    let relay = start_relay(|options| {
        options.token("secret").env("AEP_CONFIG", directory.join("config.toml").display());
    });
    let open = |name| GzipStream::open(Http::connect(&relay), &format!("/stream?access_token={}", token(name)));
    let mut streams = ["a", "a", "b", "b"].map(|name| (name, open(name)));
    for seq in 1..=20 {
        let [both, a, b] = ["both", "a", "b"].map(|session| event(session, seq).build());
        relay.publish(&[&both]);
        relay.publish(&[&a, &b]);
        for (name, stream) in &mut streams {
            stream.expect_events(&[both.clone(), if *name == "a" { a.clone() } else { b.clone() }]);
        }
    }
    assert_eq!(relay.metric_sum("compressors", ""), 2);
    std::fs::remove_dir_all(directory).unwrap();
}

#[test]
fn an_http_1_0_stream_is_one_gzip_member_without_chunks() {
    let relay = start_relay(|_| {});
    relay.publish(&(1..=100).map(|seq| event("s", seq).build()).collect::<Vec<_>>());
    let get = |headers| {
        Http::send_on_new_connection(&relay, format!("GET /stream?from=all&live=0 HTTP/1.0\r\n{headers}\r\n")).1.body
    };
    let plain = get("");
    let compressed = get("Accept-Encoding: gzip\r\n");
    let mut decoder = GzDecoder::new(Vec::new());
    decoder.write_all(&compressed).unwrap();
    assert!(decoder.finish().unwrap() == plain && 4 * compressed.len() < plain.len());
}

#[test]
fn history_is_compressed_and_the_connection_serves_the_next_requests() {
    expect_compressed_pages("/history?session=s&limit=200", "events");
}

#[test]
fn questions_are_compressed_and_the_connection_serves_the_next_requests() {
    expect_compressed_pages("/questions?limit=200", "questions");
}

/// Checks a route that lists 200 questions in the member `list`.
fn expect_compressed_pages(target: &str, list: &str) {
    let relay = start_relay(|_| {});
    relay.publish(
        &(1..=200)
            .map(|seq| half_compressible_event(seq, 2000).kind("attention.requested").build())
            .collect::<Vec<_>>(),
    );
    let plain = relay.get(target);
    assert_eq!((plain.header("content-encoding"), plain.json()[list].as_array().unwrap().len()), (None, 200));
    let mut http = Http::connect(&relay);
    let compressed = request_bytes("GET", target, &[GZIP], b"");
    let uncompressed = request_bytes("GET", target, &[], b"");
    let old = format!("GET {target} HTTP/1.0\r\nConnection: keep-alive\r\nAccept-Encoding: gzip\r\n\r\n");
    http.send([&compressed[..], &compressed, &uncompressed, old.as_bytes()].concat());
    for is_compressed in [true, true, false, true] {
        let response = http.read_response();
        assert_eq!(response.header("content-encoding"), is_compressed.then_some("gzip"));
        let mut body = response.body;
        if is_compressed {
            assert!(3 * body.len() < 2 * plain.body.len());
            let mut decoder = GzDecoder::new(Vec::new());
            decoder.write_all(&body).unwrap();
            body = decoder.finish().unwrap();
        }
        assert!(body == plain.body);
    }
}

#[test]
fn cursor_streams_are_compressed_and_delayed_events_arrive_in_order() {
    let relay = start_relay(|options| {
        options.env("AEP_WRITE_DELAY", "20ms");
    });
    let events: Vec<String> = (1..=120).map(|seq| event("s", seq).build()).collect();
    relay.publish(&events[..20]);
    let mut streams = Vec::new();
    for live in events[20..].chunks(25) {
        streams.push(GzipStream::open(Http::connect(&relay), "/stream?cursor=start"));
        live.iter().for_each(|event| relay.publish(&[event]));
    }
    for stream in &mut streams {
        stream.expect_events(&events);
        assert!(2 * stream.wire_bytes < stream.plain_bytes, "{} of {}", stream.wire_bytes, stream.plain_bytes);
    }
    assert_eq!(relay.metric_sum("compressors", ""), 1);
}

#[test]
fn the_streams_of_a_session_share_a_compressor() {
    let directory = crate::support::scratch_path("compressed");
    let relay = start_relay(|options| {
        options.env("AEP_SESSIONS", "on").env("AEP_DATA_DIR", directory.display());
    });
    let post = |id: &str, kind: &str, payload: &str| {
        let envelope = r#""aep_version":"0.1","source":"agent:a","created_at":"2026-01-01T12:00:00Z""#;
        let event = format!(r#"{{{envelope},"id":"{id}","type":"{kind}","payload":{payload}}}"#);
        let response = relay.request("POST", "/aep/events", &[("Content-Type", "application/json")], event.as_bytes());
        assert_eq!(response.json()["accepted"], 1, "{}", response.text());
    };
    let mut streams = [(); 2].map(|()| GzipStream::open(Http::connect(&relay), "/aep/events"));
    post("s", "subscription.requested", r#"{"types":"task.*"}"#);
    for task in 0..30 {
        post(&format!("t{task}"), "task.submitted", "{}");
        for stream in &mut streams {
            let submitted =
                std::iter::from_fn(|| stream.next_event()).find(|event| event.contains(r#""task.submitted""#));
            assert!(submitted.unwrap().contains(&format!(r#""id":"t{task}""#)));
        }
    }
    assert!(streams.iter().all(|stream| 2 * stream.wire_bytes < stream.plain_bytes));
    assert_eq!(relay.metric_sum("compressors", ""), 1);
    drop(relay);
    std::fs::remove_dir_all(directory).unwrap();
}

#[test]
fn plain_and_compressed_messages_arrive_in_fragments_of_one_byte() {
    let relay = start_relay(|_| {});
    let mut consumer = Sse::open(&relay, "/stream");
    let mut socket = DeflateSocket::open_with_hello(&relay, Http::connect(&relay), OFFER);
    let events = [half_compressible_event(1, 70_000).build(), half_compressible_event(2, 200_000).build()];

    for (flags, payload) in [(0, events[0].clone().into_bytes()), (COMPRESSED, deflate_payload(events[1].as_bytes()))] {
        assert!(payload.len() > 1 << 16, "{}", payload.len());
        let fragments = payload.chunks(1).flat_map(|byte| frame_bytes(false, opcode::CONTINUATION, byte));

        socket.http.send(frame_bytes(false, flags | opcode::TEXT, b""));
        socket.http.send(fragments.collect::<Vec<u8>>());
        socket.http.send(frame_bytes(true, opcode::CONTINUATION, b""));
    }

    consumer.expect_events(&events);
}

#[test]
fn compressed_messages_are_accepted_up_to_the_limit_on_their_inflated_size() {
    const LIMIT: usize = 600_000;
    let relay = start_relay(|options| {
        options.env("AEP_MAX_BODY", LIMIT).env("AEP_QUEUE_BYTES", "16MiB");
    });
    let sized = |seq, len: usize| {
        let event = event("s", seq).string_field("pad", "").build();
        event.replace(
            r#""pad":"""#,
            &format!(r#""pad":"{}""#, "é".repeat((len - event.len()) / 2) + ["", "x"][(len - event.len()) % 2]),
        )
    };
    let mut consumer = Sse::open(&relay, "/stream");
    let mut socket = DeflateSocket::open_with_hello(&relay, Http::connect(&relay), OFFER);
    // Several in one read, one in fragments around a control frame, one byte by byte, and an uncompressed one.
    let events = [
        sized(1, LIMIT),
        sized(2, LIMIT),
        sized(3, 1000),
        half_compressible_event(4, 90_000).build(),
        sized(5, 900),
        sized(6, 900),
    ];
    let frame = |event: &String| frame_bytes(true, COMPRESSED | opcode::TEXT, &deflate_payload(event.as_bytes()));
    socket.http.send(events[..3].iter().flat_map(frame).collect::<Vec<u8>>());
    let payload = deflate_payload(events[3].as_bytes());
    socket.http.send(frame_bytes(false, COMPRESSED | opcode::TEXT, &payload[..1001]));
    socket.http.send(frame_bytes(true, opcode::PONG, b"between"));
    socket.http.send(frame_bytes(false, opcode::CONTINUATION, &payload[1001..]));
    socket.http.send(frame_bytes(true, opcode::CONTINUATION, b""));
    socket.http.send_bytewise(&frame(&events[4]));
    socket.http.send(frame_bytes(true, opcode::TEXT, events[5].as_bytes()));
    consumer.expect_events(&events);
    socket.send_compressed(&sized(7, LIMIT + 1));
    socket.expect_close(1009);

    let mut socket = DeflateSocket::open(&relay, Http::connect(&relay), OFFER);
    socket.send_compressed(&" ".repeat(100_000));
    assert_eq!(socket.read_json()["code"], "invalid-hello");
    socket.expect_close(1008);

    let unfinished = frame_bytes(false, COMPRESSED | opcode::TEXT, b"");
    for (bytes, code) in [
        (frame_bytes(true, COMPRESSED | opcode::TEXT, b"\xff\xff\xff"), 1007),
        (frame_bytes(true, COMPRESSED | opcode::TEXT, &deflate_payload(b"\"\xff\"")), 1007),
        (frame_bytes(true, COMPRESSED | opcode::BINARY, &deflate_payload(b"{}")), 1003),
        (frame_bytes(true, COMPRESSED | opcode::PING, b""), 1002),
        ([unfinished, frame_bytes(true, COMPRESSED | opcode::CONTINUATION, b"")].concat(), 1002),
    ] {
        let mut socket = DeflateSocket::open_with_hello(&relay, Http::connect(&relay), OFFER);
        socket.http.send(bytes);
        socket.expect_close(code);
    }
}

#[test]
fn bursts_of_pings_between_compressed_events_are_all_answered() {
    let relay = start_relay(|_| {});
    let mut socket = DeflateSocket::open_with_hello(&relay, Http::connect(&relay), OFFER).subscribe("");
    for seq in 1..=12 {
        let event = [event("s", seq).string_field("pad", &"x".repeat(50_000)).build()];
        relay.publish(&event);
        socket.http.send(frame_bytes(true, opcode::PING, &[b'p'; 125]).repeat(100));
        let mut kinds: Vec<u8> = (0..101).map(|_| socket.read_message().0).collect();
        kinds.retain(|kind| *kind != opcode::PONG);
        assert_eq!(kinds, [opcode::TEXT]);
    }
}

#[test]
#[ignore = "slow"]
fn memory_does_not_grow_with_the_number_of_gzip_streams_that_have_ended() {
    let relay = start_relay(|options| {
        options.env("AEP_MEMORY", "256MiB");
    });
    let mut open = std::collections::VecDeque::new();
    for number in 0..3000 {
        let session = format!("s{number}");
        let filter = format!(r#"{{"session":"{session}"}}"#);
        let mut stream = GzipStream::open(Http::connect(&relay), &path_with_query("/stream", &[("filter", &filter)]));
        let events = numbered_events(&session, 0..3);
        relay.publish(&events);
        stream.expect_events(&events);
        open.push_back(stream);
        if open.len() > 30 {
            open.pop_front();
        }
    }
    assert!(relay.peak_resident_kib() < 80 << 10, "{} KiB", relay.peak_resident_kib());
}

#[test]
fn compressed_connections_keep_working_after_they_move_to_another_core() {
    let relay = start_relay(|options| _ = options.env("AEP_CORES", 4));
    for session in (0..12).map(|index| format!("session-{index}")) {
        let filter = format!(r#"{{"session":"{session}"}}"#);
        let mut stream = GzipStream::open(Http::connect(&relay), &path_with_query("/stream", &[("filter", &filter)]));
        let mut consumer = DeflateSocket::open_with_hello(&relay, Http::connect(&relay), OFFER)
            .subscribe(&format!(r#","filter":{filter}"#));
        let mut emitter = DeflateSocket::open_with_hello(&relay, Http::connect(&relay), OFFER);
        let events = numbered_events(&session, 1..=5);
        events.iter().for_each(|event| emitter.send_compressed(event));
        stream.expect_events(&events);
        events.iter().for_each(|event| assert_eq!(consumer.read_message().1, event.as_bytes()));
    }
    assert!(relay.metric_sum("connections_moved", "") > 0);
}
