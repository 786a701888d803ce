//! The admin API and `top` report a stored history that refuses writes, until it recovers.

use std::fs;

use crate::support::operator_view::{
    admin_json, await_failing_stores, await_log_line, await_recent_failures, top_screen,
};
use crate::support::*;

#[test]
fn a_locked_history_is_reported_until_a_write_succeeds() {
    let directory = scratch_path("history");
    let relay = Relay::start(|options| {
        options.env("AEP_ADMIN", 0).env("AEP_HISTORY", "on").env("AEP_DATA_DIR", directory.display());
    });
    await_failing_stores(&relay, &[]);

    let lock = rusqlite::Connection::open(directory.join("history.db")).unwrap();
    lock.execute_batch("BEGIN IMMEDIATE").unwrap();
    relay.post_event(event("s", 1).build()).expect_error(503, "busy");
    await_failing_stores(&relay, &["history"]);
    assert_eq!(admin_json(&relay, "/state")["ready"], true);
    await_recent_failures(&relay, &[]);

    drop(lock);
    wait_until("the relay accepts events again", || relay.post_event(event("s", 1).build()).status == 202);
    await_failing_stores(&relay, &[]);
    await_recent_failures(&relay, &["history"]);
}

/// Starts a relay whose history is on a disk of 16 MiB. Also returns the path of a file that can fill the disk.
fn start_on_small_disk() -> (Relay, String) {
    require::program_path("unshare");
    let disk = scratch_directory("disk");
    let relay = Relay::start(|options| {
        options.env("AEP_ADMIN", 0).env("AEP_HISTORY", "on").env("AEP_DATA_DIR", disk.join("data").display());
        options.env("DISK", disk.display()).run_shell_before_start(
            r#"exec unshare --mount sh -c 'mount -t tmpfs -o size=16m none "$DISK" && exec "$0"' "$0""#,
        );
    });

    let filler = format!("/proc/{}/root{}/filler", relay.pid(), disk.display());
    (relay, filler)
}

#[test]
#[ignore = "needs root"]
fn top_leads_with_a_full_disk_until_space_is_freed() {
    let (relay, filler) = start_on_small_disk();
    fs::write(&filler, vec![0; 16 << 20]).unwrap_err();
    // The event must not fit in the little space that the relay can free itself.
    let large = event("s", 1).data(&format!(r#"{{"text":"{}"}}"#, "x".repeat(1 << 20))).build();
    relay.post_event(large).expect_error(503, "busy");

    let screen = top_screen(&relay);
    assert!(screen[0].starts_with("FAILING: the history store refuses writes: "), "{screen:#?}");
    assert!(screen[0].contains("full") && screen[1].starts_with("serving, ready"), "{screen:#?}");

    fs::remove_file(filler).unwrap();
    await_log_line(&relay, &["history.db can be written again"]);
    await_failing_stores(&relay, &[]);

    let screen = top_screen(&relay);
    assert!(screen[0].starts_with("FAILED ") && screen[1].starts_with("serving, ready"), "{screen:#?}");
}

#[test]
#[ignore = "needs root"]
fn top_shows_a_refused_batch_after_a_small_write_has_succeeded() {
    let (relay, filler) = start_on_small_disk();
    fs::write(filler, vec![0; 14 << 20]).unwrap();

    let data = format!(r#"{{"text":"{}"}}"#, "x".repeat(900_000));
    relay.post_event(event("flood", 1).data(&data).build()).expect_error(503, "busy");

    // The relay attempts no write for a moment after a failure.
    wait_until("a small event is accepted", || relay.post_event(event("small", 1).build()).status == 202);
    await_failing_stores(&relay, &[]);

    let screen = top_screen(&relay);
    let has_row = |what, text| screen.iter().any(|line| line.starts_with(what) && line.contains(text));
    assert!(has_row("FAILED ", "s ago: the history store refused writes: the disk is nearly full"), "{screen:#?}");
    assert!(has_row("history-bytes", "1.0 GiB") && has_row("disk-bytes", "MiB free"), "{screen:#?}");
}
