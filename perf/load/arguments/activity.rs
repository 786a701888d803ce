//! The flags of the consumers and publishers that several scenarios share.

use std::sync::Arc;
use std::time::Duration;

use clap::{Args, ValueEnum};

use super::{CONSUMERS_MAX, TRACKED_PAIRS_MAX};
use crate::load::event::trace::Trace;
use crate::load::event::{Attributes, EVENT_BYTES_MAX, event_bytes_min};
use crate::load::failure::Failure;
use crate::load::values::{parse_duration, parse_size};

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
    pub(super) fn validate(&self, least: usize) -> Result<(), Failure> {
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
