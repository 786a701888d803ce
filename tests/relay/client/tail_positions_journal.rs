//! `tail --positions` with many old sessions: the cost of a save, and the files that an exit or a kill leaves.

use std::os::unix::fs::symlink;
use std::path::PathBuf;

use super::*;

const MERGE_INTERVAL: &str = "TEST_AEP_POSITIONS_MERGE_MS";

/// A relay, and a positions file of sessions that the relay has forgotten.
struct AgedPositions {
    relay: Relay,
    path: PathBuf,
    journal: PathBuf,
}

impl AgedPositions {
    fn new(sessions: usize) -> Self {
        let path = scratch_directory("aged").join("tail.json");
        let old = (0..sessions).map(|number| format!(r#"{{"session":"old-{number}","epoch":0,"seq":1}}"#));
        fs::write(&path, format!("[{}]\n", old.collect::<Vec<_>>().join(","))).unwrap();

        let aged = Self { relay: Relay::start_default(), journal: path.with_added_extension("aep-journal"), path };
        // This run saves a cursor.
        assert_eq!(aged.export(&[]), [""; 0]);
        aged
    }

    fn tail_command(&self, flags: &[&str]) -> Command {
        let mut command = client_command(self.relay.address(), None, &["tail", "--positions"]);
        command.arg(&self.path).args(flags);
        // Most tests inspect the journal, which a merge would delete.
        command.env(MERGE_INTERVAL, "3600000");
        command
    }

    fn export(&self, flags: &[&str]) -> Vec<String> {
        let output = self.tail_command(flags).arg("--no-follow").output().unwrap();
        expect_stdout(&output, 0).lines().map(str::to_owned).collect()
    }

    /// Starts `tail`, and makes it print `events`.
    fn follow(&self, flags: &[&str], events: &[String]) -> RunningCommand {
        let tail = RunningCommand::start(self.tail_command(flags));
        self.publish_one_by_one(&tail, events);
        tail
    }

    fn publish_one_by_one(&self, tail: &RunningCommand, events: &[String]) {
        for (event, lines) in events.iter().zip(tail.stdout_lines().len() + 1..) {
            self.relay.publish(&[event]);
            tail.wait_for_lines(lines);
        }
    }

    /// Kills a `tail` whose journal ends with the third event of the session `s`. Returns those events.
    fn kill_after_three_events(&self, flags: &[&str]) -> Vec<String> {
        let events = numbered_events("s", 0..3);
        let _killed_on_drop = self.follow(flags, &events);
        let is_saved = || {
            let stamp = serde_json::to_string(&self.modified()).unwrap();
            let journal = fs::read_to_string(&self.journal).unwrap_or_default();
            journal.split_once(r#""seq":2"#).is_some_and(|(_, rest)| rest.contains(&stamp))
        };
        wait_until("the last event is in the journal", is_saved);
        events
    }

    fn modified(&self) -> std::time::SystemTime {
        fs::metadata(&self.path).unwrap().modified().unwrap()
    }

    fn read_file(&self) -> String {
        fs::read_to_string(&self.path).unwrap()
    }
}

#[cfg(target_os = "linux")]
#[test]
fn the_bytes_written_per_event_do_not_grow_with_old_sessions() {
    for sessions in [150, 9000] {
        let aged = AgedPositions::new(sessions);
        let events = numbered_events("s", 0..102);
        let tail = aged.follow(&[], &events[..2]);
        let bytes_written = || -> usize {
            let counters = fs::read_to_string(format!("/proc/{}/io", tail.child.id())).unwrap();
            counters.lines().find_map(|line| line.strip_prefix("wchar: ")).unwrap().parse().unwrap()
        };

        let before = bytes_written();
        aged.publish_one_by_one(&tail, &events[2..]);
        let per_event = (bytes_written() - before) / 100;
        assert!((1..1500).contains(&per_event), "{per_event} bytes with {sessions} sessions");

        let journal = fs::read(&aged.journal).unwrap_or_default();
        assert!(journal.len() < aged.read_file().len() + 100, "the journal has {} bytes", journal.len());
    }
}

#[test]
fn every_clean_exit_leaves_all_positions_in_the_file_and_no_journal() {
    for (ending, status) in
        [("INT", Some(130)), ("TERM", Some(143)), ("HUP", None), ("count", Some(0)), ("closed output", Some(0))]
    {
        let aged = AgedPositions::new(200);
        let expected = aged.read_file().replace(']', r#",{"session":"s","epoch":0,"seq":2}]"#);
        let count = if ending == "count" { "-n=3" } else { "-n=4" };
        let mut tail = aged.tail_command(&[count]).stdout(Stdio::piped()).spawn().unwrap();
        let mut output = BufReader::new(tail.stdout.take().unwrap()).lines();
        for event in numbered_events("s", 0..3) {
            aged.relay.publish(&[&event]);
            assert_eq!(output.next().unwrap().unwrap(), event);
        }

        match ending {
            "count" => {}
            "closed output" => drop(output),
            signal => program::send_signal(tail.id(), signal),
        }

        assert_eq!(tail.wait().unwrap().code(), status);
        assert_eq!(aged.read_file(), expected, "{ending}");
        assert!(!aged.journal.exists(), "{ending}");
    }
}

#[test]
fn a_cursor_from_the_journal_is_used_by_the_next_run() {
    let aged = AgedPositions::new(200);
    // A resume from positions would repeat the event without `seq`.
    let sent = [event("s", 0).build(), event_without_seq("attention.routed", "s").build()];
    aged.relay.publish(&sent);

    assert_eq!(aged.export(&[]), sent);
    assert_eq!(aged.export(&[]), [""; 0]);
}

#[test]
fn a_run_after_a_kill_prints_exactly_the_missed_events() {
    let aged = AgedPositions::new(200);
    aged.kill_after_three_events(&[]);
    let mut missed = [numbered_events("s", 3..5), numbered_events("new", 0..2)].concat();
    aged.relay.publish(&missed);

    let mut printed = aged.export(&[]);
    printed.sort();
    missed.sort();
    assert_eq!(printed, missed);
}

#[test]
fn a_journal_that_is_cut_short_by_a_kill_repeats_the_event_of_the_lost_entry() {
    let aged = AgedPositions::new(200);
    let events = aged.kill_after_three_events(&[]);
    let journal = fs::read_to_string(&aged.journal).unwrap();
    let cut = &journal[..journal.find(r#""seq":2"#).unwrap()];
    fs::write(&aged.journal, cut).unwrap();

    // Until the entry is complete, the file has the time of the previous one.
    let mut previous: Value = serde_json::from_str(cut.lines().nth_back(1).unwrap()).unwrap();
    File::open(&aged.path).unwrap().set_modified(serde_json::from_value(previous["saved_at"].take()).unwrap()).unwrap();

    assert_eq!(aged.export(&[]), events[2..]);
}

#[test]
fn a_file_that_is_edited_or_emptied_after_a_kill_overrides_the_journal() {
    for (content, first) in [(r#"[{"session":"s","seq":0}]"#, 1), ("", 0)] {
        let aged = AgedPositions::new(200);
        let events = aged.kill_after_three_events(&[]);
        fs::write(&aged.path, content).unwrap();

        assert_eq!(aged.export(&[]), events[first..]);
    }
}

#[test]
fn another_filter_after_a_kill_keeps_the_positions_but_not_the_cursor() {
    let aged = AgedPositions::new(200);
    let filtered_out = numbered_events("other", 0..1);
    aged.relay.publish(&filtered_out);
    aged.kill_after_three_events(&["--session=s"]);

    assert_eq!(aged.export(&[]), filtered_out);
}

#[test]
fn a_file_that_is_deleted_during_a_run_is_written_again() {
    let aged = AgedPositions::new(200);
    let events = numbered_events("s", 0..3);
    let tail = aged.follow(&[], &events[..2]);

    fs::remove_file(&aged.path).unwrap();
    aged.publish_one_by_one(&tail, &events[2..]);
    wait_until("the file exists again", || aged.path.exists());
}

#[test]
fn the_file_drops_the_older_half_above_ten_thousand_sessions() {
    let aged = AgedPositions::new(9999);
    let events = ["old-0", "a", "b", "c"].map(|session| event(session, 2).build());
    assert_eq!(aged.follow(&["-n=4"], &events).wait_for_exit_code(), Some(0));

    let file = aged.read_file();
    assert_eq!(file.matches("session").count(), 5002);
    assert!(file.contains(r#""old-0""#) && !file.contains(r#""old-1""#));
}

#[test]
fn a_file_that_is_restored_after_a_kill_rewinds_but_new_permissions_change_nothing() {
    for (script, first) in [("cp $0.copy $0", 0), ("cp -p $0.copy $0", 0), ("chmod 600 $0", 3)] {
        let aged = AgedPositions::new(200);
        let run = |script| {
            program::expect_success(
                Command::new("sh").args(["-c", script]).arg("tail.json").current_dir(aged.path.parent().unwrap()),
            )
        };
        run("cp -p $0 $0.copy");
        let events = aged.kill_after_three_events(&[]);

        run(script);

        assert_eq!(aged.export(&[]), events[first..], "{script}");
    }
}

#[test]
fn restoring_a_backup_of_hard_links_skips_no_event() {
    let aged = AgedPositions::new(200);
    let events = numbered_events("s", 0..5);
    let mut tail = aged.follow(&["-n=5"], &events[..3]);
    // The journal comes first, because a save deletes it once the file has a second link.
    let files = [&aged.journal, &aged.path];
    for file in files {
        fs::hard_link(file, file.with_added_extension("link")).unwrap();
    }

    aged.publish_one_by_one(&tail, &events[3..]);
    assert_eq!(tail.wait_for_exit_code(), Some(0));
    for file in files {
        fs::rename(file.with_added_extension("link"), file).unwrap();
    }

    assert!(aged.export(&[]).ends_with(&events[3..]));
}

#[test]
fn a_copy_of_a_quiet_tails_files_repeats_nothing() {
    let mut aged = AgedPositions::new(200);
    let mut command = aged.tail_command(&[]);
    command.env(MERGE_INTERVAL, "200");
    let tail = RunningCommand::start(command);

    for last in [9, 19] {
        aged.publish_one_by_one(&tail, &numbered_events("s", last - 9..=last));
        wait_until("the file has the last event", || aged.read_file().contains(&format!(r#""seq":{last}"#)));
    }

    let copy = scratch_directory("copied").join("tail.json");
    fs::copy(&aged.path, &copy).unwrap();
    fs::copy(aged.path.with_added_extension("cursor"), copy.with_added_extension("cursor")).unwrap();
    aged.path = copy;
    let missed = numbered_events("s", 20..22);
    aged.relay.publish(&missed);

    assert_eq!(aged.export(&[]), missed);
}

#[test]
fn a_file_that_is_moved_behind_a_symbolic_link_keeps_the_link_and_its_cursor() {
    for sessions in [1, 200] {
        let mut aged = AgedPositions::new(sessions);
        // A resume without the cursor would repeat this event.
        aged.relay.publish(&[event_without_seq("attention.routed", "s").build()]);
        assert_eq!(aged.export(&[]).len(), 1);

        let target = scratch_directory("volume").join("moved.json");
        fs::rename(&aged.path, &target).unwrap();
        symlink(&target, &aged.path).unwrap();
        let events = numbered_events("s", 0..3);
        aged.relay.publish(&events);

        assert_eq!(aged.export(&[]), events);
        assert!(aged.path.is_symlink());

        aged.path = target;
        assert_eq!(aged.export(&[]), [""; 0]);
    }
}

#[test]
fn a_file_that_is_moved_behind_a_symbolic_link_after_a_kill_keeps_its_journal() {
    let aged = AgedPositions::new(200);
    aged.kill_after_three_events(&[]);

    fs::rename(&aged.path, aged.path.with_file_name("moved.json")).unwrap();
    symlink("moved.json", &aged.path).unwrap();

    assert_eq!(aged.export(&[]), [""; 0]);
    assert!(aged.read_file().contains(r#"{"session":"s","epoch":0,"seq":2}"#));
}

#[test]
fn a_chain_of_relative_links_to_a_missing_file_is_kept() {
    let aged = AgedPositions::new(0);
    let middle = aged.path.with_file_name("middle");
    fs::remove_file(&aged.path).unwrap();
    symlink("middle", &aged.path).unwrap();
    symlink("target", &middle).unwrap();
    let events = numbered_events("s", 0..3);
    aged.relay.publish(&events);

    assert_eq!(aged.export(&[]), events);
    assert!(aged.path.is_symlink() && middle.is_symlink());
    assert!(aged.read_file().contains(r#""seq":2"#));
}

#[test]
fn a_link_whose_target_cannot_be_written_is_replaced() {
    let aged = AgedPositions::new(0);
    fs::remove_file(&aged.path).unwrap();
    symlink("missing/target", &aged.path).unwrap();

    assert_eq!(aged.export(&[]), [""; 0]);
    assert!(aged.path.is_file());
}
