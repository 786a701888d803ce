//! The ends for which an agent runs no hook: a closed terminal, a reboot, and the run of a subagent.

use std::fs::File;
use std::thread;
use std::time::Duration;

use super::simulated_agent::{AgentInput, SimulatedAgent};
use super::*;
use crate::support::require;

/// A monitor ends a session within two checks, which are a second apart.
const MONITOR_TIME: Duration = Duration::from_millis(2500);

fn prompt_input(session: &str) -> Value {
    json!({"hook_event_name": "UserPromptSubmit", "session_id": session, "turn_id": "main"})
}

fn session_event_types(setup: &HookFixture, session: &str) -> String {
    let events = setup.published_events().into_iter().filter(|event| event["session"] == session);
    events.map(|event| event["type"].as_str().unwrap().to_owned()).collect::<Vec<_>>().join(" ")
}

/// Returns the files with this extension among the sessions' files.
pub(super) fn session_state_files(setup: &HookFixture, extension: &str) -> Vec<PathBuf> {
    let files = fs::read_dir(setup.home.0.join(".local/state/aep-relay/hooks")).unwrap();
    files.map(|file| file.unwrap().path()).filter(|path| path.extension().unwrap() == extension).collect()
}

fn wait_until_no_monitor_runs(setup: &HookFixture) {
    let is_free = |path: &PathBuf| {
        let file = File::open(path).unwrap();
        // Closing alone leaves the lock held if a child that another test is starting has a copy of the descriptor.
        file.try_lock().is_ok() && file.unlock().is_ok()
    };
    wait_until("the monitors have exited", || session_state_files(setup, "monitor").iter().all(is_free));
}

#[test]
#[ignore = "needs Python"]
fn closing_the_terminal_ends_a_waiting_question_all_runs_and_the_session() {
    let setup = HookFixture::new("codex");
    let mut agent = SimulatedAgent::start(&setup, "codex", &AgentInput::Terminal, "");
    agent.run_hook(&prompt_input("s"));
    agent.run_hook(&hook_input("UserPromptSubmit", json!({"turn_id": "delegated", "agent_id": "helper"})));
    agent.start_hook(&permission_request_input("ls"), "--wait=1h");
    wait_until("the question is published", || setup.published_events().len() == 3);
    drop(agent);
    let ended =
        "run.started run.started attention.requested attention.resolved run.cancelled run.cancelled session.ended";
    wait_until("the session has ended", || session_event_types(&setup, "s") == ended);
    let events = setup.published_events();
    assert_eq!([&events[4]["run"], &events[5]["run"]], ["delegated", "main"]);
    assert_eq!(events[6]["data"]["reason"], "killed");
    setup.assert_events_match_schemas();
    wait_until_no_monitor_runs(&setup);
    setup.run_hook(&hook_input("SessionEnd", json!({})), &[]);
    assert_eq!(session_event_types(&setup, "s"), ended, "a late hook does not end the session again");
}

#[test]
#[ignore = "needs other programs"]
fn a_codex_daemon_session_outlives_its_terminal_and_ends_with_the_daemon() {
    let setup = HookFixture::new("codex");
    let mut terminal = SimulatedAgent::start(&setup, "codex", &AgentInput::Terminal, "");
    let mut daemon = SimulatedAgent::start(&setup, "codex", &AgentInput::Clients, "");
    daemon.run_hook(&prompt_input("s"));
    terminal.set_terminal_idle_seconds(5);
    daemon.start_hook(&permission_request_input("ls"), "--wait=0s").wait_for_output();
    terminal.press_key();
    wait_until("the user has reacted", || setup.published_events().len() == 3);

    // A user who closes the last terminal has left, so the phone must ring.
    drop(terminal);
    wait_until("the user has left", || setup.published_events().len() > 3);
    assert_eq!(setup.published_events()[3]["data"], json!({"at_desk": false}));

    // This daemon has no socket, so the hook itself waits.
    let waiting = daemon.start_hook(&permission_request_input("pwd"), "--wait-while-away --wait-unattended=1h");
    wait_until("the question is published", || setup.published_events().len() == 5);
    thread::sleep(MONITOR_TIME);
    setup.answer_expecting_accepted(&setup.published_events()[4], &json!({"option": "allow"}));
    assert!(waiting.wait_for_output().contains(r#""behavior":"allow""#));

    drop(daemon);
    wait_until("the session has ended", || session_event_types(&setup, "s").ends_with("session.ended"));
    wait_until_no_monitor_runs(&setup);
}

#[test]
#[ignore = "needs other programs"]
fn only_the_agent_is_monitored_and_not_a_wrapper_with_a_similar_path() {
    let setup = HookFixture::new("codex");
    for (program, monitors) in
        [("codex-hook", 0), ("codex/sh", 0), ("codex-aarch64-apple-darwin", 1), ("codex/cli.js", 2)]
    {
        SimulatedAgent::start(&setup, program, &AgentInput::Terminal, "").run_hook(&prompt_input(program));
        assert_eq!(session_state_files(&setup, "monitor").len(), monitors, "{program}");
    }
    wait_until("the sessions have ended", || {
        setup.event_types().iter().filter(|kind| *kind == "session.ended").count() == 2
    });
}

#[test]
#[ignore = "needs other programs"]
fn the_first_session_after_a_reboot_ends_the_sessions_from_before_it() {
    let setup = HookFixture::new("claude-code");
    let mut agent = SimulatedAgent::start(&setup, "claude", &AgentInput::Terminal, "");
    agent.run_hook(&prompt_input("s"));
    agent.start_hook(&permission_request_input("ls"), "--wait=0s").wait_for_output();
    // The monitor exits once its file names no process. The file then returns with a process id that is in use again.
    let path = session_state_files(&setup, "json").remove(0);
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    let state = fs::read_to_string(&path).unwrap().replace(boot.trim(), "earlier-boot");
    fs::remove_file(&path).unwrap();
    wait_until_no_monitor_runs(&setup);
    fs::write(&path, state).unwrap();

    agent.run_hook(&prompt_input("new"));
    let ended = "run.started attention.requested attention.resolved run.cancelled session.ended";
    wait_until("the old session has ended", || session_event_types(&setup, "s") == ended);
    agent.run_hook(&json!({"hook_event_name": "SessionEnd", "session_id": "new"}));
    wait_until_no_monitor_runs(&setup);
    assert_eq!(session_event_types(&setup, "new"), "run.started run.cancelled session.ended");
}

#[test]
#[ignore = "needs unpublished test data"]
fn the_recorded_run_of_a_codex_subagent_ends_with_the_subagent() {
    let recording = require::test_data_text("agent-hooks/codex-subagent-recorded.jsonl");
    let setup = HookFixture::new("codex");
    for line in recording.lines().skip_while(|line| !line.contains("SPAWN")) {
        HookProcess::start(&mut setup.hook_command(&["--wait=0s"]), line).wait_for_stdout_and_stderr();
    }
    let events = setup.published_events();
    let started = events.iter().rfind(|event| event["type"] == "run.started").unwrap();
    let [.., finished, stopped] = &events[..] else { panic!("{events:?}") };
    assert_eq!([&finished["type"], &stopped["type"]], ["run.finished", "delegation.subagent.stopped"]);
    assert_eq!((&finished["run"], &finished["cause"]), (&started["run"], &started["id"]));
    setup.assert_events_match_schemas();
}

#[test]
fn a_state_file_of_the_previous_release_keeps_its_position_and_its_run() {
    let setup = HookFixture::new("codex");
    setup.run_hook(&prompt_input("s"), &[]);
    let state = json!({"epoch": 0, "next_seq": 7, "run": {"id": "old", "event": "e"}, "calls": [], "questions": []});
    fs::write(session_state_files(&setup, "json").remove(0), state.to_string()).unwrap();
    setup.run_hook(&hook_input("Stop", json!({})), &[]);
    let finished = setup.published_events().into_iter().find(|event| event["type"] == "run.finished").unwrap();
    assert_eq!((&finished["seq"], &finished["run"], &finished["cause"]), (&7.into(), &"old".into(), &"e".into()));
}

#[test]
#[ignore = "needs other programs"]
fn a_monitor_that_has_outlived_an_upgrade_leaves_the_newer_state_unchanged() {
    let setup = HookFixture::new("codex");
    let mut agent = SimulatedAgent::start(&setup, "codex", &AgentInput::Terminal, "");
    agent.run_hook(&prompt_input("s"));
    let path = session_state_files(&setup, "json").remove(0);
    let state = r#"{"format":"newer"}"#;
    fs::write(&path, state).unwrap();
    wait_until_no_monitor_runs(&setup);
    assert_eq!(fs::read_to_string(path).unwrap(), state);
}
