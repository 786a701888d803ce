//! Envelope versions, offered heartbeats, unmatched events and npm's `eventsource` (protocol §1, §2).

use std::process::Command;
use std::slice::from_ref;

use serde_json::{Value, json};

use crate::harness::{
    Server, Stream, ack_event, at_least_once_subscription, nack_event, new_event, new_task_event,
    run_on_one_and_four_cores, task_with_retry_policy, to_ndjson, with_json_member,
};
use crate::support::postgres::{Postgres, app_role_url};
use crate::support::{Options, require, wait_until};

pub fn to_v02_envelope(mut event: Value) -> Value {
    event.as_object_mut().unwrap().remove("aep_version");
    with_json_member(event, "spec_version", "0.2")
}

#[track_caller]
fn expect_v02_event(stream: &mut Stream, kind: &str) -> Value {
    let received = stream.skip_to_event_type(kind);
    assert_eq!(received, to_v02_envelope(received.clone()));
    received
}

fn open_and_subscribe_v02(server: &Server, session: &str, filter: Value) {
    server.post_expecting_accepted(
        session,
        &[new_event("session.opened", json!({})), new_event("subscription.requested", filter)].map(to_v02_envelope),
    );
}

#[test]
fn events_of_both_versions_are_delivered_in_each_sessions_version() {
    run_on_one_and_four_cores(|cores| {
        for filter in [
            json!({"types": "task.*"}),
            at_least_once_subscription(),
            with_json_member(at_least_once_subscription(), "prefetch", 9),
        ] {
            let server = Server::start(|options| _ = options.env("AEP_CORES", cores));
            server.open_session_and_subscribe("old", filter.clone());
            open_and_subscribe_v02(&server, "new", filter);
            let tasks = [(); 4].map(|()| new_event("task.submitted", json!({"aep_version": "kept"})));
            let both = with_json_member(tasks[3].clone(), "spec_version", 7);
            server.post_from_publisher_session(&[to_v02_envelope(tasks[0].clone())]);
            let [mut old, mut new] = ["old", "new"].map(|session| Stream::open(&server, session));
            assert_eq!(expect_v02_event(&mut new, "session.ready")["payload"]["capabilities"]["spec_version"], "0.2");
            expect_v02_event(&mut new, "subscription.created");
            server.post_from_publisher_session(&[tasks[1].clone(), to_v02_envelope(tasks[2].clone()), both.clone()]);
            for sent in tasks[..3].iter().chain([&both]) {
                for (stream, expected) in [(&mut old, sent.clone()), (&mut new, to_v02_envelope(sent.clone()))] {
                    let received = stream.skip_to_event_type("task.submitted");
                    let delivery = &received["delivery"];
                    assert!(delivery["cursor"].as_str().unwrap().ends_with(&format!(".{}", delivery["sequence"])));
                    assert_eq!(received, with_json_member(expected, "delivery", delivery.clone()));
                }
            }
        }
    });
}

fn check_version_survives_a_restart(configure: impl Fn(&mut Options)) {
    let await_active =
        |server: &Server| wait_until("the relay is active", || server.get("/aep/api/stats").status == 200);
    let mut server = Server::start(&configure);
    await_active(&server);
    open_and_subscribe_v02(&server, "s", with_json_member(at_least_once_subscription(), "prefetch", 1));
    let sent = task_with_retry_policy(json!({"backoff_ms": 0}));
    server.post_from_publisher_session(from_ref(&sent));
    assert!(server.terminate().success());
    server.crash_and_restart_with(&configure);
    await_active(&server);
    let mut stream = Stream::open(&server, "s");
    expect_v02_event(&mut stream, "session.ready");
    expect_v02_event(&mut stream, "task.submitted");
    server.post_expecting_accepted("s", &[to_v02_envelope(nack_event(&sent, true))]);
    expect_v02_event(&mut stream, "event.redelivered");
    server.post_expecting_accepted("s", &[to_v02_envelope(ack_event(&sent))]);
    assert_eq!((server.fetch_stats_counter("pending"), server.list_subscriptions().len()), (0, 1));
}

#[test]
fn a_sessions_version_survives_a_restart_on_sqlite() {
    check_version_survives_a_restart(|_| {});
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_sessions_version_survives_a_restart_on_postgresql() {
    let postgres = Postgres::start();
    let url = app_role_url(&[postgres.port], "plain?sslmode=disable");
    check_version_survives_a_restart(|options| {
        _ = options.env("AEP_SESSION_DATABASE_URL", &url).env("AEP_LEASE_TIME", 120)
    });
}

#[test]
fn a_client_that_opens_its_stream_first_can_choose_the_version() {
    let server = Server::start_default();
    expect_v02_event(
        &mut Stream::open_with(&server, &[("session_id", "a"), ("spec_version", "0.2")], &[]),
        "session.ready",
    );
    assert_eq!(server.get("/aep/events?spec_version=0.3").status, 400);
    let mut stream = Stream::open_for_new_session(&server, "b");
    open_and_subscribe_v02(&server, "b", at_least_once_subscription());
    expect_v02_event(&mut stream, "session.ready");
    // A producer of version 0.1 does not change it back.
    server.post_expecting_accepted("b", &[new_event("session.opened", json!({})), new_task_event()]);
    assert_eq!(stream.skip_to_event_type("task.submitted")["spec_version"], "0.2");
}

/// Posts `session.opened` and a task in version 0.2, and returns whether the stream gets the task in that version.
#[track_caller]
fn post_v02_and_check_stream_switches(server: &Server, session: &str, stream: &mut Stream) -> bool {
    server.post_expecting_accepted(session, &[to_v02_envelope(new_event("session.opened", json!({})))]);
    server.post_expecting_accepted(session, &[to_v02_envelope(new_task_event())]);
    let received = stream.skip_to_event_type("task.submitted");
    received == to_v02_envelope(received.clone())
}

#[test]
fn session_opened_sets_the_version_of_a_stream_that_was_opened_first() {
    let mut server = Server::start_default();
    let mut stream = Stream::open_for_new_session(&server, "local");
    server.post_expecting_accepted("local", &[to_v02_envelope(new_event("session.opened", json!({})))]);
    expect_v02_event(&mut stream, "session.ready");
    for restarts in [false, true] {
        if restarts {
            assert!(server.terminate().success());
            server.crash_and_restart();
            stream = Stream::open(&server, "local");
        }
        // A producer of version 0.1 does not change it back.
        server.post_expecting_accepted("local", &[new_event("session.opened", json!({})), new_task_event()]);
        expect_v02_event(&mut stream, "task.submitted");
    }
}

#[test]
fn session_opened_sets_the_version_after_an_earlier_client_or_session_has_gone() {
    let server = Server::start_default();
    server.open_session("local");
    drop(Stream::open_for_new_session(&server, "local"));
    // The session's owner may learn of the stream's end after the next stream has attached.
    wait_until("the earlier client is forgotten", || {
        server.metric_sum("connections", "kind=\"sse\"") == 0
            && post_v02_and_check_stream_switches(&server, "local", &mut Stream::open(&server, "local"))
    });
    assert!(post_v02_and_check_stream_switches(
        &server,
        "expired",
        &mut Stream::resume(&server, "expired", "forgotten")
    ));
}

#[test]
fn a_v02_producer_does_not_change_the_version_that_a_v01_client_chose() {
    let mut server = Server::start_default();
    server.open_session("before");
    server.open_session_and_subscribe("subscribed", json!({"types": "tool.*"}));
    let mut streams = Vec::from(["before", "after", "subscribed"].map(|name| (name, Stream::open(&server, name))));
    server.open_session("after");
    streams.push(("explicit", Stream::open_with(&server, &[("session_id", "explicit"), ("spec_version", "0.1")], &[])));
    for (session, stream) in &mut streams {
        assert!(!post_v02_and_check_stream_switches(&server, session, stream), "{session}");
    }
    let last = new_event("tool.call.started", json!({}));
    server.post_expecting_accepted("before", from_ref(&last));
    assert!(server.terminate().success());
    server.crash_and_restart();
    let mut resumed = Stream::resume(&server, "before", last["id"].as_str().unwrap());
    assert!(!post_v02_and_check_stream_switches(&server, "before", &mut resumed));
}

#[test]
fn an_event_is_validated_against_the_version_number_and_types_of_its_envelope() {
    let server = Server::start_default();
    let command = new_event("command.requested", json!({}));
    for (sent, code) in [
        (to_v02_envelope(command.clone()), Value::Null),
        (command, json!("invalid_event_type")),
        (to_v02_envelope(new_event("command.unknown", json!({}))), json!("invalid_event_type")),
        (with_json_member(to_v02_envelope(new_task_event()), "spec_version", "0.1"), json!("unsupported_version")),
        (with_json_member(to_v02_envelope(new_task_event()), "spec_version", 0.2), json!("invalid_envelope")),
    ] {
        assert_eq!(
            server.post_and_read_result_json("local", sent.to_string())["errors"][0]["error"]["code"],
            code,
            "{sent}"
        );
    }
}

#[test]
fn a_heartbeat_interval_under_capabilities_is_honoured() {
    let server = Server::start_default();
    let offer = |kind, interval: Value| new_event(kind, json!({"capabilities": {"heartbeat_interval_ms": interval}}));
    let interval = |event: Value| event["payload"]["capabilities"]["heartbeat_interval_ms"].clone();
    server
        .post_expecting_accepted("s", &[offer("session.opened", json!(2000)), offer("session.opened", json!("soon"))]);
    let mut stream = Stream::open(&server, "s");
    assert_eq!(interval(stream.expect_event("session.ready")), 2000);
    server.post_expecting_accepted("s", &[offer("session.ready", json!(1000))]);
    assert_eq!(interval(stream.skip_to_event_type("capabilities.changed")), 1000);
}

#[test]
fn the_response_lists_tracked_events_that_no_tracked_subscription_matches() {
    run_on_one_and_four_cores(|cores| {
        let server = Server::start(|options| _ = options.env("AEP_CORES", cores));
        server.open_session_and_subscribe("worker", at_least_once_subscription());
        server.open_session_and_subscribe("watcher", json!({"types": "tool.*"}));
        let call = new_event("tool.call.requested", json!({}));
        let [matched, unmatched] = [new_task_event(), call.clone()]
            .map(|one| with_json_member(one, "delivery", json!({"mode": "at_least_once"})));
        let outcome = server.post_and_read_result_json("local", to_ndjson(&[matched, unmatched, call]));
        assert_eq!(outcome, json!({"accepted": 3, "rejected": 0, "errors": [], "unmatched": [{"event_index": 1}]}));
    });
}

#[test]
#[ignore = "needs Node.js"]
fn eventsource_loses_nothing_if_disconnected_before_its_first_event() {
    let modules = require::env_variable("AEP_EVENTSOURCE_MODULES", "eventsource");
    let server = Server::start_default();
    let _first = Stream::open_for_new_session(&server, "s");
    let tasks = [new_task_event(), new_task_event(), new_task_event()];
    let mut node = Command::new("node");
    node.env("NODE_PATH", modules).arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sessions/cut_early.mjs"));
    let output = node
        .arg(format!("http://{}/aep/events?session_id=s", server.address()))
        .arg(to_ndjson(&tasks))
        .output()
        .unwrap();
    let received: Vec<_> = str::from_utf8(&output.stdout).unwrap().lines().collect();
    assert_eq!(tasks.map(|task| task["id"].clone())[..], received[..], "{output:?}");
}
