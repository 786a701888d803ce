//! What an active relay and a standby answer and report, and how a relay starts.

use std::slice::from_ref;

use serde_json::{Value, json};

use super::{
    TOKEN, await_active, await_log, database_url, is_active, start_active_relay, start_relay, stored_pending_ids,
};
use crate::harness::{
    Server, Stream, at_least_once_subscription, expect_error_response, nack_event, new_task_event, to_ndjson,
};
use crate::support::port::free_port;
use crate::support::postgres::Postgres;
use crate::support::{self, Http, Options, Sse, request_bytes, wait_until};

fn enable_admin_listener(options: &mut Options) {
    options.env("AEP_ADMIN", 0).env("AEP_ADMIN_HOSTS", "relay.internal");
}

#[track_caller]
fn admin_get(server: &Server, target: &str) -> support::Response {
    support::operator_view::admin_response(server, target)
}

#[track_caller]
fn lease_state(server: &Server) -> Value {
    admin_get(server, "/state").json()["lease"].clone()
}

/// Returns the role gauges: active, then standby.
#[track_caller]
fn role_gauges(server: &Server) -> [u64; 2] {
    ["\"active\"", "\"standby\""].map(|role| server.metric_sum("lease_role", role))
}

#[track_caller]
fn lease_remaining_seconds(server: &Server) -> f64 {
    let metrics = server.fetch_metrics_text();
    metrics.lines().find_map(|line| line.strip_prefix("aep_relay_lease_remaining_seconds ")).unwrap().parse().unwrap()
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_standby_refuses_session_requests_and_serves_the_activity_relay() {
    let postgres = Postgres::start();
    let first = start_active_relay(&database_url(postgres.port), |_| {});
    let standby = start_relay(&database_url(postgres.port), enable_admin_listener);
    first.open_session_and_subscribe("s", at_least_once_subscription());
    await_log(&first, "took the lease");
    await_log(&standby, "is a standby");

    for (server, status, role) in [(&first, 200, "active"), (&standby, 503, "standby")] {
        let health = Http::send_on_new_connection(server, request_bytes("GET", "/healthz/active", &[], b"")).1;
        assert_eq!((health.status, health.json()), (status, json!({"role": role})));
        assert_eq!(health.header("retry-after").is_some(), status == 503);
        assert_eq!(server.request("HEAD", "/healthz/active", &[], b"").status, status);
        assert_eq!(server.get("/healthz").status, 200);
        assert!(!server.data_directory().join("delivery.db").exists());
    }
    assert_eq!(admin_get(&standby, "/readyz").status, 200);

    let reads = ["events?session_id=s", "api/stats", "api/pending", "api/subscriptions", "api/dlq"];
    let reads = reads.map(|path| standby.get(&format!("/aep/{path}")));
    let writes = [
        standby.post_to_session("s", to_ndjson(&[new_task_event()])),
        standby.request("POST", "/aep/api/dlq/dl_0/redrive", &[], b""),
        standby.request("DELETE", "/aep/api/subscriptions/sub_0", &[], b""),
    ];
    for response in reads.iter().chain(&writes) {
        assert!(expect_error_response(response, 503, "internal_error").contains("standby"));
        assert_eq!((response.header("retry-after"), &response.json()["error"]["retryable"]), (Some("1"), &json!(true)));
    }
    expect_error_response(
        &Http::send_on_new_connection(&standby, request_bytes("GET", "/aep/events", &[], b"")).1,
        401,
        "unauthorized",
    );
    assert!(stored_pending_ids(&postgres).is_empty());

    let mut stream = Sse::open(&standby, "/stream");
    let activity = [support::event("agent", 1).build()];
    standby.publish(&activity);
    stream.expect_events(&activity);
}

#[test]
fn a_relay_on_sqlite_has_no_role() {
    let server = Server::start_default();
    assert_eq!((server.get("/healthz/active").status, role_gauges(&server)), (404, [0, 0]));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn metrics_and_state_follow_a_handover() {
    let postgres = Postgres::start();
    let mut first = start_active_relay(&database_url(postgres.port), enable_admin_listener);
    let second = start_relay(&database_url(postgres.port), enable_admin_listener);
    wait_until("both report the lease", || {
        lease_state(&first)["role"] == "active" && lease_remaining_seconds(&second) > 0.0
    });
    let term = lease_state(&first)["term"].as_u64().unwrap();
    for (server, role, gauges) in [(&first, "active", [1, 0]), (&second, "standby", [0, 1])] {
        let lease = lease_state(server);
        let remaining_ms = &lease["remaining_ms"];
        let expected = json!({
            "store": "default", "role": role, "term": term, "holder": first.address().to_string(),
            "remaining_ms": remaining_ms, "error": null
        });
        assert_eq!(lease, expected);
        assert!((60_000..=120_000).contains(&remaining_ms.as_u64().unwrap()), "{lease}");
        assert!((60.0..=120.0).contains(&lease_remaining_seconds(server)));
        assert_eq!((role_gauges(server), server.metric_sum("lease_takeovers", "")), (gauges, gauges[0]));
    }

    assert!(first.terminate().success());
    wait_until("the standby reports its new role", || lease_state(&second)["role"] == "active");
    let lease = lease_state(&second);
    assert_eq!(lease["holder"], second.address().to_string());
    assert!(lease["term"].as_u64().unwrap() > term, "{lease}");
    assert_eq!(role_gauges(&second), [1, 0]);
    assert_eq!(["lease_takeovers", "lease_losses"].map(|name| second.metric_sum(name, "")), [1, 0]);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_relay_starts_as_a_standby_while_the_database_is_down() {
    let postgres = Postgres::start();
    postgres.run_pg_ctl("stop -D primary");
    let server = start_relay(&database_url(postgres.port), enable_admin_listener);
    wait_until("the error is reported", || lease_state(&server)["error"].is_string());
    assert!(
        !is_active(&server) && server.metric_sum("lease_errors", "") > 0 && lease_remaining_seconds(&server) == 0.0
    );
    postgres.run_pg_ctl(&format!("start -D primary -o -p{}", postgres.port));
    await_active(&server);
    assert_eq!(lease_state(&server)["error"], Value::Null);
    server.open_session_and_subscribe("s", at_least_once_subscription());
    server.post_from_publisher_session(&[new_task_event()]);
    assert_eq!(stored_pending_ids(&postgres).len(), 1);
}

/// Starts a relay that must exit with `status` and print `reason`, but no password.
#[track_caller]
pub fn expect_startup_failure(settings: &[(&str, &str)], status: i32, reason: &str) {
    let mut options = Options::default();
    for (name, value) in settings {
        options.token(TOKEN).env(name, value);
    }
    let mut child = options.build_command().spawn().unwrap();
    let began = std::time::Instant::now();
    wait_until("the relay exits", || {
        if began.elapsed() > support::DEADLINE / 2 {
            child.kill().unwrap();
        }
        child.try_wait().unwrap().is_some()
    });
    let output = child.wait_with_output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(status) && errors.contains(reason), "{settings:?}: {output:?}");
    assert!(!errors.contains("p@ss") && !errors.contains("p%40ss"), "{errors}");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_refused_login_or_a_newer_schema_stops_startup() {
    let postgres = Postgres::start();
    let url = database_url(postgres.port);
    let expect = |url: &str, reason: &str| {
        expect_startup_failure(&[("AEP_SESSIONS", "on"), ("AEP_SESSION_DATABASE_URL", url)], 1, reason);
    };
    expect(&url.replace("word@", "wrong@"), "password authentication failed");
    drop(start_active_relay(&url, |_| {}));
    postgres.run_as_superuser("plain", "UPDATE delivery_schema SET version = version + 1");
    expect(&url, "upgrade aep-relay");
}

#[test]
fn invalid_failover_settings_are_usage_errors() {
    let url = database_url(free_port());
    for (name, value) in [("AEP_STORE_NAME", "Eu West"), ("AEP_LEASE_TIME", "0.5"), ("AEP_LEASE_TIME", "301")] {
        expect_startup_failure(&[("AEP_SESSIONS", "on"), ("AEP_SESSION_DATABASE_URL", &url), (name, value)], 2, name);
    }
    expect_startup_failure(&[("AEP_DEVICES", "on"), ("AEP_DEVICE_FAILOVER", "on")], 2, "needs AEP_DATABASE_URL");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn named_stores_in_one_database_have_their_own_lease_and_data() {
    let postgres = Postgres::start();
    let start =
        |store: &str| start_relay(&database_url(postgres.port), |options| _ = options.env("AEP_STORE_NAME", store));
    let mut relays = ["east", "west"].map(start);
    // The stores use the same session names and events, so their rows differ only in the store.
    let tasks = [new_task_event(), new_task_event(), new_task_event()];
    for server in &relays {
        await_active(server);
        server.open_session_and_subscribe("s", at_least_once_subscription());
        server.post_from_publisher_session(&tasks);
    }
    let east_standby = start("east");
    Stream::open(&relays[0], "s").expect_tasks(&tasks);
    relays[0].post_expecting_accepted("s", &[crate::harness::ack_event(&tasks[0]), nack_event(&tasks[1], false)]);

    assert!(relays[1].terminate().success());
    let west = start("west");
    await_active(&west);
    assert!(is_active(&relays[0]) && !is_active(&east_standby));
    assert_eq!(
        (
            west.list_subscriptions().len(),
            west.fetch_stats_counter("pending"),
            west.fetch_stats_counter("deadLettered")
        ),
        (1, 3, 0)
    );

    assert!(relays[0].terminate().success());
    await_active(&east_standby);
    assert_eq!((east_standby.fetch_stats_counter("pending"), east_standby.fetch_stats_counter("deadLettered")), (1, 1));
    Stream::open(&east_standby, "s").expect_tasks(from_ref(&tasks[2]));
}
