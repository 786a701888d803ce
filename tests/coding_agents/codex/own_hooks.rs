//! The real Codex with hooks of the user that block a prompt or refuse a `Stop`.

use std::fs;

use serde_json::{Value, json};

use super::daemon::{final_model_reply, start_codex_with_daemon};
use super::run_in_network_namespace;
use super::terminal::usage_limit_reply;
use crate::hooks::TempHome;

/// Adds a handler that blocks every hook with this `name`.
fn add_blocking_hook(home: &TempHome, name: &str) {
    let path = home.0.join(".codex/hooks.json");
    let mut settings: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    let own = json!({"hooks": [{"type": "command", "command": "cat >/dev/null; echo Not yet >&2; exit 2"}]});
    settings["hooks"][name].as_array_mut().unwrap().push(own);
    fs::write(path, settings.to_string()).unwrap();
}

#[test]
#[ignore = "needs a coding agent"]
fn a_run_of_the_real_codex_ends_if_another_hook_blocks_its_prompt() {
    run_in_network_namespace(|| {
        let (mut codex, _model, _daemon) =
            start_codex_with_daemon("", |home| add_blocking_hook(home, "UserPromptSubmit"));

        codex.next_event_of_type("run.finished");
        codex.expect_event_types("session.started run.started run.finished");
    });
}

#[test]
#[ignore = "needs a coding agent"]
fn a_run_of_the_real_codex_continues_and_can_fail_if_another_hook_refuses_its_stop() {
    run_in_network_namespace(|| {
        let (mut codex, model, _daemon) = start_codex_with_daemon("", |home| add_blocking_hook(home, "Stop"));
        model.queue_reply(final_model_reply());
        let finished = codex.next_event_of_type("run.finished");

        // No hook runs while the model thinks.
        assert_eq!(codex.next_event_of_type("run.started")["run"], finished["run"]);

        model.queue_reply(usage_limit_reply());
        assert_eq!(codex.next_event_of_type("run.failed")["run"], finished["run"]);
        codex.expect_event_types("session.started run.started run.finished run.started run.failed");
    });
}
