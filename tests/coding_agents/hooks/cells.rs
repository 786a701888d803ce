//! Hooks whose key is moving, or belongs to another cell than the one that they reach.

use super::backlog::{KEPT, sequence_numbers, tool_call_input, with_session_id};
use super::*;
use crate::support::two_cells::{MOVING, TwoCells};

fn start_hook(home: &TempHome, url: &str, flags: &[&str], input: &Value) -> HookProcess {
    let mut command = home.aep_relay_command(&["hook", "claude-code", "--url", url, PATIENT]);
    HookProcess::start(command.args(flags).env("AEP_TOKEN", TOKEN), &input.to_string())
}

fn stored_sequence_numbers(relay: &Relay, session: &str) -> Vec<u64> {
    sequence_numbers(relay.get(&format!("/history?session={session}")).json()["events"].as_array().unwrap())
}

#[test]
fn the_events_of_a_move_wait_in_the_backlog_and_reach_the_new_cell_without_another_hook() {
    let (cells, home) = (TwoCells::start(), TempHome::new());
    let hook = |input: &Value| start_hook(&home, &cells.url("/k/acme"), &["--session-prefix=acme/"], input);

    cells.reload_relays(MOVING);
    hook(&tool_call_input(0)).expect_no_decision(KEPT);
    cells.reload_relays("east");
    hook(&tool_call_input(1)).expect_no_decision("wrong-cell");
    hook(&permission_request_input("ls")).expect_no_decision("wrong-cell");
    hook(&hook_input("SessionEnd", json!({}))).expect_no_decision(KEPT);

    cells.reload_proxy("east");
    wait_until("the session ends", || cells.east.get("/history?session=acme/s").text().contains("session.ended"));
    let stored = stored_sequence_numbers(&cells.east, "acme/s");
    assert!(stored.len() >= 3 && stored.iter().copied().eq(0..stored.len() as u64), "{stored:?}");
}

#[test]
fn an_open_question_is_answered_in_the_keys_new_cell() {
    let (cells, home) = (TwoCells::start(), TempHome::new());
    let open_question = |relay: &Relay| {
        let read = || relay.get("/questions").json()["questions"][0].clone();
        wait_until("the question can be answered", || read()["answerable"] == true);
        read()["event"].take()
    };
    let flags = ["--session-prefix=acme/", "--wait=5m"];
    let hook = start_hook(&home, &cells.url("/k/acme"), &flags, &permission_request_input("ls"));
    let question = open_question(&cells.west);

    cells.reload_relays(MOVING);
    cells.assign_key_to_east();
    assert_eq!(open_question(&cells.east)["id"], question["id"]);

    let mut answer = home.aep_relay_command(&["send", "acme/s", "control.attention.respond", "--option=allow"]);
    answer.args(["--subject", question["id"].as_str().unwrap(), "--url", &cells.url("/k/acme")]);
    program::expect_success(answer.env("AEP_TOKEN", TOKEN));
    assert_eq!(hook.wait_for_json_output()["decision"]["behavior"], "allow");
}

#[test]
fn a_session_of_another_cell_does_not_hold_up_the_others_in_its_backlog() {
    let (cells, home) = (TwoCells::start(), TempHome::new());
    let hook = |session, input| start_hook(&home, &cells.url(""), &[], &with_session_id(session, input));

    cells.reload_relays(MOVING);
    hook("acme/s", tool_call_input(0)).expect_no_decision(KEPT);
    cells.reload_relays("east");
    hook("acme/s", hook_input("SessionEnd", json!({}))).expect_no_decision(KEPT);
    assert_eq!(hook("other", tool_call_input(0)).wait_for_stdout_and_stderr(), ["", ""]);
    assert_eq!(stored_sequence_numbers(&cells.west, "other"), [0]);

    cells.reload_relays("west");
    wait_until("the kept events arrive", || stored_sequence_numbers(&cells.west, "acme/s") == [0, 1]);
}

#[test]
fn install_refuses_hooks_whose_sessions_belong_to_another_cell() {
    let cells = TwoCells::start();
    cells.assign_key_to_east();

    // A name without a slash belongs to the default cell, whatever it begins with.
    for (path, prefix, owner) in [
        ("", None, None),
        ("", Some("acme-"), None),
        ("", Some("acme/"), Some("east")),
        ("/k/acme", Some("acme/ann-"), None),
        ("/k/acme", Some("acme"), Some("west")),
        ("/k/acme", None, Some("west")),
    ] {
        let home = TempHome::new();
        let mut command = home.aep_relay_command(&["hook", "install", "codex", "--url", &cells.url(path), PATIENT]);
        command.args(prefix.map(|prefix| format!("--session-prefix={prefix}"))).env("AEP_TOKEN", TOKEN);
        let output = command.output().unwrap();

        let is_installed = home.0.join(".codex/hooks.json").exists();
        assert_eq!([output.status.success(), is_installed], [owner.is_none(); 2], "{path} {prefix:?}: {output:?}");
        let errors = String::from_utf8(output.stderr).unwrap();
        let is_explained = |owner| errors.contains(owner) && errors.contains("--session-prefix KEY/");
        assert!(owner.map_or(errors.is_empty(), is_explained), "{errors}");
    }
}
