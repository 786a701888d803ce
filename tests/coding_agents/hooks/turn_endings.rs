//! The ends of Codex's turns that only its transcript shows, because one of the user's own hooks has intervened.

use super::codex_transcript::{Transcript, commentary, turn_start};
use super::*;

const REDACTED: &[&str] = &["--capture=redacted"];

fn record(payload: &Value) -> String {
    format!("{}\n", json!({"type": "event_msg", "payload": payload}))
}

fn refused_stop(turn: &str) -> String {
    let item = json!({"type": "HookPrompt", "id": "m", "fragments": [{"text": "PRIVATE"}]});
    record(&json!({"type": "item_completed", "turn_id": turn, "item": item}))
}

/// Returns each record that can end the turn `t`, with the type of the event for it.
fn endings() -> [(String, &'static str); 3] {
    let error = json!({"message": "No quota", "codex_error_info": "usage_limit_exceeded"});
    [
        (record(&json!({"type": "task_complete", "turn_id": "t"})), "run.finished"),
        (record(&json!({"type": "turn_aborted", "turn_id": "t"})), "run.cancelled"),
        (record(&json!({"type": "task_complete", "turn_id": "t", "error": error})), "run.failed"),
    ]
}

fn start_turn() -> (HookFixture, Transcript) {
    let setup = HookFixture::new("codex");
    let transcript = Transcript::new(&setup.home);
    transcript.append(&[turn_start("t", "user")]);
    setup.run_hook(&transcript.hook_input("UserPromptSubmit", "t"), REDACTED);
    (setup, transcript)
}

#[test]
fn a_turn_without_a_final_hook_ends_as_its_transcript_says() {
    for (ending, kind) in endings() {
        let (setup, transcript) = start_turn();
        transcript.append(&[ending, turn_start("next", "user")]);
        setup.run_hook(&transcript.hook_input("UserPromptSubmit", "next"), REDACTED);

        assert_eq!(setup.event_types(), ["run.started", kind, "run.started"]);
        let end = &setup.published_events()[1];
        assert_eq!(end["run"], "t");
        assert_eq!(end["data"]["by"].as_str(), (kind == "run.cancelled").then_some("user"));
    }
}

#[test]
fn a_turn_whose_stop_is_refused_continues_and_ends_as_its_transcript_says() {
    for (ending, kind) in endings() {
        let (setup, transcript) = start_turn();
        for _ in 0..2 {
            setup.run_hook(&transcript.hook_input("Stop", "t"), REDACTED);
            transcript.append(&[refused_stop("t")]);
        }
        transcript.append(&[commentary("t", "Running the tests"), ending]);
        setup.run_hook(&transcript.hook_input("SessionEnd", ""), REDACTED);

        let stopped = ["run.started", "run.finished"];
        let continued = ["run.started", "progress.status", kind, "session.ended"];
        assert_eq!(setup.event_types(), [&stopped[..], &stopped, &continued].concat());

        let events = setup.published_events();
        assert_eq!((&events[4]["run"], &events[4]["data"]), (&json!("t"), &json!({"trigger": "agent"})));
        assert!(!json!(events).to_string().contains("PRIVATE"));
    }
}

#[test]
fn a_final_hook_that_runs_after_the_transcript_has_ended_its_turn_gives_one_ending() {
    for ((ending, kind), hook) in endings().into_iter().zip(["Stop", "Interrupt"]) {
        let (setup, transcript) = start_turn();
        transcript.append(&[ending]);
        setup.run_hook(&transcript.hook_input(hook, "t"), REDACTED);

        assert_eq!(setup.event_types(), ["run.started", kind]);
    }
}

#[test]
fn a_refused_stop_in_a_turn_without_our_hooks_publishes_nothing() {
    let (setup, transcript) = start_turn();
    setup.run_hook(&transcript.hook_input("Stop", "t"), REDACTED);

    transcript.append(&[turn_start("unseen", "user"), refused_stop("unseen"), commentary("unseen", "PRIVATE")]);
    setup.run_hook(&transcript.hook_input("SessionEnd", ""), REDACTED);
    assert_eq!(setup.event_types(), ["run.started", "run.finished", "session.ended"]);
}
