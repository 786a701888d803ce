//! The session transport's part of a consumer thread: checks each stream and acknowledges tracked events.
//!
//! Each session acknowledges over a dedicated connection, with one POST in flight. A POST carries all acknowledgements
//! that are due, up to a limit, so a session that falls behind catches up in large batches.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hdrhistogram::Histogram;
use mio::{Registry, Token};

use super::stream_check::StreamCheck;
use super::{ConsumerStats, Plan};
use crate::load::arguments::Publishing;
use crate::load::decode::Labels;
use crate::load::event::session::{EventKey, SessionWorkload};
use crate::load::event::{EventVerifier, Received};
use crate::load::failure::Failure;
use crate::load::publishers::publisher::{Publisher, PublisherStatus};
use crate::load::shared::Shared;
use crate::load::target::Target;

/// Maximum acknowledgements per POST, chosen to stay below the relay's request limit.
const ACKS_MAX: usize = 500;

/// The stream checkers and acknowledgement connections of one thread.
#[derive(Debug)]
pub(super) struct Acknowledger {
    target: Arc<Target>,
    shared: Arc<Shared>,
    /// Indexed by consumer; empty on other transports.
    checks: Vec<StreamCheck>,
    /// Indexed by consumer; `None` if it does not acknowledge.
    connections: Vec<Option<AckConnection>>,
    /// Scheduled acknowledgements as (time, consumer, event). The delay is constant, so the times ascend.
    due: VecDeque<(u64, usize, EventKey)>,
}

/// A session's connection for acknowledgements.
#[derive(Debug)]
struct AckConnection {
    publisher: Publisher,
    workload: Arc<SessionWorkload>,
    session: Arc<str>,
    /// Due but not yet sent.
    waiting: Vec<EventKey>,
    /// Sent and awaiting the response.
    posted: Vec<EventKey>,
}

impl Acknowledger {
    /// Opens the acknowledgement connections. Their tokens follow the consumers' tokens.
    pub(super) fn open(
        target: &Arc<Target>,
        shared: &Arc<Shared>,
        plans: &[Plan],
        registry: &Registry,
    ) -> Result<Self, Failure> {
        let (mut checks, mut connections) = (Vec::new(), Vec::new());
        for (index, watched) in plans.iter().filter_map(|plan| plan.session_stream.clone()).enumerate() {
            checks.push(StreamCheck::new(Arc::clone(&watched.workload), watched.acknowledges));
            let connect = || {
                let token = Token(plans.len() + index);
                let publisher =
                    Publisher::connect(target, Publishing::Http, Vec::new(), registry, token, shared.now())?;
                let (workload, session) = (watched.workload, watched.session);
                Ok(AckConnection { publisher, workload, session, waiting: Vec::new(), posted: Vec::new() })
            };
            connections.push(watched.acknowledges.then(connect).transpose()?);
        }
        Ok(Self { target: Arc::clone(target), shared: Arc::clone(shared), checks, connections, due: VecDeque::new() })
    }

    /// Verifies an event and schedules any acknowledgement for it.
    pub(super) fn read(
        &mut self,
        consumer: usize,
        reader: &mut EventVerifier,
        event: &[u8],
        labels: Option<&Labels<'_>>,
    ) -> Received {
        let (Some(check), Some(labels)) = (self.checks.get_mut(consumer), labels) else {
            return reader.read(event, labels);
        };
        let before = check.unsettled();
        let received = check.read(reader, event, labels);
        update_unsettled(&self.shared, before, check.unsettled());
        if let Some(Some(connection)) = self.connections.get(consumer) {
            let at = self.shared.now() + connection.workload.ack_delay;
            self.due.extend(check.to_ack.drain(..).map(|name| (at, consumer, name)));
        }
        received
    }

    /// Returns the time until the next acknowledgement is due.
    pub(super) fn next_due(&self) -> Duration {
        let left = |&(at, ..): &(u64, usize, EventKey)| Duration::from_nanos(at.saturating_sub(self.shared.now()));
        self.due.front().map_or(Duration::MAX, left)
    }

    /// Sends the acknowledgements that are due. Call it after all consumers have read their input.
    pub(super) fn acknowledge(&mut self) -> Result<(), Failure> {
        let now = self.shared.now();
        let mut ready = Vec::new();
        while let Some((_, consumer, name)) = self.due.pop_front_if(|(at, ..)| *at <= now) {
            let Some(Some(connection)) = self.connections.get_mut(consumer) else { continue };
            if connection.waiting.is_empty() {
                ready.push(consumer);
            }
            connection.waiting.push(name);
        }
        for consumer in ready {
            if let Some(check) = self.checks.get_mut(consumer) {
                check.expire_settled(now);
            }
            self.post(consumer, now)?;
        }
        Ok(())
    }

    /// Handles a readiness event of an acknowledgement connection.
    pub(super) fn on_ready(
        &mut self,
        token: usize,
        closed: bool,
        response_times: &mut Histogram<u64>,
    ) -> Result<(), Failure> {
        let (now, consumer) = (self.shared.now(), token - self.checks.len());
        let (Some(Some(connection)), Some(check)) = (self.connections.get_mut(consumer), self.checks.get_mut(consumer))
        else {
            return Ok(());
        };
        match connection.publisher.on_ready(now, closed, response_times) {
            PublisherStatus::Open => {}
            PublisherStatus::Refused(status, answer) => {
                return Err(self.target.refused("acknowledging", status, answer));
            }
            PublisherStatus::Ended(why) => {
                return Err(Failure::Stuck(format!("the server ended a connection used for acknowledgements: {why}")));
            }
        }
        if connection.publisher.is_ready() {
            let before = check.unsettled();
            connection.posted.drain(..).for_each(|name| check.on_acknowledged(name, now));
            update_unsettled(&self.shared, before, check.unsettled());
        }
        self.post(consumer, now)
    }

    /// Sends a consumer's waiting acknowledgements, unless a request is in flight.
    fn post(&mut self, consumer: usize, now: u64) -> Result<(), Failure> {
        let Some(Some(connection)) = self.connections.get_mut(consumer) else { return Ok(()) };
        if !connection.publisher.is_ready() || connection.waiting.is_empty() {
            return Ok(());
        }
        connection.posted.extend(connection.waiting.drain(..connection.waiting.len().min(ACKS_MAX)));
        let acks: Vec<Vec<u8>> = connection.posted.iter().map(|name| connection.workload.ack(*name)).collect();
        self.target.push_session_post(connection.publisher.out(), &connection.session, acks.iter().map(|ack| &ack[..]));
        connection.publisher.on_sent(now, acks.len() as u64, 1, None);
        connection.publisher.flush().map_err(|error| Failure::Local("sending acknowledgements", error))
    }

    /// Adds the outcomes to `seen`. An unsettled delivery is an error unless the run was interrupted.
    pub(super) fn close(&mut self, seen: &mut ConsumerStats) {
        for check in &self.checks {
            seen.outcomes.add(&check.outcomes);
            if check.unsettled() > 0 && !self.shared.is_publishing_stopped() {
                seen.tally.damaged += check.unsettled();
                self.shared.record_problem("some tracked deliveries were neither acknowledged nor dead-lettered");
            }
        }
    }
}

/// Applies a change in one stream's unsettled deliveries to the run's total.
fn update_unsettled(shared: &Shared, before: u64, after: u64) {
    // A decrease wraps around, and so does the addition.
    shared.unsettled.fetch_add(after.wrapping_sub(before), Ordering::SeqCst);
}
