//! The settings: one table from which flag, variable, help, default, range and place in [`Limits`] follow.
//!
//! The name of a variable follows from its flag (`--max-body`, `AEP_MAX_BODY`). Chapters and rows stand in the order of
//! the help. Values are taken as text: what they may be is told in the same words for a flag and for a variable. Every
//! flag takes exactly one value, and the last of a repeated one counts.
//!
//! Invariant: a row of [`SettingKind::Memory`] stands behind those its least value is made of, or these are no such
//! rows.

mod devices;
#[cfg(feature = "client")]
mod example;
mod sessions;

use std::collections::HashMap;
use std::ffi::OsString;
use std::time::Duration;

use clap::{Arg, Command};

use super::command::{CliCommand, commands};
use super::setting::{ConfigError, Settings, variable_of};
use crate::base::listen_address::UNIX;
use crate::limits::{self, FRAMING_BYTES, Limits};
use devices::DEVICE_ROWS;
#[cfg(feature = "client")]
pub use example::example_file;
use sessions::SESSION_ROWS;

/// Bound of every count that has no narrower one.
const COUNT_MAX: usize = u32::MAX as usize;
/// Bound of every size that has no narrower one: 1 TiB.
pub(super) const BYTES_MAX: usize = 1 << 40;
/// Bounds of a request head and a hello; both are held in whole.
const HEAD_BYTES_MAX: usize = 16 << 20;
/// Bounds of every time: 1 ms, a day.
const TIMES: [Duration; 2] = [Duration::from_millis(1), Duration::from_secs(86_400)];
/// Bounds of the heartbeat interval: balancers cut what is silent for half a minute.
const HEARTBEATS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(25)];
/// Bounds of a session's heartbeat.
const SESSION_HEARTBEATS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(60)];
/// Bounds of a time that may be no time at all, which stands for never.
const TIMES_OR_NEVER: [Duration; 2] = [Duration::ZERO, Duration::from_secs(86_400)];
/// A chapter of the help.
const SESSIONS: &str = "Session transport";
/// Another.
const DEVICES: &str = "Device relay";
/// What has to hold one message of the largest accepted size.
const LARGEST: fn(&Limits, usize) -> usize = |limits, _| limits.largest_message_bytes() + FRAMING_BYTES;
const LARGEST_WHY: &str = "AEP_MAX_BODY and 65536 of framing";

/// A setting.
pub(super) struct SettingRow {
    /// Without its dashes.
    pub(super) flag: &'static str,
    /// The chapter of the help.
    chapter: &'static str,
    /// What it is, with its unit and what a peer sees at it.
    help: &'static str,
    /// The default in words; none where it is that of [`Limits`].
    default: Option<&'static str>,
    /// Whether a reload changes it; otherwise a start has to.
    pub(super) reloadable: bool,
    kind: SettingKind,
}

/// A bound's place.
type LimitField<T> = fn(&mut Limits) -> &mut T;

/// How a setting is read.
enum SettingKind {
    /// By `config.rs`; what stands for its value in the help.
    Own(&'static str),
    /// 1 to `most`.
    Count { bound: LimitField<usize>, most: usize },
    /// A count that is like another one unless it is set.
    CountLike { bound: LimitField<usize>, other: fn(&Limits) -> usize },
    /// 1 to `most` bytes.
    Bytes { bound: LimitField<usize>, most: usize },
    /// Bytes that count toward the memory, at least what other bounds and the number of cores ask for. By default such
    /// a share of its default as fits the memory.
    Memory { bound: LimitField<usize>, least: fn(&Limits, usize) -> usize, why: &'static str },
    /// Seconds within that range.
    Seconds { bound: LimitField<Duration>, range: [Duration; 2] },
}

/// Every setting that has a flag.
pub(super) fn rows() -> impl Iterator<Item = &'static SettingRow> {
    TABLE.iter().chain(SESSION_ROWS).chain(DEVICE_ROWS)
}

/// The general settings and those of the activity relay.
const TABLE: &[SettingRow] = &[
    SettingRow {
        flag: "host",
        chapter: "Listening",
        help: "Address to bind: IPv4, IPv6 or localhost",
        default: Some("default 127.0.0.1"),
        reloadable: false,
        kind: SettingKind::Own("ADDRESS"),
    },
    SettingRow {
        flag: "port",
        chapter: "Listening",
        help: "Port to bind, 0 for any free one",
        default: Some("default 8787"),
        reloadable: false,
        kind: SettingKind::Own("PORT"),
    },
    SettingRow {
        flag: "listen",
        chapter: "Listening",
        help: "Socket in the file system to listen on instead, for a proxy on the same machine",
        default: Some("default: none"),
        reloadable: false,
        kind: SettingKind::Own(UNIX),
    },
    SettingRow {
        flag: "cores",
        chapter: "Listening",
        help: "Event loops, one thread each, 1 to 64",
        default: Some("default: the machine's processors"),
        reloadable: false,
        kind: SettingKind::Own("COUNT"),
    },
    SettingRow {
        flag: "max-connections",
        chapter: "Listening",
        help: "Connections at once; one more is answered 503",
        default: Some(
            "default: 100000, or what the limit of open files leaves beside 64 for the process and 16 for each core",
        ),
        reloadable: false,
        kind: SettingKind::Count { bound: |limits| &mut limits.connections_max, most: limits::CONNECTIONS_MAX },
    },
    SettingRow {
        flag: "token-file",
        chapter: "Access",
        help: "File holding the bearer token, which may end in one line end",
        default: Some("default: AEP_TOKEN; without either, everybody may publish and read, and control is refused"),
        reloadable: true,
        kind: SettingKind::Own("PATH"),
    },
    SettingRow {
        flag: "origins",
        chapter: "Access",
        help: "Browser origins that may use the relay: *, or a list separated by commas, each scheme://host or scheme://host:port",
        default: Some("default *"),
        reloadable: true,
        kind: SettingKind::Own("ORIGINS"),
    },
    SettingRow {
        flag: "hosts",
        chapter: "Access",
        help: "Hosts that requests may be for, against DNS rebinding: names or addresses without port, separated by commas; the address bound is one of them anyway, any other Host is answered 421",
        default: Some("default: no check"),
        reloadable: true,
        kind: SettingKind::Own("HOSTS"),
    },
    SettingRow {
        flag: "buffer",
        chapter: "Replay",
        help: "Events kept per session; the lowest position leaves first",
        default: None,
        reloadable: true,
        kind: SettingKind::Count { bound: |limits| &mut limits.buffer_events_max, most: COUNT_MAX },
    },
    SettingRow {
        flag: "max-sessions",
        chapter: "Replay",
        help: "Sessions kept; the least recently written is evicted",
        default: None,
        reloadable: true,
        kind: SettingKind::Count { bound: |limits| &mut limits.sessions_max, most: COUNT_MAX },
    },
    SettingRow {
        flag: "buffer-bytes",
        chapter: "Replay",
        help: "Memory of all replay buffers together; at least four times --max-body for each core, to which the default grows",
        default: None,
        reloadable: false,
        kind: SettingKind::Memory {
            bound: |limits| &mut limits.replay_bytes_max,
            least: |limits, cores| Limits::replay_bytes_min(cores, limits.body_bytes_max),
            why: "four times AEP_MAX_BODY for each core",
        },
    },
    SettingRow {
        flag: "max-from",
        chapter: "Replay",
        help: "Resume positions in one subscription",
        default: Some("default: --max-sessions"),
        reloadable: true,
        kind: SettingKind::CountLike {
            bound: |limits| &mut limits.from_positions_max,
            other: |limits| limits.sessions_max,
        },
    },
    SettingRow {
        flag: "max-body",
        chapter: "Requests",
        help: "One POST body or one WebSocket message, at most 1 GiB",
        default: None,
        reloadable: true,
        kind: SettingKind::Bytes { bound: |limits| &mut limits.body_bytes_max, most: limits::MESSAGE_BYTES_MAX },
    },
    SettingRow {
        flag: "max-batch",
        chapter: "Requests",
        help: "Events in one NDJSON batch",
        default: None,
        reloadable: true,
        kind: SettingKind::Count { bound: |limits| &mut limits.batch_events_max, most: COUNT_MAX },
    },
    SettingRow {
        flag: "head-bytes",
        chapter: "Requests",
        help: "A request's head; over it 431 or 414",
        default: None,
        reloadable: true,
        kind: SettingKind::Bytes { bound: |limits| &mut limits.head_bytes_max, most: HEAD_BYTES_MAX },
    },
    SettingRow {
        flag: "head-time",
        chapter: "Requests",
        help: "From a request's first byte to the end of its head; over it 408",
        default: None,
        reloadable: true,
        kind: SettingKind::Seconds { bound: |limits| &mut limits.head_time, range: TIMES },
    },
    SettingRow {
        flag: "body-time",
        chapter: "Requests",
        help: "For a body or WebSocket message, which then must keep 1 KiB/s over ten seconds; else 408 or 1008",
        default: None,
        reloadable: true,
        kind: SettingKind::Seconds { bound: |limits| &mut limits.body_time, range: TIMES },
    },
    SettingRow {
        flag: "idle-time",
        chapter: "Requests",
        help: "A kept-alive connection without a request is closed after this",
        default: None,
        reloadable: true,
        kind: SettingKind::Seconds { bound: |limits| &mut limits.keep_alive_time, range: TIMES },
    },
    SettingRow {
        flag: "heartbeat",
        chapter: "Streams and WebSockets",
        help: "Silence on an event stream after which a comment goes out, 1 to 25",
        default: None,
        reloadable: true,
        kind: SettingKind::Seconds { bound: |limits| &mut limits.heartbeat_interval, range: HEARTBEATS },
    },
    SettingRow {
        flag: "hello-time",
        chapter: "Streams and WebSockets",
        help: "From a WebSocket's upgrade to its hello",
        default: None,
        reloadable: true,
        kind: SettingKind::Seconds { bound: |limits| &mut limits.hello_time, range: TIMES },
    },
    SettingRow {
        flag: "hello-bytes",
        chapter: "Streams and WebSockets",
        help: "A hello",
        default: None,
        reloadable: true,
        kind: SettingKind::Bytes { bound: |limits| &mut limits.hello_bytes_max, most: HEAD_BYTES_MAX },
    },
    SettingRow {
        flag: "max-subscriptions",
        chapter: "Streams and WebSockets",
        help: "Subscriptions of one WebSocket",
        default: None,
        reloadable: true,
        kind: SettingKind::Count { bound: |limits| &mut limits.subscriptions_per_connection_max, most: COUNT_MAX },
    },
    SettingRow {
        flag: "max-claims",
        chapter: "Streams and WebSockets",
        help: "Sessions one WebSocket claims; over it the oldest claim lapses",
        default: None,
        reloadable: true,
        kind: SettingKind::Count { bound: |limits| &mut limits.claims_per_connection_max, most: COUNT_MAX },
    },
    SettingRow {
        flag: "max-scalars",
        chapter: "Streams and WebSockets",
        help: "Scalars in one filter",
        default: None,
        reloadable: true,
        kind: SettingKind::Count { bound: |limits| &mut limits.filter_scalars_max, most: COUNT_MAX },
    },
    SettingRow {
        flag: "memory",
        chapter: "Memory",
        help: "All of the following together: those that are not set, --buffer-bytes, --max-body and --max-connections are made smaller until the sum fits",
        default: Some("default: three quarters of what control group, ulimit -v and machine allow"),
        reloadable: false,
        kind: SettingKind::Own("BYTES"),
    },
    SettingRow {
        flag: "queue-bytes",
        chapter: "Memory",
        help: "What may wait for one connection, at least --max-body and 64 KiB of framing; beyond it the connection is a slow consumer",
        default: Some("default: that least"),
        reloadable: false,
        kind: SettingKind::Memory {
            bound: |limits| &mut limits.write_queue_bytes_max,
            least: LARGEST,
            why: LARGEST_WHY,
        },
    },
    SettingRow {
        flag: "backlog-bytes",
        chapter: "Memory",
        help: "What waits for slow consumers, all together; beyond it the largest backlog is cut first",
        default: None,
        reloadable: false,
        kind: SettingKind::Memory {
            bound: |limits| &mut limits.backlog_bytes_max,
            least: |limits, _| limits.write_queue_bytes_max,
            why: "AEP_QUEUE_BYTES",
        },
    },
    SettingRow {
        flag: "delivery-bytes",
        chapter: "Memory",
        help: "Events being delivered, for each core",
        default: None,
        reloadable: false,
        kind: SettingKind::Memory { bound: |limits| &mut limits.delivery_bytes_max, least: LARGEST, why: LARGEST_WHY },
    },
    SettingRow {
        flag: "receive-bytes",
        chapter: "Memory",
        help: "Requests and messages being received, all together; beyond it senders wait, then 503 or 1013",
        default: None,
        reloadable: false,
        kind: SettingKind::Memory {
            bound: |limits| &mut limits.receiving_bytes_max,
            least: |limits, _| limits.largest_message_bytes(),
            why: "AEP_MAX_BODY",
        },
    },
    SettingRow {
        flag: "subscription-bytes",
        chapter: "Memory",
        help: "What all connections say of themselves, subscribe to and claim, as it lies in memory; beyond it large hellos and subscriptions are refused and claims lapse",
        default: None,
        reloadable: false,
        kind: SettingKind::Memory {
            bound: |limits| &mut limits.remembered_bytes_max,
            least: |limits, _| limits.body_bytes_max,
            why: "AEP_MAX_BODY",
        },
    },
    SettingRow {
        flag: "config",
        chapter: "Operation",
        help: "File of settings in TOML, named like the flags: max-body = \"16MiB\"; flags and variables win over it",
        default: Some("default: none"),
        reloadable: false,
        kind: SettingKind::Own("FILE"),
    },
    SettingRow {
        flag: "drain-time",
        chapter: "Operation",
        help: "How long a drain may take before the process exits 1",
        default: None,
        reloadable: true,
        kind: SettingKind::Seconds { bound: |limits| &mut limits.drain_time, range: TIMES },
    },
    SettingRow {
        flag: "drain-spread",
        chapter: "Operation",
        help: "Time over which clients are sent away one after the other before a drain begins, 0 for none",
        default: None,
        kind: SettingKind::Seconds { bound: |limits| &mut limits.drain_spread, range: TIMES_OR_NEVER },
        reloadable: false,
    },
    SettingRow {
        flag: "retry-spread",
        chapter: "Operation",
        help: "Time within which clients that were sent away so, or by an operator, are told to come back",
        default: None,
        kind: SettingKind::Seconds { bound: |limits| &mut limits.retry_spread, range: TIMES },
        reloadable: false,
    },
    SettingRow {
        flag: "snapshot",
        chapter: "Operation",
        help: "File in which a process that drains leaves the replay buffers to the next one",
        default: Some("default: none, the next one starts empty"),
        kind: SettingKind::Own("PATH"),
        reloadable: false,
    },
    SettingRow {
        flag: "metrics",
        chapter: "Operation",
        help: "Whether GET /metrics is served, on or off",
        default: Some("default on"),
        reloadable: true,
        kind: SettingKind::Own("ON|OFF"),
    },
    SettingRow {
        flag: "admin",
        chapter: "Admin listener",
        help: "Where to serve a live page, lists and actions for operators: ADDRESS:PORT, a port of the loopback, or unix:/PATH",
        default: Some("default: nowhere"),
        kind: SettingKind::Own("ADDRESS"),
        reloadable: false,
    },
    SettingRow {
        flag: "admin-token-file",
        chapter: "Admin listener",
        help: "File holding its bearer token, which is another than the clients'",
        default: Some(
            "default: AEP_ADMIN_TOKEN; without either it is served on the loopback alone, and changes nothing",
        ),
        kind: SettingKind::Own("PATH"),
        reloadable: false,
    },
    SettingRow {
        flag: "admin-hosts",
        chapter: "Admin listener",
        help: "Hosts that its requests may be for, beside its address and localhost: names or addresses without port, separated by commas",
        default: Some("default: none besides"),
        kind: SettingKind::Own("HOSTS"),
        reloadable: false,
    },
    SettingRow {
        flag: "admin-capture",
        chapter: "Admin listener",
        help: "The highest capture level that it shows of events: none, metadata, redacted or full",
        default: Some("default metadata"),
        kind: SettingKind::Own("LEVEL"),
        reloadable: false,
    },
    SettingRow {
        flag: "admin-connections",
        chapter: "Admin listener",
        help: "Its connections at once, which are not counted among the clients'",
        default: Some("default 64"),
        kind: SettingKind::Own("COUNT"),
        reloadable: false,
    },
    SettingRow {
        flag: "page",
        chapter: "Operation",
        help: "Whether a browser that opens / gets the watch page, on or off",
        default: Some("default on"),
        kind: SettingKind::Own("ON|OFF"),
        reloadable: true,
    },
    SettingRow {
        flag: "log",
        chapter: "Operation",
        help: "What is logged: a level, or filter directives",
        default: Some("default info"),
        reloadable: true,
        kind: SettingKind::Own("FILTER"),
    },
    SettingRow {
        flag: "log-format",
        chapter: "Operation",
        help: "How log lines are written: text, or json for an object a line",
        default: Some("default text"),
        kind: SettingKind::Own("FORMAT"),
        reloadable: false,
    },
];

impl SettingRow {
    /// Its environment variable.
    pub(super) fn variable(&self) -> String {
        variable_of(self.flag)
    }

    /// What stands for its value in the help.
    pub(super) fn placeholder(&self) -> &'static str {
        match self.kind {
            SettingKind::Own(placeholder) => placeholder,
            SettingKind::Count { .. } | SettingKind::CountLike { .. } => "COUNT",
            SettingKind::Bytes { .. } | SettingKind::Memory { .. } => "BYTES",
            SettingKind::Seconds { .. } => "SECONDS",
        }
    }

    /// The default as the help tells it.
    fn default_text(&self) -> String {
        let default = || format!("default {}", self.value_in(&mut Limits::default()).unwrap_or_default());
        self.default.map_or_else(default, str::to_owned)
    }

    /// The default, where it is the same on every machine.
    pub(super) fn default_value(&self) -> Option<&'static str> {
        self.default?.strip_prefix("default ")
    }

    /// Its value as it could be written, if it is a bound.
    pub(super) fn value_in(&self, limits: &mut Limits) -> Option<String> {
        Some(match self.kind {
            SettingKind::Own(_) => return None,
            SettingKind::Count { bound, .. } | SettingKind::CountLike { bound, .. } => bound(limits).to_string(),
            SettingKind::Bytes { bound, .. } | SettingKind::Memory { bound, .. } => in_units(*bound(limits)),
            SettingKind::Seconds { bound, .. } => bound(limits).as_secs_f64().to_string(),
        })
    }

    fn argument(&self) -> Arg {
        let takes_numbers = matches!(self.placeholder(), "COUNT" | "BYTES" | "SECONDS" | "PORT");
        let arg = Arg::new(self.flag);
        // As a switch it may stand alone.
        let arg = if matches!(self.flag, "sessions" | "devices") {
            arg.num_args(0..=1).default_missing_value("on")
        } else {
            arg
        };
        arg.long(self.flag)
            .global(true)
            .value_name(self.placeholder())
            .help(format!("{} [{}, {}]", self.help, self.variable(), self.default_text()))
            .help_heading(self.chapter)
            // A negative number is refused as a value, in the same words as from a variable.
            .allow_negative_numbers(takes_numbers)
            .allow_hyphen_values(self.placeholder() == "ADDRESS")
    }
}

/// A size with the largest unit that divides it.
pub(super) fn in_units(bytes: usize) -> String {
    let units = [("GiB", 30), ("MiB", 20), ("KiB", 10)];
    let whole = units.iter().find(|(_, shift)| bytes != 0 && bytes.trailing_zeros() >= *shift);
    whole.map_or_else(|| bytes.to_string(), |(unit, shift)| format!("{}{unit}", bytes >> shift))
}

/// With what `src/build.rs` knows of the commit and the target.
const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("AEP_BUILD"), ")");

/// The command line.
pub(super) fn command() -> Command {
    // Behind a command the settings are the same, and its help is not about them.
    without_commands().subcommands(commands().map(|command| command.args(rows().map(|row| row.argument().hide(true)))))
}

/// The command line for its manual and for shells, which are told of settings in front of a command only.
#[cfg(feature = "client")]
#[must_use]
pub fn documented_command() -> Command {
    without_commands().mut_args(|setting| setting.global(false)).subcommands(commands())
}

fn without_commands() -> Command {
    Command::new("aep-relay")
        .version(VERSION)
        .about("A relay for agent activity events: HTTP and WebSocket in, SSE and WebSocket out.")
        .args_override_self(true)
        .max_term_width(100)
        .after_help(AFTER_HELP)
        .disable_help_subcommand(true)
        // `--sessions` may stand alone, also right before a command.
        .subcommand_precedence_over_arg(true)
        .args(rows().map(SettingRow::argument))
}

const AFTER_HELP: &str = "Every setting can be given as a flag, as the environment variable in brackets, or in the file that --config \
                  names; the first of these wins, and an empty variable is unset. Sizes are bytes, plain or with KiB, MiB or GiB; times are seconds, \
                  fractions allowed. A wrong value ends the start with one line and exit status 2.\n\n\
                  The token itself has no flag, because every user can read a process's arguments: set AEP_TOKEN, or \
                  name a file. Nor has AEP_DATABASE_URL, as postgres://USER:PASSWORD@HOST:PORT/DATABASE: accounts of the \
                  device relay are in the database that it names, or else in the data directory.\n\n\
                  SIGTERM or SIGINT drains and exits 0; a drain that takes too long, or a second signal, exits 1. SIGHUP \
                  reads files and settings anew.";

/// The command line as written; nothing here is checked yet.
#[derive(Debug, Clone, Default)]
pub struct CommandLine {
    flags: HashMap<&'static str, String>,
    command: Option<CliCommand>,
}

impl CommandLine {
    /// What the arguments say, the first of which is the program's name.
    ///
    /// # Errors
    /// They cannot be understood, or help or the version was asked for.
    pub fn parse(arguments: impl IntoIterator<Item = impl Into<OsString> + Clone>) -> Result<Self, clap::Error> {
        let mut matches = command().try_get_matches_from(arguments)?;
        let mut flags: HashMap<_, _> =
            rows().filter_map(|row| Some((row.flag, matches.remove_one(row.flag)?))).collect();
        let command = CliCommand::read(matches);
        if let Some(CliCommand::CheckConfig(Some(file))) = &command {
            flags.insert("config", file.clone());
        }
        Ok(Self { flags, command })
    }

    /// What to do instead of serving.
    pub(super) fn command(&self) -> Option<&CliCommand> {
        self.command.as_ref()
    }

    /// The value of a flag, if it was given.
    pub(super) fn flag(&self, flag: &str) -> Option<&str> {
        self.flags.get(flag).map(String::as_str)
    }
}

/// Resolves every bound of the table. `limits` has the defaults; those of [`SettingKind::Memory`] are scaled by
/// `scaled`. Where one depends on others, its default follows them, and a value that breaks the relation is refused
/// with the reason.
pub(super) fn resolve_bounds(
    settings: &Settings<'_>,
    mut limits: Limits,
    cores: usize,
    scaled: impl Fn(usize) -> usize,
) -> Result<Limits, ConfigError> {
    for row in rows() {
        match row.kind {
            SettingKind::Own(_) | SettingKind::CountLike { .. } | SettingKind::Memory { .. } => {}
            SettingKind::Count { bound, most } => {
                let bound = bound(&mut limits);
                *bound = settings.count(row.flag, *bound, 1..=most)?;
            }
            SettingKind::Bytes { bound, most } => {
                let bound = bound(&mut limits);
                *bound = settings.bytes(row.flag, *bound, 1..=most, "")?;
            }
            SettingKind::Seconds { bound, range } => {
                let bound = bound(&mut limits);
                *bound = settings.seconds(row.flag, *bound, range)?;
            }
        }
    }
    for row in rows() {
        match row.kind {
            SettingKind::Own(_)
            | SettingKind::Count { .. }
            | SettingKind::Bytes { .. }
            | SettingKind::Seconds { .. } => {}
            SettingKind::CountLike { bound, other } => {
                let default = other(&limits);
                *bound(&mut limits) = settings.count(row.flag, default, 1..=COUNT_MAX)?;
            }
            SettingKind::Memory { bound, least, why } => {
                let least = least(&limits, cores);
                let bound = bound(&mut limits);
                *bound = settings.bytes(row.flag, scaled(*bound).max(least), least..=BYTES_MAX, why)?;
            }
        }
    }
    Ok(limits)
}
