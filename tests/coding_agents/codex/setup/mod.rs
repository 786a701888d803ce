//! From an empty home directory through `setup` to an approval on a phone, with the real systemd, ntfy and Codex.

mod codex_exec;

use std::fs;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use super::{configure_codex, run_in_network_namespace, start_codex, start_scripted_model};
use crate::hooks::{PATIENT, TempHome};
use crate::notify::Ntfy;
use crate::setup::doctor::TlsDestination;
use crate::setup::{expect_failure, expect_success, pseudo_terminal_command};
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::network_namespace::assert_isolated;
use crate::support::*;

const SYSTEMD: &str = "/lib/systemd/systemd";

/// A `systemd --user` in a control group of its own. Dropping it kills all of its processes, as a power failure does.
struct UserSystemd {
    process: Child,
    group: PathBuf,
}

impl UserSystemd {
    /// Creates a control group below that of this process.
    fn create_cgroup() -> Option<PathBuf> {
        let mounts = fs::read_to_string("/proc/self/mounts").ok()?;
        let root = mounts.lines().find(|mount| mount.contains(" cgroup2 "))?.split(' ').nth(1)?;
        let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
        let own = groups.lines().find_map(|group| group.strip_prefix("0::"))?;
        let group = PathBuf::from(format!("{root}{own}/aep-relay-test-{}", std::process::id()));
        fs::create_dir(&group).ok().map(|()| group)
    }

    fn is_available() -> bool {
        let may_mount = Command::new("unshare").args(["-Cm", "true"]).output().is_ok_and(|done| done.status.success());
        let may_kill = |group: PathBuf| group.join("cgroup.kill").exists() & fs::remove_dir(group).is_ok();
        may_mount && fs::exists(SYSTEMD).unwrap() && Self::create_cgroup().is_some_and(may_kill)
    }

    fn start(home: &TempHome, runtime: &TempHome) -> Self {
        let group = Self::create_cgroup().unwrap();
        // Private mounts show systemd only its own group, and make it believe that it has booted the machine.
        let mounts = "mount -t cgroup2 none /sys/fs/cgroup && mount -t tmpfs none /run && mkdir -p /run/systemd/system";
        let script =
            format!(r#"echo $$ >"$0/cgroup.procs" && exec unshare -Cm sh -c '{mounts} && exec {SYSTEMD} --user'"#);
        let mut systemd = home.command_in_home("/bin/sh");
        systemd.args(["-c", &script]).arg(&group).env("XDG_RUNTIME_DIR", &runtime.0).stdin(Stdio::null());
        let systemd = Self { process: systemd.spawn().unwrap(), group };
        wait_until("systemd has started its units", || {
            let mut state = home.command_in_home("systemctl");
            state.args(["--user", "is-active", "default.target"]).env("XDG_RUNTIME_DIR", &runtime.0);
            state.output().unwrap().status.success()
        });
        systemd
    }
}

impl Drop for UserSystemd {
    fn drop(&mut self) {
        fs::write(self.group.join("cgroup.kill"), "1").unwrap();
        self.process.wait().unwrap();
        let events = self.group.join("cgroup.events");
        wait_until("the services have ended", || fs::read_to_string(&events).unwrap().contains("populated 0"));
        let _ = Command::new("find").arg(&self.group).args(["-depth", "-type", "d", "-delete"]).status();
    }
}

/// Reads the QR code that a terminal shows in half blocks.
fn decode_qr_code(printed: &str) -> String {
    let is_module = |character: &char| " ▀▄█".contains(*character);
    let lines = printed.lines().filter(|line| line.starts_with("\x1b["));
    let rows: Vec<Vec<char>> = lines.map(|line| line.chars().filter(is_module).collect()).collect();
    let is_dark = |x: usize, y: usize| ["▀█", "▄█"][y / 4 % 2].contains(rows[y / 8][x / 4]);
    let mut image = rqrr::PreparedImage::prepare_from_bitmap(rows[0].len() * 4, rows.len() * 8, is_dark);
    image.detect_grids()[0].decode().unwrap().1
}

#[test]
#[ignore = "needs a coding agent"]
fn after_setup_a_phone_allows_a_command_of_the_real_codex_before_and_after_a_reboot() {
    let remedy = "install systemd, and run as root with cgroup v2";
    require::unwrap_or_panic_with_remedy("a systemd user instance", remedy, UserSystemd::is_available().then_some(()));
    require::program_path("ntfy");
    run_in_network_namespace(check_approval_after_setup_and_reboot);
}

fn check_approval_after_setup_and_reboot() {
    assert_isolated();
    let home = TempHome::new();
    // The path of a Unix socket must be short.
    let runtime = TempHome(PathBuf::from(format!("/tmp/aep-relay-runtime-{}", std::process::id())));
    fs::create_dir(&runtime.0).unwrap();
    let mut systemd = Some(UserSystemd::start(&home, &runtime));
    let (model, _tool_outputs) = start_scripted_model();
    let mut ntfy = Ntfy::start(free_address());
    let codex = PathBuf::from(std::env::var_os("AEP_CODEX").unwrap());
    let data = home.0.join("100% \"$HOME\" \\ é");
    let as_user = |mut command: Command| {
        command.env("PATH", format!("{}:/usr/bin:/bin", codex.parent().unwrap().display()));
        command.env("XDG_RUNTIME_DIR", &runtime.0).env("XDG_DATA_HOME", &data);
        command
    };
    let run = |arguments: &[&str]| as_user(home.aep_relay_command(arguments)).output().unwrap();
    let systemctl =
        |arguments: &[&str]| as_user(home.command_in_home("systemctl")).arg("--user").args(arguments).output();
    let set_up = |answer: &str| {
        let hooks = format!("--hook-flags '--capture redacted --wait-while-away --wait-unattended 15s {PATIENT}'");
        let notify = format!("--notify http://{}/agents --notify-flags '--after 1s'", ntfy.address);
        let mut setup =
            as_user(pseudo_terminal_command(&home, &format!("setup --link http://localhost:8787 {notify} {hooks}")));
        let mut setup = setup.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut keyboard = setup.stdin.take().unwrap();
        writeln!(keyboard, "{answer}").unwrap();
        setup.wait_with_output().unwrap()
    };

    for directory in [home.0.join(".config/systemd/user"), runtime.0.join("systemd/user")] {
        let unit = directory.join("aep-relay.service");
        fs::create_dir_all(directory).unwrap();
        fs::write(&unit, "[Service]\nExecStart=/bin/true\n").unwrap();
        expect_success(systemctl(&["daemon-reload"]).unwrap());
        expect_failure(run(&["setup"]), "setup did not write");
        assert!(expect_success(run(&["setup", "--remove"])).contains("nothing to remove"));
        fs::remove_file(unit).unwrap();
    }

    expect_failure(set_up("n"), "nothing was changed");
    assert!(!home.0.join(".config/aep-relay").exists());
    let sign_in = decode_qr_code(&expect_success(set_up("")));
    assert!(data.join("aep-relay/history.db").exists());
    assert_eq!(ntfy.next_message()["title"], "Test notification");
    fs::write(home.0.join(".codex/config.toml"), super::CONFIG.replace("ADDRESS", &model.to_string())).unwrap();
    expect_failure(run(&["doctor"]), "codex skips the hooks");
    configure_codex(&home, model);

    let mut phone = Page::open(&Chromium::find_executable(), &Relay::start_default(), &sign_in);
    phone.wait_until_true("the token is remembered", "localStorage.length > 0");
    let token = fs::read_to_string(home.0.join(".config/aep-relay/token")).unwrap();
    for day in ["monday", "tuesday"] {
        assert!(expect_success(run(&["doctor"])).contains("ok       codex trusts the hooks"));
        assert_eq!(ntfy.next_message()["title"], "Test notification");
        let project = home.0.join(day);
        fs::create_dir(&project).unwrap();
        let mut exec = start_codex(&home, &project);
        let message = ntfy.next_message();
        assert!(!message.to_string().contains(token.trim()), "{message}");
        phone.open_tab(message["click"].as_str().unwrap());
        phone.wait_for_text(".question", day);
        phone.click_element_with_text(".question button:enabled", "Allow");
        wait_until("Codex exits", || exec.try_wait().unwrap().is_some());
        assert!(project.join("hello.txt").exists());

        drop(systemd.take());
        expect_failure(run(&["roster"]), "does not answer");
        systemd = Some(UserSystemd::start(&home, &runtime));
    }
    let history = expect_success(run(&["tail", "--from=all", "--no-follow", "--json"]));
    assert!(history.contains("monday") && history.contains("tuesday"), "{history}");

    expect_success(systemctl(&["stop", "aep-relay-notify"]).unwrap());
    expect_failure(run(&["doctor"]), "the service aep-relay-notify is not running");
    expect_success(systemctl(&["disable", "aep-relay"]).unwrap());
    expect_failure(run(&["doctor"]), "the service aep-relay does not start at login");
    for arguments in [&["setup", "--no-notify"][..], &["setup", "--remove"], &["doctor"]] {
        expect_failure(home.aep_relay_command(arguments).output().unwrap(), "cannot reach your service manager");
    }
    expect_success(run(&["setup"]));
    expect_success(run(&["doctor"]));

    // The service gets a private CA from the shell that runs setup, and doctor notices if it has lost it.
    let mut destination = TlsDestination::start();
    let ca = data.join("ca.pem");
    fs::copy(Certificate::ca_path(), &ca).unwrap();
    let run_with_ca =
        |arguments: &[&str]| as_user(home.aep_relay_command(arguments)).env("SSL_CERT_FILE", &ca).output().unwrap();
    expect_success(run_with_ca(&["setup", &destination.notify_flag("agents")]));
    destination.expect_message("Test notification");
    let unit = home.0.join(".config/systemd/user/aep-relay-notify.service");
    fs::write(&unit, fs::read_to_string(&unit).unwrap().replace("Environment=", "#")).unwrap();
    expect_success(systemctl(&["daemon-reload"]).unwrap());
    expect_success(systemctl(&["restart", "aep-relay-notify"]).unwrap());
    expect_failure(run_with_ca(&["doctor"]), "notify cannot deliver");

    expect_success(run(&["setup", "--remove"]));
    expect_failure(run(&["roster"]), "does not answer");
    let units = expect_success(systemctl(&["list-units", "--all", "--plain", "--no-legend", "aep-relay*"]).unwrap());
    assert_eq!(units, "");
}
