//! `DELETE /history` and `aep-relay erase`, and the grants that apply to stored events.

use std::io::ErrorKind;

use super::*;

const SECRET: &str = "hunter2-leaked";
const SESSION: &str = "team-a/leaky session";

/// Reads a directory's files one by one. A write-ahead log comes first, because a checkpoint can move its content into
/// the database at any moment.
fn read_files(directory: &Path) -> impl Iterator<Item = String> {
    let mut paths = list_files(directory);
    paths.sort_by_key(|path| !path.to_string_lossy().ends_with("-wal"));
    paths.into_iter().map(|path| match fs::read(&path) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        Err(error) => panic!("cannot read {}: {error}", path.display()),
    })
}

pub(super) fn any_file_contains(directory: &Path, text: &str) -> bool {
    read_files(directory).any(|content| content.contains(text))
}

fn event_with_secret(seq: u64) -> String {
    event(SESSION, seq).capture("full").data(&format!(r#"{{"text":"{SECRET}"}}"#)).build()
}

fn erase_session(relay: &Relay, session: &str) -> Response {
    relay.request("DELETE", &path_with_query("/history", &[("session", session)]), &[], b"")
}

#[test]
fn the_file_reading_helper_finds_text_that_a_concurrent_wal_checkpoint_moves() {
    for files_before in 0..3 {
        let directory = scratch_directory("checkpoint");
        let database = rusqlite::Connection::open(directory.join("history.db")).unwrap();
        database.execute_batch(&format!("PRAGMA journal_mode = WAL; CREATE TABLE t AS SELECT '{SECRET}'")).unwrap();
        let mut unread = read_files(&directory);
        let mut read: Vec<String> = unread.by_ref().take(files_before).collect();
        database.execute_batch("PRAGMA wal_checkpoint(TRUNCATE)").unwrap();
        read.extend(unread);
        assert!(read.concat().contains(SECRET), "the checkpoint came after {files_before} files");
    }
}

#[test]
fn a_stop_overwrites_a_session_whose_erasure_did_not_wait() {
    let directory = scratch_path("history");
    let mut relay = start_history_relay(&directory, 1, &[]);
    relay.publish(&[event_with_secret(0)]);
    // Overwriting is not postponed in the first 100 ms of the history thread's second.
    std::thread::sleep(std::time::Duration::from_millis(150));

    let target = path_with_query("/history", &[("session", SESSION), ("wait", "0")]);
    assert_eq!(relay.request("DELETE", &target, &[], b"").status, 202);
    assert!(relay.terminate().success());
    assert!(!any_file_contains(&directory, SECRET));
}

#[test]
fn an_erased_session_leaves_memory_and_files_and_can_begin_again() {
    let directory = scratch_path("history");
    let mut relay = start_history_relay(&directory, 3, &[]);
    let cursor = current_cursor(&relay);
    let mut others = events_for_six_sessions(0..5);
    let erased: Vec<String> = (0..20).map(event_with_secret).collect();
    relay.publish(&[erased.clone(), others.clone()].concat());
    assert!(any_file_contains(&directory, SECRET));
    assert_eq!(erase_session(&relay, SESSION).json(), json!({"session": SESSION, "erased": true}));
    assert!(!any_file_contains(&directory, SECRET) && !any_file_contains(&directory, "leaky"));
    assert_eq!((relay.healthz_counter("sessions"), relay.metric_sum("sessions_erased", "")), (6, 1));
    assert_eq!(relay.metric_sum("history_events_removed", "erasure"), 20);
    assert_eq!(relay.metric_sum("history_removed_bytes", "erasure"), erased.concat().len() as u64);
    wait_until("the removal is logged", || relay.stderr().contains("because their session was erased"));
    assert_eq!(erase_session(&relay, SESSION).json()["erased"], false);
    others.push(event(SESSION, 0).build());
    relay.publish(&others[30..]);
    for _restart in 0..2 {
        assert_eq!(CursorStream::resume(&relay, "{}", &cursor).read_replay(), expected_replay(&["evicted"], &others));
        assert_eq!(
            member_of_each_list_item(&relay.get("/history").json(), "sessions", "events"),
            [1, 5, 5, 5, 5, 5, 5]
        );
        relay.kill();
        relay = start_history_relay(&directory, 2, &[]);
    }
}

#[test]
fn without_history_a_session_is_erased_from_memory_and_from_the_snapshot_files() {
    let snapshots = scratch_directory("snapshot");
    let path = snapshots.join("relay.snapshot");
    let start =
        || start_history_relay(&snapshots, 2, &[("AEP_SNAPSHOT", path.to_str().unwrap()), ("AEP_HISTORY", "off")]);
    let mut relay = start();
    let cursor = current_cursor(&relay);
    let other = [event("other", 0).build()];
    relay.publish(&[event_with_secret(0), other[0].clone()]);
    assert!(relay.terminate().success());
    let mut relay = start();
    assert!(any_file_contains(&snapshots, SECRET));
    assert_eq!(erase_session(&relay, SESSION).json()["erased"], true);
    wait_until("the loaded snapshot is deleted", || !any_file_contains(&snapshots, SECRET));
    assert_eq!(CursorStream::resume(&relay, "{}", &cursor).read_replay(), expected_replay(&["evicted"], &other));
    assert!(relay.terminate().success() && !any_file_contains(&snapshots, "leaky"));
}

#[test]
fn erasing_leaves_no_text_in_a_restored_backup() {
    let directory = scratch_path("history");
    let copy = scratch_path("backup");
    let relay = start_history_relay(&directory, 2, &[("AEP_HISTORY_BYTES", "8MiB")]);
    relay.publish(&(0..900).flat_map(|seq| [event_with_secret(seq), event("other", seq).build()]).collect::<Vec<_>>());
    program::expect_success(&mut data_directory_command(&["backup", copy.to_str().unwrap()], &directory));
    let restored = start_history_relay(&copy, 2, &[]);
    assert_eq!(erase_session(&restored, SESSION).json()["erased"], true);
    assert!(!any_file_contains(&copy, SECRET) && !any_file_contains(&copy, "leaky"));
    assert_eq!(replay_events(&restored, &[]).len(), 900);
}

#[test]
fn a_leftover_snapshot_file_is_kept_until_an_erasure_deletes_it() {
    let snapshots = scratch_directory("snapshot");
    let path = snapshots.join("snapshot");
    fs::write(snapshots.join("snapshot.read"), SECRET).unwrap();
    let directory = scratch_path("history");
    let start = || start_history_relay(&directory, 2, &[("AEP_SNAPSHOT", path.to_str().unwrap())]);
    assert!(start().terminate().success());
    let relay = start();
    assert!(any_file_contains(&snapshots, SECRET));
    erase_session(&relay, SESSION);
    wait_until("the loaded snapshot is deleted", || !any_file_contains(&snapshots, SECRET));
}

#[test]
fn erasing_is_refused_without_a_token_without_a_session_or_with_a_time_range() {
    erase_session(&Relay::start_default(), "s").expect_error(403, "unauthorized");
    let relay = start_history_relay(&scratch_path("history"), 2, &[]);
    relay.publish(&[event_with_secret(0)]);
    let target = path_with_query("/history", &[("session", SESSION)]);
    assert_eq!(Http::send_on_new_connection(&relay, request_bytes("DELETE", &target, &[], b"")).1.status, 401);
    for target in ["/history", "/history?session=", &format!("{target}&until=2026-01-01T00:00:00Z")] {
        relay.request("DELETE", target, &[], b"").expect_error(400, "bad-request");
    }
    assert_eq!(replay_events(&relay, &[]).len(), 1);
}

#[test]
fn grants_limit_what_is_read_from_disk_and_what_is_erased() {
    let directory = scratch_path("history");
    let settings = scratch_directory("settings");
    let grants = [
        (
            "reader",
            "read = [{ filter = { session = \"team-a/*\" }, capture = \"none\" }]\npublish = true\ncommand = true",
        ),
        ("eraser", "erase = [{ session = \"team-a/*\" }]"),
    ];
    let token = |name: &str| format!("{name}-0123456789abcdef0123456789");
    let mut config = String::new();
    for (name, grants) in grants {
        fs::write(settings.join(name), token(name)).unwrap();
        config += &format!("[[auth.token]]\nname = \"{name}\"\nfile = {:?}\n{grants}\n", settings.join(name));
    }
    let path = settings.join("relay.toml");
    fs::write(&path, config).unwrap();
    let start = || start_history_relay(&directory, 2, &[("AEP_CONFIG", path.to_str().unwrap())]);
    start().publish(&[event_with_secret(0), event_with_secret(1), event("team-b/other", 0).build()]);
    let relay = start();
    let send = |name: &str, method: &str, target: &str| {
        let authorization = format!("Bearer {}", token(name));
        Http::send_on_new_connection(&relay, request_bytes(method, target, &[("Authorization", &authorization)], b"")).1
    };
    let own = path_with_query("/history", &[("session", SESSION)]);
    let other = "/history?session=team-b/other";
    for target in ["/history", &own, "/stream?live=0", "/stream?live=0&cursor=start"] {
        let text = send("reader", "GET", target).text();
        assert!(text.contains("run.started") && !text.contains(SECRET) && !text.contains("team-b"), "{text}");
    }
    assert_eq!(send("reader", "GET", other).json()["events"], json!([]));
    send("reader", "DELETE", &own).expect_error(403, "unauthorized");
    send("eraser", "DELETE", other).expect_error(403, "unauthorized");
    assert_eq!(send("eraser", "DELETE", &own).json()["erased"], true);
}

#[cfg(feature = "client")]
#[test]
fn the_erase_command_reports_whether_the_session_existed() {
    let directory = scratch_path("history");
    let relay = start_history_relay(&directory, 2, &[]);
    relay.publish(&[event_with_secret(0)]);
    let run = || {
        let mut erase =
            data_directory_command(&["erase", SESSION, "--port", &relay.address().port().to_string()], &directory);
        erase.env("AEP_TOKEN", TOKEN).output().unwrap()
    };
    if !relay.uses_tls() {
        assert_eq!(String::from_utf8(run().stdout).unwrap(), format!("erased {SESSION}\n"));
        assert_eq!(run().status.code(), Some(1));
        assert!(!any_file_contains(&directory, SECRET));
    }
}

#[test]
fn erasing_reaches_events_whose_index_entry_or_session_is_damaged() {
    let directory = scratch_path("history");
    let other = [event("other", 0).build()];
    let mut relay = start_history_relay(&directory, 2, &[]);
    // The session's id is then 2, which takes as many bytes as 99, so that changing it leaves no copy of the row.
    relay.publish(&other);
    relay.publish(&(0..600).map(event_with_secret).collect::<Vec<_>>());
    assert!(relay.terminate().success());
    let database = rusqlite::Connection::open(directory.join("history.db")).unwrap();
    assert_eq!(database.execute("DELETE FROM block WHERE seq = 599", []), Ok(1));
    assert_eq!(database.execute("UPDATE event_1 SET session = 99 WHERE seq = 4", []), Ok(1));
    drop(database);
    let relay = start_history_relay(&directory, 2, &[]);
    assert_eq!(erase_session(&relay, SESSION).json()["erased"], true);
    assert!(!any_file_contains(&directory, SECRET));
    assert_eq!(replay_events(&relay, &[]), other);
}

#[test]
fn after_an_erasure_and_restarts_only_a_consumer_that_missed_an_erased_event_gets_a_gap() {
    for (history, restarts_before) in [("on", 0), ("on", 2), ("off", 0), ("off", 2)] {
        let directory = scratch_directory("history");
        let snapshot = directory.join("relay.snapshot");
        let settings = [("AEP_HISTORY", history), ("AEP_SNAPSHOT", snapshot.to_str().unwrap())];
        let mut relay = start_history_relay(&directory, 8, &settings);
        let mut stream = CursorStream::open_at_now(&relay, "{}");
        let [behind, complete, later] =
            [event_with_secret(0), event_with_secret(1), event("other", 0).build()].map(|event| {
                relay.publish(&[event]);
                stream.read_events(1);
                stream.cursor.clone()
            });
        drop(stream);
        for restart in 0..4 {
            if restart == restarts_before {
                assert_eq!(erase_session(&relay, SESSION).json()["erased"], true);
            }
            if restart >= restarts_before {
                let gaps = |cursor: &String| CursorStream::resume(&relay, "{}", cursor).read_replay().gaps.len();
                assert_eq!([&behind, &complete, &later].map(gaps), [1, 0, 0], "history {history}, restart {restart}");
            }
            assert!(relay.terminate().success());
            relay = start_history_relay(&directory, 4 - restart, &settings);
        }
    }
}
