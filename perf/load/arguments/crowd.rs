//! The options of the `crowd` scenario, and of `capacity --viewers`.

use std::time::Duration;

use clap::Args;

use super::{CONSUMERS_MAX, ConsumerArgs, Filter, LoadArgs};
use crate::load::failure::Failure;
use crate::load::jwt::JwtArgs;
use crate::load::values::{parse_duration, parse_latency, parse_size};

/// Events per second without `--rate`.
const DEFAULT_RATE: f64 = 10.0;
/// The least number of events per session without `--preload`.
const DEFAULT_PRELOAD_MIN: u64 = 100;
/// The most sessions that a join with `cursor=last-N` may name.
const JOINED_SESSIONS_MAX: u32 = 100;

/// Options of the `crowd` scenario.
#[derive(Debug, Clone, Args)]
pub(crate) struct CrowdArgs {
    /// Number of viewers that join during the run
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=i64::from(CONSUMERS_MAX)))]
    pub(crate) viewers: u32,
    #[command(flatten)]
    pub(crate) consumers: ConsumerArgs,
    #[command(flatten)]
    pub(crate) load: LoadArgs,
    #[command(flatten)]
    pub(crate) joins: JoinArgs,
    #[command(flatten)]
    pub(crate) jwt: JwtArgs,
}

/// When and how viewers join.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Options of viewers")]
pub(crate) struct JoinArgs {
    /// Spread the joins evenly over this time, from the start of the measurement (default: half of --duration)
    #[arg(long, value_parser = parse_duration, value_name = "TIME")]
    pub(crate) join_within: Option<Duration>,
    /// Join with the newest N events of each session (cursor=last-N). With 0, join with cursor=now
    #[arg(long, default_value_t = 50, value_name = "N", value_parser = clap::value_parser!(u64).range(..=1000))]
    pub(crate) last: u64,
    /// Number of events to publish before any viewer connects (default: for each session, twice --last and at least 100)
    #[arg(long, value_parser = clap::value_parser!(u64).range(..=10_000_000))]
    pub(crate) preload: Option<u64>,
    /// Connect the viewers and the consumers without a token. Publishers still send theirs
    #[arg(long, conflicts_with = "jwt_secret_file")]
    pub(crate) anonymous: bool,
    /// Fraction of the viewers that are on a slow link, from 0 to 1
    #[arg(long, default_value_t = 0.0, value_parser = parse_share, value_name = "FRACTION")]
    pub(crate) slow_share: f64,
    /// Bytes per second that a viewer on a slow link reads, such as 80kB
    #[arg(long, default_value = "80kB", value_parser = parse_byte_rate, value_name = "SIZE", requires = "slow_share")]
    pub(crate) slow_rate: usize,
    /// Exit with status 3 if the 99th percentile of the time from connecting to being live exceeds this time. Viewers
    /// on slow links do not count (default for `capacity`: 1s)
    #[arg(long, value_parser = parse_latency, value_name = "TIME")]
    pub(crate) join_p99: Option<Duration>,
}

impl CrowdArgs {
    /// Returns these options with a rate, a number of sessions and a time for the joins.
    pub(crate) fn with_defaults(&self) -> Self {
        let mut crowd = self.clone();
        let Self { consumers, load, joins, .. } = &mut crowd;
        consumers.cursor = true;
        if !load.recorded_timing {
            load.pace.rate.get_or_insert(DEFAULT_RATE);
        }

        // Unlike the consumers of other scenarios, a crowd shares its sessions even with `--filter one`.
        let followed = if let Filter::Sessions(count) = consumers.filter { count } else { 1 };
        let recorded = load.trace.as_ref().map_or(1, |trace| trace.session_count());
        load.sessions.get_or_insert(load.pace.publishers.max(followed).max(recorded));
        joins.join_within.get_or_insert(load.pace.duration / 2);
        crowd
    }

    /// Returns the options of the consumers and the viewers together.
    pub(crate) fn all_consumers(&self) -> ConsumerArgs {
        ConsumerArgs { consumers: self.consumers.consumers + self.viewers, ..self.consumers.clone() }
    }

    pub(crate) fn preloaded_event_count(&self, sessions: u32) -> u64 {
        self.joins.preload.unwrap_or((2 * self.joins.last).max(DEFAULT_PRELOAD_MIN) * u64::from(sessions))
    }

    /// Validates options that [have their defaults](Self::with_defaults), and returns the number of sessions.
    pub(crate) fn validated_session_count(&self, session_prefix: &str) -> Result<u32, Failure> {
        let usage = |what: &str| Err(Failure::Usage(what.into()));
        let pace = &self.load.pace;
        if pace.events.is_some() || pace.window.is_some() {
            return usage("a crowd's events follow --rate for the whole --duration; remove --events and --window");
        }
        if self.joins.join_within > Some(pace.duration) {
            return usage("--join-within: must not exceed --duration");
        }

        let sessions = self.load.validated_session_count(Some(&self.all_consumers()), session_prefix)?;
        let followed = if let Filter::Sessions(count) = self.consumers.filter { count } else { sessions };
        if followed + u32::from(self.consumers.distinct_filters) > JOINED_SESSIONS_MAX {
            return usage(&format!("--filter: a viewer can name at most {JOINED_SESSIONS_MAX} sessions; try `one`"));
        }
        Ok(sessions)
    }
}

fn parse_share(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|share| (0.0..=1.0).contains(share)).ok_or("expected a fraction from 0 to 1, such as 0.1")
}

fn parse_byte_rate(text: &str) -> Result<usize, &'static str> {
    Some(parse_size(text)?).filter(|bytes| *bytes >= 1000).ok_or("expected at least 1kB")
}
