//! How well a phase kept to its schedule, and what held it back.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::Serialize;

use super::network_probe::Congestion;
use super::unit_format::format_duration;

/// How long after the end of a phase an overdue event may still be sent. Later ones are reported as not sent.
pub(crate) const OVERDUE_GRACE: Duration = Duration::from_secs(1);
/// The fraction of the time from which a thread that runs or waits for a CPU counts as saturated.
pub(crate) const BUSY: f64 = 0.9;
/// A busy consumer thread explains a delay of up to this many of its passes over its sockets. It is also busy when it
/// keeps up with a saturated server, but its passes are then short.
const READ_PASSES_MAX: u32 = 20;
/// The queueing delay and the packet loss from which the network counts as congested.
const QUEUEING_MAX: Duration = Duration::from_millis(5);
const LOSS_MAX: f64 = 0.01;
/// A server whose busiest thread is below this fraction had CPU time to spare.
const SERVER_IDLE: f64 = 0.5;
/// A response that is less late than this may be due to a pause of either machine.
const RESPONSE_DELAY_MIN: Duration = Duration::from_millis(100);

/// The measurements of a phase in which events were due at set times.
#[derive(Debug, Clone, Default)]
pub(crate) struct ScheduleStats {
    /// Events that were sent, the time in which they were due, and the time until the last one had arrived.
    pub(crate) sent: u64,
    pub(crate) planned_seconds: f64,
    pub(crate) taken_seconds: f64,
    /// Events that were due but never sent.
    pub(crate) not_sent: u64,
    /// Whether events were still undelivered at the end, or had been dropped.
    pub(crate) is_stalled: bool,
    /// Whether the phase was ended by something other than its load, such as a signal or a refused token.
    pub(crate) is_interrupted: bool,
    /// Set if the generator's settings cannot produce the load: the delay that this explains, and the reason.
    pub(crate) generator_limit: Option<(Duration, String)>,
    /// How often publishers had to reconnect.
    pub(crate) reconnects: u64,
    /// The p99 of the time from when the generator could send an event until it did.
    pub(crate) send_delay: Duration,
    /// The fraction of the time in which the generator's busiest thread ran or waited for a CPU.
    pub(crate) runnable: f64,
    /// The same for the server's busiest thread, if `--pid` was given.
    pub(crate) server_runnable: Option<f64>,
    /// The p99 of the time from when a batch was due until the server answered it.
    pub(crate) response_time: Duration,
    /// If only consumer threads can be saturated: the longest time that one needed to read all its sockets.
    pub(crate) read_pass: Option<Duration>,
    /// How many times more publishers the rate needs, if each connection is what limits it.
    pub(crate) publishers_factor: Option<f64>,
    /// The time for a trivial request without load.
    pub(crate) round_trip: Duration,
    pub(crate) congestion: Congestion,
}

/// The part of a test that limited it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Bottleneck {
    Server,
    Network,
    Generator,
    /// No measurement points to one of the others.
    Unknown,
}

impl Bottleneck {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Network => "network",
            Self::Generator => "generator",
            Self::Unknown => "limit unknown",
        }
    }
}

impl ScheduleStats {
    /// Returns the JSON key and the value of the measurements that only a bottleneck's evidence shows.
    pub(crate) fn evidence_figures(&self) -> impl Iterator<Item = (&'static str, f64)> {
        let micros = |time: Duration| time.as_nanos() as f64 / 1e3;
        let figures = [
            ("generator_runnable_share", self.runnable),
            ("response_p99_us", micros(self.response_time)),
            ("handshake_delay_us", micros(self.congestion.queueing)),
            ("retransmitted_share", self.congestion.loss),
        ];
        figures.into_iter().chain(self.server_runnable.map(|share| ("server_runnable_share", share)))
    }

    /// Returns what caused the latency `p99`, and the evidence for it. Returns `None` if all events went out and
    /// arrived, with a p99 of at most `acceptable`.
    pub(crate) fn bottleneck(&self, p99: Duration, acceptable: Duration) -> Option<(Bottleneck, String)> {
        let lacks_events = (self.not_sent > 0 || self.is_stalled) && !self.is_interrupted;
        if !lacks_events && p99 <= acceptable {
            return None;
        }

        // Events that never arrived have no latency, but were at least this late.
        let delay = if lacks_events { p99.max(OVERDUE_GRACE) } else { p99 };
        let Self { send_delay, runnable, round_trip, congestion: Congestion { queueing, loss }, .. } = *self;
        let own_limit = self.generator_limit.as_ref().filter(|(explained, _)| *explained >= p99 / 2);

        Some(if let Some((_, reason)) = own_limit {
            (Bottleneck::Generator, reason.clone())
        } else if runnable >= BUSY && self.read_pass.is_none_or(|pass| pass * READ_PASSES_MAX >= delay) {
            (Bottleneck::Generator, "a thread of aep-load needed all of a CPU; give it more or faster CPUs".into())
        } else if send_delay * 2 >= delay {
            (Bottleneck::Generator, format!("aep-load itself sent events {} late (p99)", format_duration(send_delay)))
        } else if round_trip * 2 >= delay || round_trip > acceptable {
            (Bottleneck::Network, format!("a round trip takes {} even without load", format_duration(round_trip)))
        } else if queueing >= QUEUEING_MAX {
            (Bottleneck::Network, format!("under load, a TCP handshake took {} longer", format_duration(queueing)))
        } else if loss >= LOSS_MAX {
            let evidence = format!(
                "{:.1} % of this machine's TCP segments were retransmitted or arrived out of order; that is not the \
                 packet loss rate, because the segments that overtake a lost one count too",
                loss * 100.0
            );
            (Bottleneck::Network, evidence)
        } else {
            self.server_evidence(delay)
        })
    }

    /// Returns whether the server explains a `delay` that the generator and the network do not, and the evidence.
    fn server_evidence(&self, delay: Duration) -> (Bottleneck, String) {
        let server = |what: &str| (Bottleneck::Server, format!("it, or a proxy in front of it, {what}"));
        let unknown = |what: &str| (Bottleneck::Unknown, format!("aep-load and the network kept up, {what}"));
        let busy = |share: f64| format!("busiest thread ran or waited for a CPU {:.1} % of the time", share * 100.0);
        let response_delay = self.response_time.saturating_sub(self.round_trip);
        match self.server_runnable {
            Some(share) if share >= BUSY => (Bottleneck::Server, format!("its {}", busy(share))),
            _ if self.is_stalled && !self.is_interrupted => server("refused or lost events, or stopped answering"),
            Some(share) if share < SERVER_IDLE => {
                unknown(&format!("and the server's {}; look for a slow disk, a proxy or a pause", busy(share)))
            }
            _ if self.not_sent > 0 && !self.is_interrupted => server("did not accept events as fast as they were due"),
            _ if response_delay >= RESPONSE_DELAY_MIN.max(delay / 2) => {
                server(&format!("took {} to answer publishers (p99)", format_duration(self.response_time)))
            }
            Some(share) => unknown(&format!("and the server's {}", busy(share))),
            None => unknown("and nothing points to the server; --pid measures a local server's CPU use"),
        }
    }
}

/// Returns the 99th percentile of a histogram of nanoseconds.
pub(crate) fn p99(nanoseconds: &Histogram<u64>) -> Duration {
    Duration::from_nanos(nanoseconds.value_at_percentile(99.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn the_evidence_for_a_lossy_link_says_what_it_counts() {
        let congestion = Congestion { queueing: ms(0), loss: 0.242 };
        let (_, evidence) =
            ScheduleStats { congestion, ..ScheduleStats::default() }.bottleneck(ms(500), ms(30)).unwrap();
        assert!(evidence.starts_with("24.2 % of this machine's TCP segments were retransmitted or"), "{evidence}");
        assert!(evidence.contains("not the packet loss rate"), "{evidence}");
    }

    #[test]
    fn the_bottleneck_is_the_part_that_explains_the_delay() {
        use Bottleneck::{Generator, Network, Server, Unknown};
        let calm =
            || ScheduleStats { send_delay: ms(3), round_trip: ms(20), runnable: 0.5, ..ScheduleStats::default() };
        let congested = |queueing, loss| ScheduleStats { congestion: Congestion { queueing, loss }, ..calm() };
        let answering = |time, server_runnable| ScheduleStats { response_time: ms(time), server_runnable, ..calm() };

        for (schedule, p99, expected) in [
            (calm(), 25, None),
            (ScheduleStats { runnable: 1.0, ..calm() }, 25, None),
            (ScheduleStats { not_sent: 1, is_interrupted: true, ..calm() }, 25, None),
            (calm(), 35, Some(Network)),
            (calm(), 500, Some(Unknown)),
            (answering(500, None), 500, Some(Server)),
            (answering(500, Some(0.7)), 500, Some(Server)),
            (answering(500, Some(0.025)), 500, Some(Unknown)),
            (answering(150, None), 500, Some(Unknown)),
            (answering(60, None), 60, Some(Unknown)),
            (answering(20, Some(0.7)), 500, Some(Unknown)),
            (answering(20, Some(0.95)), 500, Some(Server)),
            (ScheduleStats { is_stalled: true, ..answering(20, Some(0.025)) }, 5, Some(Server)),
            (ScheduleStats { not_sent: 1, ..calm() }, 5, Some(Server)),
            (ScheduleStats { is_stalled: true, ..calm() }, 5, Some(Server)),
            (ScheduleStats { runnable: 0.95, ..calm() }, 500, Some(Generator)),
            (ScheduleStats { runnable: 0.95, read_pass: Some(ms(100)), ..calm() }, 500, Some(Generator)),
            (ScheduleStats { runnable: 0.95, read_pass: Some(ms(5)), ..calm() }, 500, Some(Unknown)),
            (ScheduleStats { send_delay: ms(300), ..calm() }, 500, Some(Generator)),
            (congested(ms(40), 0.0), 500, Some(Network)),
            (congested(ms(1), 0.03), 500, Some(Network)),
            (congested(ms(1), 0.001), 500, Some(Unknown)),
        ] {
            let found = schedule.bottleneck(ms(p99), ms(30)).map(|(bottleneck, _)| bottleneck);
            assert_eq!(found, expected, "{schedule:?} with {p99} ms");
        }
    }
}
