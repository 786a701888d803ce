//! Event streams: their starting positions, how they end, and who may open them (protocol §2).

use serde_json::{Value, json};

use crate::harness::{
    EVENTS, Server, Stream, StreamMessage, ack_event, expect_error_response, new_event, new_task_event,
    run_on_one_and_four_cores, task_with_retry_policy, to_ndjson, with_json_member,
};
use crate::support::{Http, path_with_query, request_bytes};

fn new_task_events<const N: usize>() -> [Value; N] {
    std::array::from_fn(|_| new_task_event())
}

fn event_id(event: &Value) -> &str {
    event["id"].as_str().unwrap()
}

#[test]
fn the_first_stream_gets_the_log_from_its_beginning() {
    run_on_one_and_four_cores(|cores| {
        let server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        let sent = new_task_events::<3>();
        server.post_expecting_accepted("s", &[&[new_event("session.opened", json!({}))], &sent[..]].concat());
        let mut stream = Stream::open_for_new_session(&server, "s");
        stream.expect_events(&sent);
        let live = new_task_event();
        server.post_expecting_accepted("s", std::slice::from_ref(&live));
        stream.expect_events(&[live]);
    });
}

#[test]
fn session_ready_lists_the_relays_capabilities() {
    let server = Server::start(|options| {
        options.env("AEP_MAX_BODY", 5000);
    });
    let ready = Stream::open(&server, "s").expect_event("session.ready");
    assert_eq!((&ready["source"], &ready["session_id"]), (&json!("harness:aep-relay"), &json!("s")));
    let modes = json!(["best_effort", "at_least_once", "replayable"]);
    let expected = json!({
        "session_id": "s",
        "capabilities": {
            "protocol": "aep", "aep_version": "0.1", "transports": ["sse"],
            "features": ["subscriptions", "ack", "replay", "dead_letter"],
            "max_payload_size": 5000, "heartbeat_interval_ms": 15000, "delivery_modes": modes,
            "delivery": {
                "modes": modes, "replay_window_ms": 86_400_000, "max_retention_events": 1_000_000,
                "dead_letter_support": true
            }
        }
    });
    assert_eq!(ready["payload"], expected);
}

#[test]
fn a_later_stream_starts_at_the_log_end_and_gets_a_resume_position() {
    run_on_one_and_four_cores(|cores| {
        let server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        for session in ["s", "local"] {
            let mut first = Stream::open_for_new_session(&server, session);
            let sent = new_task_events::<2>();
            server.post_expecting_accepted(session, &sent);
            first.expect_events(&sent);
            let mut second = Stream::open(&server, session);
            assert_eq!(second.expect_message(), StreamMessage::Place(event_id(&sent[1]).to_owned()));
            let ready = second.expect_out_of_order_event("session.ready");
            assert_eq!(ready["payload"]["session_id"], session);
            let live = new_task_events::<2>();
            server.post_expecting_accepted(session, &live);
            first.expect_events(&live);
            second.expect_events(&live);
        }
    });
}

#[test]
fn a_last_event_id_decides_where_a_stream_begins() {
    let server = Server::start_default();
    let mut first = Stream::open_for_new_session(&server, "s");
    let [a, b, c] = new_task_events();
    let sent = [a.clone(), b.clone(), c.clone(), b.clone()];
    server.post_expecting_accepted("s", &sent);
    first.expect_events(&sent);
    Stream::resume(&server, "s", event_id(&a)).expect_events(&sent[1..]);
    Stream::resume(&server, "s", event_id(&b)).expect_events(&sent[2..]);
    let mut unknown = Stream::resume(&server, "s", "never");
    let StreamMessage::Comment(exhausted) = unknown.expect_message() else { panic!("a comment") };
    let oldest = unknown.expect_event("session.ready");
    assert_eq!(exhausted, format!("replay-exhausted {}", event_id(&oldest)));
    unknown.expect_events(&sent);
    let live = new_task_event();
    server.post_expecting_accepted("s", std::slice::from_ref(&live));
    unknown.expect_events(&[live]);
}

#[test]
fn a_non_utf8_last_event_id_is_treated_as_unknown() {
    let server = Server::start_default();
    Stream::open_for_new_session(&server, "s");
    let resume = |odd: &[u8]| {
        let head = b"GET /aep/events?session_id=s HTTP/1.1\r\nHost: r\r\nLast-Event-ID: a";
        [head, odd, b"b\r\n\r\n"].concat()
    };
    let mut stream = Stream::open_with_request(&server, &resume(b"\xff"));
    assert!(matches!(stream.expect_message(), StreamMessage::Comment(text) if text.starts_with("replay-exhausted ")));
    stream.expect_event("session.ready");
    // The HTTP parser rejects a control character in a header before the request is routed.
    Http::send_on_new_connection(&server, resume(b"\x01")).1.expect_error(400, "bad-request");
}

#[test]
fn a_stream_that_misses_trimmed_events_gets_replay_exhausted() {
    let server = Server::start(|options| {
        options.env("AEP_BUFFER", 3);
    });
    let sent = new_task_events::<5>();
    server.open_session("s");
    server.post_expecting_accepted("s", &sent);
    let mut first = Stream::open(&server, "s");
    assert!(matches!(first.expect_message(), StreamMessage::Comment(text) if text.starts_with("replay-exhausted")));
    first.expect_out_of_order_event("session.ready");
    first.expect_events(&sent[2..]);
    let mut late = Stream::resume(&server, "s", event_id(&sent[0]));
    late.expect_comment(&format!("replay-exhausted {}", event_id(&sent[2])));
    late.expect_events(&sent[2..]);
}

#[test]
fn session_closed_ends_streams_and_session() {
    run_on_one_and_four_cores(|cores| {
        let server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        let mut streams = [Stream::open_for_new_session(&server, "s"), Stream::open_for_existing_session(&server, "s")];
        let closed = new_event("session.closed", json!({}));
        let outcome = server.post_and_read_result_json(
            "s",
            to_ndjson(&[new_task_event(), closed.clone(), new_task_event(), new_task_event()]),
        );
        let codes: Vec<&Value> = outcome["errors"].as_array().unwrap().iter().map(|e| &e["error"]["code"]).collect();
        assert_eq!((&outcome["accepted"], codes), (&json!(2), vec![&json!("session_closed"); 2]));
        for stream in &mut streams {
            stream.expect_event("task.submitted");
            assert_eq!(stream.expect_event("session.closed")["id"], closed["id"]);
            stream.expect_end();
        }
        expect_error_response(&server.post_to_session("s", new_task_event().to_string()), 410, "session_closed");
        expect_error_response(&server.get("/aep/events?session_id=s"), 410, "session_closed");
    });
}

#[test]
fn the_default_session_always_exists_and_restarts_when_closed() {
    let server = Server::start_default();
    assert_eq!(server.post_with_parameters(&[], new_task_event().to_string()).status, 202);
    let mut stream = Stream::open_with(&server, &[], &[]);
    stream.expect_event("session.ready");
    stream.expect_event("task.submitted");
    server.post_expecting_accepted("local", &[new_event("session.closed", json!({}))]);
    stream.expect_event("session.closed");
    stream.expect_end();
    let mut anew = Stream::open(&server, "local");
    let ready = anew.expect_event("session.ready");
    assert_eq!(ready["delivery"]["sequence"], 1, "a new log");
}

#[test]
fn an_idle_session_times_out_and_can_be_reopened() {
    let server = Server::start(|options| {
        options.env("AEP_SESSION_IDLE_TIME", "0.3");
    });
    let mut stream = Stream::open_for_new_session(&server, "s");
    let error = stream.expect_event("session.error");
    assert_eq!(error["payload"]["error"]["code"], "session_timeout");
    stream.expect_end();
    expect_error_response(&server.post_to_session("s", new_task_event().to_string()), 410, "session_closed");
    assert_eq!(Stream::open(&server, "s").expect_event("session.ready")["delivery"]["sequence"], 1);
}

#[test]
fn a_session_without_streams_ends_after_its_grace_period() {
    let server = Server::start(|options| {
        options.env("AEP_SESSION_GRACE_TIME", "0.2").env("AEP_SUBSCRIPTION_EXPIRY", 0);
    });
    let mut watcher = Stream::open_for_new_session(&server, "watcher");
    server.subscribe("watcher", &mut watcher, json!({"types": ["event.dead_lettered"]}));
    let mut stream = Stream::open_for_new_session(&server, "s");
    server.subscribe("s", &mut stream, json!({"types": ["task.*"], "delivery_mode": "at_least_once"}));
    let sent = new_task_event();
    server.post_expecting_accepted("s", std::slice::from_ref(&sent));
    stream.expect_events(std::slice::from_ref(&sent));
    drop(stream);
    let dead = watcher.expect_event("event.dead_lettered");
    assert_eq!((&dead["payload"]["original_event_id"], &dead["payload"]["attempts"]), (&sent["id"], &json!(1)));
    assert_eq!(dead["payload"]["error"]["code"], "session_error");
    assert_eq!(dead["payload"]["error"]["message"], "consumer disconnected");
    expect_error_response(&server.post_to_session("s", new_task_event().to_string()), 410, "session_closed");
    assert_eq!(Stream::open(&server, "s").expect_event("session.ready")["delivery"]["sequence"], 1);
}

#[test]
fn an_idle_stream_gets_heartbeats_at_the_negotiated_interval() {
    let server = Server::start_default();
    let mut stream = Stream::open_with(&server, &[("session_id", "s"), ("heartbeat_interval_ms", "10")], &[]);
    let ready = stream.expect_event("session.ready");
    assert_eq!(ready["payload"]["capabilities"]["heartbeat_interval_ms"], 1000, "clamped");
    assert_eq!(stream.next_message(), Some(StreamMessage::Comment("heartbeat".to_owned())));
    server.post_expecting_accepted("t", &[new_event("session.opened", json!({"heartbeat_interval_ms": 0}))]);
    let ready = Stream::open(&server, "t").expect_event("session.ready");
    assert_eq!(ready["payload"]["capabilities"]["heartbeat_interval_ms"], 60_000);
    for interval in [json!("5"), json!(1.5), json!(-1)] {
        let outcome = server.post_and_read_result_json(
            "t",
            new_event("session.opened", json!({"heartbeat_interval_ms": interval})).to_string(),
        );
        assert_eq!(outcome["errors"][0]["error"]["code"], "invalid_envelope", "{interval}");
    }
}

#[test]
fn capabilities_are_declared_on_request_and_announced_on_change() {
    let server = Server::start_default();
    let mut stream = Stream::open_for_new_session(&server, "s");
    let asked = with_json_member(new_event("capabilities.requested", json!({})), "correlation_id", "c-1");
    server.post_expecting_accepted("s", std::slice::from_ref(&asked));
    let declared = stream.expect_event("capabilities.declared");
    let answered = ["causation_id", "target", "correlation_id"].map(|member| &declared[member]);
    assert_eq!(answered, [&asked["id"], &asked["source"], &asked["correlation_id"]]);
    server.post_expecting_accepted("s", &[new_event("session.opened", json!({"heartbeat_interval_ms": 2000}))]);
    let changed = stream.expect_event("capabilities.changed");
    assert_eq!(changed["payload"]["capabilities"]["heartbeat_interval_ms"], 2000);
}

#[test]
fn a_session_rejects_requests_and_events_of_other_tenants() {
    run_on_one_and_four_cores(|cores| {
        let server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        let [of_a, of_b] = ["a", "b"].map(|tenant| [("session_id", "s"), ("tenant_id", tenant)]);
        let mut stream = Stream::open_with(&server, &of_a, &[]);
        stream.expect_event("session.ready");
        expect_error_response(&server.get(&path_with_query(EVENTS, &of_b)), 404, "session_error");
        expect_error_response(&server.post_with_parameters(&of_b, new_task_event().to_string()), 404, "session_error");
        let events = [
            with_json_member(new_task_event(), "tenant_id", "a"),
            new_task_event(),
            with_json_member(new_task_event(), "tenant_id", "b"),
        ];
        let outcome = server.post_and_read_result_json("s", to_ndjson(&events));
        assert_eq!(outcome["errors"][0]["event_index"], 2, "{outcome}");
        assert_eq!(outcome["errors"][0]["error"]["code"], "unauthorized");
        stream.expect_events(&events[..2]);
        let outcome = server.post_and_read_result_json("local", events[0].to_string());
        assert_eq!(outcome["errors"][0]["error"]["code"], "unauthorized", "a nameless session has no tenant");
        server.post_expecting_accepted(
            "t",
            &[with_json_member(new_event("session.opened", json!({})), "tenant_id", "b")],
        );
        expect_error_response(
            &server.post_with_parameters(&[("session_id", "t"), ("tenant_id", "a")], new_task_event().to_string()),
            404,
            "session_error",
        );
    });
}

#[test]
fn one_client_on_two_sessions_gets_separate_streams() {
    let server = Server::start_default();
    let mut streams = ["a", "b"].map(|session| (session, Stream::open_for_new_session(&server, session)));
    let sent = new_task_events::<2>();
    for (event, (session, _)) in sent.iter().zip(&streams) {
        server.post_expecting_accepted(session, std::slice::from_ref(event));
    }
    for (event, (_, stream)) in sent.iter().zip(&mut streams) {
        stream.expect_events(std::slice::from_ref(event));
    }
}

/// Redeliveries must not move the client's position back.
#[test]
fn a_disconnected_client_resumes_at_its_last_position() {
    let server = Server::start_default();
    let mut stream = Stream::open_for_new_session(&server, "s");
    server.subscribe("s", &mut stream, json!({"types": ["task.*"], "delivery_mode": "at_least_once"}));
    let early = task_with_retry_policy(json!({"ack_timeout_ms": 50, "backoff_ms": 0, "max_attempts": 100}));
    let later = new_task_events::<2>();
    server.post_expecting_accepted("s", std::slice::from_ref(&early));
    stream.expect_events(std::slice::from_ref(&early));
    server.post_expecting_accepted("s", &later[..1]);
    assert_eq!(stream.next_event_in_log_order()["id"], later[0]["id"]);
    stream.skip_to_redelivery(&early);
    drop(stream);
    server.post_expecting_accepted("s", &[ack_event(&early), ack_event(&later[0]), later[1].clone()]);
    let mut resumed = Stream::resume(&server, "s", event_id(&later[0]));
    assert_eq!(resumed.next_event_in_log_order()["id"], later[1]["id"]);
}

#[test]
fn a_drain_ends_every_stream_cleanly_with_a_shutdown_comment() {
    let mut server = Server::start_default();
    let mut streams = ["a", "b", "local"].map(|session| Stream::open_for_new_session(&server, session));
    let sent = new_task_event();
    server.post_expecting_accepted("a", std::slice::from_ref(&sent));
    let mut idle = Http::connect(&server);
    idle.send(request_bytes("GET", "/healthz", &[], b""));
    assert_eq!(idle.read_response().status, 200);
    server.signal("TERM");
    streams[0].expect_events(&[sent]);
    for stream in &mut streams {
        stream.expect_comment("shutting-down");
        stream.expect_end();
    }
    assert!(server.wait_for_exit().success());
}
