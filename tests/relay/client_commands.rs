//! The client commands and the demo agents, checked against the protocol's schemas and on a pseudo-terminal.

use std::process::Command;

use serde_json::{Value, json};

use crate::support::schemas::{assert_events_valid, run_validator};
use crate::support::tool::Program;
use crate::support::*;

const BINARY: &str = env!("CARGO_BIN_EXE_aep-relay");

/// Runs client commands against one relay.
struct Cli {
    url: String,
    token: String,
}

impl Cli {
    fn for_relay(relay: &Relay) -> Self {
        Self { url: format!("http://{}", relay.address()), token: relay.token().unwrap_or_default().to_owned() }
    }

    fn command_with_relay_env(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new(program);
        command.env_clear().env("AEP_URL", &self.url).env("AEP_TOKEN", &self.token).env("NO_COLOR", "1");
        command.env("XDG_STATE_HOME", crate::support::scratch_path("state"));
        command
    }

    /// Starts a command whose arguments are separated by spaces.
    fn start_subcommand(&self, arguments: &str) -> Program {
        Program::start(self.command_with_relay_env(BINARY).args(arguments.split(' ')))
    }

    /// Returns what a command prints on a terminal.
    fn run_on_terminal(&self, arguments: &str) -> String {
        let script = require::program_path("script");
        let mut command = self.command_with_relay_env(script);
        command.env("BINARY", BINARY).args(["-qec", &format!("\"$BINARY\" {arguments}"), "/dev/null"]);
        Program::start(&mut command).read_remaining_lines().join("\n")
    }
}

#[test]
#[ignore = "needs Python"]
fn everything_that_send_pub_and_check_emit_matches_the_schemas() {
    let relay = Relay::start(|options| {
        options.token("sesame");
    });
    let cli = Cli::for_relay(&relay);
    let accepts = ["control.cancel", "control.pause", "control.resume", "control.attention.respond", "x.v.control.go"];
    let mut agent = Ws::connect_with_capabilities(
        &relay,
        "emitter",
        "coder",
        &json!({"control": {"accepts": accepts}}).to_string(),
    );
    agent.send_text(event("s", 0).build());
    agent.sync_with_ping();
    let mut emitted = Vec::new();
    for (arguments, kind, data) in [
        ("control.cancel", accepts[0], json!({"scope": "session"})),
        ("cancel --run=r1 --wait=1m", accepts[0], json!({"scope": "run"})),
        (r#"cancel --data={"reason":"late"}"#, accepts[0], json!({"scope": "session", "reason": "late"})),
        (r#"cancel --data={"scope":"run"}"#, accepts[0], json!({"scope": "run"})),
        ("pause", accepts[1], Value::Null),
        ("resume", accepts[2], Value::Null),
        ("respond --subject=q --option=no --text=\"", accepts[3], json!({"answer": {"option": "no", "text": "\""}})),
        ("x.v.control.go", accepts[4], Value::Null),
    ] {
        let sending = cli.start_subcommand(&format!("send s {arguments}"));
        let received = agent.read_json();
        assert_eq!((&received["type"], &received["data"]), (&kind.into(), &data));
        emitted.push(received.to_string());
        let ack = event("s", emitted.len() as u64).kind("control.accepted");
        agent.send_text(ack.string_field("cause", received["id"].as_str().unwrap()).build());
        sending.read_remaining_lines();
    }
    let mut stream = Sse::open(&relay, "/stream");
    for arguments in ["run.started --session=p", "attention.routed --session=p", "agent.heartbeat"] {
        cli.start_subcommand(&format!("pub --type={arguments}")).read_remaining_lines();
        emitted.push(stream.next_event());
    }
    cli.start_subcommand("check").read_remaining_lines();
    emitted.extend([stream.next_event(), stream.next_event()]);
    assert_events_valid(&emitted);
}

#[test]
#[ignore = "needs other programs"]
fn tail_shows_the_whole_prompt_id_options_and_fields_of_a_question() {
    let relay = Relay::start_default();
    let padding = "x".repeat(400);
    let data = json!({
        "kind": "form",
        "prompt": format!("echo {padding}\nrm -rf build"),
        "options": [{"id": "allow", "label": "Allow once"}],
        "fields": [{"id": "env", "type": "select", "label": "Target", "required": true,
                    "choices": [{"id": "prod", "label": "Production"}]}],
    });
    relay.publish(&[event("s", 0).id("q-1").kind("attention.requested").data(&data.to_string()).build()]);
    let screen = Cli::for_relay(&relay).run_on_terminal("tail --from=all -n1");
    let lines: Vec<&str> = screen.lines().map(str::trim).collect();
    assert!(lines[0].ends_with(&format!("echo {padding}\\nrm -rf build  s")), "{screen}");
    assert_eq!(
        lines[1..],
        [
            "question id: q-1",
            "option allow: Allow once",
            "field env: Target (select, required)",
            "choice prod: Production"
        ]
    );
}

#[test]
#[ignore = "needs other programs"]
fn control_characters_are_escaped_on_a_terminal_and_unchanged_in_a_pipe() {
    let relay = Relay::start_default();
    let cli = Cli::for_relay(&relay);
    let text = "a\u{202e}b\u{9b}c\u{1b}d";
    let question = event(text, 0).id(text).agent(text).kind("attention.requested");
    let question =
        question.data(&json!({"prompt": text, "options": [{"id": text, "label": text}]}).to_string()).build();
    let mut agent = Ws::connect_with_role(&relay, "emitter", "coder");
    agent.send_text(&question);
    agent.sync_with_ping();
    let tail = "tail --from=all -n1";
    assert_eq!(cli.start_subcommand(tail).read_remaining_lines(), [question]);
    for arguments in [tail, &format!("{tail} --json"), &format!("{tail} --raw"), "roster", "roster --json"] {
        let screen = cli.run_on_terminal(arguments);
        assert!(screen.contains(r"a\u202eb\u009bc\u001bd"), "{arguments}: {screen:?}");
        assert!(!screen.contains(['\u{202e}', '\u{9b}', '\u{1b}']), "{arguments}: {screen:?}");
    }
}

#[test]
#[ignore = "needs other programs"]
fn tail_shows_events_whose_attributes_violate_the_schema() {
    let relay = Relay::start_default();
    let cases = [
        ("time", r#""ääääääääääää""#, "--:--:-- coder"),
        ("subject", "null", " r1 "),
        ("run", "[1]", "log.emitted  s"),
        ("User_Id", r#"{"type":"error"}"#, " r1 "),
        ("agent", r#""\ud800\n""#, r"\ud800\n"),
        ("data", "null", " r1 "),
        ("data", r#""text""#, r#" "text" "#),
        ("data", "[1,2]", " [1,2] "),
        ("data", r#"{"tool":7,"message":"cut \ud83d"}"#, "cut \u{fffd}"),
    ];
    for (seq, (name, value, _)) in (0..).zip(cases) {
        relay.publish(&[event("s", seq).kind("log.emitted").string_field("run", "r1").json_field(name, value).build()]);
    }
    for transport in ["", "--ws"] {
        let arguments = format!("tail --from=all -n{} {transport}", cases.len());
        let screen = Cli::for_relay(&relay).run_on_terminal(&arguments);
        assert_eq!(screen.lines().count(), cases.len(), "{screen}");
        for (line, (.., shown)) in screen.lines().zip(cases) {
            assert!(line.contains(shown), "{shown:?} is not in {line:?}");
        }
    }
}

/// A running demo, and the events that a `tail` of it has printed.
struct Demo {
    cli: Cli,
    tail: Program,
    events: Vec<Value>,
    _relay: Program,
}

impl Demo {
    fn start() -> Self {
        let mut relay = Program::start(Command::new(BINARY).env_clear().arg("demo"));
        let line = std::iter::repeat_with(|| relay.expect_line()).find(|line| line.contains("#token=")).unwrap();
        let (url, fragment) = line.trim().split_once("/#token=").unwrap();
        let cli = Cli { url: url.to_owned(), token: fragment.split('&').next().unwrap().to_owned() };
        Self { tail: cli.start_subcommand("tail --from=all"), cli, events: Vec::new(), _relay: relay }
    }

    /// Waits for an event and returns its id.
    fn expect_event(&mut self, session: &str, kind: &str) -> String {
        loop {
            if let Some(event) = self.events.iter().find(|event| event["session"] == session && event["type"] == kind) {
                return event["id"].as_str().unwrap().to_owned();
            }
            assert!(self.events.len() < 100, "no {kind} in {session}: {:?}", self.events);
            self.events.push(serde_json::from_str(&self.tail.expect_line()).unwrap());
        }
    }
}

#[test]
#[ignore = "needs Python"]
fn the_demo_agents_react_to_commands_and_match_the_schemas() {
    let mut demos = [
        ("respond --subject=ID --option=allow", ["tool.completed", "run.finished"]),
        ("respond --subject=ID --option=deny", ["tool.denied", "run.finished"]),
        ("cancel", ["run.cancelled", "session.ended"]),
    ]
    .map(|(command, reactions)| {
        let mut demo = Demo::start();
        let question = demo.expect_event("demo-coder", "attention.requested");
        let ack = demo.cli.start_subcommand("send demo-coder respond --subject=unknown --option=allow").expect_line();
        assert!(ack.contains("control.rejected"), "{ack}");
        demo.cli
            .start_subcommand(&format!("send demo-coder {}", command.replace("ID", &question)))
            .read_remaining_lines();
        demo.expect_event("demo-coder", "attention.resolved");
        for kind in reactions {
            demo.expect_event("demo-coder", kind);
        }
        demo
    });
    for session in ["demo-tester", "demo-researcher"] {
        demos[0].expect_event(session, "run.finished");
    }
    assert_events_valid(&demos.iter().flat_map(|demo| &demo.events).map(Value::to_string).collect::<Vec<_>>());
}

#[test]
#[ignore = "needs Node.js"]
fn tail_and_pub_work_with_the_reference_relay() {
    let directory = require::reference_relay_directory();
    let node = require::program_path("node");
    let port = crate::support::port::free_port();
    let cli = Cli { url: format!("http://127.0.0.1:{port}"), token: "sesame".to_owned() };
    let mut server = cli.command_with_relay_env(node);
    server.arg(directory.join("server.cjs")).env("AEP_HOST", "127.0.0.1").env("AEP_PORT", port.to_string());
    let mut reference = Program::start(&mut server);
    assert!(reference.expect_line().contains("listening"));

    let publish = || cli.start_subcommand("pub --type=run.started --session=s").read_remaining_lines().remove(0);
    let sent = [publish(), publish(), publish()];
    assert!(sent[2].contains(r#""seq":2"#), "{sent:?}");
    assert_eq!(cli.start_subcommand("tail --no-follow").read_remaining_lines(), sent);
    assert_eq!(cli.start_subcommand("tail --no-follow --from=s:0:0").read_remaining_lines(), sent[1..]);
    let mut tail = cli.start_subcommand("tail --last=1 --ws -n=2");
    assert_eq!(tail.expect_line(), sent[2]);
    let live = publish();
    assert_eq!(tail.read_remaining_lines(), [live]);
}

#[test]
#[ignore = "needs Python"]
fn the_validator_reports_envelope_and_payload_violations() {
    let event = command_event("control.cancel", "s").without_field("agent").build();
    let report = run_validator(&[event]);
    assert!(report.contains("'agent' is a required") && report.contains("'scope' is a required"), "{report}");
}
