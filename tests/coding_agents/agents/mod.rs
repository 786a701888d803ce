//! The real Qwen Code and Gemini CLI in a pseudo-terminal, each with a scripted model.
//!
//! They run only in a network namespace that has nothing but loopback, with an empty environment and a temporary home
//! directory. `AEP_AGENTS` names a directory with the programs `qwen`, `gemini` and `node`.

mod broken_installation;
pub mod changed_installation;
mod distant_relay;
mod qwen_code;

use std::fs::{self, File};
use std::io::Write;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Sender};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::hooks::{PATIENT, TOKEN, TempHome};
use crate::support::network_namespace::{self, assert_isolated, read_json_request_body};
use crate::support::schemas::assert_events_valid;
use crate::support::wait::wait_with_timeout;
use crate::support::*;

pub const CANCELLABLE: &str = "x.aep-relay.run.cancellable";
pub const PRESENCE: &str = "x.aep-relay.attention.presence";
/// How long an agent may take to start on a busy machine.
const START_TIME: Duration = Duration::from_secs(120);
const HELD: &[&str] = &["--wait=5m", "--wait-unattended=5s"];
/// A busy machine can take longer than the default of `--wait-unattended` to hold a question.
pub const AWAY: &[&str] = &["--capture=redacted", "--wait-while-away", "--wait-unattended=1m"];

#[test]
#[ignore = "needs a coding agent"]
fn the_real_qwen_code_runs_a_command_only_if_it_is_allowed() {
    run_in_network_namespace(check_qwen_code_approval);
}

#[test]
#[ignore = "needs a coding agent"]
fn the_real_qwen_code_waits_while_its_user_is_away_except_for_its_plan() {
    run_in_network_namespace(check_qwen_code_with_absent_user);
}

#[test]
#[ignore = "needs a coding agent"]
fn the_real_gemini_cli_shows_its_question_as_waiting_in_the_terminal() {
    run_in_network_namespace(check_gemini_cli_question);
}

fn run_in_network_namespace(body: fn()) {
    require::env_variable("AEP_AGENTS", "Qwen Code and Gemini CLI");
    network_namespace::run_isolated(body);
}

fn check_qwen_code_approval() {
    const FILES: [&str; 3] = ["allowed.txt", "denied.txt", "unattended.txt"];
    let (mut agent, model) = start_qwen_code("default", HELD);
    FILES.iter().for_each(|file| model.queue_reply(qwen_shell_command_reply(&format!("touch {file}"))));
    model.queue_reply(qwen_reply(&json!({"content": "done"}), "stop"));

    for (file, option) in [(FILES[0], "allow"), (FILES[1], "deny")] {
        let question = agent.send_hold_for_next_question();
        assert!(question["data"]["prompt"].as_str().unwrap().contains(&format!("touch {file}")), "{question}");
        assert!(!agent.project.join(file).exists());
        agent.choose_option(&question, option);
    }
    // A hook without a decision must not count as an approval.
    agent.next_event_of_type("attention.timeout");
    agent.wait_for_terminal_text("Allow execution");
    assert_eq!(FILES.map(|file| agent.project.join(file).exists()), [true, false, false]);
    agent.press_enter_until_file_exists(FILES[2]);

    let answered = "attention.requested control.accepted control.accepted attention.answered attention.resolved";
    let unattended = "attention.requested attention.timeout";
    agent.next_event_of_type("run.finished");
    agent.expect_event_types(&format!(
        "session.started run.started tool.requested {answered} tool.completed tool.requested {answered} tool.denied \
         tool.requested {unattended} tool.completed run.finished"
    ));
    assert!(!agent.project.join(FILES[1]).exists());
}

fn check_qwen_code_with_absent_user() {
    let (mut agent, model) = start_qwen_code("plan", AWAY);
    agent.simulate_absent_user();
    // Plan mode asks about a command that it cannot classify.
    fs::write(agent.project.join("inspect"), "touch returned.txt").unwrap();
    model.queue_reply(qwen_shell_command_reply("sh inspect"));
    agent.send_hold_for_next_question();
    agent.press_keys("\x1b[C");
    let waited = agent.next_event_of_type("attention.timeout")["data"]["after_ms"].as_u64().unwrap();
    assert!(waited < 55_000, "the wait has expired instead");
    agent.press_enter_until_file_exists("returned.txt");
    agent.next_event_of_type("tool.completed");

    agent.simulate_absent_user();
    model.queue_reply(qwen_tool_call_reply("exit_plan_mode", &json!({"plan": "Paint the shed"})));
    let question = agent.next_event_of_type("attention.requested");
    assert!(question["data"]["prompt"].as_str().unwrap().contains("Paint the shed"), "{question}");
    assert_eq!(question["data"]["respond_via"], json!(["oob"]));
    agent.wait_for_terminal_text("keep planning");
    agent.close_terminal();
    agent.next_event_of_type("session.ended");
    agent.expect_event_types(
        "session.started run.started tool.requested attention.requested control.accepted attention.timeout \
         tool.completed tool.requested attention.requested attention.resolved run.cancelled session.ended",
    );
}

/// Starts Qwen Code in an approval `mode`, with hooks that have these `flags`.
fn start_qwen_code(mode: &str, flags: &[&str]) -> (TerminalAgent, ScriptedModel) {
    let (model, settings, program) = prepare_qwen_code(mode);
    let line = format!("{program} -i go");
    (TerminalAgent::start("qwen-code", flags, &line, |home| add_agent_settings(home, ".qwen", settings)), model)
}

/// Starts a model for Qwen Code. Returns it with the agent's settings and the start of its shell command.
fn prepare_qwen_code(mode: &str) -> (ScriptedModel, Value, String) {
    let model = ScriptedModel::start(|request| {
        // A one-shot run offers no shell.
        let tools = request["tools"].to_string();
        let is_turn = request["stream"] == true && (tools.contains("run_shell_command") || tools.contains("task_stop"));
        // After a run, Qwen Code asks for a prompt to suggest, with the same tools. It must not get a turn's reply.
        let last_message = request["messages"].as_array().and_then(|messages| messages.last());
        let is_suggestion = last_message.is_some_and(|message| message.to_string().contains("[SUGGESTION MODE"));
        (!is_turn || is_suggestion).then(|| qwen_reply(&json!({"content": "done"}), "stop"))
    });
    let settings = json!({
        "security": {"auth": {"selectedType": "openai"}},
        "privacy": {"usageStatisticsEnabled": false},
        "telemetry": {"enabled": false},
        "general": {"enableAutoUpdate": false},
        // After several sessions, a "dream" request would take a scripted reply.
        "memory": {"enableManagedAutoDream": false},
        "tools": {"approvalMode": mode},
    });
    let program = format!("OPENAI_API_KEY=x OPENAI_BASE_URL=http://{}/v1 OPENAI_MODEL=mock-model qwen", model.address);
    (model, settings, program)
}

fn qwen_reply(delta: &Value, finish: &str) -> ModelReply {
    let chunk = |choice: Value| json!({"id": "c", "object": "chat.completion.chunk", "choices": [choice]});
    let first = chunk(json!({"index": 0, "delta": delta}));
    let last = chunk(json!({"index": 0, "delta": {}, "finish_reason": finish}));
    ModelReply::from_sse_body(format!("data: {first}\n\ndata: {last}\n\ndata: [DONE]\n\n"))
}

fn qwen_tool_call_reply(tool: &str, arguments: &Value) -> ModelReply {
    qwen_tool_calls_reply(&[(tool, arguments)])
}

fn qwen_tool_calls_reply(calls: &[(&str, &Value)]) -> ModelReply {
    let calls = calls.iter().enumerate().map(|(index, (tool, arguments))| {
        let function = json!({"name": tool, "arguments": arguments.to_string()});
        let id = arguments.to_string().replace(|character: char| !character.is_ascii_alphanumeric(), "");
        json!({"index": index, "id": id, "type": "function", "function": function})
    });
    qwen_reply(&json!({"tool_calls": calls.collect::<Vec<_>>()}), "tool_calls")
}

fn qwen_shell_command_reply(command: &str) -> ModelReply {
    qwen_tool_call_reply("run_shell_command", &json!({"command": command, "is_background": false}))
}

/// Starts a model that makes Gemini CLI create `hello.txt`. Returns what [`prepare_qwen_code`] returns.
fn prepare_gemini_cli() -> (ScriptedModel, Value, String) {
    let model = ScriptedModel::start(|request| {
        let part = if request["contents"].to_string().contains("functionResponse") {
            json!({"text": "done"})
        } else {
            json!({"functionCall": {"name": "run_shell_command", "args": {"command": "touch hello.txt"}}})
        };
        let candidate = json!({"content": {"role": "model", "parts": [part]}, "finishReason": "STOP"});
        Some(ModelReply::from_sse_body(format!("data: {}\n\n", json!({ "candidates": [candidate] }))))
    });
    let settings = json!({
        "security": {"auth": {"selectedType": "gemini-api-key"}, "folderTrust": {"enabled": false}},
        "privacy": {"usageStatisticsEnabled": false},
        "telemetry": {"enabled": false},
        "general": {"enableAutoUpdate": false, "enableAutoUpdateNotification": false},
        "model": {"name": "gemini-2.5-flash"},
    });
    let program = format!("GEMINI_API_KEY=x GOOGLE_GEMINI_BASE_URL=http://{} gemini", model.address);
    (model, settings, program)
}

fn check_gemini_cli_question() {
    let (_model, settings, program) = prepare_gemini_cli();
    let line = format!("{program} -i go");
    let mut agent =
        TerminalAgent::start("gemini-cli", HELD, &line, |home| add_agent_settings(home, ".gemini", settings));

    let question = agent.next_event_of_type("attention.requested");
    assert!(question["data"]["prompt"].as_str().unwrap().ends_with("touch hello.txt"), "{question}");
    assert_eq!(question["data"]["respond_via"], json!(["oob"]));
    agent.wait_for_terminal_text("Allow execution");
    assert!(!agent.project.join("hello.txt").exists());
    agent.press_enter_until_file_exists("hello.txt");
    agent.next_event_of_type("run.finished");
    agent.close_terminal();
    agent.next_event_of_type("session.ended");
    agent.expect_event_types(
        "session.started run.started tool.requested attention.requested attention.resolved tool.completed \
         run.finished session.ended",
    );
}

/// Adds `settings` to the file in `directory` that holds the installed hooks.
fn add_agent_settings(home: &TempHome, directory: &str, mut settings: Value) {
    let path = home.0.join(directory).join("settings.json");
    settings["hooks"] = serde_json::from_slice::<Value>(&fs::read(&path).unwrap()).unwrap()["hooks"].take();
    fs::write(path, settings.to_string()).unwrap();
}

/// Makes a terminal look as if its last input was `seconds` ago. `name_file` holds the output of `tty`.
pub fn set_terminal_idle(name_file: &Path, seconds: u32) {
    let device = fs::read_to_string(name_file).unwrap();
    let time = format!("{seconds} seconds ago");
    assert!(Command::new("touch").args(["-acd", &time, device.trim()]).status().unwrap().success());
}

pub struct ModelReply {
    pub status: &'static str,
    pub body: String,
}

impl ModelReply {
    pub fn from_sse_body(body: String) -> Self {
        Self { status: "200 OK", body }
    }
}

/// A model's server whose replies a test chooses.
pub struct ScriptedModel {
    pub address: SocketAddr,
    replies: Sender<ModelReply>,
}

impl ScriptedModel {
    /// Starts the server. A request for which `script` has no reply waits for the next call of [`Self::queue_reply`].
    pub fn start(script: fn(&Value) -> Option<ModelReply>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let (replies, queued) = mpsc::channel();
        let respond = |(mut connection, ModelReply { status, body }): (TcpStream, ModelReply)| {
            let head = format!("HTTP/1.1 {status}\r\nContent-Type: text/event-stream\r\nConnection: close");
            // The agent may have abandoned the request.
            let _ = write!(connection, "{head}\r\n\r\n{body}");
        };

        // A subagent's request that waits must not delay the scripted reply to its main agent.
        let (unscripted, waiting) = mpsc::channel();
        thread::spawn(move || waiting.into_iter().zip(queued).for_each(respond));
        thread::spawn(move || {
            for connection in listener.incoming().map(Result::unwrap) {
                match script(&read_json_request_body(&connection)) {
                    Some(reply) => respond((connection, reply)),
                    None => drop(unscripted.send(connection)),
                }
            }
        });
        Self { address, replies }
    }

    pub fn queue_reply(&self, reply: ModelReply) {
        self.replies.send(reply).unwrap();
    }
}

/// An agent in a pseudo-terminal, with its installed hooks, a relay and a consumer.
pub struct TerminalAgent {
    terminal: Child,
    pub project: PathBuf,
    socket: Ws,
    /// The hooks' events that the consumer has read.
    events: Vec<Value>,
    pub relay: Relay,
    pub home: TempHome,
}

impl TerminalAgent {
    /// Installs the hooks with these `flags`, lets `configure` add settings, and runs the shell command `line`.
    pub fn start(agent: &str, flags: &[&str], line: &str, configure: impl FnOnce(&TempHome)) -> Self {
        assert_isolated();
        let home = TempHome::new();
        let relay = Relay::start(|options| {
            options.token(TOKEN).env("AEP_VALIDATE", "strict");
        });
        let project = home.0.join("project");
        fs::create_dir(&project).unwrap();
        let url = format!("--url=http://{}", relay.address());
        let mut install = home.aep_relay_command(&["hook", "install", agent, &url, PATIENT]);
        assert!(install.args(flags).env("AEP_TOKEN", TOKEN).output().unwrap().status.success());
        configure(&home);

        let socket = Ws::connect_consumer(&relay, &json!({ "agent": agent }).to_string());
        let line = format!("tty > ../terminal; stty cols 160 rows 50; exec env {line}");
        let mut script = home.command_in_home("script");
        script.args(["-qfec", &line, "/dev/null"]).current_dir(&project);
        let programs = std::env::var("AEP_AGENTS").map(|directory| directory + ":").unwrap_or_default();
        script.env("PATH", programs + "/usr/bin:/bin").env("TERM", "xterm");
        let screen = File::create(home.0.join("screen")).unwrap();
        let terminal = script.stdin(Stdio::piped()).stdout(screen).spawn().unwrap();
        let this = Self { terminal, project, socket, events: Vec::new(), relay, home };
        wait_with_timeout(START_TIME, "the agent has started", || this.relay.healthz_counter("sessions") > 0);
        this
    }

    /// Reads events up to the next one of this type, and returns it.
    pub fn next_event_of_type(&mut self, kind: &str) -> Value {
        loop {
            let event = self.socket.read_json();
            // Whether the monitor sees a key before the agent continues is a matter of timing.
            if event["seq"].is_u64() && event["type"] != PRESENCE {
                self.events.push(event.clone());
            }
            if event["type"] == kind {
                return event;
            }
        }
    }

    /// Holds the next question as a page or a notifier does, and returns it.
    pub fn send_hold_for_next_question(&mut self) -> Value {
        let question = self.next_event_of_type("attention.requested");
        assert_eq!(question["data"]["respond_via"], json!(["control"]));
        self.socket.send_text(
            attention_response_command(&question, "hold").json_field("hold", "true").data(r#"{"answer":{}}"#).build(),
        );
        self.next_event_of_type("control.accepted");
        question
    }

    pub fn choose_option(&mut self, question: &Value, option: &str) {
        self.send_answer(question, &json!({"option": option}));
    }

    pub fn send_answer(&mut self, question: &Value, answer: &Value) {
        let data = json!({"answer": answer}).to_string();
        self.socket.send_text(attention_response_command(question, "answer").data(&data).build());
    }

    /// Makes the terminal look as if it has had no input for a minute.
    pub fn simulate_absent_user(&self) {
        set_terminal_idle(&self.home.0.join("terminal"), 60);
    }

    pub fn press_keys(&mut self, keys: &str) {
        self.terminal.stdin.as_mut().unwrap().write_all(keys.as_bytes()).unwrap();
    }

    /// Closes the terminal, which sends the agent SIGHUP.
    pub fn close_terminal(&mut self) {
        let _ = self.terminal.kill();
        let _ = self.terminal.wait();
    }

    /// Returns everything that the agent has written to its terminal.
    pub fn terminal_output(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.home.0.join("screen")).unwrap()).into_owned()
    }

    pub fn wait_for_terminal_text(&self, text: &str) {
        wait_until(text, || self.terminal_output().contains(text));
    }

    /// Accepts the terminal's prompt. An agent ignores keys for a moment after it has drawn one, and Codex draws none
    /// until a second after the last key.
    pub fn press_enter_until_file_exists(&mut self, file: &str) {
        let mut pressed: Option<Instant> = None;
        wait_until("the command has run", || {
            if pressed.is_none_or(|pressed| pressed.elapsed() > Duration::from_millis(1500)) {
                self.press_keys("\r");
                pressed = Some(Instant::now());
            }
            self.project.join(file).exists()
        });
    }

    /// Asserts the types of all events that have been read. Reports of presence are left out, because they depend on
    /// when the hook notices a key.
    pub fn expect_event_types(&self, expected: &str) {
        let types = self.events.iter().map(|event| event["type"].as_str().unwrap());
        let types: Vec<&str> = types.filter(|kind| *kind != "x.aep-relay.attention.presence").collect();
        assert_eq!(types.join(" "), expected);
        let known = self.events.iter().filter(|event| !event["type"].as_str().unwrap().starts_with("x."));
        assert_events_valid(&known.map(Value::to_string).collect::<Vec<_>>());
    }
}

fn attention_response_command(question: &Value, purpose: &str) -> EventBuilder {
    let session = question["session"].as_str().unwrap();
    let id = question["id"].as_str().unwrap();
    command_event("control.attention.respond", session).id(&format!("{purpose}-{id}")).string_field("subject", id)
}

impl Drop for TerminalAgent {
    #[allow(clippy::print_stderr, reason = "the agent's screen explains a failed test")]
    fn drop(&mut self) {
        if thread::panicking() {
            let screen = self.terminal_output();
            eprintln!(
                "{:?}\n{}",
                self.events,
                &screen[screen.floor_char_boundary(screen.len().saturating_sub(6000))..]
            );
        }
        self.close_terminal();
    }
}
