//! What the manual says of the real Qwen Code, beyond an approval and an absent user.

use super::*;

/// The flags that `setup` gives, with more time for a hold.
const SETUP: &[&str] = &["--capture=redacted", "--wait-while-away", "--wait-unattended=1m", "--interactive-only"];
const ANSWERED: &str = "attention.requested control.accepted control.accepted attention.answered attention.resolved";

#[test]
#[ignore = "needs a coding agent"]
fn each_question_of_the_real_qwen_code_names_its_call_and_lasts_while_the_terminal_asks() {
    run_in_network_namespace(check_questions_of_one_reply);
}

#[test]
#[ignore = "needs a coding agent"]
fn the_real_qwen_code_shows_its_prompt_as_a_question_after_it_has_ignored_an_approval() {
    run_in_network_namespace(check_ignored_approval);
}

#[test]
#[ignore = "needs a coding agent"]
fn the_real_qwen_code_reports_its_tasks_subagent_and_form_with_commented_settings_in_qwen_home() {
    run_in_network_namespace(check_tasks_subagent_and_form);
}

#[test]
#[ignore = "needs a coding agent"]
fn a_one_shot_run_of_the_real_qwen_code_waits_for_an_answer_only_without_interactive_only() {
    run_in_network_namespace(check_one_shot_runs);
}

fn check_questions_of_one_reply() {
    let (mut agent, model) = start_qwen_code("default", &["--wait=5m", "--wait-unattended=5s"]);
    let calls = ["moved", "denied"].map(|file| json!({"command": format!("touch {file}"), "is_background": false}));
    model.queue_reply(qwen_tool_calls_reply(&calls.each_ref().map(|call| ("run_shell_command", call))));

    let calls = [(); 2].map(|()| agent.next_event_of_type("tool.requested"));
    let moved = agent.next_event_of_type("attention.requested");
    let denied = agent.send_hold_for_next_question();
    assert_eq!([&moved["cause"], &denied["cause"]], [&calls[0]["id"], &calls[1]["id"]]);

    agent.choose_option(&denied, "deny");
    assert_eq!(agent.next_event_of_type("tool.denied")["cause"], calls[1]["id"]);
    agent.wait_for_terminal_text("Allow execution");
    assert_eq!(open_question_ids(&agent), [moved["id"].clone()]);

    agent.press_enter_until_file_exists("moved");
    agent.next_event_of_type("tool.completed");
    assert!(open_question_ids(&agent).is_empty() && !agent.project.join("denied").exists());
    agent.expect_event_types(&format!(
        "session.started run.started tool.requested tool.requested attention.requested attention.timeout {ANSWERED} \
         tool.denied tool.completed"
    ));
}

fn check_ignored_approval() {
    let (model, settings, program) = prepare_qwen_code("default");
    let mut agent = TerminalAgent::start("qwen-code", SETUP, &format!("{program} -m mock-model"), |home| {
        add_agent_settings(home, ".qwen", settings);
        let decision = json!({"hookEventName": "PreToolUse", "permissionDecision": "ask"});
        let command = format!("cat > /dev/null; echo '{}'", json!({"hookSpecificOutput": decision}));

        let path = home.0.join(".qwen/settings.json");
        let mut settings: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        let own = json!({"hooks": [{"type": "command", "command": command}]});
        settings["hooks"]["PreToolUse"].as_array_mut().unwrap().push(own);
        fs::write(path, settings.to_string()).unwrap();
    });
    agent.wait_for_terminal_text("Type your message");
    agent.press_keys("typed");
    agent.wait_for_terminal_text("typed");
    agent.press_keys("\r");
    agent.next_event_of_type("run.started");

    agent.simulate_absent_user();
    model.queue_reply(qwen_shell_command_reply("touch confirmed"));
    let question = agent.send_hold_for_next_question();
    agent.choose_option(&question, "allow");

    let prompt = agent.next_event_of_type("attention.requested");
    assert_eq!(prompt["data"]["respond_via"], json!(["oob"]));
    assert!(prompt["data"]["prompt"].as_str().unwrap().contains("run_shell_command"), "{prompt}");
    assert!(!agent.project.join("confirmed").exists());

    agent.press_enter_until_file_exists("confirmed");
    agent.next_event_of_type("tool.completed");
    agent.expect_event_types(&format!(
        "session.started run.started tool.requested {ANSWERED} attention.requested attention.resolved tool.completed"
    ));
}

fn check_tasks_subagent_and_form() {
    let (model, mut settings, program) = prepare_qwen_code("default");
    settings["tools"]["todoWrite"] = json!({"enabled": true});
    settings["permissions"] = json!({"allow": ["agent"]});
    let line = format!("QWEN_HOME=\"$HOME/moved\" {program} -i go");
    let mut agent = TerminalAgent::start("qwen-code", SETUP, &line, |home| {
        add_agent_settings(home, ".qwen", settings);
        fs::rename(home.0.join(".qwen"), home.0.join("moved")).unwrap();
        let path = home.0.join("moved/settings.json");
        fs::write(&path, format!("// A comment\n{}", fs::read_to_string(&path).unwrap())).unwrap();
    });

    for (status, kind) in [("pending", "progress.task.planned"), ("completed", "progress.task.completed")] {
        let todos = json!({"todos": [{"id": "1", "content": "Paint", "status": status}]});
        model.queue_reply(qwen_tool_call_reply("todo_write", &todos));
        assert_eq!(agent.next_event_of_type(kind)["data"]["task"], json!({"id": "1", "title": "Paint"}));
    }

    // The user is at the desk, so the subagent asks in the terminal.
    let task =
        json!({"description": "d", "prompt": "p", "subagent_type": "general-purpose", "run_in_background": false});
    model.queue_reply(qwen_tool_call_reply("agent", &task));
    let subagent = agent.next_event_of_type("delegation.subagent.started")["subject"].clone();
    set_terminal_idle(&agent.home.0.join("terminal"), 0);
    model.queue_reply(qwen_shell_command_reply("touch delegated"));
    let question = agent.next_event_of_type("attention.requested");
    assert_eq!((&question["run"], &question["data"]["respond_via"]), (&subagent, &json!(["oob"])));
    agent.press_enter_until_file_exists("delegated");
    model.queue_reply(qwen_reply(&json!({"content": "done"}), "stop"));
    agent.next_event_of_type("delegation.subagent.stopped");

    agent.simulate_absent_user();
    let options = json!([{"label": "Red", "description": "Warm"}, {"label": "Blue", "description": "Chilly"}]);
    let form = json!({"questions": [{"question": "Which colour?", "header": "Colour", "options": options}]});
    model.queue_reply(qwen_tool_call_reply("ask_user_question", &form));
    assert_eq!(agent.next_event_of_type("attention.requested")["data"]["respond_via"], json!(["oob"]));
    agent.wait_for_terminal_text("Chilly");
    agent.close_terminal();

    agent.next_event_of_type("session.ended");
    let asked = "tool.requested attention.requested attention.resolved";
    agent.expect_event_types(&format!(
        "session.started run.started tool.requested progress.task.planned tool.completed \
         tool.requested progress.task.completed tool.completed \
         tool.requested delegation.subagent.started {asked} tool.completed delegation.subagent.stopped tool.completed \
         {asked} run.cancelled session.ended"
    ));
}

fn check_one_shot_runs() {
    for (flags, arguments) in [(SETUP, "-m mock-model -p go"), (SETUP, "go"), (AWAY, "-p go")] {
        let (model, settings, program) = prepare_qwen_code("default");
        let line = format!("{program} {arguments}");
        let mut agent =
            TerminalAgent::start("qwen-code", flags, &line, |home| add_agent_settings(home, ".qwen", settings));

        agent.simulate_absent_user();
        let file = agent.project.join("new.txt");
        model.queue_reply(qwen_tool_call_reply("write_file", &json!({"file_path": file, "content": "text"})));
        model.queue_reply(qwen_reply(&json!({"content": "done"}), "stop"));

        if flags == SETUP {
            let question = agent.next_event_of_type("attention.requested");
            assert!(question["data"]["terminal_reason"].to_string().contains("scripted run"), "{question}");
        } else {
            let question = agent.send_hold_for_next_question();
            agent.choose_option(&question, "allow");
        }

        agent.next_event_of_type("run.finished");
        assert_eq!(file.exists(), flags == AWAY, "{arguments}");
        assert!(open_question_ids(&agent).is_empty());
        agent.next_event_of_type("session.ended");
    }
}

fn open_question_ids(agent: &TerminalAgent) -> Vec<Value> {
    let list = agent.relay.get("/questions").json();
    list["questions"].as_array().unwrap().iter().map(|open| open["event"]["id"].clone()).collect()
}
