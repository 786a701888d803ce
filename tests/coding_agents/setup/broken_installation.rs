//! A missing or damaged installation blocks no agent. `agents/broken_installation.rs` and `codex/setup/codex_exec.rs` have the real agents.

use std::process::Stdio;

use super::*;

const SETTINGS: [(&str, &str); 4] = [
    ("claude-code", ".claude/settings.json"),
    ("codex", ".codex/hooks.json"),
    ("qwen-code", ".qwen/settings.json"),
    ("gemini-cli", ".gemini/settings.json"),
];

/// Shell commands that put a damaged program at `$1`. `$2` is a sound one.
const DAMAGES: [&str; 8] = [
    "true",
    r#"head -c 4096 "$2" >"$1""#,
    r#"head -c 4096 "$2" >"$1"; chmod +x "$1""#,
    r#"head -c 3 "$2" >"$1"; chmod +x "$1""#,
    r#"echo '<html>(' >"$1"; chmod +x "$1""#,
    r#"printf '#!/bin/sh\necho crashed >&2; kill -SEGV $$' >"$1"; chmod +x "$1""#,
    r#"printf '#!/bin/sh\necho panicked >&2; exit 101' >"$1"; chmod +x "$1""#,
    r#"printf '#!/bin/sh\necho unexpected argument >&2; exit 2' >"$1"; chmod +x "$1""#,
];

impl Machine {
    /// Returns one installed command of each agent.
    fn session_start_hook_commands(&self) -> Vec<String> {
        let command = |(_, path)| {
            let settings: Value = serde_json::from_str(&self.read_home_file(path)).unwrap();
            settings["hooks"]["SessionStart"][0]["hooks"][0]["command"].as_str().unwrap().to_owned()
        };
        SETTINGS.map(command).into()
    }

    fn set_up_all_agents(&self, program: &Path) -> String {
        let mut setup = self.home.command_in_home(program);
        setup.args(["setup", &self.port_flag()]).args(SETTINGS.map(|(agent, _)| format!("--agent={agent}")));
        expect_success(setup.output().unwrap())
    }

    fn replace_binary_with_damaged_one(&self, program: &Path, damage: &str) {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!(r#"rm -f "$1"; {damage}"#), "sh"]).arg(program).arg(env!("CARGO_BIN_EXE_aep-relay"));
        expect_success(shell.current_dir(&self.home.0).output().unwrap());
    }

    /// Asserts that each command decides nothing and exits with `status`, in the shells that agents use.
    #[track_caller]
    fn expect_hook_status(&self, commands: &[String], status: i32, case: &str) {
        for (shell, line) in commands.iter().flat_map(|line| [("/bin/sh", line), ("/bin/bash", line)]) {
            let output = self.home.command_in_home(shell).args(["-c", line]).stdin(Stdio::null()).output().unwrap();
            assert_eq!(
                (output.status.code(), &output.stdout[..]),
                (Some(status), &b""[..]),
                "{case}: {line}: {output:?}"
            );
        }
    }
}

fn strip_exit_guards(commands: &[String]) -> Vec<String> {
    commands.iter().map(|line| line.strip_suffix(" || exit 1").unwrap().to_owned()).collect()
}

#[test]
fn the_commands_of_hook_install_only_warn_if_the_program_is_damaged() {
    let machine = Machine::new();
    let program = install_program(&machine.home.0.join("programs"));
    for (agent, _) in SETTINGS {
        let arguments = ["hook", "install", agent, &machine.port_flag(), "--no-check"];
        expect_success(machine.home.command_in_home(&program).args(arguments).output().unwrap());
    }
    let commands = machine.session_start_hook_commands();
    let newer: Vec<_> = commands.iter().map(|line| line.replace(" --url", " --newer-flag --url")).collect();
    machine.expect_hook_status(&newer, 0, "an unknown flag");
    fs::remove_dir_all(machine.home.0.join(".config/aep-relay")).unwrap();
    machine.expect_hook_status(&commands, 0, "no token file");
    for damage in DAMAGES {
        machine.replace_binary_with_damaged_one(&program, damage);
        machine.expect_hook_status(&commands, 1, damage);
    }
}

#[test]
fn with_a_damaged_program_the_hooks_of_setup_only_warn_and_its_services_fail() {
    let machine = Machine::new();
    let program = install_program(&machine.home.0.join("programs"));
    let printed = machine.set_up_all_agents(&program);
    let service = printed.lines().find(|line| line.contains("--history")).unwrap();
    let commands = machine.session_start_hook_commands();
    // A running agent may have loaded the commands of 0.4.0, and Codex keeps them.
    let all_commands = [strip_exit_guards(&commands), commands.clone()].concat();
    for damage in DAMAGES {
        machine.replace_binary_with_damaged_one(&program, damage);
        machine.expect_hook_status(&all_commands, 1, damage);
        let output = machine.shell_command(service).output().unwrap();
        assert!(!output.status.success(), "{damage}: {output:?}");
    }
    expect_success(machine.run_aep_relay(&["setup", "--remove"]));
    machine.expect_hook_status(&all_commands, 0, "after the removal");
    assert_eq!(machine.shell_command(service).output().unwrap().status.code(), Some(127));
    fs::remove_dir_all(machine.home.0.join(".config/aep-relay")).unwrap();
    machine.expect_hook_status(&commands, 1, "no launcher");
}

#[test]
fn the_launcher_starts_the_program_once_and_passes_a_hooks_input_and_output() {
    let machine = Machine::new();
    let program = install_program(&machine.home.0.join("programs"));
    machine.set_up_all_agents(&program);
    fs::remove_file(&program).unwrap();
    write_script(&program, "echo started >&2; /bin/cat");

    for line in machine.session_start_hook_commands() {
        let mut shell = machine.home.command_in_home("/bin/sh");
        let output = shell.args(["-c", &format!("echo payload | {line}")]).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stderr), "started\n");
        assert_eq!(expect_success(output), "payload\n");
    }
}

#[test]
fn setup_adds_exit_guards_to_hooks_of_an_earlier_release_except_those_codex_trusts() {
    let machine = Machine::new();
    let program = Path::new(env!("CARGO_BIN_EXE_aep-relay"));
    machine.set_up_all_agents(program);
    for (agent, path) in SETTINGS {
        assert_eq!(machine.read_home_file(path).contains(" --allow-cancel "), agent == "codex");
    }
    let earlier = SETTINGS.map(|(_, path)| {
        machine.read_home_file(path).replace(" --interactive-only", "").replace(" --allow-cancel", "")
    });
    for ((_, path), text) in SETTINGS.iter().zip(&earlier) {
        fs::write(machine.home.0.join(path), text.replace(" || exit 1", "")).unwrap();
    }
    let codex = machine.read_home_file(".codex/hooks.json");

    let printed = machine.set_up_all_agents(program);
    for ((agent, path), guarded) in SETTINGS.iter().zip(&earlier) {
        assert_eq!(&machine.read_home_file(path), if *agent == "codex" { &codex } else { guarded });
    }
    // Codex's hash also covers these members, which must stay as 0.4.0 wrote them.
    let status = format!("Waiting for an answer on http://{}/, or press a key to answer here", machine.address);
    assert!(
        codex.contains(&format!(r#"--wait-while-away", "timeout": 86406, "statusMessage": "{status}" }}"#)),
        "{codex}"
    );
    assert!(printed.contains("codex keeps its hooks' flags") && !printed.contains("trust the hooks"), "{printed}");
    assert!(printed.contains("cannot cancel its runs") && printed.contains("--allow-cancel"), "{printed}");
}

#[test]
fn setup_keeps_a_user_edited_exit_guard_until_the_hook_command_changes() {
    let machine = Machine::new();
    let program = Path::new(env!("CARGO_BIN_EXE_aep-relay"));
    machine.set_up_all_agents(program);
    let read = || SETTINGS.map(|(_, path)| machine.read_home_file(path));
    let installed = read();
    for guard in [" || true", " || exit 0", " || :", " || true # mine"] {
        let edited = installed.each_ref().map(|text| text.replace(" || exit 1", guard));
        for ((_, path), text) in SETTINGS.iter().zip(&edited) {
            fs::write(machine.home.0.join(path), text).unwrap();
        }
        machine.set_up_all_agents(program);
        assert_eq!(read(), edited);
    }
    expect_success(machine.run_aep_relay(&["setup", "--hook-flags=--keep-pii"]));
    for command in machine.session_start_hook_commands() {
        assert!(command.ends_with(" --keep-pii || exit 1"), "{command}");
    }
}

#[test]
fn doctor_warns_of_hooks_without_an_exit_guard_until_setup_runs_and_names_wrappers() {
    let machine = Machine::new();
    let program = Path::new(env!("CARGO_BIN_EXE_aep-relay"));
    let _relay = machine.start_relay(&machine.set_up_all_agents(program));
    let edit = |path: &str, old: &str, new: &str| {
        fs::write(machine.home.0.join(path), machine.read_home_file(path).replace(old, new)).unwrap();
    };
    for (_, path) in SETTINGS {
        edit(path, " || exit 1", "");
    }
    let report = expect_success(machine.run_aep_relay(&["doctor"]));
    assert!(!report.contains("no problem"), "{report}");
    for (agent, path) in SETTINGS {
        let warning = format!("WARNING  a missing or damaged aep-relay could block {agent}. Run `aep-relay setup`");
        // The launcher guards the commands of Codex.
        assert_eq!(report.contains(&warning), path != ".codex/hooks.json", "{report}");
    }

    machine.set_up_all_agents(program);
    edit(".gemini/settings.json", " || exit 1", " || true");
    edit(".qwen/settings.json", " || exit 1", " | cat");
    let report = expect_success(machine.run_aep_relay(&["doctor"]));
    assert!(report.contains("Found no problem") && !report.contains("WARNING"), "{report}");
    assert_eq!(report.matches("note     Your own commands in ").count(), 1, "{report}");
}
