//! Codex's daemon continues a task after its terminal has closed, and the relay still answers its questions.

use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use serde_json::{Value, json};

use super::daemon::{
    append_to_file_reply, escalated_command_arguments, expect_forwarded_message, final_model_reply,
    next_question_in_relay_and_terminal, question_prompt, start_codex_with_daemon, wait_for_transcript_record,
};
use super::run_in_network_namespace;
use super::terminal::{SPAWN_CALL, reply_with_items, sleep_reply, spawn_subagent_reply, tool_call_reply};
use crate::agents::TerminalAgent;
use crate::hooks::TOKEN;
use crate::notify::{NotifyProcess, Ntfy};
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::*;

/// Longer than our monitor or the test's daemon needs to end a session that it takes for abandoned.
const ABANDON_TIME: Duration = Duration::from_secs(5);

#[test]
#[ignore = "needs a coding agent"]
fn the_page_approves_commands_of_the_real_codex_after_its_terminal_has_closed() {
    run_in_network_namespace(|| {
        let (mut codex, model, _daemon) = start_codex_with_daemon("", |_| {});
        model.queue_reply(append_to_file_reply("before"));
        next_question_in_relay_and_terminal(&mut codex, "echo before");
        codex.close_terminal();
        thread::sleep(ABANDON_TIME);

        // The default model calls its tools from a script.
        let script = format!("await tools.exec_command({})", escalated_command_arguments("echo after >> after"));
        let call = json!({"type": "custom_tool_call", "call_id": "script", "name": "exec", "input": script});
        model.queue_reply(reply_with_items(&[call]));

        let url = format!("http://{}/#token={TOKEN}", codex.relay.address());
        let mut page = Page::open(&Chromium::find_executable(), &codex.relay, &url);
        for name in ["before", "after"] {
            page.wait_for_text(".question .command", &format!("echo {name}"));
            page.click_element_with_text(".question button:enabled", "Allow");
            codex.next_event_of_type("tool.completed");
            assert!(codex.project.join(name).exists());
        }

        model.queue_reply(final_model_reply());
        expect_end_of_session_and_processes(&mut codex, "normal");
    });
}

#[test]
#[ignore = "needs a coding agent"]
fn after_quit_input_for_a_command_of_the_real_codex_is_answerable_until_the_daemon_ends() {
    run_in_network_namespace(|| {
        let (mut codex, model, daemon) = start_codex_with_daemon("", |_| {});
        quit_terminal(&mut codex);

        let mut command = escalated_command_arguments("cat > typed");
        command["tty"] = true.into();
        command["yield_time_ms"] = 250.into();
        let script = format!(
            r#"// @exec: {{"yield_time_ms": 600000}}
            const {{session_id}} = await tools.exec_command({command});
            for (const chars of ["denied\n", "it's allowed\n", "unanswered\n"])
                try {{ await tools.write_stdin({{session_id, chars}}); }} catch {{}}"#
        );
        let call = json!({"type": "custom_tool_call", "call_id": "script", "name": "exec", "input": script});
        model.queue_reply(reply_with_items(&[call]));
        for (text, option) in [("cat > typed", "allow"), ("denied", "deny"), ("it's allowed", "allow")] {
            let question = next_shared_question(&mut codex);
            assert!(question_prompt(&question).contains(text), "{question}");
            codex.choose_option(&question, option);
        }
        let typed = codex.project.join("typed");
        wait_until("the input has arrived", || fs::read_to_string(&typed).is_ok_and(|text| text == "it's allowed\n"));

        next_shared_question(&mut codex);
        drop(daemon);
        expect_end_of_session_and_processes(&mut codex, "killed");
    });
}

#[test]
#[ignore = "needs a coding agent"]
fn a_subagent_of_the_real_codex_is_answerable_without_a_terminal_while_its_parent_is_idle() {
    run_in_network_namespace(|| {
        let (mut codex, model, _daemon) = start_codex_with_daemon("", |_| {});
        model.queue_reply(spawn_subagent_reply(SPAWN_CALL));

        // A key ends the hook's wait, and a shared question replaces the first one.
        codex.simulate_absent_user();
        model.queue_reply(append_to_file_reply("delegated"));
        let moved = codex.send_hold_for_next_question();
        codex.press_keys("\x1b[C");
        assert_eq!(codex.next_event_of_type("attention.resolved")["subject"], moved["id"]);
        let question = next_shared_question(&mut codex);
        codex.close_terminal();
        thread::sleep(ABANDON_TIME);

        model.queue_reply(append_to_file_reply("denied"));
        codex.choose_option(&question, "allow");
        assert_eq!(codex.next_event_of_type("attention.resolved")["data"]["resolution"], "answered");
        wait_until("the command has run", || codex.project.join("delegated").exists());

        let question = codex.send_hold_for_next_question();
        thread::sleep(ABANDON_TIME);
        codex.send_answer(&question, &json!({"text": "Ask the gardener"}));
        wait_until("the subagent's transcript has the reason", || {
            let mut search = Command::new("grep");
            search.args(["-rq", "Rejected.*Ask the gardener"]).arg(codex.home.0.join(".codex/sessions"));
            search.status().unwrap().success()
        });
    });
}

#[test]
#[ignore = "needs a coding agent"]
fn multiple_choice_questions_of_the_real_codex_notify_and_are_answerable_without_a_terminal() {
    require::program_path("ntfy");
    run_in_network_namespace(|| {
        let (mut codex, model, _daemon) = start_codex_with_daemon("", |_| {});
        let mut ntfy = Ntfy::start(free_address());
        let flags = ["--format=ntfy", "--after=1s", "--capture=redacted"];
        let _notify = NotifyProcess::start(&codex.relay, &format!("http://{}/agents", ntfy.address), &flags);

        codex.next_event_of_type("run.started");
        codex.wait_for_terminal_text("interrupt");
        codex.press_keys("\x03");
        codex.wait_for_terminal_text("Run in background");
        codex.press_keys("2");
        codex.wait_for_terminal_text("Any running work continues");
        codex.close_terminal();

        let questions = json!({"questions": [
            {"title": "Database?", "options": ["None", "SQLite"]},
            {"title": "Name?"},
            {"title": "Workers?", "options": ["Four", "Eight"]},
        ]});
        model.queue_reply(tool_call_reply("request_user_input_async", "ask", &questions));
        let asynchronous = next_shared_question(&mut codex);
        assert_eq!(asynchronous["data"]["fields"][0]["choices"][1]["label"], "SQLite");
        let message = ntfy.next_message()["message"].to_string();
        assert!(message.contains("is waiting for an answer") && message.contains("Database?"), "{message}");

        // The first question stays open during another call.
        let options = json!([{"label": "Red", "description": "Warm"}, {"label": "Blue", "description": "Cold"}]);
        let question = json!({"id": "colour", "header": "Theme", "question": "Colour?", "options": options});
        model.queue_reply(tool_call_reply("request_user_input", "block", &json!({"questions": [question]})));
        let blocking = next_shared_question(&mut codex);
        codex.send_answer(&blocking, &json!({"values": {"1": "option-2"}}));
        let completed = codex.next_event_of_type("tool.completed")["data"].to_string();
        assert!(!completed.contains("Blue"), "`redacted` omits a tool's output: {completed}");
        let result = wait_for_transcript_record(&codex, r#""function_call_output".*"call_id":"block""#);
        assert!(result.contains("colour") && result.contains("Blue"), "{result}");

        model.queue_reply(tool_call_reply("request_user_input_async", "ignored", &questions));
        let ignored = next_shared_question(&mut codex);
        model.queue_reply(sleep_reply());
        codex.next_event_of_type("tool.requested");
        codex.send_answer(&asynchronous, &json!({"values": {"1": "option-2", "2": "shop", "3": "2"}}));
        let message = expect_forwarded_message(&mut codex, "SQLite");
        assert!(message.contains("SQLite") && message.contains("shop"), "{message}");
        assert!(!message.contains("Eight"), "a typed number has chosen an option: {message}");

        model.queue_reply(final_model_reply());
        let resolved = codex.next_event_of_type("attention.resolved");
        assert_eq!((&resolved["subject"], &resolved["data"]["resolution"]), (&ignored["id"], &"dismissed".into()));
        expect_end_of_session_and_processes(&mut codex, "normal");
    });
}

#[test]
#[ignore = "needs a coding agent"]
fn the_question_of_a_real_codex_subagent_that_outlives_its_session_ends_with_the_daemon() {
    run_in_network_namespace(|| {
        let (mut codex, model, daemon) = start_codex_with_daemon("", |_| {});
        model.queue_reply(spawn_subagent_reply(SPAWN_CALL));
        codex.next_event_of_type("run.finished");
        codex.close_terminal();
        codex.next_event_of_type("session.ended");

        model.queue_reply(append_to_file_reply("late"));
        codex.next_event_of_type("attention.requested");
        drop(daemon);
        expect_end_of_session_and_processes(&mut codex, "killed");
    });
}

/// Leaves Codex's terminal during the first turn.
fn quit_terminal(codex: &mut TerminalAgent) {
    codex.next_event_of_type("run.started");
    codex.press_keys("\x1b[200~/quit\x1b[201~\r");
    codex.wait_for_terminal_text("Any running work continues");
    codex.close_terminal();
}

fn next_shared_question(codex: &mut TerminalAgent) -> Value {
    let question = codex.next_event_of_type("attention.requested");
    assert_eq!(question["data"]["respond_via"], json!(["control", "oob"]), "{question}");
    question
}

fn expect_end_of_session_and_processes(codex: &mut TerminalAgent, reason: &str) {
    assert_eq!(codex.next_event_of_type("session.ended")["data"]["reason"], reason);

    let home = format!("{}/", codex.home.0.display());
    wait_until("the hooks' processes have exited", || {
        let processes = fs::read_dir("/proc").unwrap().flatten();
        let mut lines = processes.filter_map(|process| fs::read_to_string(process.path().join("cmdline")).ok());
        !lines.any(|line| line.contains("\0hook\0codex\0") && line.contains(&home))
    });
}
