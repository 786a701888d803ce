//! What a hook inherits from its agent: an open input, open files, a working directory and a clock.

use std::fs::File;
use std::path::Path;

use super::simulated_agent::{AgentInput, SimulatedAgent};
use super::*;
use crate::support::fake_clock::FakeClock;

#[test]
fn a_hook_publishes_its_payload_while_its_input_stays_open() {
    let setup = HookFixture::new("codex");
    let payload = hook_input("PreToolUse", json!({"tool_name": "Bash", "tool_input": {"command": "echo \"}\\"}}));

    for (index, text) in [payload.to_string(), format!("{payload:#}\n")].iter().enumerate() {
        let mut command = setup.hook_command(&[]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut input = child.stdin.take().unwrap();
        input.write_all(text.as_bytes()).unwrap();

        assert_eq!(HookProcess(child).wait_for_stdout_and_stderr(), ["", ""]);
        assert_eq!(setup.event_types(), vec!["tool.requested"; index + 1]);
    }
}

#[test]
#[ignore = "needs other programs"]
fn a_question_can_be_answered_whatever_the_agents_clock_shows() {
    for offset_seconds in [-120, -86_400, 0, 120] {
        let setup = HookFixture::new("claude-code");
        let clock = FakeClock::new();
        clock.set_offset_seconds(offset_seconds);

        let mut questions = Sse::subscribe(&setup.relay, &[("filter", r#"{"type":"attention.requested"}"#)]);
        let mut command = setup.hook_command(&[]);
        command.envs(clock.environment_variables());
        let hook = HookProcess::start(&mut command, &permission_request_input("ls").to_string());
        let question = questions.next_message().json();

        let listed = setup.relay.get("/questions").json().to_string();
        assert!(listed.contains(question["id"].as_str().unwrap()), "{offset_seconds}: {listed}");

        // The default wait of 55 seconds grows only for a slow clock, and by no more than its offset.
        let time = |value: &Value| humantime::parse_rfc3339(value.as_str().unwrap()).unwrap();
        let wait = time(&question["data"]["expires_at"]).duration_since(time(&question["time"])).unwrap();
        assert!(wait.as_secs() <= 55 + offset_seconds.min(0).unsigned_abs(), "{offset_seconds}: {wait:?}");
        assert!(wait.as_secs() >= 55 - 15, "{offset_seconds}: {wait:?}");

        setup.answer_expecting_accepted(&question, &json!({"option": "allow"}));
        assert_eq!(hook.wait_for_json_output()["decision"]["behavior"], "allow");
    }
}

/// Returns the working directories of the processes that run hooks for the fixture's relay.
fn hook_process_directories(setup: &HookFixture) -> Vec<PathBuf> {
    let url = format!("\0--url=http://{}\0", setup.relay.address());
    let is_hook = |process: &PathBuf| fs::read_to_string(process.join("cmdline")).is_ok_and(|line| line.contains(&url));

    let processes = fs::read_dir("/proc").unwrap().map(|entry| entry.unwrap().path());
    processes.filter(is_hook).filter_map(|process| fs::read_link(process.join("cwd")).ok()).collect()
}

fn wait_until_senders_have_left_their_directory(setup: &HookFixture) {
    wait_until("only senders in the root directory remain", || {
        let directories = hook_process_directories(setup);
        !directories.is_empty() && directories.iter().all(|directory| directory == Path::new("/"))
    });
}

/// Runs a hook from a shell that first runs `preparation`, while the relay is down.
fn run_hook_in_outage(setup: &HookFixture, preparation: &str, flags: &str, input: &Value) {
    let url = setup.relay.address();
    let line = format!(r#"{preparation}; exec "$0" hook codex --url=http://{url} {PATIENT} {flags}"#);
    let mut shell = setup.home.command_in_home("sh");
    shell.args(["-c", &line, env!("CARGO_BIN_EXE_aep-relay")]);

    HookProcess::start(&mut shell, &input.to_string()).expect_no_decision("");
}

#[test]
#[ignore = "needs other programs"]
fn senders_keep_retrying_without_the_agents_directory_and_locks() {
    for input in [hook_input("SessionEnd", json!({})), permission_request_input("ls")] {
        let mut setup = HookFixture::new("codex");
        setup.relay.kill();
        run_hook_in_outage(&setup, &format!("export AEP_TOKEN={TOKEN}; exec 7>lock; flock 7"), "", &input);

        File::open(setup.home.0.join("lock")).unwrap().try_lock().unwrap();
        wait_until_senders_have_left_their_directory(&setup);

        setup.restart_relay(|_| {});
        wait_until("the events have arrived", || !setup.event_types().is_empty());
    }
}

#[test]
#[ignore = "needs other programs"]
fn the_monitor_of_a_killed_agent_keeps_retrying_without_its_directory() {
    let mut setup = HookFixture::new("codex");
    let mut agent = SimulatedAgent::start(&setup, "codex", &AgentInput::Terminal, "");
    agent.run_hook(&hook_input("SessionStart", json!({})));

    setup.relay.kill();
    drop(agent);
    wait_until_senders_have_left_their_directory(&setup);

    setup.restart_relay(|_| {});
    wait_until("the end has arrived", || setup.event_types() == ["session.ended"]);
}

#[test]
fn a_sender_still_finds_files_that_are_named_by_a_relative_path_or_a_descriptor() {
    for (preparation, flags) in [
        ("true", "--token-file=token"),
        ("exec 7<token", "--token-file=/dev/fd/7"),
        ("exec 7<.", "--token-file=/dev/fd/7/token"),
        ("exec 7<token; export AEP_TOKEN_FILE=/dev/fd/7", ""),
        (r#"export XDG_STATE_HOME=state AEP_TOKEN_FILE="$HOME/token""#, ""),
    ] {
        let mut setup = HookFixture::new("codex");
        fs::write(setup.home.0.join("token"), TOKEN).unwrap();
        setup.relay.kill();
        run_hook_in_outage(&setup, preparation, flags, &hook_input("SessionEnd", json!({})));

        setup.restart_relay(|_| {});
        wait_until(preparation, || setup.event_types() == ["session.ended"]);
    }
}
