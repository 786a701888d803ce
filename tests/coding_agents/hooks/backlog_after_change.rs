//! What a backlog reveals after an uninstall or a change of the hooks' flags.

use super::backlog::{KEPT, sequence_numbers, with_session_id};
use super::*;
use crate::setup::expect_success;

const REDACTED: &str = "--capture=redacted";
const RESTRICTIONS: &str = ".local/state/aep-relay/installed/codex.backlogs";

/// Installs Codex's hooks, and returns the command that an agent would load.
pub(super) fn install(setup: &HookFixture, flags: &str) -> String {
    let url = format!("--url=http://127.0.0.1:{}", setup.port);
    let mut command = setup.home.aep_relay_command(&["hook", "install", "codex", "--no-check", &url, PATIENT]);
    expect_success(command.args(flags.split_whitespace()).env("AEP_TOKEN", TOKEN).output().unwrap());

    let settings: Value = serde_json::from_slice(&fs::read(setup.home.0.join(".codex/hooks.json")).unwrap()).unwrap();
    settings["hooks"]["Stop"][0]["hooks"][0]["command"].as_str().unwrap().to_owned()
}

pub(super) fn uninstall(setup: &HookFixture) {
    expect_success(setup.home.aep_relay_command(&["hook", "uninstall", "codex"]).output().unwrap());
}

/// Runs an installed command, and returns its standard error.
pub(super) fn run_command(setup: &HookFixture, line: &str, input: &Value) -> String {
    let mut shell = setup.home.command_in_home("/bin/sh");
    let hook = HookProcess::start(shell.args(["-c", line]).env("PIN", "4711"), &input.to_string());
    let [_, errors] = hook.wait_for_stdout_and_stderr();
    errors
}

/// Stores three events that have `text` and a digest. None of these hooks starts a background process.
fn store_events(setup: &HookFixture, line: &str, session: &str, text: &str) {
    let call = json!({"prompt": text, "tool_name": "Bash", "tool_input": {"command": text}, "tool_response": text});
    for hook in ["UserPromptSubmit", "PreToolUse", "PostToolUse"] {
        let errors = run_command(setup, line, &with_session_id(session, hook_input(hook, call.clone())));
        assert!(errors.contains(KEPT), "{errors}");
    }
}

/// Returns a fixture whose relay is down, with three events of the session `s` in its backlog, and their command.
fn fixture_with_backlog(flags: &str) -> (HookFixture, String) {
    let mut setup = HookFixture::new("codex");
    let line = install(&setup, flags);
    setup.relay.kill();
    store_events(&setup, &line, "s", "PRIVATE");
    (setup, line)
}

/// Restarts the relay, sends the backlog with this command, and returns the events of `s`.
fn send_backlog(setup: &mut HookFixture, line: &str) -> Vec<Value> {
    setup.restart_relay(|options| {
        options.env("AEP_VALIDATE", "strict");
    });
    assert_eq!(run_command(setup, &line.replace(" || exit 1", " --send-backlog"), &json!({})), "");
    setup.published_events().into_iter().filter(|event| event["session"] == "s").collect()
}

#[track_caller]
fn assert_sent_at(events: &[Value], level: &str, case: &str) {
    assert_eq!(sequence_numbers(events), [0, 1, 2], "{case}");
    let text = json!(events).to_string();
    assert!(events.iter().all(|event| event["capture"] == level), "{case}: {text}");

    let has_content = matches!(level, "redacted" | "full");
    assert_eq!([text.contains("PRIVATE"), text.contains("_digest")], [has_content; 2], "{case}: {text}");
    assert_eq!(events[1]["data"]["tool"]["name"] == "Bash", level != "none", "{case}: {text}");
}

#[test]
fn events_from_before_a_change_that_reveals_less_are_all_sent_without_content() {
    for (old, changes, level) in [
        (REDACTED, &[None][..], "metadata"),
        (REDACTED, &[None, Some(REDACTED)], "metadata"),
        (REDACTED, &[Some("--capture=metadata")], "metadata"),
        (REDACTED, &[Some("--capture=none")], "none"),
        (REDACTED, &[Some("--capture=none"), Some("--capture=full"), None], "none"),
        (REDACTED, &[Some("--capture=redacted --secret-env=PIN")], "metadata"),
        (REDACTED, &[Some("--capture=redacted --session-prefix=pay-")], "metadata"),
        ("--capture=redacted --tool-output", &[Some(REDACTED)], "metadata"),
        ("--capture=full", &[Some(REDACTED)], "metadata"),
        (REDACTED, &[Some(REDACTED)], "redacted"),
        (REDACTED, &[Some("--capture=redacted --wait=0"), Some("--capture=full")], "redacted"),
    ] {
        let (mut setup, line) = fixture_with_backlog(old);
        for change in changes {
            change.map_or_else(|| uninstall(&setup), |flags| drop(install(&setup, flags)));
        }

        let case = format!("{old} {changes:?}");
        let stored = fs::read_to_string(setup.backlog_path().unwrap()).unwrap();
        assert_eq!(stored.contains("PRIVATE"), level == "redacted", "{case}: {stored}");
        assert!(stored.starts_with("aep-relay hook backlog 1\n"), "earlier releases read only this version");
        assert_sent_at(&send_backlog(&mut setup, &line), level, &case);
    }
}

#[test]
fn the_sender_lowers_a_backlog_that_the_uninstall_could_not_find() {
    for is_record_damaged in [false, true] {
        let mut setup = HookFixture::new("codex");
        let line = format!("XDG_STATE_HOME=\"$HOME/other\" {}", install(&setup, REDACTED));
        setup.relay.kill();
        store_events(&setup, &line, "s", "PRIVATE");

        uninstall(&setup);
        if is_record_damaged {
            fs::write(setup.home.0.join(RESTRICTIONS), "{").unwrap();
        }
        assert_sent_at(&send_backlog(&mut setup, &line), "metadata", &is_record_damaged.to_string());
    }
}

#[test]
fn a_change_by_an_earlier_release_counts_after_the_upgrade() {
    for (change, level) in
        [(None, "metadata"), (Some("--capture=metadata"), "metadata"), (Some("--capture=none"), "none")]
    {
        for installs_again in [false, true] {
            let (mut setup, line) = fixture_with_backlog(REDACTED);
            let path = setup.backlog_path().unwrap();
            let stored = fs::read(&path).unwrap();
            change.map_or_else(|| uninstall(&setup), |flags| drop(install(&setup, flags)));

            // Release 0.9.0 leaves only this.
            fs::write(&path, stored).unwrap();
            fs::remove_file(setup.home.0.join(RESTRICTIONS)).unwrap();
            let record = setup.home.0.join(RESTRICTIONS).with_extension("json");
            let entries = fs::read_to_string(&record).unwrap();
            fs::write(&record, entries.replace(r#","has_restricted_backlog":true"#, "")).unwrap();

            if installs_again {
                install(&setup, REDACTED);
            }
            assert_sent_at(&send_backlog(&mut setup, &line), level, &format!("{change:?} {installs_again}"));
        }
    }
}

#[test]
fn a_hook_that_is_running_during_a_change_publishes_no_content() {
    let prompt = hook_input("UserPromptSubmit", json!({"prompt": "PRIVATE"}));
    for input in [prompt, permission_request_input("PRIVATE")] {
        let setup = HookFixture::new("codex");
        let line = install(&setup, REDACTED);
        run_command(&setup, &line, &hook_input("PreToolUse", json!({"tool_name": "Bash"})));

        let state = setup.home.0.join(".local/state/aep-relay");
        let mut files = fs::read_dir(state.join("hooks")).unwrap().map(|file| file.unwrap().path());
        let session = fs::File::open(files.find(|path| path.extension() == Some("json".as_ref())).unwrap()).unwrap();
        session.lock().unwrap();

        // A hook creates this directory after it has read its settings, and then waits for the session's lock.
        fs::remove_dir_all(state.join("backlog")).unwrap();
        let hook = HookProcess::start(setup.home.command_in_home("/bin/sh").args(["-c", &line]), &input.to_string());
        crate::support::wait_until("the hook has read its settings", || state.join("backlog").exists());
        install(&setup, "--capture=metadata");
        session.unlock().unwrap();

        assert_eq!(hook.wait_for_stdout_and_stderr()[0], "");
        let published = json!(setup.published_events()).to_string();
        assert!(!published.contains("PRIVATE"), "{published}");
        assert_eq!(published.contains("run.started"), input["prompt"].is_string(), "{published}");
    }
}

#[test]
fn later_events_and_other_backlogs_keep_their_content() {
    let (mut setup, _) = fixture_with_backlog("--capture=full");
    let line = install(&setup, REDACTED);
    store_events(&setup, &line, "later", "ordinary");

    let mut other = setup.home.aep_relay_command(&["hook", "install", "codex", "--no-check", "--settings=other.json"]);
    expect_success(other.arg("--url=unix:/nonexistent/relay.sock").output().unwrap());
    let mut other = setup.home.aep_relay_command(&["hook", "uninstall", "codex", "--settings=other.json"]);
    expect_success(other.output().unwrap());

    assert_sent_at(&send_backlog(&mut setup, &line), "metadata", "");
    let later = setup.published_events().into_iter().filter(|event| event["session"] == "later");
    assert_eq!(later.filter(|event| event.to_string().contains("ordinary")).count(), 2);
}

#[test]
fn a_question_from_before_an_uninstall_names_only_its_tool_and_a_damaged_line_is_still_reported() {
    let (mut setup, line) = fixture_with_backlog("--capture=redacted --wait=0");
    let path = setup.backlog_path().unwrap();
    // This keeps the question's background process from sending.
    let standby = fs::File::create(path.with_extension("standby")).unwrap();
    standby.lock().unwrap();
    run_command(&setup, &line, &permission_request_input("PRIVATE"));
    fs::write(&path, fs::read_to_string(&path).unwrap() + "damaged\n").unwrap();

    uninstall(&setup);
    let line = install(&setup, REDACTED);
    setup.restart_relay(|_| {});
    assert!(run_command(&setup, &line, &hook_input("SessionEnd", json!({}))).contains("unreadable lines dropped: 1"));

    let events = setup.published_events();
    assert_eq!(events[3]["data"]["prompt"], "codex requests permission: Bash");
    assert!(!json!(events[..4]).to_string().contains("PRIVATE"), "{events:?}");
}
