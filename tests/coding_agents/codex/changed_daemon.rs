//! The real Codex behind a proxy that changes its daemon's messages, as a later version might.

use std::fs;
use std::net::Shutdown;
use std::os::unix::fs::symlink;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::{io, thread};

use serde_json::{Value, json};
use tungstenite::Message;

use super::daemon::{
    add_deciding_hook, append_to_file_reply, escalated_command_arguments, final_model_reply, question_prompt,
    start_codex_with_daemon, submit_prompt,
};
use super::run_in_network_namespace;
use super::terminal::tool_call_reply;
use crate::agents::TerminalAgent;
use crate::support::*;

/// Pairs of a text in the daemon's messages and its replacement.
type Changes = &'static [(&'static str, &'static str)];

const METHOD: (&str, &str) = ("/requestApproval", "/confirm");
const FLAGS: (&str, &str) = ("activeFlags", "conditions");
/// Turns the request into a notification.
const NO_REQUEST: (&str, &str) = (r#""id":"#, r#""number":"#);

/// The changes after which a command cannot be approved through the relay.
const CHANGED_APPROVALS: [(&str, Changes); 8] = [
    ("method", &[METHOD]),
    ("method_and_status", &[METHOD, FLAGS, (r#""active""#, r#""running""#)]),
    ("method_and_end", &[METHOD, ("serverRequest/resolved", "request/ended")]),
    ("parameter_names", &[METHOD, FLAGS, ("threadId", "chat"), ("itemId", "call")]),
    ("parameter_type", &[FLAGS, (r#""command":"#, r#""command":[],"line":"#)]),
    ("parameter_value", &[(r#""cwd":""#, r#""cwd":"file://"#)]),
    ("no_call_id", &[METHOD, (r#""itemId":""#, r#""itemId":"item-"#)]),
    ("no_request", &[METHOD, NO_REQUEST]),
];

#[test]
#[ignore = "needs a coding agent"]
fn a_changed_request_of_the_real_codex_shows_as_waiting_in_the_terminal_until_it_is_answered() {
    run_in_network_namespace(check_changed_requests);
}

#[test]
#[ignore = "needs a coding agent"]
fn an_unknown_request_is_no_question_while_the_real_codex_does_not_wait() {
    run_in_network_namespace(check_requests_without_a_wait);
}

#[test]
#[ignore = "needs a coding agent"]
fn a_reason_that_the_real_codex_refuses_is_reported_and_the_denial_holds() {
    run_in_network_namespace(|| {
        let (mut codex, model, _daemon) = start_codex_with_daemon("", |_| {});
        let proxy = ChangingProxy::start(&codex);
        proxy.set(&[(r#""result":{"turnId""#, r#""error":{"message""#)], None);

        model.queue_reply(append_to_file_reply("denied"));
        let permission = codex.next_event_of_type("attention.requested");
        codex.send_answer(&permission, &json!({"text": "Stay out of prod"}));
        assert_eq!(codex.next_event_of_type("error.raised")["data"]["code"], "reason-not-delivered");

        model.queue_reply(final_model_reply());
        codex.next_event_of_type("run.finished");
        assert!(!codex.project.join("denied").exists());
    });
}

fn check_changed_requests() {
    let (mut codex, model, _daemon) = start_codex_with_daemon("", add_deciding_hook);
    let proxy = ChangingProxy::start(&codex);

    for (name, changes) in CHANGED_APPROVALS {
        proxy.set(changes, None);
        // The denied call never ends, and its process must not take the next request for its own.
        model.queue_reply(append_to_file_reply(&format!("forbidden_{name}")));
        // The command runs until the question has ended, so no hook can end it.
        let command = format!("touch {name}; until [ -e {name}.end ]; do sleep 0.1; done");
        let mut arguments = escalated_command_arguments(&command);
        arguments["yield_time_ms"] = 30_000.into();
        model.queue_reply(tool_call_reply("exec_command", name, &arguments));

        let question = next_terminal_question(&mut codex, &command);
        codex.press_enter_until_file_exists(name);
        expect_answer_in_terminal(&mut codex, &question);
        fs::write(codex.project.join(format!("{name}.end")), "").unwrap();
        codex.next_event_of_type("tool.completed");

        model.queue_reply(final_model_reply());
        codex.next_event_of_type("run.finished");
        submit_prompt(&mut codex, "continue");
    }

    proxy.set(&[("item/tool/requestUserInput", "item/tool/ask")], None);
    let options = json!([{"label": "SQLite", "description": "One file"}, {"label": "None", "description": "Later"}]);
    let form = json!({"id": "db", "header": "Storage", "question": "Which database?", "options": options});
    model.queue_reply(tool_call_reply("request_user_input", "ask", &json!({"questions": [form]})));
    let question = next_terminal_question(&mut codex, "Which database?");
    codex.wait_for_terminal_text("Later");
    codex.press_keys("\r");
    expect_answer_in_terminal(&mut codex, &question);
    codex.next_event_of_type("tool.completed");

    let asked = "tool.requested attention.requested attention.resolved tool.completed";
    let turns = format!("tool.requested {asked} run.finished run.started ").repeat(CHANGED_APPROVALS.len());
    codex.expect_event_types(&format!("session.started run.started {turns}{asked}"));
}

fn check_requests_without_a_wait() {
    let (mut codex, model, _daemon) = start_codex_with_daemon("", add_deciding_hook);
    let proxy = ChangingProxy::start(&codex);
    // Each command outlasts the time after which an unmatched request becomes a question.
    let allowed_by_hook =
        |id: &str| tool_call_reply("exec_command", id, &escalated_command_arguments("sleep 5 # trusted"));

    let cases: [(Changes, &str); 2] = [(&[METHOD], "item/measure"), (&[METHOD, FLAGS], "item/tool/call")];
    for (changes, method) in cases {
        proxy.set(changes, Some(method));
        model.queue_reply(allowed_by_hook(&method.replace('/', "_")));
        codex.next_event_of_type("tool.completed");
    }

    // Codex keeps working during an asynchronous question.
    proxy.set(&[METHOD], None);
    model.queue_reply(tool_call_reply("request_user_input_async", "ask", &json!({"questions": [{"title": "Why?"}]})));
    codex.next_event_of_type("attention.requested");
    model.queue_reply(allowed_by_hook("beside_question"));
    codex.next_event_of_type("tool.completed");

    let ran = "tool.requested tool.completed";
    codex.expect_event_types(&format!("session.started run.started {ran} {ran} {ran} attention.requested {ran}"));
}

/// Returns the next question, which must show `text` and be open only in the terminal.
fn next_terminal_question(codex: &mut TerminalAgent, text: &str) -> Value {
    let question = codex.next_event_of_type("attention.requested");
    assert!(question_prompt(&question).contains(text), "{question}");
    assert_eq!(question["data"]["respond_via"], json!(["oob"]), "{question}");
    assert!(question["data"]["terminal_reason"].as_str().unwrap().contains("cannot be matched"), "{question}");
    assert_eq!(codex.relay.get("/questions").json()["questions"][0]["event"]["id"], question["id"]);
    question
}

fn expect_answer_in_terminal(codex: &mut TerminalAgent, question: &Value) {
    let resolved = codex.next_event_of_type("attention.resolved");
    assert_eq!((&resolved["subject"], &resolved["data"]["via"]), (&question["id"], &"oob".into()));
    assert_eq!(codex.relay.get("/questions").json()["questions"], json!([]));
}

/// What the proxy does to new connections.
#[derive(Clone, Copy, Default)]
struct ProxyRules {
    changes: Changes,
    /// The method of a request that follows the response to `thread/resume`, and never ends.
    extra_request: Option<&'static str>,
}

/// Stands between the daemon and the hooks. The terminal keeps its direct connection.
struct ChangingProxy {
    socket: PathBuf,
    rules: Arc<Mutex<ProxyRules>>,
}

impl ChangingProxy {
    fn start(codex: &TerminalAgent) -> Self {
        let link = codex.home.0.join(".codex/app-server-control/app-server-control.sock");
        let daemon = fs::canonicalize(&link).unwrap();
        let socket = system_scratch_path("codex.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        fs::remove_file(&link).unwrap();
        symlink(&socket, link).unwrap();

        let proxy = Self { socket, rules: Arc::default() };
        let rules = Arc::clone(&proxy.rules);
        thread::spawn(move || {
            for client in listener.incoming().map(Result::unwrap) {
                let Ok(daemon) = UnixStream::connect(&daemon) else { return };
                let rules = *rules.lock().unwrap();
                thread::spawn(move || drop(forward(&client, &daemon, rules)));
            }
        });
        proxy
    }

    fn set(&self, changes: Changes, extra_request: Option<&'static str>) {
        *self.rules.lock().unwrap() = ProxyRules { changes, extra_request };
    }
}

impl Drop for ChangingProxy {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.socket);
    }
}

/// Forwards one connection until it ends. The client's frames pass unchanged.
fn forward(client: &UnixStream, daemon: &UnixStream, rules: ProxyRules) -> Result<(), Box<dyn std::error::Error>> {
    let (mut from_daemon, _) = tungstenite::client("ws://localhost/", daemon.try_clone()?)?;
    let mut to_client = tungstenite::accept(client.try_clone()?)?;

    let (mut from_client, mut to_daemon) = (client.try_clone()?, daemon.try_clone()?);
    thread::spawn(move || {
        let _ = io::copy(&mut from_client, &mut to_daemon);
        let _ = to_daemon.shutdown(Shutdown::Both);
    });

    loop {
        let Message::Text(text) = from_daemon.read()? else { continue };
        let message: Value = serde_json::from_str(&text)?;
        // A response must keep its id.
        let changes = rules.changes.iter().filter(|change| message["method"].is_string() || **change != NO_REQUEST);
        to_client.send(Message::text(changes.fold(text.to_string(), |text, (old, new)| text.replace(old, new))))?;

        if let (Some(method), Some(thread)) = (rules.extra_request, message.pointer("/result/thread/id")) {
            let request = json!({"id": "extra", "method": method, "params": {"threadId": thread}});
            to_client.send(Message::text(request.to_string()))?;
        }
    }
}
