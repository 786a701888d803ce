//! The arguments of `aep-relay hook`.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};

use super::client::{CAPTURE_LEVELS, switch_argument, url_argument, value_argument};
use crate::ops::config::setting::Source;
use crate::ops::config::setting::value::parse_duration;
use crate::ops::relay_url::RelayUrl;

const DURATION_MAX: Duration = Duration::from_secs(86_400);
/// Qwen Code stops listening to a hook after 60 seconds, whatever the hook's `timeout` is.
const QWEN_CODE_WAIT_MAX: Duration = Duration::from_secs(58);
/// Linux records a terminal's input only once in 8 seconds, so a user who is typing could count as away sooner.
const AWAY_AFTER_MIN: Duration = Duration::from_secs(10);
/// The default of `--wait-unattended` with `--wait-while-away`.
const AWAY_UNATTENDED_WAIT: Duration = Duration::from_secs(2);
/// A longer session prefix or machine name is refused.
const NAME_BYTES_MAX: usize = 256;

/// The values of `--capture`, `--keep-pii`, `--tool-output` and `--secret-env`.
type ContentFlags<'a> = (Option<&'a str>, bool, bool, &'a [String]);

/// A coding agent whose hooks the command understands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CodingAgent {
    ClaudeCode,
    Codex,
    QwenCode,
    GeminiCli,
}

impl CodingAgent {
    pub(crate) const ALL: [Self; 4] = [Self::ClaudeCode, Self::Codex, Self::QwenCode, Self::GeminiCli];

    pub(crate) fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|agent| agent.name() == name)
    }

    /// Returns the name used on the command line and in the `agent` attribute.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::ClaudeCode => "claude-code",
            Self::Codex => "codex",
            Self::QwenCode => "qwen-code",
            Self::GeminiCli => "gemini-cli",
        }
    }

    /// Returns the longest wait after which the agent still applies a hook's decision.
    const fn max_hook_decision_wait(self) -> Duration {
        match self {
            Self::QwenCode => QWEN_CODE_WAIT_MAX,
            Self::ClaudeCode | Self::Codex | Self::GeminiCli => DURATION_MAX,
        }
    }
}

/// What `aep-relay hook` does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum HookAction {
    /// Publish the hook on standard input.
    Publish,
    /// Receive the answers for this session. A hook that asks a question starts such a process.
    Listen(String),
    /// Report the end of this session if its agent does not. A hook that begins a session starts such a process.
    Monitor(String),
    /// Serve the question on standard input while Codex asks it too. The hook of that question starts such a process.
    ShareQuestion,
    /// Publish the stored events. A hook that runs out of time starts such a process.
    SendBacklog,
    /// Add the hooks to the agent's settings, with these flags in their command.
    Install(Vec<String>),
    Uninstall,
}

/// `aep-relay hook` with its arguments.
#[derive(Debug, Clone)]
pub(crate) struct HookCommand {
    pub(crate) action: HookAction,
    pub(crate) agent: CodingAgent,
    pub(crate) url: RelayUrl,
    /// What has named the relay, unless `url` is the default.
    pub(crate) url_source: Option<Source>,
    /// The installed flags that `hook install` must not keep.
    pub(crate) removed_flags: Vec<String>,
    pub(crate) tls_ca: Option<PathBuf>,
    /// The agent's settings file, if it is not in the usual place.
    pub(crate) settings: Option<PathBuf>,
    pub(crate) capture: Option<String>,
    /// How long a question waits for an answer.
    pub(crate) wait: Duration,
    /// How long a question can be answered through the relay while the agent also shows its own prompt.
    pub(crate) shared_wait: Duration,
    /// Whether an agent that has no prompt, such as `codex exec`, continues without waiting for an answer.
    pub(crate) is_interactive_only: bool,
    /// Whether `control.cancel` may stop a turn in Codex's daemon.
    pub(crate) allows_cancel: bool,
    /// How long a question waits unless a client holds it.
    pub(crate) unattended_wait: Option<Duration>,
    /// Whether `--wait-unattended` was left out.
    pub(crate) is_default_unattended_wait: bool,
    /// Whether a question waits only while the user is away from the terminal.
    pub(crate) waits_while_away: bool,
    /// The time without terminal input after which the user counts as away.
    pub(crate) away_after: Duration,
    /// How long a hook may take, not counting `wait`.
    pub(crate) timeout: Duration,
    /// Whether `--timeout` was left out, which gives some hooks more time.
    pub(crate) is_default_timeout: bool,
    /// Whether hooks leave sending to their session's monitor.
    pub(crate) sends_in_background: bool,
    /// Environment variables whose values are masked.
    pub(crate) secret_variables: Vec<String>,
    pub(crate) keeps_pii: bool,
    /// Whether events contain tools' output: at `full`, and at `redacted` with `--tool-output`.
    pub(crate) shows_tool_output: bool,
    /// The text that precedes the agent's session id in a session's name.
    pub(crate) session_prefix: String,
    /// The name to publish instead of the host name.
    pub(crate) machine: Option<String>,
    /// Whether `hook install` does without asking the relay about the token.
    pub(crate) skips_check: bool,
}

impl HookCommand {
    /// Parses the `arguments` that `hook install` writes, starting with `hook`. Also returns their token file.
    pub(crate) fn parse_installed(arguments: &[String]) -> Option<(Self, Option<PathBuf>)> {
        let file = |name: &'static str| Arg::new(name).long(name).global(true).value_parser(value_parser!(PathBuf));
        let definition = define().args([file("token-file"), file("tls-ca")]);

        let matches = definition.try_get_matches_from(arguments).ok()?;
        let command = Self { tls_ca: optional_value(&matches, "tls-ca"), ..Self::from_matches(&matches)? };
        Some((command, optional_value(&matches, "token-file")))
    }

    /// Returns what the flags let a session reveal.
    pub(crate) fn content_flags(&self) -> ContentFlags<'_> {
        (self.capture.as_deref(), self.keeps_pii, self.shows_tool_output, &self.secret_variables)
    }

    /// Returns what the flags let a session reveal and accept.
    pub(crate) fn privacy_flags(&self) -> (ContentFlags<'_>, bool, bool) {
        (self.content_flags(), self.wait.is_zero(), self.allows_cancel)
    }

    /// Returns this command without what `other` forbids, or `None` if `other` publishes elsewhere. The session prefix
    /// counts, because grants decide by it who may read.
    pub(crate) fn restricted_by(&self, other: &Self) -> Option<Self> {
        // The default is `metadata`, and `redacted` for questions.
        const LEVELS: [Option<&str>; 5] = [Some("none"), Some("metadata"), None, Some("redacted"), Some("full")];
        if self.url != other.url || self.session_prefix != other.session_prefix {
            return None;
        }

        let given = [self.capture.as_deref(), other.capture.as_deref()];
        let lower_level = LEVELS.into_iter().find(|level| given.contains(level));
        let further_secrets = other.secret_variables.iter().filter(|name| !self.secret_variables.contains(name));
        Some(Self {
            capture: lower_level?.map(str::to_owned),
            keeps_pii: self.keeps_pii && other.keeps_pii,
            shows_tool_output: self.shows_tool_output && other.shows_tool_output,
            secret_variables: self.secret_variables.iter().chain(further_secrets).cloned().collect(),
            wait: if other.wait.is_zero() { Duration::ZERO } else { self.wait },
            allows_cancel: self.allows_cancel && other.allows_cancel,
            machine: other.machine.clone().or_else(|| self.machine.clone()),
            ..self.clone()
        })
    }

    pub(super) fn from_matches(matches: &ArgMatches) -> Option<Self> {
        let (verb, given) = matches.subcommand()?;
        let (action, agent) = match verb {
            "install" => {
                (HookAction::Install(given_hook_flags_as_words(given)), optional_value::<String>(given, "agent")?)
            }
            "uninstall" => (HookAction::Uninstall, optional_value(given, "agent")?),
            _ if optional_value(given, "send-backlog") == Some(true) => (HookAction::SendBacklog, verb.to_owned()),
            _ if let Some(session) = optional_value(given, "monitor") => {
                (HookAction::Monitor(session), verb.to_owned())
            }
            _ if let Some(session) = optional_value(given, "listen-for") => {
                (HookAction::Listen(session), verb.to_owned())
            }
            _ if optional_value(given, "share-question") == Some(true) => (HookAction::ShareQuestion, verb.to_owned()),
            _ => (HookAction::Publish, verb.to_owned()),
        };

        let secret_lists = given.try_get_many::<String>("secret-env").ok().flatten().into_iter().flatten();
        let secret_variables = secret_lists.flat_map(|list| list.split(',')).map(str::trim);
        let agent = CodingAgent::from_name(&agent)?;
        let removed_lists = given.try_get_many::<Vec<String>>("remove-hook-flags").ok().flatten().into_iter().flatten();

        let waits_while_away = optional_value(given, "wait-while-away") == Some(true);
        let wait = optional_value(given, "wait").unwrap_or_default();
        let shared_wait = if has_default_value(given, "wait") { DURATION_MAX } else { wait };
        let wait = if waits_while_away { shared_wait } else { wait };
        let unattended_wait: Option<Duration> = optional_value(given, "wait-unattended");

        Some(Self {
            action,
            agent,
            url: optional_value(given, "url").or_else(|| RelayUrl::parse("").ok())?,
            url_source: None,
            removed_flags: removed_lists.flatten().cloned().collect(),
            tls_ca: None,
            settings: optional_value(given, "settings"),
            capture: optional_value(given, "capture"),
            wait: wait.min(agent.max_hook_decision_wait()),
            shared_wait,
            is_interactive_only: optional_value(given, "interactive-only").unwrap_or(false),
            allows_cancel: agent == CodingAgent::Codex && optional_value(given, "allow-cancel") == Some(true),
            unattended_wait: unattended_wait.or(waits_while_away.then_some(AWAY_UNATTENDED_WAIT)),
            is_default_unattended_wait: unattended_wait.is_none(),
            waits_while_away,
            away_after: optional_value(given, "away-after").unwrap_or_default(),
            timeout: optional_value(given, "timeout").unwrap_or_default(),
            is_default_timeout: has_default_value(given, "timeout"),
            sends_in_background: optional_value(given, "send-in-background").unwrap_or(false),
            secret_variables: secret_variables.map(str::to_owned).collect(),
            keeps_pii: optional_value(given, "keep-pii").unwrap_or(false),
            shows_tool_output: match optional_value::<String>(given, "capture").as_deref() {
                Some("redacted") => optional_value(given, "tool-output") == Some(true),
                level => level == Some("full"),
            },
            session_prefix: optional_value(given, "session-prefix").unwrap_or_default(),
            machine: optional_value(given, "machine"),
            skips_check: optional_value(given, "no-check").unwrap_or(false),
        })
    }
}

/// Returns the value of an argument that not every subcommand defines.
fn optional_value<T: Clone + Send + Sync + 'static>(given: &ArgMatches, id: &str) -> Option<T> {
    given.try_get_one::<T>(id).ok().flatten().cloned()
}

/// Returns whether an argument is defined with a default, and was left out.
fn has_default_value(given: &ArgMatches, id: &str) -> bool {
    given.try_contains_id(id).is_ok_and(|is_defined| is_defined)
        && given.value_source(id) == Some(ValueSource::DefaultValue)
}

/// Returns the [`hook_arguments`] that were given, as words of a command line.
fn given_hook_flags_as_words(given: &ArgMatches) -> Vec<String> {
    let mut words = Vec::new();
    for option in hook_arguments() {
        let id = option.get_id().as_str();
        if given.value_source(id) != Some(ValueSource::CommandLine) {
            continue;
        }
        for value in given.get_raw(id).into_iter().flatten() {
            match value.to_string_lossy() {
                _ if !option.get_action().takes_values() => words.push(format!("--{id}")),
                // As a separate word, this value would be read as a flag.
                value if value.starts_with('-') => words.push(format!("--{id}={value}")),
                value => words.extend([format!("--{id}"), value.into_owned()]),
            }
        }
    }
    words
}

/// Defines the flags that `hook install` copies into the agent's settings.
fn hook_arguments() -> [Arg; 14] {
    let duration = |text: &str| {
        parse_duration(text).filter(|time| *time <= DURATION_MAX).ok_or("expected a duration up to 24h, such as 30s")
    };
    let idle_time = move |text: &str| {
        duration(text).ok().filter(|time| *time >= AWAY_AFTER_MIN).ok_or("expected a duration from 10s to 24h")
    };

    let name = |text: &str| {
        let is_valid = (1..=NAME_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control);
        let expected = format!("expected 1 to {NAME_BYTES_MAX} bytes without control characters");
        is_valid.then(|| text.to_owned()).ok_or(expected)
    };
    let prefix = move |text: &str| {
        if text.ends_with('*') { Err("expected the prefix without the grant's final *".to_owned()) } else { name(text) }
    };

    [
        value_argument(
            "session-prefix",
            "TEXT",
            "Start each session's name with this text, such as pay- for the grant pay-*",
        )
        .value_parser(prefix),
        value_argument("machine", "NAME", "Name of this machine in each event's source [default: the host name]")
            .value_parser(name),
        value_argument(
            "capture",
            "LEVEL",
            "How much content to publish [default: metadata, and redacted for questions]",
        )
        .value_parser(CAPTURE_LEVELS),
        value_argument(
            "wait",
            "DURATION",
            "How long a question waits for an answer before the agent asks in its terminal",
        )
        .default_value("55s")
        .value_parser(duration),
        value_argument(
            "wait-unattended",
            "DURATION",
            "End that wait after this time, such as 1s, if no watch page can answer",
        )
        .value_parser(duration),
        switch_argument(
            "wait-while-away",
            "Wait only while the user is away from the terminal, by default as long as the agent allows",
        ),
        value_argument(
            "away-after",
            "DURATION",
            "Time without input in the terminal after which the user counts as away",
        )
        .default_value("30s")
        .requires("wait-while-away")
        .value_parser(idle_time),
        switch_argument(
            "interactive-only",
            "Do not wait for an answer in a scripted run that has no prompt: codex exec, claude -p or qwen -p",
        ),
        switch_argument("allow-cancel", "Let control.cancel stop a turn in Codex's daemon; other agents ignore this"),
        switch_argument("send-in-background", "Let the agent continue before a distant relay has accepted an event"),
        value_argument(
            "timeout",
            "DURATION",
            "How long the agent waits for the relay; unless given, a question gets 5s and a turn's end 3s",
        )
        .default_value("800ms")
        .value_parser(duration),
        value_argument("secret-env", "NAME", "Mask the value of this environment variable when redacting (repeatable)")
            .action(ArgAction::Append)
            .value_parser(NonEmptyStringValueParser::new()),
        switch_argument("keep-pii", "Do not mask email addresses and phone numbers when redacting"),
        switch_argument(
            "tool-output",
            "With --capture redacted, also publish tools' output; masking can miss its secrets",
        ),
    ]
}

/// Defines an option whose value is a list of flags, quoted as in a shell.
pub(super) fn flags_argument(name: &'static str, help: &'static str) -> Arg {
    let split = |text: &str| shlex::split(text).ok_or("a quotation mark is not closed");
    value_argument(name, "FLAGS", help).allow_hyphen_values(true).value_parser(split)
}

pub(super) fn define() -> Command {
    let url = || url_argument().long("url");
    let publish = |agent: CodingAgent, about: &'static str| {
        let listen = Arg::new("listen-for").long("listen-for").hide(true);
        let monitor = Arg::new("monitor").long("monitor").hide(true);
        let send = Arg::new("send-backlog").long("send-backlog").action(ArgAction::SetTrue).hide(true);
        let share = Arg::new("share-question").long("share-question").action(ArgAction::SetTrue).hide(true);
        // Its only effect is to make the command differ from that of another settings file.
        let settings = Arg::new("settings").long("settings").value_parser(value_parser!(PathBuf)).hide(true);
        let help = format!("Example:\n  aep-relay hook {} < payload.json\n\n{PUBLISH_HELP}", agent.name());
        Command::new(agent.name())
            .about(about)
            .arg(url())
            .args(hook_arguments())
            .args([listen, monitor, send, share, settings])
            .after_help(help)
    };

    let edit = |name: &'static str, about: &'static str| {
        let agent = Arg::new("agent").value_name("AGENT").required(true).help("The coding agent");
        Command::new(name).about(about).args([
            agent.value_parser(CodingAgent::ALL.map(CodingAgent::name)),
            value_argument("settings", "FILE", "File to edit [default: the agent's settings in your home directory]")
                .value_parser(value_parser!(PathBuf)),
        ])
    };

    Command::new("hook")
        .about("Connect Claude Code, Codex, Qwen Code or Gemini CLI to the relay")
        .subcommand_required(true)
        .after_help("Example:\n  aep-relay hook install codex")
        .subcommands([
            edit("install", "Add the hooks to an agent's settings")
                .arg(url())
                .args(hook_arguments())
                .arg(
                    flags_argument("remove-hook-flags", "Do not keep these installed flags, such as --secret-env")
                        .action(ArgAction::Append),
                )
                .arg(switch_argument("no-check", "Do not ask the relay whether the token may publish"))
                .after_help(INSTALL_HELP),
            edit("uninstall", "Remove the hooks from an agent's settings")
                .after_help("Example:\n  aep-relay hook uninstall codex"),
            publish(CodingAgent::ClaudeCode, "Publish one Claude Code hook; the agent runs this command"),
            publish(CodingAgent::Codex, "Publish one Codex hook; the agent runs this command"),
            publish(CodingAgent::QwenCode, "Publish one Qwen Code hook; the agent runs this command"),
            publish(CodingAgent::GeminiCli, "Publish one Gemini CLI hook; the agent runs this command"),
        ])
}

const PUBLISH_HELP: &str = "Reads the hook's JSON from standard input. For a question, waits for an answer and prints \
the decision. The exit status is always 0, so that a failure never blocks the agent.";

const INSTALL_HELP: &str = "Examples:
  aep-relay hook install codex
  aep-relay hook install qwen-code --capture redacted --wait-while-away
  aep-relay hook install claude-code --capture redacted --url https://relay.example --token-file agent.token
  aep-relay hook install codex --url https://relay.example --token-file team.token --session-prefix pay-

Without a token, creates one in ~/.config/aep-relay/token. If the relay is running and refuses the token that you \
give, nothing is installed and the exit status is 1. Run the command again to change the flags. It keeps \
--url, the token file, --tls-ca, --secret-env, --machine, --session-prefix, and a --capture of none or metadata, and \
replaces the others.";
