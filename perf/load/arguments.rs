//! The subcommands and flags of `aep-load`, and their validation.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use aep_relay::internals::RelayUrl;
use clap::builder::ArgPredicate;
use clap::{Arg, Args, Parser, Subcommand, ValueEnum};

use super::answer_arguments::{ANSWERS_MAX, AnswerArgs, TurnArgs};
use super::event::trace::Trace;
use super::event::{Attributes, EVENT_BYTES_MAX, event_bytes_min, session_workload};
use super::failure::Failure;
use super::process_stats::cpu_count;
use super::progress::Progress;
use super::values::{parse_duration, parse_latency, parse_size};

pub(crate) const CONSUMERS_MAX: u32 = 100_000;
/// The highest rate that `capacity` tries, in events per second.
pub(crate) const RATE_MAX: u32 = 100_000_000;
/// Maximum of consumers × followed sessions. Tracking each pair takes memory.
const TRACKED_PAIRS_MAX: u64 = 20_000_000;

/// The publisher options that would keep `capacity` from setting the pace.
const NOT_FOR_CAPACITY: [&str; 4] = ["events", "window", "recorded_timing", "speed"];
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
  3  The run was too slow: --p99 was exceeded, or events or --joins that
     were due were not sent.";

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
    #[arg(long = "target", alias = "url", global = true, value_name = "URL")]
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
    #[value(alias = "node")]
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
    /// raises the number of running answers.
    #[command(after_help = "Example:\n  aep-load capacity --consumers 1000 --p99 50ms --report capacity.html")]
    #[command(mut_arg("duration", |it| it.default_value("3s").help("How long to measure each step")))]
    #[command(mut_arg("publishers", |it| it.help("Least number of publishers; more are added as the rate needs them")))]
    #[command(mut_arg("warmup", |it| it.default_value("500ms")))]
    #[command(mut_arg("rate", |it| it.help("Keep this many events per second, and raise the number of consumers")))]
    #[command(mut_args(|it| if NOT_FOR_CAPACITY.contains(&it.get_id().as_str()) { it.hide(true) } else { it }))]
    #[command(mut_arg("consumers", allow_only_dashboards))]
    #[command(mut_group("TurnArgs", |it| it.requires("answers")))]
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
        #[command(flatten)]
        turns: Box<TurnArgs>,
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

/// Subscriber options of the `sessions` scenario.
#[derive(Debug, Clone, Args)]
pub(crate) struct SessionArgs {
    /// Number of subscribing sessions. With 0, streams read the publishing session directly
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(..=100_000))]
    pub(crate) subscribers: u32,
    /// Streams per receiving session. With 0, tracked events are stored but not delivered
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(..=100_000))]
    pub(crate) streams: u32,
    /// Fraction of events that need an acknowledgement, from 0 to 1 in steps of 0.1
    #[arg(long, default_value_t = 0.0, value_name = "FRACTION")]
    pub(crate) tracked: f64,
    /// Delay before each acknowledgement, such as 10ms
    #[arg(long, default_value = "0s", value_parser = parse_duration, value_name = "TIME")]
    pub(crate) ack_delay: Duration,
    /// Fraction of acknowledgements to skip, which forces retries. Each event then gets 3 attempts, with a timeout of
    /// 200ms plus --ack-delay
    #[arg(long, default_value_t = 0.0, value_name = "FRACTION")]
    pub(crate) ack_loss: f64,
    /// Run twice, without and with this many non-matching subscriptions, and compare the results
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(..=1_000_000))]
    pub(crate) unmatched: u32,
}

impl SessionArgs {
    /// Returns the options that control tracked delivery.
    pub(crate) fn tracking_options(&self) -> session_workload::TrackingOptions {
        session_workload::TrackingOptions { tracked: self.tracked, ack_delay: self.ack_delay, ack_loss: self.ack_loss }
    }

    /// Returns the total number of streams.
    pub(crate) fn connection_count(&self) -> u64 {
        u64::from(self.subscribers.max(1)) * u64::from(self.streams)
    }

    /// Validates these options together with `pace`.
    pub(crate) fn validate(&self, pace: &PaceArgs) -> Result<(), Failure> {
        for (name, share) in [("--tracked", self.tracked), ("--ack-loss", self.ack_loss)] {
            if !(0.0..=1.0).contains(&share) {
                return Err(Failure::Usage(format!("{name}: must be between 0 and 1")));
            }
        }
        let strands = u64::from(pace.publishers) * u64::from(session_workload::STRANDS);
        if self.connection_count() * strands > TRACKED_PAIRS_MAX {
            return Err(Failure::Usage(
                "aep-load cannot track this many streams and publishers; lower --subscribers, --streams or \
                 --publishers"
                    .into(),
            ));
        }
        pace.validate(session_workload::event_bytes_min(self.tracking_options(), pace.publishers))
    }
}

/// How often an action is repeated.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Frequency {
    Never,
    /// As soon as the previous one has completed.
    Always,
    PerSecond(f64),
}

fn parse_frequency(text: &str) -> Result<Frequency, String> {
    match text {
        "none" => Ok(Frequency::Never),
        "max" => Ok(Frequency::Always),
        rate => match rate.parse() {
            Ok(rate) if rate > 0.0 && f64::is_finite(rate) => Ok(Frequency::PerSecond(rate)),
            _ => Err("expected none, max or a positive rate per second".into()),
        },
    }
}

/// Options of the `devices` scenario.
#[derive(Debug, Clone, Args)]
pub(crate) struct DeviceArgs {
    /// Number of test accounts to create in the relay's database
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) accounts: u32,
    /// Desktops per account
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(..=10_000))]
    pub(crate) desktops: u32,
    /// Phones per account, spread over the account's desktops
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(..=10_000))]
    pub(crate) phones: u32,
    /// Total calls per second: a number, none, or max (each phone calls again as soon as it has a reply)
    #[arg(long, default_value = "max", value_parser = parse_frequency)]
    pub(crate) calls: Frequency,
    /// Timeline updates per second from each desktop to its phones
    #[arg(long, value_name = "RATE", default_value_t = 0.0)]
    pub(crate) updates: f64,
    /// Events per second that an account's first desktop broadcasts to the account: a number, none, or max (send the
    /// next event as soon as all devices have the previous one)
    #[arg(long, value_parser = parse_frequency, default_value = "none")]
    pub(crate) events: Frequency,
    /// Connections to drop and reopen per second
    #[arg(long, value_name = "RATE", default_value_t = 0.0)]
    pub(crate) drops: f64,
    /// Make phones send filler frames continuously, to measure the cost of rate limiting
    #[arg(long)]
    pub(crate) flood: bool,
    /// Size of each call and event, in bytes or with a unit such as 4KiB
    #[arg(long, default_value_t = 300, value_parser = parse_size)]
    pub(crate) size: usize,
    /// Size of each reply, in bytes or with a unit such as 4KiB
    #[arg(long, default_value_t = 300, value_parser = parse_size)]
    pub(crate) reply_size: usize,
    /// Size of each timeline update, in bytes or with a unit such as 4KiB
    #[arg(long, default_value_t = 2048, value_parser = parse_size)]
    pub(crate) update_size: usize,
    /// How long to measure, such as 500ms or 2s
    #[arg(long, default_value = "10s", value_parser = parse_duration, value_name = "TIME")]
    pub(crate) duration: Duration,
    /// How long to run before measuring, such as 500ms or 2s
    #[arg(long, default_value = "0s", value_parser = parse_duration, value_name = "TIME")]
    pub(crate) warmup: Duration,
    /// The relay's data directory, where the accounts are created (default: AEP_DATA_DIR)
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// The aep-relay binary that creates the accounts (default: the one in the same directory as aep-load)
    #[arg(long, value_name = "FILE")]
    pub(crate) relay: Option<PathBuf>,
}

impl DeviceArgs {
    /// Returns the total number of devices.
    pub(crate) fn connection_count(&self) -> u64 {
        u64::from(self.accounts) * (u64::from(self.desktops) + u64::from(self.phones))
    }

    /// Validates these options for a server of this kind.
    pub(crate) fn validate(&self, kind: ServerKind) -> Result<(), Failure> {
        let usage = |what: &str| Err(Failure::Usage(what.into()));
        let is_relay = match kind {
            ServerKind::Aep => true,
            ServerKind::Bare => false,
            _ => return usage("the devices scenario requires --kind aep or --kind bare"),
        };
        if ![self.updates, self.drops].iter().all(|rate| (0.0..1e6).contains(rate)) {
            return usage("--updates, --drops: must be at least 0 and below 1000000 per second");
        }

        let [calls, events] = [self.calls, self.events].map(|frequency| frequency != Frequency::Never);
        if !is_relay && (events || self.drops > 0.0) {
            return usage(
                "--events and --drops require --kind aep, because the baseline server (--kind bare) does not \
                 support them",
            );
        }
        if self.phones == 0 && (self.desktops == 0 || self.flood) {
            return usage("--phones: must be at least 1 without desktops, or with --flood");
        }
        if self.desktops == 0 && (calls || events || self.updates > 0.0) {
            return usage("--desktops: must be at least 1 to use --calls, --updates or --events");
        }
        if self.drops > 0.0 && events {
            return usage(
                "--drops cannot be used with --events: --drops disconnects devices, which would then \
                 miss the events",
            );
        }

        let most = |size: usize, least: usize| (least..=EVENT_BYTES_MAX * 2).contains(&size);
        if !most(self.size, 200) || !most(self.reply_size, 120) || !most(self.update_size, 240) {
            return usage(
                "sizes must be at most 32 MiB, and at least 200 bytes for --size, 120 for --reply-size and 240 \
                 for --update-size",
            );
        }
        Ok(())
    }
}

/// The attribute that a filter restricts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum FilterAttribute {
    /// Each subscription filters on a different session
    Session,
    /// Each subscription filters on a different agent
    Agent,
    /// Each subscription filters on a different event type
    Type,
    /// Each subscription filters on a different subject
    Subject,
}

impl FilterAttribute {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Session => "session",
            Self::Agent => "agent",
            Self::Type => "type",
            Self::Subject => "subject",
        }
    }
}

/// The transport of consumers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Binding {
    /// Server-sent events
    Sse,
    /// WebSocket
    Ws,
    /// Half SSE and half WebSocket
    Mix,
}

/// The transport of publishers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum PublishTransport {
    Http,
    Ws,
}

/// The sessions that each consumer subscribes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Filter {
    All,
    Sessions(u32),
}

fn parse_filter(text: &str) -> Result<Filter, String> {
    match text {
        "all" => Ok(Filter::All),
        "one" => Ok(Filter::Sessions(1)),
        count => match count.parse() {
            Ok(count @ 1..) => Ok(Filter::Sessions(count)),
            _ => Err("expected `all`, `one` or a positive number of sessions".into()),
        },
    }
}

/// Consumer options.
#[derive(Debug, Clone, Args)]
pub(crate) struct ConsumerArgs {
    /// Number of consumers
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=i64::from(CONSUMERS_MAX)))]
    pub(crate) consumers: u32,
    /// Transport that consumers use
    #[arg(long, value_enum, default_value_t = Binding::Sse)]
    pub(crate) binding: Binding,
    /// Which sessions each consumer subscribes to: `all`, `one`, or a count such as 10
    #[arg(long, default_value = "all", value_parser = parse_filter)]
    pub(crate) filter: Filter,
    /// Give every consumer a different filter, without changing which events it receives
    #[arg(long)]
    pub(crate) distinct_filters: bool,
    /// Offer compression: gzip for SSE, permessage-deflate for WebSocket
    #[arg(long)]
    pub(crate) compress: bool,
    /// Subscribe with a cursor, and resume from it instead of from each session's position. In `slow`, stalled
    /// consumers must then receive every event that the relay still holds
    #[arg(long)]
    pub(crate) cursor: bool,
}

impl ConsumerArgs {
    /// Validates these options for a run with this many `sessions` and `dashboards`.
    pub(crate) fn validate(&self, sessions: u32, dashboards: u32) -> Result<(), Failure> {
        let followed = match self.filter {
            Filter::All => sessions,
            Filter::Sessions(count) => count,
        };
        if followed > sessions {
            return Err(Failure::Usage("--filter: must not exceed --sessions".into()));
        }

        let pairs = u64::from(self.consumers) * u64::from(followed) + u64::from(dashboards) * u64::from(sessions);
        if pairs > TRACKED_PAIRS_MAX {
            let flag = if dashboards > 0 { "--dashboards" } else { "--consumers" };
            return Err(Failure::Usage(format!(
                "aep-load cannot track this many consumers and sessions; lower {flag} or --sessions"
            )));
        }
        Ok(())
    }
}

/// Consumers in addition to `--consumers`, with the same options.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct BackgroundConsumerArgs {
    /// Number of additional consumers that follow every session and have their own latency figures
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(..=i64::from(CONSUMERS_MAX)))]
    pub(crate) dashboards: u32,
    /// Number of additional consumers whose filter matches no event
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(..=100_000))]
    pub(crate) quiet: u32,
    /// Number of additional consumers that join per second while events are measured
    #[arg(long, value_name = "RATE", value_parser = parse_positive)]
    pub(crate) joins: Option<f64>,
}

impl BackgroundConsumerArgs {
    /// Returns how many consumers join if the run takes its whole `--duration`.
    pub(crate) fn joining_consumer_count(&self, pace: &PaceArgs) -> u32 {
        (self.joins.unwrap_or(0.0) * pace.duration.as_secs_f64()).ceil() as u32
    }
}

fn parse_positive(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|number: &f64| *number > 0.0 && number.is_finite()).ok_or("expected a number above 0")
}

/// Options for the volume and rate of publishing.
#[derive(Debug, Clone, Args)]
pub(crate) struct PaceArgs {
    /// Number of publishers
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) publishers: u32,
    /// Events per batch
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) batch: u32,
    /// Size of each event, in bytes or with a unit such as 4KiB
    #[arg(long, default_value_t = 300, value_parser = parse_size)]
    pub(crate) size: usize,
    /// Total events per second across all publishers (default: as fast as the server accepts them)
    #[arg(long)]
    pub(crate) rate: Option<f64>,
    /// Maximum number of published events that have not yet reached all consumers (default: unlimited)
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) window: Option<u64>,
    /// How long to publish, such as 500ms or 2s
    #[arg(long, default_value = "10s", value_parser = parse_duration, value_name = "TIME")]
    pub(crate) duration: Duration,
    /// Stop after this many events, even if --duration has not elapsed. A run that needs longer than the default
    /// --duration is incomplete
    #[arg(long)]
    pub(crate) events: Option<u64>,
    /// How long to publish before anything is measured, such as 500ms or 2s
    #[arg(long, default_value = "0s", value_parser = parse_duration, value_name = "TIME")]
    pub(crate) warmup: Duration,
}

impl PaceArgs {
    /// Validates these options. `least` is the minimum event size in bytes.
    fn validate(&self, least: usize) -> Result<(), Failure> {
        let usage = |what: &str| Err(Failure::Usage(what.into()));
        if self.size > EVENT_BYTES_MAX {
            return usage("--size: must be at most 16 MiB");
        }
        if self.size < least {
            return usage(&format!("--size: must be at least {least} bytes to fit the event's attributes"));
        }
        if self.rate.is_some_and(|rate| !(rate > 0.0 && rate.is_finite())) {
            return usage("--rate: must be greater than 0");
        }
        if self.window.is_some_and(|window| window < u64::from(self.batch)) {
            return usage("--window: must be at least as large as --batch");
        }
        Ok(())
    }
}

/// Publisher options.
#[derive(Debug, Clone, Args)]
pub(crate) struct LoadArgs {
    #[command(flatten)]
    pub(crate) pace: PaceArgs,
    /// Transport that publishers use
    #[arg(long, value_enum, default_value_t = PublishTransport::Http)]
    pub(crate) publish: PublishTransport,
    /// Number of sessions (default: one per publisher, or as many as --trace has or --filter needs)
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(crate) sessions: Option<u32>,
    /// Type of the events
    #[arg(long = "type", default_value = "tool.output", value_name = "TYPE")]
    pub(crate) event_type: String,
    /// Severity of the events (default: omit the attribute)
    #[arg(long)]
    pub(crate) severity: Option<String>,
    /// Replay the events in this JSONL file instead of generating events
    #[arg(long, value_name = "FILE", value_parser = Trace::open, conflicts_with_all = ["size", "event_type", "severity"])]
    pub(crate) trace: Option<Arc<Trace>>,
    /// Keep the recorded pauses between each session's events. All sessions of the trace run at the same time
    #[arg(long, requires = "trace", conflicts_with_all = ["rate", "batch"])]
    pub(crate) recorded_timing: bool,
    /// Divide the recorded pauses by this factor
    #[arg(long, value_name = "FACTOR", default_value_t = 1.0, value_parser = parse_positive, requires = "recorded_timing")]
    pub(crate) speed: f64,
}

impl LoadArgs {
    /// Returns the attributes of generated events.
    pub(crate) fn event_attributes<'a>(&'a self, session_prefix: &'a str) -> Attributes<'a> {
        Attributes { kind: &self.event_type, severity: self.severity.as_deref(), session_prefix }
    }

    /// Validates these options and returns the number of sessions to publish to.
    pub(crate) fn validated_session_count(
        &self,
        consumers: Option<&ConsumerArgs>,
        session_prefix: &str,
    ) -> Result<u32, Failure> {
        let usage = |what: &str| Err(Failure::Usage(what.into()));
        let needed = match consumers.map(|consumers| (consumers.filter, consumers.consumers)) {
            Some((Filter::Sessions(count), consumers)) => count.saturating_mul(consumers).min(1_000_000),
            _ => 1,
        };
        let recorded = self.trace.as_ref().map_or(1, |trace| trace.session_count());
        let sessions = self.sessions.unwrap_or(self.pace.publishers.max(needed).max(recorded));
        if sessions < self.pace.publishers {
            return usage("--sessions: must be at least --publishers, because publishers do not share sessions");
        }

        if let Some(consumers) = consumers {
            consumers.validate(sessions, 0)?;
        }

        if !self.event_type.contains('.') {
            return usage("--type: an event type must contain a dot, as in tool.output");
        }
        let least =
            if self.trace.is_some() { 0 } else { event_bytes_min(sessions, self.event_attributes(session_prefix)) };
        self.pace.validate(least)?;
        Ok(sessions)
    }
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
