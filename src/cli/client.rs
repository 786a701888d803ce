//! The arguments that client commands share, and those of `aep-relay pub`, `send`, `dismiss`, `erase`, `move` and
//! `check`.
//!
//! The server does not read `AEP_URL`, so it is an argument here. The token is a setting (`ops/config/token.rs`).

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{FalseyValueParser, NonEmptyStringValueParser};
use clap::{ArgGroup, Args, value_parser};

use crate::ops::config::parse_duration;
use crate::ops::relay_url::RelayUrl;

pub(super) const SEVERITIES: [&str; 6] = ["debug", "info", "notice", "warning", "error", "critical"];

pub(super) const CAPTURE_LEVELS: [&str; 4] = ["none", "metadata", "redacted", "full"];

pub(super) const RESPOND: &str = "control.attention.respond";
/// The commands that the protocol defines. Vendors add theirs as `x.VENDOR.control.NAME`.
const COMMAND_TYPES: [&str; 4] = ["control.cancel", "control.pause", "control.resume", RESPOND];

const URL_HELP: &str = "URL of the relay: http://, https:// or unix:/PATH";

// The arguments of a command that prints a relay's events.
#[derive(Debug, Clone, Args)]
pub(crate) struct ClientOptions {
    #[command(flatten)]
    pub(crate) output: OutputOptions,
    #[command(flatten)]
    pub(crate) relay: UrlArgument,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct OutputOptions {
    /// Print one JSON object per line, even on a terminal
    #[arg(long)]
    pub(crate) json: bool,
    /// Disable colours
    #[arg(long, env = "NO_COLOR", hide_env = true, value_parser = FalseyValueParser::new())]
    pub(crate) no_color: bool,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct UrlArgument {
    #[arg(long, env = "AEP_URL", hide_env_values = true, default_value = RelayUrl::DEFAULT, help = URL_HELP)]
    #[arg(value_parser = RelayUrl::parse)]
    pub(crate) url: RelayUrl,
}

// The event schema does not allow empty attributes.
#[derive(Debug, Clone, Args)]
#[command(after_help = client_help(PUB_EXAMPLES))]
pub(crate) struct PublishCommand {
    #[command(flatten)]
    pub(crate) client: ClientOptions,
    /// Events as NDJSON, pretty-printed JSON or a JSON array; omit it or use - for standard input
    #[arg(conflicts_with = "type")]
    file: Option<PathBuf>,
    /// Build and publish one event of this type; id, time, source and seq are filled in
    #[arg(id = "type", long = "type", value_name = "TYPE", value_parser = NonEmptyStringValueParser::new())]
    kind: Option<String>,
    /// Session to publish the event to; required unless the type starts with 'agent.'
    #[arg(long, requires = "type", conflicts_with_all = LINE_ARGUMENTS)]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    session: Option<String>,
    /// Agent name of the event [default: aep-relay]
    #[arg(long, requires = "type", conflicts_with_all = LINE_ARGUMENTS)]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    agent: Option<String>,
    /// Severity of the event
    #[arg(long, value_name = "LEVEL", requires = "type", conflicts_with_all = LINE_ARGUMENTS)]
    #[arg(value_parser = SEVERITIES)]
    severity: Option<String>,
    /// Payload of the event, as a JSON object
    #[arg(long, value_name = "JSON", requires = "type", conflicts_with_all = LINE_ARGUMENTS)]
    data: Option<String>,
    /// Capture label of the event [default: full if --data has sensitive fields, otherwise metadata]
    #[arg(long, value_name = "LEVEL", requires = "type", conflicts_with_all = LINE_ARGUMENTS)]
    #[arg(value_parser = CAPTURE_LEVELS)]
    capture: Option<String>,
    /// Publish at most COUNT events per second
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u64).range(1..), conflicts_with = "type")]
    rate: Option<u64>,
    /// Leave out commands such as control.cancel, which an export contains and a relay would refuse or carry out again
    #[arg(long, conflicts_with = "type")]
    skip_commands: bool,
}

/// The arguments of `pub` that conflict with `--type`. clap waives `requires` when the required argument conflicts with
/// a given one, so each flag that requires `--type` repeats these conflicts.
const LINE_ARGUMENTS: [&str; 3] = ["file", "rate", "skip_commands"];

impl PublishCommand {
    pub(crate) fn input(&self) -> PublishInput {
        let Some(kind) = self.kind.clone() else {
            let file = self.file.clone().filter(|file| file.as_os_str() != "-");
            return PublishInput::Lines(EventLines { file, rate: self.rate, skips_commands: self.skip_commands });
        };
        PublishInput::Event(EventFlags {
            kind,
            agent: self.agent.clone().unwrap_or_else(|| "aep-relay".to_owned()),
            attributes: given_values([("session", &self.session), ("severity", &self.severity)]),
            data: self.data.clone(),
            capture: self.capture.clone(),
        })
    }
}

/// The events that `pub` publishes.
#[derive(Debug, Clone)]
pub(crate) enum PublishInput {
    Lines(EventLines),
    Event(EventFlags),
}

/// Complete JSON events.
#[derive(Debug, Clone, Default)]
pub(crate) struct EventLines {
    /// The input file, or `None` for standard input.
    pub(crate) file: Option<PathBuf>,
    /// Maximum events per second.
    pub(crate) rate: Option<u64>,
    pub(crate) skips_commands: bool,
}

/// The flags from which `pub` builds one event.
#[derive(Debug, Clone, Default)]
pub(crate) struct EventFlags {
    pub(crate) kind: String,
    pub(crate) agent: String,
    /// Other attributes.
    pub(crate) attributes: Vec<(&'static str, String)>,
    pub(crate) data: Option<String>,
    pub(crate) capture: Option<String>,
}

#[derive(Debug, Clone, Args)]
#[command(after_help = client_help(SEND_EXAMPLES))]
pub(crate) struct SendCommand {
    #[command(flatten)]
    pub(crate) client: ClientOptions,
    /// Session whose agent receives the command
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub(crate) session: String,
    /// cancel, pause, resume, respond, or a full command type such as control.cancel
    #[arg(value_name = "TYPE", value_parser = parse_command_type)]
    pub(crate) kind: String,
    /// Payload of the command, as a JSON object
    #[arg(long, value_name = "JSON")]
    data: Option<String>,
    /// Id of the agent run to control. Without --run, cancel applies to the whole session
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    pub(crate) run: Option<String>,
    /// The command's subject attribute. When answering an agent's question, pass the question id that `questions` shows
    #[arg(long, value_name = "ID", value_parser = NonEmptyStringValueParser::new())]
    pub(crate) subject: Option<String>,
    /// Answer the agent's multiple-choice question with this choice (for the respond command)
    #[arg(long, value_name = "ID", conflicts_with = "data")]
    option: Option<String>,
    /// With the respond command: the text to send as the answer to the agent's question
    #[arg(long, conflicts_with = "data")]
    text: Option<String>,
    /// Id of the event that caused the command
    #[arg(long, value_name = "ID", value_parser = NonEmptyStringValueParser::new())]
    pub(crate) cause: Option<String>,
    /// How long to wait for the agent's acknowledgement
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_wait)]
    pub(crate) wait: Duration,
}

impl SendCommand {
    /// Returns the optional attributes that were given.
    pub(crate) fn attributes(&self) -> Vec<(&'static str, String)> {
        given_values([("run", &self.run), ("subject", &self.subject), ("cause", &self.cause)])
    }

    /// Returns `--data`, or the answer that `--option` and `--text` make up.
    pub(crate) fn payload(&self) -> Option<String> {
        let answer = BTreeMap::from_iter(given_values([("option", &self.option), ("text", &self.text)]));
        if answer.is_empty() {
            self.data.clone()
        } else {
            simd_json::to_string(&BTreeMap::from([("answer", answer)])).ok()
        }
    }
}

#[derive(Debug, Clone, Args)]
#[command(after_help = client_help(DISMISS_EXAMPLES))]
pub(crate) struct DismissCommand {
    #[command(flatten)]
    pub(crate) client: ClientOptions,
    /// Name of the session
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub(crate) session: String,
    /// Id of the question [default: all questions of the session]
    pub(crate) id: Option<String>,
}

#[derive(Debug, Clone, Args)]
#[command(after_help = ERASE_HELP, group = ArgGroup::new("selection").args(["session", "prefix"]).required(true))]
pub(crate) struct EraseCommand {
    /// Name of the session. Its live session, SESSION~live, is erased too
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub(crate) session: Option<String>,
    /// Erase every session whose name begins with PREFIX, which must end in a separator such as /
    #[arg(long, value_parser = parse_erase_prefix)]
    pub(crate) prefix: Option<String>,
    /// Erase from a cell that does not own the key. This abandons the events: nothing checks that they were moved
    #[arg(long)]
    pub(crate) old_copy: bool,
    #[command(flatten)]
    pub(crate) relay: UrlArgument,
}

#[derive(Debug, Clone, Args)]
#[command(after_help = MOVE_HELP)]
pub(crate) struct MoveCommand {
    /// The key: the part of its sessions' names before the first /
    #[arg(value_parser = parse_key)]
    pub(crate) key: String,
    /// URL of the cell that the key leaves
    #[arg(long, value_name = "URL", value_parser = RelayUrl::parse)]
    pub(crate) from: RelayUrl,
    /// URL of the cell that the key moves to
    #[arg(long, value_name = "URL", value_parser = RelayUrl::parse)]
    pub(crate) to: RelayUrl,
    /// Only check, and change nothing. Run this before you mark the key as moving
    #[arg(long)]
    pub(crate) check: bool,
    /// Erase the key from the cell that it has left, if the new owner has all of its events
    #[arg(long)]
    pub(crate) remove_old_copy: bool,
    /// Keep the destination's events that the source lacks, as when the key was assigned before it was copied
    #[arg(long, conflicts_with = "remove_old_copy")]
    pub(crate) merge: bool,
    /// Continue although this key may lose events or questions. This never makes a key fit in its destination
    #[arg(long)]
    pub(crate) accept_loss: bool,
}

#[derive(Debug, Clone, Args)]
#[command(after_help = CHECK_HELP)]
pub(crate) struct CheckCommand {
    #[command(flatten)]
    pub(crate) output: OutputOptions,
    #[arg(env = "AEP_URL", hide_env_values = true, default_value = RelayUrl::DEFAULT, help = URL_HELP)]
    #[arg(value_parser = RelayUrl::parse)]
    pub(super) url: RelayUrl,
    /// URL of the relay, as an alternative to the URL argument
    #[arg(long = "url", value_name = "URL", value_parser = RelayUrl::parse)]
    pub(super) url_flag: Option<RelayUrl>,
    /// Report WARNING if any step of the check takes longer than this (milliseconds, or a duration such as 2s)
    #[arg(long, value_name = "MS", value_parser = parse_milliseconds)]
    pub(crate) warn: Option<Duration>,
    /// Report CRITICAL if any step of the check takes longer than this (milliseconds, or a duration such as 5s)
    #[arg(long, value_name = "MS", value_parser = parse_milliseconds)]
    pub(crate) critical: Option<Duration>,
}

impl CheckCommand {
    pub(crate) fn url(&self) -> &RelayUrl {
        self.url_flag.as_ref().unwrap_or(&self.url)
    }
}

/// Returns the name and value of each flag that was given.
fn given_values<const N: usize>(flags: [(&'static str, &Option<String>); N]) -> Vec<(&'static str, String)> {
    flags.into_iter().filter_map(|(name, value)| Some((name, value.clone()?))).collect()
}

/// Expands a short command name. Refuses any type that a relay would not route to an agent.
fn parse_command_type(text: &str) -> Result<String, &'static str> {
    let standard = COMMAND_TYPES.into_iter().find(|kind| *kind == text || kind.ends_with(&format!(".{text}")));
    let kind = standard.or(is_command_type(text).then_some(text)).map(str::to_owned);
    kind.ok_or("expected cancel, pause, resume, respond or x.VENDOR.control.NAME; use `pub` for other events")
}

/// Returns whether a relay routes events of this type to an agent.
pub(crate) fn is_command_type(kind: &str) -> bool {
    COMMAND_TYPES.contains(&kind) || matches!(kind.split('.').collect::<Vec<_>>()[..], ["x", _, "control", _, ..])
}

pub(super) fn parse_session_prefix(text: &str) -> Result<String, &'static str> {
    if text.is_empty() || text.ends_with('*') {
        return Err("expected the beginning of session names without a *, such as org/");
    }
    Ok(text.to_owned())
}

/// Refuses a prefix that may end within a name, as `org1` does in `org12/`.
fn parse_erase_prefix(text: &str) -> Result<String, &'static str> {
    // Beyond ASCII, `escape_debug` escapes combining marks and invisible characters, which belong to their word.
    if text.ends_with(|last: char| last.is_alphanumeric() || (!last.is_ascii() && last.escape_debug().len() > 1)) {
        return Err("end the prefix with a separator such as /, because org1 would also erase org12");
    }
    parse_session_prefix(text)
}

fn parse_key(text: &str) -> Result<String, &'static str> {
    let is_key = !text.is_empty() && !text.contains('/');
    is_key.then(|| text.to_owned()).ok_or("expected a name without a /, such as acme")
}

fn parse_wait(text: &str) -> Result<Duration, &'static str> {
    let wait = parse_duration(text)?.filter(|wait| !wait.is_zero() && *wait <= Duration::from_secs(86_400));
    wait.ok_or("expected a duration above 0 and up to 24h, such as 30, 30s or 5m")
}

fn parse_milliseconds(text: &str) -> Result<Duration, &'static str> {
    let duration = match text.trim().parse::<f64>() {
        Ok(milliseconds) => Duration::try_from_secs_f64(milliseconds / 1000.0).ok(),
        Err(_) => parse_duration(text)?,
    };
    duration.ok_or("expected milliseconds, or a duration such as 500ms or 2s")
}

/// Appends the help that client commands share to `examples`.
pub(super) fn client_help(examples: &str) -> String {
    format!("{examples}\n\n{AFTER_HELP}")
}

const PUB_EXAMPLES: &str = r#"Examples:
  aep-relay pub events.ndjson --rate 100
  aep-relay pub --type run.started --session s1 --data '{"trigger":"user"}'"#;

const SEND_EXAMPLES: &str = "Examples:
  aep-relay send s1 cancel --run r1
  aep-relay send s1 respond --subject QUESTION_ID --option allow";

const DISMISS_EXAMPLES: &str = "Examples:
  aep-relay dismiss s1 q-17
  aep-relay dismiss s1

The token must be allowed to read and answer the question. An agent that still waits gets no answer.";

const AFTER_HELP: &str = "Set the relay's token with AEP_TOKEN or --token-file.
Output is text on a terminal and JSON lines otherwise.
Exit status: 0 success, 1 refused or failed, 2 invalid arguments, 130 interrupted.";

const CHECK_HELP: &str = "Example:
  aep-relay check --url http://127.0.0.1:8787 --warn 500ms --critical 2s

Publishes two test events to the session aep-relay-check and verifies their delivery.
Set the relay's token with AEP_TOKEN or --token-file.
Exit status: 0 OK, 1 WARNING (slow), 2 CRITICAL (failed or very slow), 3 UNKNOWN (access denied).";

const MOVE_HELP: &str = "\
Begin with --check. For the copy, the cell map must mark the key as moving, with the token's principal as its mover. \
The copy erases nothing, so you can interrupt and repeat it. Exit status: 0 if the check passes, the copy is verified \
or the old copy is erased, 1 if not.

Example:\n  aep-relay move acme --from https://relay.example/cell/west --to https://relay.example/cell/east";

const ERASE_HELP: &str = "\
Needs the relay's main token, or a token with the erase grant. Backups keep the sessions. Exit status: 0 if all \
were erased, 1 if any may remain or the relay has no session of that name.

Examples:\n  aep-relay erase s1 --token-file token\n  aep-relay erase --prefix org/ --token-file token";
