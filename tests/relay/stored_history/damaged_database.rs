//! A `history.db` that is damaged, truncated or emptied: no event is lost without a notice.
//!
//! - A damaged event causes a gap notice even with `from=all`. `tail --last` and the watch page report a page's
//!   `damaged`. A list of sessions may count the event without setting `damaged`.
//! - If SQLite cannot read a page, the reads that need it fail. A file that lacks whole pages stops the startup.
//! - An empty `history.db` causes a warning. If `history.db-wal` is not empty, the relay exits with status 1 instead,
//!   and `backup` fails.
//! - If an index entry is changed, the relay reads the events instead, or reports them as damaged.
//! - If an index row is missing or its key is changed, lists, filtered reads, reads of one session and replays from the
//!   start can miss events without a notice.

use super::*;

const MARK: &str = "soon-to-be-damaged";

/// Reads a cursor replay in order. A gap notice appears as `gap`.
fn read_replay_with_gaps(mut stream: CursorStream) -> Vec<String> {
    let messages = std::iter::from_fn(|| stream.next_message()).take_while(|message| *message != CursorMessage::Live);
    let text = |message| match message {
        CursorMessage::Event(text) | CursorMessage::Notice(text, _) => Some(text),
        CursorMessage::Live | CursorMessage::Cursor => None,
    };
    messages.filter_map(text).collect()
}

#[test]
fn every_kind_of_read_reports_a_damaged_event_and_continues_after_it() {
    // The first change leaves valid JSON, and the second does not.
    for byte in [b'm', 0] {
        let directory = scratch_path("history");
        let mut relay = start_history_relay(&directory, 2, &[]);
        let cursor = current_cursor(&relay);
        let mut events = numbered_events("s", 0..5);
        events[2] = event("s", 2).data(&format!(r#"{{"text":"{MARK}"}}"#)).build();
        relay.publish(&events);
        assert!(relay.terminate().success());
        damage_file(&directory.join("history.db"), MARK, byte);
        let relay = start_history_relay(&directory, 2, &[]);
        events[2] = "gap".to_owned();
        for filter in ["{}", r#"{"session":"s"}"#, r#"{"type":"run.*"}"#] {
            assert_eq!(read_replay_with_gaps(CursorStream::resume(&relay, filter, &cursor)), events, "{filter}");
        }
        assert_eq!(read_replay_with_gaps(CursorStream::open(&relay, &[("cursor", "start")], &[])), events);
        assert_eq!(read_replay_with_gaps(CursorStream::resume(&relay, r#"{"session":"other"}"#, &cursor)), [""; 0]);
        for (from, skipped) in [("all", 0), (r#"[{"session":"s","epoch":0,"seq":0}]"#, 1)] {
            let mut messages = Sse::replay(&relay, &[("from", from)]);
            assert_eq!(messages.remove(2 - skipped), Message::Comment("replay-exhausted s 0:3".to_owned()));
            let received: Vec<&str> = messages.iter().map(Message::data).collect();
            assert_eq!(received, [&events[skipped..2], &events[3..]].concat());
        }
        let page = relay.get("/history?session=s").json();
        assert_eq!(
            (json!(member_of_each_list_item(&page, "events", "seq")), &page["damaged"]),
            (json!([0, 1, 3, 4]), &json!(true))
        );
        assert_eq!(relay.get("/history?session=s&limit=2").json().get("damaged"), None);
        assert_eq!(relay.get(&path_with_query("/history", &[("filter", r#"{"epoch":0}"#)])).json()["damaged"], true);
        // A list that the indexes can answer reads only the first and the latest event of each session.
        let list = relay.get("/history?until=2100-01-01T00:00:00Z").json();
        assert_eq!((&list["sessions"][0]["events"], list.get("damaged")), (&json!(5), None), "{list}");
        // The page of two events counts too, because it reads one more to learn whether it is the last page.
        assert_eq!(relay.metric_sum("history_read_errors", ""), 9);
        wait_until("the damage is logged", || relay.stderr().contains("history.db has damaged events"));
    }
}

#[cfg(feature = "client")]
#[test]
fn tail_last_reports_a_gap_only_if_it_meets_a_damaged_event() {
    let directory = scratch_path("history");
    let mut relay = start_history_relay(&directory, 2, &[]);
    let mut events = [numbered_events("s", 0..3), numbered_events("intact", 0..2)].concat();
    events[1] = event("s", 1).string_field("subject", MARK).build();
    relay.publish(&events);
    assert!(relay.terminate().success());
    damage_file(&directory.join("history.db"), MARK, b'm');
    let relay = start_history_relay(&directory, 2, &[]);
    let port = relay.address().port().to_string();
    for (session, printed, has_gap) in [("s", [0, 2], true), ("intact", [3, 4], false)] {
        let arguments = ["tail", "--last", "9", "--no-follow", "--session", session, "--port", &port];
        let output = data_directory_command(&arguments, &directory).env("AEP_TOKEN", TOKEN).output().unwrap();
        let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        assert_eq!(stdout.lines().collect::<Vec<_>>(), printed.map(|index| &events[index]), "{stderr}");
        assert_eq!(stderr.contains("gap: the relay left out events that are damaged"), has_gap, "{stderr}");
    }
}

#[test]
fn an_emptied_database_gets_a_warning_or_is_refused() {
    let directory = scratch_path("history");
    let file = directory.join("history.db");
    let log = directory.join("history.db-wal");
    let mut relay = start_history_relay(&directory, 2, &[]);
    relay.publish(&events_for_six_sessions(0..2));
    let cursor = current_cursor(&relay);
    assert!(relay.terminate().success() && !relay.stderr().contains("is empty"));
    fs::write(&file, "").unwrap();
    let mut relay = start_history_relay(&directory, 2, &[]);
    wait_until("the warning is logged", || relay.stderr().contains("history.db is empty"));
    wait_until("the relay has emptied its log, as after every start", || fs::metadata(&log).unwrap().len() == 0);
    assert_eq!(CursorStream::resume(&relay, "{}", &cursor).read_replay(), expected_replay(&["unknown-cursor"], &[]));
    relay.publish(&events_for_six_sessions(0..2));
    relay.kill();
    // SQLite would delete the log, which holds the newest events.
    let logged = fs::read(&log).unwrap();
    assert!(!logged.is_empty());
    fs::write(&file, "").unwrap();
    let output = data_directory_command(&["--history", "--port", "0"], &directory).output().unwrap();
    assert!(String::from_utf8(output.stderr).unwrap().contains("is damaged") && output.status.code() == Some(1));
    let backup =
        data_directory_command(&["backup", scratch_path("backup").to_str().unwrap()], &directory).output().unwrap();
    assert!(String::from_utf8(backup.stderr).unwrap().contains("is damaged") && !backup.status.success());
    assert!(fs::read(&log).unwrap() == logged);
}

/// A disk snapshot or a power failure takes the files back to an earlier state, although consumers have seen later
/// events.
#[test]
fn every_earlier_cursor_and_position_gets_a_notice_from_a_copy_of_a_running_relays_files() {
    let directory = scratch_path("history");
    let mut relay = start_history_relay(&directory, 2, &[]);
    relay.publish(&numbered_events("s", 0..2));
    let mut cursors = vec![current_cursor(&relay)];
    relay.signal("STOP");
    let earlier = scratch_directory("earlier");
    for name in ["history.db", "history.db-wal"] {
        fs::copy(directory.join(name), earlier.join(name)).unwrap();
    }
    relay.signal("CONT");
    for seq in 2..4 {
        relay.publish(&[event("s", seq).build()]);
        cursors.push(current_cursor(&relay));
    }
    relay.kill();

    let resume = |relay: &Relay, seq: u64| {
        let messages = Sse::replay(relay, &[("from", &format!(r#"[{{"session":"s","seq":{seq}}}]"#))]);
        messages.iter().any(|message| matches!(message, Message::Comment(_)))
    };
    let original = start_history_relay(&directory, 2, &[]);
    assert_eq!(read_replay_with_gaps(CursorStream::resume(&original, "{}", &cursors[0])).len(), 2);
    assert!(!resume(&original, 1), "a kill alone must cause no notice");
    assert_eq!(original.get("/questions").json().get("incomplete"), None);

    let mut relay = start_history_relay(&earlier, 3, &[]);
    assert!(resume(&relay, 1));
    let after_start = current_cursor(&relay);
    let later = numbered_events("s", 4..9);
    relay.publish(&later);
    for _ in 0..2 {
        for cursor in &cursors {
            let received = read_replay_with_gaps(CursorStream::resume(&relay, "{}", cursor));
            assert!(received[0] == "gap" && received.ends_with(&later), "{received:?}");
        }
        assert_eq!(read_replay_with_gaps(CursorStream::resume(&relay, "{}", &after_start)), later);
        assert_eq!([1, 2, 3, 4, 8].map(|seq| resume(&relay, seq)), [true, true, false, false, false]);
        assert_eq!(relay.get("/questions").json()["incomplete"], true);

        relay.kill();
        relay = start_history_relay(&earlier, 2, &[]);
    }
}

#[test]
fn a_lost_end_has_a_date_and_spares_only_the_exports_of_sessions_that_began_after_it() {
    let directory = scratch_path("history");
    let mut relay = start_history_relay(&directory, 2, &[]);
    relay.publish(&[event("earlier", 0).build(), event("reused", 3).build()]);
    relay.kill();
    let copy = scratch_directory("copy");
    for name in ["history.db", "history.db-wal"] {
        fs::copy(directory.join(name), copy.join(name)).unwrap();
    }

    let mut relay = start_history_relay(&copy, 2, &[]);
    let lost_at = relay.get("/questions").json()["lost_at"].as_str().unwrap().to_owned();
    for events in [
        numbered_events("later", 0..3),
        numbered_events("earlier", 1..2),
        numbered_events("reused", 0..1),
        numbered_events("from-one", 1..3),
        numbered_events("disordered", [1, 0].into_iter()),
        vec![event("next-epoch", 0).epoch(1).build()],
    ] {
        relay.publish(&events);
    }
    let notices = |relay: &Relay, arguments: &str| {
        let mut command = Command::new(Relay::binary_path());
        command.env_clear().env("AEP_TOKEN", TOKEN).env("AEP_URL", format!("http://{}", relay.address()));
        let output = command.args(arguments.split_whitespace()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    let cause = format!("the relay may have lost events in an unclean stop or a restore before {lost_at}");

    for _ in 0..2 {
        for (flags, is_spared) in [
            ("--session=later", true),
            ("--session=later --type=run.failed", true),
            ("--session=later --session=earlier", false),
            ("--session=earlier", false),
            ("--session=reused", false),
            ("--session=from-one", false),
            ("--session=disordered", false),
            ("--session=next-epoch", false),
            ("--session=lost-whole", false),
            ("--prefix=later", false),
            ("", false),
        ] {
            let gap = format!("aep-relay: gap: {cause}, so the output may be incomplete\n");
            assert_eq!(
                notices(&relay, &format!("tail --no-follow {flags}")),
                if is_spared { "" } else { &gap },
                "{flags}"
            );
        }
        assert!(notices(&relay, "questions").contains(&cause));
        for path in ["/questions", "/questions?digest=all"] {
            let page = relay.get(path).json();
            assert_eq!((&page["incomplete"], &page["lost_at"]), (&json!(true), &json!(lost_at)));
        }

        relay.kill();
        relay = start_history_relay(&copy, 3, &[]);
    }

    // Other losses are still reported, and not under that date.
    assert_eq!(relay.request("DELETE", "/history?session=from-one", &[], b"").status, 200);
    assert!(notices(&relay, "tail --no-follow --session=later").contains("older events may be gone"));
    relay.publish(&Vec::from_iter((0..201).map(|seq| event("asking", seq).kind("attention.requested").build())));
    let page = relay.get("/questions").json();
    assert_eq!((&page["incomplete"], page.get("lost_at")), (&json!(true), None));
}
