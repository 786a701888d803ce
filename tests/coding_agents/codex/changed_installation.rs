//! An open session of the real Codex after a change to its installation or to Codex's own settings.

use std::os::unix::net::UnixStream;
use std::{fs, iter};

use serde_json::{Value, json};

use super::daemon::{
    escalated_command_arguments, final_model_reply, next_question_in_relay_and_terminal, start_codex_with_daemon,
};
use super::run_in_network_namespace;
use super::terminal::{function_call_item, reply_with_items};
use crate::agents::changed_installation::PLANTED;
use crate::agents::{ModelReply, TerminalAgent};
use crate::hooks::TempHome;
use crate::support::*;

#[test]
#[ignore = "needs a coding agent"]
fn an_open_session_of_the_real_codex_follows_a_changed_installation() {
    run_in_network_namespace(|| check_planted_secrets("/fork", |_| {}));
}

#[test]
#[ignore = "needs a coding agent"]
fn an_open_session_of_the_real_codex_that_sends_in_the_background_follows_a_changed_installation() {
    run_in_network_namespace(|| {
        check_planted_secrets(&format!("/side {PLANTED}"), |home| {
            let path = home.0.join(".codex/hooks.json");
            let hooks = fs::read_to_string(&path).unwrap();
            fs::write(path, hooks.replace("--wait-while-away", "--wait-while-away --send-in-background")).unwrap();
        });
    });
}

#[test]
#[ignore = "needs a coding agent"]
fn a_goal_of_the_real_codex_is_published_after_the_model_has_changed() {
    run_in_network_namespace(|| {
        let (mut codex, model, _daemon) = start_codex_with_daemon("", |_| {});
        model.queue_reply(final_model_reply());
        codex.next_event_of_type("run.finished");
        wait_for_completed_turns(&codex, 1);

        choose_model(&mut codex);
        type_line(&mut codex, "/goal Move all users");
        assert_eq!(codex.next_event_of_type("run.started")["data"]["prompt"], "/goal Move all users");
    });
}

#[test]
#[ignore = "needs a coding agent"]
fn a_session_of_the_real_codex_ends_although_it_has_reloaded_its_settings_without_our_hooks() {
    run_in_network_namespace(|| {
        let (mut codex, model, _daemon) = start_codex_with_daemon("", |_| {});
        model.queue_reply(final_model_reply());
        codex.next_event_of_type("run.finished");
        wait_for_completed_turns(&codex, 1);

        assert!(codex.home.aep_relay_command(&["hook", "uninstall", "codex"]).output().unwrap().status.success());
        assert_eq!(codex.next_event_of_type("error.raised")["data"]["code"], "hook-disconnected");
        reload_settings_in_daemon(&codex.home);

        type_line(&mut codex, "/quit");
        assert_eq!(codex.next_event_of_type("session.ended")["data"]["reason"], "killed");
    });
}

/// Makes the daemon reload the hooks of its open sessions, as it does when the user trusts new hooks.
fn reload_settings_in_daemon(home: &TempHome) {
    let stream = UnixStream::connect(home.0.join(".codex/app-server-control/app-server-control.sock")).unwrap();
    let (mut socket, _) = tungstenite::client("ws://localhost/", stream).unwrap();
    let edit = json!({"keyPath": "hooks.state.other.enabled", "value": true, "mergeStrategy": "upsert"});

    for (method, params) in [
        ("initialize", json!({"clientInfo": {"name": "test", "version": "1"}})),
        ("config/batchWrite", json!({"edits": [edit], "reloadUserConfig": true})),
    ] {
        socket.send(json!({"id": method, "method": method, "params": params}).to_string().into()).unwrap();

        let mut read = || serde_json::from_str::<Value>(socket.read().unwrap().to_text().unwrap()).ok();
        let response = iter::from_fn(&mut read).find(|message| message["id"] == method).unwrap();
        assert!(response.get("result").is_some(), "{response}");
    }
}

fn choose_model(codex: &mut TerminalAgent) {
    let path = codex.home.0.join(".codex/config.toml");
    let config = fs::read_to_string(&path).unwrap();

    type_line(codex, "/model");
    codex.wait_for_terminal_text("Select Model");
    press_enter_until(codex, || fs::read_to_string(&path).unwrap() != config);
}

fn check_planted_secrets(next_session: &str, configure: fn(&TempHome)) {
    let (mut codex, model, _daemon) = start_codex_with_daemon("", configure);
    model.queue_reply(final_model_reply());
    codex.next_event_of_type("run.finished");
    wait_for_completed_turns(&codex, 1);

    // The daemon was started without this variable.
    codex.reinstall_hooks("codex", &["--secret-env=DEPLOY_PIN"]);
    type_line(&mut codex, &format!("{PLANTED} first prompt"));
    assert_eq!(codex.next_event_of_type("error.raised")["subject"], "DEPLOY_PIN");
    model.queue_reply(planted_command_reply("first.txt"));
    let question = codex.next_event_of_type("attention.requested");
    codex.choose_option(&question, "allow");
    codex.next_event_of_type("tool.completed");

    // Only the monitor reports a failure.
    codex.reinstall_hooks("codex", &["--capture=metadata"]);
    let body = json!({"error": {"message": PLANTED}}).to_string();
    model.queue_reply(ModelReply { status: "400 Bad Request", body });
    assert_eq!(codex.next_event_of_type("run.failed")["capture"], "metadata");

    type_line(&mut codex, &format!("{PLANTED} second prompt"));
    model.queue_reply(planted_command_reply("second.txt"));
    let question = next_question_in_relay_and_terminal(&mut codex, "Bash");
    codex.uninstall_and_allow("codex", &question);
    assert!(!codex.project.join("second.txt").exists());

    codex.press_enter_until_file_exists("second.txt");
    let turns = completed_turns(&codex);
    model.queue_reply(final_model_reply());
    wait_for_completed_turns(&codex, turns + 1);

    // The daemon must load the hooks again for each further session.
    type_line(&mut codex, next_session);
    if next_session == "/fork" {
        codex.wait_for_terminal_text("current Git worktree");
        codex.press_keys("\r");
        codex.wait_for_terminal_text("Fork created");
        type_line(&mut codex, &format!("{PLANTED} third prompt"));
    }
    let content = json!([{"type": "output_text", "text": format!("{PLANTED} lastreply")}]);
    model.queue_reply(reply_with_items(&[json!({"type": "message", "role": "assistant", "content": content})]));
    codex.wait_for_terminal_text("lastreply");
    codex.expect_nothing_revealed();
}

/// Returns commentary, and a command that needs permission to create `file`.
fn planted_command_reply(file: &str) -> ModelReply {
    let content = json!([{"type": "output_text", "text": PLANTED}]);
    reply_with_items(&[
        json!({"type": "message", "role": "assistant", "phase": "commentary", "content": content}),
        function_call_item("exec_command", file, &escalated_command_arguments(&format!("echo {PLANTED} | tee {file}"))),
    ])
}

fn type_line(codex: &mut TerminalAgent, text: &str) {
    codex.press_keys(&format!("\x1b[200~{text}\x1b[201~\r"));
}

/// Accepts the default of each menu, of which the number depends on the model.
fn press_enter_until(codex: &mut TerminalAgent, is_done: impl Fn() -> bool) {
    let mut shown = 0;
    wait_until("the last menu has closed", || {
        let length = codex.terminal_output().len();
        if std::mem::replace(&mut shown, length) != length {
            codex.press_keys("\r");
        }
        is_done()
    });
}

fn completed_turns(codex: &TerminalAgent) -> usize {
    codex.terminal_output().matches("state=done").count()
}

fn wait_for_completed_turns(codex: &TerminalAgent, count: usize) {
    wait_until("the terminal is idle", || completed_turns(codex) >= count);
}
