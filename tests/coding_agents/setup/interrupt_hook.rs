//! Claude Code gets the `Interrupt` hook only if its version accepts it. A script stands in for `claude`.

use super::*;

const SETTINGS: &str = ".claude/settings.json";
const NEW: &str = "echo '2.1.101 (Claude Code)'";
const OLD: &str = "echo '2.1.100 (Claude Code)'";
const UNKNOWN: &str = "exit 1";
const NOTE: &str = "gets no Interrupt hook";
const INSTALL: [&str; 4] = ["hook", "install", "claude-code", "--no-check"];

impl Machine {
    /// Runs a command while `claude --version` runs this `script`.
    fn run_with_claude(&self, script: &str, arguments: &[&str]) -> Output {
        write_script(&self.home.0.join("bin/claude"), &format!("[ \"$*\" = --version ] || exit 2\n{script}"));
        self.home.aep_relay_command(arguments).env("PATH", self.home.0.join("bin")).output().unwrap()
    }

    #[track_caller]
    fn set_up_with_claude(&self, script: &str) -> String {
        let flags = format!("--add-hook-flags={PATIENT}");
        expect_success(self.run_with_claude(script, &["setup", &self.port_flag(), &flags]))
    }

    /// Returns whether the settings name the hook. Its command must be that of the other hooks.
    #[track_caller]
    fn has_interrupt_hook(&self) -> bool {
        let settings: Value = serde_json::from_str(&self.read_home_file(SETTINGS)).unwrap();
        let stop = &settings["hooks"]["Stop"];
        assert!(stop.is_array(), "{settings}");
        settings["hooks"].get("Interrupt").inspect(|interrupt| assert_eq!(*interrupt, stop)).is_some()
    }
}

#[test]
fn install_adds_the_hook_only_for_a_version_that_accepts_it() {
    for (script, is_added) in [
        (NEW, true),
        ("echo 2.2.0", true),
        ("printf 10.0.0", true),
        ("echo '2.1.358 (Claude Code)'; exec /bin/sleep 600", true),
        (OLD, false),
        ("echo '2.1.99 (Claude Code)'", false),
        ("echo '1.9.999 (Claude Code)'", false),
        ("echo 2.1.101-beta", false),
        ("echo 3.0", false),
        ("echo 'Node.js 22.1.0 is required'", false),
        ("printf '\\377\\n'", false),
        ("while printf 99999999; do :; done", false),
        (UNKNOWN, false),
    ] {
        let machine = Machine::new();
        let printed = expect_success(machine.run_with_claude(script, &INSTALL));
        assert_eq!((machine.has_interrupt_hook(), printed.contains(NOTE)), (is_added, !is_added), "{script}");
    }

    let machine = Machine::new();
    assert!(expect_success(machine.run_aep_relay(&INSTALL)).contains(NOTE) && !machine.has_interrupt_hook());
}

#[test]
fn the_oldest_claude_in_path_decides() {
    let machine = Machine::new();
    let directories = ["first", "second"].map(|name| machine.home.0.join(name));
    for (scripts, has_hook) in [
        ([NEW, OLD], false),
        ([NEW, UNKNOWN], false),
        ([NEW, NEW], true),
        ([NEW, UNKNOWN], true),
        ([UNKNOWN, OLD], false),
    ] {
        directories.iter().zip(scripts).for_each(|(directory, script)| write_script(&directory.join("claude"), script));
        let path = std::env::join_paths(&directories).unwrap();
        expect_success(machine.home.aep_relay_command(&INSTALL).env("PATH", path).output().unwrap());
        assert_eq!(machine.has_interrupt_hook(), has_hook, "{scripts:?}");
    }
}

#[test]
#[ignore = "slow"]
fn a_claude_that_hangs_is_asked_once_and_ended() {
    let machine = Machine::new();
    assert!(machine.set_up_with_claude("echo $$ >> pids; exec /bin/sleep 600").contains(NOTE));
    assert!(!machine.has_interrupt_hook());

    let pids = machine.read_home_file("pids");
    assert_eq!(pids.lines().count(), 1);
    assert!(!Command::new("sh").args(["-c", &format!("kill -0 {pids}")]).output().unwrap().status.success());
}

#[test]
fn installing_again_keeps_the_hook_unless_the_version_is_known_to_be_too_old() {
    let machine = Machine::new();
    let original = "{\"permissions\": {\"deny\": [\"Bash\"]}}\n";
    fs::create_dir(machine.home.0.join(".claude")).unwrap();
    fs::write(machine.home.0.join(SETTINGS), original).unwrap();

    for (script, flag, has_hook) in [
        (OLD, "--capture=full", false),
        (NEW, "--capture=full", true),
        (UNKNOWN, "--capture=none", true),
        (OLD, "--capture=none", false),
        (NEW, "--capture=none", true),
    ] {
        let printed = expect_success(machine.run_with_claude(script, &[&INSTALL[..], &[flag]].concat()));
        assert_eq!((machine.has_interrupt_hook(), printed.contains(NOTE)), (has_hook, !has_hook), "{script} {flag}");
    }

    expect_success(machine.run_with_claude(UNKNOWN, &["hook", "uninstall", "claude-code"]));
    assert_eq!(machine.read_home_file(SETTINGS), original);
}

#[test]
fn setup_adds_the_hook_after_an_upgrade_but_not_after_the_user_has_removed_it() {
    for has_old_choices in [false, true] {
        let machine = Machine::new();
        for script in [OLD, UNKNOWN] {
            let printed = machine.set_up_with_claude(script);
            assert!(printed.contains(NOTE) && !printed.contains("Interrupt."), "{printed}");
            assert!(!machine.has_interrupt_hook());
        }
        if has_old_choices {
            machine.make_choices_old();
        }

        assert!(machine.set_up_with_claude(NEW).contains("claude-code gets these hooks: Interrupt"));
        assert!(machine.has_interrupt_hook());

        machine.edit_json(SETTINGS, |settings| drop(settings["hooks"].as_object_mut().unwrap().remove("Interrupt")));
        machine.set_up_with_claude(UNKNOWN);
        assert!(machine.set_up_with_claude(NEW).contains("lacks these hooks: Interrupt."));
        assert!(!machine.has_interrupt_hook());
    }
}

#[test]
fn doctor_fails_only_if_the_hook_makes_claude_code_ignore_its_settings() {
    let machine = Machine::new();
    let _relay = machine.start_relay(&machine.set_up_with_claude(NEW));
    let doctor = |script| machine.run_with_claude(script, &["doctor"]);
    for script in [NEW, UNKNOWN] {
        assert!(!expect_success(doctor(script)).contains("Interrupt"));
    }

    expect_failure(doctor(OLD), "too old for the Interrupt hook. Run `aep-relay setup`");
    machine.set_up_with_claude(OLD);
    let report = expect_success(doctor(OLD));
    assert!(report.contains(NOTE) && !report.contains("lacks"), "{report}");
    assert!(expect_success(doctor(NEW)).contains("lacks these hooks: Interrupt."));
}
