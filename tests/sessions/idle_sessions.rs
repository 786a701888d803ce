//! A session with a stream and a subscription is not idle (protocol §2).

use std::process::Command;
use std::time::Duration;

use serde_json::json;

use crate::harness::{Server, Stream, new_event, new_task_event};
use crate::support::program::expect_success;
use crate::support::wait::wait_with_timeout;
use crate::support::{Http, request_bytes, subprocess, wait_until};

fn start_with_short_idle_time() -> Server {
    Server::start(|options| _ = options.env("AEP_SESSION_IDLE_TIME", "2").env("AEP_CORES", 1))
}

/// Returns once a session without a subscription has timed out.
fn outlast_idle_time(server: &Server) {
    Stream::open(server, "idle").skip_to_event_type("session.error");
}

#[test]
fn quiet_subscribers_keep_their_streams() {
    let server = start_with_short_idle_time();
    let streams = ["best_effort", "at_least_once", "replayable"].map(|mode| {
        server.open_session_and_subscribe(mode, json!({"types": "task.*", "delivery_mode": mode}));
        Stream::open(&server, mode)
    });
    outlast_idle_time(&server);

    let sent = [new_task_event()];
    server.post_from_publisher_session(&sent);
    for mut stream in streams {
        assert_eq!(stream.skip_to_event_type("task.submitted")["id"], sent[0]["id"]);
    }
}

#[test]
fn a_quiet_subscriber_can_reconnect_and_times_out_once_it_has_left() {
    let server = start_with_short_idle_time();
    server.open_session_and_subscribe("s", json!({"types": "task.*"}));
    let stream = Stream::open(&server, "s");
    outlast_idle_time(&server);

    drop(stream);
    wait_until("the stream has ended", || server.metric_sum("connections", r#"kind="sse""#) == 0);
    let mut stream = Stream::open(&server, "s");
    server.post_from_publisher_session(&[new_task_event()]);
    stream.skip_to_event_type("task.submitted");

    drop(stream);
    wait_until("the session ends", || server.list_subscriptions().is_empty());
}

#[test]
fn a_session_becomes_idle_after_its_last_subscription_ends() {
    let server = start_with_short_idle_time();
    let mut stream = Stream::open_for_new_session(&server, "s");
    let id = server.subscribe("s", &mut stream, json!({"types": "task.*"}));

    server.post_expecting_accepted("s", &[new_event("subscription.cancelled", json!({"subscription_id": id}))]);

    assert_eq!(stream.skip_to_event_type("session.error")["payload"]["error"]["code"], "session_timeout");
}

#[test]
#[ignore = "needs root"]
fn the_session_of_a_subscriber_that_vanishes_ends() {
    subprocess::run_in_child_process(&["unshare", "--net"], || {
        let ip = |arguments: &str| expect_success(Command::new("ip").args(arguments.split(' ')));
        ip("link set lo up");
        ip("address add 192.0.2.1/32 dev lo");
        let server = Server::start(|options| {
            options.env("AEP_HOST", "0.0.0.0").env("AEP_REQUIRE_TOKEN", "off").env("AEP_SESSION_GRACE_TIME", 5);
            options.override_timeout_ms("TCP_USER_TIMEOUT", 3000);
        });

        server.open_session_and_subscribe("s", json!({"types": "task.*"}));
        let mut client = Http::connect_to(([192, 0, 2, 1], server.address().port()).into());
        client.send(request_bytes("GET", "/aep/events?session_id=s&heartbeat_interval_ms=1000", &[], b""));
        wait_until("the stream is open", || server.metric_sum("connections", r#"kind="sse""#) == 1);
        ip("address delete 192.0.2.1/32 dev lo");

        // A release build ignores the override, and takes 90 seconds to notice.
        wait_with_timeout(Duration::from_secs(170), "the session ends", || server.list_subscriptions().is_empty());
    });
}
