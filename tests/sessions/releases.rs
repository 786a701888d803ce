//! Runs the example worker and the producer recipes of every released commit, unchanged, against this relay. They come
//! from the Git history, so these tests need a full clone.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use serde_json::{Value, json};

use crate::harness::{
    Server, Stream, ack_event, at_least_once_subscription, new_event, new_task_event, with_json_member,
};
use crate::support::postgres::{Postgres, app_role_url};
use crate::support::{require, scratch_path, wait_until};
use crate::worker_fleet::{Fleet, named_task};

/// Each released commit, with its manual page for sessions and whether it has an example worker.
const RELEASES: [(&str, &str, bool); 11] = [
    ("0d44905", "README.md", false),
    ("ae8b413", "docs/sessions.md", true),
    ("282b774", "docs/sessions.md", true),
    ("5752bb7", "docs/sessions.md", true),
    ("3eb4529", "docs/guide/work-queues.md", true),
    ("4f643c4", "docs/guide/work-queues.md", true),
    ("667696c", "docs/guide/work-queues.md", true),
    ("cad035c", "docs/guide/work-queues.md", true),
    ("8fa93a6", "docs/guide/work-queues.md", true),
    ("bea32de", "docs/guide/work-queues.md", true),
    ("d6fb217", "docs/guide/work-queues.md", true),
];

/// Returns a file as it was in a commit.
fn read_file_at_commit(commit: &str, path: &str) -> String {
    let show =
        Command::new("git").args(["-C", env!("CARGO_MANIFEST_DIR"), "show", &format!("{commit}:{path}")]).output();
    let file = show.ok().filter(|show| show.status.success()).map(|show| String::from_utf8(show.stdout).unwrap());
    require::unwrap_or_panic_with_remedy("the Git history", "git fetch --unshallow", file)
}

/// Returns the page's code blocks that have this info string.
fn code_blocks<'a>(page: &'a str, info: &str) -> impl Iterator<Item = &'a str> {
    let start = format!("{info}\n");
    page.split("```").skip(1).step_by(2).filter_map(move |block| block.strip_prefix(&start))
}

/// Runs a script from a manual against `server` instead of the default port, and returns its output.
#[track_caller]
fn run_manual_script(script: &str, server: &Server) -> String {
    let script = script.replace("127.0.0.1:8787", &server.address().to_string());
    let output = Command::new("bash").args(["-c", &script]).env("no_proxy", "*").output().unwrap();
    assert!(output.status.success(), "{script}\n{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Checks that `actual` has everything that `shown` has, apart from ids and times.
#[track_caller]
fn assert_json_includes_documented_output(actual: &Value, shown: &Value) {
    match shown {
        Value::Object(members) => {
            let stable = members.iter().filter(|(name, _)| !name.ends_with("_at"));
            stable.for_each(|(name, member)| assert_json_includes_documented_output(&actual[name], member));
        }
        Value::Array(items) => {
            assert_eq!(actual.as_array().map(Vec::len), Some(items.len()), "{actual} is not {shown}");
            items
                .iter()
                .enumerate()
                .for_each(|(index, item)| assert_json_includes_documented_output(&actual[index], item));
        }
        Value::String(id) if id.starts_with("dl_") || id.starts_with("sub_") => assert!(actual.is_string()),
        _ => assert_eq!(actual, shown),
    }
}

/// Makes `curl -sN -m SECONDS` read beyond its time limit until it has `$shown` events, in case the machine is slow.
const PATIENT_CURL: &str = r#"
curl() {
    [ "$2" = -m ] || { command curl "$@"; return; }
    : >"$events"
    command curl "$@" -m 20 >"$events" &
    sleep "$3"
    while kill -0 $! && [ "$(grep -c ^event "$events")" -lt "$shown" ]; do sleep 0.01; done
    kill $!
    cat "$events"
}
"#;

fn assert_walkthrough_matches_manual(commit: &str, page: &str) {
    let page = read_file_at_commit(commit, page);
    let server = Server::start(|options| _ = options.token("sesame"));
    let lines: Vec<_> = code_blocks(&page, "console sessions").next().unwrap().lines().collect();
    let mut script = format!("events='{}'{PATIENT_CURL}", scratch_path("events").display());
    let mut shown: Vec<&str> = Vec::new();
    for step in lines.chunk_by(|_, next| !next.starts_with("$ ")) {
        script += &format!("shown={}; {}; echo\n", step.len() - 1, &step[0][2..]);
        shown.extend(&step[1..]);
    }
    let printed = run_manual_script(&script, &server);
    let printed: Vec<_> = printed.lines().filter(|line| !line.is_empty()).collect();
    assert_eq!(printed.len(), shown.len(), "{commit}: {printed:#?}");
    for (printed, shown) in printed.into_iter().zip(shown) {
        let parse = |line: &str| serde_json::from_str(line).unwrap_or_else(|_| json!(line));
        assert_json_includes_documented_output(&parse(printed), &parse(shown));
    }
}

#[test]
#[ignore = "needs other programs"]
fn the_walkthrough_of_each_release_prints_what_its_manual_shows() {
    check_in_parallel(&RELEASES, |(commit, page, _)| assert_walkthrough_matches_manual(commit, page));
}

/// Runs `check` for each release, but only for a few at once, because each starts a relay.
fn check_in_parallel<T: Sync>(releases: &[T], check: impl Fn(&T) + Sync) {
    const RELAYS_AT_ONCE: usize = 3;
    for batch in releases.chunks(RELAYS_AT_ONCE) {
        std::thread::scope(|scope| {
            for release in batch {
                scope.spawn(|| check(release));
            }
        });
    }
}

/// Writes a release's example worker to a new file, and returns its path.
fn write_released_worker(commit: &str) -> String {
    let path = scratch_path("worker.py");
    fs::write(&path, read_file_at_commit(commit, "docs/examples/worker.py")).unwrap();
    path.display().to_string()
}

/// Returns the script with which a release's manual publishes tasks.
fn read_released_producer(commit: &str) -> String {
    let (_, page, _) = RELEASES.into_iter().find(|(own, ..)| *own == commit).unwrap();
    let page = read_file_at_commit(commit, page);
    code_blocks(&page, "sh").find(|block| block.contains("session_id=boss")).unwrap().to_owned()
}

fn numbered_tasks(prefix: &str, count: usize) -> Vec<Value> {
    (0..count).map(|number| new_event("task.submitted", json!({"do": format!("{prefix}{number}")}))).collect()
}

/// Stops the workers, and returns the sorted names of the jobs that they have printed.
fn stop_and_collect_jobs(fleet: &mut Fleet) -> Vec<String> {
    let mut done = Vec::new();
    for mut worker in fleet.workers.drain(..) {
        worker.kill().unwrap();
        let printed = String::from_utf8(worker.wait_with_output().unwrap().stdout).unwrap();
        done.extend(printed.lines().map(|line| line.strip_prefix("working on: ").unwrap().to_owned()));
    }
    done.sort();
    done
}

/// Runs the workers of these releases on one queue, through a cut connection and a restart of the relay.
fn assert_released_workers_survive_restart(commits: &[&str]) {
    let mut fleet = Fleet::start(&[]);
    let mut expected = vec!["sweep".to_owned()];
    for commit in commits {
        let worker = write_released_worker(commit);
        fleet.spawn_python_worker(&[&worker]);
    }
    let producer = read_released_producer(commits[0]);
    let outcome: Value = serde_json::from_str(&run_manual_script(&producer, &fleet.server)).unwrap();
    assert_eq!(outcome, json!({"accepted": 2, "rejected": 0, "errors": []}));

    // The workers reject a task without a job.
    fleet.server.post_from_publisher_session(&[with_json_member(
        new_task_event(),
        "delivery",
        json!({"retry": {"backoff_ms": 0}}),
    )]);
    for phase in ["first", "cut", "restart"] {
        match phase {
            "cut" => {
                fleet.disconnect_workers();
                wait_until("the streams end", || fleet.open_stream_count() == 0);
            }
            "restart" => fleet.restart_relay(),
            _ => {}
        }
        let tasks = numbered_tasks(phase, 40);
        fleet.server.post_from_publisher_session(&tasks);
        expected.extend(tasks.iter().map(|task| task["payload"]["do"].as_str().unwrap().to_owned()));
        fleet.restore_connections();
        wait_until("the tasks are done", || {
            (fleet.server.fetch_stats_counter("pending"), fleet.server.fetch_stats_counter("deadLettered")) == (0, 1)
        });
        // The relay answers an ack after its commit. This request waits for a later commit.
        fleet.server.post_expecting_accepted("worker", &[ack_event(&tasks[0])]);
    }
    assert_eq!(fleet.server.list_subscriptions().len(), 1);
    expected.sort();
    assert_eq!(stop_and_collect_jobs(&mut fleet), expected, "{commits:?}");
}

#[test]
#[ignore = "needs Python"]
fn the_worker_and_producer_of_each_release_run_every_task_once() {
    let mut seen = BTreeSet::new();
    let is_distinct = |commit: &&str| {
        seen.insert((read_file_at_commit(commit, "docs/examples/worker.py"), read_released_producer(commit)))
    };
    let with_worker = RELEASES.iter().filter(|(.., has_worker)| *has_worker).map(|(commit, ..)| *commit);
    let commits: Vec<_> = with_worker.filter(is_distinct).collect();

    check_in_parallel(&commits, |&commit| assert_released_workers_survive_restart(&[commit, commit]));
    assert_released_workers_survive_restart(&commits);
}

#[test]
#[ignore = "needs Python"]
fn released_workers_without_resume_run_a_long_task_once_across_three_disconnects() {
    for commit in ["282b774", "5752bb7"] {
        let mut fleet = Fleet::start(&[]);
        let worker = read_file_at_commit(commit, "docs/examples/worker.py");
        fs::write(fleet.server.data_directory().join("worker.py"), worker).unwrap();
        fleet.examples = fleet.server.data_directory().display().to_string();
        (0..2).for_each(|_| fleet.add_worker());
        wait_until("the workers connect", || fleet.open_stream_count() == 2);
        let tasks = [named_task(if commit == "282b774" { "long" } else { "checked" })];
        fleet.server.post_from_publisher_session(&tasks);
        wait_until("the task starts", || fleet.recorded_task_runs().len() == 1);
        for _ in 0..3 {
            fleet.disconnect_workers();
            wait_until("the streams end", || fleet.open_stream_count() == 0);
            fleet.restore_connections();
            wait_until("the workers reconnect", || fleet.open_stream_count() == 2);
        }
        if commit == "5752bb7" {
            // This worker would abandon the task if it were notified that its lease is lost.
            fleet.await_lease_renewals(&tasks[0]);
        }
        fleet.finish_long_tasks();
        fleet.expect_each_task_ran_once(&tasks);
        assert_eq!(fleet.server.metric_sum("session_retries", ""), 0);
    }
}

fn shared_queue_subscription(max_in_flight: u32) -> Value {
    with_json_member(
        with_json_member(at_least_once_subscription(), "distribution", "shared"),
        "max_in_flight",
        max_in_flight,
    )
}

fn cancel_subscription(server: &Server, id: &str) {
    server.post_expecting_accepted("s", &[new_event("subscription.cancelled", json!({"subscription_id": id}))]);
}

/// The manual of ae8b413 changes options this way.
#[test]
fn a_queue_survives_until_each_of_its_subscription_ids_is_cancelled() {
    for (cancelled, restarts) in [(0, false), (0, true), (1, false), (1, true)] {
        let mut server = Server::start(|options| _ = options.token("sesame"));
        let mut stream = Stream::open_for_new_session(&server, "s");
        let options = [shared_queue_subscription(16), shared_queue_subscription(32)];
        let ids = options.clone().map(|options| server.subscribe("s", &mut stream, options));
        assert_ne!(ids[0], ids[1]);
        // Workers of both versions reconnect during a deploy.
        assert_eq!(options.clone().map(|options| server.subscribe("s", &mut stream, options)), ids);
        drop(stream);
        let tasks = [new_task_event(), new_task_event()];
        server.post_from_publisher_session(&tasks[..1]);
        let restart = |server: &mut Server| {
            if restarts {
                server.crash_and_restart_with(|options| _ = options.token("sesame"));
            }
        };
        restart(&mut server);
        (0..2).for_each(|_| cancel_subscription(&server, &ids[cancelled]));
        restart(&mut server);
        server.post_from_publisher_session(&tasks[1..]);
        let left: Vec<_> =
            server.list_subscriptions().iter().map(|one| (one["id"].clone(), one["filter"].clone())).collect();
        assert_eq!(left, [(json!(ids[1 - cancelled]), options[1 - cancelled].clone())]);
        Stream::open(&server, "s").expect_tasks(&tasks);
        cancel_subscription(&server, &ids[1 - cancelled]);
        assert_eq!((server.list_subscriptions().len(), server.fetch_stats_counter("deadLettered")), (0, 2));
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn superseded_subscription_ids_survive_restarts_on_postgresql() {
    let postgres = Postgres::start();
    let url = app_role_url(&[postgres.port], "plain?sslmode=disable");
    let start = || {
        let server =
            Server::start(|options| _ = options.env("AEP_SESSION_DATABASE_URL", &url).env("AEP_LEASE_TIME", 120));
        wait_until("the relay becomes active", || server.get("/healthz/active").status == 200);
        server
    };
    let mut server = start();
    let mut stream = Stream::open_for_new_session(&server, "s");
    let ids = [1, 2, 3].map(|limit| server.subscribe("s", &mut stream, shared_queue_subscription(limit)));
    drop(stream);
    server.post_from_publisher_session(&[new_task_event()]);
    // Each step gives the id that it cancels and the id that is current afterwards.
    for (cancelled, current) in [(0, Some(2)), (2, Some(1)), (1, None)] {
        assert!(server.terminate().success());
        server = start();
        cancel_subscription(&server, &ids[cancelled]);
        let left: Vec<_> = server.list_subscriptions().iter().map(|one| one["id"].clone()).collect();
        assert_eq!(left, Vec::from_iter(current.map(|index: usize| json!(ids[index]))));
        assert_eq!(server.fetch_stats_counter("pending"), u64::from(current.is_some()));
    }
    assert_eq!(postgres.run_as_superuser("plain", "SELECT count(*) FROM delivery_subscription"), "0");
}

#[test]
fn deleting_a_superseded_subscription_id_keeps_the_queue_and_the_current_id_ends_it() {
    let server = Server::start(|options| _ = options.token("sesame"));
    let mut stream = Stream::open_for_new_session(&server, "s");
    let ids = [1, 2, 3].map(|limit| server.subscribe("s", &mut stream, shared_queue_subscription(limit)));
    let delete = |id: &str| server.request("DELETE", &format!("/aep/api/subscriptions/{id}"), &[], b"").status;
    assert_eq!((delete(&ids[0]), delete(&ids[0]), server.list_subscriptions().len()), (204, 404, 1));
    assert_eq!((delete(&ids[2]), delete(&ids[1]), server.list_subscriptions().len()), (204, 404, 0));
}

/// The manual of 282b774 changes options this way.
#[test]
fn a_queue_with_prefetch_keeps_its_id_and_ends_with_one_cancellation() {
    let server = Server::start_default();
    let mut stream = Stream::open_for_new_session(&server, "s");
    let first = server.subscribe("s", &mut stream, shared_queue_subscription(16));
    let ids = [1, 2].map(|prefetch| {
        server.subscribe("s", &mut stream, with_json_member(at_least_once_subscription(), "prefetch", prefetch))
    });
    cancel_subscription(&server, &first);
    assert_eq!((&ids[0], server.list_subscriptions().len()), (&ids[1], 1));
    cancel_subscription(&server, &ids[0]);
    assert!(server.list_subscriptions().is_empty());
}
