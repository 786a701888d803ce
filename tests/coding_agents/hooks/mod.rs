//! `aep-relay hook`, run as an agent runs it: the protocol's mapping fixtures, questions, failures and installation.

mod agent_environment;
mod agent_specific_questions;
mod background_sending;
mod backlog;
mod backlog_after_change;
mod cancel;
mod cells;
mod changed_installation;
mod claude_code;
mod codex_transcript;
pub mod distant_relay;
mod erasure;
mod erasure_elsewhere;
mod event_mapping;
mod faulty_proxy;
mod install;
mod invisible_characters;
mod presence;
mod question_content;
mod question_ends;
mod questions;
mod qwen_and_gemini;
mod reinstallation;
mod rejected_events;
mod released_record;
mod session_end;
mod shared_relay;
mod simulated_agent;
mod task_privacy;
mod tool_output;
mod turn_endings;
mod typed_answers;
mod unattended_questions;
mod user_reactions;

use std::fs;
use std::io::Write;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use serde_json::{Value, json};

use crate::support::port::free_port;
pub use crate::support::temp_home::{PATIENT, TOKEN, TempHome};
use crate::support::*;

pub const ONLY_IN_TERMINAL: &str = "The agent takes this answer only in its terminal.";

/// A running hook.
struct HookProcess(Child);

impl HookProcess {
    fn start(command: &mut Command, input: &str) -> Self {
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        // A hook with invalid flags does not read its input.
        let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
        Self(child)
    }

    /// Waits for the hook, which must succeed, and returns its standard output and standard error.
    #[track_caller]
    fn wait_for_stdout_and_stderr(self) -> [String; 2] {
        let output = self.0.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(0), "{output:?}");
        [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap())
    }

    #[track_caller]
    fn wait_for_json_output(self) -> Value {
        let [output, errors] = self.wait_for_stdout_and_stderr();
        assert_eq!(errors, "");
        serde_json::from_str::<Value>(&output).unwrap()["hookSpecificOutput"].take()
    }

    #[track_caller]
    fn expect_no_decision(self, explanation: &str) {
        let [output, errors] = self.wait_for_stdout_and_stderr();
        assert!(output.is_empty() && errors.contains(explanation), "{output:?} {errors:?}");
    }
}

/// An agent's machine and a relay that validates strictly.
struct HookFixture {
    agent: &'static str,
    home: TempHome,
    relay: Relay,
    /// The relay's port, which stays reserved while the relay is down.
    port: u16,
}

impl HookFixture {
    fn new(agent: &'static str) -> Self {
        Self::with_options(agent, |options| {
            options.token(TOKEN);
        })
    }

    fn with_options(agent: &'static str, configure: impl FnOnce(&mut Options)) -> Self {
        let port = free_port();
        let relay = Relay::start(|options| {
            configure(options.env("AEP_VALIDATE", "strict").env("AEP_PORT", port));
        });
        Self { agent, home: TempHome::new(), relay, port }
    }

    fn hook_command(&self, flags: &[&str]) -> Command {
        let url = format!("--url=http://{}", self.relay.address());
        let mut command = self.home.aep_relay_command(&["hook", self.agent, &url, PATIENT]);
        command.args(flags).env("AEP_TOKEN", TOKEN);
        command
    }

    fn start_hook(&self, input: &Value, flags: &[&str]) -> HookProcess {
        HookProcess::start(&mut self.hook_command(flags), &input.to_string())
    }

    /// Runs a hook that asks nothing, and must print nothing.
    #[track_caller]
    fn run_hook(&self, input: &Value, flags: &[&str]) {
        assert_eq!(self.start_hook(input, flags).wait_for_stdout_and_stderr(), ["", ""], "{input}");
    }

    /// Returns the retained events that hooks have published.
    fn published_events(&self) -> Vec<Value> {
        let all = Sse::replay(&self.relay, &[("from", "all")]);
        all.iter().map(Message::json).filter(|event| event["seq"].is_u64()).collect()
    }

    fn event_types(&self) -> Vec<String> {
        self.published_events().iter().map(|event| event["type"].as_str().unwrap().to_owned()).collect()
    }

    /// Starts a hook that asks a question, and returns it with the question once that is published.
    #[track_caller]
    fn ask_question(&self, input: &Value, flags: &[&str]) -> (HookProcess, Value) {
        let mut questions = Sse::subscribe(&self.relay, &[("filter", r#"{"type":"attention.requested"}"#)]);
        (self.start_hook(input, flags), questions.next_message().json())
    }

    /// Sends an answer, and returns the acknowledgement or the relay's error.
    fn send_answer_and_read_reply(&self, question: &Value, answer: &Value) -> Value {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let mut ws = Ws::connect_consumer(&self.relay, r#"{"type":["control.accepted","control.rejected"]}"#);
        let id = format!("answer-{}", NEXT.fetch_add(1, Ordering::Relaxed));
        let respond = command_event("control.attention.respond", question["session"].as_str().unwrap()).id(&id);
        let data = json!({ "answer": answer }).to_string();
        ws.send_text(respond.string_field("subject", question["id"].as_str().unwrap()).data(&data).build());
        std::iter::repeat_with(|| ws.read_json()).find(|reply| reply["cause"] == id).unwrap()
    }

    #[track_caller]
    fn answer_expecting_accepted(&self, question: &Value, answer: &Value) {
        let reply = self.send_answer_and_read_reply(question, answer);
        assert_eq!(reply["type"], "control.accepted", "{reply}");
    }

    /// Returns the file of unsent events, if there is one.
    fn backlog_path(&self) -> Option<PathBuf> {
        let files = fs::read_dir(self.home.0.join(".local/state/aep-relay/backlog")).ok()?;
        files.map(|file| file.unwrap().path()).find(|path| path.extension().is_some_and(|name| name == "events"))
    }

    /// Starts a new relay on the port of one that was killed.
    fn restart_relay(&mut self, configure: impl FnOnce(&mut Options)) {
        let port = self.port;
        self.relay = Relay::start(|options| configure(options.token(TOKEN).env("AEP_PORT", port)));
    }

    #[track_caller]
    fn assert_events_match_schemas(&self) {
        let known =
            self.published_events().into_iter().filter(|event| !event["type"].as_str().unwrap().starts_with("x."));
        crate::support::schemas::assert_events_valid(&known.map(|event| event.to_string()).collect::<Vec<_>>());
    }
}

/// Returns a payload of the session `s`.
fn hook_input(name: &str, mut members: Value) -> Value {
    members["hook_event_name"] = name.into();
    members["session_id"] = "s".into();
    members
}

fn permission_request_input(command: &str) -> Value {
    hook_input("PermissionRequest", json!({"tool_name": "Bash", "tool_input": {"command": command}}))
}

#[test]
fn a_failing_hook_neither_blocks_the_agent_nor_outputs_a_decision() {
    let setup = HookFixture::new("claude-code");
    let closed = format!("--url=http://{}", free_address());
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let silent = format!("--url=http://{}", silent.local_addr().unwrap());
    for input in [permission_request_input("ls"), hook_input("PreToolUse", json!({"tool_name": "Bash"}))] {
        setup.start_hook(&input, &[&closed]).expect_no_decision("does not answer");
        setup.start_hook(&input, &[&silent, "--timeout=300ms"]).expect_no_decision("gave up after 300 ms");
        HookProcess::start(setup.hook_command(&[]).env("AEP_TOKEN", "wrong"), &input.to_string())
            .expect_no_decision("401");
    }
    let input = permission_request_input("ls");
    setup.start_hook(&input, &["--capture=all"]).expect_no_decision("--capture");
    setup.start_hook(&input, &["--no-such-flag"]).expect_no_decision("--no-such-flag");
    setup.start_hook(&input, &["--token-file=missing"]).expect_no_decision("missing");
    HookProcess::start(setup.hook_command(&[]).env("HOME", "/dev/null"), &input.to_string())
        .expect_no_decision("XDG_STATE_HOME");
    for arguments in [&["hook"][..], &["hook", "cursor", &closed], &["--cores", "1", "hook", "codex", &closed]] {
        HookProcess::start(&mut setup.home.aep_relay_command(arguments), "").expect_no_decision("aep-relay");
    }
    for (input, explanation) in [
        ("", "not valid JSON"),
        ("{\"a\":", "not valid JSON"),
        (&"[".repeat(100_000), "not valid JSON"),
        ("[]", "hook_event_name"),
        (r#"{"hook_event_name":"Stop","session_id":7}"#, "session_id"),
    ] {
        HookProcess::start(&mut setup.hook_command(&[]), input).expect_no_decision(explanation);
    }
    let mut endless = setup.hook_command(&["--timeout=300ms"]);
    let mut child = endless.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let _open = child.stdin.take();
    HookProcess(child).expect_no_decision("the input did not end");
    assert_eq!(setup.event_types(), [""; 0]);
    assert_eq!(setup.home.aep_relay_command(&["hook", "install", "cursor"]).output().unwrap().status.code(), Some(2));
}

#[test]
fn concurrent_hooks_arrive_in_the_order_of_their_sequence_numbers() {
    let setup = HookFixture::new("codex");
    let mut stream = Sse::open(&setup.relay, "/stream");
    setup.run_hook(&hook_input("SessionStart", json!({"source": "startup"})), &[]);
    let call = |number: u32| hook_input("PreToolUse", json!({"tool_name": "Bash", "tool_use_id": number.to_string()}));
    let hooks: Vec<HookProcess> = (0..16).map(|number| setup.start_hook(&call(number), &[])).collect();
    hooks.into_iter().for_each(|hook| assert_eq!(hook.wait_for_stdout_and_stderr(), ["", ""]));
    for seq in 0..=16 {
        let event = stream.next_message().json();
        assert_eq!((&event["epoch"], &event["seq"]), (&Value::Null, &seq.into()));
    }
    // Without its state, the hook must not reuse a position.
    fs::remove_dir_all(setup.home.0.join(".local")).unwrap();
    setup.run_hook(&call(16), &[]);
    assert!(stream.next_message().json()["epoch"].as_u64() > Some(0));
}
