//! Per-second statistics for `/live` and the admin page's charts: counter rates, and gauges at the end of each second.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::SystemTime;

use crate::base::time::Now;
use crate::ops::metrics::{ConnectionKind, CoreMetrics, Histogram, Label, LaggingOver};
use crate::protocol::moment::unix_millis;
use crate::wire::json::{ObjectWriter, array};

use super::relay_handles::RelayHandles;
use super::state_endpoint;
use super::store_failures::StoreFailures;
use super::tail::TailTraffic;

/// The number of samples retained.
const SECONDS: usize = 300;

type CounterReader = fn(&CoreMetrics) -> u64;

/// The counters that are reported as rates per second.
const COUNTED: [(&str, CounterReader); 7] = [
    ("events_in", |core| core.events_in.value()),
    ("deliveries", |core| core.deliveries.value()),
    ("bytes_in", |core| core.network_receive_bytes.value()),
    ("bytes_out", |core| core.network_transmit_bytes.value()),
    ("dropped", |core| core.dropped.value()),
    ("cut", |core| core.slow_consumers.value()),
    ("gaps", |core| core.replay_exhausted.value()),
];

/// The recent samples as JSON, and the totals needed to compute the next one.
#[derive(Debug)]
pub(super) struct StatsHistory {
    seconds: VecDeque<Vec<u8>>,
    cores: Vec<Arc<CoreMetrics>>,
    tail_traffic: Arc<TailTraffic>,
    /// The totals at the last sample, in the order of [`COUNTED`].
    counted: [u64; COUNTED.len()],
    /// The delivery latency histogram at the last sample.
    delivered: Vec<u64>,
    /// Each core's total busy time at the last sample, in microseconds.
    busy: Vec<u64>,
    /// Each core's utilization during the last second.
    busy_percent: Vec<u64>,
    /// The time of the last sample, in milliseconds since 1970.
    at: u64,
}

impl StatsHistory {
    pub(super) fn new(watched: &RelayHandles) -> Self {
        let cores: Vec<_> = (0..watched.cores).map(|core| watched.metrics.core(core)).collect();
        let busy = vec![0; cores.len()];
        let delivered = vec![0; Histogram::ENDS_US.len() + 1];
        let seconds = VecDeque::with_capacity(SECONDS);
        let busy_percent = busy.clone();
        Self {
            seconds,
            cores,
            tail_traffic: Arc::default(),
            counted: [0; COUNTED.len()],
            delivered,
            busy,
            busy_percent,
            at: 0,
        }
    }

    /// Returns the counters in which a `/tail` stream records its traffic.
    pub(super) fn tail_traffic(&self) -> Arc<TailTraffic> {
        Arc::clone(&self.tail_traffic)
    }

    pub(super) fn busy_percent(&self) -> &[u64] {
        &self.busy_percent
    }

    /// Records a sample, and returns its JSON.
    pub(super) fn record_sample(
        &mut self,
        watched: &RelayHandles,
        failures: &StoreFailures,
        now: Now,
        time_of_day: SystemTime,
    ) -> &[u8] {
        let at = unix_millis(time_of_day);
        // Avoid dividing by zero if the wall clock was set back or has not advanced.
        let passed = at.saturating_sub(std::mem::replace(&mut self.at, at)).max(1);
        let mut second = ObjectWriter::with_capacity(768);
        second.number("t", at);

        for ((name, count), before) in COUNTED.iter().zip(&mut self.counted) {
            let total: u64 = self.cores.iter().map(|core| count(core)).sum();
            let to_tails = match *name {
                "deliveries" => self.tail_traffic.events(),
                "bytes_out" => self.tail_traffic.bytes(),
                _ => 0,
            };
            // A tail counts an event shortly after a core does. The total must not fall when the tail catches up.
            let now = total.saturating_sub(to_tails).max(*before);
            // Round up, so that any activity is visible.
            second.number(name, (now.saturating_sub(std::mem::replace(before, now)) * 1000).div_ceil(passed));
        }

        let mut delivered = vec![0; self.delivered.len()];
        for core in &self.cores {
            delivered.iter_mut().zip(core.delivery_seconds.counts()).for_each(|(sum, count)| *sum += count);
        }
        let counts = delivered.iter().zip(&self.delivered).map(|(now, before)| now.saturating_sub(*before).to_string());
        second.raw("delivery_counts", &array(counts));
        self.delivered = delivered;

        let lagging =
            |core: &Arc<CoreMetrics>| LaggingOver::members().next().map_or(0, |least| core.lagging.value(least));
        second.number("lagging", self.cores.iter().map(lagging).sum());

        let mut kinds = ObjectWriter::default();
        for kind in ConnectionKind::members() {
            kinds.number(kind.word(), self.cores.iter().map(|core| core.connections.value(kind)).sum());
        }
        second.raw("connections", &kinds.finish());

        let busy = self.busy.iter_mut().zip(&mut self.busy_percent);
        let cores = self.cores.iter().zip(busy).map(|(core, (before, percent))| {
            let now = core.iteration_seconds.total_us();
            *percent = (now.saturating_sub(std::mem::replace(before, now)) / 10 / passed).min(100);
            state_endpoint::begin_core_json(core, *percent).finish()
        });
        second.raw("cores", &array(cores));

        second.raw("budget", &state_endpoint::limit_usage_json(watched));
        second.raw("ready", if watched.health.is_ready() { b"true" } else { b"false" });
        failures.write_json(&mut second, watched, now);
        second.string("phase", watched.health.phase().as_str());
        second.raw("hanging", &array(watched.health.stuck_cores().map(|core| core.to_string())));

        if self.seconds.len() == SECONDS {
            self.seconds.pop_front();
        }
        self.seconds.push_back(second.finish());
        self.seconds.back().map_or(b"", |second| second)
    }

    /// Returns all samples as the first SSE message of `/live`.
    pub(super) fn initial_sse_message(&self) -> Vec<u8> {
        let seconds: Vec<&[u8]> = self.seconds.iter().map(Vec::as_slice).collect();
        [b"event: history\ndata: [", &seconds.join(&b',')[..], b"]\n\n"].concat()
    }
}
