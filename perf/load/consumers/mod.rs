//! Runs many consumers on a few threads, each with its own `Poll`.
//!
//! [`ConsumerThreads`] distributes the consumers and merges their results. The threads share only [`RunState`] counters.

mod acks;
mod catch_up;
mod connection;
mod consumer;
mod recorder;
mod session_stream_check;
mod viewer;
mod worker;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use hdrhistogram::Histogram;

use super::arguments::{Binding, ConsumerArgs, Filter};
use super::delivery_check::{DeliveryCounts, FollowedSessions};
use super::event::session_workload::SessionWorkload;
use super::event::source_name;
use super::failure::Failure;
use super::latencies::{Latencies, add_histogram};
use super::phase_stats::nanosecond_histogram;
use super::run_state::RunState;
use super::target_server::{Identity, Target};

pub(crate) use catch_up::CatchUpStats;
pub(crate) use connection::{BufferedConnection, ConnectionStatus};
use session_stream_check::DeliveryOutcomes;
pub(crate) use viewer::{JoinPlan, SlowLink, ViewerStats};
use worker::ConsumerWorker;

/// A filter with this many session names fits in the URLs that proxies accept by default.
const LISTED_SESSIONS_MAX: u32 = 64;

/// The configuration of one consumer.
#[derive(Debug, Clone)]
pub(crate) struct ConsumerPlan {
    pub(crate) websocket: bool,
    pub(crate) identity: Identity,
    /// Offers compression.
    pub(crate) compress: bool,
    /// Subscribes and resumes with a cursor.
    pub(crate) uses_cursor: bool,
    pub(crate) follows: FollowedSessions,
    /// The consumer's `attr-match` filters.
    pub(crate) filters: Arc<[String]>,
    /// Records its latencies with those of the dashboards.
    pub(crate) is_dashboard: bool,
    /// Stops reading once subscribed.
    pub(crate) stalls: bool,
    /// Set for a stalled consumer with a cursor: how long it waits for a missing event once it reads again.
    pub(crate) catch_up_timeout: Option<Duration>,
    /// Starts with a replay of the buffered events.
    pub(crate) from_beginning: bool,
    /// Disconnects and resumes after this many events.
    pub(crate) reconnect_every: Option<u64>,
    /// The session to read, on the session transport.
    pub(crate) session_stream: Option<SessionStream>,
    /// Set for a viewer of a crowd.
    pub(crate) join: Option<JoinPlan>,
}

impl ConsumerPlan {
    /// Returns the plan of an SSE consumer that reads live events on one connection.
    pub(crate) fn new(follows: FollowedSessions, filters: Arc<[String]>) -> Self {
        Self {
            websocket: false,
            identity: Identity::Shared,
            compress: false,
            uses_cursor: false,
            follows,
            filters,
            is_dashboard: false,
            stalls: false,
            catch_up_timeout: None,
            from_beginning: false,
            reconnect_every: None,
            session_stream: None,
            join: None,
        }
    }

    /// Applies the connection options to consumer number `index`.
    fn with_connection_options(self, arguments: &ConsumerArgs, index: u32) -> Self {
        let websocket = match arguments.binding {
            Binding::Sse => false,
            Binding::Ws => true,
            Binding::Mix => index % 2 == 1,
        };
        Self { websocket, compress: arguments.compress, uses_cursor: arguments.cursor, ..self }
    }
}

/// The configuration of one stream on the session transport.
#[derive(Debug, Clone)]
pub(crate) struct SessionStream {
    pub(crate) workload: Arc<SessionWorkload>,
    pub(crate) session: Arc<str>,
    /// Whether this stream acknowledges tracked events.
    pub(crate) acknowledges: bool,
}

pub(crate) fn plan_consumers(arguments: &ConsumerArgs, shared: &RunState) -> Vec<ConsumerPlan> {
    plan_numbered_consumers(arguments, shared, 0..arguments.consumers)
}

/// Plans consumers whose filters list their sessions, even if they follow all.
pub(crate) fn plan_named_session_consumers(arguments: &ConsumerArgs, shared: &RunState) -> Vec<ConsumerPlan> {
    let filter =
        if arguments.filter == Filter::All { Filter::Sessions(shared.session_count()) } else { arguments.filter };
    plan_consumers(&ConsumerArgs { filter, ..arguments.clone() }, shared)
}

/// Plans the consumers with these numbers. A consumer's number decides its transport and its sessions.
pub(crate) fn plan_numbered_consumers(
    arguments: &ConsumerArgs,
    shared: &RunState,
    numbers: Range<u32>,
) -> Vec<ConsumerPlan> {
    let sessions = shared.session_count();
    let everything: Arc<[String]> = filter_for_all_run_events(shared);
    let plan = |index: u32| {
        let follows = match arguments.filter {
            Filter::All => FollowedSessions::all(sessions),
            Filter::Sessions(count) => {
                let first = (u64::from(index) * u64::from(count) % u64::from(sessions)) as u32;
                FollowedSessions { first, count, of: sessions }
            }
        };
        let unused = arguments.distinct_filters.then(|| unused_session_name(shared, index));
        let filters = match (arguments.filter, &unused) {
            (Filter::All, None) => Arc::clone(&everything),
            _ => session_filter(follows.session_numbers().map(|session| shared.session_name(session)).chain(unused)),
        };
        ConsumerPlan::new(follows, filters).with_connection_options(arguments, index)
    };
    numbers.map(plan).collect()
}

/// Plans `count` consumers of every session, which all have the same filter.
pub(crate) fn plan_dashboards(arguments: &ConsumerArgs, shared: &RunState, count: u32) -> Vec<ConsumerPlan> {
    let mut plan = ConsumerPlan::new(FollowedSessions::all(shared.session_count()), filter_for_all_run_events(shared));
    plan.is_dashboard = true;
    (0..count).map(|index| plan.clone().with_connection_options(arguments, index)).collect()
}

/// Returns a filter for all events of the run, which leaves out those of other publishers if a filter can.
fn filter_for_all_run_events(shared: &RunState) -> Arc<[String]> {
    let sessions = shared.session_count();
    match shared.replay {
        None => Arc::new([serde_json::json!({ "source": source_name(shared.run) }).to_string()]),
        // Recorded events keep their source, so only their sessions tell them apart.
        Some(_) if sessions <= LISTED_SESSIONS_MAX => session_filter((0..sessions).map(|it| shared.session_name(it))),
        Some(_) => Arc::new(["{}".to_owned()]),
    }
}

/// Plans `count` consumers whose filter matches no event.
pub(crate) fn plan_quiet_consumers(arguments: &ConsumerArgs, shared: &RunState, count: u32) -> Vec<ConsumerPlan> {
    let plan = |index: u32| {
        let session = unused_session_name(shared, if arguments.distinct_filters { index } else { 0 });
        ConsumerPlan::new(FollowedSessions::none(), session_filter(std::iter::once(session)))
            .with_connection_options(arguments, index)
    };
    (0..count).map(plan).collect()
}

/// Returns the name of a session in which nothing is published.
fn unused_session_name(shared: &RunState, number: u32) -> String {
    format!("{}unused-{:08x}-{number}", shared.session_prefix, shared.run)
}

fn session_filter(names: impl Iterator<Item = String>) -> Arc<[String]> {
    Arc::new([serde_json::json!({ "session": names.collect::<Vec<_>>() }).to_string()])
}

/// The combined results of consumers.
#[derive(Debug)]
pub(crate) struct ConsumerStats {
    pub(crate) tally: DeliveryCounts,
    pub(crate) latency: Latencies,
    pub(crate) dashboard_latency: Latencies,
    /// Nanoseconds from connecting to being subscribed.
    pub(crate) opening: Latencies,
    /// Deliberate disconnects.
    pub(crate) disconnects: u64,
    /// Connections that the server agreed to compress, and connections for which it ignored the offer.
    pub(crate) compressed: u64,
    pub(crate) compression_declined: u64,
    /// Gap notices that consumers with a cursor received.
    pub(crate) gaps: u64,
    /// `replay-exhausted` notices.
    pub(crate) exhausted: u64,
    /// Stalled consumers that the server disconnected.
    pub(crate) stalled_disconnects: u64,
    /// Events that the server reported as dropped for stalled consumers.
    pub(crate) stalled_shed: u64,
    pub(crate) caught_up: CatchUpStats,
    pub(crate) viewers: ViewerStats,
    /// The outcomes of tracked deliveries. `acknowledging` has the acknowledgements' response times in nanoseconds.
    pub(crate) outcomes: DeliveryOutcomes,
    pub(crate) acknowledging: Histogram<u64>,
}

impl ConsumerStats {
    pub(crate) fn new() -> Self {
        Self {
            tally: DeliveryCounts::default(),
            latency: Latencies::new(),
            dashboard_latency: Latencies::new(),
            opening: Latencies::new(),
            disconnects: 0,
            compressed: 0,
            compression_declined: 0,
            gaps: 0,
            exhausted: 0,
            stalled_disconnects: 0,
            stalled_shed: 0,
            caught_up: CatchUpStats::default(),
            viewers: ViewerStats::new(),
            outcomes: DeliveryOutcomes::default(),
            acknowledging: nanosecond_histogram(),
        }
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.tally.add(&other.tally);
        self.latency.add(&other.latency);
        self.dashboard_latency.add(&other.dashboard_latency);
        self.opening.add(&other.opening);
        self.disconnects += other.disconnects;
        self.gaps += other.gaps;
        self.compressed += other.compressed;
        self.compression_declined += other.compression_declined;
        self.exhausted += other.exhausted;
        self.stalled_disconnects += other.stalled_disconnects;
        self.stalled_shed += other.stalled_shed;
        self.caught_up.add(&other.caught_up);
        self.viewers.add(&other.viewers);
        self.outcomes.add(&other.outcomes);
        add_histogram(&mut self.acknowledging, &other.acknowledging);
    }
}

/// The running consumer threads.
#[derive(Debug)]
pub(crate) struct ConsumerThreads {
    shared: Arc<RunState>,
    workers: Vec<JoinHandle<ConsumerStats>>,
    stop: Arc<std::sync::atomic::AtomicBool>,
}

impl ConsumerThreads {
    /// Starts `plans` on `threads` threads, opening at most `ramp` connections per second.
    pub(crate) fn start(
        target: &Arc<Target>,
        shared: &Arc<RunState>,
        plans: Vec<ConsumerPlan>,
        threads: usize,
        ramp: Option<f64>,
    ) -> Result<Self, Failure> {
        let threads = threads.clamp(1, plans.len().max(1));
        let mut shares: Vec<Vec<ConsumerPlan>> = (0..threads).map(|_| Vec::new()).collect();
        for (index, plan) in plans.into_iter().enumerate() {
            if let Some(share) = shares.get_mut(index % threads) {
                share.push(plan);
            }
        }

        let stop = Arc::new(std::sync::atomic::AtomicBool::new(false));
        let mut workers = Vec::new();
        for share in shares {
            let ramp = ramp.map(|ramp| ramp / threads as f64);
            let worker = ConsumerWorker::new(Arc::clone(target), Arc::clone(shared), Arc::clone(&stop), share, ramp)?;
            let thread = std::thread::Builder::new().name("consumers".into());
            workers
                .push(thread.spawn(move || worker.run()).map_err(|error| Failure::Local("a consumer thread", error))?);
        }

        Ok(Self { shared: Arc::clone(shared), workers, stop })
    }

    /// Stops all consumers and returns their results.
    pub(crate) fn finish(mut self) -> ConsumerStats {
        self.stop.store(true, Ordering::SeqCst);
        let mut seen = ConsumerStats::new();
        for worker in std::mem::take(&mut self.workers) {
            match worker.join() {
                Ok(share) => seen.add(&share),
                Err(_) => {
                    self.shared.abort_with_failure(Failure::Local(
                        "a consumer thread",
                        std::io::Error::other("the thread panicked"),
                    ));
                }
            }
        }
        seen
    }
}

impl Drop for ConsumerThreads {
    /// Closes the connections of a run that has failed, so that they do not load the server during the next one.
    fn drop(&mut self) {
        if !self.workers.is_empty() {
            self.shared.stop.store(true, Ordering::SeqCst);
            self.workers.drain(..).for_each(|worker| drop(worker.join()));
        }
    }
}
