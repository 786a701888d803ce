//! Arguments of the commands that use a relay's admin listener: `top`, `connections`, `slow`, `sessions`,
//! `disconnect`, `drain`, `ready`, `reload` and `log`.

use std::path::PathBuf;

use clap::{Arg, ArgGroup, ArgMatches, Command, value_parser};

use super::client::{json_flag, switch_argument, take_attribute_arguments, value_argument};
use crate::ops::config::setting::value::{parse_duration, parse_switch};
use crate::ops::relay_url::RelayUrl;

const URL_DEFAULT: &str = "http://127.0.0.1:8788";

/// An operator subcommand with its arguments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OperatorCommand {
    /// The admin listener.
    pub url: RelayUrl,
    /// Print JSON lines, even on a terminal.
    pub json: bool,
    /// The subcommand.
    pub action: OperatorAction,
}

/// A request to the admin listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OperatorAction {
    /// Shows statistics every second.
    Top,
    /// Lists connections.
    Connections(EntrySelection),
    /// Lists slow consumers that lost events or were disconnected.
    Slow(EntrySelection),
    /// Lists sessions.
    Sessions(EntrySelection),
    /// Closes the connection with this id.
    DisconnectOne(String),
    /// Closes the selected connections.
    Disconnect(EntrySelection),
    /// Shuts down gracefully, optionally spreading disconnects over this many seconds.
    Drain(Option<u64>),
    /// Sets readiness for load balancers.
    Ready(bool),
    /// Reloads the configuration.
    Reload,
    /// Sets the log filter, optionally for this many seconds.
    Log(String, Option<u64>),
}

/// A selection of connections or sessions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EntrySelection {
    /// Query parameters: `q`, `kind` and `sort`.
    pub which: Vec<(&'static str, String)>,
    /// The maximum number of entries to select.
    pub limit: Option<u64>,
}

impl OperatorCommand {
    /// Returns `None` if `name` is not an operator subcommand.
    pub(super) fn from_matches(name: &str, args: &mut ArgMatches) -> Option<Self> {
        let action = match name {
            "top" => OperatorAction::Top,
            "connections" => {
                let mut selection = take_entry_selection(args, &["q", "kind", "sort"]);
                selection.which.extend(args.get_flag("behind").then(|| ("sort", "queue".to_owned())));
                OperatorAction::Connections(selection)
            }
            "slow" => OperatorAction::Slow(take_entry_selection(args, &["q"])),
            "sessions" => {
                let mut selection = take_entry_selection(args, &["q"]);
                selection.which.extend(args.get_flag("busiest").then(|| ("sort", "events_per_second".to_owned())));
                OperatorAction::Sessions(selection)
            }
            "disconnect" => match args.remove_one("id") {
                Some(id) => OperatorAction::DisconnectOne(id),
                None => OperatorAction::Disconnect(take_entry_selection(args, &["q", "kind"])),
            },
            "drain" => OperatorAction::Drain(args.remove_one("spread")),
            "ready" => OperatorAction::Ready(args.remove_one("ready")?),
            "reload" => OperatorAction::Reload,
            "log" => OperatorAction::Log(args.remove_one("filter")?, args.remove_one("for")),
            _ => return None,
        };
        Some(Self { url: args.remove_one("admin-url")?, json: args.get_flag("json"), action })
    }
}

fn take_entry_selection(args: &mut ArgMatches, names: &[&'static str]) -> EntrySelection {
    EntrySelection { which: take_attribute_arguments(args, names), limit: args.remove_one("limit") }
}

pub(super) fn define_top() -> Command {
    define_admin_command(
        "top",
        "Show a relay's live traffic, load and lagging consumers",
        "--admin-url http://127.0.0.1:8788",
    )
}

pub(super) fn define_connections() -> Command {
    define_admin_command("connections", "List open connections", "--kind websocket --find coder")
        .args([find_argument(), kind_argument(), limit_argument()])
        .arg(switch_argument("behind", "List only connections with queued data, largest queue first (at most 1000)"))
        .arg(
            value_argument("sort", "KEY", "Sort by bytes received, sent or queued, or by lag (at most 1000)")
                .value_parser(["in", "out", "queue", "lag"])
                .conflicts_with("behind"),
        )
}

pub(super) fn define_slow() -> Command {
    define_admin_command("slow", "List slow consumers that lost events or were disconnected", "--limit 20")
        .args([find_argument(), limit_argument()])
}

pub(super) fn define_sessions() -> Command {
    define_admin_command("sessions", "List the sessions held in memory, most recently active first", "--limit 20")
        .args([find_argument(), limit_argument()])
        .arg(switch_argument(
            "busiest",
            "List only sessions with an event in the last 10 seconds, most events per second first",
        ))
}

pub(super) fn define_disconnect() -> Command {
    let id = Arg::new("id").value_name("ID").conflicts_with_all(["q", "kind", "limit"]);
    define_admin_command(
        "disconnect",
        "Close streams and WebSockets so that clients reconnect",
        "--kind sse --limit 100",
    )
    .args([
        id.help("Connection id, as listed by `aep-relay connections`"),
        find_argument(),
        kind_argument(),
        limit_argument(),
    ])
    .group(ArgGroup::new("whom").args(["id", "q", "kind"]).required(true).multiple(true))
}

pub(super) fn define_drain() -> Command {
    define_admin_command("drain", "Stop a relay gracefully, as SIGTERM does", "--spread 1m")
        .arg(seconds_argument("spread", "Disconnect clients gradually over this period [default: AEP_DRAIN_SPREAD]"))
}

pub(super) fn define_ready() -> Command {
    let switch = |text: &str| parse_switch(text).ok_or("expected on or off");
    let ready = Arg::new("ready").value_name("on|off").required(true).value_parser(switch);
    define_admin_command("ready", "Mark a relay as ready or not ready for load balancers", "off")
        .arg(ready.help("'on' marks the relay as ready; 'off' marks it as not ready"))
}

pub(super) fn define_reload() -> Command {
    define_admin_command("reload", "Reload a relay's configuration, as SIGHUP does", "--admin-token-file admin-token")
        .arg(
            Arg::new("socket")
                .long("socket")
                .value_name("PATH")
                .value_parser(value_parser!(PathBuf))
                .conflicts_with("json")
                .help("Ask through the relay's AEP_RELOAD_SOCKET instead of the admin listener"),
        )
}

pub(super) fn define_log() -> Command {
    let filter = Arg::new("filter").value_name("FILTER").required(true);
    define_admin_command("log", "Change a relay's log level temporarily", "debug --for 5m")
        .arg(filter.help("Log filter, such as debug or info,aep_relay::engine=trace"))
        .arg(seconds_argument("for", "How long to use this log filter before reverting, at most 1h [default: 10m]"))
}

fn find_argument() -> Arg {
    value_argument("q", "TEXT", "Select entries that contain TEXT, such as an agent, address or session name")
        .long("find")
}

fn kind_argument() -> Arg {
    value_argument("kind", "KIND", "Select connections of this kind").value_parser(["http", "sse", "websocket"])
}

fn limit_argument() -> Arg {
    value_argument("limit", "COUNT", "Select at most COUNT entries").value_parser(value_parser!(u64).range(1..))
}

/// Defines one command. `example` holds the arguments of the example in its help.
fn define_admin_command(name: &'static str, about: &'static str, example: &str) -> Command {
    let url = value_argument("admin-url", "URL", "URL of the relay's admin listener")
        .env("AEP_ADMIN_URL")
        .hide_env_values(true)
        .default_value(URL_DEFAULT)
        .value_parser(|text: &str| RelayUrl::parse_or(URL_DEFAULT, text));
    let help = format!("Example:\n  aep-relay {name} {example}\n\n{AFTER_HELP}");
    Command::new(name).about(about).after_help(help).args([url, json_flag()])
}

fn seconds_argument(name: &'static str, help: &'static str) -> Arg {
    value_argument(name, "DURATION", help).value_parser(|text: &str| {
        let duration = parse_duration(text).filter(|duration| duration.subsec_nanos() == 0);
        duration.map(|duration| duration.as_secs()).ok_or("expected a duration in whole seconds, such as 30, 30s or 5m")
    })
}

const AFTER_HELP: &str = "The relay must have been started with --admin.
Set its admin token with AEP_ADMIN_TOKEN or --admin-token-file.
If it has none, reading needs its AEP_TOKEN or --token-file.
Output is text on a terminal and JSON lines otherwise.
Exit status: 0 success, 1 refused or failed, 2 invalid arguments, 130 interrupted.";
