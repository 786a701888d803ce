//! The real Qwen Code and Gemini CLI in a pseudo-terminal, each with a scripted model.
//!
//! They run only in a network namespace that has nothing but loopback, with an empty environment and a temporary home
//! directory. `AEP_AGENTS` names a directory with the programs `qwen`, `gemini` and `node`.

use std::fs::{self, File};
use std::io::Write;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};

use crate::hooks::{Home, PATIENT, TOKEN};
use crate::namespace::{self, assert_isolated, read_request};
use crate::schemas::assert_valid;
use crate::support::wait::wait_within;
use crate::support::*;

/// How long an agent may take to start on a busy machine.
const START_TIME: Duration = Duration::from_secs(120);

#[test]
fn the_real_qwen_code_runs_a_command_only_if_it_is_allowed() {
    run_isolated("agents::qwen_code_inside_the_network_namespace");
}

#[test]
fn the_real_gemini_cli_shows_its_question_as_waiting_in_the_terminal() {
    run_isolated("agents::gemini_cli_inside_the_network_namespace");
}

fn run_isolated(name: &str) {
    if std::env::var_os("AEP_AGENTS").is_none() {
        return skip("Qwen Code and Gemini CLI", "set AEP_AGENTS; see docs/contributing.md");
    }
    namespace::run(name);
}

#[test]
#[ignore = "a test above starts it in a network namespace"]
fn qwen_code_inside_the_network_namespace() {
    const FILES: [&str; 3] = ["allowed.txt", "denied.txt", "unattended.txt"];
    let model = start_model(|request| {
        let results = request["messages"].as_array().into_iter().flatten().filter(|message| message["role"] == "tool");
        let (delta, finish) = match FILES.get(results.count()).filter(|_| request["stream"] == true) {
            Some(file) => {
                let arguments = json!({"command": format!("touch {file}"), "is_background": false}).to_string();
                let function = json!({"name": "run_shell_command", "arguments": arguments});
                (
                    json!({"tool_calls": [{"index": 0, "id": file, "type": "function", "function": function}]}),
                    "tool_calls",
                )
            }
            None => (json!({"content": "done"}), "stop"),
        };
        let chunk = |choice: Value| json!({"id": "c", "object": "chat.completion.chunk", "choices": [choice]});
        let last = chunk(json!({"index": 0, "delta": {}, "finish_reason": finish}));
        format!("data: {}\n\ndata: {last}\n\ndata: [DONE]\n\n", chunk(json!({"index": 0, "delta": delta})))
    });
    let settings = json!({
        "security": {"auth": {"selectedType": "openai"}},
        "privacy": {"usageStatisticsEnabled": false},
        "telemetry": {"enabled": false},
        "general": {"enableAutoUpdate": false},
        "tools": {"approvalMode": "default"},
    });
    let line = format!("OPENAI_API_KEY=x OPENAI_BASE_URL=http://{model}/v1 OPENAI_MODEL=mock-model qwen -i go");
    let mut agent = TerminalAgent::start("qwen-code", ".qwen", &settings, &line);

    for (file, option) in [(FILES[0], "allow"), (FILES[1], "deny")] {
        let question = agent.next("attention.requested");
        assert!(question["data"]["prompt"].as_str().unwrap().contains(&format!("touch {file}")), "{question}");
        let respond = || {
            let respond = command("control.attention.respond", question["session"].as_str().unwrap());
            respond.text("subject", question["id"].as_str().unwrap())
        };
        agent.socket.text(respond().id(file).field("hold", "true").data(r#"{"answer":{}}"#).build());
        assert!(!agent.project.join(file).exists());
        agent.socket.text(respond().id(option).data(&json!({"answer": {"option": option}}).to_string()).build());
    }
    // A hook without a decision must not count as an approval.
    agent.next("attention.timeout");
    agent.wait_for_screen("Allow execution");
    assert_eq!(FILES.map(|file| agent.project.join(file).exists()), [true, false, false]);
    agent.press_enter_until(FILES[2]);

    let answered = "attention.requested control.accepted control.accepted attention.answered attention.resolved";
    let ran = "tool.requested tool.completed";
    let unattended = "attention.requested attention.timeout";
    agent.expect_run(&format!(
        "session.started run.started {answered} {ran} {answered} {unattended} {ran} run.finished"
    ));
    assert!(!agent.project.join(FILES[1]).exists());
}

#[test]
#[ignore = "a test above starts it in a network namespace"]
fn gemini_cli_inside_the_network_namespace() {
    let model = start_model(|request| {
        let part = if request["contents"].to_string().contains("functionResponse") {
            json!({"text": "done"})
        } else {
            json!({"functionCall": {"name": "run_shell_command", "args": {"command": "touch hello.txt"}}})
        };
        let candidate = json!({"content": {"role": "model", "parts": [part]}, "finishReason": "STOP"});
        format!("data: {}\n\n", json!({ "candidates": [candidate] }))
    });
    let settings = json!({
        "security": {"auth": {"selectedType": "gemini-api-key"}, "folderTrust": {"enabled": false}},
        "privacy": {"usageStatisticsEnabled": false},
        "telemetry": {"enabled": false},
        "general": {"enableAutoUpdate": false, "enableAutoUpdateNotification": false},
        "model": {"name": "gemini-2.5-flash"},
    });
    let line = format!("GEMINI_API_KEY=x GOOGLE_GEMINI_BASE_URL=http://{model} gemini -i go");
    let mut agent = TerminalAgent::start("gemini-cli", ".gemini", &settings, &line);

    let question = agent.next("attention.requested");
    assert!(question["data"]["prompt"].as_str().unwrap().ends_with("touch hello.txt"), "{question}");
    assert_eq!(question["data"]["respond_via"], json!(["oob"]));
    agent.wait_for_screen("Allow execution");
    assert!(!agent.project.join("hello.txt").exists());
    agent.press_enter_until("hello.txt");
    agent.expect_run(
        "session.started run.started tool.requested attention.requested attention.resolved tool.completed run.finished",
    );
}

/// Starts a model whose `script` turns each request into the body of an event stream.
fn start_model(script: fn(&Value) -> String) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for mut connection in listener.incoming().map(Result::unwrap) {
            let body = script(&read_request(&connection));
            let head = "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nConnection: close";
            // The agent may have abandoned the request.
            let _ = write!(connection, "{head}\r\n\r\n{body}");
        }
    });
    address
}

/// An agent in a pseudo-terminal, with its installed hooks, a relay and a consumer.
struct TerminalAgent {
    terminal: Child,
    project: PathBuf,
    socket: Ws,
    /// The hooks' events that the consumer has read.
    events: Vec<Value>,
    _relay: Relay,
    home: Home,
}

impl TerminalAgent {
    /// Writes the agent's `settings` into `directory`, installs the hooks, and runs the shell command `line`.
    fn start(agent: &str, directory: &str, settings: &Value, line: &str) -> Self {
        assert_isolated();
        let home = Home::new();
        let relay = Relay::start(|options| {
            options.token(TOKEN).env("AEP_VALIDATE", "strict");
        });
        let project = home.0.join("project");
        [&project, &home.0.join(directory)].iter().for_each(|path| fs::create_dir(path).unwrap());
        fs::write(home.0.join(directory).join("settings.json"), settings.to_string()).unwrap();
        let url = format!("--url=http://{}", relay.address());
        let mut install =
            home.aep_relay(&["hook", "install", agent, &url, PATIENT, "--wait=5m", "--wait-unattended=2s"]);
        assert!(install.env("AEP_TOKEN", TOKEN).output().unwrap().status.success());

        let socket = Ws::consumer(&relay, &json!({ "agent": agent }).to_string());
        let mut script = home.command("script");
        script.args(["-qfec", &format!("stty cols 160 rows 50; exec env {line}"), "/dev/null"]).current_dir(&project);
        script.env("PATH", format!("{}:/usr/bin:/bin", std::env::var("AEP_AGENTS").unwrap())).env("TERM", "xterm");
        let screen = File::create(home.0.join("screen")).unwrap();
        let terminal = script.stdin(Stdio::piped()).stdout(screen).spawn().unwrap();
        wait_within(START_TIME, "the agent has started", || relay.count("sessions") > 0);
        Self { terminal, project, socket, events: Vec::new(), _relay: relay, home }
    }

    /// Reads events up to the next one of this type, and returns it.
    fn next(&mut self, kind: &str) -> Value {
        loop {
            let event = self.socket.json();
            self.events.extend(event["seq"].is_u64().then(|| event.clone()));
            if event["type"] == kind {
                return event;
            }
        }
    }

    /// Returns everything that the agent has written to its terminal.
    fn screen(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.home.0.join("screen")).unwrap()).into_owned()
    }

    fn wait_for_screen(&self, text: &str) {
        wait_until(text, || self.screen().contains(text));
    }

    /// Accepts the terminal's prompt. An agent ignores keys for a moment after it has drawn one.
    fn press_enter_until(&mut self, file: &str) {
        wait_until("the command has run", || {
            self.terminal.stdin.as_mut().unwrap().write_all(b"\r").unwrap();
            thread::sleep(Duration::from_millis(250));
            self.project.join(file).exists()
        });
    }

    /// Reads the rest of the run, and asserts the types of all events.
    fn expect_run(&mut self, expected: &str) {
        self.next("run.finished");
        let types: Vec<&str> = self.events.iter().map(|event| event["type"].as_str().unwrap()).collect();
        assert_eq!(types.join(" "), expected);
        assert_valid(&self.events.iter().map(Value::to_string).collect::<Vec<_>>());
    }
}

impl Drop for TerminalAgent {
    #[allow(clippy::print_stderr, reason = "the agent's screen explains a failed test")]
    fn drop(&mut self) {
        if thread::panicking() {
            let screen = self.screen();
            eprintln!(
                "{:?}\n{}",
                self.events,
                &screen[screen.floor_char_boundary(screen.len().saturating_sub(6000))..]
            );
        }
        // Closing the terminal sends the agent SIGHUP.
        let _ = self.terminal.kill();
        let _ = self.terminal.wait();
    }
}
