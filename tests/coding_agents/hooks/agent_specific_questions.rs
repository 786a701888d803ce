//! Questions that an agent does not treat like an ordinary permission request.

use super::*;

#[test]
fn the_approval_of_a_claude_code_plan_returns_the_unmasked_input() {
    let setup = HookFixture::new("claude-code");
    let arguments = json!({"plan": "Set password=hunter2", "planFilePath": "/plan.md"});
    let input = hook_input("PermissionRequest", json!({"tool_name": "ExitPlanMode", "tool_input": arguments}));
    let (waiting, question) = setup.ask_question(&input, &[]);
    setup.answer_expecting_accepted(&question, &json!({"option": "allow"}));
    assert_eq!(waiting.wait_for_json_output()["decision"], json!({"behavior": "allow", "updatedInput": arguments}));
}

#[test]
fn no_answer_is_offered_that_qwen_code_would_ignore() {
    let setup = HookFixture::new("qwen-code");
    for tool in ["exit_plan_mode", "propose_goal", "ask_user_question"] {
        let (waiting, question) = setup.ask_question(&hook_input("PermissionRequest", json!({"tool_name": tool})), &[]);
        assert_eq!(question["data"]["respond_via"], json!(["oob"]), "{tool}");
        waiting.expect_no_decision("terminal");
    }
    // Qwen Code stops listening to a hook after a minute.
    let (waiting, question) = setup.ask_question(&permission_request_input("ls"), &["--wait=1h"]);
    let time = |value: &Value| humantime::parse_rfc3339(value.as_str().unwrap()).unwrap();
    assert!(time(&question["data"]["expires_at"]).duration_since(time(&question["time"])).unwrap().as_secs() < 60);
    setup.answer_expecting_accepted(&question, &json!({"option": "deny"}));
    waiting.wait_for_json_output();
}

#[test]
#[ignore = "needs Python"]
fn a_background_agent_of_claude_code_waits_in_the_terminal_until_it_completes() {
    let setup = HookFixture::new("claude-code");
    for kind in ["agent_needs_input", "auth_success", "agent_completed"] {
        setup
            .run_hook(&hook_input("Notification", json!({"notification_type": kind, "message": "Which branch?"})), &[]);
    }
    assert_eq!(
        setup.event_types(),
        ["attention.requested", "progress.status", "attention.resolved", "progress.status"]
    );
    assert_eq!(
        setup.published_events()[0]["data"],
        json!({"kind": "input", "prompt": "Which branch?", "respond_via": ["oob"], "terminal_reason": ONLY_IN_TERMINAL})
    );
    setup.assert_events_match_schemas();
}

#[test]
fn a_question_in_the_terminal_warns_of_its_masked_values() {
    let setup = HookFixture::new("claude-code");
    let message = "Use postgres://app:Zq7XvZq7Xv@db/app?";
    setup.run_hook(
        &hook_input("Notification", json!({"notification_type": "agent_needs_input", "message": message})),
        &[],
    );
    let events = setup.published_events();
    let (question, warning) = events[0]["data"]["prompt"].as_str().unwrap().split_once('\n').unwrap();
    assert!(!question.contains("Zq7Xv") && warning.contains("mask"), "{question}\n{warning}");
}

#[test]
fn a_codex_question_stays_open_when_a_parallel_call_ends_and_has_no_content_at_metadata() {
    let setup = HookFixture::new("codex");
    let call = |name: &str, tool: &str, id: &str| {
        let arguments = json!({"questions": [{"question": format!("PRIVATE {id}")}]});
        let input = hook_input(name, json!({"tool_name": tool, "tool_use_id": id, "tool_input": arguments}));
        setup.run_hook(&input, &["--capture=metadata"]);
    };
    call("PreToolUse", "Bash", "parallel");
    call("PreToolUse", "request_user_input", "refused");
    call("PostToolUse", "Bash", "parallel");
    call("PreToolUse", "Bash", "next");
    let expected = "tool.requested tool.requested attention.requested tool.completed attention.resolved tool.requested";
    assert_eq!(setup.event_types().join(" "), expected);
    assert!(!json!(setup.published_events()).to_string().contains("PRIVATE"));
}

#[test]
fn an_async_codex_question_stays_open_until_its_reply_a_prompt_or_the_end_of_its_turn() {
    let setup = HookFixture::new("codex");
    let run = |name: &str, members: Value| setup.run_hook(&hook_input(name, members), &[]);
    let call = |tool: &str, id: &str| {
        let arguments = json!({"questions": [{"title": "Which?", "options": ["A", "B"]}, {"title": "Why?"}]});
        for name in ["PreToolUse", "PostToolUse"] {
            run(name, json!({"tool_name": tool, "tool_use_id": id, "tool_input": arguments}));
        }
    };
    let values = |kind: &str, path: &str| -> Vec<Value> {
        let events = setup.published_events().into_iter().filter(|event| event["type"] == kind);
        events.map(|event| event.pointer(path).unwrap().clone()).collect()
    };

    call("request_user_input_async", "q1");
    call("request_user_input_async", "q10");
    call("Bash", "work");
    assert_eq!(values("attention.requested", "/data/prompt"), ["Which?\n• A\n• B\nWhy?"; 2]);

    let reply = json!([{"answer": "A", "questionItemId": r#"["request_user_input_async","q10",0]"#}]);
    run("UserPromptSubmit", json!({"prompt": format!("<send_user_message_question_reply>\n{reply}")}));
    assert_eq!(values("attention.resolved", "/subject"), values("attention.requested", "/id")[1..]);

    run("UserPromptSubmit", json!({"prompt": "Take B"}));
    call("request_user_input_async", "late");
    run("Stop", json!({}));
    assert_eq!(values("attention.resolved", "/data/resolution"), ["answered", "answered", "dismissed"]);
}
