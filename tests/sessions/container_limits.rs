//! The limits of a container: a small memory budget, a small volume, and nothing else to write to.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::harness::{Server, at_least_once_subscription, new_event, new_task_event, to_ndjson};
use crate::support::program::expect_success;
use crate::support::{Http, Options, event, request_bytes, scratch_directory, subprocess, wait_until};

const MIB: u64 = 1 << 20;

fn new_tasks(count: usize) -> Vec<Value> {
    (0..count).map(|_| new_task_event()).collect()
}

fn run_command(directory: &Path, arguments: &[&str]) {
    let mut options = Options::default();
    options.token("sesame").env("AEP_DATA_DIR", directory.display());
    expect_success(options.build_command().args(arguments));
}

/// Gives a session about 1 MiB of dead letters. Returns false if the disk is full.
fn add_dead_letters(server: &Server, session: &str) -> bool {
    let post = |events: &[Value]| server.post_to_session(session, to_ndjson(events)).status == 202;
    let tasks = [(); 16].map(|()| new_event("task.submitted", json!({"text": "x".repeat(64 << 10)})));

    let opening =
        [new_event("session.opened", json!({})), new_event("subscription.requested", at_least_once_subscription())];
    if !(post(&opening) && post(&tasks)) {
        return false;
    }

    // On a full disk, the response waits until there is space.
    let expected = server.fetch_stats_counter("deadLettered") + 16;
    let headers = [("Authorization", "Bearer sesame"), ("Content-Type", "application/json")];
    let body = new_event("session.closed", json!({})).to_string();
    let mut closing = Http::connect(server);
    closing.send(request_bytes("POST", &format!("/aep/events?session_id={session}"), &headers, body.as_bytes()));

    let has_failed = || server.stderr().contains("cannot write delivery.db");
    wait_until("the session closes", || has_failed() || server.fetch_stats_counter("deadLettered") == expected);
    !has_failed()
}

#[test]
fn a_small_budget_recognizes_a_retry_of_a_thousand_tasks() {
    for (memory, cores, devices) in [("768MiB", 2, "on"), ("384MiB", 2, "off"), ("768MiB", 16, "on")] {
        let server = Server::start(|options| {
            options
                .env("AEP_MEMORY", memory)
                .env("AEP_CORES", cores)
                .env("AEP_HISTORY", "on")
                .env("AEP_DEVICES", devices);
        });
        server.open_session_and_subscribe("worker", at_least_once_subscription());
        let tasks = new_tasks(1000);

        server.post_from_publisher_session(&tasks);
        assert_eq!(server.post_to_session("publisher", to_ndjson(&tasks)).status, 202);

        assert_eq!(server.fetch_stats_counter("pending"), 1000, "{memory} on {cores} cores");
        assert_eq!(server.metric_sum("session_fingerprints_dropped", ""), 0);
    }
}

#[test]
fn fingerprints_that_are_dropped_early_are_counted() {
    let server = Server::start(|options| _ = options.env("AEP_CORES", 1).env("AEP_SESSION_DEDUP_BYTES", "4KiB"));
    server.open_session_and_subscribe("worker", at_least_once_subscription());

    server.post_from_publisher_session(&new_tasks(40));

    assert_eq!(server.metric_sum("session_fingerprints_dropped", ""), 40 - 4096 / 128);
}

#[test]
fn dropping_a_few_dead_letters_shrinks_the_file_whether_or_not_the_relay_runs() {
    let mut server = Server::start(|options| _ = options.token("sesame"));
    assert!((0..12).all(|number| add_dead_letters(&server, &format!("s{number}"))));
    let directory = server.data_directory().to_owned();
    let size = || fs::metadata(directory.join("delivery.db")).unwrap().len();
    let drop_session = |number| run_command(&directory, &["dlq", "drop", "--session", &format!("s{number}")]);

    (0..5).for_each(drop_session);
    wait_until("the file shrinks", || size() < 9 * MIB);
    assert_eq!(server.fetch_stats_counter("deadLettered"), 7 * 16);

    assert!(server.terminate().success());
    (5..8).for_each(drop_session);
    assert!(size() < 6 * MIB, "{} bytes", size());
}

#[test]
#[ignore = "needs root"]
fn dropping_some_dead_letters_from_a_full_volume_admits_publishers_again() {
    subprocess::run_in_child_process(&["unshare", "--mount"], || {
        let volume = scratch_directory("volume");
        expect_success(Command::new("mount").args(["-t", "tmpfs", "-o", "size=128m", "tmpfs"]).arg(&volume));
        let server = Server::start(|options| {
            options.token("sesame").env("AEP_HISTORY", "on").env("AEP_DATA_DIR", volume.display());
        });
        // The history needs three times the size of this event, which is more than a fifth of the volume.
        let publish = || {
            let text = json!({"text": "x".repeat(9 << 20)}).to_string();
            server.post_event(event("agent", 0).data(&text).build()).status
        };

        let sessions = (0..200).take_while(|number| add_dead_letters(&server, &format!("s{number}"))).count();
        assert!((80..128).contains(&sessions), "{sessions}");
        assert_eq!(server.metric_sum("disk_size_bytes", ""), 128 * MIB);
        wait_until("the alert's condition holds", || server.metric_sum("disk_free_bytes", "") < 128 * MIB / 5);
        assert_eq!(publish(), 503);

        (0..45).for_each(|number| run_command(&volume, &["dlq", "drop", "--session", &format!("s{number}")]));
        wait_until("tasks are accepted", || server.stderr().contains("is writable again"));
        wait_until("activity events are accepted", || publish() == 202);
        assert!(server.fetch_stats_counter("deadLettered") >= (sessions as u64 - 45) * 16);
    });
}

#[test]
#[ignore = "needs root"]
fn large_changes_and_backups_need_no_temporary_directory() {
    subprocess::run_in_child_process(&["unshare", "--mount"], || {
        let volume = scratch_directory("volume");
        let script = r#"mount -t tmpfs tmpfs "$0" && for path in /tmp /var/tmp /usr/tmp $TMPDIR; do
            [ ! -d $path ] || { mount --rbind $path $path && mount -o remount,bind,ro $path; } || exit; done"#;
        expect_success(Command::new("sh").args(["-c", script]).arg(&volume));
        // SQLite's last resort is the working directory.
        std::env::set_current_dir("/tmp").unwrap();

        let data = volume.join("data");
        let configure = |options: &mut Options| _ = options.env("AEP_DATA_DIR", data.display());
        let mut server = Server::start(configure);
        (0..1000).for_each(|number| server.open_session(&format!("{number:0100}")));
        server.open_session_and_subscribe("worker", at_least_once_subscription());
        server.post_from_publisher_session(&new_tasks(3000));

        let backup = volume.join("backup");
        run_command(&data, &["backup", backup.to_str().unwrap()]);
        server.kill();
        run_command(&data, &["restore", backup.to_str().unwrap()]);
        server.crash_and_restart_with(configure);
        assert_eq!(server.fetch_stats_counter("pending"), 3000);

        server.post_expecting_accepted("worker", &[new_event("session.closed", json!({}))]);
        assert_eq!(server.fetch_stats_counter("deadLettered"), 3000);
        assert_eq!(server.metric_sum("store_failures", ""), 0);
    });
}
