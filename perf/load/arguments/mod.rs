//! The subcommands and flags of `aep-load`, and their validation.

mod activity;
mod crowd;
mod devices;
mod session_transport;

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use aep_relay::internals::RelayUrl;
use clap::builder::ArgPredicate;
use clap::{Arg, ArgGroup, Args, Parser, Subcommand, ValueEnum};

pub(crate) use self::activity::{
    BackgroundConsumerArgs, Binding, ConsumerArgs, Filter, FilterAttribute, LoadArgs, PaceArgs, PublishTransport,
};
pub(crate) use self::crowd::{CrowdArgs, JoinArgs};
pub(crate) use self::devices::{DeviceArgs, Frequency};
pub(crate) use self::session_transport::SessionArgs;
use super::answer_arguments::{ANSWERS_MAX, AnswerArgs, TurnArgs};
use super::failure::Failure;
use super::jwt::JwtArgs;
use super::process_stats::{MetricsSource, cpu_count};
use super::progress::Progress;
use super::threshold::Threshold;
use super::transport::TrustedCas;
use super::values::{parse_duration, parse_latency};

pub(crate) const CONSUMERS_MAX: u32 = 100_000;
/// The highest rate that `capacity` tries, in events per second.
pub(crate) const RATE_MAX: u32 = 100_000_000;
/// Maximum of consumers × followed sessions. Tracking each pair takes memory.
const TRACKED_PAIRS_MAX: u64 = 20_000_000;

/// The publisher options that would keep `capacity` from setting the pace.
const NOT_FOR_CAPACITY: [&str; 4] = ["events", "window", "recorded_timing", "speed"];
/// The options of consumers and publishers that do not apply to a crowd.
const NOT_FOR_CROWD: [&str; 3] = ["events", "window", "cursor"];
/// The options of `capacity` that do not apply to answers.
const NOT_FOR_ANSWERS: [&str; 12] = [
    "ConsumerArgs",
    "dashboards",
    "start_rate",
    "rate",
    "publishers",
    "batch",
    "size",
    "publish",
    "sessions",
    "event_type",
    "severity",
    "trace",
];

const STATUS: &str = "\
Example:
  aep-load capacity --consumers 1000 --p99 50ms --target http://127.0.0.1:8787

TIME is a duration such as 500ms, 2s or 1m30s.
If the server requires a token, set AEP_TOKEN, AEP_TOKEN_FILE or AEP_CONFIG.

Exit status:
  0  Every event arrived once, intact and in order.
  1  Some events were lost, duplicated, reordered or damaged.
  2  The run could not start, measured nothing, or was ended early by a
     signal or by the server. Partial results are marked as incomplete.
     A second Ctrl-C exits immediately.
  3  The run was too slow: --p99 was exceeded, or events or joins that
     were due were not sent. Or a --fail-if condition holds.";

/// Load-test a relay, and check that every event arrives once and in order.
#[derive(Debug, Parser)]
#[command(name = "aep-load", version, subcommand_required = true, arg_required_else_help = true, after_help = STATUS)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Command,
    #[command(flatten)]
    pub(crate) common: CommonArgs,
}

/// Options for every scenario.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Common options")]
pub(crate) struct CommonArgs {
    /// Server to test: an http or https URL, or unix:/PATH.
    /// For a cluster, separate the URLs with commas; connections are spread over them, and a consumer moves to the
    /// next URL each time it reconnects (default: http://127.0.0.1:8787, even if AEP_URL or AEP_CONFIG is set)
    #[arg(long = "target", global = true, value_name = "URL")]
    pub(crate) given_target: Option<String>,
    /// Send the token in this file (or set AEP_TOKEN or AEP_TOKEN_FILE)
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// Trust the CA certificates in this file instead of the system's (or set AEP_TLS_CA)
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) tls_ca: Option<PathBuf>,
    /// Local IP addresses to connect from, in rotation, separated by commas. On Linux, one address allows about 28,000
    /// connections (default: the system chooses one)
    #[arg(long, global = true, value_name = "ADDRESSES", value_delimiter = ',')]
    pub(crate) source: Vec<IpAddr>,
    /// Type of server to test
    #[arg(long, global = true, value_enum, default_value_t = ServerKind::Aep)]
    pub(crate) kind: ServerKind,
    /// Start every session name with this text, for a token that is limited to a session prefix
    #[arg(long, global = true, value_name = "PREFIX", default_value = "", hide_default_value = true)]
    #[arg(value_parser = parse_prefix)]
    pub(crate) session_prefix: String,
    /// Exit with status 3 if the 99th percentile of latency exceeds this time (default for `capacity`: 50ms)
    #[arg(long, global = true, value_parser = parse_latency, value_name = "TIME")]
    pub(crate) p99: Option<Duration>,
    /// Measure the CPU and memory use of this server process and its children; may be repeated
    #[arg(long, global = true)]
    pub(crate) pid: Vec<u32>,
    /// Read the relay's CPU time and memory from /metrics at this URL, such as that of its admin listener. For a
    /// cluster, separate the URLs with commas
    #[arg(long, global = true, value_name = "URL", conflicts_with = "pid")]
    pub(crate) metrics_url: Option<String>,
    /// Send the token in this file to --metrics-url (default: send none)
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) metrics_token_file: Option<PathBuf>,
    /// Compare the results with those that an earlier run printed with --json
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) baseline: Option<PathBuf>,
    /// Exit with status 3 if this condition on a JSON key holds, such as 'latency_p99_us>50ms' or
    /// 'server_cpu_us_per_delivery>baseline+10%'; may be repeated
    #[arg(long, global = true, value_name = "CONDITION", value_parser = Threshold::parse)]
    pub(crate) fail_if: Vec<Threshold>,
    /// Print the results as one JSON object
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// Write a self-contained HTML report to this file
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) report: Option<PathBuf>,
    /// Write each second's latencies to this file, as an HdrHistogram log that `merge` reads
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) histograms: Option<PathBuf>,
    /// Number of consumer threads, and of publisher threads (default: the number of CPUs minus one, at least 1)
    #[arg(long, global = true, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub(crate) threads: Option<u16>,
    /// Give up after this long without any progress, such as 500ms or 2s
    #[arg(long = "patience", global = true, default_value = "5s", value_parser = parse_duration, value_name = "TIME")]
    pub(crate) stall_timeout: Duration,
    /// The token to send.
    #[arg(skip)]
    pub(crate) token: Option<String>,
    /// The token to send to `--metrics-url`.
    #[arg(skip)]
    pub(crate) metrics_token: Option<String>,
    /// The certificates that `--tls-ca` or the system provides.
    #[arg(skip)]
    pub(crate) trusted_cas: TrustedCas,
    /// The endpoints that `--metrics-url` names.
    #[arg(skip)]
    pub(crate) metrics: Option<Arc<dyn MetricsSource>>,
    /// The number of publishing threads beyond the first for which there are file descriptors.
    #[arg(skip)]
    pub(crate) extra_publisher_threads_max: usize,
    /// Whether the scenario has a `--duration` that the user did not give.
    #[arg(skip)]
    pub(crate) has_default_duration: bool,
    /// Set by a signal to end the run with partial results.
    #[arg(skip)]
    pub(crate) interrupted: Arc<AtomicBool>,
    /// When the run must end with partial results.
    #[arg(skip)]
    pub(crate) deadline: Option<Instant>,
    /// The progress bar.
    #[arg(skip)]
    pub(crate) progress: Progress,
}

impl CommonArgs {
    pub(crate) fn target(&self) -> &str {
        self.given_target.as_deref().unwrap_or(RelayUrl::DEFAULT)
    }

    pub(crate) fn thread_count(&self) -> usize {
        self.threads.map_or_else(|| cpu_count().saturating_sub(1).max(1), usize::from)
    }

    /// Returns whether a signal or the deadline has ended the run.
    pub(crate) fn is_interrupted(&self) -> bool {
        self.has_received_signal() || self.deadline.is_some_and(|deadline| Instant::now() >= deadline)
    }

    pub(crate) fn fail_if_interrupted(&self) -> Result<(), Failure> {
        if self.is_interrupted() { Err(Failure::Interrupted) } else { Ok(()) }
    }

    pub(crate) fn has_received_signal(&self) -> bool {
        self.interrupted.load(Ordering::SeqCst)
    }
}

fn parse_prefix(text: &str) -> Result<String, &'static str> {
    if text.contains(|character: char| character.is_control() || matches!(character, '"' | '\\' | '*')) {
        return Err("expected a prefix without `*`, quotes, backslashes or control characters, such as team/");
    }
    Ok(text.to_owned())
}

/// The type of server under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ServerKind {
    /// An AEP relay
    Aep,
    /// The AEP reference relay, which runs on Node.js
    Reference,
    /// A baseline server (aep-bare or aep-forward), which has no hello handshake and filters only by session
    Bare,
    /// nginx with nchan: one channel, `/pub/load` and `/sub/load`
    Nchan,
    /// nats-server: core protocol, subjects under `load.`
    Nats,
    /// The session transport of an AEP relay, selected by the `sessions` scenario
    #[value(skip)]
    Sessions,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Find the highest load that the server carries within a latency limit
    ///
    /// Raises the rate until --p99 is exceeded or an event is lost, narrows the result down, and confirms it with a
    /// longer run. With --rate, raises the number of consumers instead, starting from --consumers. With --answers,
    /// raises the number of running answers. With --viewers, raises the number of viewers that join a crowd.
    #[command(after_help = "Example:\n  aep-load capacity --consumers 1000 --p99 50ms --report capacity.html")]
    #[command(mut_arg("duration", |it| it.default_value("3s").help("How long to measure each step")))]
    #[command(mut_arg("publishers", |it| it.help("Least number of publishers; more are added as the rate needs them")))]
    #[command(mut_arg("warmup", |it| it.default_value("500ms")))]
    #[command(mut_arg("rate", |it| it.help("Keep this many events per second, and raise the number of consumers")))]
    #[command(mut_args(|it| if NOT_FOR_CAPACITY.contains(&it.get_id().as_str()) { it.hide(true) } else { it }))]
    #[command(mut_arg("consumers", allow_only_dashboards))]
    #[command(group(ArgGroup::new("users").args(["answers", "viewers"])))]
    #[command(mut_group("TurnArgs", |it| it.requires("answers").conflicts_with("viewers")))]
    #[command(mut_group("JoinArgs", |it| it.requires("viewers").conflicts_with("answers")))]
    #[command(mut_group("JwtArgs", |it| it.requires("users")))]
    Capacity {
        #[command(flatten)]
        consumers: ConsumerArgs,
        #[command(flatten)]
        load: LoadArgs,
        /// Number of additional consumers that follow every session and have their own latency figures
        #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(..=i64::from(CONSUMERS_MAX)))]
        dashboards: u32,
        /// Events per second in the first step (default: 10 times --batch)
        #[arg(long, value_name = "RATE", conflicts_with = "rate")]
        #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(RATE_MAX)))]
        start_rate: Option<u32>,
        /// End the search within this time, even if its result is then less precise
        #[arg(long, default_value = "5m", value_parser = parse_duration, value_name = "TIME")]
        time_limit: Duration,
        /// Run the `answers` scenario, and raise the number of running answers, starting from this number
        #[arg(long, conflicts_with_all = NOT_FOR_ANSWERS)]
        #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(ANSWERS_MAX)))]
        answers: Option<u32>,
        /// Run the `crowd` scenario, and raise the number of viewers that join, starting from this number
        #[arg(long, conflicts_with_all = ["dashboards", "start_rate"])]
        #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(CONSUMERS_MAX)))]
        viewers: Option<u32>,
        #[command(flatten)]
        turns: Box<TurnArgs>,
        #[command(flatten)]
        joins: Box<JoinArgs>,
        #[command(flatten)]
        jwt: Box<JwtArgs>,
    },
    /// Let many viewers join live sessions with their newest events, and measure the time until each is live
    #[command(after_help = "Example:\n  aep-load crowd --viewers 10000 --join-within 5s --slow-share 0.05")]
    #[command(mut_arg("consumers", |it| it.help("Number of consumers that are watching before the viewers join")))]
    #[command(mut_arg("rate", |it| it.help("Total events per second across all publishers (default: 10)")))]
    #[command(mut_args(|it| if NOT_FOR_CROWD.contains(&it.get_id().as_str()) { it.hide(true) } else { it }))]
    Crowd {
        #[command(flatten)]
        crowd: CrowdArgs,
    },
    /// Stream answers to their viewers in whole turns, as the npm package does
    #[command(after_help = "Example:\n  aep-load answers --answers 1000 --jwt-secret-file secret --duration 1m")]
    Answers {
        #[command(flatten)]
        answers: AnswerArgs,
    },
    /// Measure delivery rate, latency and CPU use with many consumers
    #[command(after_help = "Example:\n  aep-load fanout --consumers 1000 --rate 100 --duration 10s")]
    #[command(mut_arg("consumers", allow_only_dashboards))]
    Fanout {
        #[command(flatten)]
        consumers: ConsumerArgs,
        #[command(flatten)]
        load: LoadArgs,
        #[command(flatten)]
        background: BackgroundConsumerArgs,
        /// Number of events to publish before the consumers connect, to fill the server's replay buffers
        #[arg(long, default_value_t = 0)]
        preload: u64,
    },
    /// Measure publishing throughput with no consumers
    #[command(after_help = "Example:\n  aep-load ingest --publishers 4 --batch 100 --size 2048")]
    Ingest {
        #[command(flatten)]
        load: LoadArgs,
    },
    /// Measure how fast connections open and how much memory idle ones use
    #[command(after_help = "Example:\n  aep-load connect --consumers 10000 --binding ws --pid 1234")]
    Connect {
        #[command(flatten)]
        consumers: ConsumerArgs,
        /// New connections per second (default: as fast as possible)
        #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
        ramp: Option<u32>,
        /// How long to keep the connections open, such as 500ms or 2s
        #[arg(long, default_value = "5s", value_parser = parse_duration, value_name = "TIME")]
        hold: Duration,
    },
    /// Check that consumers lose nothing when they disconnect and resume
    #[command(after_help = "Example:\n  aep-load resume --consumers 100 --rate 1000 --cut-every 500")]
    Resume {
        #[command(flatten)]
        consumers: ConsumerArgs,
        #[command(flatten)]
        load: LoadArgs,
        /// Number of events to publish before the consumers connect and replay them. Each session's events must fit
        /// in the server's replay buffer (AEP_BUFFER)
        #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u64).range(..=10_000_000))]
        preload: u64,
        /// Reconnect each consumer after this many events. With 0, only replay the --preload events or wait for a
        /// restart. With --restart, the default is 0
        #[arg(long = "cut-every", value_name = "CUT_EVERY")]
        #[arg(default_value_t = 500, default_value_if("restart", ArgPredicate::IsPresent, "0"))]
        reconnect_every: u64,
        /// Continue if you restart the server, and report the outage and the losses. Clients try to reconnect for this
        /// long (default: 1m)
        #[arg(long, value_name = "TIME", value_parser = parse_duration, num_args = 0..=1, default_missing_value = "1m")]
        #[arg(conflicts_with = "window")]
        restart: Option<Duration>,
    },
    /// Measure how consumers that stop reading affect the other consumers
    #[command(after_help = "Example:\n  aep-load slow --stalled 0.1 --rate 1000 --size 1024 --duration 20s")]
    Slow {
        #[command(flatten)]
        consumers: ConsumerArgs,
        #[command(flatten)]
        load: LoadArgs,
        /// Fraction of consumers that stop reading, between 0 and 1
        #[arg(long, default_value_t = 0.1)]
        stalled: f64,
    },
    /// Test the session transport: subscriptions, acknowledgements and retries
    #[command(after_help = "Example:\n  aep-load sessions --subscribers 10 --tracked 1 --rate 500")]
    Sessions {
        #[command(flatten)]
        sessions: SessionArgs,
        #[command(flatten)]
        pace: PaceArgs,
    },
    /// Test the device relay: calls, replies and timeline updates between desktops and phones
    #[command(after_help = "Example:\n  aep-load devices --accounts 100 --calls 1000 --data-dir ./aep-relay-data")]
    Devices {
        #[command(flatten)]
        devices: DeviceArgs,
    },
    /// Measure how much non-matching subscriptions slow down publishing
    #[command(after_help = "Example:\n  aep-load idle-match --subscriptions 10000 --batch 50 --pid 1234")]
    IdleMatch {
        #[command(flatten)]
        load: LoadArgs,
        /// Number of non-matching subscriptions
        #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
        subscriptions: u32,
        /// Subscriptions per WebSocket connection
        #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
        per_connection: u32,
        /// Event attribute that the subscriptions filter on
        #[arg(long, value_enum, default_value_t = FilterAttribute::Session)]
        shape: FilterAttribute,
    },
    /// Combine the latencies of several runs, from the files that --histograms wrote
    #[command(after_help = "Example:\n  aep-load merge east.hlog west.hlog --p99 50ms")]
    Merge {
        /// HdrHistogram logs with values in nanoseconds
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
    /// Print the manual page
    #[command(hide = true)]
    Man,
}

/// Lets `--consumers` be 0, for a scenario that has `--dashboards`.
fn allow_only_dashboards(consumers: Arg) -> Arg {
    let parser = clap::value_parser!(u32).range(..=i64::from(CONSUMERS_MAX));
    consumers.value_parser(parser).help("Number of consumers; may be 0 with --dashboards")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fanout_session_count(arguments: &[&str]) -> Result<u32, Failure> {
        let arguments = Arguments::parse_from([&["aep-load", "fanout"], arguments].concat());
        let Command::Fanout { consumers, load, .. } = arguments.command else { unreachable!() };
        load.validated_session_count(Some(&consumers), "")
    }

    #[test]
    fn session_count_is_derived_from_publishers_and_filters() {
        assert_eq!(fanout_session_count(&["--publishers", "3"]).unwrap(), 3);
        assert_eq!(fanout_session_count(&["--filter", "one", "--consumers", "40"]).unwrap(), 40);
        assert_eq!(fanout_session_count(&["--filter", "3", "--consumers", "40"]).unwrap(), 120);
        assert_eq!(fanout_session_count(&["--filter", "3", "--sessions", "10"]).unwrap(), 10);
    }

    #[test]
    fn conflicting_arguments_are_rejected() {
        for bad in [
            &["--publishers", "3", "--sessions", "2"],
            &["--filter", "3", "--sessions", "2"],
            &["--rate", "0", "--batch", "1"],
            &["--window", "4", "--batch", "5"],
            &["--type", "wrong", "--batch", "1"],
            &["--size", "50", "--batch", "1"],
            &["--consumers", "100000", "--sessions", "1000"],
        ] {
            assert!(fanout_session_count(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn target_and_kind_may_precede_or_follow_the_subcommand() {
        let parse = |arguments: &[&str]| {
            let common = Arguments::parse_from(arguments).common;
            (common.target().to_owned(), common.kind)
        };
        assert_eq!(parse(&["aep-load", "ingest"]), ("http://127.0.0.1:8787".into(), ServerKind::Aep));
        assert_eq!(parse(&["aep-load", "--target", "http://h:1", "ingest"]), ("http://h:1".into(), ServerKind::Aep));
        let behind = ["aep-load", "ingest", "--target", "http://h:1", "--kind", "nchan"];
        assert_eq!(parse(&behind), ("http://h:1".into(), ServerKind::Nchan));
    }

    #[test]
    fn the_minimum_event_size_named_in_the_usage_error_is_accepted() {
        let Err(Failure::Usage(what)) = fanout_session_count(&["--size", "1"]) else { unreachable!() };
        let least = what.split(' ').find(|word| word.parse::<usize>().is_ok()).unwrap();
        assert!(fanout_session_count(&["--size", least]).is_ok(), "{what}");
        assert!(fanout_session_count(&["--size", least, "--type", "tool.output.long"]).is_err());
    }
}
