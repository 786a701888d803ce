//! The arguments of `aep-relay tail`, `pub`, `send`, `roster` and `check`.
//!
//! The server does not read `AEP_URL`, so it is an argument here. The token is a setting (`ops/config/token.rs`).

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{FalseyValueParser, NonEmptyStringValueParser};
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use serde::Serialize;

use crate::ops::config::setting::value::parse_duration;
use crate::ops::relay_url::RelayUrl;

const SEVERITIES: [&str; 6] = ["debug", "info", "notice", "warning", "error", "critical"];

pub(super) const CAPTURE_LEVELS: [&str; 4] = ["none", "metadata", "redacted", "full"];

const RESPOND: &str = "control.attention.respond";
/// The commands that the protocol defines. Vendors add theirs as `x.VENDOR.control.NAME`.
const COMMAND_TYPES: [&str; 4] = ["control.cancel", "control.pause", "control.resume", RESPOND];

/// The arguments that all client subcommands in this file have.
#[derive(Debug, Clone)]
pub(crate) struct ClientOptions {
    pub(crate) url: RelayUrl,
    /// Print JSON lines, even on a terminal.
    pub(crate) json: bool,
    pub(crate) colorless: bool,
}

/// A client subcommand with its own arguments.
#[derive(Debug, Clone)]
pub(crate) enum ClientTask {
    Tail(TailOptions),
    Publish(PublishInput),
    Send(SendArgs),
    Roster,
    Check(CheckLimits),
}

/// The arguments of `tail`.
#[derive(Debug, Clone, Default)]
pub(crate) struct TailOptions {
    pub(crate) selection: EventSelection,
    pub(crate) from: TailFrom,
    /// Start with this many of the latest events.
    pub(crate) last: Option<u64>,
    /// Exit after the retained events.
    pub(crate) no_follow: bool,
    /// Exit after this many events.
    pub(crate) count: Option<u64>,
    /// The file that saves the resume positions.
    pub(crate) positions: Option<PathBuf>,
    /// Use WebSocket instead of SSE.
    pub(crate) ws: bool,
    /// Print the stream as received.
    pub(crate) raw: bool,
}

/// The events that a command reads.
#[derive(Debug, Clone, Default)]
pub(crate) struct EventSelection {
    /// The accepted values of `session`, `type` and `agent`.
    pub(crate) having: Vec<(&'static str, Vec<String>)>,
    /// The lowest severity to show.
    pub(crate) severity: Option<String>,
    /// Further conditions, as a JSON filter.
    pub(crate) filter: Option<String>,
    /// The capture ceiling.
    pub(crate) capture: Option<String>,
}

impl EventSelection {
    /// Takes the [`selection_arguments`]. `attributes` names those of `session`, `type` and `agent` that are defined.
    pub(super) fn from_matches(args: &mut ArgMatches, attributes: &[&'static str]) -> Self {
        let having = attributes.iter().filter_map(|name| Some((*name, args.remove_many(name)?.collect()))).collect();
        Self {
            having,
            severity: args.remove_one("severity"),
            filter: args.remove_one("filter"),
            capture: args.remove_one("capture"),
        }
    }
}

/// Where `tail` starts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum TailFrom {
    /// With new events.
    #[default]
    Latest,
    /// With all retained events.
    All,
    /// After these `(session, epoch, seq)` positions.
    Positions(Vec<(String, u64, u64)>),
}

/// The arguments of `pub`.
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

/// How long a step of `check` may take before the status is WARNING or CRITICAL.
#[derive(Debug, Clone, Default)]
pub(crate) struct CheckLimits {
    pub(crate) warn: Option<Duration>,
    pub(crate) critical: Option<Duration>,
}

/// The arguments of `send`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SendArgs {
    /// The session.
    pub session: String,
    /// The command's type.
    pub kind: String,
    /// Other attributes.
    pub attributes: Vec<(&'static str, String)>,
    /// Its `data`.
    pub data: Option<String>,
    /// How long to wait for the acknowledgement.
    pub wait: Duration,
}

/// Returns `None` if `name` is not a client subcommand.
pub(super) fn parse_client_command(name: &str, args: &mut ArgMatches) -> Option<(ClientOptions, ClientTask)> {
    let task = match name {
        "tail" => ClientTask::Tail(tail_options(args)),
        "pub" => ClientTask::Publish(publish_input(args)),
        "send" => ClientTask::Send(SendArgs {
            session: args.remove_one("session")?,
            kind: args.remove_one("type")?,
            attributes: take_attribute_arguments(args, &["run", "subject", "cause"]),
            data: args.remove_one("data").or_else(|| answer_payload_from_flags(args)),
            wait: args.remove_one("wait")?,
        }),
        "roster" => ClientTask::Roster,
        "check" => {
            ClientTask::Check(CheckLimits { warn: args.remove_one("warn"), critical: args.remove_one("critical") })
        }
        _ => return None,
    };

    let url_flag = if name == "check" { args.remove_one("url-flag") } else { None };
    let url = url_flag.or_else(|| args.remove_one("url"))?;
    Some((ClientOptions { url, json: args.get_flag("json"), colorless: args.get_flag("no-color") }, task))
}

/// Refuses combinations of arguments in which one would be ignored, where clap cannot express the rule.
pub(in crate::ops::config) fn reject_ignored_arguments(matches: &ArgMatches) -> Result<(), clap::Error> {
    let Some((name, args)) = matches.subcommand() else { return Ok(()) };
    let has = |id: &str| args.value_source(id) == Some(ValueSource::CommandLine);
    let from = || args.get_many::<TailFrom>("from").into_iter().flatten();
    let is_position = |from: &TailFrom| matches!(from, TailFrom::Positions(_));
    let is_answer = || args.get_one::<String>("type").is_some_and(|kind| kind == RESPOND);
    let conflict = match name {
        "check" if has("url") && has("url-flag") => "the URL is given twice; use either --url or the argument",
        "tail" if from().any(is_position) && !from().all(is_position) => {
            "use either --from SESSION:EPOCH:SEQ or --from all (or latest), not both"
        }
        "send" if (has("option") || has("text")) && !is_answer() => "--option and --text apply only to `respond`",
        _ => return Ok(()),
    };
    Err(clap::Error::raw(ErrorKind::ArgumentConflict, conflict))
}

/// Builds the payload of an answer from `--option` and `--text`, if either is given.
fn answer_payload_from_flags(args: &mut ArgMatches) -> Option<String> {
    #[derive(Serialize)]
    struct AnswerPayload {
        answer: BTreeMap<&'static str, String>,
    }
    let payload = AnswerPayload { answer: take_attribute_arguments(args, &["option", "text"]).into_iter().collect() };
    if payload.answer.is_empty() {
        return None;
    }
    simd_json::to_string(&payload).ok()
}

/// Expands a short command name. Refuses any type that a relay would not route to an agent.
fn parse_command_type(text: &str) -> Result<String, &'static str> {
    let standard = COMMAND_TYPES.into_iter().find(|kind| *kind == text || kind.ends_with(&format!(".{text}")));
    let is_vendor = matches!(text.split('.').collect::<Vec<_>>()[..], ["x", _, "control", _, ..]);
    let kind = standard.or(is_vendor.then_some(text)).map(str::to_owned);
    kind.ok_or("expected cancel, pause, resume, respond or x.VENDOR.control.NAME; use `pub` for other events")
}

fn tail_options(args: &mut ArgMatches) -> TailOptions {
    let from: Vec<TailFrom> = args.remove_many("from").into_iter().flatten().collect();
    let positions = from.iter().filter_map(|from| match from {
        TailFrom::Positions(positions) => Some(positions.clone()),
        TailFrom::Latest | TailFrom::All => None,
    });
    let positions: Vec<_> = positions.flatten().collect();

    TailOptions {
        selection: EventSelection::from_matches(args, &["session", "type", "agent"]),
        from: match from.into_iter().next_back() {
            Some(TailFrom::Positions(_)) => TailFrom::Positions(positions),
            other => other.unwrap_or(TailFrom::Latest),
        },
        last: args.remove_one("last"),
        no_follow: args.get_flag("no-follow"),
        ws: args.get_flag("ws"),
        count: args.remove_one("count"),
        positions: args.remove_one("positions"),
        raw: args.get_flag("raw"),
    }
}

fn publish_input(args: &mut ArgMatches) -> PublishInput {
    let Some(kind) = args.remove_one("type") else {
        let file = args.remove_one::<PathBuf>("file").filter(|file| file.as_os_str() != "-");
        return PublishInput::Lines(EventLines { file, rate: args.remove_one("rate") });
    };
    PublishInput::Event(EventFlags {
        kind,
        agent: args.remove_one("agent").unwrap_or_else(|| "aep-relay".to_owned()),
        attributes: take_attribute_arguments(args, &["session", "severity"]),
        data: args.remove_one("data"),
        capture: args.remove_one("capture"),
    })
}

pub(super) fn take_attribute_arguments(args: &mut ArgMatches, names: &[&'static str]) -> Vec<(&'static str, String)> {
    names.iter().filter_map(|name| Some((*name, args.remove_one(name)?))).collect()
}

/// Parses `all`, `latest` or `SESSION:EPOCH:SEQ`. The session may contain colons.
fn parse_tail_start_position(text: &str) -> Result<TailFrom, &'static str> {
    let position = || {
        let mut parts = text.rsplitn(3, ':');
        let seq = parts.next()?.parse().ok()?;
        let epoch = parts.next()?.parse().ok()?;
        let session = parts.next().filter(|session| !session.is_empty())?;
        Some(TailFrom::Positions(vec![(session.to_owned(), epoch, seq)]))
    };
    match text {
        "all" => Ok(TailFrom::All),
        "latest" => Ok(TailFrom::Latest),
        _ => position().ok_or("expected all, latest or a position written as SESSION:EPOCH:SEQ, such as s1:0:7"),
    }
}

fn command_with_output_flags(name: &'static str, about: &'static str) -> Command {
    let color = switch_argument("no-color", "Disable colours").env("NO_COLOR").hide_env(true);
    Command::new(name).about(about).args([json_flag(), color.value_parser(FalseyValueParser::new())])
}

/// Defines a command with the flags and the help that client commands share.
pub(super) fn define_client_command(name: &'static str, about: &'static str, examples: &str) -> Command {
    command_with_output_flags(name, about)
        .arg(url_argument().long("url"))
        .after_help(format!("{examples}\n\n{AFTER_HELP}"))
}

pub(super) fn define_roster() -> Command {
    define_client_command(
        "roster",
        "List connected agents and the commands they accept",
        "Example:\n  aep-relay roster",
    )
}

pub(super) fn define_check() -> Command {
    command_with_output_flags("check", "Test a relay end to end, for use in monitoring").after_help(CHECK_HELP).args([
        url_argument(),
        value_argument("url-flag", "URL", "URL of the relay, as an alternative to the URL argument")
            .long("url")
            .value_parser(RelayUrl::parse),
        milliseconds_argument(
            "warn",
            "Report WARNING if any step of the check takes longer than this (milliseconds, or a duration such \
                 as 2s)",
        ),
        milliseconds_argument(
            "critical",
            "Report CRITICAL if any step of the check takes longer than this (milliseconds, or a duration such \
                 as 5s)",
        ),
    ])
}

pub(super) fn url_argument() -> Arg {
    let url = Arg::new("url").value_name("URL").env("AEP_URL").hide_env_values(true).default_value(RelayUrl::DEFAULT);
    url.value_parser(RelayUrl::parse).help("URL of the relay: http://, https:// or unix:/PATH")
}

pub(super) fn json_flag() -> Arg {
    switch_argument("json", "Print one JSON object per line, even on a terminal")
}

pub(super) fn value_argument(name: &'static str, value: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).value_name(value).help(help)
}

pub(super) fn switch_argument(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).action(ArgAction::SetTrue).help(help)
}

fn milliseconds_argument(name: &'static str, help: &'static str) -> Arg {
    value_argument(name, "MS", help).value_parser(|text: &str| {
        let duration = match text.trim().parse::<f64>() {
            Ok(milliseconds) => Duration::try_from_secs_f64(milliseconds / 1000.0).ok(),
            Err(_) => parse_duration(text),
        };
        duration.ok_or("expected milliseconds, or a duration such as 500ms or 2s")
    })
}

/// Defines a flag that sets an event attribute. The event schema does not allow empty attributes.
fn attribute_argument(name: &'static str, value: &'static str, help: &'static str) -> Arg {
    value_argument(name, value, help).value_parser(NonEmptyStringValueParser::new())
}

/// Defines the flags that filter events and set their capture ceiling.
pub(super) fn selection_arguments() -> [Arg; 6] {
    let several = |arg: Arg| arg.action(ArgAction::Append);
    [
        several(value_argument("session", "SESSION", "Show only this session (repeatable)")),
        several(value_argument(
            "type",
            "TYPE",
            "Show only these event types, such as run.failed or 'tool.*' (comma-separated or repeated)",
        ))
        .value_delimiter(',')
        .value_parser(|kind: &str| Ok::<_, Infallible>(kind.trim().to_owned())),
        several(value_argument("agent", "AGENT", "Show only this agent (repeatable)")),
        value_argument("severity", "LEVEL", "Show only this severity and higher").value_parser(SEVERITIES),
        value_argument("filter", "JSON", r#"Filter on other attributes, such as '{"run":"r1"}'"#),
        value_argument(
            "capture",
            "LEVEL",
            "How much event content to receive. The relay removes content above this capture level",
        )
        .value_parser(CAPTURE_LEVELS),
    ]
}

pub(super) fn define_tail() -> Command {
    let command = define_client_command("tail", "Print events as they arrive", TAIL_EXAMPLES);
    let start = "Where to start: latest (only new events, the default), all (every retained event), or SESSION:EPOCH:SEQ \
         (after that event, such as s1:0:7; repeatable)";
    command.args(selection_arguments()).args([
        value_argument("from", "FROM", start).action(ArgAction::Append).value_parser(parse_tail_start_position),
        value_argument("last", "COUNT", "Start with the latest COUNT matching events")
            .value_parser(value_parser!(u64).range(1..))
            .conflicts_with_all(["from", "positions", "raw"]),
        switch_argument("no-follow", "Exit after the retained events; prints all of them unless told where to start")
            .conflicts_with("ws"),
        value_argument("count", "COUNT", "Exit after COUNT events")
            .short('n')
            .value_parser(value_parser!(u64).range(1..)),
        value_argument(
            "positions",
            "FILE",
            "Save progress in FILE and resume from it; --from applies only the first time that tail uses FILE",
        )
        .value_parser(value_parser!(PathBuf)),
        switch_argument("ws", "Use WebSocket instead of server-sent events"),
        switch_argument("raw", "Print the stream as received, including comments and protocol frames"),
    ])
}

pub(super) fn define_pub() -> Command {
    let command = define_client_command("pub", "Publish events from a file, standard input or flags", PUB_EXAMPLES);
    // clap waives `requires` when the required argument conflicts with a given one, so the conflicts are repeated.
    let of_event = |arg: Arg| arg.requires("type").conflicts_with_all(["file", "rate"]);
    command.args([
        Arg::new("file")
            .value_name("FILE")
            .value_parser(value_parser!(PathBuf))
            .conflicts_with("type")
            .help("Events as NDJSON, pretty-printed JSON or a JSON array; omit it or use - for standard input"),
        attribute_argument(
            "type",
            "TYPE",
            "Build and publish one event of this type; id, time, source and seq are filled in",
        ),
        of_event(attribute_argument(
            "session",
            "SESSION",
            "Session to publish the event to; required unless the type \
             starts with 'agent.'",
        )),
        of_event(attribute_argument("agent", "AGENT", "Agent name of the event [default: aep-relay]")),
        of_event(value_argument("severity", "LEVEL", "Severity of the event").value_parser(SEVERITIES)),
        of_event(value_argument("data", "JSON", "Payload of the event, as a JSON object")),
        of_event(value_argument(
            "capture",
            "LEVEL",
            "Capture label of the event [default: full if --data has sensitive fields, otherwise metadata]",
        ))
        .value_parser(CAPTURE_LEVELS),
        value_argument("rate", "COUNT", "Publish at most COUNT events per second")
            .value_parser(value_parser!(u64).range(1..))
            .conflicts_with("type"),
    ])
}

pub(super) fn define_send() -> Command {
    let command = define_client_command("send", "Send a control command to the agent of a session", SEND_EXAMPLES);
    let timeout = |text: &str| {
        let wait = parse_duration(text).filter(|wait| !wait.is_zero() && *wait <= Duration::from_secs(86_400));
        wait.ok_or("expected a duration above 0 and up to 24h, such as 30, 30s or 5m")
    };

    command.args([
        attribute_argument("session", "SESSION", "Session whose agent receives the command").long(None).required(true),
        Arg::new("type")
            .value_name("TYPE")
            .required(true)
            .value_parser(parse_command_type)
            .help("cancel, pause, resume, respond, or a full command type such as control.cancel"),
        value_argument("data", "JSON", "Payload of the command, as a JSON object"),
        attribute_argument(
            "run",
            "RUN",
            "Id of the agent run to control. Without --run, cancel applies to the whole session",
        ),
        attribute_argument(
            "subject",
            "ID",
            "The command's subject attribute. When answering an agent's question, pass the question id that \
             `questions` shows",
        ),
        value_argument(
            "option",
            "ID",
            "Answer the agent's multiple-choice question with this choice (for the respond command)",
        )
        .conflicts_with("data"),
        value_argument(
            "text",
            "TEXT",
            "With the respond command: the text to send as the answer to the agent's question",
        )
        .conflicts_with("data"),
        attribute_argument("cause", "ID", "Id of the event that caused the command"),
        value_argument("wait", "DURATION", "How long to wait for the agent's acknowledgement")
            .default_value("10s")
            .value_parser(timeout),
    ])
}

const TAIL_EXAMPLES: &str = "Examples:
  aep-relay tail --session s1 --from all
  aep-relay tail --type 'tool.*' --severity warning
  aep-relay tail --last 20
  aep-relay tail --session s1 --no-follow > s1.jsonl
  aep-relay tail --positions tail.json >> events.ndjson";

const PUB_EXAMPLES: &str = r#"Examples:
  aep-relay pub events.ndjson --rate 100
  aep-relay pub --type run.started --session s1 --data '{"trigger":"user"}'"#;

const SEND_EXAMPLES: &str = "Examples:
  aep-relay send s1 cancel --run r1
  aep-relay send s1 respond --subject QUESTION_ID --option allow";

const AFTER_HELP: &str = "Set the relay's token with AEP_TOKEN or --token-file.
Output is text on a terminal and JSON lines otherwise.
Exit status: 0 success, 1 refused or failed, 2 invalid arguments, 130 interrupted.";

const CHECK_HELP: &str = "Example:
  aep-relay check --url http://127.0.0.1:8787 --warn 500ms --critical 2s

Publishes two test events to the session aep-relay-check and verifies their delivery.
Set the relay's token with AEP_TOKEN or --token-file.
Exit status: 0 OK, 1 WARNING (slow), 2 CRITICAL (failed or very slow), 3 UNKNOWN (access denied).";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_is_split_at_its_last_two_colons() {
        assert_eq!(parse_tail_start_position("a:b:1:2"), Ok(TailFrom::Positions(vec![("a:b".to_owned(), 1, 2)])));
        assert_eq!(parse_tail_start_position("all"), Ok(TailFrom::All));
        for text in ["", "s", "s:1", ":1:2", "s:x:1", "s:1:-1"] {
            assert!(parse_tail_start_position(text).is_err(), "{text}");
        }
    }
}
