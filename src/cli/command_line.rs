//! Builds the command-line parser and its help from the table of settings, and parses the arguments.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};

#[cfg(feature = "client")]
use clap::ArgMatches;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command, FromArgMatches, Subcommand};

use super::table::{setting_scope, with_grouped_help};
use super::{Command as ParsedCommand, SERVE, value_warnings};
#[cfg(feature = "client")]
use super::{TailFrom, client::RESPOND, table::RELAY_URL_ARGUMENTS};
#[cfg(feature = "client")]
use crate::ops::config::Source;
use crate::ops::config::{Flags, SettingRow, SettingScope, ValueType, all_setting_rows};

/// The version, with the commit and target from `src/build.rs`.
pub(crate) const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("AEP_BUILD"), ")");

/// The Jaro similarity above which a flag is suggested in place of an unknown one. Clap uses the same value.
const SIMILARITY_MIN: f64 = 0.7;

/// The settings that `-h` shows, each with a one-line description.
const COMMON: &[(&str, &str)] = &[
    ("host", "IP address to listen on [default: 127.0.0.1]"),
    ("port", "Port to listen on [default: 8787]"),
    ("token-file", "Require the bearer token in this file (or set AEP_TOKEN)"),
    ("config", "Read settings from this TOML file"),
    ("history", "Keep events on disk, across restarts and crashes"),
    ("snapshot", "Keep the replay buffers in this file across restarts"),
    ("admin", "Serve the admin page and API on this port or address"),
    ("log", "Log level: error, warn, info, debug or trace [default: info]"),
    ("sessions", "Enable the session transport (acknowledged delivery)"),
    ("data-dir", "Directory for the databases [default: ./aep-relay-data]"),
    ("devices", "Enable the device relay (phones and desktops)"),
];

const EXAMPLES: &str = "\
Examples:
  aep-relay                                      Serve on http://127.0.0.1:8787
  aep-relay --host 0.0.0.0 --token-file token    Serve the network and require a token
  aep-relay check-config relay.toml              Check a configuration file";

const BRIEF_NOTES: &str = "Run 'aep-relay --help' for all settings, or 'aep-relay help COMMAND' for one command.";

const NOTES: &str = "\
Each setting can be a flag, the environment variable in brackets, or a key in the configuration file. A flag overrides \
a variable, and a variable overrides the file. An empty variable counts as unset. An invalid value stops startup with \
exit status 2.

BYTES is a size such as 65536, 16MiB or 1GB. SECONDS is a duration such as 0.5, 10s or 5m. ON|OFF also accepts true, \
false, yes, no, 1 and 0.

Secrets have no flags, because other local users can read a process's arguments. Set AEP_TOKEN, AEP_ADMIN_TOKEN, \
AEP_METRICS_TOKEN, AEP_DATABASE_URL or AEP_SESSION_DATABASE_URL (postgres://USER:PASSWORD@HOST:PORT/DATABASE), or \
name a file that holds the secret.

SIGHUP reloads the configuration. SIGTERM or SIGINT shuts the relay down gracefully (a drain) with exit status 0. The \
status is 1 if the drain times out, the snapshot cannot be written or a second signal arrives.";

/// The parsed arguments. The values of settings are not validated yet.
#[derive(Debug)]
pub(crate) struct CommandLine {
    pub(super) flags: Flags,
    pub(super) command: Option<ParsedCommand>,
    /// Where the subcommand's URL came from, unless it is the default.
    #[cfg(feature = "client")]
    pub(super) url_source: Option<Source>,
}

impl CommandLine {
    /// Parses the arguments, of which the first is the program's name.
    ///
    /// # Errors
    /// The arguments are invalid, or they ask for help or the version.
    pub(crate) fn parse(arguments: impl IntoIterator<Item = impl Into<OsString> + Clone>) -> Result<Self, clap::Error> {
        let mut arguments: Vec<OsString> = arguments.into_iter().map(Into::into).collect();
        let named: Vec<_> =
            all_setting_rows().filter(|row| arguments.iter().any(|word| is_flag_named(word, row.flag))).collect();
        let mut warnings: Vec<_> = named.iter().filter_map(|row| row.repeated_list_warning(&arguments)).collect();
        let mut parser = parser_for(&arguments, &named);
        add_implicit_switch_values(&mut arguments);
        let mut matches =
            parser.try_get_matches_from_mut(&arguments).map_err(|error| with_closest_flag(error, &arguments))?;
        #[cfg(feature = "client")]
        reject_ignored_arguments(&matches)?;

        let mut flags: HashMap<_, _> =
            named.iter().filter_map(|row| Some((row.flag, matches.remove_one(row.flag)?))).collect();
        let name = matches.subcommand_name().unwrap_or(SERVE);
        let scope = setting_scope(name).unwrap_or_default();
        warnings.extend(value_warnings::warnings(&parser, &matches));

        let applies = |flag| scope.includes(flag) || scope.relay_address_setting_names().contains(&flag);
        if let Some(row) = all_setting_rows().find(|row| flags.contains_key(row.flag) && !applies(row.flag)) {
            let message = format!("--{} does not apply to 'aep-relay {name}'; remove it", row.flag);
            return Err(clap::Error::raw(ErrorKind::ArgumentConflict, message));
        }

        #[cfg(feature = "client")]
        let url_source = source_of_url_argument(&matches);
        let command = if name == SERVE { None } else { Some(ParsedCommand::from_arg_matches_mut(&mut matches)?) };
        let scope = command.as_ref().and_then(ParsedCommand::own_setting_scope).unwrap_or(scope);

        if let Some(ParsedCommand::CheckConfig { file: Some(file) }) = &command
            && flags.insert("config", file.clone()).is_some_and(|other| other != *file)
        {
            let message = "--config and the FILE argument name different files; remove one of them";
            return Err(clap::Error::raw(ErrorKind::ArgumentConflict, message));
        }

        Ok(Self {
            flags: Flags { values: flags, scope, warnings },
            command,
            #[cfg(feature = "client")]
            url_source,
        })
    }
}

/// Refuses combinations of arguments in which one would be ignored, where clap cannot express the rule.
#[cfg(feature = "client")]
fn reject_ignored_arguments(matches: &ArgMatches) -> Result<(), clap::Error> {
    use clap::parser::ValueSource;
    let Some((name, args)) = matches.subcommand() else { return Ok(()) };
    let has = |id: &str| args.value_source(id) == Some(ValueSource::CommandLine);
    let from = || args.get_many::<TailFrom>("from").into_iter().flatten();
    let is_position = |from: &TailFrom| matches!(from, TailFrom::Position(..));
    let is_answer = || args.get_one::<String>("kind").is_some_and(|kind| kind == RESPOND);
    let conflict = match name {
        "check" if has("url") && has("url_flag") => "the URL is given twice; use either --url or the argument",
        "tail" if from().any(is_position) && !from().all(is_position) => {
            "use either --from SESSION:EPOCH:SEQ or --from all (or latest), not both"
        }
        "send" if (has("option") || has("text")) && !is_answer() => "--option and --text apply only to `respond`",
        _ => return Ok(()),
    };
    Err(clap::Error::raw(ErrorKind::ArgumentConflict, conflict))
}

/// Finds where the URL of a subcommand's relay came from.
#[cfg(feature = "client")]
fn source_of_url_argument(matches: &ArgMatches) -> Option<Source> {
    use clap::parser::ValueSource;
    if let Some((_, inner)) = matches.subcommand() {
        return source_of_url_argument(inner);
    }
    let is_set = |id: &&str| matches.get_raw(id).is_some_and(|mut values| values.any(|value| !value.is_empty()));
    let urls = matches.ids().map(clap::Id::as_str).filter(|id| RELAY_URL_ARGUMENTS.contains(id)).filter(is_set);
    match urls.filter_map(|id| matches.value_source(id)).max()? {
        ValueSource::CommandLine => Some(Source::Flag),
        ValueSource::EnvVariable => Some(Source::Environment),
        _ => None,
    }
}

/// Returns whether the process was started as an agent's hook, even if its arguments are invalid.
#[cfg(feature = "client")]
pub(crate) fn is_agent_hook(arguments: impl IntoIterator<Item = OsString>) -> bool {
    let mut words = arguments.into_iter().skip(1).map(|word| word.to_string_lossy().into_owned());
    while let Some(word) = words.next() {
        if word == "hook" {
            return !words.any(|word| word == "install" || word == "uninstall");
        }
        if setting_scope(&word).is_some() {
            break;
        }
        if all_setting_rows().any(|row| Some(row.flag) == word.strip_prefix("--") && !row.is_switch()) {
            words.next();
        }
    }
    false
}

/// Builds the parser for `arguments`, in which the settings `named` occur.
///
/// Clap copies each setting into each subcommand. For all settings, that takes milliseconds, which an agent would pay
/// for each hook. The other settings are therefore defined only if the arguments may ask for help.
fn parser_for(arguments: &[OsString], named: &[&SettingRow]) -> Command {
    if !arguments.iter().any(|word| may_ask_for_help(word)) {
        return command_with_settings(named);
    }
    let is_brief = arguments.iter().any(|word| word == "-h");
    let parser = if is_brief { with_brief_help(build_full_parser()) } else { build_full_parser() };
    with_grouped_help(parser, is_brief)
}

/// Returns whether `word` is `help`, `--help`, or short flags that include `-h`. It may still be another flag's value.
fn may_ask_for_help(word: &OsStr) -> bool {
    match word.as_encoded_bytes() {
        b"help" | b"--help" => true,
        [b'-', b'-', ..] => false,
        [b'-', short_flags @ ..] => short_flags.contains(&b'h'),
        _ => false,
    }
}

/// Makes the error for an unknown flag suggest a setting, if one is more similar than the flags that the parser has.
fn with_closest_flag(mut error: clap::Error, arguments: &[OsString]) -> clap::Error {
    let flag_in = |kind| match error.get(kind)? {
        ContextValue::String(word) => word.strip_prefix("--"),
        _ => None,
    };
    // A word after `--` is not a flag, even if it looks like one.
    let is_flag = |name: &&str| arguments.iter().take_while(|word| *word != "--").any(|word| is_flag_named(word, name));
    let unknown = flag_in(ContextKind::InvalidArg).filter(is_flag);
    let (ErrorKind::UnknownArgument, Some(unknown)) = (error.kind(), unknown) else { return error };

    let flags = all_setting_rows().map(|row| row.flag).chain(flag_in(ContextKind::SuggestedArg));
    let similar = flags.map(|flag| (strsim::jaro(unknown, flag), flag)).filter(|(score, _)| *score > SIMILARITY_MIN);
    if let Some((_, closest)) = similar.max_by(|one, other| one.0.total_cmp(&other.0)) {
        let suggestion = ContextValue::String(format!("--{closest}"));
        error.insert(ContextKind::SuggestedArg, suggestion);
    }
    error
}

/// Returns whether `word` is `--name`, alone or followed by `=` and a value.
fn is_flag_named(word: &OsStr, name: &str) -> bool {
    let given = word.as_encoded_bytes().strip_prefix(b"--").and_then(|rest| rest.split(|byte| *byte == b'=').next());
    given == Some(name.as_bytes())
}

/// Rewrites `--sessions dlq` to `--sessions=on dlq`, so that a switch does not take a subcommand as its value. Other
/// flags always take the next word, even in `--data-dir sessions`.
fn add_implicit_switch_values(arguments: &mut [OsString]) {
    let mut arguments = arguments.iter_mut().take_while(|argument| *argument != "--").peekable();
    while let Some(argument) = arguments.next() {
        let flag = argument.to_str().and_then(|argument| argument.strip_prefix("--"));
        let is_switch = all_setting_rows().any(|row| Some(row.flag) == flag && row.is_switch());
        if is_switch && arguments.peek().is_some_and(|next| is_subcommand(next)) {
            argument.push("=on");
        }
    }
}

/// Returns whether `word` names a subcommand at any depth.
fn is_subcommand(word: &OsStr) -> bool {
    fn contains(parent: &Command, word: &OsStr) -> bool {
        parent.get_subcommands().any(|command| word == command.get_name() || contains(command, word))
    }

    // A switch is usually followed by another flag, which spares the server's startup the deferred definitions.
    if word.as_encoded_bytes().starts_with(b"-") {
        return false;
    }
    let mut root = root_command().disable_help_subcommand(true);
    root.build();
    word == "help" || contains(&root, word)
}

/// Builds the parser with all settings.
pub(super) fn build_full_parser() -> Command {
    command_with_settings(&all_setting_rows().collect::<Vec<_>>())
}

/// Builds a parser that accepts `settings` before or after any subcommand. Each subcommand gets its own definitions of
/// them, so that its help lists those that it reads.
fn command_with_settings(settings: &[&SettingRow]) -> Command {
    root_command().args(settings.iter().map(|row| row.to_argument())).mut_subcommands(|command| {
        let arguments: Vec<Arg> = settings.iter().map(|row| row.to_subcommand_argument(command.get_name())).collect();
        command.args(arguments)
    })
}

/// Builds the command line for man pages and shell completions. Each subcommand has only the settings that it reads.
#[cfg(feature = "client")]
#[must_use]
pub(crate) fn documented_command() -> Command {
    let root = root_command().disable_help_subcommand(true);
    root.args(all_setting_rows().map(|row| row.to_argument().global(false))).mut_subcommands(|command| {
        let arguments: Vec<Arg> =
            all_setting_rows().map(|row| row.to_subcommand_argument(command.get_name())).collect();
        // The subcommand's own arguments are defined later, but must come first in a synopsis.
        let shown = arguments.into_iter().filter(|setting| !setting.is_hide_set());
        command.args(shown.zip(500..).map(|(setting, place)| setting.display_order(place)))
    })
}

/// Builds the parser without settings.
fn root_command() -> Command {
    ParsedCommand::augment_subcommands(Command::new("aep-relay"))
        .version(VERSION)
        .about("A relay for agent activity events. Without a command, it starts the server.")
        .args_override_self(true)
        .max_term_width(100)
        .after_help(format!("{EXAMPLES}\n\n{NOTES}"))
}

/// Reduces the server's help to the common settings, for `-h`.
fn with_brief_help(parser: Command) -> Command {
    let shorten = |setting: Arg| match COMMON.iter().find(|(flag, _)| setting.get_id() == flag) {
        Some((_, help)) => setting.help(*help).help_heading(None),
        None => setting.hide(true),
    };
    let parser = parser.after_help(format!("{EXAMPLES}\n\n{BRIEF_NOTES}"));
    parser.mut_args(shorten).mut_subcommand(SERVE, |serve| serve.mut_args(shorten))
}

impl SettingRow {
    fn is_switch(&self) -> bool {
        self.value_type() == ValueType::Switch
    }

    /// Warns if a list is given as a repeated flag, which drops all but the last value.
    fn repeated_list_warning(&self, arguments: &[OsString]) -> Option<String> {
        let is_repeated = arguments.iter().filter(|word| is_flag_named(word, self.flag)).count() > 1;
        (self.value_type().is_list() && is_repeated)
            .then(|| format!("--{} is repeated, and only the last one counts; separate a list with commas", self.flag))
    }

    fn to_argument(&self) -> Arg {
        let value_type = self.value_type();
        let arg = Arg::new(self.flag);
        let arg = if self.is_switch() { arg.num_args(0..=1).default_missing_value("on") } else { arg };
        arg.long(self.flag)
            .global(true)
            .value_name(value_type.placeholder())
            .help(format!("{} [{}, {}]", self.help, self.variable_name(), self.default_text()))
            .help_heading(self.heading)
            // A negative number is refused later, with the same message as in a variable.
            .allow_negative_numbers(value_type.is_number())
            .allow_hyphen_values(value_type == ValueType::Address)
    }

    /// Returns the flag as a subcommand's help describes it.
    fn to_subcommand_argument(&self, subcommand: &str) -> Arg {
        if subcommand == SERVE {
            return self.to_argument();
        }

        let scope = setting_scope(subcommand).unwrap_or_default();
        let arg = self.to_argument().help_heading("Settings");
        match (scope, self.flag) {
            (SettingScope::Client, "host") => arg.help("Host of the relay, as an alternative to --url"),
            (SettingScope::Client, "port") => arg.help("Port of the relay, as an alternative to --url"),
            (SettingScope::Client, "listen") => arg.help("Unix socket of the relay, as an alternative to --url"),
            (SettingScope::Operator, "admin") => {
                arg.help("Connect to the admin API at this PORT or HOST:PORT, instead of --admin-url")
            }
            (SettingScope::Operator, "token-file") => {
                arg.help("File that holds the relay's token, which reads from a loopback address if the relay has no admin token [AEP_TOKEN_FILE]")
            }
            (SettingScope::Setup, "port") => arg.help("Port of the relay on 127.0.0.1 [default: 8787]"),
            (SettingScope::Demo, "port") => arg.help("Port to listen on [AEP_PORT, default: any free port]"),
            _ if scope == SettingScope::Server || self.is_switch() || !scope.includes(self.flag) => arg.hide(true),
            (_, "data-dir") => arg.help(format!("The relay's data directory [AEP_DATA_DIR, {}]", self.default_text())),
            (_, "token-file" | "admin-token-file") => {
                arg.help(format!("File that holds the token to send [{}]", self.variable_name()))
            }
            _ => arg,
        }
    }
}
