//! `codex exec` with our hooks: when it waits, and whether the user's own hooks keep working.

use std::fs;
use std::process::Child;

use serde_json::{Value, json};

use crate::codex::{configure_codex, run_in_network_namespace, start_codex, start_scripted_model};
use crate::hooks::{PATIENT, TempHome};
use crate::setup::{expect_success, install_program, write_script};
use crate::support::network_namespace::assert_isolated;
use crate::support::*;

fn wait_for_exit(mut exec: Child) {
    wait_until("Codex exits", || exec.try_wait().unwrap().is_some());
}

#[test]
#[ignore = "needs a coding agent"]
fn after_setup_the_real_codex_exec_waits_for_an_answer_only_if_configured_to() {
    run_in_network_namespace(|| {
        assert_isolated();
        let home = TempHome::new();
        let (model, _tool_outputs) = start_scripted_model();
        let run = |arguments: &[&str]| expect_success(home.aep_relay_command(arguments).output().unwrap());
        run(&["setup", "--agent=codex"]);
        let token = fs::read_to_string(home.0.join(".config/aep-relay/token")).unwrap();
        let relay = Relay::start(|options| {
            options.token(token.trim()).env("AEP_PORT", 8787);
        });
        // The long wait stands for a notifier's hold.
        let held = format!("--wait-while-away --wait-unattended=1h {PATIENT}");
        let hooks = home.0.join(".codex/hooks.json");
        fs::write(&hooks, fs::read_to_string(&hooks).unwrap().replace("--wait-while-away", &held)).unwrap();
        configure_codex(&home, model);
        wait_for_exit(start_codex(&home, &home.0));
        assert!(!home.0.join("hello.txt").exists());
        assert!(run(&["tail", "--from=all", "--no-follow", "--json"]).contains("run.finished"));
        assert!(!run(&["questions"]).contains("hello.txt"));

        run(&["setup", "--hook-flags", &format!("--capture redacted {held}")]);
        configure_codex(&home, model);
        let mut questions = Sse::subscribe(&relay, &[("filter", r#"{"type":"attention.requested"}"#)]);
        let exec = start_codex(&home, &home.0);
        let question = questions.next_message().json();
        let [session, id] = ["session", "id"].map(|name| question[name].as_str().unwrap());
        run(&["send", session, "respond", "--subject", id, "--option=allow"]);
        wait_for_exit(exec);
        assert!(home.0.join("hello.txt").exists());
    });
}

#[test]
#[ignore = "needs a coding agent"]
fn the_real_codex_runs_its_users_hooks_while_ours_are_changed_broken_or_removed() {
    run_in_network_namespace(|| {
        assert_isolated();
        let home = TempHome::new();
        let (model, _tool_outputs) = start_scripted_model();
        let program = install_program(&home.0.join("programs"));
        let set_up =
            || expect_success(home.command_in_home(&program).args(["setup", "--agent=codex"]).output().unwrap());
        set_up();

        // The user's hooks follow ours, in a later group and in our own group. Ours are those of 0.4.0.
        let path = home.0.join(".codex/hooks.json");
        let earlier = fs::read_to_string(&path).unwrap().replace(" || exit 1", "");
        let mut settings: Value = serde_json::from_str(&earlier).unwrap();
        let hooks = settings["hooks"].as_object_mut().unwrap();
        let allow =
            json!({"hookSpecificOutput": {"hookEventName": "PermissionRequest", "decision": {"behavior": "allow"}}});
        let handler = |command: String| json!({"type": "command", "command": command});
        let group = json!({"hooks": [handler(format!("echo '{allow}'"))]});
        hooks["PermissionRequest"].as_array_mut().unwrap().push(group);
        hooks["PreToolUse"][0]["hooks"].as_array_mut().unwrap().push(handler("touch checked".to_owned()));
        fs::write(&path, settings.to_string()).unwrap();
        configure_codex(&home, model);
        let expect_run = |case: &str| {
            wait_for_exit(start_codex(&home, &home.0));
            let created = ["checked", "hello.txt"].map(|file| fs::remove_file(home.0.join(file)).is_ok());
            assert_eq!(created, [true, true], "{case}");
        };

        set_up();
        let backlog = home.0.join(".local/state/aep-relay/backlog");
        expect_run("setup has run again, and the relay is stopped");
        fs::remove_dir_all(&backlog).expect("our hooks are still trusted");

        fs::remove_file(&program).unwrap();
        write_script(&program, "echo unexpected argument >&2; exit 2");
        expect_run("the program fails with status 2");

        let run = |arguments: &[&str]| expect_success(home.aep_relay_command(arguments).output().unwrap());
        run(&["setup", "--remove"]);
        let removed = fs::read_to_string(&path).unwrap();
        assert!(!removed.contains("hook codex"), "{removed}");
        expect_run("the setup was removed");
        run(&["hook", "install", "codex", "--no-check"]);
        expect_run("the hooks were installed again");
        run(&["hook", "uninstall", "codex"]);
        assert_eq!(fs::read_to_string(&path).unwrap(), removed);
    });
}
