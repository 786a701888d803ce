//! How the process is ended, by a signal or an operator: once, and slowly if it is to.
//!
//! With `AEP_DRAIN_SPREAD`, or where an operator says so, streams and WebSockets are told goodbye one after the other
//! before the drain begins, so that their clients do not all come back at once. The port is closed from the beginning;
//! until its turn everybody is served, publishers too. Each core is asked to end its share of a step, from a slot drawn
//! at random on.

use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, unbounded};

use super::manager::ServiceManager;
use crate::engine::service::CoreId;
use crate::engine::{EngineHandle, spawn};
use crate::gateway::watch::{About, Inquiry, Selection};
use crate::ops::config::Config;
use crate::ops::metrics::{ConnectionKind, CoreMetrics, Metrics};
use crate::ops::vitals::{LifePhase, Vitals};

/// How long requests in flight may delay the release of the lease.
const HANDOVER_TIME: Duration = Duration::from_secs(1);
/// Between two steps.
const STEP: Duration = Duration::from_millis(100);
/// For a core's answer.
const ANSWER_TIME: Duration = Duration::from_secs(1);

/// What is ended, and how.
#[derive(Debug)]
pub(super) struct Ending {
    pub(super) engine: EngineHandle,
    pub(super) vitals: Arc<Vitals>,
    pub(super) manager: ServiceManager,
    metrics: Metrics,
    /// To each core; none where no time is to be taken.
    pub(super) questions: Vec<Sender<Inquiry>>,
    /// How long it takes to send everybody away, unless said otherwise.
    spread: Duration,
    /// Tells the lease thread, if there is one, to hand the lease over.
    handover: Option<Sender<Duration>>,
}

impl Ending {
    /// That of a process whose engine is not started yet, and for each core the questions that it is to answer: by who
    /// watches the process, and by who sends clients away.
    pub(super) fn of(
        engine: EngineHandle,
        config: &Config,
        metrics: &Metrics,
        manager: ServiceManager,
        handover: Option<Sender<Duration>>,
    ) -> (Arc<Self>, Vec<Receiver<Inquiry>>) {
        let spread = config.limits.drain_spread;
        let is_asked = config.admin.is_some() || !spread.is_zero();
        let (questions, receivers) = (0..config.cores).filter(|_| is_asked).map(|_| unbounded()).unzip();
        let metrics = metrics.clone();
        (Arc::new(Self { engine, vitals: Arc::default(), manager, metrics, questions, spread, handover }), receivers)
    }

    /// Begins the end, over that time if it is one, and else over the one that is set. Whoever asks once more does not
    /// want to wait for that.
    pub(super) fn begin(self: &Arc<Self>, spread: Option<Duration>) {
        let spread = if self.vitals.enter(LifePhase::Draining) { spread } else { Some(Duration::ZERO) };
        let (ending, spread) = (Arc::clone(self), spread.unwrap_or(self.spread));
        if let Some(handover) = &self.handover {
            // A gradual shutdown closes the port long before the cores stop, so the standby must take over now.
            let _has_ended = handover.send(if spread.is_zero() { HANDOVER_TIME } else { Duration::ZERO });
        }
        let goodbyes = move || {
            ending.say_goodbyes(spread);
            ending.stop();
        };
        if spread.is_zero() || spawn("goodbyes", goodbyes).is_err() {
            self.stop();
        }
    }

    fn stop(&self) {
        if !self.engine.is_draining() {
            tracing::info!(
                connections = self.metrics.sum(CoreMetrics::open_connections),
                "shutting down: draining connections"
            );
        }
        // From now on the service manager counts the time that it gives a process to end.
        self.manager.stopping();
        self.engine.stop();
    }

    /// Ends all streams and WebSockets evenly over that time.
    fn say_goodbyes(&self, spread: Duration) {
        self.engine.close_port();
        let steps = spread.as_millis().div_ceil(STEP.as_millis());
        for left in (1..=u64::try_from(steps).unwrap_or(u64::MAX)).rev() {
            let mut were_there = 0;
            for (core, questions) in (0..).map(CoreId).zip(&self.questions) {
                for kind in [ConnectionKind::EventStream, ConnectionKind::WebSocket] {
                    let there_are = self.metrics.core(usize::from(core.0)).connections.value(kind);
                    // Rounded up as often as the rest is large, so that few take as long as many.
                    let most = (there_are + RandomState::new().hash_one(left) % left) / left;
                    self.end(core, questions, kind, usize::try_from(most).unwrap_or(usize::MAX));
                    were_there += there_are;
                }
            }
            if were_there == 0 || self.engine.is_draining() {
                break;
            }
            thread::sleep(STEP);
        }
    }

    /// Has a core end so many connections of that kind.
    fn end(&self, core: CoreId, questions: &Sender<Inquiry>, kind: ConnectionKind, mut left: usize) {
        let which = Selection { kind: Some(kind), ..Selection::default() };
        let slots = self.metrics.core(usize::from(core.0)).accepted.value().max(1);
        let mut from = u32::try_from(RandomState::new().hash_one(core) % slots).unwrap_or(0);
        // Once from there to the end, once from the beginning.
        for _ in 0..2 {
            while left > 0 {
                let (tell, answer) = mpsc::channel();
                let about = About::Connections { which: which.clone(), from, limit: left, end: true };
                let reply = Box::new(move |answer| drop(tell.send(answer)));
                let _gone = questions.send(Inquiry { about, reply });
                self.engine.rouse(core);
                let Ok(answer) = answer.recv_timeout(ANSWER_TIME) else { return };
                left = left.saturating_sub(answer.rows.len());
                match answer.next {
                    Some(next) => from = next,
                    None => break,
                }
            }
            from = 0;
        }
    }
}
