//! A relay without `--history` whose data directory has a `history.db`.

use super::*;

fn erase(relay: &Relay, session: &str) -> Response {
    relay.request("DELETE", &format!("/history?session={session}"), &[], b"")
}

/// Returns a directory whose history has the session `leaked`, and a relay that runs there with the history off.
fn start_beside_history() -> (PathBuf, Relay) {
    let directory = scratch_path("history");
    start_history_relay(&directory, 2, &[]).publish(&[event("leaked", 0).build()]);

    let relay = start_history_relay(&directory, 2, &[("AEP_HISTORY", "off")]);
    (directory, relay)
}

#[test]
fn erasure_fails_only_for_a_session_that_the_unused_history_has() {
    let (directory, mut relay) = start_beside_history();
    relay.publish(&[event("leaked", 1).build(), event("other", 0).build()]);

    // The second attempt finds nothing in memory.
    for _ in 0..2 {
        let refused = erase(&relay, "leaked");
        assert_eq!(refused.status, 501);
        assert!(refused.json().to_string().contains("remains in history.db"));
    }
    assert_eq!(erase(&relay, "other").json()["erased"], true);
    assert_eq!(replay_events(&relay, &[]), [""; 0]);

    assert!(relay.terminate().success());
    assert_eq!(erase(&start_history_relay(&directory, 2, &[]), "leaked").json()["erased"], true);
}

#[test]
fn erasure_fails_while_the_unused_history_is_unreadable_and_succeeds_once_it_is_deleted() {
    let (directory, relay) = start_beside_history();
    fs::remove_file(directory.join("history.db-wal")).unwrap();
    fs::write(directory.join("history.db"), [7; 8192]).unwrap();
    assert_eq!(erase(&relay, "leaked").status, 503);

    fs::remove_file(directory.join("history.db")).unwrap();
    assert_eq!(erase(&relay, "leaked").status, 200);
}

#[test]
#[cfg(feature = "client")]
fn the_commands_name_the_unused_history() {
    let (directory, relay) = start_beside_history();
    let url = format!("http://{}", relay.address());

    let mut command = data_directory_command(&["erase", "leaked", "--url", &url], &directory);
    let erased = command.env("AEP_TOKEN", TOKEN).output().unwrap();
    assert_eq!(erased.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&erased.stderr).contains("start the relay with --history"), "{erased:?}");

    let arguments = ["--data-dir", directory.to_str().unwrap(), "check-config"];
    let checked = format!("{:?}", data_directory_command(&arguments, &directory).output().unwrap());
    assert!(checked.contains("keep --data-dir") && !checked.contains("no effect"), "{checked}");
}
