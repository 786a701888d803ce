//! Events without a subscriber, which become dead letters until a repost or a redrive reaches a queue (protocol §5).

use std::slice::from_ref;

use serde_json::{Value, json};

use crate::disk_failures::set_disk_full;
use crate::harness::{
    Server, Stream, at_least_once_subscription, new_event, new_task_event, run_on_one_and_four_cores,
    task_with_retry_policy, to_ndjson, with_json_member,
};
use crate::support::postgres::{Postgres, app_role_url};
use crate::support::{Options, wait_until};

fn start(cores: u32) -> Server {
    Server::start(|options| _ = options.token("sesame").env("AEP_CORES", cores))
}

fn start_with_custom_types(cores: u32) -> Server {
    Server::start(|options| _ = options.token("sesame").env("AEP_CORES", cores).env("AEP_SESSION_TYPES", "open"))
}

pub fn dead_letters(server: &Server, query: &str) -> Vec<Value> {
    server.get(&format!("/aep/api/dlq?limit=1000&{query}")).json()["records"].as_array().unwrap().clone()
}

pub fn dead_events(server: &Server, query: &str) -> Vec<Value> {
    dead_letters(server, query).iter().map(|letter| letter["original_event"].clone()).collect()
}

/// Posts events after a `session.opened` that names the tenant, and returns the response's body.
#[track_caller]
pub fn post(server: &Server, session: &str, tenant: Option<&str>, events: &[Value]) -> Value {
    let opened = with_json_member(new_event("session.opened", json!({})), "tenant_id", tenant);
    let outcome = server.post_and_read_result_json(session, to_ndjson(&[&[opened], events].concat()));
    assert_eq!(outcome["errors"], json!([]));
    outcome
}

fn redrive(server: &Server, letter: &Value) -> u16 {
    server.request("POST", &format!("/aep/api/dlq/{}/redrive", letter["id"].as_str().unwrap()), &[], b"").status
}

fn marked_task() -> Value {
    with_json_member(new_task_event(), "delivery", json!({"mode": "at_least_once"}))
}

#[test]
fn event_becomes_a_dead_letter_unless_it_has_the_receiver_that_it_needs() {
    run_on_one_and_four_cores(|cores| {
        let server = start_with_custom_types(cores);
        let receivers = ["none", "unread", "stream", "best_effort", "at_least_once"];
        // Each row ends with how many of the receivers are too weak.
        let rows = [
            ("task.submitted", json!(null), 2),
            ("task.submitted", json!({"mode": "best_effort"}), 0),
            ("task.submitted", json!({"mode": "at_least_once"}), 4),
            ("task.submitted", json!({"retry": {"max_attempts": 100}}), 4),
            ("tool.call.requested", json!(null), 0),
            ("tool.call.requested", json!({"mode": "at_least_once"}), 4),
            ("task.cancel.requested", json!({"mode": "replayable"}), 4),
            ("agent.request.created", json!(null), 0),
            ("agent.request.created", json!({"mode": "at_least_once"}), 4),
            ("invoice.render", json!(null), 0),
            ("invoice.render", json!({"mode": "best_effort"}), 0),
            ("invoice.render", json!({"mode": "at_least_once"}), 4),
            ("task.resize", json!({"mode": "replayable"}), 4),
            ("memory.fact.added", json!(null), 0),
            ("memory.fact.added", json!({"mode": "at_least_once"}), 3),
            ("task.completed", json!({"mode": "replayable"}), 3),
            ("memory.fact.added", json!({"mode": "at_least_once", "retry": {}}), 4),
            ("memory.fact.added", json!({"mode": "best_effort", "retry": {}}), 4),
            ("capabilities.refresh.requested", json!({"mode": "at_least_once"}), 0),
            ("session.heartbeat", json!({"mode": "at_least_once", "retry": {}}), 0),
        ];

        for (strength, receiver) in receivers.into_iter().enumerate() {
            post(&server, receiver, Some(receiver), &[]);
            let worker = format!("{receiver}-worker");
            if !matches!(receiver, "none" | "stream") {
                let mode = if receiver == "unread" { "best_effort" } else { receiver };
                let request = new_event("subscription.requested", json!({"types": "*", "delivery_mode": mode}));
                post(&server, &worker, Some(receiver), &[request]);
            }
            let _stream = match receiver {
                "stream" => Some(Stream::open(&server, receiver)),
                "best_effort" => Some(Stream::open(&server, &worker)),
                _ => None,
            };

            let events =
                rows.clone().map(|(kind, ask, _)| with_json_member(new_event(kind, json!({})), "delivery", ask));
            post(&server, receiver, Some(receiver), &events);
            let dead = events.iter().zip(&rows).filter(|(_, row)| strength < row.2).map(|(event, _)| event.clone());
            assert_eq!(dead_events(&server, &format!("tenant_id={receiver}")), dead.collect::<Vec<_>>(), "{receiver}");
        }
    });
}

#[test]
fn only_the_unreceived_tasks_of_a_batch_for_many_sessions_become_dead_letters() {
    run_on_one_and_four_cores(|cores| {
        let server = start(cores);
        (0..12).for_each(|number| server.open_session_and_subscribe(&format!("s{number}"), json!({"topic": "a"})));
        let tasks = ["a", "b", "a", "b"].map(|topic| with_json_member(new_task_event(), "topic", topic));
        let unread = [(); 2].map(|()| with_json_member(new_task_event(), "topic", "a"));

        server.post_from_publisher_session(&unread);
        let _subscribed_stream = Stream::open(&server, "s7");
        server.post_from_publisher_session(&tasks);
        let _stream = Stream::open(&server, "publisher");
        server.post_from_publisher_session(&["a", "b"].map(|topic| with_json_member(new_task_event(), "topic", topic)));

        assert_eq!(dead_events(&server, ""), [&unread[0], &unread[1], &tasks[1], &tasks[3]].map(Value::clone));
    });
}

#[test]
fn batch_of_tracked_events_that_a_subscribers_stream_receives_leaves_no_dead_letter() {
    run_on_one_and_four_cores(|cores| {
        let server = start(cores);
        (0..12).for_each(|number| server.open_session_and_subscribe(&format!("s{number}"), json!({"types": "tool.*"})));
        let mut stream = Stream::open(&server, "s7");
        let event = |_| {
            with_json_member(new_event("tool.call.output", json!({})), "delivery", json!({"mode": "at_least_once"}))
        };
        let events: Vec<_> = (0..300).map(event).collect();

        post(&server, "publisher", None, &events);

        for event in events {
            assert_eq!(stream.skip_to_event_type("tool.call.output")["id"], event["id"]);
        }
        assert_eq!(server.fetch_stats_counter("deadLettered"), 0);
    });
}

#[test]
fn the_guides_task_becomes_a_dead_letter_while_only_a_dashboard_watches() {
    let server = start(4);
    let mut dashboard = Stream::open_for_new_session(&server, "dashboard");
    server.subscribe("dashboard", &mut dashboard, json!({"types": "task.*"}));
    let (_, rest) = include_str!("../../docs/guide/work-queues.md").split_once("<<'END'\n").unwrap();
    let (body, _) = rest.split_once("END\n").unwrap();

    assert_eq!(server.post_and_read_result_json("boss", body)["unmatched"], json!([{"event_index": 1}]));

    assert_eq!(dashboard.expect_event("task.submitted")["id"], "t2");
    assert_eq!(dead_letters(&server, "")[0]["original_event_id"], "t2");
}

#[test]
fn custom_task_that_only_a_dashboard_has_seen_reaches_a_worker_after_a_restart() {
    let configure = |options: &mut Options| _ = options.token("sesame").env("AEP_SESSION_TYPES", "open");
    let mut server = Server::start(configure);
    let mut dashboard = Stream::open_for_new_session(&server, "dashboard");
    server.subscribe("dashboard", &mut dashboard, json!({"types": "invoice.*"}));
    let task = with_json_member(marked_task(), "type", "invoice.render");

    assert_eq!(post(&server, "boss", None, from_ref(&task))["unmatched"], json!([{"event_index": 1}]));
    assert_eq!(dashboard.expect_event("invoice.render")["id"], task["id"]);

    server.crash_and_restart_with(configure);
    server.open_session_and_subscribe("worker", with_json_member(at_least_once_subscription(), "types", "invoice.*"));
    assert_eq!(redrive(&server, &dead_letters(&server, "")[0]), 202);
    assert_eq!(Stream::open(&server, "worker").skip_to_event_type("invoice.render")["id"], task["id"]);
}

#[test]
fn type_of_version_0_2_is_a_notification_only_in_that_version_and_unless_it_is_a_request() {
    let server = start_with_custom_types(1);
    let mut dashboard = Stream::open_for_new_session(&server, "dashboard");
    server.subscribe("dashboard", &mut dashboard, json!({"types": "*"}));
    let of_type = |kind: &str| with_json_member(marked_task(), "type", kind);
    let in_version_0_2 = |mut event: Value| {
        event.as_object_mut().unwrap().remove("aep_version");
        with_json_member(event, "spec_version", "0.2")
    };
    let events = [
        in_version_0_2(of_type("memory.updated")),
        in_version_0_2(of_type("command.requested")),
        of_type("memory.updated"),
    ];

    post(&server, "boss", None, &events);

    assert_eq!(dead_events(&server, ""), events[1..]);
}

/// Follows tasks of two tenants through reposts, restarts and a redrive.
fn check_reposts_and_redrive(configure: &dyn Fn(&mut Options), await_ready: &dyn Fn(&Server)) {
    let mut server = Server::start(configure);
    await_ready(&server);
    let tasks = [(); 3].map(|()| with_json_member(marked_task(), "id", "shared"));
    let tasks: Vec<_> = tasks.into_iter().zip(0..).map(|(task, n)| with_json_member(task, "payload", n)).collect();
    let closed = new_event("session.closed", json!({}));

    let outcome = post(&server, "boss", Some("red"), &[&tasks[..], &[tasks[0].clone(), closed]].concat());
    assert_eq!(outcome["unmatched"].as_array().unwrap().len(), 4);
    post(&server, "plain", None, &tasks);
    let letters = dead_letters(&server, "tenant_id=red");
    let error = json!({"code": "session_error", "message": "no subscriber", "retryable": false});
    assert_eq!(dead_events(&server, "session_id=boss"), tasks);
    assert_eq!(["subscription_id", "last_error"].map(|name| letters[0][name].clone()), [json!(""), error]);

    server.crash_and_restart_with(configure);
    await_ready(&server);
    post(&server, "second", Some("red"), &tasks);
    post(&server, "plain", None, &tasks);
    assert_eq!(dead_letters(&server, "tenant_id=red"), letters);
    assert_eq!(redrive(&server, &letters[0]), 409);

    post(&server, "worker", Some("red"), &[new_event("subscription.requested", at_least_once_subscription())]);
    server.crash_and_restart_with(configure);
    await_ready(&server);
    assert_eq!(post(&server, "third", Some("red"), &tasks[..1]).get("unmatched"), None);
    assert_eq!(dead_letters(&server, "tenant_id=red"), letters[1..]);

    assert_eq!(redrive(&server, &letters[1]), 202);
    assert_eq!(post(&server, "third", Some("red"), &tasks[1..])["duplicates"], json!([{"event_index": 1}]));
    assert_eq!(redrive(&server, &dead_letters(&server, "")[0]), 409, "another tenant's queue does not match");
    assert_eq!(dead_events(&server, ""), tasks);
    assert_eq!(["pending", "deadLettered"].map(|name| server.fetch_stats_counter(name)), [3, 3]);
}

#[test]
fn identical_text_has_one_dead_letter_per_tenant_until_it_reaches_a_queue() {
    run_on_one_and_four_cores(|cores| {
        check_reposts_and_redrive(&|options| _ = options.token("sesame").env("AEP_CORES", cores), &|_| {});
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn identical_text_has_one_dead_letter_per_tenant_in_postgresql() {
    run_with_postgres(check_reposts_and_redrive);
}

/// Passes `check` one function that configures each start of a relay for PostgreSQL, and one that waits for its lease.
pub fn run_with_postgres(check: impl FnOnce(&dyn Fn(&mut Options), &dyn Fn(&Server))) {
    let postgres = Postgres::start();
    let url = app_role_url(&[postgres.port], "plain?sslmode=disable");
    let configure = |options: &mut Options| {
        options.token("sesame").env("AEP_CORES", 4).env("AEP_SESSION_DATABASE_URL", &url).env("AEP_LEASE_TIME", 120);
    };
    let is_restart = std::cell::Cell::new(false);
    let end_lease_and_configure = |options: &mut Options| {
        if is_restart.replace(true) {
            postgres.run_as_superuser("plain", "UPDATE delivery_store SET expires_at = now()");
        }
        configure(options);
    };

    check(&end_lease_and_configure, &|server| {
        wait_until("the relay becomes active", || server.get("/healthz/active").status == 200);
    });
}

#[test]
fn redrive_only_deletes_the_letter_if_a_repost_has_just_reached_the_queue() {
    let server = start(4);
    let named = |types| with_json_member(with_json_member(at_least_once_subscription(), "queue", "q"), "types", types);
    let task = task_with_retry_policy(json!({}));
    // The changes of the filter leave both a letter and a delivery, as a crash during a repost can.
    for types in ["task.*", "tool.*"] {
        server.open_session_and_subscribe("worker", named(types));
        server.post_from_publisher_session(from_ref(&task));
    }
    server.open_session_and_subscribe("worker", named("task.*"));

    assert_eq!(redrive(&server, &dead_letters(&server, "")[0]), 202);
    assert_eq!(["pending", "deadLettered"].map(|name| server.fetch_stats_counter(name)), [1, 0]);
}

#[test]
fn task_for_an_expired_queue_becomes_a_dead_letter() {
    let server =
        Server::start(|options| _ = options.env("AEP_SESSION_GRACE_TIME", 0.1).env("AEP_SUBSCRIPTION_EXPIRY", 0));
    server.open_session_and_subscribe("worker", at_least_once_subscription());
    wait_until("the queue expires", || server.list_subscriptions().is_empty());

    let task = new_task_event();
    server.post_from_publisher_session(from_ref(&task));
    assert_eq!(dead_events(&server, ""), [task]);
}

#[test]
fn subscribers_of_the_tenant_get_one_notice_for_a_reposted_task() {
    run_on_one_and_four_cores(|cores| {
        let server = start(cores);
        let mut stream = Stream::open_for_new_session(&server, "monitor");
        server.subscribe("monitor", &mut stream, json!({"types": "event.dead_lettered"}));
        let tasks = [new_task_event(), new_task_event()];

        post(&server, "foreign", Some("other"), &[new_task_event()]);
        for index in [0, 0, 1] {
            server.post_from_publisher_session(from_ref(&tasks[index]));
        }

        for task in tasks {
            assert_eq!(stream.expect_event("event.dead_lettered")["payload"]["original_event"], task);
        }
        assert_eq!(server.metric_sum("session_dead_letters_total", ""), 3);
    });
}

#[test]
fn task_whose_dead_letter_cannot_be_stored_gets_500_and_a_failed_repost_keeps_the_letter() {
    let server = Server::start(|options| _ = options.run_shell_before_start("trap '' XFSZ"));
    let [kept, refused] = ["kept", "refused"].map(|topic| with_json_member(marked_task(), "topic", topic));
    post(&server, "boss", None, from_ref(&kept));
    server.open_session_and_subscribe("worker", with_json_member(at_least_once_subscription(), "topic", "kept"));

    set_disk_full(&server, true);
    for task in [&refused, &refused, &kept] {
        let response = server.post_to_session("boss", task.to_string());
        let outcome = response.json();
        assert_eq!((response.status, &outcome["accepted"], outcome.get("unmatched")), (500, &json!(0), None));
    }
    assert_eq!(dead_events(&server, ""), from_ref(&kept));

    set_disk_full(&server, false);
    wait_until("the task is accepted", || server.post_to_session("boss", refused.to_string()).status == 202);
    assert_eq!(dead_events(&server, ""), [kept, refused]);
}
