//! The joins and the latencies of a crowd's viewers, which are reported apart from those already watching.

use std::time::Duration;

use hdrhistogram::Histogram;

use super::{Report, p99_us};
use crate::load::arguments::JoinArgs;
use crate::load::consumers::ViewerStats;
use crate::load::schedule_stats::{OVERDUE_GRACE, p99};
use crate::load::unit_format::format_duration;

/// Without `--join-p99`, the joins count as slow if their p99 exceeds this.
const ACCEPTABLE_JOIN: Duration = Duration::from_secs(1);
const PACING_NOTE: &str = "the relay paces the replays of anonymous clients by address, and aep-load's viewers share \
    theirs; raise AEP_ANONYMOUS_READ_RATE for the run, or add addresses with --source";
const SHORT_JOIN_NOTE: &str = "a join is also short if the viewers may not read the run's sessions (check \
    --session-prefix), or if the relay holds fewer than --last of their events (check AEP_BUFFER and AEP_BUFFER_BYTES)";

impl Report {
    /// Adds the joins. `joining` is the time until the last viewer was live, and the server's CPU time in it.
    pub(crate) fn add_join_stats(&mut self, viewers: &ViewerStats, joining: Option<(Duration, Option<Duration>)>) {
        let joined = (viewers.fast.joins.len() + viewers.slow.joins.len()) as f64;
        self.add_figure("joined", joined);
        self.add_rare_count("slow_joined", viewers.slow.joins.len());
        self.add_figure("replayed", viewers.replayed as f64);
        self.add_figure("wrong_joins", viewers.wrong_joins as f64);
        if viewers.wrong_joins > 0 {
            self.add_error(format!("{} joins did not start with the newest events", viewers.wrong_joins));
            self.has_corruption = true;
            self.notes.push(SHORT_JOIN_NOTE.into());
        }

        if let Some((time, cpu)) = joining {
            self.add_figure("joining_s", time.as_secs_f64());
            self.add_figure("joined_per_s", joined / time.as_secs_f64());
            if let Some(cpu) = cpu {
                self.add_server_figure("server_cpu_us_per_join", cpu.as_secs_f64() * 1e6 / joined);
            }
        }

        for (name, label, times) in [("slow_join", "slow links", &viewers.slow), ("join", "viewers", &viewers.fast)] {
            if !times.joins.is_empty() {
                self.add_percentiles(name, &times.joins);
                self.curves.push(("Time until live", (label, times.joins.clone())));
            }
        }
        if !viewers.connect_delay.is_empty() {
            self.add_figure("join_lag_p99_us", p99_us(&viewers.connect_delay));
        }
    }

    /// Adds the latencies of the viewers once they are live. Call it after adding those of the other consumers.
    pub(crate) fn add_viewer_latency(&mut self, viewers: &ViewerStats) {
        for (name, times) in [("viewer_latency", &viewers.fast), ("slow_latency", &viewers.slow)] {
            if !times.latency.is_empty() {
                self.add_percentiles(name, &times.latency);
            }
        }

        // The last curve is drawn as the main one.
        if let Some((title, (_, watching))) = self.curves.pop_if(|_| self.times.is_some()) {
            self.curves.push((title, ("viewers who joined", viewers.fast.latency.clone())));
            self.curves.push((title, ("already watching", watching)));
        }
    }

    /// Compares the viewers that are not on slow links with `--join-p99` and with the latency limit `p99_max`.
    pub(crate) fn evaluate_viewers(&mut self, viewers: &ViewerStats, p99_max: Option<Duration>, joins: &JoinArgs) {
        self.evaluate_viewer_p99("viewer p99", &viewers.fast.latency, p99_max);
        self.evaluate_viewer_p99("join p99", &viewers.fast.joins, joins.join_p99);
        if joins.join_p99.is_some() && viewers.fast.joins.is_empty() {
            let why = "--join-p99 cannot be checked, because every viewer is on a slow link";
            self.incomplete.get_or_insert_with(|| why.into());
        }
        if joins.anonymous && joins.last > 0 && p99(&viewers.fast.joins) > joins.join_p99.unwrap_or(ACCEPTABLE_JOIN) {
            self.notes.push(PACING_NOTE.into());
        }

        let delay = p99(&viewers.connect_delay);
        if delay > OVERDUE_GRACE {
            let what = format!("aep-load connected its viewers {} late (p99)", format_duration(delay));
            self.mark_too_slow(what.clone());
            self.viewer_miss = Some([delay, OVERDUE_GRACE]);
            if let Some(schedule) = &mut self.schedule {
                schedule.generator_limit = Some((delay, what));
            }
        }
    }

    fn evaluate_viewer_p99(&mut self, name: &str, times: &Histogram<u64>, limit: Option<Duration>) {
        let p99 = p99(times);
        if let Some(limit) = limit.filter(|limit| p99 > *limit) {
            self.mark_too_slow(format!("{name} {} exceeds {}", format_duration(p99), format_duration(limit)));
            self.viewer_miss = Some([p99, limit]);
        }
    }
}
