//! A core's graceful shutdown (*drain*). Cores synchronize through end markers in their queues, not through delays.
//!
//! Each core passes through these stages in order:
//!
//! 1. *Work*: for up to [`Limits::drain_work_time`], the port stays open while any core is busy. New requests and
//!    messages are served only if [`Service::accepts_during_drain`] accepts them.
//! 2. *Sweep*: the core empties its accept queue, closes its listener and reads pending input. All new requests are
//!    rejected. Idle connections stay open briefly, in any stage, because closing would reset a request in transit.
//! 3. *Answer*: bodies in flight get half of the drain timeout. A stalled one is rejected sooner, because it delays
//!    every client's closing message. When all accepted requests have responses, the core ends its ingest lane.
//! 4. *Own*: the core processes messages until all cores have ended their ingest lanes and it awaits no replies, which
//!    may arrive after an end marker. It then ends its fan-out lane.
//! 5. *Deliver*: the core works until all cores have ended their fan-out lanes. The service then sends its closing
//!    messages, a few per iteration, so that each client's close timeout starts with its own message.
//! 6. *Leave*: the core writes its queues and exits when its last connection has closed. Peers get their close timeout
//!    even beyond the drain timeout.
//!
//! The drain timeout starts when the time for *Work* is over. The drain fails if *Leave* is not reached within it, or
//! if a peer is still reading when both timeouts have expired.
//!
//! [`Limits::drain_work_time`]: crate::limits::Limits::drain_work_time

use std::time::Duration;

use tracing::debug;

use crate::base::time::{Deadline, Now};
use crate::engine::connection::http::{Http, WaitingFor};
use crate::engine::connection::list_membership::WorkList;
use crate::engine::connection::{Connection, ProtocolState};
use crate::engine::connections::Connections;
use crate::engine::core::service_host::ServiceHost;
use crate::engine::service::{ConnId, Ending, HttpError, Service, WebSocketClose, Work};
use crate::limits::CLOSE_TIME;

/// How often a draining core checks conditions that no event announces.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How long idle connections stay open, so that a request in transit gets a response. At most half the drain timeout.
const IDLE_TIME: Duration = Duration::from_millis(100);
/// An incomplete request must make progress within the drain timeout divided by this.
const STALL_TIME_DIVISOR: u32 = 50;
/// The minimum time for the last stage: the close timeout, plus time to send the closing messages and notice the
/// expiry.
const LEAVE_TIME: Duration = CLOSE_TIME.saturating_add(Duration::from_millis(500));

/// How a graceful shutdown ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// All connections were closed in time.
    Drained,
    /// The drain timeout expired first.
    TimedOut,
}

/// The progress of a core's graceful shutdown.
#[derive(Debug)]
pub(super) struct Drain {
    stage: DrainStage,
    /// When to close idle connections. Set from the closing of the port until then.
    idle_until: Option<Deadline>,
    bodies_until: Deadline,
    /// Incomplete requests and their received bytes at the last check, sorted.
    unfinished: Vec<(ConnId, usize)>,
    /// The interval between checks for stalled requests.
    check_interval: Duration,
    check_at: Deadline,
    until: Deadline,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DrainStage {
    /// Holds the stage's deadline.
    Work(Deadline),
    /// Holds the stage's deadline, so that a client that never stops sending cannot delay the others.
    Sweep(Deadline),
    Answer,
    Own,
    Deliver,
    Leave,
}

impl DrainStage {
    /// Describes what a core does in this stage, for the log.
    const fn description(self) -> &'static str {
        match self {
            Self::Work(_) => "finishing pending work before closing the listener",
            Self::Sweep(_) => "reading the data that clients have already sent",
            Self::Answer => "responding to the requests in flight",
            Self::Own => "processing the remaining messages from other cores",
            Self::Deliver => "delivering the remaining events to consumers",
            Self::Leave => "waiting for clients to disconnect",
        }
    }
}

/// The result of checking the current stage.
enum DrainStep {
    To(DrainStage),
    Wait,
    Done(Outcome),
}

/// An action that the drain applies to all of a core's connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DrainAction {
    /// Close HTTP connections that have no request.
    CloseIdle,
    /// Also reject incomplete requests.
    RefuseUnfinished,
    /// Also close SSE streams and WebSockets.
    CloseAll,
}

impl Drain {
    /// Starts the shutdown, with the port still open.
    #[cold]
    pub(super) fn begin<S: Service>(host: &mut ServiceHost<S>) -> Self {
        let now = host.now();
        let resources = &mut host.context_mut().resources;
        let drain_time = resources.limits.drain_time;
        let work_time = resources.limits.drain_work_time();
        resources.draining = true;
        resources.accepts_late_input = work_time.is_some();
        host.call_service(|service, context| service.on_drain(context));
        let work_until = now.after(work_time.unwrap_or_default());
        let after_work = |time| Now(work_until.0).after(time);
        Self {
            stage: DrainStage::Work(work_until),
            idle_until: None,
            bodies_until: after_work(drain_time / 2),
            unfinished: Vec::new(),
            check_interval: drain_time / STALL_TIME_DIVISOR,
            check_at: Deadline(now.0),
            until: after_work(drain_time),
        }
    }

    /// Returns whether the port must be closed now. Also reports to the other cores whether this one is busy.
    #[cold]
    pub(super) fn should_close_port<S: Service>(&self, host: &ServiceHost<S>) -> bool {
        let DrainStage::Work(until) = self.stage else { return false };
        let resources = &host.context().resources;
        until.is_due(host.now())
            || !resources.process.set_core_busy_and_check_any(resources.core, has_work_or_open_requests(host))
    }

    /// Enters the sweep stage, after the port has been closed.
    pub(super) fn enter_sweep_stage<S: Service>(&mut self, host: &mut ServiceHost<S>) {
        let now = host.now();
        let resources = &mut host.context_mut().resources;
        resources.accepts_late_input = false;
        let drain_time = resources.limits.drain_time;
        self.stage = DrainStage::Sweep(now.after(drain_time / 10));
        self.idle_until = Some(now.after(IDLE_TIME.min(drain_time / 2)));
        for id in connection_ids(&host.context().connections) {
            let Some(mut conn) = host.find_connection(id) else { continue };
            if let Some(linger) = conn.close_state.linger_mut() {
                linger.shorten_timeout(CLOSE_TIME);
                let until = linger.deadline(now);
                conn.set_deadline(until);
            } else if conn.close_state.is_open() && matches!(conn.protocol, ProtocolState::Http(_)) {
                // Input that has already arrived needs a response, even if its readiness event has not been seen.
                conn.flags.readable = true;
            }
            conn.schedule_input_processing();
        }
    }

    /// Advances through all completed stages. `expects_more` means that other cores have handed over sockets that are
    /// not registered yet. Returns the outcome once the core can exit.
    #[cold]
    pub(super) fn advance<S: Service>(&mut self, host: &mut ServiceHost<S>, expects_more: bool) -> Option<Outcome> {
        loop {
            host.remove_ended_connections();
            match self.next_stage(host, expects_more) {
                DrainStep::To(stage) => {
                    debug!(core = host.context().resources.core.0, ?stage, "shutting down: {}", stage.description());
                    self.stage = stage;
                    if stage == DrainStage::Leave {
                        let now = host.now();
                        let drain_time = host.context().resources.limits.drain_time;
                        self.until = self.until.min(now.after(drain_time)).max(now.after(LEAVE_TIME));
                    }
                }
                DrainStep::Wait => return None,
                DrainStep::Done(outcome) => return Some(outcome),
            }
        }
    }

    /// Returns the time of the next check.
    pub(super) fn deadline(&self, now: Now) -> Deadline {
        match self.stage {
            DrainStage::Leave => self.until,
            _ => now.after(POLL_INTERVAL).min(self.until),
        }
    }

    fn next_stage<S: Service>(&mut self, host: &mut ServiceHost<S>, expects_more: bool) -> DrainStep {
        let now = host.now();
        if self.idle_until.take_if(|until| until.is_due(now)).is_some() {
            apply_action_to_all_connections(host, DrainAction::CloseIdle);
        }
        self.reject_stalled_requests(host);

        let context = host.context();
        let cores = context.resources.process.cores();
        let connections = context.connections.len();
        if self.stage == DrainStage::Leave && connections == 0 && !expects_more {
            return DrainStep::Done(Outcome::Drained);
        }
        if self.until.is_due(now) {
            debug!(core = context.resources.core.0, connections, "graceful shutdown timed out on this thread");
            return DrainStep::Done(Outcome::TimedOut);
        }

        let work_left = has_work_left(host);
        match self.stage {
            DrainStage::Sweep(until) if context.connections.work_lists().input().is_idle() || until.is_due(now) => {
                DrainStep::To(DrainStage::Answer)
            }
            DrainStage::Answer => {
                if self.bodies_until.is_due(now) {
                    apply_action_to_all_connections(host, DrainAction::RefuseUnfinished);
                }
                if has_work_or_open_requests(host) {
                    return DrainStep::Wait;
                }
                host.context_mut().mailbox.send_ingest_end_marker();
                DrainStep::To(DrainStage::Own)
            }
            DrainStage::Own
                if host.received_lane_end_markers().ingest == cores && !work_left && host.service().is_quiescent() =>
            {
                host.context_mut().mailbox.send_fanout_end_marker();
                DrainStep::To(DrainStage::Deliver)
            }
            DrainStage::Deliver
                if host.received_lane_end_markers().fanout == cores
                    && !work_left
                    && (self.idle_until.is_none()
                        || !any_http_connection_matches(host, |protocol| {
                            protocol.awaited_stage() == WaitingFor::Request
                        })) =>
            {
                if host.send_closing_messages() != Work::Idle {
                    return DrainStep::Wait;
                }
                apply_action_to_all_connections(host, DrainAction::CloseAll);
                DrainStep::To(DrainStage::Leave)
            }
            DrainStage::Work(_) | DrainStage::Sweep(_) | DrainStage::Own | DrainStage::Deliver | DrainStage::Leave => {
                DrainStep::Wait
            }
        }
    }

    /// Periodically rejects incomplete requests that have made no progress. Unread input counts as progress.
    fn reject_stalled_requests<S: Service>(&mut self, host: &mut ServiceHost<S>) {
        let now = host.now();
        if !self.check_at.is_due(now) {
            return;
        }
        self.check_at = now.after(self.check_interval);
        let before = std::mem::take(&mut self.unfinished);
        let mut stalled = Vec::new();
        for (id, conn) in host.context().connections.iter() {
            let Some(bytes) = conn.partial_request_bytes() else { continue };
            if !has_unread_input(conn) && before.binary_search(&(id, bytes)).is_ok() {
                stalled.push(id);
            } else {
                self.unfinished.push((id, bytes));
            }
        }
        for id in stalled {
            host.reject_request(id, HttpError::Draining);
        }
    }
}

fn has_work_left<S: Service>(host: &ServiceHost<S>) -> bool {
    host.pending_work() != Work::Idle || host.context().mailbox.has_mail()
}

/// Returns whether the core has pending work, an unanswered request or an incomplete body.
fn has_work_or_open_requests<S: Service>(host: &ServiceHost<S>) -> bool {
    has_work_left(host) || !host.service().is_quiescent() || any_http_connection_matches(host, Http::is_receiving_body)
}

fn has_unread_input(conn: &Connection) -> bool {
    conn.membership.contains(WorkList::Input) || conn.membership.contains(WorkList::Starved)
}

fn any_http_connection_matches<S: Service>(host: &ServiceHost<S>, is: impl Fn(&Http) -> bool) -> bool {
    let mut connections = host.context().connections.iter().filter(|(_, conn)| conn.close_state.is_open());
    connections.any(|(_, conn)| matches!(&conn.protocol, ProtocolState::Http(protocol) if is(protocol)))
}

fn apply_action_to_all_connections<S: Service>(host: &mut ServiceHost<S>, action: DrainAction) {
    for id in connection_ids(&host.context().connections) {
        apply_action_to_connection(host, action, id);
    }
}

fn apply_action_to_connection<S: Service>(host: &mut ServiceHost<S>, action: DrainAction, id: ConnId) {
    let Some(mut conn) = host.find_connection(id).filter(|conn| conn.close_state.is_open()) else { return };
    let waiting = match &conn.protocol {
        ProtocolState::Http(protocol) => protocol.awaited_stage(),
        // A connection that is already closing has its own timeout.
        ProtocolState::EventStream(_) | ProtocolState::WebSocket(_)
            if action != DrainAction::CloseAll || !conn.accepts_outgoing_messages() =>
        {
            return;
        }
        ProtocolState::EventStream(_) => return conn.end_event_stream(b""),
        ProtocolState::WebSocket(_) => {
            return conn.close_websocket(WebSocketClose { code: 1001, reason: "" }, Ending::Service);
        }
    };

    match (action, waiting) {
        (_, WaitingFor::Request) if conn.queue.is_empty() => conn.close_immediately(Ending::Drain),
        (_, WaitingFor::Request | WaitingFor::Discard) => conn.close_gracefully(Ending::Drain),
        (DrainAction::CloseIdle, _) | (DrainAction::RefuseUnfinished, WaitingFor::Answer) => {}
        (DrainAction::CloseAll, WaitingFor::Answer) => {
            // No response can come any more, so the connection would block the shutdown.
            debug_assert!(false, "a quiescent service has an unanswered request");
            host.reject_request(id, HttpError::Draining);
        }
        (_, WaitingFor::Head | WaitingFor::Body) => host.reject_request(id, HttpError::Draining),
    }
}

fn connection_ids(connections: &Connections) -> Vec<ConnId> {
    connections.iter().map(|(id, _)| id).collect()
}
