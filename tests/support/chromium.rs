//! Finds and runs headless Chromium with a temporary profile.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use crate::support::*;

/// A running browser, killed when dropped.
#[derive(Debug)]
pub struct Chromium {
    child: Child,
    profile: PathBuf,
}

impl Chromium {
    /// Returns the path of the browser.
    #[track_caller]
    pub fn find_executable() -> PathBuf {
        let found = ["chromium", "chromium-browser", "google-chrome"].into_iter().find_map(require::find_program);
        require::unwrap_or_panic_with_remedy("Chromium", "apt install chromium", found)
    }

    /// Returns the path of Chromium's headless shell, or else of the browser. The shell has the same engine, and saves
    /// about a CPU second at each start. Tests of notifications, cookies or several tabs need the browser.
    #[track_caller]
    pub fn find_headless_shell() -> PathBuf {
        let browser = Self::find_executable();
        // Killing Debian's script in /usr/bin would leave the shell running.
        Some(PathBuf::from("/usr/lib/chromium/chromium-headless-shell"))
            .filter(|shell| shell.exists())
            .unwrap_or(browser)
    }

    #[track_caller]
    pub fn launch_at_url(program: &Path, relay: &Relay, url: &str) -> Self {
        let profile = crate::support::system_scratch_path("browser");
        fs::create_dir_all(&profile).expect("a directory for the profile");
        let mut command = tool::command_with_relay_env(program, relay);
        command.args(["--headless", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run"]);
        command.args(["--disable-background-networking", "--disable-component-update", "--disable-sync"]);
        command.args(["--disable-dev-shm-usage", "--no-proxy-server", "--remote-debugging-port=0"]);
        command.arg("--host-resolver-rules=MAP *.example 127.0.0.1");
        // Loading the address bar's popups takes two thirds of the CPU time of a start, even without a window.
        command.arg("--disable-features=WebUIOmniboxPopup,WebUIOmniboxAimPopup");
        if relay.uses_tls() {
            let hash = Certificate::shared_for_all_tests()
                .run_openssl_on_key("pkey -pubout -outform der | openssl dgst -sha256 -binary | openssl base64");
            command.arg(format!("--ignore-certificate-errors-spki-list={hash}"));
        }
        command.arg(format!("--user-data-dir={}", profile.display())).arg(url);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let child = command.spawn().expect("the browser starts");
        Self { child, profile }
    }

    /// Returns the port and path of the debugging endpoint, or `None` if it is not open yet.
    pub fn devtools_endpoint(&self) -> Option<(u16, String)> {
        let text = fs::read_to_string(self.profile.join("DevToolsActivePort")).ok()?;
        let (port, path) = text.split_once('\n')?;
        Some((port.parse().ok()?, path.to_owned())).filter(|(_, path)| !path.is_empty())
    }
}

impl Drop for Chromium {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        // The browser's helper processes may still write to the profile while they exit.
        wait_until("the profile is removed", || fs::remove_dir_all(&self.profile).is_ok() || !self.profile.exists());
    }
}
