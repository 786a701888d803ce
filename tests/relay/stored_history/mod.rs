//! `--history`: events on disk, through crashes, eviction, retention, a full disk and a restored backup.
//!
//! `/healthz` counts the stored sessions. `aep_relay_sessions` and the admin API cover only those in memory.

mod clock_jumps;
mod damaged_database;
mod erasure;
mod failed_writes;
mod kills_under_load;
#[cfg(feature = "client")]
mod released_cells;
mod released_conversations;
mod schema_upgrade;
mod shared_commits;
mod turned_off;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use crate::cursor::client::{CursorMessage, CursorStream, expected_replay};
use crate::history::{fetch_all_pages, member_of_each_list_item};
use crate::support::*;

const TOKEN: &str = "sesame";
/// Limits under which memory holds almost nothing.
const TINY_MEMORY: [(&str, &str); 2] = [("AEP_BUFFER", "2"), ("AEP_MAX_SESSIONS", "2")];

fn start_history_relay_with(
    directory: &Path,
    cores: usize,
    settings: &[(&str, &str)],
    configure: impl FnOnce(&mut Options),
) -> Relay {
    Relay::start(|options| {
        options.token(TOKEN).env("AEP_HISTORY", "on").env("AEP_DATA_DIR", directory.display()).env("AEP_CORES", cores);
        settings.iter().for_each(|(name, value)| _ = options.env(name, value));
        configure(options);
    })
}

fn start_history_relay(directory: &Path, cores: usize, settings: &[(&str, &str)]) -> Relay {
    start_history_relay_with(directory, cores, settings, |_| {})
}

/// Builds the events with `seqs` of the sessions `s0` to `s5`.
fn events_for_six_sessions(seqs: std::ops::Range<u64>) -> Vec<String> {
    seqs.flat_map(|seq| (0..6).map(move |session| event(&format!("s{session}"), seq).build())).collect()
}

fn large_event(session: &str, seq: u64) -> String {
    event(session, seq).data(&format!(r#"{{"text":"{}"}}"#, "x".repeat(10_000))).build()
}

#[track_caller]
fn replay_events(relay: &Relay, parameters: &[(&str, &str)]) -> Vec<String> {
    Sse::replay(relay, parameters).iter().map(|message| message.data().to_owned()).collect()
}

fn sorted_events(mut events: Vec<String>) -> Vec<String> {
    events.sort();
    events
}

fn current_cursor(relay: &Relay) -> String {
    CursorStream::open_at_now(relay, "{}").cursor
}

fn list_files(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).unwrap().map(|file| file.unwrap().path()).collect()
}

fn data_directory_command(arguments: &[&str], directory: &Path) -> Command {
    let mut command = Options::default().env("AEP_DATA_DIR", directory.display()).build_command();
    command.args(arguments);
    command
}

#[test]
fn relay_without_history_writes_no_file() {
    let directory = scratch_path("history");
    let mut relay = start_history_relay(&directory, 2, &[("AEP_HISTORY", "off")]);
    relay.publish(&events_for_six_sessions(0..2));
    assert_eq!(relay.get("/history").json().get("recent_cursor"), None);
    assert!(relay.terminate().success() && !directory.exists());
}

#[test]
fn cluster_mode_rejects_the_history_setting() {
    let arguments = ["--history", "--cluster-url", "nats://127.0.0.1:1", "check-config"];
    let output = data_directory_command(&arguments, &scratch_path("history")).output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(2), "{error}");
    assert!(!cfg!(feature = "cluster") || error.contains("a cluster keeps its history in NATS"), "{error}");
}

#[test]
fn confirmed_events_and_commands_survive_a_kill_in_private_files() {
    let directory = scratch_path("history");
    let mut relay = start_history_relay(&directory, 3, &[]);
    let mut sent = events_for_six_sessions(0..3);
    relay.publish(&sent);
    let mut agent =
        Ws::connect_with_capabilities(&relay, "emitter", "coder", r#"{"control":{"accepts":["control.cancel"]}}"#);
    let own =
        [event("w", 0).build(), crate::support::command_event("control.cancel", "w").build(), event("w", 1).build()];
    agent.send_text(&own[0]);
    agent.sync_with_ping();
    let mut controller = Ws::connect_with_role(&relay, "consumer", "controller");
    controller.send_text(&own[1]);
    agent.expect_messages(&own[1..2]);
    agent.send_text(&own[2]);
    agent.sync_with_ping();
    relay.kill();
    for path in list_files(&directory).into_iter().chain([directory.clone()]) {
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o077, 0, "{}", path.display());
    }
    let relay = start_history_relay(&directory, 2, &[]);
    assert_eq!(replay_events(&relay, &[("filter", r#"{"session":"w"}"#)]), own);
    // A publisher that lost its connection sends its events again.
    relay.publish(&sent);
    sent.extend(own);
    assert_eq!(sorted_events(replay_events(&relay, &[])), sorted_events(sent));
    assert_eq!((relay.metric_sum("history_events", ""), relay.metric_sum("duplicates", "")), (0, 18));
}

#[test]
fn cursors_and_positions_resume_evicted_events_across_kills_and_core_counts() {
    let directory = scratch_path("history");
    let mut relay = start_history_relay(&directory, 4, &TINY_MEMORY);
    relay.publish(&events_for_six_sessions(0..2));
    let cursor = current_cursor(&relay);
    let mut missed = Vec::new();
    for (round, cores) in (1..).zip([1, 3, 2]) {
        let events = events_for_six_sessions(10 * round..10 * round + 10);
        relay.publish(&events);
        missed.extend(events);
        assert_eq!(CursorStream::resume(&relay, "{}", &cursor).read_replay(), expected_replay(&[], &missed));
        relay.kill();
        relay = start_history_relay(&directory, cores, &TINY_MEMORY);
        let of_s4: Vec<String> = missed.iter().filter(|event| event.contains(r#""s4""#)).cloned().collect();
        assert_eq!(
            CursorStream::resume(&relay, r#"{"session":"s4"}"#, &cursor).read_replay(),
            expected_replay(&[], &of_s4)
        );
        assert_eq!(
            replay_events(
                &relay,
                &[("filter", r#"{"session":"s4"}"#), ("from", r#"[{"session":"s4","epoch":0,"seq":1}]"#)]
            ),
            of_s4
        );
    }
    let mut stream = CursorStream::resume(&relay, "{}", &cursor);
    assert_eq!(stream.read_replay(), expected_replay(&[], &missed));
    let live = events_for_six_sessions(50..51);
    relay.publish(&live);
    assert_eq!(stream.read_events(6), sorted_events(live));
}

#[test]
fn memory_and_disk_replay_the_same_events_when_an_id_is_used_again() {
    let directory = scratch_path("history");
    let mut relay = start_history_relay(&directory, 2, &[]);
    let first = numbered_events("s", 0..300);
    relay.publish(&first);
    let cursor = current_cursor(&relay);
    let with_id_of = |earlier: usize, seq: u64| {
        event("s", seq).string_field("id", first[earlier].parse::<Value>().unwrap()["id"].as_str().unwrap()).build()
    };
    // Only the first is new: the second repeats a recent id, and the others an id together with its position.
    let again = [with_id_of(1, 300), with_id_of(299, 301), first[2].clone(), with_id_of(1, 300)];
    relay.publish(&again);
    for is_in_memory in [true, false] {
        assert_eq!(replay_events(&relay, &[("from", r#"[{"session":"s","epoch":0,"seq":299}]"#)]), again[..1]);
        assert_eq!(CursorStream::resume(&relay, "{}", &cursor).read_replay(), expected_replay(&[], &again[..1]));
        assert_eq!(relay.metric_sum("history_pages", "") == 0, is_in_memory);
        relay.kill();
        relay = start_history_relay(&directory, 2, &[]);
    }
}

#[test]
fn a_replay_of_everything_sorts_each_session_by_position() {
    let relay = start_history_relay(&scratch_path("history"), 2, &TINY_MEMORY);
    let events = numbered_events("s", 0..9);
    relay.publish(&[4, 0, 8, 2, 1, 7, 3, 6, 5].map(|seq| &events[seq]));
    assert_eq!(replay_events(&relay, &[]), events);
    let mut stream = CursorStream::open(&relay, &[("cursor", "start")], &[]);
    assert_eq!((0..9).flat_map(|_| stream.read_events(1)).collect::<Vec<_>>(), events);
}

#[test]
fn history_pages_reach_everything_on_disk_and_start_at_a_time() {
    let directory = scratch_path("history");
    let mut relay = start_history_relay(&directory, 3, &TINY_MEMORY);
    let at = |minute: u64| format!("2026-03-01T12:{minute:02}:00Z");
    for session in 0..9 {
        let events = (session..20).map(|seq| event(&format!("s{session}"), seq).string_field("time", &at(seq)).build());
        relay.publish(&events.collect::<Vec<_>>());
    }
    relay.kill();
    let relay = start_history_relay(&directory, 2, &TINY_MEMORY);
    let all = |parameters: &[(&str, &str)], list, member| -> Vec<Value> {
        fetch_all_pages(&relay, parameters)
            .iter()
            .flat_map(|page| member_of_each_list_item(page, list, member))
            .collect()
    };
    assert_eq!(all(&[("limit", "2")], "sessions", "events"), (12..=20).collect::<Vec<_>>());
    assert_eq!(all(&[("limit", "2"), ("until", &at(2))], "sessions", "events"), [1, 2, 3]);
    assert_eq!(all(&[("session", "s0"), ("limit", "1")], "events", "seq"), (0..20).rev().collect::<Vec<_>>());
    let until = [("session", "s0"), ("limit", "3"), ("until", "2026-03-01T13:04:30+01:00")];
    assert_eq!(all(&until, "events", "seq"), [2, 3, 4, 0, 1]);
    let page = relay.get("/history?session=s0").json();
    assert_eq!((&page["last"], &page["evicted"]), (&json!({"epoch": 0, "seq": 19}), &json!(false)));
    let recent = CursorStream::resume(&relay, "{}", page["recent_cursor"].as_str().unwrap()).read_replay();
    assert_eq!((recent.gaps.len(), recent.events.len()), (0, (12..=20).sum()));
    relay.get("/history?until=yesterday").expect_error(400, "bad-request");
}

#[test]
fn a_search_in_a_long_session_reads_one_page_if_indexed_and_several_otherwise() {
    let relay = start_history_relay(&scratch_path("history"), 1, &TINY_MEMORY);
    let at = |seq| if seq == 0 { "2026-03-01T12:00:00Z" } else { "2026-03-01T13:00:00Z" };
    let events: Vec<String> = (0..6500)
        .map(|seq| event("s", seq).string_field("time", at(seq)).string_field("subject", at(seq)).build())
        .collect();
    events.chunks(500).for_each(|events| relay.publish(events));
    for (target, list, member, value) in [("session=s&", "events", "seq", 0), ("", "sessions", "events", 1)] {
        let before = relay.metric_sum("history_pages", "");
        let page = relay.get(&format!("/history?{target}until=2026-03-01T12:30:00Z")).json();
        assert_eq!(member_of_each_list_item(&page, list, member), [value]);
        assert_eq!(relay.metric_sum("history_pages", "") - before, 1);
        let unindexed = path_with_query("/history", &[("filter", r#"{"subject":"2026-03-01T12:00:00Z"}"#)]);
        assert_eq!(
            member_of_each_list_item(&relay.get(&format!("{unindexed}&{target}limit=9")).json(), list, member),
            [value]
        );
        assert!(relay.metric_sum("history_pages", "") - before >= 4, "publishers must get a turn between the steps");
    }
}

#[test]
fn a_list_continues_past_thousands_of_sessions_that_do_not_match() {
    let directory = scratch_path("history");
    let mut relay = start_history_relay(&directory, 2, &[]);
    for first in [0, 800, 1600] {
        relay
            .publish(&(first..first + 800).map(|session| event(&format!("s{session}"), 0).build()).collect::<Vec<_>>());
    }
    assert!(relay.terminate().success());
    let listed =
        fetch_all_pages(&start_history_relay(&directory, 2, &[]), &[("filter", r#"{"session":["s0","s1300"]}"#)]);
    assert_eq!(
        listed.iter().flat_map(|page| member_of_each_list_item(page, "sessions", "session")).collect::<Vec<_>>(),
        ["s1300", "s0"]
    );
}

#[test]
fn the_size_limit_removes_the_oldest_events_and_resumes_report_it() {
    let directory = scratch_path("history");
    let relay = start_history_relay(&directory, 2, &[("AEP_HISTORY_BYTES", "1MiB"), TINY_MEMORY[0]]);
    let cursor = current_cursor(&relay);
    let events: Vec<String> = (0..300).map(|seq| large_event("s", seq)).collect();
    for event in &events {
        relay.publish(&[event]);
        let bytes: u64 = list_files(&directory).iter().map(|file| fs::metadata(file).unwrap().len()).sum();
        assert!(bytes <= 1 << 20, "{bytes} bytes");
    }
    let kept = replay_events(&relay, &[]);
    assert!(kept.len() > 30 && events.ends_with(&kept), "{} events are kept", kept.len());
    let resumed = CursorStream::resume(&relay, "{}", &cursor).read_replay();
    assert!(resumed.gaps == ["evicted"] && resumed.events.contains(&events[299]), "{:?}", resumed.gaps);
    let resumed = Sse::replay(&relay, &[("from", r#"[{"session":"s","epoch":0,"seq":3}]"#)]);
    assert_eq!(resumed[0], Message::Comment(format!("replay-exhausted s 0:{}", resumed[1].json()["seq"])));
    assert_eq!(fetch_all_pages(&relay, &[("session", "s")]).last().unwrap()["evicted"], true);
    wait_until("the removal is counted", || {
        relay.metric_sum("history_events_removed", "size") + replay_events(&relay, &[]).len() as u64 == 300
    });
    wait_until("the removal is logged", || relay.stderr().contains("because it had reached AEP_HISTORY_BYTES"));
}

#[test]
fn an_expired_session_keeps_its_position_and_only_its_consumers_get_a_notice() {
    let directory = scratch_path("history");
    let mut relay = start_history_relay(&directory, 2, &[("AEP_HISTORY_AGE", "1")]);
    relay.publish(&numbered_events("earlier", 0..1));
    let cursor = current_cursor(&relay);
    relay.publish(&numbered_events("s", 0..3));
    wait_until("the events are removed", || relay.metric_sum("history_events_removed", "age") == 4);
    wait_until("the removal is logged", || relay.stderr().contains("because they were older than AEP_HISTORY_AGE"));
    wait_until("the events leave memory", || relay.healthz_counter("sessions") == 0);
    for _restart in 0..2 {
        assert_eq!(relay.get("/history?session=s&limit=0").json()["last"], json!({"epoch": 0, "seq": 2}));
        for (session, gaps) in [("s", &["evicted"][..]), ("earlier", &[]), ("unknown", &[])] {
            let filter = json!({"session": session}).to_string();
            assert_eq!(
                CursorStream::resume(&relay, &filter, &cursor).read_replay(),
                expected_replay(gaps, &[]),
                "{session}"
            );
        }
        let resume =
            |seq: u64| Sse::replay(&relay, &[("from", &json!([{"session": "s", "epoch": 0, "seq": seq}]).to_string())]);
        assert_eq!((resume(1), resume(2)), (vec![Message::Comment("replay-exhausted s 0:3".to_owned())], vec![]));
        relay.kill();
        relay = start_history_relay(&directory, 3, &[]);
    }
}

#[test]
fn indexed_filters_select_the_same_events_as_memory_does() {
    let events = (0..360_usize).map(|number| {
        event(&format!("s{}", number % 7), number as u64)
            .kind(["run.started", "run.failed", "tool.requested"][number % 3])
            .agent(["one", "two"][number / 200])
            .severity(["debug", "info", "notice", "warning", "critical"][number % 5])
            .capture(["none", "metadata", "redacted", "full"][number % 4])
            .build()
    });
    let events: Vec<String> = events.collect();
    let relays = [&TINY_MEMORY[..], &[("AEP_HISTORY", "off")]]
        .map(|settings| start_history_relay(&scratch_path("history"), 1, settings));
    relays.iter().for_each(|relay| relay.publish(&events));
    for filter in [
        json!({"type": "run.*", "agent": "two"}),
        json!({"severity": ["debug", "critical"], "session": ["s1", "s5"]}),
        json!({"capture": ["redacted"], "type": "run.failed"}),
    ] {
        let filter = [("filter", &*filter.to_string())];
        let [disk, memory] = relays
            .each_ref()
            .map(|relay| (replay_events(relay, &filter), fetch_all_pages(relay, &filter)[0]["sessions"].take()));
        assert!(disk == memory && !disk.0.is_empty(), "{filter:?}");
    }
}

#[test]
fn the_age_limit_removes_events_without_further_publishing() {
    let relay = start_history_relay(&scratch_path("history"), 2, &[("AEP_HISTORY_AGE", "1")]);
    relay.publish(&events_for_six_sessions(0..2));
    assert_eq!(relay.metric_sum("history_events", ""), 12);
    wait_until("the events are removed", || relay.get("/history").json()["sessions"] == json!([]));
}

#[test]
fn a_lowered_age_limit_applies_to_old_and_new_events() {
    let directory = scratch_path("history");
    let mut relay = start_history_relay(&directory, 2, &[]);
    relay.publish(&events_for_six_sessions(0..2));
    relay.kill();
    let relay = start_history_relay(&directory, 2, &[("AEP_HISTORY_AGE", "1")]);
    relay.publish(&events_for_six_sessions(2..4));
    wait_until("the events are removed", || relay.get("/history").json()["sessions"] == json!([]));
}

#[test]
fn metrics_report_the_size_and_the_span_of_the_history() {
    let directory = scratch_path("history");
    let relay = start_history_relay(&directory, 2, &[("AEP_HISTORY_AGE", "64")]);
    assert_eq!(relay.metric_sum("history_span_seconds", ""), 0);
    relay.publish(&[large_event("s", 0)]);
    wait_until("the span grows", || (1..64).contains(&relay.metric_sum("history_span_seconds", "")));
    let size = || directory.join("history.db").metadata().unwrap().len();
    wait_until("the size is the file's", || relay.metric_sum("history_bytes", "") == size());
}

/// A limit on the size of files makes writes fail as on a full disk, and needs no privileges.
#[test]
#[ignore = "needs other programs"]
fn a_full_disk_refuses_publishers_keeps_what_is_stored_and_recovers() {
    let prlimit = require::program_path("prlimit");
    let directory = scratch_path("history");
    let mut relay =
        start_history_relay_with(&directory, 2, &[], |options| _ = options.run_shell_before_start("trap '' XFSZ"));
    let limit = |size: &str| {
        program::expect_success(
            Command::new(&prlimit).arg(format!("--pid={}", relay.pid())).arg(format!("--fsize={size}:")),
        )
    };
    let mut stream = CursorStream::open_at_now(&relay, "{}");
    limit("600000");
    let mut accepted = Vec::new();
    let refused = loop {
        let event = large_event("s", accepted.len() as u64);
        let response = relay.post_event(&event);
        if response.status != 202 {
            response.expect_error(503, "busy");
            assert_eq!(response.header("retry-after"), Some("1"));
            break event;
        }
        accepted.push(event);
        assert!(accepted.len() < 500, "the limit has no effect");
    };
    limit("1");
    relay.post_ndjson(events_for_six_sessions(0..3).join("\n")).expect_error(503, "busy");
    let mut socket = Ws::connect_with_role(&relay, "emitter", "coder");
    socket.send_text(large_event("w", 0));
    socket.send_text(r#"{"type":"ping"}"#);
    assert_eq!(socket.read_json()["type"], "closing", "an event that is not stored must get no pong");
    assert!(!accepted.is_empty() && replay_events(&relay, &[]) == accepted);
    assert_eq!(relay.metric_sum("history_events_refused", ""), 20);
    assert!(relay.metric_sum("history_write_errors", "") > 0);
    limit("unlimited");
    wait_until("the relay accepts events again", || relay.post_event(&refused).status == 202);
    accepted.push(refused);
    assert!(
        stream.read_events(accepted.len()) == sorted_events(accepted.clone()),
        "consumers must get only stored events"
    );
    relay.kill();
    assert!(replay_events(&start_history_relay(&directory, 2, &[]), &[]) == accepted);
}

#[test]
fn a_drain_confirms_an_accepted_post_and_leaves_all_events_in_the_main_database_file() {
    let directory = scratch_path("history");
    let moved = scratch_directory("moved");
    let mut relay = start_history_relay(&directory, 2, &[]);
    let sent = events_for_six_sessions(0..100);
    let mut publisher = Http::connect(&relay);
    let mut stream = CursorStream::open_at_now(&relay, "{}");
    let fields = [("Content-Type", "application/x-ndjson"), ("Authorization", &format!("Bearer {TOKEN}"))];
    publisher.send(request_bytes("POST", "/events", &fields, sent.join("\n").as_bytes()));
    stream.read_events(1);
    relay.signal("TERM");
    assert_eq!(publisher.read_response().status, 202);
    drop((publisher, stream));
    assert!(relay.wait_for_exit().success());
    fs::copy(directory.join("history.db"), moved.join("history.db")).unwrap();
    assert_eq!(sorted_events(replay_events(&start_history_relay(&moved, 2, &[]), &[])), sorted_events(sent));
}

#[test]
fn a_backup_has_the_history_and_every_cursor_gets_a_gap_after_a_restore() {
    let directory = scratch_path("history");
    let copy = scratch_path("backup");
    let relay = start_history_relay(&directory, 2, &[]);
    let early = current_cursor(&relay);
    let saved = events_for_six_sessions(0..3);
    relay.publish(&saved);
    program::expect_success(&mut data_directory_command(&["backup", copy.to_str().unwrap()], &directory));
    relay.publish(&events_for_six_sessions(3..4));
    let late = current_cursor(&relay);
    let restored = start_history_relay(&copy, 3, &[]);
    let later = events_for_six_sessions(4..8);
    restored.publish(&later);
    assert_eq!(CursorStream::resume(&restored, "{}", &late).read_replay(), expected_replay(&["evicted"], &later));
    assert_eq!(
        CursorStream::resume(&restored, "{}", &early).read_replay(),
        expected_replay(&["evicted"], &[saved, later].concat())
    );
    assert_eq!(
        CursorStream::resume(&restored, "{}", &current_cursor(&restored)).read_replay(),
        expected_replay(&[], &[])
    );
}

/// A start on a full disk needs `history.db-shm`, because it has no room to create that file.
#[test]
fn a_backup_neither_removes_nor_adds_files_in_its_source() {
    let directory = scratch_path("history");
    let copy = scratch_path("backup");
    assert!(start_history_relay(&directory, 2, &[]).terminate().success());
    assert!(directory.join("history.db-shm").exists());
    for (source, target) in [(&directory, &copy), (&copy, &scratch_path("backup"))] {
        let names = || sorted_events(list_files(source).iter().map(|file| file.display().to_string()).collect());
        let before = names();
        program::expect_success(&mut data_directory_command(&["backup", target.to_str().unwrap()], source));
        assert_eq!(names(), before);
    }
}

#[test]
fn a_snapshot_is_imported_once_and_its_cursors_continue() {
    let directory = scratch_path("history");
    let snapshots = scratch_directory("snapshot");
    let path = snapshots.join("relay.snapshot");
    let snapshot = ("AEP_SNAPSHOT", path.to_str().unwrap());
    let mut relay = start_history_relay(&directory, 3, &[snapshot, ("AEP_HISTORY", "off")]);
    let seen = events_for_six_sessions(0..4);
    let mut missed = events_for_six_sessions(4..8);
    relay.publish(&seen);
    let cursor = current_cursor(&relay);
    relay.publish(&missed);
    assert!(relay.terminate().success());
    for cores in [2, 4] {
        let mut relay = start_history_relay(&directory, cores, &[snapshot, TINY_MEMORY[0], TINY_MEMORY[1]]);
        missed.push(event("new", cores as u64).build());
        relay.publish(&missed[missed.len() - 1..]);
        assert_eq!(sorted_events(replay_events(&relay, &[])), sorted_events([seen.clone(), missed.clone()].concat()));
        let mut stream = CursorStream::resume(&relay, "{}", &cursor);
        assert_eq!(stream.read_replay(), expected_replay(&[], &missed));
        assert!(relay.terminate().success());
        assert!(!erasure::any_file_contains(&snapshots, "run.started"), "a snapshot still has events");
        assert!(
            std::iter::from_fn(|| stream.next_message()).all(|message| !matches!(message, CursorMessage::Event(_)))
        );
    }
}

#[test]
fn a_cursor_gets_a_gap_if_a_snapshot_shows_that_events_were_evicted_while_history_was_off() {
    let directory = scratch_path("history");
    let path = scratch_directory("snapshot").join("relay.snapshot");
    let snapshot = ("AEP_SNAPSHOT", path.to_str().unwrap());
    let events = numbered_events("s", 0..6);
    let mut relay = start_history_relay(&directory, 2, &[snapshot]);
    relay.publish(&events[..1]);
    let cursor = current_cursor(&relay);
    assert!(relay.terminate().success());
    let mut relay = start_history_relay(&directory, 2, &[snapshot, ("AEP_HISTORY", "off"), ("AEP_BUFFER", "2")]);
    relay.publish(&events[1..]);
    assert!(relay.terminate().success());
    let mut relay = start_history_relay(&directory, 2, &[snapshot]);
    assert_eq!(CursorStream::resume(&relay, "{}", &cursor).read_replay(), expected_replay(&["evicted"], &events[4..]));
    let cursor = current_cursor(&relay);
    assert!(relay.terminate().success());
    assert_eq!(
        CursorStream::resume(&start_history_relay(&directory, 2, &[snapshot]), "{}", &cursor).read_replay(),
        expected_replay(&[], &[])
    );
}

#[test]
fn healthz_counts_the_stored_sessions_through_a_restart_an_erasure_and_expiry() {
    let directory = scratch_path("history");
    let mut relay = start_history_relay(&directory, 2, &TINY_MEMORY);
    relay.publish(&events_for_six_sessions(0..2));
    assert_eq!(relay.fetch_healthz()["sessions"], 6);
    relay.kill();
    let relay = start_history_relay(&directory, 3, &[]);
    assert_eq!(relay.fetch_healthz()["sessions"], 6);
    relay.publish(&[event("s0", 2).build(), event("new", 0).build()]);
    assert_eq!(relay.fetch_healthz()["sessions"], 7);
    assert_eq!(relay.request("DELETE", "/history?session=s1", &[], b"").status, 200);
    assert_eq!(relay.fetch_healthz()["sessions"], 6);
    drop(relay);
    let mut relay = start_history_relay(&directory, 2, &[("AEP_HISTORY_AGE", "1s")]);
    wait_until("the sessions have expired", || relay.fetch_healthz()["sessions"] == 0);
    assert!(relay.terminate().success());
    assert_eq!(start_history_relay(&directory, 2, &[]).fetch_healthz()["sessions"], 0);
}

/// Takes a cursor, calls `while_off` with a function that starts the relay without its history, and resumes the cursor.
/// Returns the numbers of gaps and of events.
fn resume_after_history_was_off(has_snapshot: bool, while_off: impl FnOnce(&dyn Fn() -> Relay)) -> (usize, usize) {
    let directory = scratch_directory("history");
    let path = directory.join("relay.snapshot");
    let start = |history| {
        let settings = [("AEP_HISTORY", history), ("AEP_SNAPSHOT", path.to_str().unwrap())];
        start_history_relay(&directory, 2, &settings[..=usize::from(has_snapshot)])
    };
    let mut relay = start("on");
    relay.publish(&numbered_events("s", 0..1));
    let cursor = current_cursor(&relay);
    assert!(relay.terminate().success());
    while_off(&|| start("off"));
    let later = current_cursor(&start("on"));
    let relay = start("on");
    assert_eq!(CursorStream::resume(&relay, "{}", &later).read_replay(), expected_replay(&[], &[]));
    let replay = CursorStream::resume(&relay, r#"{"session":"s"}"#, &cursor).read_replay();
    (replay.gaps.len(), replay.events.len())
}

#[test]
fn a_cursor_gets_a_gap_only_if_events_were_lost_while_the_history_was_off() {
    let publish = |relay: Relay, seq| {
        relay.publish(&[event("s", seq).build()]);
        relay
    };
    let stop = |mut relay: Relay| assert!(relay.terminate().success());
    assert_eq!(resume_after_history_was_off(false, |start| stop(start())), (0, 0));
    for has_snapshot in [false, true] {
        let stopped = resume_after_history_was_off(has_snapshot, |start| {
            stop(publish(start(), 1));
            stop(start());
        });
        assert_eq!(stopped, if has_snapshot { (0, 1) } else { (1, 0) });
        let killed = resume_after_history_was_off(has_snapshot, |start| {
            publish(start(), 1).kill();
            stop(publish(start(), 2));
        });
        assert_eq!(killed, (1, usize::from(has_snapshot)));
    }
}

#[test]
fn another_relay_in_the_directory_of_a_running_history_causes_no_gap() {
    let directory = scratch_path("history");
    let mut relay = start_history_relay(&directory, 2, &[]);
    let cursor = current_cursor(&relay);
    start_history_relay(&directory, 2, &[("AEP_HISTORY", "off")]).publish(&numbered_events("s", 0..1));
    assert!(relay.terminate().success());
    assert_eq!(
        CursorStream::resume(&start_history_relay(&directory, 2, &[]), "{}", &cursor).read_replay(),
        expected_replay(&[], &[])
    );
}
