//! Runs the publishers on a few threads, which follow one schedule.
//!
//! Without a rate, each publisher has one batch in flight. At a fixed rate, it sends without waiting for responses.
//! Events are then stamped with their due time however late they are sent, so backpressure shows up as latency (no
//! coordinated omission), and events that are never sent are counted. The generator's own delay, from when a batch
//! could be sent, is recorded separately to show whether the generator was the bottleneck.

pub(crate) mod connection;
mod phase;
mod publisher;
mod responses;
mod stats;
mod trace_schedule;
mod worker;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use super::arguments::PublishTransport;
use super::event::EventSource;
use super::failure::Failure;
use super::process_stats::{self, ThreadTime};
use super::run_state::RunState;
use super::target_server::Target;

pub(crate) use phase::Pace;
use phase::Phase;
pub(crate) use stats::PublisherStats;
use worker::PublisherWorker;

/// The configuration of a run's publishers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PublisherPlan {
    pub(crate) count: usize,
    /// Publisher number `n` runs on thread `n % threads`.
    pub(crate) threads: usize,
    pub(crate) transport: PublishTransport,
    pub(crate) stall_timeout: Duration,
}

#[derive(Debug)]
pub(crate) struct Publishers {
    shared: Arc<RunState>,
    count: usize,
    workers: Vec<PublisherWorker>,
    /// The measurements of the latest phase.
    pub(crate) stats: PublisherStats,
}

impl Publishers {
    /// Connects the publishers and divides the sessions among them.
    pub(crate) fn new(
        target: &Arc<Target>,
        shared: &Arc<RunState>,
        source: EventSource,
        plan: PublisherPlan,
    ) -> Result<Self, Failure> {
        let source = Arc::new(source);
        let workers = (0..plan.threads).map(|thread| PublisherWorker::new(target, shared, &source, plan, thread));
        let workers = workers.collect::<Result<_, _>>()?;
        Ok(Self { shared: Arc::clone(shared), count: plan.count, workers, stats: PublisherStats::new() })
    }

    /// Publishes at `pace` from the time `start`, and returns when every batch that was sent has been answered.
    pub(crate) fn publish_at_pace(&mut self, pace: &Pace, start: u64, round_trip: Duration) -> Result<(), Failure> {
        let phase = Phase::new(pace, start, &self.shared, self.count, round_trip);
        let publish = |worker: &mut PublisherWorker| {
            let result = worker.publish(pace, phase.clone());
            if result.is_err() {
                self.shared.stop_publishing();
            }
            (result, process_stats::current_thread_time())
        };

        let (results, thread_times): (Vec<_>, Vec<_>) = std::thread::scope(|scope| {
            let threads: Vec<_> = self.workers.iter_mut().map(|worker| scope.spawn(move || publish(worker))).collect();
            let died = |_| (Err(thread_panic_failure()), ThreadTime::default());
            threads.into_iter().map(|thread| thread.join().unwrap_or_else(died)).unzip()
        });

        self.stats.period = phase.batch_interval();
        self.stats.thread_times = thread_times;
        results.into_iter().collect()
    }

    /// Clears the measurements. Call it before a phase's clock starts, because it would delay the first events.
    pub(crate) fn reset_stats(&mut self) {
        self.stats = PublisherStats::new();
        for worker in &mut self.workers {
            worker.stats = PublisherStats::new();
        }
    }

    /// Sums the threads' measurements. Call it after a phase's clock has stopped, because it would lower the rates.
    pub(crate) fn merge_thread_stats(&mut self) {
        for worker in &self.workers {
            self.stats.add(&worker.stats);
        }
    }
}

pub(crate) fn thread_panic_failure() -> Failure {
    Failure::Local("a publishing thread", io::Error::other("the thread panicked"))
}
