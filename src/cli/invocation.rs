//! Resolves a command line into the subcommand to run and its configuration.

use std::io::{self, Write};
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue};

use super::{Command, CommandLine};
#[cfg(feature = "client")]
use crate::ops::config::target_url;
use crate::ops::config::{Config, ConfigError, Settings, without_url_secrets};
#[cfg(any(test, feature = "client"))]
use crate::ops::{config::EnvLookup, machine_resources::Machine};

/// What the user has asked the program to do.
#[derive(Debug)]
pub(crate) struct Invocation {
    /// The subcommand to run instead of the server.
    pub(crate) command: Option<Command>,
    pub(crate) config: Config,
}

impl Invocation {
    /// Reads the process's arguments and environment.
    ///
    /// # Errors
    /// `--help` or `--version` was given, or an argument or a setting is invalid.
    pub(crate) fn from_process() -> Result<Self, EarlyExit> {
        let line = CommandLine::parse(std::env::args_os()).map_err(|error| {
            if error.use_stderr() {
                EarlyExit::Refusal(usage_error(&error))
            } else {
                EarlyExit::Output(error.to_string())
            }
        })?;
        #[cfg(feature = "client")]
        if let Some(Err(problem)) = line.command.as_ref().map(Command::check_typed_hook_flags) {
            return Err(EarlyExit::Refusal(ConfigError::new(problem)));
        }
        let mut command = line.command.clone();
        let config = Config::from_process(&line.flags, &mut |settings| line.complete(&mut command, settings));
        Ok(Self { command, config: config.map_err(EarlyExit::Refusal)? })
    }

    /// Resolves `line`, with `variable` as the environment.
    #[cfg(any(test, feature = "client"))]
    pub(crate) fn resolve(line: &CommandLine, variable: EnvLookup<'_>, machine: Machine) -> Result<Self, ConfigError> {
        let mut command = line.command.clone();
        let mut complete = |settings: &Settings<'_>| line.complete(&mut command, settings);
        let config = Config::resolve_with_reader(&line.flags, variable, machine, &mut complete)?;
        Ok(Self { command, config })
    }
}

impl CommandLine {
    /// Completes the subcommand's arguments that depend on the environment or on settings.
    fn complete(&self, command: &mut Option<Command>, settings: &Settings<'_>) -> Result<(), ConfigError> {
        let Some(command) = command else { return Ok(()) };
        if let Command::Backup { directory } = command {
            *directory = settings.parse_path_argument("DIR", directory)?;
        }

        #[cfg(feature = "client")]
        if let Command::Hook(hook) = command {
            hook.tls_ca = settings.read_path("tls-ca")?;
            hook.url_source = target_url::url_source(self.url_source, settings);
        }
        #[cfg(feature = "client")]
        if let Some(url) = command.url_mut() {
            target_url::resolve_url(url, self.url_source, settings)?;
        }
        Ok(())
    }
}

/// The reason to exit during argument parsing.
#[derive(Debug)]
pub(crate) enum EarlyExit {
    /// `--help` or `--version`: text for standard output, exit status 0.
    Output(String),
    /// An invalid setting: one line for standard error, exit status 2.
    Refusal(ConfigError),
}

impl EarlyExit {
    /// Prints the message and returns the exit status.
    pub(crate) fn report(self) -> ExitCode {
        // Write errors are ignored: the pipe may be closed.
        match self {
            Self::Output(text) => {
                let _ = io::stdout().write_all(text.as_bytes());
                ExitCode::SUCCESS
            }
            Self::Refusal(error) => {
                let _ = writeln!(io::stderr(), "aep-relay: {error}");
                ExitCode::from(2)
            }
        }
    }
}

/// Reports a usage error, using the first paragraph of clap's message.
pub(super) fn usage_error(error: &clap::Error) -> ConfigError {
    let mut text = error.to_string();
    for (_, given) in error.context() {
        if let ContextValue::String(given) = given {
            text = text.replace(given, &without_url_secrets(given));
        }
    }
    let words: Vec<&str> = text.split("\n\n").next().unwrap_or_default().split_whitespace().skip(1).collect();
    let line = words.join(" ");
    let kinds = [ContextKind::SuggestedArg, ContextKind::SuggestedSubcommand];
    let suggestion = kinds.into_iter().find_map(|kind| match error.get(kind)? {
        ContextValue::String(meant) => Some(meant),
        // The closest match is the last.
        ContextValue::Strings(meant) => meant.last(),
        _ => None,
    });
    let suggestion = suggestion.map(|meant| format!("; did you mean '{meant}'?")).unwrap_or_default();
    ConfigError::new(format!("{line}{suggestion} (see --help)"))
}
