//! Goals and commentary from Codex's transcript: what is published once, and what stays private.

use super::simulated_agent::{AgentInput, SimulatedAgent};
use super::*;

const REDACTED: &[&str] = &["--capture=redacted"];
const EARLIER_GOAL: &str = "/goal (set earlier)";
/// More than a hook reads of a transcript.
const EXCESS_BYTES: usize = 9 << 20;

pub(super) struct Transcript(PathBuf);

impl Transcript {
    pub(super) fn new(home: &TempHome) -> Self {
        let path = home.0.join("transcript");
        fs::write(&path, "").unwrap();
        Self(path)
    }

    pub(super) fn append(&self, lines: &[String]) {
        fs::File::options().append(true).open(&self.0).unwrap().write_all(lines.concat().as_bytes()).unwrap();
    }

    pub(super) fn hook_input(&self, name: &str, turn: &str) -> Value {
        let turn = (name != "SessionStart").then_some(turn);
        hook_input(name, json!({"turn_id": turn, "transcript_path": self.0}))
    }
}

fn record(payload: &Value) -> String {
    format!("{}\n", json!({"type": "event_msg", "payload": payload}))
}

/// Returns the record of a goal that was created at second 1.
pub(super) fn goal(objective: &str, updated_at: u64) -> String {
    let goal = json!({"objective": objective, "status": "active", "createdAt": 1, "updatedAt": updated_at});
    record(&json!({"type": "thread_goal_updated", "goal": goal}))
}

pub(super) fn turn_start(turn: &str, trigger: &str) -> String {
    let attribution = json!({"turn_trigger": trigger});
    record(&json!({"type": "task_started", "turn_id": turn, "started_at": 2, "turn_attribution": attribution}))
}

fn turn_end(turn: &str) -> String {
    record(&json!({"type": "task_complete", "turn_id": turn}))
}

fn item(turn: &str, kind: &str, phase: Option<&str>, text: &str) -> String {
    let item = json!({"type": kind, "phase": phase, "content": [{"type": "Text", "text": text}]});
    record(&json!({"type": "item_completed", "turn_id": turn, "item": item}))
}

pub(super) fn commentary(turn: &str, text: &str) -> String {
    item(turn, "AgentMessage", Some("commentary"), text)
}

fn tool_output(bytes: usize) -> String {
    record(&json!({"output": "x".repeat(bytes)}))
}

fn start_fixture() -> (HookFixture, Transcript) {
    let setup = HookFixture::new("codex");
    let transcript = Transcript::new(&setup.home);
    (setup, transcript)
}

/// Returns the published prompts and status messages.
fn published_texts(setup: &HookFixture) -> Vec<String> {
    let text = |event: &Value| Some(event["data"]["prompt"].as_str().or(event["data"]["message"].as_str())?.to_owned());
    setup.published_events().iter().filter_map(text).collect()
}

#[test]
fn goals_and_commentary_are_masked_like_prompts_and_final_messages() {
    const TEXT: &str = "PRIVATE ann@example.com API_KEY=abcdefgh12345 sesame-token";

    for flags in [REDACTED, &["--capture=redacted", "--keep-pii"], &["--capture=full"]] {
        let (setup, transcript) = start_fixture();
        transcript.append(&[goal(TEXT, 1), turn_start("t", "goal")]);
        setup.run_hook(&transcript.hook_input("SessionStart", ""), flags);
        transcript.append(&[commentary("t", TEXT)]);
        let mut stop = transcript.hook_input("Stop", "t");
        stop["last_assistant_message"] = TEXT.into();
        setup.run_hook(&stop, flags);

        assert_eq!(setup.event_types(), ["session.started", "run.started", "progress.status", "run.finished"]);
        let summary = setup.published_events()[3]["data"]["summary"].as_str().unwrap().to_owned();
        assert_ne!(summary, TEXT);
        assert_eq!(published_texts(&setup), [format!("/goal {summary}"), summary]);

        let lowered = setup.relay.get("/history?session=s&capture=metadata").json().to_string();
        assert!(lowered.contains("commentary") && !lowered.contains("PRIVATE"), "{lowered}");
    }
}

#[test]
fn below_redacted_neither_the_backlog_nor_the_state_holds_a_goal_or_commentary() {
    for flags in [&[][..], &["--capture=none"]] {
        let (mut setup, transcript) = start_fixture();
        setup.relay.kill();
        setup.start_hook(&transcript.hook_input("SessionStart", ""), flags).wait_for_stdout_and_stderr();
        transcript.append(&[goal("PRIVATE", 1), turn_start("t", "goal"), commentary("t", "PRIVATE")]);
        transcript.append(&[item("t", "AgentMessage", None, "PRIVATE")]);
        setup.start_hook(&transcript.hook_input("PostToolUse", "t"), flags).wait_for_stdout_and_stderr();

        let states = fs::read_dir(setup.home.0.join(".local/state/aep-relay/hooks")).unwrap();
        let files = states.map(|file| file.unwrap().path()).chain(setup.backlog_path());
        let stored: String = files.map(|path| fs::read_to_string(path).unwrap()).collect();
        assert!(stored.contains("run.started") && !stored.contains("PRIVATE"), "{stored}");
    }
}

#[test]
fn text_from_before_the_hooks_or_their_flags_or_a_resume_stays_private() {
    for (earlier_flags, first_hook) in [
        (None, "SessionStart"),
        (None, "PreToolUse"),
        (Some(&[][..]), "PreToolUse"),
        (Some(REDACTED), "SessionStart"),
        // The hooks were disabled for a turn.
        (Some(REDACTED), "PreToolUse"),
    ] {
        let (setup, transcript) = start_fixture();
        if let Some(flags) = earlier_flags {
            setup.run_hook(&transcript.hook_input("SessionStart", ""), flags);
        }
        transcript.append(&[goal("PRIVATE", 1), turn_start("old", "goal"), commentary("old", "PRIVATE")]);
        transcript.append(&[turn_end("old"), goal("PRIVATE", 2), turn_start("t", "goal")]);
        setup.run_hook(&transcript.hook_input(first_hook, "t"), REDACTED);

        transcript.append(&[commentary("t", "New")]);
        setup.run_hook(&transcript.hook_input("PreToolUse", "t"), REDACTED);
        assert_eq!(published_texts(&setup), [EARLIER_GOAL, "New"], "{earlier_flags:?} {first_hook}");
    }
}

#[test]
fn a_last_turn_with_disabled_hooks_stays_private_when_the_session_ends() {
    let (setup, transcript) = start_fixture();
    setup.run_hook(&transcript.hook_input("SessionStart", ""), REDACTED);

    transcript.append(&[goal("PRIVATE", 1), turn_start("t", "goal"), commentary("t", "PRIVATE"), turn_end("t")]);
    change_codex_settings(&setup.home);

    setup.run_hook(&transcript.hook_input("SessionEnd", ""), REDACTED);
    assert_eq!(setup.event_types(), ["session.started", "session.ended"]);
}

/// Leaves the settings as they are after the user has disabled the hooks and enabled them again.
fn change_codex_settings(home: &TempHome) {
    write_codex_file(home, "config.toml", "");
}

fn write_codex_file(home: &TempHome, name: &str, text: &str) {
    fs::create_dir_all(home.0.join(".codex")).unwrap();
    fs::write(home.0.join(".codex").join(name), text).unwrap();
}

/// Returns a hook that belongs to no turn of the main transcript.
fn hook_outside_a_turn(kind: &str, home: &TempHome, transcript: &Transcript) -> Value {
    match kind {
        "subagent" => {
            hook_input("PostToolUse", json!({"agent_id": "a", "turn_id": "x", "transcript_path": transcript.0}))
        }
        "compaction" => hook_input("SessionStart", json!({"source": "compact", "transcript_path": transcript.0})),
        _ => {
            let review = Transcript(home.0.join("review"));
            let meta = json!({"type": "session_meta", "payload": {"source": {"subagent": "review"}}});
            let start = record(&json!({"type": "task_started", "turn_id": "x", "root_turn_id": "outer"}));
            fs::write(&review.0, format!("{meta}\n{start}")).unwrap();
            review.hook_input("UserPromptSubmit", "x")
        }
    }
}

#[test]
fn after_new_settings_a_hook_keeps_only_a_whole_unread_turn_private() {
    let turn = [goal("Text", 1), turn_start("t", "goal"), commentary("t", "Text"), turn_end("t")];

    for (kind, has_new_settings, unread_records, is_published) in [
        ("review", true, 4, false),
        ("subagent", true, 4, false),
        ("compaction", true, 4, false),
        ("own turn", true, 4, true),
        ("subagent", false, 4, true),
        ("subagent", true, 3, true),
        ("subagent", true, 0, true),
    ] {
        let (setup, transcript) = start_fixture();
        setup.run_hook(&transcript.hook_input("SessionStart", ""), REDACTED);
        transcript.append(&turn[..unread_records]);
        if has_new_settings {
            change_codex_settings(&setup.home);
        }

        let hook = match kind {
            "own turn" => transcript.hook_input("Interrupt", "t"),
            _ => hook_outside_a_turn(kind, &setup.home, &transcript),
        };
        setup.run_hook(&hook, REDACTED);
        transcript.append(&turn[unread_records..]);
        setup.run_hook(&transcript.hook_input("SessionEnd", ""), REDACTED);

        let mut texts = published_texts(&setup);
        texts.retain(|text| !text.starts_with("/review"));
        let expected: &[&str] = if is_published { &["/goal Text", "Text"] } else { &[] };
        assert_eq!(texts, expected, "{kind}, {has_new_settings}, {unread_records}");
    }
}

#[test]
fn a_goal_of_a_skipped_turn_stays_private_when_it_continues() {
    for (output_bytes, has_subagent) in [(0, true), (0, false), (EXCESS_BYTES, true), (EXCESS_BYTES, false)] {
        let (setup, transcript) = start_fixture();
        setup.run_hook(&transcript.hook_input("SessionStart", ""), REDACTED);
        transcript.append(&[turn_start("old", "goal"), tool_output(output_bytes), goal("PRIVATE", 1), turn_end("old")]);
        change_codex_settings(&setup.home);
        if has_subagent {
            setup.run_hook(&hook_outside_a_turn("subagent", &setup.home, &transcript), REDACTED);
        }

        transcript.append(&[turn_start("t", "goal")]);
        setup.run_hook(&transcript.hook_input("PreToolUse", "t"), REDACTED);

        assert_eq!(published_texts(&setup), [EARLIER_GOAL], "{output_bytes} bytes, {has_subagent}");
    }
}

#[test]
fn a_goal_of_an_unobserved_turn_stays_private_if_that_turn_ends_after_the_next_has_begun() {
    let (setup, transcript) = start_fixture();
    setup.run_hook(&transcript.hook_input("SessionStart", ""), REDACTED);
    transcript.append(&[turn_start("old", "user"), goal("PRIVATE", 1), turn_start("t", "goal"), turn_end("old")]);

    setup.run_hook(&transcript.hook_input("PreToolUse", "t"), REDACTED);

    assert_eq!(published_texts(&setup), [EARLIER_GOAL]);
}

#[test]
fn a_goal_of_an_unobserved_turn_stays_private_wherever_the_turn_before_it_ends() {
    let records = [turn_start("old", "goal"), goal("PRIVATE", 2), turn_start("t", "goal"), turn_end("old")];

    for written in [&records[..3], &records] {
        for position in 0..=written.len() {
            let (setup, transcript) = start_fixture();
            transcript.append(&[goal("G", 1), turn_start("first", "goal")]);
            setup.run_hook(&transcript.hook_input("SessionStart", ""), REDACTED);

            let mut unread = written.to_vec();
            unread.insert(position, turn_end("first"));
            transcript.append(&unread);
            change_codex_settings(&setup.home);
            setup.run_hook(&transcript.hook_input("PreToolUse", "t"), REDACTED);

            assert_eq!(published_texts(&setup), ["/goal G", EARLIER_GOAL], "{unread:?}");
            assert_eq!(setup.event_types()[1..4], ["run.started", "run.finished", "run.started"], "{unread:?}");
        }
    }
}

#[test]
fn a_run_keeps_its_commentary_and_its_ending_wherever_the_next_turn_starts() {
    let failure = record(&json!({"type": "task_complete", "turn_id": "first", "error": {"message": "Limit"}}));
    let abort = record(&json!({"type": "turn_aborted", "turn_id": "first"}));

    for (end, ending) in [(failure, "run.failed"), (turn_end("first"), "run.finished"), (abort, "run.cancelled")] {
        for position in 0..=2 {
            let (setup, transcript) = start_fixture();
            transcript.append(&[goal("G", 1), turn_start("first", "goal")]);
            setup.run_hook(&transcript.hook_input("SessionStart", ""), REDACTED);

            let mut unread = vec![commentary("first", "Last"), end.clone()];
            unread.insert(position, turn_start("t", "goal"));
            transcript.append(&unread);
            setup.run_hook(&transcript.hook_input("PreToolUse", "t"), REDACTED);

            assert_eq!(setup.event_types()[2..5], ["progress.status", ending, "run.started"], "{unread:?}");
        }
    }
}

/// Returns the records of a `/review` in the main transcript. Its start and its end have different turn ids.
fn review_turn() -> String {
    record(&json!({"type": "task_started", "turn_id": "x", "root_turn_id": "outer"})) + &turn_end("outer")
}

#[test]
fn a_goal_after_an_unread_review_is_published() {
    let (setup, transcript) = start_fixture();
    setup.run_hook(&transcript.hook_input("SessionStart", ""), REDACTED);
    transcript.append(&[review_turn(), goal("G", 1), turn_start("t", "goal")]);

    setup.run_hook(&transcript.hook_input("PreToolUse", "t"), REDACTED);

    assert_eq!(published_texts(&setup), ["/goal G"]);
}

#[test]
fn after_new_settings_a_goal_before_an_unread_review_stays_private() {
    let (setup, transcript) = start_fixture();
    setup.run_hook(&transcript.hook_input("SessionStart", ""), REDACTED);
    transcript.append(&[goal("PRIVATE", 1), review_turn()]);
    change_codex_settings(&setup.home);
    setup.run_hook(&hook_outside_a_turn("compaction", &setup.home, &transcript), REDACTED);

    transcript.append(&[turn_start("t", "goal")]);
    setup.run_hook(&transcript.hook_input("PreToolUse", "t"), REDACTED);

    assert_eq!(published_texts(&setup), [EARLIER_GOAL]);
}

#[test]
fn after_new_settings_an_open_run_finishes_despite_a_large_output() {
    let skipped_turn = [turn_start("t", "goal"), commentary("t", "PRIVATE"), turn_end("t")].concat();

    for output_bytes in [0, 3 << 20] {
        for (unread, next_hook) in [
            ([tool_output(output_bytes), turn_end("first"), String::new()], "compaction"),
            ([tool_output(output_bytes), turn_end("first"), String::new()], "SessionEnd"),
            ([turn_end("first"), tool_output(output_bytes), skipped_turn.clone()], "subagent"),
            ([turn_end("first"), skipped_turn.clone(), turn_start("next", "user")], "UserPromptSubmit"),
        ] {
            let (setup, transcript) = start_fixture();
            transcript.append(&[goal("G", 1), turn_start("first", "goal")]);
            setup.run_hook(&transcript.hook_input("SessionStart", ""), REDACTED);
            transcript.append(&unread);
            change_codex_settings(&setup.home);

            let hook = match next_hook {
                "compaction" | "subagent" => hook_outside_a_turn(next_hook, &setup.home, &transcript),
                _ => transcript.hook_input(next_hook, "next"),
            };
            setup.run_hook(&hook, REDACTED);

            let mut events = setup.published_events();
            events.retain(|event| event["run"] == "first");
            let types: Vec<_> = events.iter().map(|event| &event["type"]).collect();
            assert_eq!(types, ["run.started", "run.finished"], "{output_bytes} bytes, {next_hook}");
            assert_eq!(published_texts(&setup), ["/goal G"], "{output_bytes} bytes, {next_hook}");
        }
    }
}

#[test]
fn after_new_settings_a_running_turn_is_published_despite_a_large_output() {
    for output_bytes in [0, 3 << 20] {
        let output = tool_output(output_bytes);
        for (unread, turn, texts) in [
            (vec![commentary("first", "A"), output.clone(), commentary("first", "B")], "first", ["A", "B"]),
            (
                vec![turn_end("first"), goal("H", 1), turn_start("t", "goal"), output.clone(), commentary("t", "A")],
                "t",
                ["/goal H", "A"],
            ),
            // The end of a turn can follow the start of the next.
            (
                vec![turn_start("t", "goal"), commentary("t", "A"), output, turn_end("first"), commentary("t", "B")],
                "t",
                ["A", "B"],
            ),
        ] {
            let (setup, transcript) = start_fixture();
            transcript.append(&[goal("G", 1), turn_start("first", "goal")]);
            setup.run_hook(&transcript.hook_input("SessionStart", ""), REDACTED);
            transcript.append(&unread);
            change_codex_settings(&setup.home);

            setup.run_hook(&transcript.hook_input("PostToolUse", turn), REDACTED);

            assert_eq!(published_texts(&setup)[1..], texts, "{output_bytes} bytes");
        }
    }
}

#[test]
fn beyond_the_read_limit_an_open_run_keeps_its_latest_commentary_and_its_end() {
    for next_hook in ["compaction", "PostToolUse"] {
        let (setup, transcript) = start_fixture();
        transcript.append(&[goal("G", 1), turn_start("t", "goal")]);
        setup.run_hook(&transcript.hook_input("SessionStart", ""), REDACTED);
        transcript.append(&[commentary("t", "Omitted"), tool_output(EXCESS_BYTES), commentary("t", "Latest")]);
        transcript.append(&[turn_end("t")]);
        change_codex_settings(&setup.home);

        let hook = match next_hook {
            "compaction" => hook_outside_a_turn(next_hook, &setup.home, &transcript),
            _ => transcript.hook_input(next_hook, "t"),
        };
        setup.run_hook(&hook, REDACTED);

        assert_eq!(published_texts(&setup), ["/goal G", "Latest"], "{next_hook}");
        assert!(setup.event_types().contains(&"run.finished".to_owned()), "{next_hook}");
    }
}

#[test]
fn a_goal_among_omitted_records_stays_private_when_it_is_resumed() {
    for after_gap in [turn_start("t", "user"), turn_end("first"), String::new()] {
        let (setup, transcript) = start_fixture();
        transcript.append(&[goal("G", 1), turn_start("first", "goal")]);
        setup.run_hook(&transcript.hook_input("SessionStart", ""), REDACTED);
        transcript.append(&[goal("PRIVATE", 2), tool_output(EXCESS_BYTES), after_gap]);
        setup.run_hook(&transcript.hook_input("Stop", "first"), REDACTED);

        transcript.append(&[goal("PRIVATE", 3), turn_start("next", "goal")]);
        setup.run_hook(&transcript.hook_input("PreToolUse", "next"), REDACTED);

        assert_eq!(published_texts(&setup), ["/goal G", EARLIER_GOAL]);
    }
}

#[test]
fn a_run_that_failed_before_a_skipped_turn_ends_as_failed() {
    let limit = json!({"message": "Limit", "codex_error_info": "usage_limit_exceeded"});

    for (trigger, first_hook, next_hook, error, ending) in [
        ("goal", "SessionStart", "SessionEnd", &limit, "run.failed"),
        ("goal", "SessionStart", "UserPromptSubmit", &limit, "run.failed"),
        ("user", "UserPromptSubmit", "UserPromptSubmit", &limit, "run.failed"),
        // A value in an unknown format is no failure, and does not hide the end.
        ("goal", "SessionStart", "SessionEnd", &json!(false), "run.finished"),
    ] {
        let (setup, transcript) = start_fixture();
        transcript.append(&[turn_start("first", trigger)]);
        setup.run_hook(&transcript.hook_input(first_hook, "first"), REDACTED);
        transcript.append(&[record(&json!({"type": "task_complete", "turn_id": "first", "error": error}))]);
        transcript.append(&[turn_start("t", "goal"), turn_end("t")]);
        change_codex_settings(&setup.home);

        setup.run_hook(&transcript.hook_input(next_hook, "next"), REDACTED);

        let end = setup.published_events().into_iter().rfind(|event| event["run"] == "first").unwrap();
        assert_eq!(end["type"], ending, "{trigger}, {next_hook}");
        assert_eq!(end["data"]["reason"], error["codex_error_info"]);
    }
}

#[test]
fn a_run_that_failed_before_a_resume_or_other_flags_ends_as_failed_when_a_goal_begins() {
    let failure = record(&json!({"type": "task_complete", "turn_id": "first", "error": {"message": "Limit"}}));
    let records = [failure, goal("G", 1), turn_start("t", "goal")];

    for (earlier_flags, source) in [(REDACTED, "resume"), (&[], "compact")] {
        for written in 0..=records.len() {
            let (setup, transcript) = start_fixture();
            setup.run_hook(&transcript.hook_input("UserPromptSubmit", "first"), earlier_flags);

            transcript.append(&records[..written]);
            let restart = hook_input("SessionStart", json!({"source": source, "transcript_path": transcript.0}));
            setup.run_hook(&restart, REDACTED);
            transcript.append(&records[written..]);
            setup.run_hook(&transcript.hook_input("PreToolUse", "t"), REDACTED);

            let end = setup.published_events().into_iter().rfind(|event| event["run"] == "first").unwrap();
            assert_eq!(end["type"], "run.failed", "{source}, {written}");
        }
    }
}

#[test]
fn a_review_keeps_its_ending_when_a_goal_begins() {
    let failure = record(&json!({"type": "task_complete", "turn_id": "x", "error": {"message": "Limit"}}));

    for (end, ending) in [(failure, "run.failed"), (turn_end("x"), "run.finished")] {
        for next_hook in ["PreToolUse", "Stop", "SessionEnd", "SessionStart"] {
            let (setup, transcript) = start_fixture();
            setup.run_hook(&transcript.hook_input("SessionStart", ""), REDACTED);
            setup.run_hook(&hook_outside_a_turn("review", &setup.home, &transcript), REDACTED);

            Transcript(setup.home.0.join("review")).append(std::slice::from_ref(&end));
            transcript.append(&[review_turn(), turn_start("t", "goal")]);
            setup.run_hook(&transcript.hook_input(next_hook, "t"), REDACTED);

            let last = setup.published_events().into_iter().rfind(|event| event["run"] == "x").unwrap();
            assert_eq!(last["type"], ending, "{next_hook}");
        }
    }
}

#[test]
fn of_a_burst_of_commentary_the_latest_is_published() {
    let (setup, transcript) = start_fixture();
    transcript.append(&[goal("G", 1), turn_start("t", "goal")]);
    setup.run_hook(&transcript.hook_input("SessionStart", ""), REDACTED);

    transcript.append(&(0..10).map(|number| commentary("t", &number.to_string())).collect::<Vec<_>>());
    setup.run_hook(&transcript.hook_input("PostToolUse", "t"), REDACTED);

    assert_eq!(published_texts(&setup), ["/goal G", "2", "3", "4", "5", "6", "7", "8", "9"]);
}

#[test]
fn the_verdict_of_a_review_from_before_other_flags_or_a_resume_stays_private() {
    for (earlier_flags, next_hook, summary) in
        [(REDACTED, "SessionEnd", Some("Verdict")), (&[], "SessionEnd", None), (REDACTED, "SessionStart", None)]
    {
        let (setup, transcript) = start_fixture();
        transcript.append(&[
            format!("{}\n", json!({"type": "session_meta", "payload": {"source": {"subagent": "review"}}})),
            record(&json!({"type": "task_started", "turn_id": "t", "root_turn_id": "outer"})),
        ]);
        setup.run_hook(&transcript.hook_input("UserPromptSubmit", "t"), earlier_flags);

        let end = json!({"type": "task_complete", "turn_id": "t", "last_agent_message": "Verdict"});
        transcript.append(&[record(&end)]);
        setup.run_hook(&transcript.hook_input(next_hook, ""), REDACTED);

        let finished = &setup.published_events()[1];
        assert_eq!(finished["type"], "run.finished");
        assert_eq!(finished["data"]["summary"].as_str(), summary, "{earlier_flags:?} {next_hook}");
    }
}

#[test]
fn raising_the_capture_level_during_a_turn_publishes_only_later_commentary() {
    let (setup, transcript) = start_fixture();
    setup.run_hook(&transcript.hook_input("UserPromptSubmit", "t"), &[]);

    for text in ["PRIVATE", "New"] {
        transcript.append(&[commentary("t", text)]);
        setup.run_hook(&transcript.hook_input("PreToolUse", "t"), REDACTED);
    }
    assert_eq!(published_texts(&setup), ["New"]);
}

#[test]
fn parallel_hooks_publish_commentary_once_and_no_other_item() {
    let (setup, transcript) = start_fixture();
    setup.run_hook(&transcript.hook_input("UserPromptSubmit", "t"), REDACTED);

    let mut first_half = commentary("t", "Third");
    let second_half = first_half.split_off(40);
    transcript.append(&[
        commentary("t", "Before a long line"),
        "x".repeat(3 << 20) + "\n",
        item("t", "Reasoning", Some("commentary"), "AgentMessage"),
        item("t", "AgentMessage", Some("final_answer"), "Final"),
        commentary("other", "Of another turn"),
        commentary("t", "First"),
        item("t", "AgentMessage", None, "Second"),
        first_half,
    ]);
    let hooks = [(); 6].map(|()| setup.start_hook(&transcript.hook_input("PreToolUse", "t"), REDACTED));
    hooks.into_iter().for_each(|hook| assert_eq!(hook.wait_for_stdout_and_stderr(), ["", ""]));

    transcript.append(&[second_half, item("t", "AgentMessage", None, "Final")]);
    setup.run_hook(&transcript.hook_input("Stop", "t"), REDACTED);
    assert_eq!(published_texts(&setup), ["Before a long line", "First", "Second", "Third"]);
}

#[test]
fn a_goal_that_is_set_during_a_turn_replaces_the_task_in_a_state_without_a_cursor() {
    let (setup, transcript) = start_fixture();
    setup.run_hook(&hook_input("UserPromptSubmit", json!({"turn_id": "t", "prompt": "Fix the typo"})), REDACTED);

    // Release 0.7.0 wrote none of these members.
    let mut files = fs::read_dir(setup.home.0.join(".local/state/aep-relay/hooks")).unwrap().flatten();
    let path = files.find(|file| file.path().extension().is_some_and(|name| name == "json")).unwrap().path();
    let mut state: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    state.as_object_mut().unwrap().retain(|name, _| !["cursor", "review", "settings"].contains(&name.as_str()));
    fs::write(path, state.to_string()).unwrap();

    setup.run_hook(&transcript.hook_input("PreToolUse", "t"), REDACTED);
    transcript.append(&[goal("Move all users", 1)]);
    setup.run_hook(&transcript.hook_input("Stop", "t"), REDACTED);

    let finished = setup.published_events().pop().unwrap();
    assert_eq!((&finished["seq"], &finished["data"]["summary.task"]), (&3.into(), &"/goal Move all users".into()));
}

#[test]
#[ignore = "needs other programs"]
fn the_monitor_publishes_text_only_until_the_user_changes_our_hooks() {
    const HOOKS: &str = r#"{"command":"aep-relay hook codex --capture redacted --wait 9s || exit 1","timeout":9}"#;
    const TRUSTED: &str = "[projects.p]\ntrust_level = \"trusted\"\n\
        [[hooks.Stop]]\ncommand = \"aep-relay hook codex\"\n[hooks.state.ours]\ntrusted_hash = \"1\"\n";

    let cases = [
        (None, false),
        (Some(("hooks.json", "{}".to_owned())), false),
        (Some(("hooks.json", HOOKS.replace("redacted", "metadata"))), false),
        (Some(("hooks.json", HOOKS.replace('9', "5"))), true),
        (Some(("hooks.json", HOOKS.replace(":9}", r#":9,"statusMessage":"Waiting"}"#))), true),
        (Some(("hooks.json", HOOKS.replace("9s", r"9s \\\n --secret-env PIN"))), false),
        (Some(("hooks.json", HOOKS.replace("9s", r"9s\t--secret-env PIN"))), false),
        (Some(("hooks.json", HOOKS.replace("9s", "9s --port 1"))), false),
        (Some(("hooks.json", HOOKS.replace("codex", "codex-off"))), false),
        (Some(("hooks.json", HOOKS.replace("--capture", "# --capture"))), false),
        (Some(("hooks.json", HOOKS.replace("--capture", "; true --capture"))), false),
        (Some(("hooks.json", HOOKS.replace("aep-relay", "# aep-relay"))), false),
        (Some(("hooks.json", HOOKS.replace("command", "unused"))), false),
        (Some(("hooks.json", format!("// {HOOKS}"))), false),
        (Some(("config.toml", String::new())), false),
        (Some(("config.toml", format!("{TRUSTED}enabled = false"))), false),
        (Some(("config.toml", TRUSTED.replace("\"trusted\"", "\"untrusted\""))), false),
        (Some(("config.toml", TRUSTED.replace("trust_level", "# trust_level"))), false),
        (Some(("config.toml", TRUSTED.replace('1', ""))), false),
        (Some(("config.toml", TRUSTED.replace("command =", "# command ="))), false),
        (Some(("config.toml", format!("features.hooks = false\n{TRUSTED}"))), false),
        (Some(("config.toml", format!("model = \"other\"\n{}", TRUSTED.replace('1', "2")))), true),
    ];

    let check = |change: &Option<(&str, String)>, is_published: bool| {
        let (setup, transcript) = start_fixture();
        write_codex_file(&setup.home, "hooks.json", HOOKS);
        write_codex_file(&setup.home, "config.toml", TRUSTED);
        let mut agent = SimulatedAgent::start(&setup, "codex", &AgentInput::Terminal, "");
        let prompt = agent.start_hook(&transcript.hook_input("UserPromptSubmit", "t"), REDACTED[0]);
        assert_eq!(prompt.wait_for_output(), "");
        transcript.append(&[commentary("t", "Working")]);
        wait_until("the commentary is published", || !published_texts(&setup).is_empty());
        assert_eq!(published_texts(&setup), ["Working"], "{:?}", setup.published_events());

        match change {
            Some((name, text)) => write_codex_file(&setup.home, name, text),
            None => agent.run_hook(&transcript.hook_input("PreToolUse", "t")),
        }
        transcript.append(&[commentary("t", "Later"), goal("Later", 1)]);

        // The monitor needs as many checks to end the session as to publish a record.
        drop(agent);
        wait_until("the session has ended", || setup.event_types().iter().any(|kind| kind == "session.ended"));
        let expected: &[&str] = if is_published { &["Working", "Later", "/goal Later"] } else { &["Working"] };
        assert_eq!(published_texts(&setup), expected, "{change:?}");
    };

    // Each case mostly waits for its monitor, which checks once a second.
    for concurrent_cases in cases.chunks(6) {
        std::thread::scope(|scope| {
            for (change, is_published) in concurrent_cases {
                scope.spawn(|| check(change, *is_published));
            }
        });
    }
}

#[test]
#[ignore = "needs other programs"]
fn after_a_change_to_another_hook_the_next_hook_publishes_its_goal() {
    let (setup, transcript) = start_fixture();
    let mut agent = SimulatedAgent::start(&setup, "codex", &AgentInput::Terminal, "");
    agent.start_hook(&transcript.hook_input("SessionStart", ""), REDACTED[0]).wait_for_output();

    write_codex_file(&setup.home, "config.toml", "[hooks.state.other]\ntrusted_hash = \"1\"\n");
    transcript.append(&[goal("G", 1), turn_start("t", "goal"), commentary("t", "Working")]);
    agent.start_hook(&transcript.hook_input("PreToolUse", "t"), REDACTED[0]).wait_for_output();

    wait_until("the goal is published", || published_texts(&setup) == ["/goal G", "Working"]);
}
