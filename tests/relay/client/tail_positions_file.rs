//! `tail --positions`: consecutive runs together print every event once.

use super::*;

/// Runs `tail` and asserts that it replays exactly `expected`. A final live event shows that nothing else follows.
#[track_caller]
fn assert_tail_replays_exactly(relay: &Relay, path: &Path, flags: &[&str], expected: &[String]) {
    let count = format!("-n={}", expected.len() + 1);
    let arguments = [&["tail", &count, "--positions", path.to_str().unwrap()], flags].concat();
    let mut tail = RunningCommand::start(client_command(relay.address(), None, &arguments));
    tail.wait_for_lines(expected.len());
    let last = expect_stdout(&run_client_command(relay, &["pub", "--type=agent.heartbeat"]), 0);
    assert_eq!(tail.wait_for_exit_code(), Some(0));
    tail.wait_for_lines(expected.len() + 1);
    let mut lines = tail.stdout_lines();
    let mut expected = [expected, &[last.trim_end().to_owned()]].concat();
    lines.sort();
    expected.sort();
    assert_eq!(lines, expected);
}

#[test]
fn a_session_that_began_between_runs_is_printed_and_older_history_is_not() {
    for (has_history, flags) in [(true, &[][..]), (true, &["--ws"]), (false, &[])] {
        let relay = Relay::start_default();
        if has_history {
            relay.publish(&[numbered_events("idle", 0..2), numbered_events("old", 0..2)].concat());
        }
        let path = crate::support::scratch_path("between");
        let mut first = RunningCommand::start_with_new_positions_file(&relay, &path);
        first.interrupt();
        assert_eq!((first.wait_for_exit_code(), first.stdout_lines()), (Some(130), vec![]));
        let missed = [numbered_events("new", 0..3), numbered_events("old", 2..4)].concat();
        relay.publish(&missed);
        assert_tail_replays_exactly(&relay, &path, flags, &missed);
        fs::remove_file(path).unwrap();
    }
}

#[test]
fn sessions_beyond_the_from_parameter_limit_are_resumed_without_repeats() {
    let relay = Relay::start(|options| {
        options.env("AEP_MAX_FROM", 2);
    });
    let path = crate::support::scratch_path("overflow");
    // An empty file, as `mktemp` creates it.
    fs::write(&path, "").unwrap();
    for seq in 0..3 {
        let events = ["a", "b", "c", "d", "e", &"long".repeat(100)].map(|session| event(session, seq).build());
        relay.publish(&events);
        assert_tail_replays_exactly(&relay, &path, if seq == 0 { &["--from=all"] } else { &[] }, &events);
    }
    fs::remove_file(path).unwrap();
}

#[test]
fn the_file_is_read_in_any_encoding_and_other_files_are_not_overwritten() {
    let relay = Relay::start_default();
    let events = numbered_events("büro", 0..3);
    relay.publish(&events);
    let path = crate::support::scratch_path("encodings");
    let arguments = ["tail", "-n=1", "--positions", path.to_str().unwrap()];
    for encode in ENCODINGS {
        fs::write(&path, encode("[{\"session\":\"büro\",\"epoch\":0,\"seq\":1}]\n")).unwrap();
        assert_eq!(expect_stdout(&run_client_command(&relay, &arguments), 0).trim_end(), events[2]);
        assert_eq!(fs::read_to_string(&path).unwrap(), "[{\"session\":\"büro\",\"epoch\":0,\"seq\":2}]\n");
    }
    fs::write(&path, &events[0]).unwrap();
    assert_eq!(expect_stdout(&run_client_command(&relay, &arguments), 1), "");
    assert_eq!(fs::read_to_string(&path).unwrap(), events[0]);
    fs::remove_file(path).unwrap();
}

#[test]
fn events_with_unusual_ids_sessions_and_positions_are_printed_once() {
    let relay = Relay::start_default();
    let path = crate::support::scratch_path("unusual");
    let sessions = [r#""""#, r#""\ud800""#, r#""\ud801""#, r#""a\n\ndata: b""#, r#"" a:1:2\u0000""#, r#""\ufffd""#];
    let epochs = ["null", r#""2""#, "-1", "1.5", "{}", "1e3", "true", r#""x""#, r#""inf""#, r#"" 3""#, "1e30"];
    for (round, flag) in ["--from=all", "--ws", "--json"].into_iter().enumerate() {
        let seq = round as u64;
        let mut events = sessions.map(|session| event("s", seq).json_field("session", session).build()).to_vec();
        events.extend(epochs.map(|epoch| event(epoch, seq).json_field("epoch", epoch).build()));
        events.extend([
            event("float", 0).json_field("seq", &format!("{seq}.0")).build(),
            event("id-a", seq).json_field("id", &format!(r#""\ud80{seq}""#)).build(),
            event("id-b", seq).json_field("id", &format!(r#""\ud81{seq}""#)).build(),
            event("escaped", seq).build().replace(r#""seq""#, r#""\u0073eq""#),
        ]);
        relay.publish(&events);
        assert_tail_replays_exactly(&relay, &path, &[flag], &events);
    }
    let next: Value = serde_json::from_str(&expect_stdout(
        &run_client_command(&relay, &["pub", "--type=run.started", "--session=1e3"]),
        0,
    ))
    .unwrap();
    assert_eq!((&next["epoch"], &next["seq"]), (&1000.into(), &3.into()));
    fs::remove_file(path).unwrap();
}

#[test]
fn a_first_run_that_waits_for_the_relay_misses_nothing() {
    let path = crate::support::scratch_path("waiting");
    check_tail_through_restarts(1, &["tail", "--positions", path.to_str().unwrap()]);
    fs::remove_file(path).unwrap();
}
