//! Reads the command line, and keeps the secrets of its URLs out of usage errors and reports.

use clap::Parser as _;
use clap::error::{ContextKind, ContextValue};

use super::arguments::Arguments;
use super::url::without_secrets;

const TARGET_FLAGS: [&str; 2] = ["--target", "--url"];

/// Parses the arguments, or exits with a usage error. That error may quote a URL whose `--target` was forgotten.
pub(super) fn parse_or_exit() -> Arguments {
    Arguments::try_parse().unwrap_or_else(|mut error| {
        for kind in [ContextKind::InvalidArg, ContextKind::InvalidSubcommand, ContextKind::InvalidValue] {
            if let Some(ContextValue::String(quoted)) = error.get(kind)
                && quoted.contains(':')
            {
                let shown = without_secrets(quoted);
                error.insert(kind, ContextValue::String(shown));
            }
        }
        error.exit()
    })
}

/// Returns the arguments as a report shows them.
pub(super) fn shown_arguments() -> Vec<String> {
    let arguments: Vec<_> = std::env::args_os().map(|argument| argument.to_string_lossy().into_owned()).collect();
    let show = |(previous, argument): (&String, &String)| match argument.split_once('=') {
        _ if TARGET_FLAGS.contains(&previous.as_str()) => without_secrets(argument),
        Some((flag, urls)) if TARGET_FLAGS.contains(&flag) => format!("{flag}={}", without_secrets(urls)),
        _ => argument.clone(),
    };
    arguments.iter().zip(arguments.iter().skip(1)).map(show).collect()
}
