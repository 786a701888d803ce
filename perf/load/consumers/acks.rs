//! The session transport's part of a consumer thread: checks each stream and acknowledges tracked events.
//!
//! Each session acknowledges over a dedicated connection, with one POST in flight. A POST carries all acknowledgements
//! that are due, up to a limit, so a session that falls behind catches up in large batches.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hdrhistogram::Histogram;
use mio::net::TcpStream;
use mio::{Registry, Token};

use super::session_stream_check::StreamChecker;
use super::{ConsumerPlan, ConsumerStats};
use crate::load::arguments::PublishTransport;
use crate::load::decode::SseLabels;
use crate::load::event::session_workload::{EventKey, SessionWorkload};
use crate::load::event::{EventVerifier, VerificationResult};
use crate::load::failure::Failure;
use crate::load::latencies::record_nanoseconds;
use crate::load::publishers::connection::{Batch, PublisherConnection};
use crate::load::run_state::RunState;
use crate::load::target_server::Target;

/// Maximum acknowledgements per POST, chosen to stay below the relay's request limit.
const ACKS_MAX: usize = 500;

/// The stream checkers and acknowledgement connections of one thread.
#[derive(Debug)]
pub(super) struct Acknowledger {
    target: Arc<Target>,
    shared: Arc<RunState>,
    /// Indexed by consumer; empty on other transports.
    checks: Vec<StreamChecker>,
    /// Indexed by consumer; `None` if it does not acknowledge.
    connections: Vec<Option<AckConnection>>,
    /// Scheduled acknowledgements as (time, consumer, event). The delay is constant, so the times ascend.
    due: VecDeque<(u64, usize, EventKey)>,
}

/// A session's connection for acknowledgements.
#[derive(Debug)]
struct AckConnection {
    http: PublisherConnection,
    workload: Arc<SessionWorkload>,
    session: Arc<str>,
    /// Due but not yet sent.
    waiting: Vec<EventKey>,
    /// Sent and awaiting the response.
    posted: Vec<EventKey>,
}

impl Acknowledger {
    /// Opens the acknowledgement connections. Their tokens follow the consumers' tokens.
    pub(super) fn open_connections(
        target: &Arc<Target>,
        shared: &Arc<RunState>,
        plans: &[ConsumerPlan],
        registry: &Registry,
    ) -> Result<Self, Failure> {
        let mut checks = Vec::new();
        let mut connections = Vec::new();
        for (index, watched) in plans.iter().filter_map(|plan| plan.session_stream.clone()).enumerate() {
            checks.push(StreamChecker::new(Arc::clone(&watched.workload), watched.acknowledges));
            let connect = || {
                let token = Token(plans.len() + index);
                // Connecting one at a time keeps thousands of connections from overflowing the accept backlog.
                let socket = target.connect()?;
                socket.set_nonblocking(true).map_err(|error| target.connection_failure(error))?;
                let http = PublisherConnection::new(
                    target,
                    PublishTransport::Http,
                    TcpStream::from_std(socket),
                    registry,
                    token,
                )?;

                let workload = watched.workload;
                let session = watched.session;
                Ok(AckConnection { http, workload, session, waiting: Vec::new(), posted: Vec::new() })
            };
            connections.push(watched.acknowledges.then(connect).transpose()?);
        }

        Ok(Self { target: Arc::clone(target), shared: Arc::clone(shared), checks, connections, due: VecDeque::new() })
    }

    /// Verifies an event and schedules any acknowledgement for it.
    pub(super) fn verify_event(
        &mut self,
        consumer: usize,
        reader: &mut EventVerifier,
        event: &[u8],
        labels: Option<&SseLabels<'_>>,
    ) -> VerificationResult {
        let (Some(check), Some(labels)) = (self.checks.get_mut(consumer), labels) else {
            return reader.verify_cached(event, labels);
        };
        let before = check.unsettled_delivery_count();
        let received = check.check_event(reader, event, labels);
        update_unsettled_delivery_total(&self.shared, before, check.unsettled_delivery_count());
        if let Some(Some(connection)) = self.connections.get(consumer) {
            let at = self.shared.elapsed_ns() + connection.workload.ack_delay;
            self.due.extend(check.to_ack.drain(..).map(|name| (at, consumer, name)));
        }
        received
    }

    /// Returns the time until the next acknowledgement is due.
    pub(super) fn time_until_next_ack(&self) -> Duration {
        let left =
            |&(at, ..): &(u64, usize, EventKey)| Duration::from_nanos(at.saturating_sub(self.shared.elapsed_ns()));
        self.due.front().map_or(Duration::MAX, left)
    }

    /// Sends the acknowledgements that are due. Call it after all consumers have read their input.
    pub(super) fn send_due_acks(&mut self, registry: &Registry) -> Result<(), Failure> {
        let now = self.shared.elapsed_ns();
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
                check.remove_old_settled_deliveries(now);
            }
            self.post_acks(consumer, now, registry)?;
        }
        Ok(())
    }

    /// Handles a readiness event of an acknowledgement connection.
    pub(super) fn on_socket_ready(
        &mut self,
        token: usize,
        closed: bool,
        registry: &Registry,
        response_times: &mut Histogram<u64>,
    ) -> Result<(), Failure> {
        let now = self.shared.elapsed_ns();
        let consumer = token - self.checks.len();
        let (Some(Some(connection)), Some(check)) = (self.connections.get_mut(consumer), self.checks.get_mut(consumer))
        else {
            return Ok(());
        };

        let on_answer = &mut |batch: Batch| record_nanoseconds(response_times, now.saturating_sub(batch.due));
        connection
            .http
            .on_ready(closed, registry, on_answer)
            .map_err(|error| error.into_failure(&self.target, "acknowledging"))?;

        if connection.http.in_flight_batch_count() == 0 {
            let before = check.unsettled_delivery_count();
            connection.posted.drain(..).for_each(|name| check.on_acknowledged(name, now));
            update_unsettled_delivery_total(&self.shared, before, check.unsettled_delivery_count());
        }

        self.post_acks(consumer, now, registry)
    }

    /// Sends a consumer's waiting acknowledgements, unless a request is in flight.
    fn post_acks(&mut self, consumer: usize, now: u64, registry: &Registry) -> Result<(), Failure> {
        let Some(Some(connection)) = self.connections.get_mut(consumer) else { return Ok(()) };
        if connection.http.in_flight_batch_count() > 0 || connection.waiting.is_empty() {
            return Ok(());
        }
        connection.posted.extend(connection.waiting.drain(..connection.waiting.len().min(ACKS_MAX)));
        let acks: Vec<Vec<u8>> = connection.posted.iter().map(|name| connection.workload.build_ack(*name)).collect();
        let sent = connection.http.send(Batch { events: acks.len() as u64, due: now }, registry, |server, out| {
            server.push_session_post(out, &connection.session, acks.iter().map(|ack| &ack[..]));
            1
        });
        sent.map_err(|error| error.into_failure(&self.target, "acknowledging"))
    }

    /// Adds the outcomes to `seen`. An unsettled delivery is an error unless the run was interrupted.
    pub(super) fn close(&mut self, seen: &mut ConsumerStats) {
        for check in &self.checks {
            seen.outcomes.add(&check.outcomes);
            if check.unsettled_delivery_count() > 0 && !self.shared.is_publishing_stopped() {
                seen.tally.damaged += check.unsettled_delivery_count();
                self.shared.record_problem("some tracked deliveries were neither acknowledged nor dead-lettered");
            }
        }
    }
}

/// Applies a change in one stream's unsettled deliveries to the run's total.
fn update_unsettled_delivery_total(shared: &RunState, before: u64, after: u64) {
    // A decrease wraps around, and so does the addition.
    shared.unsettled.fetch_add(after.wrapping_sub(before), Ordering::SeqCst);
}
