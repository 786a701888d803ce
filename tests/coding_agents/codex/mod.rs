//! The real Codex CLI with a scripted model: Chromium sees its session, and allows or denies its command.
//!
//! Codex runs only in a network namespace that has nothing but loopback, with an empty environment and a temporary
//! home directory. `AEP_CODEX` names the program.

mod cancel;
mod changed_daemon;
mod changed_installation;
mod closed_terminal;
mod daemon;
mod distant_relay;
mod messages;
mod notify;
mod own_hooks;
mod setup;
mod signed_out;
mod single_sign_on_servers;
mod slash_commands;
mod team_approval;
mod terminal;

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread;

use serde_json::{Value, json};

use crate::hooks::{PATIENT, TempHome};
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::network_namespace::{self, assert_isolated, read_json_request_body};
use crate::support::schemas::assert_events_valid;
use crate::support::*;

/// Names no model, because Codex chooses its tools by the model's name and users get the default one.
const CONFIG: &str = r#"
model_provider = "mock"
approval_policy = "on-request"
sandbox_mode = "read-only"
check_for_update_on_startup = false
cli_auth_credentials_store = "ephemeral"
web_search = "disabled"
analytics = { enabled = false }
feedback = { enabled = false }
otel = { exporter = "none", trace_exporter = "none", metrics_exporter = "none" }

[features]
plugins = false
remote_plugin = false
apps = false
daemon_auto_start = false
daemon_updates = false
in_app_updates = false

[model_providers.mock]
name = "mock"
base_url = "http://ADDRESS/v1"
wire_api = "responses"
"#;

#[test]
#[ignore = "needs a coding agent"]
fn the_real_codex_runs_a_command_only_if_the_watch_page_allows_it() {
    run_in_network_namespace(check_approval_on_watch_page);
}

/// Runs the body of a test that uses Codex in a new network namespace.
fn run_in_network_namespace(body: fn()) {
    require::env_variable("AEP_CODEX", "Codex");
    network_namespace::run_isolated(body);
}

fn check_approval_on_watch_page() {
    assert_isolated();
    let home = TempHome::new();
    let (model, tool_outputs) = start_scripted_model();

    // The README's steps. Nothing else can use the default port in this namespace.
    let mut install = home.aep_relay_command(&["hook", "install", "codex", "--url=http://127.0.0.1:8787", PATIENT]);
    assert!(install.args(["--wait=5m", "--wait-unattended=15s"]).output().unwrap().status.success());
    let token = fs::read_to_string(home.0.join(".config/aep-relay/token")).unwrap();
    let relay = Relay::start(|options| {
        options.token(token.trim()).env("AEP_PORT", 8787);
        options.env("AEP_HISTORY", "on").env("AEP_DATA_DIR", home.0.join("data").display());
    });
    configure_codex(&home, model);
    let url = format!("http://127.0.0.1:8787/#token={}", token.trim());
    let mut page = Page::open(&Chromium::find_executable(), &relay, &url);

    for (button, runs) in [("Allow", true), ("Deny", false)] {
        let project = home.0.join(button);
        fs::create_dir(&project).unwrap();
        let mut stream = Sse::subscribe(&relay, &[("filter", r#"{"agent":"codex"}"#)]);
        let mut exec = start_codex(&home, &project);
        page.click_element_with_text("#sessions button", "question waiting");
        page.wait_for_text(".question pre", &format!("Working directory: ~/{button}"));
        page.wait_for_text(".question .command", "touch hello.txt");
        page.wait_for_text(".question pre", "(Create hello.txt?)");
        assert!(!project.join("hello.txt").exists());
        if runs {
            page.screenshot_and_check_accessibility("watch-codex");
        }
        page.click_element_with_text(".question button:enabled", button);
        wait_until("Codex exits", || exec.try_wait().unwrap().is_some());

        assert_eq!(project.join("hello.txt").exists(), runs);
        // Codex also refuses the command if a hook gives no decision, but then without this message.
        assert_eq!(tool_outputs.recv().unwrap().contains("The user denied this request."), !runs);
        // The first acknowledgement is for the page's hold.
        let expected = "session.started run.started tool.requested attention.requested control.accepted \
                        control.accepted attention.answered attention.resolved tool.completed run.finished \
                        session.ended";
        let expected =
            expected.split(' ').map(|kind| if !runs && kind == "tool.completed" { "tool.denied" } else { kind });
        let events = expected.zip(0..).map(|(kind, seq)| {
            let event = stream.next_message().json();
            assert_eq!((&event["type"], &event["seq"]), (&kind.into(), &seq.into()), "{event}");
            event.to_string()
        });
        assert_events_valid(&events.collect::<Vec<_>>());
    }
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}

/// Points Codex at the scripted model, and trusts the installed hooks.
fn configure_codex(home: &TempHome, model: SocketAddr) {
    let config = CONFIG.replace("ADDRESS", &model.to_string());
    fs::write(home.0.join(".codex/config.toml"), &config).unwrap();
    fs::write(home.0.join(".codex/config.toml"), config + &hook_trust_settings(home)).unwrap();
}

/// Starts a turn in which Codex asks for permission to create `hello.txt` in `project`.
fn start_codex(home: &TempHome, project: &Path) -> Child {
    let mut exec = codex_command(home);
    exec.args(["exec", "--skip-git-repo-check", "make hello.txt"]).current_dir(project).stdin(Stdio::null());
    exec.spawn().unwrap()
}

fn codex_command(home: &TempHome) -> Command {
    let mut command = home.command_in_home(Path::new(&std::env::var_os("AEP_CODEX").unwrap()));
    command.env("CODEX_HOME", home.0.join(".codex")).env("PATH", "/usr/bin:/bin");
    command
}

/// Returns the settings that Codex writes when its user trusts the installed hooks.
fn hook_trust_settings(home: &TempHome) -> String {
    let mut server =
        codex_command(home).arg("app-server").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut input = server.stdin.take().unwrap();
    let mut replies = BufReader::new(server.stdout.take().unwrap()).lines();
    let mut call = |method: &str, parameters: Value| {
        writeln!(input, "{}", json!({"id": method, "method": method, "params": parameters})).unwrap();
        let mut replies = replies.by_ref().map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap());
        replies.find(|reply| reply["id"] == method).unwrap()
    };
    call("initialize", json!({"clientInfo": {"name": "test", "version": "1"}}));
    let listed = call("hooks/list", json!({"cwds": [home.0]}));
    server.kill().unwrap();
    server.wait().unwrap();
    let found = &listed["result"]["data"][0];
    assert_eq!((&found["errors"], &found["warnings"]), (&json!([]), &json!([])), "{listed}");
    let hooks = found["hooks"].as_array().unwrap();
    let ours = hooks.iter().filter(|hook| hook["command"].as_str().unwrap().contains(" hook codex "));
    assert_eq!(ours.count(), 11, "Codex knows every installed hook: {listed}");
    let statuses: Vec<&str> = hooks.iter().filter_map(|hook| hook["statusMessage"].as_str()).collect();
    assert!(matches!(statuses[..], [status] if status.starts_with("Waiting for an answer on http")), "{listed}");
    hooks
        .iter()
        .map(|hook| format!("[hooks.state.{}]\ntrusted_hash = {}\n", hook["key"], hook["currentHash"]))
        .collect()
}

/// Starts a model that asks for one command and then ends its turn. Returns its address, and the results of commands.
fn start_scripted_model() -> (SocketAddr, Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (sender, outputs) = mpsc::channel();
    thread::spawn(move || {
        for mut connection in listener.incoming().map(Result::unwrap) {
            let request = read_json_request_body(&connection);
            let mut items = request["input"].as_array().into_iter().flatten();
            let item = if let Some(output) = items.find(|item| item["type"] == "function_call_output") {
                sender.send(output["output"].to_string()).unwrap();
                json!({"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": "done"}]})
            } else {
                let arguments = json!({
                    "cmd": "touch hello.txt",
                    "justification": "Create hello.txt?",
                    "sandbox_permissions": "require_escalated",
                });
                json!({"type": "function_call", "call_id": "call_1", "name": "exec_command", "arguments": arguments.to_string()})
            };
            let done = json!({"type": "response.output_item.done", "item": item});
            let completed = json!({"type": "response.completed", "response": {"id": "r1"}});
            let head = "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nConnection: close";
            write!(connection, "{head}\r\n\r\ndata: {done}\n\ndata: {completed}\n\n").unwrap();
        }
    });
    (address, outputs)
}
