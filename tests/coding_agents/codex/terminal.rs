//! Codex in a pseudo-terminal, with the hooks of `--wait-while-away`: presence, its own questions and its failures.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use serde_json::{Value, json};

use super::daemon::final_model_reply;
use super::{CONFIG, hook_trust_settings, run_in_network_namespace};
use crate::agents::{AWAY, ModelReply, PRESENCE, ScriptedModel, TerminalAgent};
use crate::hooks::{ONLY_IN_TERMINAL, TempHome};
use crate::notify::{NotifyProcess, Ntfy};
use crate::support::free_address;

/// The id of a call that starts a subagent.
pub(super) const SPAWN_CALL: &str = "spawn";
/// Like [`SPAWN_CALL`], but the main agent then waits instead of ending its turn.
pub(super) const SPAWN_AND_SLEEP_CALL: &str = "spawn-and-sleep";

#[test]
#[ignore = "needs a coding agent"]
fn without_its_daemon_the_real_codex_waits_only_while_its_user_is_away() {
    run_in_network_namespace(check_waits_only_while_away);
}

#[test]
#[ignore = "needs a coding agent"]
fn the_real_codex_notifies_for_its_question_and_a_usage_limit_but_not_an_auto_review() {
    crate::support::require::program_path("ntfy");
    run_in_network_namespace(assert_questions_and_usage_limits_notify);
}

#[test]
#[ignore = "needs a coding agent"]
fn the_real_codex_exec_waits_for_an_answer_although_its_user_has_just_typed() {
    run_in_network_namespace(check_exec_waits_for_answer);
}

fn check_waits_only_while_away() {
    let (mut codex, model) = start_codex_in_terminal(CONFIG, "go");

    codex.simulate_absent_user();
    model.queue_reply(create_file_reply("away.txt"));
    let question = codex.send_hold_for_next_question();
    let time = |value: &Value| humantime::parse_rfc3339(value.as_str().unwrap()).unwrap();
    let wait = time(&question["data"]["expires_at"]).duration_since(time(&question["time"])).unwrap();
    assert!(wait.as_secs() > 23 * 3600, "{question}");
    codex.wait_for_terminal_text("answer here");
    codex.choose_option(&question, "allow");
    codex.next_event_of_type("tool.completed");
    assert!(codex.project.join("away.txt").exists());

    model.queue_reply(create_file_reply("returned.txt"));
    codex.send_hold_for_next_question();
    codex.press_keys("\x1b[C");
    assert_eq!(codex.next_event_of_type("attention.timeout")["data"]["respond_via"], json!(["oob"]));
    // Codex puts off its prompt for as long as keys arrive.
    codex.wait_for_terminal_text("Yes, proceed");
    codex.press_enter_until_file_exists("returned.txt");

    model.queue_reply(create_file_reply("desk.txt"));
    let question = codex.next_event_of_type("attention.requested");
    assert_eq!(question["data"]["respond_via"], json!(["oob"]));
    assert!(question["data"]["terminal_reason"].as_str().unwrap().contains("only one place"), "{question}");
    codex.press_keys("\x1b[B");
    assert_eq!(codex.next_event_of_type(PRESENCE)["subject"], question["id"]);
    codex.close_terminal();
    assert_eq!(codex.next_event_of_type("session.ended")["data"]["reason"], "killed");
    let asked = "tool.requested attention.requested";
    codex.expect_event_types(&format!(
        "session.started run.started \
         {asked} control.accepted control.accepted attention.answered attention.resolved tool.completed \
         {asked} control.accepted attention.timeout tool.completed \
         {asked} attention.resolved run.cancelled session.ended"
    ));
}

fn assert_questions_and_usage_limits_notify() {
    let config = CONFIG.replace("[features]", "[features]\ndefault_mode_request_user_input = true");
    let (mut codex, model) = start_codex_in_terminal(&format!("approvals_reviewer = \"auto_review\"\n{config}"), "go");
    let mut ntfy = Ntfy::start(free_address());
    let flags = ["--format=ntfy", "--link=http://127.0.0.1:8787", "--after=0s", "--capture=redacted"];
    let _notify = NotifyProcess::start(&codex.relay, &format!("http://{}/agents", ntfy.address), &flags);
    let mut expect_message = |parts: [&str; 2]| {
        let message = ntfy.next_message()["message"].to_string();
        assert!(parts.iter().all(|part| message.contains(part)), "{message}");
    };

    codex.simulate_absent_user();
    model.queue_reply(create_file_reply("reviewed.txt"));
    // The reviewer uses the same model.
    let verdict = json!([{"type": "output_text", "text": r#"{"outcome":"allow"}"#}]);
    model.queue_reply(reply_with_item(&json!({"type": "message", "role": "assistant", "content": verdict})));
    codex.next_event_of_type("tool.completed");
    assert!(codex.project.join("reviewed.txt").exists());

    let options = json!([{"label": "SQLite", "description": "One file"}, {"label": "None", "description": "Later"}]);
    let question = json!({"id": "db", "header": "Storage", "question": "Which database?", "options": options});
    model.queue_reply(tool_call_reply("request_user_input", "ask", &json!({ "questions": [question] })));
    let prompt = "Which database?\n• SQLite — One file\n• None — Later";
    let expected = json!({
        "kind": "input",
        "prompt": prompt,
        "prompt.task": "go",
        "respond_via": ["oob"],
        "terminal_reason": ONLY_IN_TERMINAL,
    });
    assert_eq!(codex.next_event_of_type("attention.requested")["data"], expected);
    expect_message(["is waiting in the terminal", "Which database?"]);
    codex.wait_for_terminal_text("Later");
    codex.press_keys("\r");

    model.queue_reply(usage_limit_reply());
    assert_eq!(codex.next_event_of_type("run.failed")["data"]["reason"], "usage_limit_exceeded");
    expect_message(["failed", "hit your usage limit"]);
    codex.close_terminal();
    codex.next_event_of_type("session.ended");
    codex.expect_event_types(
        "session.started run.started tool.requested x.codex.session.permission_request tool.completed \
         tool.requested attention.requested attention.resolved tool.completed run.failed session.ended",
    );
}

fn check_exec_waits_for_answer() {
    let (mut codex, model) = start_codex_in_terminal(CONFIG, "exec --skip-git-repo-check go");
    model.queue_reply(create_file_reply("hello.txt"));
    let question = codex.send_hold_for_next_question();
    codex.choose_option(&question, "allow");
    // No user can answer this, so it is not a question.
    model.queue_reply(tool_call_reply("request_user_input_async", "ask", &json!({"questions": [{"title": "Why?"}]})));
    // `codex exec` exits at once after a failure, which must not look like a cancelled run.
    model.queue_reply(usage_limit_reply());
    codex.next_event_of_type("session.ended");
    assert!(codex.project.join("hello.txt").exists());
    codex.expect_event_types(
        "session.started run.started tool.requested attention.requested control.accepted control.accepted \
         attention.answered attention.resolved tool.completed tool.requested tool.completed run.failed session.ended",
    );
}

/// Starts Codex with these `arguments` and this `config`.
fn start_codex_in_terminal(config: &str, arguments: &str) -> (TerminalAgent, ScriptedModel) {
    start_codex_in_terminal_with(config, arguments, |_| {})
}

/// Like [`start_codex_in_terminal`], but calls `configure` before the hooks are trusted.
pub(super) fn start_codex_in_terminal_with(
    config: &str,
    arguments: &str,
    configure: fn(&TempHome),
) -> (TerminalAgent, ScriptedModel) {
    let model = ScriptedModel::start(|request| {
        // The main agent ends its turn after it has started a subagent, which then gets the queued replies.
        let items = request["input"].as_array()?;
        if items.last()?["call_id"] == SPAWN_CALL {
            return Some(final_model_reply());
        }
        if items.last()?["call_id"] == SPAWN_AND_SLEEP_CALL {
            return Some(sleep_reply());
        }

        let title = json!([{"type": "output_text", "text": r#"{"title":"Test"}"#}]);
        request["text"]["format"]["schema"]["properties"]["title"]
            .is_object()
            .then(|| reply_with_item(&json!({"type": "message", "role": "assistant", "content": title})))
    });
    let program = std::env::var("AEP_CODEX").unwrap();
    let codex = TerminalAgent::start("codex", AWAY, &format!("'{program}' {arguments}"), |home| {
        // Without an installed package, Codex copies its own 400 MB before it starts the daemon.
        let packages = home.0.join(".codex/packages/app-server-daemon");
        fs::create_dir_all(&packages).unwrap();
        symlink(Path::new(&program).ancestors().nth(2).unwrap(), packages.join("current")).unwrap();
        configure(home);
        let mut config = config.replace("ADDRESS", &model.address.to_string());
        config += &format!("[projects.{}]\ntrust_level = \"trusted\"\n", json!(home.0.join("project")));
        fs::write(home.0.join(".codex/config.toml"), &config).unwrap();
        fs::write(home.0.join(".codex/config.toml"), config + &hook_trust_settings(home)).unwrap();
    });
    (codex, model)
}

fn reply_with_item(item: &Value) -> ModelReply {
    reply_with_items(std::slice::from_ref(item))
}

pub(super) fn reply_with_items(items: &[Value]) -> ModelReply {
    let done = items.iter().map(|item| json!({"type": "response.output_item.done", "item": item}));
    let events = done.chain([json!({"type": "response.completed", "response": {"id": "r1"}})]);
    ModelReply::from_sse_body(events.map(|event| format!("data: {event}\n\n")).collect())
}

pub(super) fn function_call_item(tool: &str, id: &str, arguments: &Value) -> Value {
    json!({"type": "function_call", "call_id": id, "name": tool, "arguments": arguments.to_string()})
}

pub(super) fn tool_call_reply(tool: &str, id: &str, arguments: &Value) -> ModelReply {
    reply_with_item(&function_call_item(tool, id, arguments))
}

pub(super) fn spawn_subagent_reply(call: &str) -> ModelReply {
    let mut spawn = function_call_item("spawn_agent", call, &json!({"task_name": "helper", "message": "go"}));
    spawn["namespace"] = "collaboration".into();
    reply_with_items(&[spawn])
}

/// Returns a reply that waits for the next message.
pub(super) fn sleep_reply() -> ModelReply {
    let mut sleep = function_call_item("sleep", "sleep", &json!({"duration_ms": 600_000}));
    sleep["namespace"] = "clock".into();
    reply_with_items(&[sleep])
}

/// Returns a reply that needs permission to create `file`.
pub(super) fn create_file_reply(file: &str) -> ModelReply {
    let command = format!("touch {file}");
    let arguments = json!({"cmd": command, "justification": "Create it?", "sandbox_permissions": "require_escalated"});
    tool_call_reply("exec_command", file, &arguments)
}

pub(super) fn usage_limit_reply() -> ModelReply {
    ModelReply { status: "429 Too Many Requests", body: json!({"error": {"type": "usage_limit_reached"}}).to_string() }
}
