//! `control.cancel` stops a turn in the real Codex's daemon, with its subagents and its commands.

use std::fs;

use serde_json::{Value, json};

use super::daemon::{
    allow_cancel, append_to_file_reply, escalated_command_arguments, final_model_reply, start_codex_with_daemon,
    submit_prompt, wait_for_transcript_record,
};
use super::run_in_network_namespace;
use super::terminal::{SPAWN_AND_SLEEP_CALL, SPAWN_CALL, reply_with_items, spawn_subagent_reply, tool_call_reply};
use crate::agents::{CANCELLABLE, ModelReply, TerminalAgent};
use crate::hooks::TOKEN;
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::schemas::assert_events_valid;
use crate::support::*;

#[test]
#[ignore = "needs a coding agent"]
fn the_page_on_a_phone_stops_the_real_codex_and_its_running_command() {
    run_in_network_namespace(|| {
        let (mut codex, model, _daemon) = start_codex_with_daemon("", allow_cancel);
        let turn = codex.next_event_of_type(CANCELLABLE);
        let url = format!("http://{}/#token={TOKEN}", codex.relay.address());
        let mut page = Page::open(&Chromium::find_executable(), &codex.relay, &url);
        page.resize(390, 844);
        page.click_element_with_text("#sessions button", "project");

        // The default model calls its tools from a script, which must not continue once its command is killed.
        let [sleep, next] = ["sleep 600", "touch never"].map(escalated_command_arguments);
        let script = format!(
            r#"// @exec: {{"yield_time_ms": 600000}}
            let {{session_id}} = await tools.exec_command({sleep});
            while (session_id) ({{session_id}} = await tools.write_stdin({{session_id, chars: ""}}));
            await tools.exec_command({next});"#
        );
        let call = json!({"type": "custom_tool_call", "call_id": "script", "name": "exec", "input": script});
        model.queue_reply(reply_with_items(&[call]));
        page.click_element_with_text(".question button:enabled", "Allow");
        codex.next_event_of_type("attention.resolved");
        wait_until("the command runs", || is_sleeping(&codex, 600));

        page.click_element_with_text("#commands button", "Cancel run");
        page.click_element_with_text("#commands button", "Really cancel?");
        let accepted = codex.next_event_of_type("control.accepted");
        expect_cancelled(&mut codex, &turn, &accepted);
        wait_until("the command has ended", || !is_sleeping(&codex, 600));

        page.wait_until_true("there is nothing to cancel", "!document.querySelector('#commands button')");
        let events = Sse::replay(&codex.relay, &[("from", "all")]);
        assert!(events.iter().all(|event| event.json()["data"]["args_redacted"]["command"] != "touch never"));
        assert_eq!(page.take_browser_errors(), Vec::<String>::new());
    });
}

#[test]
#[ignore = "needs a coding agent"]
fn send_cancels_a_turn_of_the_real_codex_at_a_question_and_spares_the_command_of_an_earlier_turn() {
    run_in_network_namespace(|| {
        let (mut codex, model, _daemon) = start_codex_with_daemon("", allow_cancel);
        let first = codex.next_event_of_type(CANCELLABLE);
        model.queue_reply(background_sleep_reply(601));
        allow_sleep(&mut codex, 601);
        model.queue_reply(final_model_reply());
        // A prompt during the `Stop` hook would continue the same turn.
        wait_for_transcript_record(&codex, r#""type":"task_complete""#);
        codex.next_event_of_type("run.finished");

        submit_prompt(&mut codex, "again");
        let second = codex.next_event_of_type(CANCELLABLE);
        model.queue_reply(background_sleep_reply(602));
        allow_sleep(&mut codex, 602);
        model.queue_reply(append_to_file_reply("never"));
        let question = codex.next_event_of_type("attention.requested");

        assert_eq!(send_cancel(&codex, &first["session"], first["run"].as_str())["type"], "control.rejected");
        let accepted = send_cancel(&codex, &second["session"], None);
        let resolved = codex.next_event_of_type("attention.resolved");
        assert_eq!((&resolved["subject"], &resolved["data"]["resolution"]), (&question["id"], &"dismissed".into()));
        expect_cancelled(&mut codex, &second, &accepted);

        wait_until("the turn's command has ended", || !is_sleeping(&codex, 602));
        wait_until("the listener has disconnected", || codex.relay.healthz_counter("connections") == 1);
        assert!(is_sleeping(&codex, 601) && !codex.project.join("never").exists());

        wait_for_transcript_record(&codex, &format!(r#""type":"turn_aborted".*"turn_id":{}"#, second["run"]));

        // The session continues. This turn waits for the model, and its end is the next one that is reported.
        submit_prompt(&mut codex, "once more");
        let third = codex.next_event_of_type(CANCELLABLE);
        let accepted = send_cancel(&codex, &third["session"], third["run"].as_str());
        expect_cancelled(&mut codex, &third, &accepted);
    });
}

#[test]
#[ignore = "needs a coding agent"]
fn cancelling_a_run_of_the_real_codex_stops_its_subagent_and_that_subagents_command() {
    run_in_network_namespace(|| {
        let (mut codex, model, _daemon) = start_codex_with_daemon("", allow_cancel);
        let main = codex.next_event_of_type(CANCELLABLE);
        model.queue_reply(spawn_subagent_reply(SPAWN_AND_SLEEP_CALL));
        let delegated = codex.next_event_of_type(CANCELLABLE);
        model.queue_reply(background_sleep_reply(600));
        allow_sleep(&mut codex, 600);

        let accepted = send_cancel(&codex, &main["session"], main["run"].as_str());
        expect_cancelled(&mut codex, &main, &accepted);
        expect_cancelled(&mut codex, &delegated, &accepted);
        codex.next_event_of_type("delegation.subagent.stopped");
        wait_until("the command has ended", || !is_sleeping(&codex, 600));
    });
}

#[test]
#[ignore = "needs a coding agent"]
fn a_waiting_subagent_of_the_real_codex_can_be_cancelled_after_the_main_turn() {
    run_in_network_namespace(|| {
        let (mut codex, model, _daemon) = start_codex_with_daemon("", allow_cancel);
        model.queue_reply(spawn_subagent_reply(SPAWN_CALL));
        codex.next_event_of_type("run.finished");
        codex.simulate_absent_user();
        model.queue_reply(append_to_file_reply("never"));
        let question = codex.send_hold_for_next_question();

        let accepted = send_cancel(&codex, &question["session"], None);
        expect_cancelled(&mut codex, &question, &accepted);
        wait_until("the listener has disconnected", || codex.relay.healthz_counter("connections") == 1);
        assert_eq!(codex.relay.get("/questions").json()["questions"], json!([]));
        assert!(!codex.project.join("never").exists());
    });
}

#[test]
#[ignore = "needs a coding agent"]
fn a_cancel_that_the_real_codexs_frozen_daemon_ignores_reports_its_failure_and_can_be_repeated() {
    run_in_network_namespace(|| {
        let (mut codex, _model, daemon) = start_codex_with_daemon("", allow_cancel);
        let turn = codex.next_event_of_type(CANCELLABLE);

        daemon.send_signal("-STOP");
        let accepted = send_cancel(&codex, &turn["session"], turn["run"].as_str());
        let failure = codex.next_event_of_type("error.raised");
        assert_eq!((&failure["run"], &failure["cause"]), (&turn["run"], &accepted["cause"]));
        assert_eq!(failure["data"]["code"], "cancel-failed");

        daemon.send_signal("-CONT");
        let accepted = send_cancel(&codex, &turn["session"], turn["run"].as_str());
        expect_cancelled(&mut codex, &turn, &accepted);
    });
}

/// Runs the manual's command, and returns the acknowledgement.
pub(super) fn send_cancel(codex: &TerminalAgent, session: &Value, run: Option<&str>) -> Value {
    let mut send = codex.home.aep_relay_command(&["send", session.as_str().unwrap(), "cancel", "--json"]);
    send.arg(format!("--url=http://{}", codex.relay.address())).args(run.map(|run| format!("--run={run}")));
    let output = send.env("AEP_TOKEN", TOKEN).output().unwrap();
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
}

/// Expects the run of `event` to be the next one that is cancelled, by the command that was `accepted`.
#[track_caller]
pub(super) fn expect_cancelled(codex: &mut TerminalAgent, event: &Value, accepted: &Value) {
    assert_eq!(accepted["type"], "control.accepted");
    let cancelled = codex.next_event_of_type("run.cancelled");
    assert_eq!((&cancelled["run"], &cancelled["cause"]), (&event["run"], &accepted["cause"]));
    assert_eq!(cancelled["data"], json!({"by": "control"}));
    assert_events_valid(&[accepted.to_string(), cancelled.to_string()]);
}

/// Returns a reply that starts `sleep`, and lets the model continue meanwhile.
fn background_sleep_reply(seconds: u32) -> ModelReply {
    let mut arguments = escalated_command_arguments(&format!("sleep {seconds}"));
    arguments["yield_time_ms"] = 250.into();
    tool_call_reply("exec_command", &format!("sleep{seconds}"), &arguments)
}

fn allow_sleep(codex: &mut TerminalAgent, seconds: u32) {
    let question = codex.next_event_of_type("attention.requested");
    codex.choose_option(&question, "allow");
    wait_until("the command runs", || is_sleeping(codex, seconds));
}

fn is_sleeping(codex: &TerminalAgent, seconds: u32) -> bool {
    let project = codex.project.canonicalize().unwrap();
    fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.path()).any(|process| {
        fs::read_to_string(process.join("cmdline")).is_ok_and(|line| line == format!("sleep\0{seconds}\0"))
            && fs::read_link(process.join("cwd")).is_ok_and(|directory| directory == project)
    })
}
