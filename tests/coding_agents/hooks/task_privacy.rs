//! The task reaches only a relay that hides it from consumers of metadata.

use super::codex_transcript::{Transcript, commentary, goal, turn_start};
use super::faulty_proxy::Proxy;
use super::*;
use crate::support::tool::Program;

const PROMPT: &str = "PRIVATE: merge with the other company";

fn prompt_input() -> Value {
    hook_input("UserPromptSubmit", json!({"prompt": PROMPT}))
}

#[test]
#[ignore = "needs other programs"]
fn a_metadata_consumer_of_the_reference_relay_sees_no_prompt() {
    let home = TempHome::new();
    let port = free_port();
    let url = format!("--url=http://127.0.0.1:{port}");
    let command = |arguments: &[&str]| {
        let mut command = home.aep_relay_command(arguments);
        command.arg(&url).env("AEP_TOKEN", TOKEN);
        command
    };
    let start_hook = |input: Value, wait: &str| {
        HookProcess::start(
            &mut command(&["hook", "claude-code", "--capture=redacted", PATIENT, wait]),
            &input.to_string(),
        )
    };

    // These events wait in the backlog.
    for input in [prompt_input(), hook_input("Stop", json!({"last_assistant_message": PROMPT}))] {
        start_hook(input, "--wait=0s").wait_for_stdout_and_stderr();
    }

    let mut server = home.command_in_home(require::program_path("node"));
    server.arg(require::reference_relay_directory().join("server.cjs"));
    server.env("AEP_HOST", "127.0.0.1").env("AEP_PORT", port.to_string()).env("AEP_TOKEN", TOKEN);
    let mut reference = Program::start(&mut server);
    assert!(reference.expect_line().contains("listening"));

    let failure = hook_input("StopFailure", json!({"error": "rate_limit", "error_details": PROMPT}));
    for input in [prompt_input(), failure, prompt_input(), permission_request_input(PROMPT)] {
        start_hook(input, "--wait=0s").wait_for_stdout_and_stderr();
    }

    let transcript = Transcript::new(&home);
    for (name, records) in [
        ("SessionStart", vec![goal("PRIVATE goal", 1), turn_start("t", "goal")]),
        ("Stop", vec![commentary("t", "PRIVATE commentary")]),
    ] {
        transcript.append(&records);
        let mut input = transcript.hook_input(name, "t");
        input["session_id"] = "codex".into();
        let mut hook = command(&["hook", "codex", "--capture=redacted", PATIENT]);
        HookProcess::start(&mut hook, &input.to_string()).wait_for_stdout_and_stderr();
    }

    // This question travels on a WebSocket.
    let mut waiting = start_hook(permission_request_input("PRIVATE too"), "--wait=50s");
    let read = |capture: &str| program::expect_success(&mut command(&["tail", "--no-follow", capture]));
    wait_until("the question is published", || read("--capture=redacted").contains("PRIVATE too"));
    let lowered = read("--capture=metadata");
    waiting.0.kill().unwrap();
    waiting.0.wait().unwrap();

    assert!(lowered.contains(r#""kind":"permission""#), "without its schemas, the reference drops all data: {lowered}");
    assert!(["run.finished", "run.failed", "expires_at"].iter().all(|part| lowered.contains(part)), "{lowered}");
    assert!(["PRIVATE goal", "PRIVATE commentary"].iter().all(|text| read("--capture=redacted").contains(text)));
    assert!(!lowered.contains("PRIVATE"), "{lowered}");
}

#[test]
fn events_arrive_without_the_task_only_if_a_proxy_hides_what_the_relay_is() {
    for (refused, task) in [("GET /.well-known", Some(PROMPT)), ("GET ", None)] {
        let setup = HookFixture::new("claude-code");
        let proxy = Proxy::start(&setup, move |request| request.starts_with(refused).then_some(405));

        for input in [prompt_input(), hook_input("Stop", json!({"last_assistant_message": "Done"}))] {
            setup.run_hook(&input, &[&proxy.flag, "--capture=redacted"]);
        }

        let data = &setup.published_events()[1]["data"];
        assert_eq!((data["summary"].as_str(), data["summary.task"].as_str()), (Some("Done"), task));
    }
}

#[test]
fn a_question_on_our_relays_websocket_keeps_its_task() {
    let setup = HookFixture::new("claude-code");
    setup.run_hook(&prompt_input(), &["--capture=redacted"]);

    let (hook, question) = setup.ask_question(&permission_request_input("ls"), &["--capture=redacted"]);
    setup.answer_expecting_accepted(&question, &json!({"option": "allow"}));
    hook.wait_for_json_output();

    assert_eq!(question["data"]["prompt.task"], PROMPT);
}
