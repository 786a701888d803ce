//! Reads the command line, and keeps the secrets of its URLs out of usage errors and reports.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue};
use clap::parser::ValueSource;
use clap::{CommandFactory as _, FromArgMatches as _};

use super::arguments::Arguments;
use super::url::without_secrets;

const URL_FLAGS: [&str; 2] = ["--target", "--metrics-url"];

/// Parses the arguments. A usage error may quote a URL whose `--target` was forgotten, and then omits its secrets.
pub(super) fn parse_arguments() -> Result<Arguments, clap::Error> {
    parse(std::env::args_os()).map_err(|mut error| {
        for kind in [ContextKind::InvalidArg, ContextKind::InvalidSubcommand, ContextKind::InvalidValue] {
            if let Some(ContextValue::String(quoted)) = error.get(kind)
                && quoted.contains(':')
            {
                let shown = without_secrets(quoted);
                error.insert(kind, ContextValue::String(shown));
            }
        }
        error
    })
}

fn parse(words: impl Iterator<Item = OsString>) -> Result<Arguments, clap::Error> {
    let matches = Arguments::command().try_get_matches_from(words)?;
    let mut arguments = Arguments::from_arg_matches(&matches)?;
    arguments.common.has_default_duration = matches.subcommand().is_some_and(|(_, scenario)| {
        scenario.ids().any(|id| id == "duration")
            && scenario.value_source("duration") == Some(ValueSource::DefaultValue)
    });
    Ok(arguments)
}

/// Returns the arguments as a report shows them.
pub(super) fn shown_arguments() -> Vec<String> {
    let arguments: Vec<_> = std::env::args_os().map(|argument| argument.to_string_lossy().into_owned()).collect();
    let show = |(previous, argument): (&String, &String)| match argument.split_once('=') {
        _ if URL_FLAGS.contains(&previous.as_str()) => without_secrets(argument),
        Some((flag, urls)) if URL_FLAGS.contains(&flag) => format!("{flag}={}", without_secrets(urls)),
        _ => argument.clone(),
    };
    arguments.iter().zip(arguments.iter().skip(1)).map(show).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_given_duration_differs_from_the_default_of_the_same_length() {
        for (words, expected) in
            [("fanout", true), ("sessions", true), ("fanout --duration=10s", false), ("connect", false)]
        {
            let arguments = parse(format!("aep-load {words}").split(' ').map(OsString::from)).unwrap();
            assert_eq!(arguments.common.has_default_duration, expected, "{words}");
        }
    }
}
