//! `aep-relay setup` and `aep-relay doctor` in temporary home directories without a service manager.
//! `codex/setup/mod.rs` runs them with the real systemd.

mod broken_installation;
pub mod doctor;
mod hook_flags;
mod interrupt_hook;
mod launchd;
mod removed_hooks;
mod token_default;

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use serde_json::Value;

use crate::hooks::{PATIENT, TempHome};
use crate::support::tool::Program;
use crate::support::*;

/// A user with Qwen Code, and a port for the relay.
struct Machine {
    home: TempHome,
    address: SocketAddr,
}

impl Machine {
    fn new() -> Self {
        let home = TempHome::new();
        fs::create_dir(home.0.join(".qwen")).unwrap();
        Self { home, address: free_address() }
    }

    fn port_flag(&self) -> String {
        format!("--port={}", self.address.port())
    }

    fn run_aep_relay(&self, arguments: &[&str]) -> Output {
        self.home.aep_relay_command(arguments).output().unwrap()
    }

    /// Runs `setup` for the first time, and returns its output.
    #[track_caller]
    fn run_setup(&self, flags: &[&str]) -> String {
        expect_success(self.run_aep_relay(&[&["setup", &self.port_flag()], flags].concat()))
    }

    fn read_home_file(&self, path: &str) -> String {
        fs::read_to_string(self.home.0.join(path)).unwrap()
    }

    fn read_token_file(&self) -> String {
        self.read_home_file(".config/aep-relay/token").trim().to_owned()
    }

    fn installed_stop_hook_command(&self, settings: &str) -> String {
        let settings: Value = serde_json::from_str(&self.read_home_file(settings)).unwrap();
        settings["hooks"]["Stop"][0]["hooks"][0]["command"].as_str().unwrap().to_owned()
    }

    fn shell_command(&self, line: &str) -> Command {
        let mut shell = self.home.command_in_home("/bin/sh");
        shell.args(["-c", &format!("exec {line}")]);
        shell
    }

    fn run_as_typed(&self, line: &str) -> String {
        let line = line.replacen("aep-relay", &format!("'{}'", env!("CARGO_BIN_EXE_aep-relay")), 1);
        expect_success(self.shell_command(&line).output().unwrap())
    }

    /// Starts the command with `flag` that `setup` has printed.
    fn start_printed_command(&self, printed: &str, flag: &str) -> Program {
        let line = printed
            .lines()
            .find(|line| (line.starts_with("  '") || line.starts_with("  env ")) && line.contains(flag))
            .unwrap();
        Program::start(&mut self.shell_command(line))
    }

    fn start_relay(&self, printed: &str) -> Program {
        let relay = self.start_printed_command(printed, "--history");
        wait_until("the relay responds", || self.run_aep_relay(&["roster", &self.port_flag()]).status.success());
        relay
    }

    /// Returns the text of every file in the home directory, or the target of a symbolic link.
    fn home_file_contents(&self) -> BTreeMap<PathBuf, String> {
        let mut files = BTreeMap::new();
        let mut pending = vec![self.home.0.clone()];
        while let Some(path) = pending.pop() {
            if path.is_dir() {
                pending.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
                continue;
            }
            let target = fs::read_link(&path).map(|target| target.display().to_string());
            let text = target.unwrap_or_else(|_| String::from_utf8_lossy(&fs::read(&path).unwrap()).into_owned());
            files.insert(path.strip_prefix(&self.home.0).unwrap().to_owned(), text);
        }
        files
    }
}

#[track_caller]
pub fn expect_success(output: Output) -> String {
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[track_caller]
pub fn expect_failure(output: Output, explanation: &str) {
    let printed = String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned();
    assert!(output.status.code() == Some(1) && printed.contains(explanation), "{explanation:?}: {output:?}");
}

/// Puts the program in `directory`, and returns its path. It can be a hard link, so delete it instead of changing it.
pub fn install_program(directory: &Path) -> PathBuf {
    fs::create_dir_all(directory).unwrap();
    let built = env!("CARGO_BIN_EXE_aep-relay");
    let program = directory.join("aep-relay");
    fs::hard_link(built, &program).or_else(|_| fs::copy(built, &program).map(drop)).unwrap();
    program
}

pub fn write_script(path: &Path, script: &str) {
    // A shell writes the file. A descriptor of this process could leak into another test's child, and Linux does not
    // run a file that is open for writing.
    let write = r#"mkdir -p "${1%/*}" && printf '#!/bin/sh\n%s\n' "$2" >"$1" && chmod +x "$1""#;
    expect_success(Command::new("sh").args(["-c", write, "sh"]).arg(path).arg(script).output().unwrap());
}

#[test]
fn setup_lists_every_file_that_it_changes_and_remove_undoes_them() {
    let machine = Machine::new();
    let settings = "{\n  // The fast one.\n  \"model\": \"m\" // for now\n}\n";
    fs::write(machine.home.0.join(".qwen/settings.json"), settings).unwrap();
    let before = machine.home_file_contents();
    let notify = "--notify=https://ntfy.example/secret-topic";

    let planned = machine.run_setup(&[notify, "--dry-run"]);
    assert_eq!(machine.home_file_contents(), before);
    let printed = machine.run_setup(&[notify]);
    let files = machine.home_file_contents();
    for (path, text) in &files {
        assert!(planned.contains(path.to_str().unwrap()), "{path:?} is not in {planned}");
        assert_eq!(text.contains(&machine.read_token_file()), path.ends_with("token"), "{path:?}");
        assert_eq!(text.contains("secret-topic"), path.ends_with("notify.url"), "{path:?}");
    }
    for secret in ["token", "notify.url"] {
        let file = fs::metadata(machine.home.0.join(".config/aep-relay").join(secret)).unwrap();
        assert_eq!(file.permissions().mode() & 0o777, 0o600);
    }
    assert!(!printed.contains(&machine.read_token_file()) && !printed.contains("secret-topic"), "{printed}");
    assert!(
        machine
            .read_home_file(".qwen/settings.json")
            .contains(" --capture redacted --wait-while-away --interactive-only ")
    );

    assert!(expect_success(machine.run_aep_relay(&["setup"])).contains("up to date"));
    assert_eq!(machine.home_file_contents(), files);

    expect_success(machine.run_aep_relay(&["setup", "--remove"]));
    assert_eq!(machine.read_home_file(".qwen/settings.json"), settings);
    let kept = ["bin/aep-relay", "relay.toml", "token"].map(|name| Path::new(".config/aep-relay").join(name));
    let records = ["backlogs", "json"].map(|end| format!(".local/state/aep-relay/installed/qwen-code.{end}").into());
    assert_eq!(
        machine.home_file_contents().into_keys().collect::<Vec<_>>(),
        [&kept[..], &records, &[".qwen/settings.json".into()]].concat()
    );
    assert!(expect_success(machine.run_aep_relay(&["setup", "--remove"])).contains("nothing to remove"));
}

#[test]
fn running_setup_again_changes_only_the_options_that_are_given() {
    let machine = Machine::new();
    machine.run_setup(&["--notify=https://hooks.slack.com/services/T/B/x", "--notify-flags", "--finished --after 9s"]);
    fs::write(machine.home.0.join(".config/aep-relay/relay.toml"), "cores = 2\n").unwrap();
    let token = machine.read_token_file();

    let printed =
        expect_success(machine.run_aep_relay(&["setup", "--link=https://laptop.example", "--hook-flags=--keep-pii"]));
    assert!(
        printed.contains("--format slack") && printed.contains("--link https://laptop.example --finished --after 9s")
    );
    let url = format!("--url http://{} ", machine.address);
    assert!(machine.installed_stop_hook_command(".qwen/settings.json").contains(&url));

    // An agent that is connected later gets the chosen flags.
    fs::create_dir(machine.home.0.join(".claude")).unwrap();
    let other = free_address();
    let port = format!("--port={}", other.port());
    let printed = expect_success(machine.run_aep_relay(&["setup", "--no-link", "--agent=all", &port]));
    assert!(printed.contains("--finished") && !printed.contains("--link"), "{printed}");
    for settings in [".qwen/settings.json", ".claude/settings.json"] {
        let command = machine.installed_stop_hook_command(settings);
        assert!(command.contains(&other.to_string()) && command.ends_with("token' --keep-pii || exit 1"), "{command}");
    }

    assert!(
        !expect_success(machine.run_aep_relay(&["setup", "--no-notify", "--agent=claude-code"])).contains("--finished")
    );
    expect_success(machine.run_aep_relay(&["setup"]));
    assert_eq!(machine.read_home_file(".qwen/settings.json"), "{}\n");
    expect_success(machine.home.aep_relay_command(&["setup", "--agent=all"]).env("AEP_PORT", "1").output().unwrap());
    assert!(machine.installed_stop_hook_command(".qwen/settings.json").contains(&other.to_string()));
    assert_eq!(
        (machine.read_token_file(), machine.read_home_file(".config/aep-relay/relay.toml")),
        (token, "cores = 2\n".to_owned())
    );
}

#[test]
fn existing_hooks_keep_their_flags_and_hooks_for_another_relay_are_left_alone() {
    let machine = Machine::new();
    let install = |arguments: &[&str]| {
        expect_success(machine.run_aep_relay(&[&["hook", "install", "--no-check"], arguments].concat()))
    };
    install(&["qwen-code", &machine.port_flag(), "--wait-unattended=1s", "--machine", "Ada's laptop"]);
    install(&["claude-code", "--url=https://team.example", "--session-prefix=pay-"]);
    let token = machine.read_token_file();
    let team = machine.read_home_file(".claude/settings.json");

    let printed = machine.run_setup(&[]);
    assert!(
        printed.contains("qwen-code keeps") && printed.contains("claude-code still publishes to https://team.example")
    );
    let command = machine.installed_stop_hook_command(".qwen/settings.json");
    assert!(command.contains("/bin/aep-relay' hook qwen-code"), "{command}");
    assert!(command.ends_with(r"token' --machine 'Ada'\''s laptop' --wait-unattended 1s || exit 1"), "{command}");
    expect_success(machine.run_aep_relay(&["setup", "--remove"]));
    assert_eq!((machine.read_token_file(), machine.read_home_file(".claude/settings.json")), (token, team));
}

#[test]
fn a_damaged_setup_file_is_refused_and_a_new_setup_keeps_edited_hooks_and_the_notify_url() {
    let machine = Machine::new();
    machine.run_setup(&["--notify=https://ntfy.example/secret-topic"]);
    let edited = machine.read_home_file(".qwen/settings.json").replacen("--capture redacted", "--capture none", 1);
    fs::write(machine.home.0.join(".qwen/settings.json"), &edited).unwrap();
    let choices = machine.home.0.join(".config/aep-relay/setup.json");
    for (text, explanation) in [(r#"{"version":2}"#, "another version"), (r#"{"version":1,}"#, "it is damaged")] {
        fs::write(&choices, text).unwrap();
        expect_failure(machine.run_aep_relay(&["setup"]), explanation);
        expect_success(machine.run_aep_relay(&["setup", "--remove", "--dry-run"]));
    }
    fs::remove_file(choices).unwrap();

    let printed = machine.run_setup(&[]);
    assert!(printed.contains("--to-file"), "{printed}");
    assert_eq!(machine.read_home_file(".config/aep-relay/notify.url"), "https://ntfy.example/secret-topic\n");
    assert_eq!(machine.read_home_file(".qwen/settings.json"), edited);
    let other = free_address();
    expect_success(machine.run_aep_relay(&["setup", &format!("--port={}", other.port())]));
    let moved = edited.replace(&machine.address.to_string(), &other.to_string());
    assert_eq!(machine.read_home_file(".qwen/settings.json"), moved);

    let split = moved.replacen(&other.to_string(), "team.example", 1);
    fs::write(machine.home.0.join(".qwen/settings.json"), split).unwrap();
    expect_failure(machine.run_aep_relay(&["setup"]), "only some hooks");
    let elsewhere = moved.replace(&other.to_string(), "team.example");
    fs::write(machine.home.0.join(".qwen/settings.json"), &elsewhere).unwrap();
    assert!(expect_success(machine.run_aep_relay(&["setup"])).contains("still publishes to http://team.example"));
    assert_eq!(machine.read_home_file(".qwen/settings.json"), elsewhere);

    // Without the launcher, hooks that cannot be removed would fail.
    fs::write(machine.home.0.join(".qwen/settings.json"), moved + ",").unwrap();
    let files = machine.home_file_contents();
    expect_failure(machine.run_aep_relay(&["setup", "--remove"]), "not valid JSON");
    assert_eq!(machine.home_file_contents(), files);
}

#[test]
fn hooks_in_a_directory_that_a_variable_named_are_removed_without_that_variable() {
    let machine = Machine::new();
    let hook_flags = format!("--hook-flags={PATIENT}");
    let mut setup =
        machine.home.aep_relay_command(&["setup", &machine.port_flag(), "--agent=claude-code", &hook_flags]);
    let _relay = machine.start_relay(&expect_success(setup.env("CLAUDE_CONFIG_DIR", "work").output().unwrap()));
    let checked = expect_success(machine.run_aep_relay(&["doctor"]));
    assert!(checked.contains("the hooks of claude-code publish") && checked.contains("is not connected"), "{checked}");
    // Two paths of one file are edited once.
    symlink("work", machine.home.0.join(".claude")).unwrap();
    expect_success(machine.run_aep_relay(&["setup", "--hook-flags=--keep-pii"]));
    fs::remove_file(machine.home.0.join(".claude")).unwrap();
    expect_success(setup.output().unwrap());
    assert!(machine.installed_stop_hook_command("work/settings.json").contains("hook claude-code"));
    expect_success(machine.run_aep_relay(&["setup", "--remove"]));
    assert_eq!(machine.read_home_file("work/settings.json"), "{}\n");
}

#[test]
fn the_relay_caches_500_sessions_unless_its_settings_file_has_a_limit() {
    let machine = Machine::new();
    let limit = |printed: String| {
        let line = printed.lines().find(|line| line.contains("--history")).unwrap();
        let settings = expect_success(machine.shell_command(&format!("{line} check-config")).output().unwrap());
        settings.split_whitespace().skip_while(|word| *word != "max-sessions").nth(1).unwrap().to_owned()
    };
    assert_eq!(limit(machine.run_setup(&[])), "500");

    fs::write(machine.home.0.join(".config/aep-relay/relay.toml"), "max-sessions = 70\n").unwrap();
    assert_eq!(limit(machine.run_setup(&[])), "70");
}

#[test]
fn only_the_users_own_settings_file_can_change_the_address_that_the_relay_listens_on() {
    let machine = Machine::new();
    let host = |printed: String| {
        let line = printed.lines().find(|line| line.contains("--history")).unwrap();
        let settings = expect_success(
            machine.shell_command(&format!("{line} check-config")).env("AEP_HOST", "127.0.0.2").output().unwrap(),
        );
        settings.lines().find(|line| line.starts_with("host ")).unwrap().to_owned()
    };
    assert!(host(machine.run_setup(&[])).contains("127.0.0.1"));
    fs::write(machine.home.0.join(".config/aep-relay/relay.toml"), "host = \"localhost\"\n").unwrap();
    assert!(host(machine.run_setup(&[])).contains("localhost"));
    // The relay is never started here. Without a flag, closing it in the file takes effect at its next start.
    fs::write(machine.home.0.join(".config/aep-relay/relay.toml"), "host = \"0.0.0.0\"\n").unwrap();
    assert!(!machine.run_setup(&[]).contains("--host"));
}

#[test]
fn invalid_setup_options_are_explained_and_change_nothing() {
    let machine = Machine::new();
    let other = Relay::start_default();
    let taken = format!("--port={}", other.address().port());
    for (flags, explanation) in [
        (&["--notify=ntfy.example/topic"][..], "not a valid URL"),
        (&["--notify=https://ntfy.example/"], "must end in a topic"),
        (&["--notify-file=missing"], "cannot read the file of --notify-file"),
        (&["--notify=https://ntfy.example/topic", "--notify-flags=--loud"], "--loud"),
        (&["--notify=https://ntfy.example/topic", "--notify-flags=--after 2h"], "shorter than --max-age"),
        (&["--notify=http://127.0.0.1:1/t", "--notify-flags=--proxy http://u:p@127.0.0.1:1"], "in --proxy-file"),
        (&["--notify=http://127.0.0.1:1/t", "--notify-flags=--proxy-file proxy"], "absolute path"),
        (&["--notify-flags=--finished"], "add --notify"),
        (&["--hook-flags=--capture everything"], "everything"),
        (&["--hook-flags=--url https://other.example"], "must not have --url"),
        (&["--notify=https://ntfy.example/topic", "--notify-flags=--to=https://ntfy.example/x"], "must not have --to"),
        (&["--port=0"], "fixed port"),
        (&[&taken], "another program listens"),
    ] {
        expect_failure(machine.run_aep_relay(&[&["setup", &machine.port_flag()], flags].concat()), explanation);
        assert_eq!(machine.home_file_contents(), BTreeMap::new(), "{flags:?}");
    }
    fs::write(machine.home.0.join(".qwen/settings.json"), "{\"allow\": \"aep-relay tail\"").unwrap();
    expect_failure(machine.run_aep_relay(&["setup", &machine.port_flag()]), "--agent");
    assert_eq!(machine.home_file_contents().len(), 1);
    machine.run_setup(&["--agent=claude-code"]);
}

#[test]
fn client_commands_send_the_token_of_setup_only_to_its_relay() {
    let machine = Machine::new();
    let _relay = machine.start_relay(&machine.run_setup(&[]));
    let port = machine.address.port();
    expect_success(machine.run_aep_relay(&["check", &machine.port_flag()]));
    let tail = ["tail", "--from=all", "--no-follow", &format!("--url=http://localhost:{port}/")];
    assert!(expect_success(machine.run_aep_relay(&tail)).contains("canary"));

    expect_failure(
        machine.home.aep_relay_command(&["roster", &machine.port_flag()]).env("AEP_TOKEN", "wrong").output().unwrap(),
        "401",
    );
    let other = Relay::start(|options| {
        options.token(&machine.read_token_file());
    });
    expect_failure(machine.run_aep_relay(&["roster", &format!("--url=http://{}", other.address())]), "401");
}

#[test]
fn hooks_and_services_still_start_after_each_kind_of_upgrade() {
    let machine = Machine::new();
    let at = |path: &str| machine.home.0.join(path);
    let install = |directory: &str| install_program(&at(directory));
    let launch = |path: &Path| {
        let mut launcher = machine.home.command_in_home(at(".config/aep-relay/bin/aep-relay"));
        launcher.env("PATH", path).arg("--version").output().unwrap()
    };
    let short_path = Path::new("/nonexistent");

    // Homebrew and Nix link to a directory for each version.
    fs::create_dir(at("bin")).unwrap();
    symlink(install("cellar/1"), at("bin/aep-relay")).unwrap();
    expect_success(
        machine
            .home
            .command_in_home("aep-relay")
            .env("PATH", at("bin"))
            .args(["setup", &machine.port_flag()])
            .output()
            .unwrap(),
    );
    let hooks = machine.read_home_file(".qwen/settings.json");
    fs::remove_dir_all(at("cellar/1")).unwrap();
    fs::remove_file(at("bin/aep-relay")).unwrap();
    symlink(install("cellar/2"), at("bin/aep-relay")).unwrap();
    expect_success(launch(short_path));

    // mise puts the version's own directory in PATH. A hook has that PATH, and repairs the link for the services.
    fs::remove_file(at("bin/aep-relay")).unwrap();
    install("installs/3");
    expect_success(launch(&at("installs/3")));
    expect_success(launch(short_path));

    // After a reboot, a service runs before any hook, and finds mise's shim.
    fs::remove_dir_all(at("installs")).unwrap();
    install(".local/share/mise/shims");
    expect_success(launch(short_path));

    // The user changes to `cargo install`.
    fs::remove_dir_all(at(".local/share/mise")).unwrap();
    let program = install(".cargo/bin");
    expect_success(launch(&at(".config/aep-relay/libexec")));

    // Running setup through the launcher keeps the link's target.
    expect_success(machine.home.command_in_home(at(".config/aep-relay/bin/aep-relay")).arg("setup").output().unwrap());
    assert_eq!(fs::read_link(at(".config/aep-relay/libexec/aep-relay")).unwrap(), program.canonicalize().unwrap());
    assert_eq!(machine.read_home_file(".qwen/settings.json"), hooks);

    // Without the program, the launcher must not find itself.
    fs::remove_file(program).unwrap();
    assert_eq!(launch(&at(".config/aep-relay/bin")).status.code(), Some(127));
}

#[test]
#[ignore = "needs other programs"]
fn the_link_of_a_server_that_is_not_this_relay_gets_no_qr_code() {
    let machine = Machine::new();
    let _relay = machine.start_relay(&machine.run_setup(&[&format!("--hook-flags={PATIENT}")]));
    let open = Relay::start_default();
    let closed = free_address();
    let protected = Relay::start(|options| {
        options.token("another-token");
    });
    for (address, explanation) in
        [(open.address(), "requires no token"), (protected.address(), "refuses the token"), (closed, "does not answer")]
    {
        let output =
            pseudo_terminal_command(&machine.home, &format!("setup --yes --link http://{address}")).output().unwrap();
        assert!(!String::from_utf8_lossy(&output.stdout).contains('█'));
        expect_failure(output, explanation);
    }
}

/// Returns a command that runs `aep-relay` in a pseudo-terminal.
pub fn pseudo_terminal_command(home: &TempHome, arguments: &str) -> Command {
    let mut script = home.command_in_home(crate::support::require::program_path("script"));
    script.env("PROGRAM", env!("CARGO_BIN_EXE_aep-relay"));
    script.args(["--quiet", "--return", "--command", &format!("\"$PROGRAM\" {arguments}"), "/dev/null"]);
    script
}
