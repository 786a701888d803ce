//! After an erasure on another machine, hooks do not repeat the prompt. An outage alone does not end their task.

use std::sync::{Arc, Mutex};

use super::faulty_proxy::Proxy;
use super::shared_relay::fixture_with_scoped_token;
use super::*;
use crate::setup::expect_success;

const PROMPT: &str = "PRIVATE: merge with the other company";
const REDACTED: &str = "--capture=redacted";

fn prompt_input(prompt: &str) -> Value {
    hook_input("UserPromptSubmit", json!({ "prompt": prompt }))
}

fn tool_call_input() -> Value {
    hook_input("PreToolUse", json!({"tool_name": "Bash"}))
}

fn stop_input() -> Value {
    hook_input("Stop", json!({"last_assistant_message": "Done"}))
}

impl HookFixture {
    fn erase_from_another_machine(&self) {
        let machine = TempHome::new();
        let mut erase = machine.aep_relay_command(&["erase", "s", &format!("--url=http://{}", self.relay.address())]);
        expect_success(erase.env("AEP_TOKEN", TOKEN).output().unwrap());
    }

    fn run_hooks_with_token(&self, token: &str, inputs: &[Value]) {
        for input in inputs {
            let hook = HookProcess::start(self.hook_command(&[REDACTED]).env("AEP_TOKEN", token), &input.to_string());
            assert_eq!(hook.wait_for_stdout_and_stderr(), ["", ""]);
        }
    }

    /// Stores a task as releases up to 0.11.0 do, and returns the path of the session's state.
    fn store_task_without_origin(&self) -> std::path::PathBuf {
        self.run_hooks_with_token(TOKEN, &[prompt_input(PROMPT)]);
        let path = super::session_end::session_state_files(self, "json").remove(0);
        let mut state: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        state["task"].as_object_mut().unwrap().remove("origin").unwrap();
        std::fs::write(&path, state.to_string()).unwrap();
        path
    }

    /// Returns the task of each finished run.
    fn finished_tasks(&self) -> Value {
        let events = self.published_events();
        assert!(events.iter().all(|event| !event.to_string().contains(".origin")), "{events:?}");
        let finished = events.iter().filter(|event| event["type"] == "run.finished");
        finished.map(|event| event["data"]["summary.task"].clone()).collect()
    }

    fn relay_has_prompt(&self) -> bool {
        self.published_events().iter().any(|event| event.to_string().contains("PRIVATE"))
    }
}

#[test]
fn a_token_that_may_only_publish_keeps_its_task_until_the_session_is_erased() {
    for tool_calls in [0, 3] {
        let setup = fixture_with_scoped_token("claude-code", "publish = [{ session = 's*' }]");
        let run = |inputs: &[Value]| setup.run_hooks_with_token("team-secret", inputs);
        run(&[prompt_input(PROMPT), tool_call_input(), stop_input(), prompt_input("go on"), stop_input()]);
        assert_eq!(setup.finished_tasks(), json!([PROMPT, PROMPT]));

        run(&[prompt_input("and again")]);
        setup.erase_from_another_machine();
        run(&vec![tool_call_input(); tool_calls]);
        run(&[stop_input(), prompt_input("next"), stop_input()]);

        assert_eq!(setup.finished_tasks(), json!([null, "next"]));
        assert!(!setup.relay_has_prompt());
    }
}

#[test]
fn a_task_that_was_stored_without_its_origin_is_not_repeated() {
    for continuation in [&[][..], &[prompt_input("go on")]] {
        let setup = HookFixture::new("claude-code");
        setup.store_task_without_origin();
        setup.erase_from_another_machine();
        setup.run_hooks_with_token(TOKEN, continuation);
        setup.run_hooks_with_token(TOKEN, &[stop_input()]);
        assert_eq!(setup.finished_tasks(), json!([continuation.first().map(|_| "go on")]));
        assert!(!setup.relay_has_prompt());
    }
}

#[test]
fn a_local_erasure_removes_a_task_without_its_origin_from_the_disk() {
    let setup = HookFixture::new("claude-code");
    let path = setup.store_task_without_origin();
    assert!(std::fs::read_to_string(&path).unwrap().contains("PRIVATE"));

    expect_success(setup.erase_command("127.0.0.1", "s").output().unwrap());
    assert!(!std::fs::read_to_string(path).unwrap().contains("PRIVATE"));
}

#[test]
fn a_task_stays_while_its_refused_prompt_waits_in_the_backlog() {
    let setup = fixture_with_scoped_token("claude-code", "publish = [{ session = 'other*' }]");
    for input in [prompt_input(PROMPT), stop_input()] {
        let hook =
            HookProcess::start(setup.hook_command(&[REDACTED]).env("AEP_TOKEN", "team-secret"), &input.to_string());
        hook.expect_no_decision("unsent events are kept");
    }

    setup.run_hooks_with_token(TOKEN, &[prompt_input("go on"), stop_input()]);
    assert_eq!(setup.finished_tasks(), json!([PROMPT, PROMPT]));
}

#[test]
fn a_question_after_the_erasure_lacks_the_task_and_can_be_answered() {
    let setup = HookFixture::new("claude-code");
    setup.run_hook(&prompt_input(PROMPT), &[REDACTED]);
    let (first, open) = setup.ask_question(&permission_request_input("ls"), &[REDACTED]);
    assert_eq!(open["data"]["prompt.task"], PROMPT);

    // The listener's connection is older than the erasure.
    setup.erase_from_another_machine();
    setup.run_hook(&tool_call_input(), &[REDACTED]);
    let (second, question) = setup.ask_question(&permission_request_input("pwd"), &[REDACTED]);

    for (hook, question) in [(second, question), (first, open)] {
        setup.answer_expecting_accepted(&question, &json!({"option": "allow"}));
        assert_eq!(hook.wait_for_json_output()["decision"]["behavior"], "allow");
    }
    assert!(!setup.relay_has_prompt());
}

#[test]
fn events_from_an_outage_have_their_task_unless_the_session_was_erased_meanwhile() {
    const NEXT: &str = "Now write the announcement for the press";

    for is_erased in [false, true] {
        let setup = HookFixture::new("claude-code");
        let status = Arc::new(Mutex::new(None));
        let current = Arc::clone(&status);
        let proxy = Proxy::start(&setup, move |_| *current.lock().unwrap());
        let flags = [&proxy.flag, REDACTED];
        setup.run_hook(&prompt_input(PROMPT), &flags);

        *status.lock().unwrap() = Some(503);
        for input in [stop_input(), prompt_input(NEXT), stop_input()] {
            setup.start_hook(&input, &flags).expect_no_decision("unsent events are kept");
        }
        if is_erased {
            setup.erase_from_another_machine();
        }
        *status.lock().unwrap() = None;
        setup.run_hook(&tool_call_input(), &flags);

        assert_eq!(setup.finished_tasks(), json!([(!is_erased).then_some(PROMPT), NEXT]));
    }
}

#[test]
fn only_an_event_with_a_task_costs_a_request_and_a_failed_one_does_not_end_the_task() {
    let setup = HookFixture::new("claude-code");
    let reads = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&reads);
    let proxy = Proxy::start(&setup, move |request| {
        (request.starts_with("GET /history") && counted.fetch_add(1, Ordering::SeqCst) < 2).then_some(500)
    });
    let run = |input: Value| setup.run_hook(&input, &[&proxy.flag, REDACTED]);

    [prompt_input(PROMPT), tool_call_input(), tool_call_input()].into_iter().for_each(run);
    assert_eq!(reads.load(Ordering::SeqCst), 0);

    [stop_input(), prompt_input("go on"), stop_input()].into_iter().for_each(run);
    assert_eq!((setup.finished_tasks(), reads.load(Ordering::SeqCst)), (json!([null, PROMPT]), 3));
}
