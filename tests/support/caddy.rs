//! Runs Caddy so that it contacts no other machine.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::support::{Relay, tool};

/// Caddy's global options in tests: no admin endpoint, no certificates from ACME, and only loopback listeners.
pub const CADDY_OFFLINE: &str = "admin off\n auto_https off\n persist_config off\n default_bind 127.0.0.1\n";

/// Returns the command that runs Caddy with `caddyfile`, and keeps all its files in `directory`.
pub fn caddy_command(relay: &Relay, directory: &Path, caddyfile: &str) -> Command {
    fs::write(directory.join("Caddyfile"), caddyfile).unwrap();
    let mut command = tool::command_with_relay_env("caddy", relay);
    command.args(["run", "--config", "Caddyfile"]).current_dir(directory);
    command.envs(["HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME"].map(|name| (name, directory)));
    command
}
