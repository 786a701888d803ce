//! `--wait-while-away`: a question waits only while the agent's terminal has no input.

use std::os::unix::fs::symlink;
use std::os::unix::net::UnixListener;
use std::thread;
use std::time::Duration;

use super::simulated_agent::{AgentInput, SimulatedAgent};
use super::*;
use crate::agents::PRESENCE;

/// Leaves only the user's return to end a wait.
const AWAY: &str = "--wait-while-away --wait-unattended=1h";

#[test]
#[ignore = "needs Python"]
fn a_question_waits_if_the_terminal_is_idle_long_enough_and_until_the_user_returns() {
    // The second variant reads the processes from `ps`, as on macOS.
    for variables in ["", "TEST_AEP_FALLBACKS=1"] {
        let setup = HookFixture::new("qwen-code");
        let mut agent = SimulatedAgent::start(&setup, "qwen", &AgentInput::Terminal, variables);
        agent.set_terminal_idle_seconds(5);
        agent.start_hook(&permission_request_input("desk"), AWAY).expect_no_decision("the user is at the terminal");
        agent.set_terminal_idle_seconds(31);
        let patient = format!("{AWAY} --away-after=5m");
        agent
            .start_hook(&permission_request_input("reading"), &patient)
            .expect_no_decision("the user is at the terminal");
        let waiting = agent.start_hook(&permission_request_input("away"), AWAY);
        wait_until("the question is published", || setup.published_events().len() == 3);
        agent.set_terminal_idle_seconds(0);
        waiting.expect_no_decision("the user has returned");
        let events = setup.published_events();
        let channels: Vec<&Value> = events.iter().map(|event| &event["data"]["respond_via"][0]).collect();
        assert_eq!(json!(channels), json!(["oob", "oob", "control", null, "oob"]));
        assert_eq!(setup.event_types()[3..], [PRESENCE, "attention.timeout"]);
        assert_eq!(events[4]["data"]["terminal_reason"], "The user has returned to the terminal.");
        // A command that reaches a closing connection gets no response.
        wait_until("the hook's connection has closed", || setup.relay.healthz_counter("connections") == 0);
        assert_ne!(
            setup.send_answer_and_read_reply(&events[2], &json!({"option": "allow"}))["type"],
            "control.accepted"
        );
        setup.assert_events_match_schemas();
    }
}

#[test]
#[ignore = "needs other programs"]
fn a_claude_code_question_waits_even_for_an_active_user_until_the_next_key_press() {
    let setup = HookFixture::new("claude-code");
    let mut agent = SimulatedAgent::start(&setup, "claude", &AgentInput::Terminal, "");
    agent.press_key();
    let waiting = agent.start_hook(&permission_request_input("page"), AWAY);
    wait_until("the question is published", || setup.published_events().len() == 1);
    setup.answer_expecting_accepted(&setup.published_events()[0], &json!({"option": "allow"}));
    assert!(waiting.wait_for_output().contains(r#""behavior":"allow""#));

    // Linux records one key in 8 seconds. At least one round lies within such a period.
    for round in 1..=2 {
        agent.press_key();
        let waiting = agent.start_hook(&permission_request_input("desk"), AWAY);
        let questions = || setup.event_types().iter().filter(|kind| *kind == "attention.requested").count();
        wait_until("the question is published", || questions() == round + 1);
        agent.press_key();
        waiting.expect_no_decision("the user has returned");
    }
}

#[test]
#[ignore = "needs other programs"]
fn with_interactive_only_a_scripted_run_does_not_wait_but_a_terminal_does() {
    let setup = HookFixture::new("codex");
    let flags = format!("{AWAY} --interactive-only");
    let mut scripted = SimulatedAgent::start(&setup, "codex", &AgentInput::TerminalWith("exec"), "");
    scripted.set_terminal_idle_seconds(600);
    scripted.start_hook(&permission_request_input("ls"), &flags).expect_no_decision("a scripted run does not wait");
    let mut interactive = SimulatedAgent::start(&setup, "codex", &AgentInput::Terminal, "");
    interactive.set_terminal_idle_seconds(600);
    let waiting = interactive.start_hook(&permission_request_input("ls"), &flags);
    wait_until("the question is published", || setup.published_events().len() == 2);
    setup.answer_expecting_accepted(&setup.published_events()[1], &json!({"option": "allow"}));
    assert!(waiting.wait_for_output().contains(r#""behavior":"allow""#));
}

#[test]
#[ignore = "needs other programs"]
fn a_hook_waits_for_the_answer_itself_if_the_daemon_of_codex_does_not_respond() {
    let setup = HookFixture::new("codex");
    let terminal = SimulatedAgent::start(&setup, "codex", &AgentInput::Terminal, "");
    terminal.set_terminal_idle_seconds(600);
    let mut daemon = SimulatedAgent::start(&setup, "codex", &AgentInput::Clients, "");
    let socket = system_scratch_path("codex.sock");
    let silent = UnixListener::bind(&socket).unwrap();
    let directory = setup.home.0.join(".codex/app-server-control");
    fs::create_dir_all(&directory).unwrap();
    symlink(&socket, directory.join("app-server-control.sock")).unwrap();
    let mut call = permission_request_input("ls");
    call["hook_event_name"] = "PreToolUse".into();
    daemon.run_hook(&call);
    let waiting = daemon.start_hook(&permission_request_input("ls"), &format!("{AWAY} --timeout=6s"));
    wait_until("the question is published", || setup.published_events().len() == 2);
    assert_eq!(setup.published_events()[1]["data"]["respond_via"], json!(["control"]));
    setup.answer_expecting_accepted(&setup.published_events()[1], &json!({"option": "allow"}));
    assert!(waiting.wait_for_output().contains(r#""behavior":"allow""#));
    silent.set_nonblocking(true).unwrap();
    silent.accept().expect("the hook has tried the daemon");
    fs::remove_file(socket).unwrap();
}

#[test]
#[ignore = "needs other programs"]
fn opening_a_new_codex_terminal_ends_the_wait_of_a_daemon_question() {
    let setup = HookFixture::new("codex");
    let first = SimulatedAgent::start(&setup, "codex", &AgentInput::Terminal, "");
    let mut daemon = SimulatedAgent::start(&setup, "codex", &AgentInput::Clients, "");
    first.set_terminal_idle_seconds(600);
    let waiting = daemon.start_hook(&permission_request_input("ls"), AWAY);
    wait_until("the question is published", || setup.published_events().len() == 1);
    let _resumed = SimulatedAgent::start(&setup, "codex", &AgentInput::Terminal, "");
    waiting.expect_no_decision("the user has returned");
}

#[test]
#[ignore = "needs other programs"]
fn the_word_exec_in_a_prompt_does_not_hide_the_user_at_the_terminal() {
    let setup = HookFixture::new("codex");
    let arguments = AgentInput::TerminalWith("'fix the exec call'");
    let mut agent = SimulatedAgent::start(&setup, "codex", &arguments, "TEST_AEP_FALLBACKS=1");
    let path = setup.home.0.join("transcript");
    let mut input = permission_request_input("ls");
    fs::write(&path, json!({"type": "session_meta", "payload": {"originator": "codex-tui"}}).to_string()).unwrap();
    input["transcript_path"] = json!(path);
    agent.set_terminal_idle_seconds(0);
    agent.start_hook(&input, "--wait-while-away").expect_no_decision("the user is at the terminal");
}

#[test]
#[ignore = "needs other programs"]
fn a_question_does_not_wait_if_the_return_of_the_user_could_not_be_seen() {
    let setup = HookFixture::new("codex");
    for (program, input) in [("codex", AgentInput::Elsewhere), ("unknown", AgentInput::Terminal)] {
        let mut agent = SimulatedAgent::start(&setup, program, &input, "");
        agent.set_terminal_idle_seconds(600);
        agent.start_hook(&permission_request_input("ls"), AWAY).expect_no_decision("has no terminal");
    }
}

#[test]
#[ignore = "needs other programs"]
fn a_question_of_an_absent_user_does_not_wait_if_no_answer_can_arrive() {
    let setup = HookFixture::new("codex");
    let mut agent = SimulatedAgent::start(&setup, "codex", &AgentInput::Terminal, "");
    agent.set_terminal_idle_seconds(600);
    agent
        .start_hook(&permission_request_input("ls"), "--wait-while-away")
        .expect_no_decision("no watch page or notifier");
    let closed = format!("{AWAY} --url=http://{}", free_address());
    agent.start_hook(&permission_request_input("ls"), &closed).expect_no_decision("does not answer");
}

#[test]
#[ignore = "needs other programs"]
fn the_return_of_the_user_ends_the_wait_even_if_the_relay_has_frozen() {
    let setup = HookFixture::new("codex");
    let mut agent = SimulatedAgent::start(&setup, "codex", &AgentInput::Terminal, "");
    agent.set_terminal_idle_seconds(600);
    let waiting = agent.start_hook(&permission_request_input("ls"), &format!("{AWAY} --timeout=5s"));
    wait_until("the relay has confirmed the question", || {
        setup.published_events().len() == 1 && setup.backlog_path().is_none()
    });
    setup.relay.signal("STOP");
    agent.set_terminal_idle_seconds(0);
    waiting.expect_no_decision("the user has returned");
    setup.relay.signal("CONT");
    let expected = ["attention.requested", PRESENCE, "attention.timeout"];
    wait_until("the end of the question is sent", || setup.event_types() == expected);
}

#[test]
#[ignore = "needs other programs"]
fn a_question_of_an_absent_user_survives_a_long_outage_of_the_relay() {
    let mut setup = HookFixture::new("codex");
    let mut agent = SimulatedAgent::start(&setup, "codex", &AgentInput::Terminal, "");
    agent.set_terminal_idle_seconds(600);
    let waiting = agent.start_hook(&permission_request_input("ls"), &format!("{AWAY} --timeout=5s"));
    wait_until("the relay has confirmed the question", || {
        setup.published_events().len() == 1 && setup.backlog_path().is_none()
    });
    let question = setup.published_events().remove(0);
    setup.relay.kill();
    // Without `--wait-while-away`, the question would end after 5 seconds.
    thread::sleep(Duration::from_secs(6));
    setup.restart_relay(|_| {});
    wait_until("the question is published again", || setup.published_events() == [question.clone()]);
    setup.answer_expecting_accepted(&question, &json!({"option": "allow"}));
    assert!(waiting.wait_for_output().contains(r#""behavior":"allow""#));
}

#[test]
fn install_gives_the_hook_as_much_time_as_its_agent_allows() {
    let home = TempHome::new();
    for (agent, file, timeout) in [
        ("codex", ".codex/hooks.json", 86_406),
        ("claude-code", ".claude/settings.json", 86_406),
        ("qwen-code", ".qwen/settings.json", 64),
    ] {
        let mut install = home.aep_relay_command(&["hook", "install", agent, "--wait-while-away", "--no-check"]);
        assert!(install.output().unwrap().status.success());
        let settings: Value = serde_json::from_slice(&fs::read(home.0.join(file)).unwrap()).unwrap();
        let handler = &settings["hooks"]["PermissionRequest"][0]["hooks"][0];
        assert!(handler["command"].as_str().unwrap().contains(" --wait-while-away"), "{handler}");
        assert_eq!(handler["timeout"], timeout);
    }
    for flags in [&["--away-after=1m"][..], &["--wait-while-away", "--away-after=9s"]] {
        let status =
            home.aep_relay_command(&["hook", "install", "codex", "--no-check"]).args(flags).output().unwrap().status;
        assert_eq!(status.code(), Some(2), "{flags:?}");
    }
}

#[test]
fn the_latest_turn_context_decides_whether_a_person_reviews_a_request() {
    let context = |reviewer: &str, policy: Value| {
        let payload = json!({"approvals_reviewer": reviewer, "approval_policy": policy});
        format!("{}\n", json!({"type": "turn_context", "payload": payload}))
    };
    let automatic = context("auto_review", json!("on-request"));
    let user = context("user", json!("on-request"));
    let output = |bytes: usize| format!("{}\n", json!({"type": "response_item", "payload": "x".repeat(bytes)}));
    let nested = format!("{{\"type\":\"event_msg\",\"payload\":{}}}\n", automatic.trim());
    let setup = HookFixture::new("codex");
    let path = setup.home.0.join("transcript");
    for (transcript, asks) in [
        (format!("{user}{automatic}{}", output(3 << 20)), false),
        (context("auto_review", json!({"granular": {}})), false),
        (format!("{automatic}{user}{nested}"), true),
        (context("auto_review", json!("untrusted")), true),
        (format!("{automatic}{}", "\n".repeat(32 << 20)), true),
    ] {
        fs::write(&path, &transcript).unwrap();
        let mut input = permission_request_input("ls");
        input["transcript_path"] = json!(path);
        assert_eq!(setup.start_hook(&input, &["--wait=0s"]).wait_for_stdout_and_stderr()[0], "");
        assert_eq!(setup.event_types().last().unwrap() == "attention.requested", asks, "{transcript:.200}");
    }
}

#[test]
#[ignore = "needs other programs"]
fn with_interactive_only_claude_code_waits_unless_it_is_in_print_mode() {
    const SCRIPTED: &str = "a scripted run does not wait";
    const WAITED: &str = "no answer arrived in time";
    let setup = HookFixture::new("claude-code");
    for (arguments, variables, flag, outcome) in [
        ("-p go", "", "--interactive-only", SCRIPTED),
        ("go --print", "TEST_AEP_FALLBACKS=1", "--interactive-only", SCRIPTED),
        ("", "CLAUDE_CODE_ENTRYPOINT=sdk-cli", "--interactive-only", SCRIPTED),
        ("-p go", "", "", WAITED),
        ("'run mkdir -p x'", "", "--interactive-only", WAITED),
        ("'run mkdir -p x'", "TEST_AEP_FALLBACKS=1 CLAUDE_CODE_ENTRYPOINT=cli", "--interactive-only", WAITED),
        ("-p --permission-prompt-tool stdio", "", "--interactive-only", WAITED),
    ] {
        let mut agent = SimulatedAgent::start(&setup, "claude", &AgentInput::TerminalWith(arguments), variables);
        let flags = format!("{AWAY} --wait=1ms {flag}");
        agent.start_hook(&permission_request_input("ls"), &flags).expect_no_decision(outcome);
    }
}
