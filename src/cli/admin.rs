//! Arguments of the commands that use a relay's admin listener: `top`, `connections`, `slow`, `sessions`,
//! `disconnect`, `drain`, `ready`, `reload` and `log`.

use std::path::PathBuf;

use clap::{ArgAction, ArgGroup, Args, Subcommand, value_parser};

use crate::ops::config::{parse_duration, parse_switch};
use crate::ops::relay_url::RelayUrl;

const URL_DEFAULT: &str = "http://127.0.0.1:8788";
const FIND_HELP: &str = "Select entries that contain TEXT, such as an agent, address or session name";

#[derive(Debug, Clone, Subcommand)]
#[command(defer = true)]
pub(crate) enum OperatorCommand {
    /// Show a relay's live traffic, load and lagging consumers
    #[command(after_help = help("top --admin-url http://127.0.0.1:8788"))]
    Top(OperatorOptions),
    /// List open connections
    #[command(after_help = help("connections --kind websocket --find coder"))]
    Connections {
        #[command(flatten)]
        options: OperatorOptions,
        #[command(flatten)]
        selection: ConnectionSelection,
        /// List only connections with queued data, largest queue first (at most 1000)
        #[arg(long)]
        behind: bool,
        /// Sort by bytes received, sent or queued, or by lag (at most 1000)
        #[arg(long, value_name = "KEY", value_parser = ["in", "out", "queue", "lag"], conflicts_with = "behind")]
        sort: Option<String>,
    },
    /// List slow consumers that lost events or were disconnected
    #[command(after_help = help("slow --limit 20"))]
    Slow {
        #[command(flatten)]
        options: OperatorOptions,
        #[command(flatten)]
        selection: EntrySelection,
    },
    /// List the sessions held in memory, most recently active first
    #[command(after_help = help("sessions --limit 20"))]
    Sessions {
        #[command(flatten)]
        options: OperatorOptions,
        #[command(flatten)]
        selection: EntrySelection,
        /// List only sessions with an event in the last 10 seconds, most events per second first
        #[arg(long)]
        busiest: bool,
    },
    /// Close streams and WebSockets so that clients reconnect
    #[command(after_help = help("disconnect --kind sse --limit 100"))]
    #[command(group = ArgGroup::new("selection").args(["id", "find", "kind"]).required(true).multiple(true))]
    Disconnect {
        #[command(flatten)]
        options: OperatorOptions,
        /// Connection id, as listed by `aep-relay connections`
        #[arg(conflicts_with_all = ["find", "kind", "limit"])]
        id: Option<String>,
        #[command(flatten)]
        selection: ConnectionSelection,
    },
    /// Mark a relay as ready or not ready for load balancers
    #[command(after_help = help("ready off"))]
    Ready {
        #[command(flatten)]
        options: OperatorOptions,
        /// 'on' marks the relay as ready; 'off' marks it as not ready
        #[arg(value_name = "on|off", action = ArgAction::Set)]
        #[arg(value_parser = |text: &str| parse_switch(text).ok_or("expected on or off"))]
        ready: bool,
    },
    /// Stop a relay gracefully, as SIGTERM does
    #[command(after_help = help("drain --spread 1m"))]
    Drain {
        #[command(flatten)]
        options: OperatorOptions,
        /// Disconnect clients gradually over this period [default: AEP_DRAIN_SPREAD]
        #[arg(long = "spread", value_name = "DURATION", value_parser = parse_seconds)]
        seconds: Option<u64>,
    },
    /// Reload a relay's configuration, as SIGHUP does
    #[command(after_help = help("reload --admin-token-file admin-token"))]
    Reload {
        #[command(flatten)]
        options: OperatorOptions,
        /// Ask through the relay's AEP_RELOAD_SOCKET instead of the admin listener
        #[arg(long, value_name = "PATH", conflicts_with = "json")]
        socket: Option<PathBuf>,
    },
    /// Change a relay's log level temporarily
    #[command(after_help = help("log debug --for 5m"))]
    Log {
        #[command(flatten)]
        options: OperatorOptions,
        /// Log filter, such as debug or info,aep_relay::engine=trace
        filter: String,
        /// How long to use this log filter before reverting, at most 1h [default: 10m]
        #[arg(long = "for", value_name = "DURATION", value_parser = parse_seconds)]
        seconds: Option<u64>,
    },
}

impl OperatorCommand {
    pub(crate) const fn options(&self) -> &OperatorOptions {
        match self {
            Self::Top(options)
            | Self::Connections { options, .. }
            | Self::Slow { options, .. }
            | Self::Sessions { options, .. }
            | Self::Disconnect { options, .. }
            | Self::Ready { options, .. }
            | Self::Drain { options, .. }
            | Self::Reload { options, .. }
            | Self::Log { options, .. } => options,
        }
    }

    pub(super) const fn options_mut(&mut self) -> &mut OperatorOptions {
        match self {
            Self::Top(options)
            | Self::Connections { options, .. }
            | Self::Slow { options, .. }
            | Self::Sessions { options, .. }
            | Self::Disconnect { options, .. }
            | Self::Ready { options, .. }
            | Self::Drain { options, .. }
            | Self::Reload { options, .. }
            | Self::Log { options, .. } => options,
        }
    }
}

// The arguments that all operator commands have.
#[derive(Debug, Clone, Args)]
pub(crate) struct OperatorOptions {
    /// URL of the relay's admin listener
    #[arg(long = "admin-url", env = "AEP_ADMIN_URL", hide_env_values = true, default_value = URL_DEFAULT)]
    #[arg(value_parser = |text: &str| RelayUrl::parse_or(URL_DEFAULT, text))]
    pub(crate) url: RelayUrl,
    /// Print one JSON object per line, even on a terminal
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct EntrySelection {
    #[arg(long, value_name = "TEXT", help = FIND_HELP)]
    pub(crate) find: Option<String>,
    /// Select at most COUNT entries
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u64).range(1..))]
    pub(crate) limit: Option<u64>,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct ConnectionSelection {
    #[arg(long, value_name = "TEXT", help = FIND_HELP)]
    pub(crate) find: Option<String>,
    /// Select connections of this kind
    #[arg(long, value_parser = ["http", "sse", "websocket"])]
    pub(crate) kind: Option<String>,
    /// Select at most COUNT entries
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u64).range(1..))]
    pub(crate) limit: Option<u64>,
}

fn parse_seconds(text: &str) -> Result<u64, &'static str> {
    let duration = parse_duration(text)?.filter(|duration| duration.subsec_nanos() == 0);
    duration.map(|duration| duration.as_secs()).ok_or("expected a duration in whole seconds, such as 30, 30s or 5m")
}

fn help(example: &str) -> String {
    format!("Example:\n  aep-relay {example}\n\n{AFTER_HELP}")
}

const AFTER_HELP: &str = "The relay must have been started with --admin.
Set its admin token with AEP_ADMIN_TOKEN or --admin-token-file.
If it has none, reading needs its AEP_TOKEN or --token-file.
Output is text on a terminal and JSON lines otherwise.
Exit status: 0 success, 1 refused or failed, 2 invalid arguments, 130 interrupted.";
