//! `--allow-cancel` with a simulated daemon that has no socket: claims, acknowledgements and failures.

use super::shared_relay::fixture_with_scoped_token;
use super::simulated_agent::{AgentInput, SimulatedAgent};
use super::*;
use crate::agents::CANCELLABLE;

const DAEMON: AgentInput = AgentInput::TerminalWith("app-server --listen unix://$PWD/missing.sock");

fn run_hook_of_turn(daemon: &mut SimulatedAgent, name: &str, turn: &str) {
    let input = hook_input(name, json!({"turn_id": turn}));
    assert_eq!(daemon.start_hook(&input, "--allow-cancel").wait_for_output(), "");
}

fn wait_for_event_of_turn(setup: &HookFixture, kind: &str, turn: &str) -> Value {
    let find = || setup.published_events().into_iter().find(|event| event["type"] == kind && event["run"] == turn);
    wait_until(kind, || find().is_some());
    find().unwrap()
}

fn cancel_command(id: &str, scope: &str) -> EventBuilder {
    command_event("control.cancel", "s").id(id).data(&json!({"scope": scope}).to_string())
}

/// Sends a command, and returns the acknowledgement or the relay's error.
fn send_command(setup: &HookFixture, command: &str) -> Value {
    let mut socket = Ws::connect_consumer(&setup.relay, r#"{"type":["control.accepted","control.rejected"]}"#);
    socket.send_text(command);
    socket.read_json()
}

fn wait_until_disconnected(setup: &HookFixture) {
    wait_until("the listener has disconnected", || setup.relay.healthz_counter("connections") == 0);
}

#[test]
#[ignore = "needs Python"]
fn a_cancel_survives_a_relay_restart_reports_its_failure_and_is_not_repeated_for_a_later_turn() {
    let mut setup = HookFixture::new("codex");
    let mut daemon = SimulatedAgent::start(&setup, "codex", &DAEMON, "");
    run_hook_of_turn(&mut daemon, "UserPromptSubmit", "first");
    let announced = wait_for_event_of_turn(&setup, CANCELLABLE, "first");
    setup.relay.kill();
    setup.restart_relay(|_| {});
    assert_eq!(wait_for_event_of_turn(&setup, CANCELLABLE, "first"), announced);

    for invalid in [
        cancel_command("stale", "run").string_field("run", "earlier"),
        cancel_command("scope", "everything"),
        cancel_command("hold", "session").json_field("hold", "true"),
    ] {
        assert_eq!(send_command(&setup, &invalid.build())["type"], "control.rejected");
    }

    let command = cancel_command("valid", "run").build();
    let accepted = send_command(&setup, &command);
    assert_eq!(accepted["type"], "control.accepted");
    let failure = wait_for_event_of_turn(&setup, "error.raised", "first");
    assert_eq!((&failure["cause"], &failure["data"]["code"]), (&"valid".into(), &"cancel-failed".into()));

    run_hook_of_turn(&mut daemon, "Interrupt", "first");
    assert_eq!(wait_for_event_of_turn(&setup, "run.cancelled", "first")["data"]["by"], "user");
    wait_until_disconnected(&setup);

    // A goal's turn has no prompt.
    run_hook_of_turn(&mut daemon, "PreToolUse", "second");
    wait_for_event_of_turn(&setup, CANCELLABLE, "second");
    assert_eq!(send_command(&setup, &command), accepted);

    drop(daemon);
    wait_until_disconnected(&setup);
    assert_eq!(setup.event_types().iter().filter(|kind| *kind == "error.raised").count(), 1);
    setup.assert_events_match_schemas();
}

#[test]
#[ignore = "needs other programs"]
fn cancel_is_unsupported_without_the_flag_without_the_daemon_and_for_other_agents() {
    for (name, program, input, flags) in [
        ("codex", "codex", DAEMON, ""),
        ("codex", "codex", AgentInput::Terminal, "--allow-cancel"),
        ("claude-code", "claude", DAEMON, "--allow-cancel"),
    ] {
        let setup = HookFixture::new(name);
        let mut agent = SimulatedAgent::start(&setup, program, &input, "");
        agent.start_hook(&hook_input("UserPromptSubmit", json!({"turn_id": "t"})), flags).wait_for_output();
        agent.start_hook(&permission_request_input("ls"), flags);
        wait_for_event_of_turn(&setup, "attention.requested", "t");

        assert_eq!(send_command(&setup, &cancel_command("c", "run").build())["code"], "unsupported");
        assert_eq!(setup.event_types(), ["run.started", "attention.requested"]);
    }
}

#[test]
#[ignore = "needs other programs"]
fn a_token_that_may_not_announce_a_turn_still_receives_answers() {
    let grants = "publish = [{ session = 's*', type = ['run.*', 'attention.*', 'control.*'] }]";
    let setup = fixture_with_scoped_token("codex", grants);
    let mut daemon = SimulatedAgent::start(&setup, "codex", &DAEMON, "AEP_TOKEN=team-secret");
    daemon.run_hook(&hook_input("UserPromptSubmit", json!({"turn_id": "t"})));

    // The listener sends the announcement and the question together.
    let mut request = permission_request_input("ls");
    request["turn_id"] = "t".into();
    let waiting = daemon.start_hook(&request, "--allow-cancel");
    let question = wait_for_event_of_turn(&setup, "attention.requested", "t");
    setup.answer_expecting_accepted(&question, &json!({"option": "allow"}));
    assert!(waiting.wait_for_output().contains(r#""behavior":"allow""#));
}

#[test]
#[ignore = "needs other programs"]
fn the_listener_disconnects_if_only_the_transcript_shows_the_end_of_a_turn() {
    let setup = fixture_with_scoped_token("codex", "publish = [{ session = 'pay-*' }]");
    let mut daemon = SimulatedAgent::start(&setup, "codex", &DAEMON, "AEP_TOKEN=team-secret");
    let transcript = setup.home.0.join("transcript");
    let prompt = hook_input("UserPromptSubmit", json!({"turn_id": "t", "transcript_path": transcript}));
    daemon.start_hook(&prompt, "--allow-cancel --session-prefix=pay-").wait_for_output();
    wait_for_event_of_turn(&setup, CANCELLABLE, "t");

    let aborted = json!({"type": "event_msg", "payload": {"type": "turn_aborted", "turn_id": "t"}});
    fs::write(transcript, aborted.to_string()).unwrap();
    wait_until_disconnected(&setup);
}
