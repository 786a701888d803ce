//! The record of installed commands, `installed/AGENT.json`, as release bea32de (0.9.0) writes it.
//!
//! That release wrote the files in `data/bea32de` after `hook install codex --capture full`, and then `hook uninstall`
//! or `hook install --capture metadata`. Only the home directory in them was renamed.

use std::time::{SystemTime, UNIX_EPOCH};

use super::backlog_after_change::{install, run_command};
use super::*;

const REMOVED: &str = include_str!("data/bea32de/removed.json");
const RESTRICTED: &str = include_str!("data/bea32de/restricted.json");

/// Writes a released record as if its change had just happened in this fixture.
fn write_record(setup: &HookFixture, released: &str) {
    let changed_ms = serde_json::from_str::<Value>(released).unwrap()[0]["replaced_ms"].to_string();
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis().to_string();
    let record = released
        .replace(&changed_ms, &now_ms)
        .replace(":28412", &format!(":{}", setup.port))
        .replace("/home/ann", setup.home.0.to_str().unwrap());
    fs::write(setup.home.0.join(".local/state/aep-relay/installed/codex.json"), record).unwrap();
}

#[test]
fn a_change_that_the_release_has_recorded_restricts_an_open_session() {
    for (released, second_type, error) in
        [(REMOVED, "error.raised", json!("hooks_removed")), (RESTRICTED, "run.started", Value::Null)]
    {
        let setup = HookFixture::new("codex");
        fs::write(setup.home.0.join("token"), TOKEN).unwrap();
        let line = install(&setup, "--token-file=token --capture=full");
        run_command(&setup, &line, &hook_input("SessionStart", json!({"source": "startup"})));

        write_record(&setup, released);
        run_command(&setup, &line, &hook_input("UserPromptSubmit", json!({"prompt": "PRIVATE"})));

        let events = setup.published_events();
        assert_eq!(setup.event_types(), ["session.started", second_type]);
        assert_eq!(events[1]["data"]["error"]["type"], error);
        assert!(!json!(events).to_string().contains("PRIVATE"), "{events:?}");
    }
}
