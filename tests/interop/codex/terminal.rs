//! Codex in a pseudo-terminal, with the hooks of `--wait-while-away`: presence, its own questions and its failures.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use serde_json::{Value, json};

use super::{CONFIG, run_in_network_namespace, trusted_hooks};
use crate::agents::{AWAY, ModelReply, PRESENCE, ScriptedModel, TerminalAgent};
use crate::hooks::{Home, ONLY_IN_TERMINAL};
use crate::notify::{Notify, Ntfy};
use crate::support::free_address;

#[test]
#[ignore = "needs Codex and network namespaces"]
fn without_its_daemon_the_real_codex_waits_only_while_its_user_is_away() {
    run_in_network_namespace(presence_inside_the_network_namespace);
}

#[test]
#[ignore = "needs Codex, ntfy and network namespaces"]
fn the_real_codex_rings_for_its_own_question_and_a_usage_limit_but_not_for_an_automatic_review() {
    crate::support::require::program("ntfy");
    run_in_network_namespace(notifications_inside_the_network_namespace);
}

#[test]
#[ignore = "needs Codex and network namespaces"]
fn the_real_codex_exec_waits_for_an_answer_although_its_user_has_just_typed() {
    run_in_network_namespace(exec_inside_the_network_namespace);
}

fn presence_inside_the_network_namespace() {
    let (mut codex, model) = start(CONFIG, "go");

    codex.pretend_absence();
    model.reply(touch("away.txt"));
    let question = codex.hold_next_question();
    let time = |value: &Value| humantime::parse_rfc3339(value.as_str().unwrap()).unwrap();
    let wait = time(&question["data"]["expires_at"]).duration_since(time(&question["time"])).unwrap();
    assert!(wait.as_secs() > 23 * 3600, "{question}");
    codex.wait_for_screen("answer here");
    codex.answer(&question, "allow");
    codex.next("tool.completed");
    assert!(codex.project.join("away.txt").exists());

    model.reply(touch("returned.txt"));
    codex.hold_next_question();
    codex.press("\x1b[C");
    assert_eq!(codex.next("attention.timeout")["data"]["respond_via"], json!(["oob"]));
    // Codex puts off its prompt for as long as keys arrive.
    codex.wait_for_screen("Yes, proceed");
    codex.press_enter_until("returned.txt");

    model.reply(touch("desk.txt"));
    let question = codex.next("attention.requested");
    assert_eq!(question["data"]["respond_via"], json!(["oob"]));
    assert!(question["data"]["terminal_reason"].as_str().unwrap().contains("only one place"), "{question}");
    codex.press("\x1b[B");
    assert_eq!(codex.next(PRESENCE)["subject"], question["id"]);
    codex.close_terminal();
    assert_eq!(codex.next("session.ended")["data"]["reason"], "killed");
    let asked = "tool.requested attention.requested";
    codex.expect_types(&format!(
        "session.started run.started \
         {asked} control.accepted control.accepted attention.answered attention.resolved tool.completed \
         {asked} control.accepted attention.timeout tool.completed \
         {asked} attention.resolved run.cancelled session.ended"
    ));
}

fn notifications_inside_the_network_namespace() {
    let config = CONFIG.replace("[features]", "[features]\ndefault_mode_request_user_input = true");
    let (mut codex, model) = start(&format!("approvals_reviewer = \"auto_review\"\n{config}"), "go");
    let mut ntfy = Ntfy::start(free_address());
    let flags = ["--format=ntfy", "--link=http://127.0.0.1:8787", "--after=0s", "--capture=redacted"];
    let _notify = Notify::start(&codex.relay, &format!("http://{}/agents", ntfy.address), &flags);
    let mut expect_message = |parts: [&str; 2]| {
        let message = ntfy.message()["message"].to_string();
        assert!(parts.iter().all(|part| message.contains(part)), "{message}");
    };

    codex.pretend_absence();
    model.reply(touch("reviewed.txt"));
    // The reviewer uses the same model.
    let verdict = json!([{"type": "output_text", "text": r#"{"outcome":"allow"}"#}]);
    model.reply(output(&json!({"type": "message", "role": "assistant", "content": verdict})));
    codex.next("tool.completed");
    assert!(codex.project.join("reviewed.txt").exists());

    let options = json!([{"label": "SQLite", "description": "One file"}, {"label": "None", "description": "Later"}]);
    let question = json!({"id": "db", "header": "Storage", "question": "Which database?", "options": options});
    model.reply(call("request_user_input", "ask", &json!({ "questions": [question] })));
    let prompt = "Which database?\n• SQLite — One file\n• None — Later";
    let expected =
        json!({"kind": "input", "prompt": prompt, "respond_via": ["oob"], "terminal_reason": ONLY_IN_TERMINAL});
    assert_eq!(codex.next("attention.requested")["data"], expected);
    expect_message(["is waiting in the terminal", "Which database?"]);
    codex.wait_for_screen("Later");
    codex.press("\r");

    model.reply(usage_limit());
    assert_eq!(codex.next("run.failed")["data"]["reason"], "usage_limit_exceeded");
    expect_message(["failed", "hit your usage limit"]);
    codex.close_terminal();
    codex.next("session.ended");
    codex.expect_types(
        "session.started run.started tool.requested x.codex.session.permission_request tool.completed \
         tool.requested attention.requested attention.resolved tool.completed run.failed session.ended",
    );
}

fn exec_inside_the_network_namespace() {
    let (mut codex, model) = start(CONFIG, "exec --skip-git-repo-check go");
    model.reply(touch("hello.txt"));
    let question = codex.hold_next_question();
    codex.answer(&question, "allow");
    // `codex exec` exits at once after a failure, which must not look like a cancelled run.
    model.reply(usage_limit());
    codex.next("session.ended");
    assert!(codex.project.join("hello.txt").exists());
    codex.expect_types(
        "session.started run.started tool.requested attention.requested control.accepted control.accepted \
         attention.answered attention.resolved tool.completed run.failed session.ended",
    );
}

/// Starts Codex with these `arguments` and this `config`.
fn start(config: &str, arguments: &str) -> (TerminalAgent, ScriptedModel) {
    start_with(config, arguments, |_| {})
}

/// Like [`start`], but calls `configure` before the hooks are trusted.
pub(super) fn start_with(config: &str, arguments: &str, configure: fn(&Home)) -> (TerminalAgent, ScriptedModel) {
    // A request without tools asks for the session's title.
    let model = ScriptedModel::start(|request| {
        let title = json!([{"type": "output_text", "text": r#"{"title":"Test"}"#}]);
        let has_tools = request["tools"].as_array().is_some_and(|tools| !tools.is_empty());
        (!has_tools).then(|| output(&json!({"type": "message", "role": "assistant", "content": title})))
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
        fs::write(home.0.join(".codex/config.toml"), config + &trusted_hooks(home)).unwrap();
    });
    (codex, model)
}

fn output(item: &Value) -> ModelReply {
    outputs(std::slice::from_ref(item))
}

pub(super) fn outputs(items: &[Value]) -> ModelReply {
    let done = items.iter().map(|item| json!({"type": "response.output_item.done", "item": item}));
    let events = done.chain([json!({"type": "response.completed", "response": {"id": "r1"}})]);
    ModelReply::stream(events.map(|event| format!("data: {event}\n\n")).collect())
}

pub(super) fn function_call(tool: &str, id: &str, arguments: &Value) -> Value {
    json!({"type": "function_call", "call_id": id, "name": tool, "arguments": arguments.to_string()})
}

pub(super) fn call(tool: &str, id: &str, arguments: &Value) -> ModelReply {
    output(&function_call(tool, id, arguments))
}

/// Returns a reply that needs permission to create `file`.
fn touch(file: &str) -> ModelReply {
    let command = format!("touch {file}");
    let arguments = json!({"cmd": command, "justification": "Create it?", "sandbox_permissions": "require_escalated"});
    call("exec_command", file, &arguments)
}

fn usage_limit() -> ModelReply {
    ModelReply { status: "429 Too Many Requests", body: json!({"error": {"type": "usage_limit_reached"}}).to_string() }
}
