//! Recipes and advice keep the user's hook and notifier flags, and a command that removes one names it.

use super::*;

const PRIVATE: &str = "--capture metadata --secret-env DEPLOY_PIN";
const SETTINGS: [&str; 2] = [".qwen/settings.json", ".codex/hooks.json"];

fn machine_with_flags(flags: &str) -> Machine {
    let machine = Machine::new();
    fs::create_dir(machine.home.0.join(".codex")).unwrap();
    machine.run_setup(&["--hook-flags", flags]);
    machine
}

impl Machine {
    fn installed_flags(&self, settings: &str) -> String {
        let command = self.installed_stop_hook_command(settings);
        command.split_once("token' ").unwrap().1.trim_end_matches("|| exit 1").trim().to_owned()
    }
}

#[test]
fn the_guides_recipes_change_one_flag_and_keep_the_others() {
    let machine = machine_with_flags(&format!("{PRIVATE} --interactive-only"));
    let guide = include_str!("../../../docs/guide/coding-agents.md");

    let commands = guide.split(['`', '\n']).filter(|text| text.starts_with("aep-relay setup"));
    for recipe in commands.filter(|command| command.contains("hook-flags")) {
        machine.run_as_typed(recipe);
        assert!(machine.run_as_typed(recipe).contains("up to date"), "{recipe}");
    }

    fs::create_dir(machine.home.0.join(".claude")).unwrap();
    machine.run_setup(&["--agent=all"]);
    for settings in SETTINGS.into_iter().chain([".claude/settings.json"]) {
        assert_eq!(machine.installed_flags(settings), "--capture metadata --allow-cancel --secret-env DEPLOY_PIN");
    }
}

#[test]
fn adding_and_removing_flags_edits_only_those_flags() {
    let machine = machine_with_flags("--wait 9s --secret-env A,B");

    for (edit, flags, report) in [
        ("--add-hook-flags=--secret-env B", "--wait 9s --secret-env A,B", "up to date"),
        ("--remove-hook-flags=--wai", "--wait 9s --secret-env A,B", "No installed hook had --wai."),
        ("--remove-hook-flags=--secret-env A", "--wait 9s --secret-env B", "flags: --secret-env A\n"),
        ("--add-hook-flags=--wait=5s --secret-env C", "--wait 5s --secret-env B --secret-env C", "flags: --wait 9s\n"),
        ("--remove-hook-flags=--secret-env", "--wait 5s", "flags: --secret-env B --secret-env C\n"),
    ] {
        let printed = machine.run_setup(&[edit]);
        assert!(printed.contains(report), "{edit}: {printed}");
        assert_eq!(machine.installed_flags(SETTINGS[0]).replace('\'', ""), flags, "{edit}");
    }

    let before = machine.home_file_contents();
    expect_failure(machine.run_aep_relay(&["setup", "--add-hook-flags=--nothing"]), "--nothing");
    expect_failure(machine.run_aep_relay(&["setup", "--add-hook-flags=--port=1"]), "must not have --port");
    assert_eq!(machine.home_file_contents(), before);
}

#[test]
fn replacing_the_flags_names_each_one_that_goes() {
    let machine = machine_with_flags(&format!("{PRIVATE} --keep-pii --wait 9s"));

    let planned = machine.run_setup(&["--hook-flags=--capture redacted --keep-pii", "--dry-run"]);
    for agent in ["codex", "qwen-code"] {
        let warning = format!("the hooks for {agent} lose these flags: --capture metadata --wait 9s\n");
        assert!(planned.contains(&warning), "{planned}");
    }

    let install = || machine.run_aep_relay(&["hook", "install", "codex", "--no-check", "--keep-pii"]);
    let warning = String::from_utf8(install().stderr).unwrap();
    assert!(warning.contains("lose these flags: --wait 9s. "), "{warning}");
    assert_eq!(install().stderr, b"");
}

#[test]
fn replacing_the_flags_keeps_the_restricting_ones_also_for_an_agent_that_is_connected_later() {
    const ALL: &str = "--session-prefix p- --machine m --capture metadata --secret-env A";

    for (old, change, new) in [
        (ALL, &["--hook-flags="][..], ALL),
        (
            ALL,
            &["--hook-flags=--machine n --capture full"],
            "--session-prefix p- --machine n --capture full --secret-env A",
        ),
        (ALL, &["--hook-flags=", "--remove-hook-flags=--capture --machine --secret-env"], "--session-prefix p-"),
        ("--capture redacted --tool-output", &["--hook-flags=--capture redacted"], "--capture redacted"),
        ("--capture none --keep-pii", &["--hook-flags=--wait 5m"], "--capture none --wait 5m"),
        ("--capture redacted --secret-env A", &["--hook-flags=--secret-env B"], "--secret-env B --secret-env A"),
    ] {
        let machine = machine_with_flags(old);
        machine.run_setup(change);
        fs::create_dir(machine.home.0.join(".claude")).unwrap();
        machine.run_setup(&["--agent=all"]);

        for settings in SETTINGS.into_iter().chain([".claude/settings.json"]) {
            assert_eq!(machine.installed_flags(settings), new, "{settings} {change:?}");
        }
    }
}

#[test]
fn following_setups_advice_keeps_each_agents_own_flags() {
    let machine = Machine::new();
    machine.run_as_typed(&format!("aep-relay hook install codex --no-check --url unix:/nonexistent {PRIVATE}"));

    let printed = machine.run_setup(&[]);
    machine.run_as_typed(printed.split_once("To move it, run `").unwrap().1.split('`').next().unwrap());
    let printed = machine.run_setup(&[]);
    machine.run_setup(&[printed.split_once("To allow that, add ").unwrap().1.split('.').next().unwrap()]);

    assert!(machine.installed_stop_hook_command(SETTINGS[1]).contains(&machine.address.to_string()));
    assert_eq!(machine.installed_flags(SETTINGS[1]), "--capture metadata --allow-cancel --secret-env DEPLOY_PIN");
    assert!(machine.installed_flags(SETTINGS[0]).starts_with("--capture redacted --wait-while-away"));
}

#[test]
fn the_guides_recipe_keeps_the_notifiers_limits_and_replacing_them_names_them() {
    let machine = Machine::new();
    expect_failure(machine.run_aep_relay(&["setup", "--add-notify-flags=--finished"]), "add --notify");
    machine.run_setup(&[&format!("--notify=http://{}/topic", free_address()), "--notify-flags=--agent codex"]);

    let guide = include_str!("../../../docs/guide/coding-agents.md");
    let printed = machine.run_as_typed(guide.lines().find(|line| line.contains("notify-flags")).unwrap());
    assert!(printed.contains("--agent codex --capture redacted --finished") && !printed.contains("loses"), "{printed}");

    let printed = machine.run_setup(&["--add-notify-flags=--agent qwen-code", "--remove-notify-flags=--capture"]);
    assert!(printed.contains("--agent codex --finished --agent qwen-code"), "{printed}");

    let printed = machine.run_setup(&["--notify-flags=--finished"]);
    assert!(printed.contains("the notifier loses these flags: --agent codex --agent qwen-code\n"), "{printed}");
    expect_failure(machine.run_aep_relay(&["setup", "--add-notify-flags=--port=1"]), "must not have --port");
}
