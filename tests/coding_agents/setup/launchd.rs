//! The macOS path of `setup`, with a script in place of `launchctl`. Python reads the property lists.

use super::doctor::TlsDestination;
use super::*;
use crate::support::require;

/// Loads a service by running the `ProgramArguments` of its property list.
const LAUNCHCTL: &str = r#"
echo "$*" >>"$HOME/calls"
pid=$HOME/${2##*/}.pid
case $1 in
print) [ "$2" = "gui/$(id -u)" ] || { [ -e "$pid" ] && echo "state = running"; } ;;
bootout) [ -e "$pid" ] && kill -9 "$(cat "$pid")" && rm "$pid" ;;
bootstrap)
    python3 -c '
import os, plistlib, sys
job = plistlib.load(open(sys.argv[1], "rb"))
assert job["RunAtLoad"] and job["KeepAlive"] and sys.argv[1].endswith("/" + job["Label"] + ".plist")
assert job["ProcessType"] == "Interactive"
os.environ.pop("SSL_CERT_FILE", None)
os.environ.update(job["EnvironmentVariables"])
os.dup2(os.open(job["StandardErrorPath"], os.O_WRONLY | os.O_CREAT), 2)
os.execv(job["ProgramArguments"][0], job["ProgramArguments"])' "$3" >/dev/null 2>&1 &
    echo $! >"$HOME/$(basename "$3" .plist).pid" ;;
esac"#;

/// Stops the services if the test fails.
struct Mac(Machine);

impl Mac {
    fn run_with_fake_launchctl(&self, arguments: &[&str]) -> Output {
        let path = format!("{}/bin:{}", self.0.home.0.display(), std::env::var("PATH").unwrap());
        let mut command = self.0.home.aep_relay_command(arguments);
        command.env("TEST_AEP_FALLBACKS", "1").env("PATH", path).env("XDG_DATA_HOME", self.0.home.0.join("R&D <x>"));
        command.env("SSL_CERT_FILE", Certificate::ca_path()).output().unwrap()
    }
}

impl Drop for Mac {
    fn drop(&mut self) {
        self.run_with_fake_launchctl(&["setup", "--remove"]);
    }
}

#[test]
#[ignore = "needs Python"]
fn on_macos_setup_loads_and_removes_a_launchd_agent() {
    require::program_path("python3");
    require::unwrap_or_panic_with_remedy("a debug build", "omit --release", cfg!(debug_assertions).then_some(()));
    let mac = Mac(Machine::new());
    let Mac(machine) = &mac;
    write_script(&machine.home.0.join("bin/launchctl"), LAUNCHCTL);

    let hook_flags = format!("--hook-flags={PATIENT}");
    let mut destination = TlsDestination::start();
    let notify = destination.notify_flag("agents");
    let printed = expect_success(mac.run_with_fake_launchctl(&[
        "setup",
        &machine.port_flag(),
        "--agent=qwen-code",
        &hook_flags,
        &notify,
    ]));
    assert!(printed.contains("The relay is running"), "{printed}");
    destination.expect_message("Test notification");
    assert!(machine.home.0.join("R&D <x>/aep-relay/history.db").exists());
    assert!(expect_success(mac.run_with_fake_launchctl(&["doctor"])).contains("the service aep-relay is running"));
    assert!(!machine.read_home_file("Library/Logs/aep-relay.log").contains(&machine.read_token_file()));

    expect_success(mac.run_with_fake_launchctl(&["setup", "--remove"]));
    assert!(!machine.home.0.join("Library/LaunchAgents/aep-relay.plist").exists());
    wait_until("the relay has stopped", || std::net::TcpStream::connect(machine.address).is_err());
}
