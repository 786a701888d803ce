//! A temporary home directory for client commands and hooks, and the token and timeout that their tests use.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

pub const TOKEN: &str = "sesame-token";
/// Keeps a busy test machine from being mistaken for a slow relay.
pub const PATIENT: &str = "--timeout=15s";

/// A temporary home directory.
pub struct TempHome(pub PathBuf);

impl TempHome {
    pub fn new() -> Self {
        let path = crate::support::scratch_directory("home directory");
        Self(path)
    }

    /// Returns a command whose environment holds only this home directory.
    pub fn command_in_home(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new(program);
        command.env_clear().env("HOME", &self.0).current_dir(&self.0);
        // Without it, a build for `.ci/coverage` would write its counts to the home directory.
        command.envs(std::env::var("LLVM_PROFILE_FILE").map(|path| ("LLVM_PROFILE_FILE", path)));
        command
    }

    pub fn aep_relay_command(&self, arguments: &[&str]) -> Command {
        let mut command = self.command_in_home(env!("CARGO_BIN_EXE_aep-relay"));
        command.args(arguments);
        command
    }
}

impl Drop for TempHome {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}
