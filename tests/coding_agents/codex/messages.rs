//! The messages that the real Codex sends to its user during a turn, and those that the hook sends back.

use serde_json::json;

use super::daemon::{
    allow_cancel, append_to_file_reply, expect_forwarded_message, final_model_reply, question_prompt,
    start_codex_with_daemon,
};
use super::run_in_network_namespace;
use super::terminal::{sleep_reply, tool_call_reply};
use crate::notify::{NotifyProcess, Ntfy};
use crate::support::*;

#[test]
#[ignore = "needs a coding agent"]
fn a_message_of_the_real_codex_notifies_takes_a_reply_and_ends_with_its_turn() {
    require::program_path("ntfy");
    run_in_network_namespace(|| {
        let (mut codex, model, _daemon) = start_codex_with_daemon("", allow_cancel);
        let mut ntfy = Ntfy::start(free_address());
        let flags = ["--format=ntfy", "--after=0s", "--capture=redacted"];
        let _notify = NotifyProcess::start(&codex.relay, &format!("http://{}/agents", ntfy.address), &flags);
        let message = |id, text| tool_call_reply("send_message_to_user_async", id, &json!({"message": text}));

        model.queue_reply(message("blocker", "The registry is down."));
        let blocker = codex.next_event_of_type("attention.requested");
        assert_eq!(question_prompt(&blocker), "The registry is down.");
        assert!(ntfy.next_message()["message"].to_string().contains("The registry is down."));

        model.queue_reply(message("status", "Half of the tests pass."));
        let status = codex.next_event_of_type("attention.requested");
        codex.choose_option(&status, "allow");
        codex.next_event_of_type("control.rejected");

        model.queue_reply(sleep_reply());
        assert!(codex.next_event_of_type("tool.requested")["subject"].as_str().unwrap().ends_with("sleep"));
        codex.send_answer(&blocker, &json!({"text": "Use the mirror"}));
        assert_eq!(codex.next_event_of_type("attention.answered")["data"]["answer"], json!({"text": "Use the mirror"}));
        expect_forwarded_message(&mut codex, "Use the mirror");

        model.queue_reply(final_model_reply());
        let resolved = codex.next_event_of_type("attention.resolved");
        assert_eq!((&resolved["subject"], &resolved["data"]["resolution"]), (&status["id"], &"dismissed".into()));
        assert_eq!(codex.next_event_of_type("run.finished")["data"]["unread_message"], true);
    });
}

#[test]
#[ignore = "needs a coding agent"]
fn the_reason_for_a_denial_neither_closes_a_form_of_the_real_codex_nor_starts_a_run() {
    run_in_network_namespace(|| {
        let (mut codex, model, _daemon) = start_codex_with_daemon("", |_| {});
        let questions = json!({"questions": [{"title": "Name?"}]});
        model.queue_reply(tool_call_reply("request_user_input_async", "ask", &questions));
        let form = codex.next_event_of_type("attention.requested");

        model.queue_reply(append_to_file_reply("denied"));
        let permission = codex.next_event_of_type("attention.requested");
        codex.send_answer(&permission, &json!({"text": " Stay out of prod\n"}));
        expect_forwarded_message(&mut codex, "Stay out of prod");

        model.queue_reply(sleep_reply());
        codex.next_event_of_type("tool.requested");
        codex.send_answer(&form, &json!({"values": {"1": "Marigold"}}));
        expect_forwarded_message(&mut codex, "Marigold");

        let events = Sse::replay(&codex.relay, &[("from", "all")]);
        assert_eq!(events.iter().filter(|event| event.json()["type"] == "run.started").count(), 1);
    });
}
