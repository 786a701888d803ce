//! Event streams: where they begin, what ends them, and whose they are (contract §2).

use serde_json::{Value, json};

use crate::client::{EVENTS, Server, Stream, Told, ack, event, lines, on_cores, refused, task, task_with, with};
use crate::support::{Http, query, request};

fn tasks<const N: usize>() -> [Value; N] {
    std::array::from_fn(|_| task())
}

fn id(event: &Value) -> &str {
    event["id"].as_str().unwrap()
}

#[test]
fn the_first_stream_gets_the_log_from_its_beginning() {
    on_cores(|cores| {
        let server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        let sent = tasks::<3>();
        server.accept("s", &[&[event("session.opened", json!({}))], &sent[..]].concat());
        let mut stream = Stream::first(&server, "s");
        stream.expect(&sent);
        let live = task();
        server.accept("s", std::slice::from_ref(&live));
        stream.expect(&[live]);
    });
}

#[test]
fn session_ready_says_what_the_relay_can() {
    let server = Server::start(|options| {
        options.env("AEP_MAX_BODY", 5000);
    });
    let ready = Stream::open(&server, "s").event("session.ready");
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
fn a_later_stream_joins_at_the_end_and_has_a_place_there() {
    on_cores(|cores| {
        let server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        for session in ["s", "local"] {
            let mut first = Stream::first(&server, session);
            let sent = tasks::<2>();
            server.accept(session, &sent);
            first.expect(&sent);
            let mut second = Stream::open(&server, session);
            assert_eq!(second.told(), Told::Place(id(&sent[1]).to_owned()));
            let ready = second.copy("session.ready");
            assert_eq!(ready["payload"]["session_id"], session);
            let live = tasks::<2>();
            server.accept(session, &live);
            first.expect(&live);
            second.expect(&live);
        }
    });
}

#[test]
fn a_last_event_id_decides_where_a_stream_begins() {
    let server = Server::plain();
    let mut first = Stream::first(&server, "s");
    let [a, b, c] = tasks();
    let sent = [a.clone(), b.clone(), c.clone(), b.clone()];
    server.accept("s", &sent);
    first.expect(&sent);
    Stream::resume(&server, "s", id(&a)).expect(&sent[1..]);
    Stream::resume(&server, "s", id(&b)).expect(&sent[2..]);
    let mut unknown = Stream::resume(&server, "s", "never");
    let Told::Comment(exhausted) = unknown.told() else { panic!("a comment") };
    let oldest = unknown.event("session.ready");
    assert_eq!(exhausted, format!("replay-exhausted {}", id(&oldest)));
    unknown.expect(&sent);
    let live = task();
    server.accept("s", std::slice::from_ref(&live));
    unknown.expect(&[live]);
}

#[test]
fn a_last_event_id_of_odd_bytes_is_one_never_seen() {
    let server = Server::plain();
    Stream::first(&server, "s");
    let resume = |odd: &[u8]| {
        let head = b"GET /aep/events?session_id=s HTTP/1.1\r\nHost: r\r\nLast-Event-ID: a";
        [head, odd, b"b\r\n\r\n"].concat()
    };
    let mut stream = Stream::send(&server, &resume(b"\xff"));
    assert!(matches!(stream.told(), Told::Comment(text) if text.starts_with("replay-exhausted ")));
    stream.event("session.ready");
    // No field holds a control character: that is refused before anyone looks for its path.
    Http::exchange(&server, resume(b"\x01")).1.expect_refusal(400, "bad-request");
}

#[test]
fn what_has_been_trimmed_is_announced() {
    let server = Server::start(|options| {
        options.env("AEP_BUFFER", 3);
    });
    let sent = tasks::<5>();
    server.open("s");
    server.accept("s", &sent);
    let mut first = Stream::open(&server, "s");
    assert!(matches!(first.told(), Told::Comment(text) if text.starts_with("replay-exhausted")));
    first.copy("session.ready");
    first.expect(&sent[2..]);
    let mut late = Stream::resume(&server, "s", id(&sent[0]));
    late.comment(&format!("replay-exhausted {}", id(&sent[2])));
    late.expect(&sent[2..]);
}

#[test]
fn session_closed_ends_streams_and_session() {
    on_cores(|cores| {
        let server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        let mut streams = [Stream::first(&server, "s"), Stream::join(&server, "s")];
        let closed = event("session.closed", json!({}));
        let outcome = server.outcome("s", lines(&[task(), closed.clone(), task(), task()]));
        let codes: Vec<&Value> = outcome["errors"].as_array().unwrap().iter().map(|e| &e["error"]["code"]).collect();
        assert_eq!((&outcome["accepted"], codes), (&json!(2), vec![&json!("session_closed"); 2]));
        for stream in &mut streams {
            stream.event("task.submitted");
            assert_eq!(stream.event("session.closed")["id"], closed["id"]);
            stream.expect_end();
        }
        refused(&server.post_to("s", task().to_string()), 410, "session_closed");
        refused(&server.get("/aep/events?session_id=s"), 410, "session_closed");
    });
}

#[test]
fn local_is_always_there_and_begins_anew_when_closed() {
    let server = Server::plain();
    assert_eq!(server.post_with(&[], task().to_string()).status, 202);
    let mut stream = Stream::with(&server, &[], &[]);
    stream.event("session.ready");
    stream.event("task.submitted");
    server.accept("local", &[event("session.closed", json!({}))]);
    stream.event("session.closed");
    stream.expect_end();
    let mut anew = Stream::open(&server, "local");
    let ready = anew.event("session.ready");
    assert_eq!(ready["delivery"]["sequence"], 1, "a new log");
}

#[test]
fn a_silent_session_ends_with_a_timeout_and_can_be_opened_anew() {
    let server = Server::start(|options| {
        options.env("AEP_SESSION_IDLE_TIME", "0.3");
    });
    let mut stream = Stream::first(&server, "s");
    let error = stream.event("session.error");
    assert_eq!(error["payload"]["error"]["code"], "session_timeout");
    stream.expect_end();
    refused(&server.post_to("s", task().to_string()), 410, "session_closed");
    assert_eq!(Stream::open(&server, "s").event("session.ready")["delivery"]["sequence"], 1);
}

#[test]
fn a_session_that_everybody_has_left_ends_after_its_grace_time() {
    let server = Server::start(|options| {
        options.env("AEP_SESSION_GRACE_TIME", "0.2").env("AEP_SUBSCRIPTION_EXPIRY", 0);
    });
    let mut watcher = Stream::first(&server, "watcher");
    server.subscribe("watcher", &mut watcher, json!({"types": ["event.dead_lettered"]}));
    let mut stream = Stream::first(&server, "s");
    server.subscribe("s", &mut stream, json!({"types": ["task.*"], "delivery_mode": "at_least_once"}));
    let sent = task();
    server.accept("s", std::slice::from_ref(&sent));
    stream.expect(std::slice::from_ref(&sent));
    drop(stream);
    let dead = watcher.event("event.dead_lettered");
    assert_eq!((&dead["payload"]["original_event_id"], &dead["payload"]["attempts"]), (&sent["id"], &json!(1)));
    assert_eq!(dead["payload"]["error"]["code"], "session_error");
    assert_eq!(dead["payload"]["error"]["message"], "consumer disconnected");
    refused(&server.post_to("s", task().to_string()), 410, "session_closed");
    assert_eq!(Stream::open(&server, "s").event("session.ready")["delivery"]["sequence"], 1);
}

#[test]
fn a_heartbeat_comes_in_the_silence_that_was_agreed() {
    let server = Server::plain();
    let mut stream = Stream::with(&server, &[("session_id", "s"), ("heartbeat_interval_ms", "10")], &[]);
    let ready = stream.event("session.ready");
    assert_eq!(ready["payload"]["capabilities"]["heartbeat_interval_ms"], 1000, "clamped");
    assert_eq!(stream.next(), Some(Told::Comment("heartbeat".to_owned())));
    server.accept("t", &[event("session.opened", json!({"heartbeat_interval_ms": 0}))]);
    let ready = Stream::open(&server, "t").event("session.ready");
    assert_eq!(ready["payload"]["capabilities"]["heartbeat_interval_ms"], 60_000);
    for interval in [json!("5"), json!(1.5), json!(-1)] {
        let outcome =
            server.outcome("t", event("session.opened", json!({"heartbeat_interval_ms": interval})).to_string());
        assert_eq!(outcome["errors"][0]["error"]["code"], "invalid_envelope", "{interval}");
    }
}

#[test]
fn capabilities_are_declared_when_asked_for_and_told_when_they_change() {
    let server = Server::plain();
    let mut stream = Stream::first(&server, "s");
    let asked = with(event("capabilities.requested", json!({})), "correlation_id", "c-1");
    server.accept("s", std::slice::from_ref(&asked));
    let declared = stream.event("capabilities.declared");
    let answered = ["causation_id", "target", "correlation_id"].map(|member| &declared[member]);
    assert_eq!(answered, [&asked["id"], &asked["source"], &asked["correlation_id"]]);
    server.accept("s", &[event("session.opened", json!({"heartbeat_interval_ms": 2000}))]);
    let changed = stream.event("capabilities.changed");
    assert_eq!(changed["payload"]["capabilities"]["heartbeat_interval_ms"], 2000);
}

#[test]
fn a_session_belongs_to_its_tenant() {
    on_cores(|cores| {
        let server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        let [of_a, of_b] = ["a", "b"].map(|tenant| [("session_id", "s"), ("tenant_id", tenant)]);
        let mut stream = Stream::with(&server, &of_a, &[]);
        stream.event("session.ready");
        refused(&server.get(&query(EVENTS, &of_b)), 404, "session_error");
        refused(&server.post_with(&of_b, task().to_string()), 404, "session_error");
        let events = [with(task(), "tenant_id", "a"), task(), with(task(), "tenant_id", "b")];
        let outcome = server.outcome("s", lines(&events));
        assert_eq!(outcome["errors"][0]["event_index"], 2, "{outcome}");
        assert_eq!(outcome["errors"][0]["error"]["code"], "unauthorized");
        stream.expect(&events[..2]);
        let outcome = server.outcome("local", events[0].to_string());
        assert_eq!(outcome["errors"][0]["error"]["code"], "unauthorized", "a nameless session has no tenant");
        server.accept("t", &[with(event("session.opened", json!({})), "tenant_id", "b")]);
        refused(
            &server.post_with(&[("session_id", "t"), ("tenant_id", "a")], task().to_string()),
            404,
            "session_error",
        );
    });
}

#[test]
fn one_client_on_two_sessions_sees_each_by_itself() {
    let server = Server::plain();
    let mut streams = ["a", "b"].map(|session| (session, Stream::first(&server, session)));
    let sent = tasks::<2>();
    for (event, (session, _)) in sent.iter().zip(&streams) {
        server.accept(session, std::slice::from_ref(event));
    }
    for (event, (_, stream)) in sent.iter().zip(&mut streams) {
        stream.expect(std::slice::from_ref(event));
    }
}

/// A client that was cut resumes behind the last event that moved its place: it misses nothing, and attempts sent to it
/// out of order have not moved it back.
#[test]
fn a_cut_client_resumes_where_it_was() {
    let server = Server::plain();
    let mut stream = Stream::first(&server, "s");
    server.subscribe("s", &mut stream, json!({"types": ["task.*"], "delivery_mode": "at_least_once"}));
    let early = task_with(json!({"ack_timeout_ms": 50, "backoff_ms": 0, "max_attempts": 100}));
    let later = tasks::<2>();
    server.accept("s", std::slice::from_ref(&early));
    stream.expect(std::slice::from_ref(&early));
    server.accept("s", &later[..1]);
    assert_eq!(stream.next_placed()["id"], later[0]["id"]);
    stream.redelivery_of(&early);
    drop(stream);
    server.accept("s", &[ack(&early), ack(&later[0]), later[1].clone()]);
    let mut resumed = Stream::resume(&server, "s", id(&later[0]));
    assert_eq!(resumed.next_placed()["id"], later[1]["id"]);
}

#[test]
fn a_drain_ends_every_stream_in_good_order() {
    let mut server = Server::plain();
    let mut streams = ["a", "b", "local"].map(|session| Stream::first(&server, session));
    let sent = task();
    server.accept("a", std::slice::from_ref(&sent));
    let mut idle = Http::connect(&server);
    idle.send(request("GET", "/healthz", &[], b""));
    assert_eq!(idle.response().status, 200);
    server.signal("TERM");
    streams[0].expect(&[sent]);
    for stream in &mut streams {
        stream.comment("shutting-down");
        stream.expect_end();
    }
    assert!(server.exit_status().success());
}
