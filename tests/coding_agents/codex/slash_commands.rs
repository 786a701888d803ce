//! The task, the commentary and the end of the turns that the real Codex's slash commands begin.

use serde_json::{Value, json};

use super::cancel::{expect_cancelled, send_cancel};
use super::daemon::{
    RunningDaemon, allow_cancel, escalated_command_arguments, final_model_reply, start_codex_with_daemon,
    wait_for_transcript_record,
};
use super::run_in_network_namespace;
use super::terminal::{function_call_item, reply_with_items, usage_limit_reply};
use crate::agents::{CANCELLABLE, ScriptedModel, TerminalAgent};
use crate::support::*;

#[test]
#[ignore = "needs a coding agent"]
fn a_goal_of_the_real_codex_becomes_the_task_and_a_cancel_pauses_it() {
    run_in_network_namespace(|| {
        let (mut codex, model, _daemon) = start_idle_codex();
        let started = start_turn(&mut codex, "/goal Move all users");
        assert_eq!(started["data"], json!({"trigger": "user", "prompt": "/goal Move all users"}));
        assert_eq!(codex.next_event_of_type(CANCELLABLE)["run"], started["run"]);

        model.queue_reply(final_model_reply());
        let continued = codex.next_event_of_type("run.started");
        assert_eq!(continued["data"], json!({"trigger": "agent"}));

        model.queue_reply(reply_with_items(&[
            json!({"type": "reasoning", "summary": [{"type": "summary_text", "text": "Thinking"}]}),
            message_item("commentary", "Connecting with DB_PASSWORD=hunter2hunter2"),
            function_call_item("exec_command", "drop", &escalated_command_arguments("echo drop table")),
        ]));
        let status = codex.next_event_of_type("progress.status");
        assert_eq!(status["data"]["message"], "Connecting with DB_PASSWORD=[REDACTED:secret]");
        assert_eq!(codex.next_event_of_type("attention.requested")["data"]["prompt.task"], "/goal Move all users");

        let accepted = send_cancel(&codex, &continued["session"], None);
        expect_cancelled(&mut codex, &continued, &accepted);
        wait_for_transcript_record(&codex, r#""thread_goal_updated".*"status":"paused""#);
        let is_idle = || codex.terminal_output().rsplit("state=").next().unwrap().starts_with("idle");
        wait_until("the terminal is idle", is_idle);

        // This turn runs no hook at all.
        assert_eq!(start_turn(&mut codex, "/goal resume")["data"], started["data"]);
        model.queue_reply(usage_limit_reply());
        assert_eq!(codex.next_event_of_type("run.failed")["data"]["error.message.task"], "/goal Move all users");
    });
}

#[test]
#[ignore = "needs a coding agent"]
fn a_review_of_the_real_codex_becomes_the_task_and_ends_with_its_verdict_or_an_interrupt() {
    run_in_network_namespace(|| {
        let (mut codex, model, _daemon) = start_idle_codex();
        let started = start_turn(&mut codex, "/review the parser");
        let output = json!({"findings": [], "overall_explanation": "No defects"});
        model.queue_reply(reply_with_items(&[message_item("final_answer", &output.to_string())]));

        let finished = codex.next_event_of_type("run.finished");
        assert_eq!(finished["run"], started["run"]);
        assert_eq!(finished["data"], json!({"summary": "No defects", "summary.task": "/review the parser"}));
        wait_for_completed_turns(&codex, 2);

        let started = start_turn(&mut codex, "/review the lexer");
        codex.next_event_of_type(CANCELLABLE);
        let accepted = send_cancel(&codex, &started["session"], None);
        expect_cancelled(&mut codex, &started, &accepted);
    });
}

#[test]
#[ignore = "needs a coding agent"]
fn init_and_plan_of_the_real_codex_are_prompts_and_compact_publishes_no_summary() {
    run_in_network_namespace(|| {
        let (mut codex, model, _daemon) = start_idle_codex();
        type_command(&mut codex, "/compact");
        model.queue_reply(reply_with_items(&[message_item("commentary", "The conversation so far")]));
        codex.next_event_of_type("session.compacted");

        let plan = "/plan Move all users to the new database";
        for (turns, command, task) in [(2, "/init", "Generate a file"), (3, plan, "Move all users")] {
            wait_for_completed_turns(&codex, turns);
            start_turn(&mut codex, command);
            model
                .queue_reply(reply_with_items(&[message_item("commentary", task), message_item("final_answer", "ok")]));

            assert_eq!(codex.next_event_of_type("progress.status")["data"]["message"], task);
            let finished = codex.next_event_of_type("run.finished");
            assert!(finished["data"]["summary.task"].as_str().unwrap().starts_with(task), "{finished}");
        }

        let events = Sse::replay(&codex.relay, &[("from", "all")]);
        assert!(events.iter().all(|event| !event.json().to_string().contains("so far")));
    });
}

/// Starts Codex, and completes the turn of its first prompt.
fn start_idle_codex() -> (TerminalAgent, ScriptedModel, RunningDaemon) {
    let (mut codex, model, daemon) = start_codex_with_daemon("", allow_cancel);
    model.queue_reply(final_model_reply());
    codex.next_event_of_type("run.finished");
    wait_for_completed_turns(&codex, 1);
    (codex, model, daemon)
}

/// Waits until the terminal has reported the end of `count` turns. It refuses some commands during a turn.
fn wait_for_completed_turns(codex: &TerminalAgent, count: usize) {
    wait_until("the terminal is idle", || codex.terminal_output().matches("state=done").count() >= count);
}

fn type_command(codex: &mut TerminalAgent, command: &str) {
    codex.press_keys(&format!("\x1b[200~{command}\x1b[201~\r"));
}

/// Types a command, and returns its `run.started`.
fn start_turn(codex: &mut TerminalAgent, command: &str) -> Value {
    type_command(codex, command);
    codex.next_event_of_type("run.started")
}

fn message_item(phase: &str, text: &str) -> Value {
    json!({"type": "message", "role": "assistant", "phase": phase, "content": [{"type": "output_text", "text": text}]})
}
