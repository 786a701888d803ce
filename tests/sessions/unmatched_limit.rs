//! The byte limit on the dead letters of events without a subscriber (protocol §5).

use std::slice::from_ref;

use serde_json::{Value, json};

use crate::harness::{
    Server, Stream, at_least_once_subscription, new_event, run_on_one_and_four_cores, to_ndjson, with_json_member,
};
use crate::no_subscriber::{dead_events, dead_letters, post, run_with_postgres};
use crate::restarts::stopped_relay_with_fixture;
use crate::support::program::expect_success;
use crate::support::{Options, wait_until};

/// Ten of [`large_tasks`] fit into this limit.
const LIMIT: &str = "1MiB";

fn large_tasks(count: usize) -> Vec<Value> {
    let task = |_| new_event("task.submitted", json!({"text": "x".repeat(100_000)}));
    (0..count).map(task).map(|task| with_json_member(task, "delivery", json!({"mode": "at_least_once"}))).collect()
}

/// Posts tasks that no queue takes, and returns how many the relay has accepted. The others must be rate limited.
#[track_caller]
fn post_unmatched(server: &Server, session: &str, tenant: &str, tasks: &[Value]) -> usize {
    post(server, session, Some(tenant), &[]);
    let outcome = server.post_and_read_result_json(session, to_ndjson(tasks));

    let errors = outcome["errors"].as_array().unwrap();
    for error in errors.iter().map(|entry| &entry["error"]) {
        assert_eq!((&error["code"], &error["retryable"]), (&json!("rate_limited"), &json!(true)));
        assert!(error["message"].as_str().unwrap().contains("aep-relay dlq drop"), "{error}");
    }

    let accepted = tasks.len() - errors.len();
    assert_eq!(outcome["accepted"], accepted);
    assert_eq!(outcome["unmatched"].as_array().map_or(0, Vec::len), accepted);
    accepted
}

fn check_two_tenants_at_the_limit(configure: &dyn Fn(&mut Options), await_ready: &dyn Fn(&Server)) {
    let configure = |options: &mut Options| {
        configure(options);
        options.env("AEP_SESSION_UNMATCHED_BYTES", LIMIT);
    };
    let mut server = Server::start(configure);
    await_ready(&server);
    let flood = large_tasks(13);
    let quiet = large_tasks(2);

    assert_eq!(post_unmatched(&server, "flood", "red", &flood[..12]), 10);
    assert_eq!(post_unmatched(&server, "other", "red", &flood[12..]), 0);
    assert_eq!(post_unmatched(&server, "other", "red", &flood[..1]), 1, "a repost needs no space");
    assert_eq!(post_unmatched(&server, "quiet", "blue", &quiet[..1]), 1);
    assert_eq!(dead_events(&server, "tenant_id=red"), flood[1..10]);
    let counters = ["session_dead_letters_total", "dead_letters_refused", "dead_letters_pushed_out"];
    assert_eq!(counters.map(|name| server.metric_sum(name, "")), [11, 3, 1]);
    let warning = "deleted the 1 oldest dead letters without a subscriber of the tenants that hold the most, last \
                   from session \"flood\" of tenant \"red\"";
    wait_until("the deletion is logged", || server.stderr().contains(warning));

    server.crash_and_restart_with(configure);
    await_ready(&server);
    assert_eq!(post_unmatched(&server, "flood", "red", &flood[12..]), 0);
    assert_eq!(post_unmatched(&server, "quiet", "blue", &quiet[1..]), 1);
    assert_eq!(dead_events(&server, "tenant_id=red"), flood[2..10]);
    assert_eq!(dead_events(&server, "tenant_id=blue"), quiet);

    // Tasks that a queue takes are not limited, and a repost that reaches it frees its letter's space.
    post(&server, "worker", Some("blue"), &[new_event("subscription.requested", at_least_once_subscription())]);
    post(&server, "quiet", Some("blue"), &[large_tasks(12), quiet[..1].to_vec()].concat());
    assert_eq!(server.fetch_stats_counter("pending"), 13);
    assert_eq!(post_unmatched(&server, "flood", "red", &flood[10..]), 1);
}

#[test]
fn heaviest_tenant_is_rate_limited_and_loses_its_oldest_letters_to_another() {
    run_on_one_and_four_cores(|cores| {
        check_two_tenants_at_the_limit(&|options| _ = options.token("sesame").env("AEP_CORES", cores), &|_| {});
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn heaviest_tenant_is_rate_limited_in_postgresql() {
    run_with_postgres(check_two_tenants_at_the_limit);
}

#[test]
fn flood_of_184_megabytes_leaves_most_of_a_small_disk_to_another_tenants_tasks() {
    let server = Server::start_default();
    post(&server, "worker", Some("blue"), &[new_event("subscription.requested", at_least_once_subscription())]);
    let disk_bytes = || -> u64 {
        let files = std::fs::read_dir(server.data_directory()).unwrap();
        files.filter_map(|file| file.ok()?.metadata().ok()).map(|metadata| metadata.len()).sum()
    };

    let mut accepted = 0;
    for _ in 0..1840 / 8 {
        accepted += post_unmatched(&server, "flood", "red", &large_tasks(8));
        assert!(disk_bytes() < 100_000_000, "{} bytes after {accepted} tasks", disk_bytes());
    }

    assert!((660..=671).contains(&accepted), "{accepted} tasks should fill 64 MiB");
    post(&server, "quiet", Some("blue"), &large_tasks(8));
    assert_eq!(server.fetch_stats_counter("pending"), 8);
}

#[test]
fn concurrent_posts_on_many_cores_fill_the_limit_exactly_and_each_accepted_task_is_stored() {
    let server = Server::start(|options| _ = options.env("AEP_CORES", 4).env("AEP_SESSION_UNMATCHED_BYTES", LIMIT));

    let accepted: usize = std::thread::scope(|scope| {
        let server = &server;
        let produce =
            |number| scope.spawn(move || post_unmatched(server, &format!("s{number}"), "red", &large_tasks(4)));
        (0..8).map(produce).collect::<Vec<_>>().into_iter().map(|producer| producer.join().unwrap()).sum()
    });

    assert_eq!((accepted, server.fetch_stats_counter("deadLettered")), (10, 10));
}

#[test]
fn rejected_task_is_announced_only_once_dlq_drop_has_made_room() {
    let server = Server::start(|options| _ = options.token("sesame").env("AEP_SESSION_UNMATCHED_BYTES", LIMIT));
    let tasks = large_tasks(12);
    assert_eq!(post_unmatched(&server, "first", "red", &tasks[..10]), 10);
    post(
        &server,
        "monitor",
        Some("red"),
        &[new_event("subscription.requested", json!({"types": "event.dead_lettered"}))],
    );
    let mut stream = Stream::open(&server, "monitor");

    assert_eq!(post_unmatched(&server, "second", "red", &tasks[10..]), 0);
    let mut options = Options::default();
    options.token("sesame").env("AEP_DATA_DIR", server.data_directory().display());
    expect_success(options.build_command().args(["dlq", "drop", "--session", "first"]));
    assert_eq!(post_unmatched(&server, "second", "red", from_ref(&tasks[11])), 1);

    assert_eq!(stream.skip_to_event_type("event.dead_lettered")["payload"]["original_event"], tasks[11]);
}

#[test]
#[cfg(target_os = "linux")]
fn start_counts_the_letters_without_copying_them_to_a_temporary_file() {
    let mut server = Server::start_default();
    (0..40).for_each(|_| assert_eq!(post_unmatched(&server, "flood", "red", &large_tasks(10)), 10));

    server.crash_and_restart();

    let io = std::fs::read_to_string(format!("/proc/{}/io", server.pid())).unwrap();
    let written: u64 = io.lines().find_map(|line| line.strip_prefix("wchar: ")).unwrap().parse().unwrap();
    // The disk reserve and the write-ahead log account for up to 30 MB.
    assert!(written < 40_000_000, "the start wrote {written} bytes for 40 MB of letters");
}

#[test]
fn start_above_the_limit_deletes_no_letter() {
    let mut server = Server::start_default();
    let tasks = large_tasks(10);
    assert_eq!(post_unmatched(&server, "flood", "red", &tasks[..8]), 8);

    server.crash_and_restart_with(|options| _ = options.env("AEP_SESSION_UNMATCHED_BYTES", "200KiB"));
    assert_eq!(post_unmatched(&server, "flood", "red", &tasks[8..9]), 0);
    assert_eq!(dead_letters(&server, "").len(), 8);

    // Its event's id can have more digits, so shorter names keep this letter from pushing out two.
    assert_eq!(post_unmatched(&server, "q", "t", &tasks[9..]), 1);
    assert_eq!(dead_events(&server, "tenant_id=red"), tasks[1..8]);
}

/// `data/d6fb217` has the database of that release after `kill -9`, with its write-ahead log merged.
///
/// No subscription existed. The session `flood` of tenant `red` posted `t1` to `t3`, and `quiet` of `tan` posted `t4`.
/// Each has 2,000 bytes of text.
#[test]
fn released_letters_count_towards_the_limit_and_can_be_redriven() {
    let mut server = stopped_relay_with_fixture("d6fb217");
    server.crash_and_restart_with(|options| _ = options.token("sesame").env("AEP_SESSION_UNMATCHED_BYTES", "8KiB"));
    let (red, tan) = (dead_events(&server, "tenant_id=red"), dead_events(&server, "tenant_id=tan"));
    let payload = json!({"text": "x".repeat(2000)});
    assert_eq!(Vec::from_iter(red.iter().chain(&tan).map(|event| &event["id"])), ["t1", "t2", "t3", "t4"]);
    assert!(red.iter().chain(&tan).all(|event| event["payload"] == payload));

    let small =
        [with_json_member(new_event("task.submitted", json!({})), "delivery", json!({"mode": "at_least_once"}))];
    assert_eq!(post_unmatched(&server, "flood", "red", &small), 0);
    assert_eq!(post_unmatched(&server, "new", "blue", &small), 1);
    assert_eq!(dead_events(&server, "tenant_id=red"), red[1..]);

    post(&server, "worker", Some("tan"), &[new_event("subscription.requested", at_least_once_subscription())]);
    let redrive = format!("/aep/api/dlq/{}/redrive", dead_letters(&server, "tenant_id=tan")[0]["id"].as_str().unwrap());
    assert_eq!(server.request("POST", &redrive, &[], b"").status, 202);
    let task = Stream::open(&server, "worker").skip_to_event_type("task.submitted");
    assert_eq!((&task["id"], &task["payload"]), (&json!("t4"), &payload));
}
