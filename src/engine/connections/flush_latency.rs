//! Measures how long consumers wait on one flush list, for the `delivery_seconds` metric.
//!
//! The list is FIFO, so it is enough to count how many consumers joined in each iteration. Nothing is stored per
//! consumer. Time spent waiting for a full socket is not included; the `lagging` metric covers that.

use std::collections::VecDeque;
use std::time::Duration;

use crate::ops::metrics::Histogram;

#[derive(Debug, Default)]
pub(super) struct FlushLatency {
    /// Each iteration's start, and how many consumers that joined in it are still waiting. Oldest first.
    waiting: VecDeque<(Duration, usize)>,
    /// The total number of consumers in `waiting`.
    count: usize,
    /// The consumers written in this iteration.
    written: usize,
}

impl FlushLatency {
    /// Records the length of the flush list at the start of a flush.
    pub(super) fn begin_flush(&mut self, iteration_began: Duration, consumers: usize) {
        if consumers > self.count {
            self.waiting.push_back((iteration_began, consumers - self.count));
            self.count = consumers;
        }
    }

    pub(super) const fn end_flush(&mut self, written: usize) {
        self.written += written;
    }

    /// Returns whether this iteration has written any consumer.
    pub(super) const fn has_written(&self) -> bool {
        self.written > 0
    }

    /// Adds the waits of the consumers written in this iteration to `times`.
    pub(super) fn end_iteration(&mut self, now: Duration, times: &Histogram) {
        while self.written > 0 {
            let Some((since, consumers)) = self.waiting.front_mut() else { break };
            let these = self.written.min(*consumers);
            times.observe_each(now.saturating_sub(*since), these as u64);
            *consumers -= these;
            self.count -= these;
            self.written -= these;
            if *consumers == 0 {
                self.waiting.pop_front();
            }
        }
        self.written = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::metrics::{Format, Metrics};

    #[test]
    fn latency_counts_from_the_iteration_that_queued_the_consumer() {
        let metrics = Metrics::new(1);
        let ms = Duration::from_millis;
        let times = &metrics.core(0).delivery_seconds;
        let mut waits = FlushLatency::default();
        // 300 join at 0 ms and 50 more at 10 ms. 200 are written by 9 ms, and the others by 19 ms.
        waits.begin_flush(ms(0), 300);
        waits.end_flush(200);
        waits.end_iteration(ms(9), times);
        waits.begin_flush(ms(10), 150);
        waits.end_flush(150);
        waits.end_iteration(ms(19), times);
        waits.end_iteration(ms(90), times);
        let text = metrics.exposition(Format::Text);
        for (end, count) in [("0.005", 0), ("0.01", 250), ("0.02", 350)] {
            let line = format!("aep_relay_delivery_seconds_bucket{{le=\"{end}\"}} {count}\n");
            assert!(text.contains(&line), "{line}{text}");
        }
        assert!(text.contains("aep_relay_delivery_seconds_sum 4.15\n"), "{text}");
    }
}
