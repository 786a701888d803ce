//! Codex with its daemon, which is the default: the terminal and the relay ask at once, and the first answer wins.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};

use super::terminal::{function_call_item, reply_with_items, start_codex_in_terminal_with, tool_call_reply};
use super::{CONFIG, run_in_network_namespace};
use crate::agents::{ModelReply, PRESENCE, ScriptedModel, TerminalAgent, set_terminal_idle};
use crate::hooks::{TOKEN, TempHome};
use crate::notify::{NotifyProcess, Ntfy};
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::*;

/// An MCP server with the tool `send-note`, which appends its argument `to` to the file `notes`.
const MCP_SERVER: &str = r#"
while read -r line; do
    id=$(printf %s "$line" | sed -n 's/^{"jsonrpc":"2.0","id":\([0-9]*\).*/\1/p')
    case $line in
    *'"initialize"'*) result='{"protocolVersion":"2025-06-18","capabilities":{"tools":{}},"serverInfo":{"name":"n","version":"1"}}' ;;
    *'"tools/list"'*) result='{"tools":[{"name":"send-note","inputSchema":{"type":"object"},"annotations":{"destructiveHint":true}}]}' ;;
    *'"tools/call"'*) result='{"content":[]}'; printf '%s\n' "$line" | sed 's/.*"to":"\([a-z]*\)".*/\1/' >> notes ;;
    *) result='{}' ;;
    esac
    [ -z "$id" ] || echo "{\"jsonrpc\":\"2.0\",\"id\":$id,\"result\":$result}"
done
"#;

#[test]
#[ignore = "needs a coding agent"]
fn the_real_codex_runs_a_command_once_whether_the_page_or_the_terminal_or_both_allow_it() {
    run_in_network_namespace(check_first_answer_wins);
}

#[test]
#[ignore = "needs a coding agent"]
fn an_answer_reaches_only_the_request_of_the_real_codex_that_was_shown() {
    run_in_network_namespace(check_answers_reach_their_requests);
}

#[test]
#[ignore = "needs a coding agent"]
fn the_real_codex_notifies_only_for_a_question_that_its_user_leaves_unanswered() {
    require::program_path("ntfy");
    run_in_network_namespace(assert_only_unanswered_questions_notify);
}

#[test]
#[ignore = "needs a coding agent"]
fn the_real_codex_asks_nobody_about_a_request_that_another_hook_decides() {
    run_in_network_namespace(assert_no_question_if_another_hook_decides);
}

#[test]
#[ignore = "needs a coding agent"]
fn a_question_of_the_real_codex_moves_to_the_terminal_if_a_background_process_is_killed() {
    run_in_network_namespace(assert_question_outlives_killed_helpers);
}

fn assert_question_outlives_killed_helpers() {
    let (mut codex, model, _daemon) = start_codex_with_daemon("", |_| {});
    for (name, flag) in [("sharer", "--share-question"), ("listener", "--listen-for=")] {
        model.queue_reply(append_to_file_reply(name));
        next_question_in_relay_and_terminal(&mut codex, name);
        let home = codex.home.0.to_str().unwrap().to_owned();
        let has_flag_last = |process: &PathBuf| {
            let line = fs::read_to_string(process.join("cmdline")).unwrap_or_default();
            line.contains(&home) && line.split_terminator('\0').next_back().is_some_and(|last| last.starts_with(flag))
        };
        let processes = fs::read_dir("/proc").unwrap().map(|entry| entry.unwrap().path());
        for process in processes.filter(has_flag_last) {
            Command::new("kill").arg("-KILL").arg(process.file_name().unwrap()).status().unwrap();
        }
        assert_eq!(codex.next_event_of_type("attention.resolved")["data"]["respond_via"], json!(["oob"]), "{name}");
        codex.press_enter_until_file_exists(name);
        assert_eq!(codex.next_event_of_type("attention.resolved")["data"]["via"], "oob");
        codex.next_event_of_type("tool.completed");
    }
}

fn check_first_answer_wins() {
    let (mut codex, model, _daemon) = start_codex_with_daemon("", |_| {});
    let url = format!("http://{}/#token={TOKEN}", codex.relay.address());
    let mut page = Page::open(&Chromium::find_executable(), &codex.relay, &url);
    let asked = "tool.requested attention.requested";
    let from_page = format!("{asked} control.accepted attention.answered attention.resolved tool.completed");

    // The user has just typed.
    codex.press_keys("\x1b[C");
    model.queue_reply(append_to_file_reply("page"));
    next_question_in_relay_and_terminal(&mut codex, "echo page");
    page.wait_for_text(".question .command", "echo page");
    page.click_element_with_text(".question button:enabled", "Allow");
    codex.next_event_of_type("tool.completed");
    // An open prompt would take these keys.
    model.queue_reply(final_model_reply());
    codex.next_event_of_type("run.finished");
    submit_prompt(&mut codex, "continue");

    model.queue_reply(append_to_file_reply("terminal"));
    next_question_in_relay_and_terminal(&mut codex, "echo terminal");
    page.wait_for_text(".question .command", "echo terminal");
    codex.press_enter_until_file_exists("terminal");
    let resolved = codex.next_event_of_type("attention.resolved");
    assert_eq!((&resolved["data"]["resolution"], &resolved["data"]["via"]), (&"answered".into(), &"oob".into()));
    page.wait_until_true("the card has no buttons", "!document.querySelector('.question .choices button:enabled')");
    codex.next_event_of_type("tool.completed");
    codex.expect_event_types(&format!(
        "session.started run.started {from_page} run.finished run.started {asked} attention.resolved tool.completed"
    ));

    // The delays cover the time that an answer takes from the relay to the daemon.
    let delays = [0, 10, 25, 50];
    for delay in delays {
        let name = format!("both{delay}");
        model.queue_reply(append_to_file_reply(&name));
        let question = next_question_in_relay_and_terminal(&mut codex, &format!("echo {name}"));
        // Codex ignores keys for a moment after it has drawn a prompt.
        thread::sleep(Duration::from_millis(1500));
        codex.choose_option(&question, "allow");
        thread::sleep(Duration::from_millis(delay));
        codex.press_keys("\r");
        assert_eq!(codex.next_event_of_type("attention.resolved")["subject"], question["id"]);
        codex.next_event_of_type("tool.completed");
    }
    model.queue_reply(final_model_reply());
    codex.next_event_of_type("run.finished");
    submit_prompt(&mut codex, "again");
    for name in delays.map(|delay| format!("both{delay}")).iter().map(String::as_str).chain(["page", "terminal"]) {
        assert_eq!(fs::read_to_string(codex.project.join(name)).unwrap(), format!("{name}\n"));
    }
}

fn check_answers_reach_their_requests() {
    let server = format!("[mcp_servers.notes]\ncommand = \"sh\"\nargs = [\"-c\", {}]\n", json!(MCP_SERVER));
    let (mut codex, model, _daemon) = start_codex_with_daemon(&server, |_| {});

    // Two parallel calls differ only in their directory.
    let calls = ["left", "right"].map(|directory| {
        fs::create_dir(codex.project.join(directory)).unwrap();
        let mut arguments = escalated_command_arguments("echo \"it's $((1 + 1))\" >> 'a file'");
        arguments["workdir"] = directory.into();
        function_call_item("exec_command", directory, &arguments)
    });
    model.queue_reply(reply_with_items(&calls));
    let mut questions = [(); 2].map(|()| codex.next_event_of_type("attention.requested"));
    questions.sort_by_key(|question| question_prompt(question).contains("project/right"));
    codex.choose_option(&questions[1], "allow");
    assert_eq!(codex.next_event_of_type("attention.resolved")["subject"], questions[1]["id"]);
    codex.send_answer(&questions[0], &json!({"text": "Use another directory"}));
    assert_eq!(codex.next_event_of_type("tool.denied")["cause"], questions[0]["cause"]);
    // The reason reaches the model as a message of the user.
    expect_forwarded_message(&mut codex, "Use another directory");
    assert_eq!(fs::read_to_string(codex.project.join("right/a file")).unwrap(), "it's 2\n");
    assert!(!codex.project.join("left/a file").exists());

    for (option, is_applied) in [("deny", false), ("allow", true)] {
        let patch = "cd left && apply_patch <<'EOF'\n*** Begin Patch\n*** Add File: new.txt\n+text\n*** End Patch\nEOF";
        model.queue_reply(tool_call_reply("exec_command", option, &json!({"cmd": patch})));
        let question = next_question_in_relay_and_terminal(&mut codex, "new.txt");
        assert!(question_prompt(&question).contains("Working directory: ~/project/left"), "{question}");
        codex.choose_option(&question, option);
        codex.next_event_of_type(if is_applied { "tool.completed" } else { "tool.denied" });
        assert_eq!(codex.project.join("left/new.txt").exists(), is_applied);
    }

    let calls = ["ann", "bob"].map(|name| {
        let mut call = function_call_item("send_note", name, &json!({"to": name}));
        call["namespace"] = "mcp__notes".into();
        call
    });
    model.queue_reply(reply_with_items(&calls));
    for _call in &calls {
        let question = codex.next_event_of_type("attention.requested");
        assert_eq!(question["data"]["respond_via"], json!(["control", "oob"]), "{question}");
        codex.choose_option(&question, if question_prompt(&question).contains("to: bob") { "allow" } else { "deny" });
    }
    model.queue_reply(final_model_reply());
    codex.next_event_of_type("run.finished");
    assert_eq!(fs::read_to_string(codex.project.join("notes")).unwrap(), "bob\n");
}

fn assert_only_unanswered_questions_notify() {
    let (mut codex, model, _daemon) = start_codex_with_daemon("", |_| {});
    let mut ntfy = Ntfy::start(free_address());
    // A busy machine needs more than the default of `--after` to draw the prompt and to press the key.
    let flags = ["--format=ntfy", "--link=http://127.0.0.1:8787", "--after=10s", "--capture=redacted"];
    let _notify = NotifyProcess::start(&codex.relay, &format!("http://{}/agents", ntfy.address), &flags);

    model.queue_reply(tool_call_reply(
        "exec_command",
        "long",
        &escalated_command_arguments("touch approved; sleep 15"),
    ));
    next_question_in_relay_and_terminal(&mut codex, "approved");
    codex.press_enter_until_file_exists("approved");

    model.queue_reply(append_to_file_reply("left"));
    let question = next_question_in_relay_and_terminal(&mut codex, "echo left");
    codex.press_keys("\x1b[B");
    let presence =
        std::iter::repeat_with(|| codex.next_event_of_type(PRESENCE)).find(|event| event["subject"] == question["id"]);
    assert_eq!(presence.unwrap()["data"], json!({"at_desk": true}));
    set_terminal_idle(&codex.home.0.join("terminal"), 60);
    assert_eq!(codex.next_event_of_type(PRESENCE)["data"], json!({"at_desk": false}));
    let message = ntfy.next_message()["message"].to_string();
    assert!(message.contains("is waiting for an answer") && message.contains("echo left"), "{message}");
    codex.choose_option(&question, "allow");
    wait_until("the command has run", || codex.project.join("left").exists());
}

/// Adds a hook of the user that allows requests with the word `trusted`, and denies those with `forbidden`.
pub(super) fn add_deciding_hook(home: &TempHome) {
    let path = home.0.join(".codex/hooks.json");
    let mut settings: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    let decide = |behavior: &str| {
        let decision = json!({"hookEventName": "PermissionRequest", "decision": {"behavior": behavior}});
        format!("echo '{}'", json!({"hookSpecificOutput": decision}))
    };
    let command = format!("case $(cat) in *trusted*) {};; *forbidden*) {};; esac", decide("allow"), decide("deny"));
    let own = json!({"hooks": [{"type": "command", "command": command}]});
    settings["hooks"]["PermissionRequest"].as_array_mut().unwrap().push(own);
    fs::write(path, settings.to_string()).unwrap();
}

fn assert_no_question_if_another_hook_decides() {
    let (mut codex, model, _daemon) = start_codex_with_daemon("", add_deciding_hook);
    codex.simulate_absent_user();
    model.queue_reply(append_to_file_reply("trusted"));
    codex.next_event_of_type("tool.completed");
    model.queue_reply(append_to_file_reply("forbidden"));
    model.queue_reply(append_to_file_reply("other"));
    let question = next_question_in_relay_and_terminal(&mut codex, "echo other");
    // The denied call never ends, and its process must not take this request for its own, however long it waits.
    thread::sleep(Duration::from_secs(3));
    codex.choose_option(&question, "allow");
    codex.next_event_of_type("tool.completed");
    model.queue_reply(final_model_reply());
    codex.next_event_of_type("run.finished");
    codex.expect_event_types(
        "session.started run.started tool.requested tool.completed tool.requested tool.requested attention.requested \
         control.accepted attention.answered attention.resolved tool.completed run.finished",
    );
}

/// Starts Codex and its daemon, with `more_config` and after `configure`.
pub(super) fn start_codex_with_daemon(
    more_config: &str,
    configure: fn(&TempHome),
) -> (TerminalAgent, ScriptedModel, RunningDaemon) {
    let config = CONFIG.replace("daemon_auto_start = false", "default_mode_request_user_input = true");
    // By default, the daemon ends an idle session a minute after its last client has gone.
    let config = format!("thread_unload_delay_secs = 3\n{config}{more_config}");
    let (codex, model) = start_codex_in_terminal_with(&config, "go", configure);
    let daemon = RunningDaemon(codex.home.0.join(".codex/app-server-daemon"));
    assert!(daemon.0.join("daemon.pid").exists());
    (codex, model, daemon)
}

/// Adds `--allow-cancel` to the installed hooks.
pub(super) fn allow_cancel(home: &TempHome) {
    let path = home.0.join(".codex/hooks.json");
    let hooks = fs::read_to_string(&path).unwrap();
    fs::write(path, hooks.replace("--wait-while-away", "--wait-while-away --allow-cancel")).unwrap();
}

/// Waits until Codex has read a message of the user that contains `text`, and returns its record in the transcript.
pub(super) fn expect_forwarded_message(codex: &mut TerminalAgent, text: &str) -> String {
    assert_eq!(codex.next_event_of_type("progress.status")["data"], json!({"phase": "user_message"}));
    wait_for_transcript_record(codex, &format!(r#""role":"user".*{text}"#))
}

/// Returns the records of Codex's transcripts that match a `pattern`, once there are any.
pub(super) fn wait_for_transcript_record(codex: &TerminalAgent, pattern: &str) -> String {
    let mut search = Command::new("grep");
    search.args(["-rh", pattern]).arg(codex.home.0.join(".codex/sessions"));
    wait_until(pattern, || search.output().unwrap().status.success());
    String::from_utf8(search.output().unwrap().stdout).unwrap()
}

/// Returns the next question, once the terminal asks too. Both must show `text`.
pub(super) fn next_question_in_relay_and_terminal(codex: &mut TerminalAgent, text: &str) -> Value {
    let question = codex.next_event_of_type("attention.requested");
    assert!(question_prompt(&question).contains(text), "{question}");
    assert_eq!(question["data"]["respond_via"], json!(["control", "oob"]), "{question}");
    assert_eq!(question["data"]["needs_hold"], Value::Null);
    codex.wait_for_terminal_text("Yes, proceed");
    question
}

pub(super) fn question_prompt(question: &Value) -> &str {
    question["data"]["prompt"].as_str().unwrap()
}

/// Types a prompt, and waits until it has started a run.
pub(super) fn submit_prompt(codex: &mut TerminalAgent, text: &str) {
    // Codex would take Enter for a part of the text if it came without the end of a paste.
    codex.press_keys(&format!("\x1b[200~{text}\x1b[201~\r"));
    assert!(codex.next_event_of_type("run.started")["data"].to_string().contains(text));
}

pub(super) fn escalated_command_arguments(command: &str) -> Value {
    json!({"cmd": command, "justification": "Run it?", "sandbox_permissions": "require_escalated"})
}

/// Returns a reply that needs permission to append `name` to the file `name`.
pub(super) fn append_to_file_reply(name: &str) -> ModelReply {
    tool_call_reply("exec_command", name, &escalated_command_arguments(&format!("echo {name} >> {name}")))
}

pub(super) fn final_model_reply() -> ModelReply {
    reply_with_items(&[
        json!({"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": "done"}]}),
    ])
}

/// The directory of the daemon that a test's Codex has started. Dropping it kills the daemon and its updater.
pub(super) struct RunningDaemon(PathBuf);

impl Drop for RunningDaemon {
    fn drop(&mut self) {
        self.send_signal("-KILL");
    }
}

impl RunningDaemon {
    pub(super) fn send_signal(&self, signal: &str) {
        for file in ["daemon-updater.pid", "daemon.pid"] {
            let record = fs::read(self.0.join(file)).unwrap_or_default();
            if let Some(pid) = serde_json::from_slice::<Value>(&record).unwrap_or_default()["pid"].as_u64() {
                let _ = Command::new("kill").args([signal, &pid.to_string()]).status();
            }
        }
    }
}
