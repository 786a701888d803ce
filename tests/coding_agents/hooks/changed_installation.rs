//! Open sessions keep their commands when `hook install`, `hook uninstall` or `setup` changes an installation.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::codex_transcript::{Transcript, commentary};
use super::simulated_agent::{AgentInput, SimulatedAgent};
use super::*;
use crate::agents::CANCELLABLE;

const REDACTED: &str = "--capture=redacted";
const PIN: &str = "PLANTED4711";
const RECORD: &str = ".local/state/aep-relay/installed/codex.json";
const DISCONNECTED: [&str; 3] = ["session.started", "error.raised", "session.ended"];

impl HookFixture {
    fn url_flag(&self) -> String {
        format!("--url=http://{}", self.relay.address())
    }

    /// Runs one of our commands, and returns its output.
    #[track_caller]
    fn change(&self, line: &str) -> String {
        let mut command = self.home.aep_relay_command(&line.split_whitespace().collect::<Vec<_>>());
        crate::setup::expect_success(command.env("AEP_TOKEN", TOKEN).output().unwrap())
    }

    /// Installs Codex's hooks with these flags, or removes them. Returns the output.
    #[track_caller]
    fn install_or_remove(&self, flags: Option<&str>) -> String {
        let Some(flags) = flags else { return self.change("hook uninstall codex") };
        let url = if flags.contains("--url") { String::new() } else { self.url_flag() };
        self.change(&format!("hook install codex --no-check {url} {PATIENT} {flags}"))
    }

    /// Installs the hooks, and returns the command that an agent would load.
    fn load(&self, flags: &str) -> String {
        self.install_or_remove(Some(flags));
        self.installed_line()
    }

    /// Installs the hooks in another settings file, and returns their command.
    fn load_from(&self, file: &str, flags: &str) -> String {
        self.install_or_remove(Some(&format!("{flags} --settings={file}")));
        self.line_in(file)
    }

    fn installed_line(&self) -> String {
        self.line_in(".codex/hooks.json")
    }

    fn line_in(&self, file: &str) -> String {
        let settings: Value = serde_json::from_slice(&fs::read(self.home.0.join(file)).unwrap()).unwrap();
        settings["hooks"]["Stop"][0]["hooks"][0]["command"].as_str().unwrap().to_owned()
    }

    fn write_settings(&self, line: &str) {
        let settings = json!({"hooks": {"Stop": [{"hooks": [{"type": "command", "command": line}]}]}});
        fs::create_dir_all(self.home.0.join(".codex")).unwrap();
        fs::write(self.home.0.join(".codex/hooks.json"), settings.to_string()).unwrap();
    }

    /// Writes the command that a [`SimulatedAgent`] runs with these flags, as a user would.
    fn write_simulated_settings(&self, flags: &str) {
        self.write_settings(&format!("aep-relay hook codex {} {PATIENT} {flags}", self.url_flag()));
    }

    fn start_line(&self, line: &str, input: &Value) -> HookProcess {
        let mut shell = self.home.command_in_home("/bin/sh");
        HookProcess::start(shell.args(["-c", line]).env("DEPLOY_PIN", PIN), &input.to_string())
    }

    #[track_caller]
    fn run_line(&self, line: &str, input: &Value) {
        assert_eq!(self.start_line(line, input).wait_for_stdout_and_stderr(), ["", ""], "{input}");
    }

    /// Runs a turn whose every text has `text`, and ends the session.
    fn finish_session(&self, line: &str, text: &str) {
        let call = json!({"tool_name": "Bash", "tool_input": {"command": text}, "tool_response": text});
        self.run_line(line, &prompt(text));
        self.run_line(line, &hook_input("PreToolUse", call.clone()));
        self.run_line(line, &hook_input("PostToolUse", call));
        self.run_line(line, &hook_input("Stop", json!({"last_assistant_message": text})));
        self.run_line(line, &hook_input("SessionEnd", json!({})));
    }

    fn published_from(&self, index: usize) -> String {
        json!(self.published_events()[index..]).to_string()
    }

    fn wait_for_event(&self, kind: &str) -> Value {
        let find = || self.published_events().into_iter().rfind(|event| event["type"] == kind);
        wait_until(kind, || find().is_some());
        find().unwrap()
    }
}

fn session_start(source: &str) -> Value {
    hook_input("SessionStart", json!({"source": source}))
}

fn prompt(text: &str) -> Value {
    hook_input("UserPromptSubmit", json!({"prompt": text}))
}

/// Returns a fixture with an open session, and that session's command.
fn open_session(flags: &str) -> (HookFixture, String) {
    let setup = HookFixture::new("codex");
    let line = setup.load(flags);
    setup.run_line(&line, &session_start("startup"));
    (setup, line)
}

#[test]
fn an_open_session_reveals_only_what_its_own_and_the_installed_flags_allow() {
    const PARTS: [&str; 4] = ["ordinary", PIN, "ann@example.com", "hunter2hunter2"];
    let text = format!("ordinary {PIN} ann@example.com DB_PASSWORD=hunter2hunter2");
    let secret = "--capture=redacted --secret-env=DEPLOY_PIN";

    for (old, changes, visible) in [
        (REDACTED, &[Some("--capture=metadata")][..], &[][..]),
        (REDACTED, &[Some("--capture=none")], &[]),
        (REDACTED, &[Some("")], &[]),
        ("--capture=full", &[Some(REDACTED)], &PARTS[..2]),
        (REDACTED, &[Some(secret)], &PARTS[..1]),
        (REDACTED, &[Some("--capture=redacted --secret-env=UNSET")], &[]),
        ("--capture=redacted --keep-pii", &[Some(REDACTED)], &PARTS[..2]),
        (secret, &[Some("--capture=full --keep-pii --remove-hook-flags=--secret-env")], &PARTS[..1]),
        ("--capture=full", &[Some("--capture=full --wait=9s"), Some(secret)], &PARTS[..1]),
        (REDACTED, &[None, Some(secret)], &PARTS[..1]),
        (REDACTED, &[Some("--capture=none"), Some(REDACTED)], &PARTS[..2]),
        (REDACTED, &[None, Some(REDACTED)], &PARTS[..2]),
        ("--capture=full", &[Some("--capture=full --wait-while-away --send-in-background --machine=m")], &PARTS),
    ] {
        let (setup, line) = open_session(old);
        for change in changes {
            assert!(setup.install_or_remove(*change).contains("Restart them") || changes[0].is_none());
        }
        setup.finish_session(&line, &text);

        let published = setup.published_from(0);
        let found: Vec<_> = PARTS.into_iter().filter(|part| published.contains(part)).collect();
        assert_eq!(found, visible, "{old} {changes:?}");
        assert_eq!(setup.event_types().last().unwrap(), "session.ended");
        assert!(published.contains("tool.completed") && !published.contains("hook-disconnected"), "{published}");
    }
}

#[test]
fn a_stored_task_outlasts_only_a_change_that_does_not_concern_it() {
    for (flags, is_kept) in
        [("--capture=redacted --wait=9s", true), ("--capture=redacted --secret-env=DEPLOY_PIN", false), ("", false)]
    {
        for has_reloaded in [false, true] {
            let (setup, old) = open_session(REDACTED);
            setup.run_line(&old, &prompt(PIN));
            let new = setup.load(flags);

            setup.run_line(if has_reloaded { &new } else { &old }, &hook_input("Stop", json!({})));
            assert_eq!(setup.published_from(2).contains(PIN), is_kept, "{flags} {has_reloaded}");
        }
    }
}

#[test]
fn a_stored_task_is_forgotten_although_one_hook_already_had_the_new_flags() {
    let (setup, old) = open_session(REDACTED);
    setup.run_line(&old, &prompt(PIN));
    let call = hook_input("PreToolUse", json!({"tool_name": "Bash", "tool_input": {"command": "ls"}}));
    setup.run_line(&format!("{old} --secret-env=DEPLOY_PIN"), &call);

    let new = setup.load("--capture=redacted --secret-env=DEPLOY_PIN");
    setup.run_line(&new, &hook_input("Stop", json!({})));

    let published = setup.published_from(2);
    assert!(published.contains("run.finished") && !published.contains(PIN), "{published}");
}

#[test]
fn an_open_session_masks_the_new_token_and_keeps_publishing_with_its_own() {
    for level in [REDACTED, "--capture=full"] {
        let (setup, line) = open_session(level);
        fs::write(setup.home.0.join("new.token"), PIN).unwrap();
        setup.install_or_remove(Some(&format!("{level} --token-file=new.token")));

        setup.finish_session(&line, &format!("ordinary {PIN} {TOKEN}"));
        let published = setup.published_from(0);
        assert!(published.contains("ordinary") && !published.contains(PIN) && !published.contains(TOKEN));
    }
}

#[test]
fn after_a_removal_or_a_move_an_open_session_publishes_one_warning_and_its_end() {
    for (change, kind) in [
        (None, "hooks_removed"),
        (Some("--capture=redacted --url=unix:/nonexistent/relay.sock"), "hooks_moved"),
        (Some("--capture=redacted --session-prefix=pay-"), "hooks_moved"),
    ] {
        let (setup, line) = open_session(REDACTED);
        assert!(setup.install_or_remove(change).contains("Restart them"));

        setup.run_line(&line, &permission_request_input(PIN));
        setup.finish_session(&line, PIN);
        assert_eq!(setup.event_types(), DISCONNECTED);
        assert_eq!(setup.published_events()[1]["data"]["error"]["type"], kind);
    }
}

#[test]
fn a_disconnected_session_still_sends_its_backlog() {
    let (mut setup, line) = open_session(REDACTED);
    setup.relay.kill();
    setup.start_line(&line, &prompt("Earlier")).wait_for_stdout_and_stderr();
    setup.install_or_remove(None);
    setup.restart_relay(|_| {});

    setup.finish_session(&line, PIN);
    assert_eq!(setup.event_types(), ["run.started", "error.raised", "session.ended"]);
}

#[test]
fn the_flags_of_setup_reach_an_open_session() {
    let setup = HookFixture::new("codex");
    let port = format!("--port={}", setup.port);
    // `setup` refuses a port that is in use, unless that relay takes its token.
    fs::create_dir_all(setup.home.0.join(".config/aep-relay")).unwrap();
    fs::write(setup.home.0.join(".config/aep-relay/token"), TOKEN).unwrap();
    setup.change(&format!("setup --agent=codex {port} --add-hook-flags={PATIENT}"));
    let line = setup.installed_line();
    setup.run_line(&line, &session_start("startup"));

    assert!(setup.change("setup --add-hook-flags=--secret-env=DEPLOY_PIN").contains("Restart them"));
    setup.run_line(&line, &prompt(&format!("ordinary {PIN}")));
    assert_eq!(setup.published_events()[1]["data"]["prompt"], "ordinary [REDACTED:secret]");

    assert!(setup.change("setup --agent=qwen-code").contains("Open codex sessions"));
    setup.finish_session(&line, PIN);
    assert_eq!(setup.event_types()[2..], DISCONNECTED[1..]);
}

#[test]
fn a_change_reaches_an_edited_command_and_one_with_another_state_directory() {
    for case in ["edited before loading", "edited after loading", "flags in a variable", "state directory"] {
        let setup = HookFixture::new("codex");
        let mut line = setup.load(REDACTED);
        let mut edited = line.replace(&format!("'{}", setup.home.0.join(".config").display()), "~/'.config");
        assert_ne!(edited, line);
        match case {
            "edited before loading" => line = edited.replace("redacted", "full"),
            "flags in a variable" => {
                edited = line.replace("--capture redacted", "$FLAGS");
                assert_ne!(edited, line);
                line = format!("FLAGS='--capture full --keep-pii'; {edited}");
            }
            "state directory" => line = format!("XDG_STATE_HOME=\"$HOME/other\" {line}"),
            _ => {}
        }
        if case != "state directory" {
            setup.write_settings(&edited.replace("redacted", "full"));
        }
        setup.run_line(&line, &session_start("startup"));

        let mut uninstall = setup.home.aep_relay_command(&["hook", "uninstall", "codex"]);
        assert!(uninstall.env("XDG_STATE_HOME", setup.home.0.join("third")).output().unwrap().status.success());
        setup.finish_session(&line, PIN);
        assert_eq!(setup.event_types(), DISCONNECTED, "{case}");
    }
}

#[test]
fn another_command_and_a_later_session_of_the_same_command_are_not_restricted() {
    for is_same_command in [false, true] {
        let (setup, mut line) = open_session(REDACTED);
        setup.install_or_remove(None);
        if is_same_command {
            setup.run_line(&line, &session_start("startup"));
            setup.run_line(&line, &session_start("resume"));
        } else {
            line = line.replace(" || exit 1", " --keep-pii");
        }

        setup.finish_session(&line, "ordinary");
        assert_eq!(setup.wait_for_event("run.finished")["data"]["summary"], "ordinary");
        assert!(!setup.published_from(0).contains("error.raised"));
    }
}

#[test]
fn a_damaged_or_overfull_record_disconnects_only_earlier_sessions() {
    for is_damaged in [true, false] {
        let (setup, line) = open_session(REDACTED);
        let path = setup.home.0.join(RECORD);
        setup.install_or_remove(None);
        if is_damaged {
            fs::write(&path, "[{").unwrap();
        } else {
            // Each handler has another command.
            let handler = |number| json!({"command": format!("aep-relay hook codex --machine m{number}")});
            let settings = json!({"hooks": {"Stop": [{"hooks": (0..100).map(handler).collect::<Vec<_>>()}]}});
            fs::write(setup.home.0.join(".codex/hooks.json"), settings.to_string()).unwrap();
            setup.install_or_remove(None);
            assert_eq!(serde_json::from_slice::<Vec<Value>>(&fs::read(&path).unwrap()).unwrap().len(), 64 + 1);
        }

        setup.finish_session(&line, PIN);
        assert_eq!(setup.event_types(), DISCONNECTED);
        assert_eq!(setup.published_events()[1]["data"]["error"]["type"], "hooks_unknown");

        let line = setup.load(REDACTED);
        setup.run_line(&line, &session_start("startup"));
        setup.finish_session(&line, "ordinary");
        assert_eq!(setup.wait_for_event("run.finished")["data"]["summary"], "ordinary");
    }
}

#[test]
fn the_same_flags_in_another_settings_file_publish_while_the_removed_hooks_stay_silent() {
    for removes_first in [true, false] {
        for source in ["clear", "resume"] {
            let (setup, old_line) = open_session(REDACTED);
            if removes_first {
                setup.install_or_remove(None);
            }
            let new_line = setup.load_from("project.json", REDACTED);
            setup.install_or_remove(None);
            assert_eq!(setup.load_from("project.json", REDACTED), new_line);

            // Both agents are unrecognized, and the old one has the session last.
            for (line, text) in [(&new_line, "ordinary"), (&old_line, PIN)] {
                setup.run_line(line, &session_start(source));
                setup.finish_session(line, text);
            }
            assert_eq!(setup.wait_for_event("run.finished")["data"]["summary"], "ordinary");
            assert!(!setup.published_from(0).contains(PIN), "{}", setup.published_from(0));

            // The other file's own changes still reach its sessions.
            setup.change("hook uninstall codex --settings=project.json");
            setup.run_line(&new_line, &session_start(source));
            setup.finish_session(&new_line, PIN);
            assert!(!setup.published_from(0).contains(PIN), "{}", setup.published_from(0));
        }
    }
}

#[test]
#[ignore = "needs other programs"]
fn the_agent_sdk_is_recognized_so_only_its_earlier_process_is_disconnected() {
    let setup = HookFixture::new("claude-code");
    let line = format!("aep-relay hook claude-code {} {PATIENT} {REDACTED}", setup.url_flag());
    setup.write_settings(&line);
    let start = || SimulatedAgent::start(&setup, "claude-agent-sdk/cli.js", &AgentInput::Terminal, "");
    let earlier = start();
    setup.change("hook uninstall claude-code --settings=.codex/hooks.json");

    // A process's start time is rounded down, and must follow the change.
    std::thread::sleep(Duration::from_millis(1100));
    for (mut agent, text) in [(start(), "ordinary"), (earlier, PIN)] {
        for mut input in [session_start("resume"), prompt(text)] {
            input["session_id"] = text.len().to_string().into();
            assert_eq!(agent.start_hook(&input, REDACTED).wait_for_output(), "");
        }
    }
    let published = setup.published_from(0);
    assert!(published.contains("ordinary") && !published.contains(PIN), "{published}");
}

#[test]
fn hooks_within_the_users_own_commands_follow_only_a_real_change() {
    for ending in [" 2>/dev/null || exit 1", " 2>> log", " | cat", "; true"] {
        for (change, has_text, is_connected) in
            [(Some(REDACTED), true, true), (Some("--capture=metadata"), false, true), (None, false, false)]
        {
            let (setup, line) = open_session(&format!("{REDACTED} --session-prefix=7"));
            let path = setup.home.0.join(".codex/hooks.json");
            fs::write(&path, fs::read_to_string(&path).unwrap().replace(" || exit 1", ending)).unwrap();

            setup.install_or_remove(change);
            setup.finish_session(&line.replace(" || exit 1", ending), "ordinary");
            let published = setup.published_from(0);
            assert_eq!(published.contains("ordinary"), has_text, "{ending} {change:?}");
            assert_eq!(published.contains("run.finished"), is_connected, "{ending} {change:?}");
        }
    }
}

#[test]
fn installing_and_uninstalling_in_many_worktrees_disconnects_only_their_sessions() {
    for has_same_flags in [false, true] {
        let (setup, line) = open_session(REDACTED);
        let flags =
            |number| if has_same_flags { REDACTED.to_owned() } else { format!("{REDACTED} --machine=m{number}") };
        let lines: Vec<_> = (0..66).map(|number| setup.load_from(&format!("{number}.json"), &flags(number))).collect();
        for number in 0..66 {
            setup.change(&format!("hook uninstall codex --settings={number}.json"));
        }

        setup.finish_session(&line, "ordinary");
        assert_eq!(setup.wait_for_event("run.finished")["data"]["summary"], "ordinary");
        for removed in [&lines[0], &lines[65]] {
            setup.run_line(removed, &session_start("resume"));
            setup.finish_session(removed, PIN);
        }
        assert!(!setup.published_from(0).contains(PIN), "{}", setup.published_from(0));
    }
}

#[test]
fn dropping_a_command_without_a_digest_disconnects_every_earlier_session() {
    for (count, word) in [(100, "$NAME"), (4200, "name")] {
        let (setup, line) = open_session(REDACTED);
        let path = setup.home.0.join(RECORD);
        let mut record: Vec<Value> = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64;
        record.extend((0..count).map(|number| {
            json!({
                "settings_file": "/other.json", "hook": "Stop", "arguments": ["hook", word, number.to_string()],
                "successor": null, "replaced_ms": now_ms, "restricted_ms": now_ms
            })
        }));
        fs::write(&path, json!(record).to_string()).unwrap();

        setup.install_or_remove(Some(REDACTED));
        assert!(fs::metadata(&path).unwrap().len() < 20_000);
        setup.finish_session(&line, PIN);
        assert_eq!(setup.event_types(), DISCONNECTED);
    }
}

#[test]
fn a_change_that_cannot_be_recorded_is_made_with_a_warning() {
    let setup = HookFixture::new("codex");
    setup.write_simulated_settings("");
    fs::write(setup.home.0.join(".local"), "").unwrap();

    let output = setup.home.aep_relay_command(&["hook", "uninstall", "codex"]).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("keep their old hooks"), "{output:?}");
    assert!(crate::setup::expect_success(output).contains("Removed the hooks"));
}

#[test]
fn an_open_question_takes_an_answer_only_after_a_change_that_does_not_concern_it() {
    for (change, takes_answer) in [
        (Some("--capture=redacted --wait=1m"), true),
        (Some("--capture=redacted --wait=0"), false),
        (Some("--capture=metadata"), false),
        (Some("--capture=redacted --url=unix:/nonexistent/relay.sock"), false),
        (None, false),
    ] {
        let (setup, line) = open_session("--capture=redacted --wait=5m");
        let hook = setup.start_line(&line, &permission_request_input("reboot"));
        let question = setup.wait_for_event("attention.requested");
        setup.install_or_remove(change);

        let answer = command_event("control.attention.respond", "s").id("answer");
        let answer = answer.string_field("subject", question["id"].as_str().unwrap());
        let mut socket = Ws::connect_consumer(&setup.relay, r#"{"type":"control.accepted"}"#);
        socket.send_text(answer.data(r#"{"answer":{"option":"allow"}}"#).build());

        let [decision, _] = hook.wait_for_stdout_and_stderr();
        assert_eq!(decision.contains("allow"), takes_answer, "{change:?}");
        let resolution = if takes_answer { "answered" } else { "dismissed" };
        assert_eq!(setup.wait_for_event("attention.resolved")["data"]["resolution"], resolution);
    }
}

#[test]
fn an_unset_secret_variable_is_named_once_per_session() {
    for level in ["", REDACTED, "--capture=metadata"] {
        let (setup, line) = open_session(&format!("{level} --secret-env=DEPLOY_PIN,UNSET_PIN"));
        setup.finish_session(&line, "ordinary");

        let mut warnings = setup.published_events();
        warnings.retain(|event| event["type"] == "error.raised");
        let [warning] = warnings.as_slice() else { panic!("{warnings:?}") };
        assert_eq!((&warning["subject"], &warning["severity"]), (&"UNSET_PIN".into(), &"warning".into()));
    }
}

#[test]
fn many_installations_elsewhere_cost_an_open_session_nothing() {
    let (setup, line) = open_session(REDACTED);
    let path = setup.home.0.join(RECORD);
    let mut record: Vec<Value> = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    let mut elsewhere = record[0].clone();
    for number in 0..100 {
        elsewhere["settings_file"] = format!("/worktree-{number}/hooks.json").into();
        record.push(elsewhere.clone());
    }
    fs::write(&path, json!(record).to_string()).unwrap();

    setup.install_or_remove(Some("--capture=redacted --wait=9s"));
    setup.finish_session(&line, "ordinary");
    assert_eq!(setup.wait_for_event("run.finished")["data"]["summary"], "ordinary");
    assert_eq!(serde_json::from_slice::<Vec<Value>>(&fs::read(&path).unwrap()).unwrap().len(), 64 + 2);
}

/// Starts Codex with these flags in its settings, and a turn whose prompt has the secret.
fn start_turn(flags: &str) -> (HookFixture, SimulatedAgent, Transcript) {
    let setup = HookFixture::new("codex");
    let transcript = Transcript::new(&setup.home);
    setup.write_simulated_settings(flags);
    let mut agent = SimulatedAgent::start(&setup, "codex", &AgentInput::Terminal, &format!("DEPLOY_PIN={PIN}"));

    let mut input = transcript.hook_input("UserPromptSubmit", "t");
    input["prompt"] = PIN.into();
    assert_eq!(agent.start_hook(&input, flags).wait_for_output(), "");
    setup.wait_for_event("run.started");
    (setup, agent, transcript)
}

fn failure(turn: &str, message: &str) -> String {
    let end = json!({"type": "task_complete", "turn_id": turn, "error": {"message": message}});
    format!("{}\n", json!({"type": "event_msg", "payload": end}))
}

#[test]
#[ignore = "needs other programs"]
fn the_monitor_follows_a_change_without_any_hook() {
    for flags in [REDACTED, "--capture=redacted --send-in-background"] {
        for (change, types) in [
            (None, ["error.raised", "session.ended"]),
            (Some("--capture=metadata"), ["run.failed", "session.ended"]),
            (Some("--capture=redacted --secret-env=DEPLOY_PIN"), ["run.failed", "session.ended"]),
        ] {
            let (setup, agent, transcript) = start_turn(flags);
            setup.install_or_remove(change);
            transcript.append(&[commentary("t", PIN), failure("t", PIN)]);

            drop(agent);
            setup.wait_for_event("session.ended");
            assert_eq!(setup.event_types()[1..], types, "{flags} {change:?}");
            assert!(!setup.published_from(1).contains(PIN), "{}", setup.published_from(1));
        }
    }
}

#[test]
#[ignore = "needs other programs"]
fn a_restarted_agent_resumes_in_full_although_the_old_monitor_is_alive() {
    for (old_flags, change) in [("--capture=metadata", Some(REDACTED)), (REDACTED, None)] {
        let (setup, _old_agent, transcript) = start_turn(old_flags);
        setup.install_or_remove(change);
        if change.is_none() {
            setup.wait_for_event("error.raised");
        }

        let mut agent = SimulatedAgent::start(&setup, "codex", &AgentInput::Terminal, "");
        for hook in ["SessionStart", "UserPromptSubmit"] {
            assert_eq!(agent.start_hook(&transcript.hook_input(hook, "next"), REDACTED).wait_for_output(), "");
        }
        transcript.append(&[commentary("next", "Working")]);
        assert_eq!(setup.wait_for_event("progress.status")["data"]["message"], "Working");
        transcript.append(&[failure("next", "Limit")]);
        assert_eq!(setup.wait_for_event("run.failed")["data"]["error"]["message"], "Limit");
    }
}

#[test]
#[ignore = "needs other programs"]
fn the_old_agent_stays_restricted_after_another_has_resumed_its_session() {
    let (setup, mut old_agent, transcript) = start_turn(REDACTED);
    setup.install_or_remove(Some("--capture=metadata"));

    // Start times that are closer than a second count as the same.
    std::thread::sleep(Duration::from_millis(1100));
    let mut new_agent = SimulatedAgent::start(&setup, "codex", &AgentInput::Terminal, "");
    new_agent.start_hook(&transcript.hook_input("SessionStart", ""), "--capture=metadata").wait_for_output();

    let mut input = transcript.hook_input("UserPromptSubmit", "next");
    input["prompt"] = PIN.into();
    old_agent.start_hook(&input, REDACTED).wait_for_output();
    assert_eq!(setup.wait_for_event("run.started")["run"], "next");
    assert!(!setup.published_from(1).contains(PIN), "{}", setup.published_from(1));
}

#[test]
fn no_resume_lifts_the_restriction_of_an_unrecognized_agent() {
    for (has_start, resumes_itself) in [(true, false), (true, true), (false, false), (false, true)] {
        let setup = HookFixture::new("codex");
        let old_line = setup.load(REDACTED);
        setup.run_line(&old_line, &if has_start { session_start("startup") } else { prompt("ordinary") });
        let new_line = setup.load("--capture=metadata");

        setup.run_line(if resumes_itself { &old_line } else { &new_line }, &session_start("resume"));
        setup.finish_session(&old_line, PIN);

        let published = setup.published_from(0);
        assert!(published.contains("run.finished") && !published.contains(PIN), "{published}");
    }
}

#[test]
fn an_unrecognized_agent_stays_restricted_in_a_session_that_it_opens_after_the_change() {
    for source in ["resume", "clear", "fork", "branch"] {
        let (setup, old_line) = open_session(REDACTED);
        let new_line = setup.load("--capture=metadata");
        let session = new_session_id();
        let run = |line: &str, mut input: Value| {
            input["session_id"] = session.as_str().into();
            setup.run_line(line, &input);
        };

        if source == "resume" {
            run(&new_line, session_start("startup"));
        }
        run(&old_line, session_start(source));
        run(&old_line, prompt(PIN));

        let published = setup.published_from(0);
        assert!(published.contains("run.started") && !published.contains(PIN), "{source}: {published}");
    }
}

#[test]
fn a_disconnected_session_warns_whenever_it_is_resumed_after_its_end() {
    let (setup, line) = open_session(REDACTED);
    setup.run_line(&line, &hook_input("SessionEnd", json!({})));
    setup.install_or_remove(None);

    for _ in 0..2 {
        setup.run_line(&line, &session_start("resume"));
        setup.finish_session(&line, PIN);
    }
    assert_eq!(setup.event_types()[2..], DISCONNECTED[1..].repeat(2));
}

#[test]
#[ignore = "needs other programs"]
fn an_unrecognized_agent_stays_restricted_after_a_recognized_one_has_resumed_its_session() {
    let (setup, old_line) = open_session(REDACTED);
    setup.install_or_remove(Some("--capture=metadata"));

    // A process's start time is rounded down, and must follow the change.
    std::thread::sleep(Duration::from_millis(1100));
    let mut new_agent = SimulatedAgent::start(&setup, "codex", &AgentInput::Terminal, "");
    new_agent.start_hook(&session_start("resume"), "--capture=metadata").wait_for_output();
    setup.finish_session(&old_line, PIN);

    setup.wait_for_event("run.finished");
    assert!(!setup.published_from(0).contains(PIN), "{}", setup.published_from(0));
}

/// Returns an id with the current time, as Codex gives a session when it is opened.
fn new_session_id() -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis();
    format!("{:08x}-{:04x}-7000-8000-000000000000", now >> 16, now & 0xffff)
}

#[test]
#[ignore = "needs other programs"]
fn a_session_whose_first_hook_follows_the_change_is_restricted_if_it_has_the_old_commands() {
    // The variable makes the hooks read the processes from `ps`.
    for variables in ["", "TEST_AEP_FALLBACKS=1"] {
        let setup = HookFixture::new("codex");
        setup.write_simulated_settings(REDACTED);
        let mut terminal = SimulatedAgent::start(&setup, "codex", &AgentInput::Terminal, variables);
        let mut daemon = SimulatedAgent::start(&setup, "codex", &AgentInput::Clients, variables);
        let opened_before = new_session_id();
        setup.install_or_remove(None);

        let is_published = |agent: &mut SimulatedAgent, session: &str, source: &str| {
            let text = format!("Prompt of {session}");
            for mut input in [session_start(source), prompt(&text)] {
                input["session_id"] = session.into();
                assert_eq!(agent.start_hook(&input, REDACTED).wait_for_output(), "");
            }
            setup.published_from(0).contains(&text)
        };
        for source in ["startup", "clear", "resume"] {
            assert!(!is_published(&mut terminal, &new_session_id(), source), "{source}");
        }
        assert!(!is_published(&mut daemon, &opened_before, "startup"));
        assert!(is_published(&mut daemon, &new_session_id(), "startup"));
    }
}

#[test]
#[ignore = "needs other programs"]
fn a_running_turn_takes_no_cancel_once_the_flag_or_the_hooks_are_removed() {
    for change in [None, Some("")] {
        let setup = HookFixture::new("codex");
        setup.write_simulated_settings("--allow-cancel");
        let input = AgentInput::TerminalWith("app-server --listen unix://$PWD/missing.sock");
        let mut daemon = SimulatedAgent::start(&setup, "codex", &input, "");
        daemon.start_hook(&hook_input("UserPromptSubmit", json!({"turn_id": "t"})), "--allow-cancel").wait_for_output();
        setup.wait_for_event(CANCELLABLE);

        setup.install_or_remove(change);
        daemon.start_hook(&hook_input("PreToolUse", json!({"turn_id": "t"})), "--allow-cancel").wait_for_output();
        wait_until("the listener has disconnected", || setup.relay.healthz_counter("connections") == 0);

        let mut socket = Ws::connect_consumer(&setup.relay, r#"{"type":"control.accepted"}"#);
        socket.send_text(command_event("control.cancel", "s").id("c").data(r#"{"scope":"session"}"#).build());
        assert_eq!(socket.read_json()["code"], "no-route");
    }
}
