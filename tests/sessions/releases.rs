//! Runs the walkthrough, the example worker and the producer recipe of the latest release, unchanged, against this
//! relay. They come from the Git history, so these tests need a full clone.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};

use crate::harness::{Server, ack_event, new_event, new_task_event, with_json_member};
use crate::support::{require, scratch_path, wait_until};
use crate::worker_fleet::Fleet;

/// The latest release, which is the only one whose manual must keep working.
const RELEASE_VERSION: &str = "0.11.0";
const RELEASE_COMMIT: &str = "aaa4ce01";
const GUIDE: &str = "docs/guide/work-queues.md";

/// Returns a file of the latest release.
fn read_released_file(path: &str) -> String {
    let manifest = read_file_at_commit(RELEASE_COMMIT, "Cargo.toml");
    let version = manifest.lines().find_map(|line| line.strip_prefix("version = "));
    assert_eq!(version, Some(format!("\"{RELEASE_VERSION}\"").as_str()), "{RELEASE_COMMIT} is another release");
    read_file_at_commit(RELEASE_COMMIT, path)
}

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

#[test]
#[ignore = "needs other programs"]
fn the_released_walkthrough_prints_what_its_manual_shows() {
    let page = read_released_file(GUIDE);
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
    assert_eq!(printed.len(), shown.len(), "{printed:#?}");
    for (printed, shown) in printed.into_iter().zip(shown) {
        let parse = |line: &str| serde_json::from_str(line).unwrap_or_else(|_| json!(line));
        assert_json_includes_documented_output(&parse(printed), &parse(shown));
    }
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

#[test]
#[ignore = "needs Python"]
fn released_workers_run_every_task_once_through_a_disconnect_and_a_restart() {
    let mut fleet = Fleet::start(&[]);
    let mut expected = vec!["sweep".to_owned()];
    let worker = scratch_path("worker.py").display().to_string();
    fs::write(&worker, read_released_file("docs/examples/worker.py")).unwrap();
    (0..2).for_each(|_| fleet.spawn_python_worker(&[&worker]));

    let page = read_released_file(GUIDE);
    let producer = code_blocks(&page, "sh").find(|block| block.contains("session_id=boss")).unwrap();
    let outcome: Value = serde_json::from_str(&run_manual_script(producer, &fleet.server)).unwrap();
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
    assert_eq!(stop_and_collect_jobs(&mut fleet), expected);
}
