//! The arguments of `aep-relay hook`.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches, Subcommand, ValueEnum, value_parser};

use super::client::{CAPTURE_LEVELS, UrlArgument};
use super::resolved_arguments::resolved_from;
use crate::ops::config::{Source, parse_duration};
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
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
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
        let definition = Self::augment_args(Command::new("hook")).args([file("token-file"), file("tls-ca")]);

        let matches = definition.try_get_matches_from(arguments).ok()?;
        let command = Self { tls_ca: matches.get_one("tls-ca").cloned(), ..Self::from_arg_matches(&matches).ok()? };
        Some((command, matches.get_one("token-file").cloned()))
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
}

resolved_from!(HookCommand, HookArguments);

#[derive(Args)]
#[command(arg_required_else_help = false, after_help = "Example:\n  aep-relay hook install codex")]
struct HookArguments {
    #[command(subcommand)]
    verb: HookVerb,
}

#[derive(Subcommand)]
#[command(defer = true)]
enum HookVerb {
    /// Add the hooks to an agent's settings
    #[command(after_help = INSTALL_HELP)]
    Install {
        #[command(flatten)]
        target: EditedSettings,
        #[command(flatten)]
        relay: UrlArgument,
        #[command(flatten)]
        flags: HookFlags,
        /// Do not keep these installed flags, such as --secret-env
        #[arg(long, value_name = "FLAGS", allow_hyphen_values = true, value_parser = split_flags)]
        remove_hook_flags: Vec<FlagList>,
        /// Do not ask the relay whether the token may publish
        #[arg(long)]
        no_check: bool,
    },
    /// Remove the hooks from an agent's settings
    #[command(after_help = "Example:\n  aep-relay hook uninstall codex")]
    Uninstall(EditedSettings),
    /// Publish one Claude Code hook; the agent runs this command
    #[command(after_help = publish_help(CodingAgent::ClaudeCode))]
    ClaudeCode(PublishArguments),
    /// Publish one Codex hook; the agent runs this command
    #[command(after_help = publish_help(CodingAgent::Codex))]
    Codex(PublishArguments),
    /// Publish one Qwen Code hook; the agent runs this command
    #[command(after_help = publish_help(CodingAgent::QwenCode))]
    QwenCode(PublishArguments),
    /// Publish one Gemini CLI hook; the agent runs this command
    #[command(after_help = publish_help(CodingAgent::GeminiCli))]
    GeminiCli(PublishArguments),
}

impl HookArguments {
    fn resolve(self, given: &ArgMatches) -> HookCommand {
        let given = given.subcommand().map_or(given, |(_, verb)| verb);
        match self.verb {
            HookVerb::Install { target, relay, flags, remove_hook_flags, no_check } => HookCommand {
                action: HookAction::Install(given_hook_flags_as_words(given)),
                settings: target.settings,
                removed_flags: remove_hook_flags.concat(),
                skips_check: no_check,
                ..flags.resolve(target.agent, relay.url, given)
            },
            HookVerb::Uninstall(target) => {
                let url = RelayUrl::parse(RelayUrl::DEFAULT).expect("the default URL is valid");
                let command = HookFlags::default().resolve(target.agent, url, given);
                HookCommand { action: HookAction::Uninstall, settings: target.settings, ..command }
            }
            HookVerb::ClaudeCode(arguments) => arguments.resolve(CodingAgent::ClaudeCode, given),
            HookVerb::Codex(arguments) => arguments.resolve(CodingAgent::Codex, given),
            HookVerb::QwenCode(arguments) => arguments.resolve(CodingAgent::QwenCode, given),
            HookVerb::GeminiCli(arguments) => arguments.resolve(CodingAgent::GeminiCli, given),
        }
    }
}

#[derive(Args)]
struct EditedSettings {
    /// The coding agent
    agent: CodingAgent,
    /// File to edit [default: the agent's settings in your home directory]
    #[arg(long, value_name = "FILE")]
    settings: Option<PathBuf>,
}

// The arguments of the command that an agent runs. `HookAction` describes the first four hidden flags.
#[derive(Args)]
struct PublishArguments {
    #[command(flatten)]
    relay: UrlArgument,
    #[command(flatten)]
    flags: HookFlags,
    #[arg(long, value_name = "SESSION", hide = true)]
    listen_for: Option<String>,
    #[arg(long, value_name = "SESSION", hide = true)]
    monitor: Option<String>,
    #[arg(long, hide = true)]
    send_backlog: bool,
    #[arg(long, hide = true)]
    share_question: bool,
    // Its only effect is to make the command differ from that of another settings file.
    #[arg(long, value_name = "FILE", hide = true)]
    settings: Option<PathBuf>,
}

impl PublishArguments {
    fn resolve(self, agent: CodingAgent, given: &ArgMatches) -> HookCommand {
        let action = match (self.monitor, self.listen_for) {
            _ if self.send_backlog => HookAction::SendBacklog,
            (Some(session), _) => HookAction::Monitor(session),
            (_, Some(session)) => HookAction::Listen(session),
            _ if self.share_question => HookAction::ShareQuestion,
            _ => HookAction::Publish,
        };
        HookCommand { action, settings: self.settings, ..self.flags.resolve(agent, self.relay.url, given) }
    }
}

// The flags that `hook install` copies into the agent's settings.
#[derive(Default, Args)]
struct HookFlags {
    /// Start each session's name with this text, such as pay- for the grant pay-*
    #[arg(long, value_name = "TEXT", value_parser = parse_session_prefix)]
    session_prefix: Option<String>,
    /// Name of this machine in each event's source [default: the host name]
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    machine: Option<String>,
    /// How much content to publish [default: metadata, and redacted for questions]
    #[arg(long, value_name = "LEVEL", value_parser = CAPTURE_LEVELS)]
    capture: Option<String>,
    /// How long a question waits for an answer before the agent asks in its terminal
    #[arg(long, value_name = "DURATION", default_value = "55s", value_parser = parse_hook_duration)]
    wait: Duration,
    /// End that wait after this time, such as 1s, if no watch page can answer
    #[arg(long, value_name = "DURATION", value_parser = parse_hook_duration)]
    wait_unattended: Option<Duration>,
    /// Wait only while the user is away from the terminal, by default as long as the agent allows
    #[arg(long)]
    wait_while_away: bool,
    /// Time without input in the terminal after which the user counts as away
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_idle_time)]
    #[arg(requires = "wait_while_away")]
    away_after: Duration,
    /// Do not wait for an answer in a scripted run that has no prompt: codex exec, claude -p or qwen -p
    #[arg(long)]
    interactive_only: bool,
    /// Let control.cancel stop a turn in Codex's daemon; other agents ignore this
    #[arg(long)]
    allow_cancel: bool,
    /// Let the agent continue before a distant relay has accepted an event
    #[arg(long)]
    send_in_background: bool,
    /// How long the agent waits for the relay; unless given, a question gets 5s and a turn's end 3s
    #[arg(long, value_name = "DURATION", default_value = "800ms", value_parser = parse_hook_duration)]
    timeout: Duration,
    /// Mask the value of this environment variable when redacting (repeatable)
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    secret_env: Vec<String>,
    /// Do not mask email addresses and phone numbers when redacting
    #[arg(long)]
    keep_pii: bool,
    /// With --capture redacted, also publish tools' output; masking can miss its secrets
    #[arg(long)]
    tool_output: bool,
}

impl HookFlags {
    /// Returns the command that publishes a hook with these flags.
    fn resolve(self, agent: CodingAgent, url: RelayUrl, given: &ArgMatches) -> HookCommand {
        // `hook uninstall` does not define these flags.
        let is_default =
            |id| given.try_contains_id(id).is_ok() && given.value_source(id) == Some(ValueSource::DefaultValue);
        let shared_wait = if is_default("wait") { DURATION_MAX } else { self.wait };
        let wait = if self.wait_while_away { shared_wait } else { self.wait };
        let secret_variables = self.secret_env.iter().flat_map(|list| list.split(',')).map(str::trim);

        HookCommand {
            action: HookAction::Publish,
            agent,
            url,
            url_source: None,
            removed_flags: Vec::new(),
            tls_ca: None,
            settings: None,
            shows_tool_output: match self.capture.as_deref() {
                Some("redacted") => self.tool_output,
                level => level == Some("full"),
            },
            capture: self.capture,
            wait: wait.min(agent.max_hook_decision_wait()),
            shared_wait,
            is_interactive_only: self.interactive_only,
            allows_cancel: agent == CodingAgent::Codex && self.allow_cancel,
            unattended_wait: self.wait_unattended.or(self.wait_while_away.then_some(AWAY_UNATTENDED_WAIT)),
            is_default_unattended_wait: self.wait_unattended.is_none(),
            waits_while_away: self.wait_while_away,
            away_after: self.away_after,
            timeout: self.timeout,
            is_default_timeout: is_default("timeout"),
            sends_in_background: self.send_in_background,
            secret_variables: secret_variables.map(str::to_owned).collect(),
            keeps_pii: self.keep_pii,
            session_prefix: self.session_prefix.unwrap_or_default(),
            machine: self.machine,
            skips_check: false,
        }
    }
}

/// Returns the [`HookFlags`] that were given, as words of a command line.
fn given_hook_flags_as_words(given: &ArgMatches) -> Vec<String> {
    let mut words = Vec::new();
    for option in HookFlags::augment_args(Command::new("install")).get_arguments() {
        let id = option.get_id().as_str();
        let (Some(flag), Some(ValueSource::CommandLine)) = (option.get_long(), given.value_source(id)) else {
            continue;
        };

        for value in given.get_raw(id).into_iter().flatten() {
            match value.to_string_lossy() {
                _ if !option.get_action().takes_values() => words.push(format!("--{flag}")),
                // As a separate word, this value would be read as a flag.
                value if value.starts_with('-') => words.push(format!("--{flag}={value}")),
                value => words.extend([format!("--{flag}"), value.into_owned()]),
            }
        }
    }
    words
}

/// Refuses an ambiguous duration among the hook `flags` that a user has typed.
pub(super) fn check_typed_durations(flags: &[String]) -> Result<(), String> {
    let definition = HookFlags::augment_args(Command::new("install"));
    let takes_duration = |option: &&Arg| option.get_value_names().is_some_and(|names| names[0] == "DURATION");
    let names: Vec<_> = definition.get_arguments().filter(takes_duration).filter_map(Arg::get_long).collect();

    let words = flags.iter().flat_map(|word| word.splitn(2, '='));
    for (flag, value) in words.clone().zip(words.skip(1)) {
        if flag.strip_prefix("--").is_some_and(|name| names.contains(&name)) {
            parse_duration(value).map_err(|problem| format!("{flag} is {value:?}: {problem}"))?;
        }
    }
    Ok(())
}

/// Parses a hook's duration. An installed hook may have the unit `M`, which within 24 hours can only mean minutes.
fn parse_hook_duration(text: &str) -> Result<Duration, &'static str> {
    let time = parse_duration(&text.to_ascii_lowercase())?;
    time.filter(|time| *time <= DURATION_MAX).ok_or("expected a duration up to 24h, such as 30s")
}

fn parse_idle_time(text: &str) -> Result<Duration, &'static str> {
    parse_hook_duration(text).ok().filter(|time| *time >= AWAY_AFTER_MIN).ok_or("expected a duration from 10s to 24h")
}

fn parse_name(text: &str) -> Result<String, String> {
    let is_valid = (1..=NAME_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control);
    is_valid
        .then(|| text.to_owned())
        .ok_or_else(|| format!("expected 1 to {NAME_BYTES_MAX} bytes without control characters"))
}

fn parse_session_prefix(text: &str) -> Result<String, String> {
    if text.ends_with('*') {
        Err("expected the prefix without the grant's final *".to_owned())
    } else {
        parse_name(text)
    }
}

/// The words of one value of an option such as `--hook-flags`. Without the alias, clap would expect a value per word.
pub(super) type FlagList = Vec<String>;

/// Splits a list of flags that is quoted as in a shell.
pub(super) fn split_flags(text: &str) -> Result<FlagList, &'static str> {
    shlex::split(text).ok_or("a quotation mark is not closed")
}

fn publish_help(agent: CodingAgent) -> String {
    format!("Example:\n  aep-relay hook {} < payload.json\n\n{PUBLISH_HELP}", agent.name())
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
