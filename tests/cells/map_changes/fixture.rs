//! A relay whose map a test changes as an operator does.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::*;

const TOKEN: &str = "sesame";
pub(super) const HISTORY: &[(&str, &str)] = &[("AEP_HISTORY", "on")];
pub(super) const LEAVING: &str = "/ west\nacme west moving-to east by token:m";
pub(super) const ASSIGNED: &str = "/ west\nacme east";
/// A part of every warning of unowned events.
pub(super) const WARNING: &str = "so clients can neither read nor erase them";

pub(super) struct CellRelay {
    pub(super) relay: Relay,
    pub(super) directory: PathBuf,
    settings: Vec<(String, String)>,
}

fn start_relay(settings: &[(String, String)]) -> Relay {
    Relay::start(|options| {
        options.token(TOKEN);
        settings.iter().for_each(|(name, value)| _ = options.env(name, value));
    })
}

fn write_config(directory: &Path, settings: &str) {
    let directory = directory.display();
    let reader = format!("[[auth.token]]\nname = 'reader'\nfile = '{directory}/reader'\nread = true");
    let config = format!("{settings}\ncell-map = '{directory}/cells.map'\n{reader}\n");
    fs::write(format!("{directory}/relay.toml"), config).unwrap();
}

impl CellRelay {
    /// Starts a relay of the cell `name`, with a map that gives every key to `west`.
    pub(super) fn start(name: &str, settings: &[(&str, &str)]) -> Self {
        let directory = system_scratch_path("cell");
        fs::create_dir_all(&directory).unwrap();
        let path = |file| directory.join(file).display().to_string();
        fs::write(path("cells.map"), "/ west").unwrap();
        fs::write(path("reader"), "first").unwrap();
        write_config(&directory, "");

        let (config, data, socket) = (path("relay.toml"), path("data"), path("reload.sock"));
        let own =
            [("AEP_CELL", name), ("AEP_CONFIG", &config), ("AEP_DATA_DIR", &data), ("AEP_RELOAD_SOCKET", &socket)];
        let settings =
            Vec::from_iter(own.iter().chain(settings).map(|(name, value)| ((*name).into(), (*value).into())));
        Self { relay: start_relay(&settings), directory, settings }
    }

    pub(super) fn restart_with(&mut self, map: &str) {
        assert!(self.relay.terminate().success());
        self.write_map(map);
        self.relay = start_relay(&self.settings);
    }

    pub(super) fn write_config(&self, settings: &str) {
        write_config(&self.directory, settings);
    }

    pub(super) fn write_map(&self, map: &str) {
        fs::write(self.directory.join("new.map"), map).unwrap();
        fs::rename(self.directory.join("new.map"), self.directory.join("cells.map")).unwrap();
    }

    /// Runs a command. Returns its output, or its error if it exits with 1.
    fn run(&self, arguments: &[&str]) -> Result<String, String> {
        let mut command = Command::new(Relay::binary_path());
        let output = command.env_clear().env("AEP_TOKEN", TOKEN).args(arguments).output().unwrap();
        let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        assert!(matches!(output.status.code(), Some(0 | 1)), "{stderr}");
        if output.status.success() { Ok(stdout) } else { Err(stderr) }
    }

    /// Runs the command of `systemctl reload`.
    pub(super) fn reload(&self) -> Result<String, String> {
        self.run(&["reload", "--socket", self.directory.join("reload.sock").to_str().unwrap()])
    }

    pub(super) fn erase(&self, arguments: &[&str]) -> Result<String, String> {
        self.run(&[&["erase", "--url", &format!("http://{}", self.relay.address())], arguments].concat())
    }

    /// Erases a session although a refused map may load at any moment. The command's later requests would then get 421.
    pub(super) fn erase_in_one_request(&self, session: &str) {
        let target = format!("/history?session={session}");
        assert_eq!(self.relay.request("DELETE", &target, &[], b"").status, 200);
    }

    #[track_caller]
    pub(super) fn load(&self, map: &str) {
        self.write_map(map);
        self.reload().unwrap();
    }

    /// Returns the error of a reload with this map.
    #[track_caller]
    pub(super) fn expect_refusal(&self, map: &str) -> String {
        self.write_map(map);
        let error = self.reload().unwrap_err();
        assert!(error.contains("the previous map stays in use"), "{error}");
        error
    }

    /// Publishes one event to each session.
    #[track_caller]
    pub(super) fn publish(&self, sessions: &[&str]) {
        self.relay.publish(&Vec::from_iter(sessions.iter().map(|session| event(session, 0).build())));
    }

    pub(super) fn owner(&self, key: &str) -> String {
        self.relay.get(&format!("/cells?key={key}")).json()["owner"].as_str().unwrap().to_owned()
    }

    #[track_caller]
    pub(super) fn event_count(&self, session: &str) -> usize {
        self.relay.get(&format!("/history?session={session}")).json()["events"].as_array().unwrap().len()
    }

    #[track_caller]
    pub(super) fn wait_for_log(&self, text: &str) {
        wait_until(text, || self.relay.stderr().contains(text));
    }

    #[track_caller]
    pub(super) fn wait_for_unowned_keys(&self, count: u64) {
        wait_until("the metric counts the unowned keys", || self.relay.metric_sum("unowned_keys", "") == count);
    }
}

impl Drop for CellRelay {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.directory);
    }
}
