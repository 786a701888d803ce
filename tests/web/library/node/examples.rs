//! The manual's Python agent, `docs/examples/ask.py`, and its approval bot, `docs/examples/approve.mjs`.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::{ROOT, next_line_with_member, node_22_path};
use crate::support::port::free_port;
use crate::support::program::expect_success;
use crate::support::tool::{self, Program};
use crate::support::*;

fn example_command(interpreter: &Path, relay: &Relay, script: &Path, arguments: &[&str]) -> Command {
    let mut command = tool::command_with_relay_env(interpreter, relay);
    command.arg(script).args(arguments);
    command.env("AEP_URL", format!("http://{}", relay.address())).env("AEP_TOKEN", "sesame");
    command
}

fn agent_command(relay: &Relay, session: &str, tool: &str) -> Command {
    example_command(&require::python_with_sdk(), relay, &Path::new(ROOT).join("docs/examples/ask.py"), &[session, tool])
}

/// Waits until the session has an answerable question, and returns its id.
#[track_caller]
fn await_answerable_question(relay: &Relay, session: &str) -> String {
    let mut listed = Value::Null;
    wait_until("the question is answerable", || {
        listed = relay.get(&format!("/questions?session={session}")).json()["questions"][0].clone();
        listed["answerable"] == true
    });
    listed["event"]["id"].as_str().unwrap().to_owned()
}

/// Starts the agent, and waits until its question is answerable.
#[track_caller]
fn start_asking_agent(relay: &Relay, session: &str, tool: &str) -> Program {
    let program = Program::start(&mut agent_command(relay, session, tool));
    await_answerable_question(relay, session);
    program
}

/// Sends a command, and returns the type of the agent's acknowledgement.
#[track_caller]
fn send_command(relay: &Relay, command: &EventBuilder) -> Value {
    let mut sender = Ws::connect_consumer(relay, r#"{"type":["control.accepted","control.rejected"]}"#);
    sender.send_text(command.build());
    sender.read_json()["type"].take()
}

/// Starts a relay with a stored history. Strict validation checks the examples' events.
fn relay_with_history(port: u16, directory: &Path) -> Relay {
    Relay::start(|options| {
        options.token("sesame").env("AEP_PORT", port).env("AEP_VALIDATE", "strict");
        options.env("AEP_HISTORY", "on").env("AEP_DATA_DIR", directory.join("data").display());
    })
}

#[test]
#[ignore = "needs Python"]
fn the_agent_is_answered_or_cancelled_after_a_restart_and_a_crash() {
    // `ask.py` stays answerable because it reconnects with the same `identity` and repeats its question.
    let port = free_port();
    let directory = scratch_directory("ask");
    let mut relay = relay_with_history(port, &directory);
    let denied = start_asking_agent(&relay, "denied", "deploy");
    let cancelled = start_asking_agent(&relay, "cancelled", "deploy");

    relay.terminate();
    relay = relay_with_history(port, &directory);
    let id = await_answerable_question(&relay, "denied");
    let answer = |subject: &str, data: &str| {
        send_command(
            &relay,
            &command_event("control.attention.respond", "denied").string_field("subject", subject).data(data),
        )
    };
    assert_eq!(answer("another-question", r#"{"answer":{"option":"allow"}}"#), "control.rejected");
    for invalid in ["{}", r#"{"answer":"allow"}"#, r#"{"answer":{"option":"maybe"}}"#, r#"{"answer":{"option":[]}}"#] {
        assert_eq!(answer(&id, invalid), "control.rejected", "{invalid}");
    }
    assert_eq!(answer(&id, r#"{"answer":{"option":"deny"}}"#), "control.accepted");
    assert_eq!(denied.read_remaining_lines(), ["deny"]);

    relay.kill();
    relay = relay_with_history(port, &directory);
    await_answerable_question(&relay, "cancelled");
    assert_eq!(
        send_command(&relay, &command_event("control.cancel", "cancelled").data(r#"{"scope":"run"}"#)),
        "control.accepted"
    );
    assert_eq!(cancelled.read_remaining_lines(), ["cancelled"]);
    assert_eq!(relay.get("/questions").json()["questions"], json!([]));
    assert!(relay.get("/history?session=cancelled").text().contains("run.cancelled"));

    let output = agent_command(&relay, "s", "deploy").env("AEP_TOKEN", "wrong").output().unwrap();
    assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains("AEP_TOKEN"), "{output:?}");
}

#[test]
#[ignore = "needs Python"]
fn the_agent_asks_again_after_a_relay_without_history_has_crashed() {
    let port = free_port();
    let start = || Relay::start(|options| _ = options.token("sesame").env("AEP_PORT", port));
    let mut relay = start();
    let agent = start_asking_agent(&relay, "s", "deploy");
    relay.kill();
    relay = start();
    await_answerable_question(&relay, "s");
    assert_eq!(
        send_command(&relay, &command_event("control.cancel", "s").data(r#"{"scope":"run"}"#)),
        "control.accepted"
    );
    assert_eq!(agent.read_remaining_lines(), ["cancelled"]);
}

#[test]
#[ignore = "needs Python"]
fn the_agent_reconnects_after_a_nat_has_forgotten_its_connection() {
    // `ask.py` pings, so it notices a silent link.
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let nat = proxy::Proxy::forward_to(relay.address());
    let mut command = tool::command_with_relay_env(require::python_with_sdk(), &relay);
    command.args([
        "-B",
        "-c",
        "import ask; assert ask.QUIET_SECONDS <= 40; ask.QUIET_SECONDS = 3; ask.main('s', 'deploy')",
    ]);
    command.current_dir(Path::new(ROOT).join("docs/examples"));
    let mut questions =
        Sse::open(&relay, &path_with_query("/stream", &[("filter", r#"{"type":"attention.requested"}"#)]));
    let agent = Program::start(command.env("AEP_URL", format!("http://{}", nat.address)).env("AEP_TOKEN", "sesame"));
    let question = questions.next_event();

    nat.blackhole_connections();
    assert_eq!(questions.next_event(), question);

    await_answerable_question(&relay, "s");
    let cancel = command_event("control.cancel", "s").data(r#"{"scope":"run"}"#);
    assert_eq!(send_command(&relay, &cancel), "control.accepted");
    assert_eq!(agent.read_remaining_lines(), ["cancelled"]);
}

#[test]
#[ignore = "needs Python"]
fn the_approval_bot_keeps_approving_tools_after_it_or_the_relay_restarts() {
    // `approve.mjs` needs no saved state, so it survives its own restart.
    let node = node_22_path();
    let project = scratch_directory("approve");
    let script = project.join("approve.mjs");
    fs::copy(Path::new(ROOT).join("docs/examples/approve.mjs"), &script).unwrap();
    expect_success(Command::new(Path::new(ROOT).join(".ci/pack-client")).arg("1.0.0").arg(&project));
    let mut npm = Command::new("npm");
    npm.args(["install", "--offline", "--no-audit", "--no-fund", "--prefix"]).arg(&project);
    expect_success(npm.arg(project.join("aep-relay-client-1.0.0.tgz")));

    let port = free_port();
    let mut relay = relay_with_history(port, &project);
    let log = project.join("log");
    let start_bot = |relay: &Relay| {
        Program::start(example_command(&node, relay, &script, &["test", "lint"]).stderr(File::create(&log).unwrap()))
    };
    let expect_approval = |bot: &mut Program, agent: Program, session: &str| {
        assert_eq!(agent.read_remaining_lines(), ["allow"]);
        let line = next_line_with_member(bot, "state");
        assert_eq!((&line["session"], &line["state"]), (&json!(session), &json!("accepted")));
    };
    let _for_a_person = start_asking_agent(&relay, "risky", "deploy");
    let mut bot = start_bot(&relay);
    wait_until("the bot is live", || fs::read_to_string(&log).unwrap().contains("live"));
    expect_approval(&mut bot, Program::start(&mut agent_command(&relay, "live", "test")), "live");

    // The bot is killed after it has sent an answer. Its successor repeats that command.
    let mut slow = Ws::connect_with_role(&relay, "emitter", "slow");
    for (seq, option) in [(0, "skip"), (1, "allow")] {
        let request = event("slow", seq).id(option).kind("attention.requested").string_field("subject", "lint");
        let data = json!({"kind": "permission", "prompt": "Lint?", "options": [{"id": option}]});
        slow.send_text(request.data(&data.to_string()).build());
    }
    let first = slow.read_json();
    assert_eq!(first["subject"], "allow", "the bot leaves a request without that option to people");
    bot.kill();
    drop(slow);
    let waiting = start_asking_agent(&relay, "while-stopped", "lint");
    relay.terminate();
    relay = relay_with_history(port, &project);
    bot = start_bot(&relay);
    expect_approval(&mut bot, waiting, "while-stopped");
    let repeat = Ws::connect_with_role(&relay, "emitter", "slow").read_json();
    assert_eq!((&repeat["source"], &repeat["id"]), (&first["source"], &first["id"]));
    relay.publish(&[event("slow", 2).kind("session.ended").build()]);

    relay.kill();
    relay = relay_with_history(port, &project);
    assert_eq!(Program::start(&mut agent_command(&relay, "after-crash", "test")).read_remaining_lines(), ["allow"]);
    await_answerable_question(&relay, "risky");
}

#[test]
#[ignore = "needs Python"]
fn ctrl_c_makes_the_agent_close_its_question() {
    crate::support::program::restore_signals_for_children();
    let relay = relay_with_history(free_port(), &scratch_directory("ask"));
    let agent = start_asking_agent(&relay, "s", "deploy");
    // The rejection shows that the agent has begun to wait.
    assert_eq!(send_command(&relay, &command_event("control.attention.respond", "s")), "control.rejected");

    agent.interrupt();
    assert_eq!(agent.read_remaining_lines(), ["cancelled"]);
    assert_eq!(relay.get("/questions").json()["questions"], json!([]));
}
