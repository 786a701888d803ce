//! The flags of the `sessions` scenario.

use std::time::Duration;

use clap::Args;

use super::{PaceArgs, TRACKED_PAIRS_MAX};
use crate::load::event::session_workload;
use crate::load::failure::Failure;
use crate::load::values::parse_duration;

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
