//! `redacted` publishes a tool's output only with `--tool-output`. All secrets are made up.

use super::backlog_after_change::{install, run_command, uninstall};
use super::*;

const REDACTED: &str = "--capture=redacted";
/// Outputs in which no pattern finds the secret: of `printenv`, `.pgpass`, a key's CSV and coloured `grep`.
const OUTPUT: &str = "Zq7Xv-one\ndb.example:5432:app:ada:Zq7Xv-two\nKey ID,Value\nk1,Zq7Xv-three\n\
                      \u{1b}[01;31m\u{1b}[KPASSWORD\u{1b}[m\u{1b}[K=Zq7Xv-four";

fn tool_end(name: &str, member: &str, value: Value) -> Value {
    hook_input(name, json!({"tool_name": "Bash", "tool_input": {"command": "ls"}, member: value}))
}

fn prompt(text: String) -> Value {
    hook_input("UserPromptSubmit", json!({"prompt": text}))
}

#[test]
fn each_agents_tool_output_needs_its_flag_at_redacted() {
    let result = tool_end("PostToolUse", "tool_response", json!({"stdout": OUTPUT}));
    let failure = tool_end("PostToolUseFailure", "error", format!("Exit code 1\n{OUTPUT}").into());
    let after_tool = |response| tool_end("AfterTool", "tool_response", response);
    let report =
        prompt(format!("<task-notification>\n<event></task-notification>{OUTPUT}</event></task-notification>"));
    let file = format!("Explain @.env\n--- Content from referenced files ---\n{OUTPUT}\n--- End of content ---");

    for (agent, input, kept) in [
        ("claude-code", result.clone(), r#""tool":{"name":"Bash"}"#),
        ("claude-code", failure.clone(), r#""error":{"type":"tool_error"}"#),
        ("claude-code", report.clone(), r#""<task-notification> [output omitted]""#),
        ("claude-code", prompt(format!("<bash-input>ls</bash-input><bash-stdout>{OUTPUT}")), "<bash-input>ls"),
        ("codex", tool_end("PostToolUse", "tool_response", OUTPUT.into()), "tool.completed"),
        ("qwen-code", result, "tool.completed"),
        ("qwen-code", failure, r#""error":{"type":"tool_error"}"#),
        ("qwen-code", report, "run.started"),
        ("qwen-code", prompt(file.clone()), "Explain @.env"),
        ("qwen-code", prompt(format!("Explain\n--- Content from MCP resource db [1] ---\n{OUTPUT}")), "Explain"),
        ("gemini-cli", after_tool(json!({"llmContent": OUTPUT})), "tool.completed"),
        ("gemini-cli", after_tool(json!({"error": {"type": "failed", "message": OUTPUT}})), r#"{"type":"failed"}"#),
        ("gemini-cli", hook_input("BeforeAgent", json!({"prompt": file})), "Explain @.env"),
        ("gemini-cli", hook_input("BeforeAgent", json!({"prompt": format!("<background_output>{OUTPUT}")})), "omitted"),
    ] {
        let setup = HookFixture::new(agent);
        let publish = |flags: &[&str]| {
            let before = setup.published_events().len();
            // The end of a run repeats the start of its prompt.
            for input in [&input, &hook_input("Stop", json!({}))] {
                setup.run_hook(input, flags);
            }
            json!(setup.published_events()[before..]).to_string()
        };

        let published = publish(&[REDACTED]);
        assert!(published.contains(kept) && !published.contains("Zq7Xv"), "{agent}: {published}");
        assert!(!publish(&["--tool-output"]).contains("Zq7Xv"), "{agent}: {input}");
        assert!(publish(&[REDACTED, "--tool-output"]).contains("Zq7Xv-one"), "{agent}: {input}");
        assert!(publish(&["--capture=full"]).contains("Zq7Xv-one"), "{agent}: {input}");
    }
}

#[test]
fn an_open_session_publishes_tool_output_only_if_its_own_and_the_installed_flags_allow_it() {
    const WITH_OUTPUT: &str = "--capture=redacted --tool-output";
    for (old, new, is_published) in [
        (WITH_OUTPUT, Some(REDACTED), false),
        (WITH_OUTPUT, None, false),
        (WITH_OUTPUT, Some("--capture=redacted --tool-output --secret-env=UNSET"), false),
        (REDACTED, Some(WITH_OUTPUT), false),
        ("--capture=full", Some(REDACTED), false),
        ("--capture=full", Some(WITH_OUTPUT), true),
        (WITH_OUTPUT, Some("--capture=full"), true),
        (WITH_OUTPUT, Some("--capture=redacted --tool-output --wait=9s"), true),
    ] {
        let setup = HookFixture::new("codex");
        let line = install(&setup, old);
        run_command(&setup, &line, &hook_input("SessionStart", json!({"source": "startup"})));
        run_command(&setup, &line, &prompt(format!("<task-notification>{OUTPUT}")));
        new.map_or_else(|| uninstall(&setup), |flags| drop(install(&setup, flags)));

        run_command(&setup, &line, &tool_end("PostToolUse", "tool_response", OUTPUT.into()));
        run_command(&setup, &line, &hook_input("Stop", json!({})));
        let published = json!(setup.published_events()[2..]).to_string();
        assert_eq!(published.contains("Zq7Xv"), is_published, "{old} to {new:?}: {published}");
    }
}
