//! Qwen Code and Gemini CLI keep working, and obey the user's own hooks, whatever happens to our installation.

use super::*;
use crate::setup::{expect_success, install_program, write_script};

#[test]
#[ignore = "needs a coding agent"]
fn the_real_gemini_cli_and_its_users_hook_work_while_aep_relay_is_broken_or_removed() {
    run_in_network_namespace(|| {
        let (_model, settings, program) = prepare_gemini_cli();
        assert_agent_works_with_broken_install("gemini-cli", ".gemini", "BeforeTool", settings, &program, &|| {});
    });
}

#[test]
#[ignore = "needs a coding agent"]
fn the_real_qwen_code_and_its_users_hook_work_while_aep_relay_is_broken_or_removed() {
    run_in_network_namespace(|| {
        let (model, settings, program) = prepare_qwen_code("default");
        let queue_turn = || {
            model.queue_reply(qwen_shell_command_reply("touch hello.txt"));
            model.queue_reply(qwen_reply(&json!({"content": "done"}), "stop"));
        };
        assert_agent_works_with_broken_install("qwen-code", ".qwen", "PreToolUse", settings, &program, &queue_turn);
    });
}

/// Runs the agent with the hooks of `setup`. The user's own `tool_hook` denies the command if the file `deny` exists.
fn assert_agent_works_with_broken_install(
    agent: &str,
    directory: &str,
    tool_hook: &str,
    mut settings: Value,
    line: &str,
    queue_turn: &dyn Fn(),
) {
    assert_isolated();
    let home = TempHome::new();
    let project = home.0.join("project");
    fs::create_dir(&project).unwrap();
    let policy = "touch checked; if [ -e deny ]; then echo forbidden >&2; exit 2; fi";
    settings["hooks"] = json!({tool_hook: [{"hooks": [{"type": "command", "command": policy}]}]});
    let path = home.0.join(directory).join("settings.json");
    fs::create_dir(home.0.join(directory)).unwrap();
    fs::write(&path, settings.to_string()).unwrap();
    let program = install_program(&home.0.join("programs"));
    expect_success(home.command_in_home(&program).args(["setup", "--agent", agent]).output().unwrap());
    let installed = fs::read_to_string(&path).unwrap();
    let expect_run = |case: &str, runs: bool| {
        queue_turn();
        let mut shell = home.command_in_home("/bin/sh");
        shell.args(["-c", &format!("{line} --yolo -p go")]).current_dir(&project).stdin(Stdio::null());
        let output = shell.env("PATH", std::env::var("AEP_AGENTS").unwrap() + ":/usr/bin:/bin").output().unwrap();
        let created = ["checked", "hello.txt"].map(|file| fs::remove_file(project.join(file)).is_ok());
        assert_eq!(created, [true, runs], "{case}: {output:?}");
    };

    expect_run("the relay is stopped", true);
    fs::remove_file(&program).unwrap();
    write_script(&program, "echo unexpected argument >&2; exit 2");
    expect_run("the program fails with status 2", true);

    // An agent that was running during the removal still has the commands, which had no guard in 0.4.0.
    expect_success(home.aep_relay_command(&["setup", "--remove"]).output().unwrap());
    fs::write(&path, installed.replace(" || exit 1", "")).unwrap();
    expect_run("the setup was removed", true);

    fs::write(&path, installed).unwrap();
    fs::remove_dir_all(home.0.join(".config/aep-relay")).unwrap();
    expect_run("the launcher is missing", true);
    fs::write(project.join("deny"), "").unwrap();
    expect_run("the user's hook denies while ours fails", false);
}
