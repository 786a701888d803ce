//! The SSE binding: headers, framing, ids, comments and query parameters (protocol §4).
//!
//! A message is never split across HTTP chunks. For HTTP/1.0, the body is not chunked.

use std::time::Duration;

use crate::support::*;

#[test]
fn the_stream_opens_at_once_with_its_head_and_a_comment() {
    let relay = Relay::start_default();
    let mut http = Http::connect(&relay);
    http.send(request_bytes("GET", "/stream", &[("Accept", "text/html")], b""));
    let head = http.read_response_head();
    assert_eq!(head.status, 200);
    for (name, value) in [
        ("content-type", Some("text/event-stream; charset=utf-8")),
        ("cache-control", Some("no-cache, no-transform")),
        ("x-accel-buffering", Some("no")),
        ("transfer-encoding", Some("chunked")),
        ("access-control-allow-origin", Some("*")),
        ("content-length", None),
        ("content-encoding", None),
    ] {
        assert_eq!(head.header(name), value, "{name}");
    }
    assert_eq!(http.read_chunk().as_deref(), Some(&b": open\n\n"[..]));
}

#[test]
fn event_message_has_an_id_a_type_and_unchanged_data() {
    let relay = Relay::start_default();
    let mut http = Http::connect(&relay);
    http.send(request_bytes("GET", "/stream", &[], b""));
    http.read_response_head();
    assert_eq!(http.read_chunk().as_deref(), Some(&b": open\n\n"[..]));
    let sent = event("a:b", 7).epoch(3).kind("tool.completed").build();
    relay.publish(&[&sent]);
    let expected = format!("id: a:b:3:7\nevent: tool.completed\ndata: {sent}\n\n");
    assert_eq!(String::from_utf8(http.read_chunk().unwrap()).unwrap(), expected);
}

#[test]
fn an_http_1_0_client_reads_until_the_close() {
    let relay = Relay::start_default();
    relay.publish(&[event("s", 1).build(), event("s", 2).build()]);
    let (mut stream, head) = Sse::open_with_request(&relay, b"GET /stream?from=all&live=0 HTTP/1.0\r\n\r\n");
    assert_eq!((head.header("transfer-encoding"), head.header("content-length")), (None, None));
    let rest = stream.remaining_messages();
    assert_eq!(rest.len(), 3, "{rest:?}");
    assert_eq!(rest[2], Message::Comment("replay-complete".to_owned()));

    let (mut live, _) = Sse::open_with_request(&relay, b"GET /stream HTTP/1.0\r\n\r\n");
    let sent = event("s", 3).build();
    relay.publish(&[&sent]);
    live.expect_events(&[&sent]);
}

/// Publishes an event in `session`, and returns the SSE id with which it arrives.
fn delivered_event_id(relay: &Relay, stream: &mut Sse, session: &str) -> Option<String> {
    let sent = event(session, 5).epoch(1).build();
    relay.publish(&[&sent]);
    match stream.next_message() {
        Message::Event { id, data, .. } => {
            assert_eq!(data, sent);
            id
        }
        comment @ Message::Comment(_) => panic!("{comment:?}"),
    }
}

#[test]
fn a_session_name_cannot_inject_a_line() {
    let relay = Relay::start_default();
    let mut stream = Sse::open(&relay, "/stream");
    for session in [
        "s",
        "a:b:c",
        ":",
        "with space",
        "quo\"te\\",
        "größe-日本-😀",
        "\u{2028}\u{85}\u{feff}",
        "tab\there",
        "trailing \t",
        "data: x",
    ] {
        assert_eq!(delivered_event_id(&relay, &mut stream, session), Some(format!("{session}:1:5")), "{session:?}");
    }
    for session in ["a\nb", "a\rb", "a\r\ndata: x\r\n\r\n", "\n", "\0", "a\0b"] {
        assert_eq!(delivered_event_id(&relay, &mut stream, session), None, "{session:?}");
    }
}

/// In a header, such an id would be rejected, or would lose its leading whitespace and name a different session.
#[test]
fn session_name_that_is_invalid_in_last_event_id_gets_no_id() {
    let relay = Relay::start_default();
    let mut stream = Sse::open(&relay, "/stream");
    let controls = ('\u{1}'..='\u{1f}').filter(|control| *control != '\t').chain(['\u{7f}']);
    for session in controls.map(|control| format!("a{control}b")).chain([" a", "\ta", " ", "\t"].map(str::to_owned)) {
        assert_eq!(delivered_event_id(&relay, &mut stream, &session), None, "{session:?}");
    }
}

#[test]
fn every_sent_id_works_as_last_event_id() {
    let relay = Relay::start_default();
    for session in ["s", " s", "\ts", "s ", "s\t", "a\tb", "a\u{1}b", "a\u{7f}", "\u{85}", "\u{a0}s", "größe"] {
        relay.publish(&[1, 2].map(|seq| event(session, seq).build()));
    }
    let mut came_back = 0;
    for message in Sse::replay(&relay, &[("from", "all")]) {
        let Message::Event { id: Some(id), data, .. } = message else { continue };
        if data.contains("\"seq\":2") {
            continue;
        }
        let (mut stream, _) = Sse::open_with_request(
            &relay,
            format!("GET /stream?live=0 HTTP/1.1\r\nHost: r\r\nLast-Event-ID: {id}\r\n\r\n").as_bytes(),
        );
        let next = id.strip_suffix('1').map(|start| format!("{start}2"));
        let rest = stream.remaining_messages();
        assert!(matches!(&rest[0], Message::Event { id, .. } if *id == next), "{id:?}: {rest:?}");
        assert_eq!(rest.len(), 2, "{id:?}: {rest:?}");
        came_back += 1;
    }
    assert_eq!(came_back, 7, "those that can");
}

#[test]
fn only_events_with_a_position_have_an_id() {
    let relay = Relay::start_default();
    let mut stream = Sse::open(&relay, "/stream");
    for sent in [event_without_seq("attention.routed", "s"), agent_event("agent.heartbeat")] {
        relay.publish(&[sent.build()]);
        let message = stream.next_message();
        assert!(matches!(&message, Message::Event { id: None, data, .. } if *data == sent.build()), "{message:?}");
    }
}

#[test]
fn line_breaks_between_tokens_do_not_split_an_event() {
    let relay = Relay::start_default();
    let mut stream = Sse::open(&relay, "/stream");
    for (seq, (colon, comma)) in
        [("\r:", ","), (":\n", ",\n"), (":", ",\r\n\r\n\t "), (" :\r ", " ,")].into_iter().enumerate()
    {
        let tricky = r#"{"text":"a\n\r\ndata: x\n\nid: 9","raw":"  : , "}"#;
        let sent = event("s", seq as u64).data(tricky);
        relay.post_event(sent.build_with_separators(colon, comma)).expect_status_and_body(202, r#"{"accepted":1}"#);
        let message = stream.next_message();
        assert_eq!(message.data(), sent.build(), "only white space outside strings goes, and all of it");
    }
    let spaced = event("s", 10).data(r#"{ "a" : [ 1 , 2 ] }"#).build_with_separators(" : ", " , ");
    relay.post_event(format!(" \t{spaced}  ")).expect_status_and_body(202, r#"{"accepted":1}"#);
    stream.expect_events(&[&spaced]);
}

#[test]
fn unicode_line_separators_are_delivered_unchanged() {
    let relay = Relay::start_default();
    let mut stream = Sse::open(&relay, "/stream");
    let sent = [
        event("s", 1).data("{\"t\":\"\u{2028}\u{2029}\u{85}\u{feff}data: x\"}").build(),
        event("s", 2).data(r#"{"t":"\u2028\u0085\u000b\u000c\n\r"}"#).build(),
        event("s", 3).data(r#"{"t":"data: x","u":"id: 1","v":"retry: 5"}"#).build(),
    ];
    relay.publish(&sent);
    stream.expect_events(&sent);
}

#[test]
fn idle_stream_gets_pings() {
    let relay = Relay::start(|options| {
        options.env("AEP_HEARTBEAT", 1).env("AEP_IDLE_TIME", 1).env("AEP_HEAD_TIME", 1).env("AEP_BODY_TIME", 1);
    });
    let mut idle = Sse::open(&relay, "/stream");
    let mut elsewhere = Sse::subscribe(&relay, &[("filter", r#"{"session":"other"}"#)]);
    for _ in 0..3 {
        assert_eq!(idle.next_message_or_end(), Some(Message::Comment("ping".to_owned())));
        // Events that do not match the filter do not postpone the heartbeat.
        relay.publish(&[event("s", 1).build()]);
        assert_eq!(elsewhere.next_message_or_end(), Some(Message::Comment("ping".to_owned())));
        assert!(matches!(idle.next_message_or_end(), Some(Message::Event { .. })));
    }
    // The request timeouts have closed neither stream.
    let sent = event("other", 1).build();
    relay.publish(&[&sent]);
    elsewhere.expect_events(&[&sent]);
    idle.expect_events(&[&sent]);
}

#[test]
fn only_live_0_ends_the_stream_after_the_replay() {
    let relay = Relay::start_default();
    let sent = event("s", 1).build();
    relay.publish(&[&sent]);
    for target in ["/stream?live=0", "/stream?live=%30&x=y", "/stream?live=0&live=1"] {
        let rest = Sse::open(&relay, target).remaining_messages();
        assert_eq!(rest.len(), 2, "{target}: {rest:?}");
        assert_eq!(rest[0].data(), sent);
        assert_eq!(rest[1], Message::Comment("replay-complete".to_owned()));
    }
    for target in ["/stream?live=1", "/stream?live=", "/stream?live=false", "/stream?live=00", "/stream?live=1&live=0"]
    {
        let mut stream = Sse::open(&relay, target);
        if matches!(target, "/stream?live=false" | "/stream?live=00") {
            assert!(stream.next_comment().starts_with("warning live:"));
        }
        let later = event("s", 2).build();
        relay.publish(&[&later]);
        stream.expect_events(&[&later]);
    }
}

#[test]
fn connection_is_reusable_or_cleanly_closed_after_a_stream_ends() {
    let relay = Relay::start_default();
    let mut http = Http::connect(&relay);
    http.send(request_bytes("GET", "/stream?live=0", &[], b""));
    let head = http.read_response();
    assert_eq!(String::from_utf8(head.body.clone()).unwrap(), ": open\n\n: replay-complete\n\n");
    // The relay may close the connection only if its response announced that.
    if head.closes_connection() {
        http.expect_clean_close();
    } else {
        http.expect_still_serves_requests();
    }
}

#[test]
fn query_parameters_are_form_decoded() {
    let relay = Relay::start_default();
    let sent = event("a b+c", 1).string_field("subject", "ü").build();
    relay.publish(&[&sent]);
    for target in [
        "/stream?live=0&filter=%7B%22session%22:%22a+b%2Bc%22%7D",
        "/stream?live=0&filter={%22session%22:%22a%20b%2bc%22,%22subject%22:%22%C3%BC%22}",
        "/stream?live=0&filter=&from=&capture=",
        "/stream?live=0&from=all&capture=full&unknown=%ZZ&%ZZ=1&&=&broken=%FF",
        "/stream?live=0&filter={}&filter=broken&capture=full&capture=broken",
        "/stream?live=0&fi%6Cter={}",
    ] {
        let rest = Sse::open(&relay, target).remaining_messages();
        assert_eq!(rest.first().map(Message::data), Some(sent.as_str()), "{target}");
    }
}

#[test]
fn malformed_parameters_are_refused_before_the_stream_opens() {
    let relay = Relay::start(|options| {
        options.env("AEP_MAX_FROM", 2);
    });
    let mut http = Http::connect(&relay);
    let mut refuse = |target: &str, code: &str| {
        http.send(request_bytes("GET", target, &[], b""));
        http.read_response().expect_error(400, code)["detail"].as_str().unwrap().to_owned()
    };
    for target in [
        "filter=x",
        "filter=[]",
        "filter=%7B%22seq%22%3A1%7D",
        "filter=%",
        "filter=%7",
        "filter=%GG",
        "filter=%FF",
        "filter=%C3",
        "filter=%7B%7D%7B%7D",
        "filter=null",
    ] {
        refuse(&format!("/stream?{target}"), "invalid-filter");
        refuse(&format!("/stream?live=0&{target}"), "invalid-filter");
    }
    for from in [
        "x",
        "ALL",
        "\"all\"",
        "{}",
        "null",
        "1",
        "[null]",
        "[",
        r#"[{"session":"s","seq":"x"}]"#,
        r#"[{"session":"s","epoch":{},"seq":1}]"#,
        r#"[{"session":"s","seq":1}]x"#,
    ] {
        refuse(&path_with_query("/stream", &[("from", from)]), "invalid-from");
    }
    refuse("/stream?from=%FF", "invalid-from");
    refuse("/stream?from=%5", "invalid-from");
    let three = r#"[{"session":"a","seq":1},{"session":"b","seq":1},{"session":"c","seq":1}]"#;
    let detail = refuse(&path_with_query("/stream", &[("from", three)]), "limit-exceeded");
    assert!(detail.contains("AEP_MAX_FROM"), "{detail}");
    http.expect_still_serves_requests();
    assert_eq!(relay.healthz_counter("subscribers"), 0);
}

#[test]
fn client_input_on_a_stream_is_ignored() {
    let relay = Relay::start_default();
    let mut stream = Sse::open(&relay, "/stream");
    stream.send("GET /healthz HTTP/1.1\r\nHost: r\r\n\r\nand anything else");
    let sent = event("s", 1).build();
    relay.publish(&[&sent]);
    stream.expect_events(&[&sent]);
}

#[test]
fn disconnected_client_is_cleaned_up() {
    let relay = Relay::start_default();
    let streams: Vec<Sse> = (0..20).map(|_| Sse::open(&relay, "/stream")).collect();
    assert_eq!(relay.healthz_counter("subscribers"), 20);
    drop(streams);
    wait_until("no subscriber is left", || relay.healthz_counter("subscribers") == 0);
    relay.publish(&[event("s", 1).build()]);
}

/// Clients such as `nc -N` shut down their write side after the request.
#[test]
fn half_closed_client_gets_the_whole_replay() {
    let relay = Relay::start_default();
    // The replay exceeds the socket buffers.
    let data = format!(r#"{{"p":"{}"}}"#, "x".repeat(64 << 10));
    let sent: Vec<String> = (0..200).map(|seq| event("s", seq).data(&data).build()).collect();
    relay.publish(&sent);
    let target = "/stream?live=0";
    for (at, version) in [(0, "1.1"), (20, "1.1"), (0, "1.0")] {
        let bytes = format!("GET {target} HTTP/{version}\r\nHost: r\r\n\r\n");
        let mut http = Http::connect(&relay);
        http.send_in_two_writes(bytes.as_bytes(), at);
        http.shutdown_write();
        let (mut stream, _) = Sse::from_pending_response(http);
        stream.expect_events(&sent);
        assert_eq!(stream.next_comment(), "replay-complete");
        assert_eq!(stream.next_message_or_end(), None);
        stream.expect_clean_close();
    }
}

#[test]
fn half_closed_live_stream_continues_without_busy_looping() {
    let mut relay = Relay::start(|options| {
        options.env("AEP_HEARTBEAT", 1);
    });
    let mut stream = Sse::open(&relay, "/stream");
    stream.shutdown_write();
    let ping = Message::Comment("ping".to_owned());
    assert_eq!(stream.next_message_or_end().as_ref(), Some(&ping), "asked whether it still reads");
    let sent = [event("s", 1).build(), event("s", 2).build()];
    relay.publish(&sent);
    stream.expect_events(&sent);
    // A socket at EOF is always readable. A core that kept polling it would run far more iterations than allowed here.
    let turns = relay.metric_sum("turns", "");
    for _ in 0..2 {
        assert_eq!(stream.next_message_or_end().as_ref(), Some(&ping));
    }
    let turns = relay.metric_sum("turns", "") - turns;
    assert!(turns < 1000, "{turns} turns in two heartbeats");
    relay.signal("TERM");
    assert_eq!(stream.next_comment(), "shutting-down");
    assert_eq!(stream.next_message_or_end(), None);
    stream.expect_clean_close();
    assert_eq!(relay.wait_for_exit().code(), Some(0));
}

#[test]
fn half_closed_client_is_cleaned_up_after_it_disconnects() {
    let relay = Relay::start(|options| {
        // The interval exceeds the test's timeout, so periodic heartbeats cannot be what detects the disconnect.
        options.env("AEP_HEARTBEAT", 25);
    });
    let half_closed = || {
        let mut stream = Sse::open(&relay, "/stream");
        stream.shutdown_write();
        assert_eq!(stream.next_message_or_end(), Some(Message::Comment("ping".to_owned())));
        stream
    };
    // A reset is detected immediately.
    let stream = half_closed();
    socket2::SockRef::from(stream.stream()).set_linger(Some(Duration::ZERO)).unwrap();
    assert_eq!(relay.healthz_counter("subscribers"), 1);
    drop(stream);
    wait_until("the reset is seen", || relay.healthz_counter("subscribers") == 0);
    // A normal close sends nothing after the earlier FIN, so only the next write detects it.
    drop(half_closed());
    relay.publish(&[event("s", 1).build()]);
    wait_until("the silence is seen", || relay.healthz_counter("subscribers") == 0);
}

#[test]
fn a_batch_arrives_in_order_and_whole_at_every_stream() {
    let relay = Relay::start_default();
    let mut streams: Vec<Sse> = (0..10).map(|_| Sse::open(&relay, "/stream")).collect();
    let sent: Vec<String> = (0..500).map(|seq| event("s", seq).build()).collect();
    relay.publish(&sent);
    for stream in &mut streams {
        stream.expect_events(&sent);
    }
}

#[test]
fn an_event_of_many_megabytes_arrives_whole() {
    let relay = Relay::start_default();
    let mut stream = Sse::open(&relay, "/stream");
    let sent = event("s", 1).data(&format!(r#"{{"p":"{}"}}"#, "x".repeat(12 << 20))).build();
    relay.publish(&[&sent]);
    assert!(stream.next_event() == sent, "twelve megabytes come back unchanged");
    assert_eq!(Sse::replay(&relay, &[])[0].data().len(), sent.len());
}
