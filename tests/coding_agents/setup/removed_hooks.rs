//! A later `setup` restores no hook that the user has removed, unless the user runs the command that it prints.

use super::*;

const CHOICES: &str = ".config/aep-relay/setup.json";
const CODEX: &str = ".codex/hooks.json";
const QWEN: &str = ".qwen/settings.json";

impl Machine {
    /// Returns a machine with Codex and Qwen Code, and the output of its first `setup`.
    fn with_two_agents(flags: &[&str]) -> (Self, String) {
        let machine = Self::new();
        fs::create_dir(machine.home.0.join(".codex")).unwrap();
        let printed = machine.run_setup(&[flags, &[&format!("--add-hook-flags={PATIENT}")]].concat());
        (machine, printed)
    }

    pub(super) fn edit_json(&self, path: &str, edit: impl FnOnce(&mut Value)) {
        let mut json = serde_json::from_str(&self.read_home_file(path)).unwrap();
        edit(&mut json);
        fs::write(self.home.0.join(path), json.to_string()).unwrap();
    }

    fn remove_hook(&self, hook: &str) {
        self.edit_json(QWEN, |settings| drop(settings["hooks"].as_object_mut().unwrap().remove(hook)));
    }

    /// Leaves only what releases up to 0.9.0 have saved.
    pub(super) fn make_choices_old(&self) {
        self.edit_json(CHOICES, |choices| {
            for member in ["has_connected", "known_hooks"] {
                choices.as_object_mut().unwrap().remove(member).unwrap();
            }
        });
    }

    fn uninstall(&self, agent: &str) {
        expect_success(self.run_aep_relay(&["hook", "uninstall", agent]));
    }
}

#[test]
fn setup_reconnects_an_agent_only_with_the_command_that_it_prints() {
    const COMMAND: &str = "aep-relay setup --agent codex --agent qwen-code";

    for first in [&[][..], &["--agent=all"], &["--agent=codex", "--agent=qwen-code"]] {
        for choices in ["current", "of 0.9.0", "deleted"] {
            let (machine, _) = Machine::with_two_agents(first);
            let qwen = machine.read_home_file(QWEN);
            machine.uninstall("codex");
            match choices {
                "of 0.9.0" => machine.make_choices_old(),
                "deleted" => fs::remove_file(machine.home.0.join(CHOICES)).unwrap(),
                _ => {}
            }

            for flags in [&[][..], &["--notify=https://ntfy.example/topic"], &["--add-hook-flags", PATIENT]] {
                let printed = machine.run_setup(flags);
                assert!(printed.contains(&format!("To connect it, run `{COMMAND}`")), "{first:?} {choices}: {printed}");
                assert_eq!(machine.read_home_file(CODEX), "{}\n", "{first:?} {choices}");
            }

            machine.run_setup(&["--no-notify"]);
            machine.run_as_typed(COMMAND);
            assert!(machine.installed_stop_hook_command(CODEX).contains(" hook codex "));
            assert_eq!(machine.read_home_file(QWEN), qwen);
        }
    }
}

#[test]
fn setup_connects_by_itself_only_until_it_has_connected_an_agent() {
    let machine = Machine::new();
    fs::remove_dir(machine.home.0.join(".qwen")).unwrap();
    assert!(machine.run_setup(&[]).contains("found none of"));
    fs::create_dir(machine.home.0.join(".qwen")).unwrap();
    machine.run_setup(&[]);
    assert!(machine.installed_stop_hook_command(QWEN).contains(" hook qwen-code "));

    // The damaged file of an agent that is not connected stops nothing.
    machine.uninstall("qwen-code");
    fs::create_dir(machine.home.0.join(".codex")).unwrap();
    fs::write(machine.home.0.join(CODEX), "{").unwrap();
    for _ in 0..2 {
        assert!(machine.run_setup(&["--hook-flags=--keep-pii"]).contains("`aep-relay setup --agent qwen-code`"));
        assert_eq!([QWEN, CODEX].map(|path| machine.read_home_file(path)), ["{}\n", "{"]);
    }

    fs::remove_file(machine.home.0.join(CODEX)).unwrap();
    expect_success(machine.run_aep_relay(&["setup", "--remove"]));
    machine.run_setup(&[]);
    assert!(machine.installed_stop_hook_command(CODEX).contains(" hook codex "));
}

#[test]
fn setup_rewrites_the_remaining_hooks_and_prints_the_command_that_restores_a_removed_one() {
    for has_old_choices in [false, true] {
        let (machine, _) = Machine::with_two_agents(&[]);
        machine.remove_hook("UserPromptSubmit");
        machine.uninstall("codex");
        if has_old_choices {
            machine.make_choices_old();
        }

        for _ in 0..2 {
            let printed = machine.run_setup(&["--add-hook-flags=--machine=desk"]);
            assert!(printed.contains("qwen-code lacks these hooks: UserPromptSubmit."), "{printed}");
            assert!(!machine.read_home_file(QWEN).contains("UserPromptSubmit"));
            assert!(machine.installed_stop_hook_command(QWEN).contains("--machine desk"));
        }

        let printed = machine.run_setup(&["--agent=codex", "--agent=qwen-code"]);
        assert!(!machine.read_home_file(QWEN).contains("UserPromptSubmit"));

        let command = machine.installed_stop_hook_command(QWEN);
        machine.run_as_typed(printed.split_once("To add them, run `").unwrap().1.split('`').next().unwrap());
        machine.run_setup(&[]);
        assert!(machine.read_home_file(QWEN).contains("UserPromptSubmit"));
        assert_eq!(machine.installed_stop_hook_command(QWEN), command);
    }
}

#[test]
fn a_hook_that_is_new_in_this_release_is_added_with_the_limits_of_all_the_others() {
    let (machine, _) = Machine::with_two_agents(&[]);
    machine.uninstall("codex");
    machine.remove_hook("Stop");
    machine.edit_json(QWEN, |settings| {
        let command = &mut settings["hooks"]["PostToolUse"][0]["hooks"][0]["command"];
        *command = command.as_str().unwrap().replace("redacted", "none --secret-env PIN").into();
    });
    machine.edit_json(CHOICES, |choices| {
        for agent in ["codex", "qwen-code"] {
            choices["known_hooks"][agent].as_array_mut().unwrap().retain(|hook| hook != "Stop");
        }
    });

    machine.run_setup(&[]);
    let command = machine.installed_stop_hook_command(QWEN);
    assert!(command.contains("--capture none") && command.contains("--secret-env PIN"), "{command}");
    assert_eq!(machine.read_home_file(CODEX), "{}\n");

    machine.remove_hook("Stop");
    assert!(machine.run_setup(&[]).contains("lacks these hooks: Stop."));
}

#[test]
fn doctor_names_removed_hooks_without_failing() {
    let (machine, printed) = Machine::with_two_agents(&[]);
    let _relay = machine.start_relay(&printed);
    machine.uninstall("codex");
    machine.remove_hook("PermissionRequest");

    let report = expect_success(machine.run_aep_relay(&["doctor"]));
    for line in [
        "skipped  codex is not connected",
        "note     qwen-code lacks these hooks: PermissionRequest.",
        "`aep-relay setup --agent codex --agent qwen-code`",
        "ok       the hooks of qwen-code publish",
    ] {
        assert!(report.contains(line), "{report}");
    }

    machine.uninstall("qwen-code");
    assert!(expect_success(machine.run_aep_relay(&["doctor"])).contains("skipped  qwen-code is not connected"));
}

#[test]
fn setup_keeps_a_command_that_was_removed_from_another_settings_file() {
    let (machine, _) = Machine::with_two_agents(&[]);
    let settings = machine.read_home_file(CODEX);
    fs::write(machine.home.0.join("copy.json"), &settings).unwrap();
    expect_success(machine.run_aep_relay(&["hook", "uninstall", "codex", "--settings=copy.json"]));

    machine.run_setup(&[]);
    assert_eq!(machine.read_home_file(CODEX), settings);
}
