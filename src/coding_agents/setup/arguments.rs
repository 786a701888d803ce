//! Parses the command lines that `setup` installs, as their commands will, but without the environment's settings.

use crate::cli::{Command, CommandLine, Invocation};
use crate::ops::config::Config;
use crate::ops::machine_resources::Machine;

/// The flags that name a relay, a destination or a secret. `setup` sets them itself.
const OWN_FLAGS: [&str; 11] =
    ["url", "host", "port", "listen", "link", "config", "token-file", "to", "to-file", "secret", "settings"];

fn parse(arguments: &[String]) -> Result<Invocation, String> {
    let first_line = |error: String| error.lines().next().unwrap_or_default().replacen("error: ", "", 1);
    let line = CommandLine::parse(arguments).map_err(|error| first_line(error.to_string()))?;
    Invocation::resolve(&line, &|_| None, Machine::raise_limit_and_detect()).map_err(|error| error.to_string())
}

pub(super) fn parse_config(arguments: &[String]) -> Result<Config, String> {
    Ok(parse(arguments)?.config)
}

pub(super) fn parse_command(arguments: &[String]) -> Result<Command, String> {
    Ok(parse(arguments)?.command.ok_or("the arguments name no command")?)
}

/// Refuses the user's `flags` in `option` if they include one of [`OWN_FLAGS`].
pub(super) fn reject_flags_reserved_for_setup(option: &str, flags: Option<&[String]>) -> Result<(), String> {
    let mut names = flags.into_iter().flatten().filter_map(|word| word.strip_prefix("--")?.split('=').next());
    match names.find(|name| OWN_FLAGS.contains(name)) {
        Some(name) => Err(format!("{option} must not have --{name}, because setup decides that")),
        None => Ok(()),
    }
}
