//! Keeps a publish from overtaking a stream request that reached the server before it.
//!
//! The Python SDK's `aio.subscribe` returns as soon as it has written `GET /stream`, and its publisher opens a new
//! connection for each event. A single-threaded server handles the two requests in order. Here they may belong to
//! different cores, and the stream's core may not even have accepted its connection yet.
//!
//! So the first request of a connection, if it publishes, waits for each core that is *opening* connections: the core
//! has clients in its accept queue, connections without a first request, or unanswered stream requests. Usually no
//! core is, and the check costs one system call. Later requests of a connection are never checked.
//!
//! The wait consists of *rounds*. In a round, each such core runs a whole event-loop iteration and answers the stream
//! requests that it has read. Publishes that arrive together share their rounds.
//!
//! The event can still come first with keep-alive connections, a proxy, a cluster, or many clients connecting at once.

pub(in crate::engine) mod state;

use std::sync::atomic::Ordering::{Acquire, SeqCst};
use std::sync::atomic::fence;
use std::time::Duration;

use self::state::{StreamRequest, WaitingPublishes};
use crate::engine::connection::ProtocolState;
use crate::engine::connection::http::WaitingFor;
use crate::engine::connections::Connections;
use crate::engine::connections::core_resources::CoreResources;
use crate::engine::listener::cores_with_waiting_clients;
use crate::engine::mailbox::wakeup::{WakeCondition, wake_waiting_cores};
use crate::engine::process_state::{OpeningStatus, ProcessState};
use crate::engine::service::ConnId;

/// A connection takes one round each to be accepted, to be taken over by another core, to be read, and to be read
/// again after a move.
const ROUNDS: u8 = 4;
/// Timeout for all rounds together, so that a stalled core or stream request cannot stall publishers.
const TIMEOUT: Duration = Duration::from_millis(250);

/// Announces to the other cores that this one is about to accept connections.
pub(in crate::engine) fn announce_upcoming_accept(resources: &CoreResources) {
    this_core_opening_status(resources).is_opening.store(true, SeqCst);
}

/// Returns whether a round has been requested that this core has not begun.
#[inline]
pub(in crate::engine) fn is_sync_round_requested(resources: &CoreResources) -> bool {
    this_core_opening_status(resources).requested.load(SeqCst) != resources.opening.round
}

/// Begins the requested rounds. Returns whether there are any, in which case the next poll must not sleep.
pub(in crate::engine) fn begin_requested_sync_rounds(resources: &mut CoreResources) -> bool {
    let requested = this_core_opening_status(resources).requested.load(SeqCst);
    std::mem::replace(&mut resources.opening.round, requested) != requested
}

/// Records that the first request of a connection asks for a stream.
pub(in crate::engine) fn on_stream_request(resources: &mut CoreResources, conn: ConnId) {
    let request = StreamRequest { conn, round: resources.opening.round, until: resources.clock.now().after(TIMEOUT) };
    resources.opening.streams.push_back(request);
}

/// Returns whether [`on_stream_request`] was called for a connection whose request has no response yet.
pub(in crate::engine) fn has_stream_request(resources: &CoreResources, conn: ConnId) -> bool {
    resources.opening.streams.iter().rev().any(|request| request.conn == conn)
}

/// Returns whether a connection's first request, a publish, must wait. If so, [`report_progress_and_release_publishes`] will return `conn`.
pub(in crate::engine) fn hold_publish_if_needed(resources: &mut CoreResources, conn: ConnId) -> bool {
    announce_pending_stream_opens(resources);
    let must_wait =
        resources.opening.has_held_publishes() || mask_of_cores_opening_connections(&resources.process) != 0;
    if must_wait {
        resources.opening.queued.push(conn);
    }
    must_wait
}

/// Reports this core's progress to the others. Returns the connections whose publish has waited long enough.
#[inline]
pub(in crate::engine) fn report_progress_and_release_publishes(
    connections: &Connections,
    resources: &mut CoreResources,
) -> Vec<ConnId> {
    finish_ready_sync_rounds(connections, resources);
    if resources.opening.has_held_publishes() { release_publishes(resources) } else { Vec::new() }
}

#[inline(never)]
fn release_publishes(resources: &mut CoreResources) -> Vec<ConnId> {
    let mut released = Vec::new();
    while resources.opening.has_held_publishes() {
        let mut waiting = resources.opening.waiting.take().unwrap_or_else(|| WaitingPublishes {
            conns: std::mem::take(&mut resources.opening.queued),
            awaited: Vec::new(),
            rounds_left: ROUNDS,
            until: resources.clock.now().after(TIMEOUT),
        });
        if !advance_sync_round(&mut waiting, resources) {
            resources.next_wakeup.request_no_later_than(waiting.until);
            resources.opening.waiting = Some(waiting);
            break;
        }
        released.append(&mut waiting.conns);
    }
    released
}

/// Requests the next round if the current one is finished. Returns whether the wait is over.
fn advance_sync_round(waiting: &mut WaitingPublishes, resources: &CoreResources) -> bool {
    let process = &resources.process;
    if waiting.until.is_due(resources.clock.now()) {
        return true;
    }
    process.inboxes[usize::from(resources.core.0)].register_for_wakeup(WakeCondition::ROUND);
    waiting.awaited.retain(|&(core, round)| process.opening[core].finished.load(SeqCst) < round);
    if waiting.awaited.is_empty() && waiting.rounds_left > 0 {
        waiting.rounds_left -= 1;
        let cores = mask_of_cores_opening_connections(process);
        for core in (0..process.cores()).filter(|core| cores >> core & 1 == 1) {
            waiting.awaited.push((core, process.opening[core].requested.fetch_add(1, SeqCst) + 1));
            process.inboxes[core].wake_if_sleeping();
        }
    }
    waiting.awaited.is_empty()
}

/// Finishes every round that has no unanswered stream request, and wakes the cores that wait for a round.
fn finish_ready_sync_rounds(connections: &Connections, resources: &mut CoreResources) {
    let order = &mut resources.opening;
    let now = resources.clock.now();
    let mut finished = order.round;
    while let Some(request) = order.streams.front() {
        let is_unanswered = connections.get(request.conn).is_some_and(|conn| {
            conn.flags.parked
                || matches!(&conn.protocol, ProtocolState::Http(protocol) if protocol.awaited_stage() == WaitingFor::Answer)
        });
        if is_unanswered && !request.until.is_due(now) {
            finished = request.round.saturating_sub(1);
            break;
        }
        order.streams.pop_front();
    }
    announce_pending_stream_opens(resources);
    if this_core_opening_status(resources).finished.load(SeqCst) < finished {
        this_core_opening_status(resources).finished.store(finished, SeqCst);
        wake_waiting_cores(&resources.process.inboxes, WakeCondition::ROUND);
    }
}

/// Announces to the other cores whether this one has unread connections or unanswered stream requests.
fn announce_pending_stream_opens(resources: &CoreResources) {
    let is_opening = resources.opening.unread > 0 || !resources.opening.streams.is_empty();
    if this_core_opening_status(resources).is_opening.load(SeqCst) != is_opening {
        this_core_opening_status(resources).is_opening.store(is_opening, SeqCst);
    }
}

/// Returns one bit for each core that is opening connections.
fn mask_of_cores_opening_connections(process: &ProcessState) -> u64 {
    fn to_bit_mask(flags: impl Iterator<Item = bool>) -> u64 {
        flags.enumerate().fold(0, |bits, (core, flag)| bits | u64::from(flag) << core)
    }
    let announced = || to_bit_mask(process.opening.iter().map(|status| status.is_opening.load(SeqCst)));
    let handed_over =
        || to_bit_mask(process.handover_senders.get().into_iter().flatten().map(|sender| !sender.is_empty()));
    let listeners = process.opening.iter().map(|status| status.listeners.get().map_or(&[][..], Vec::as_slice));
    // A connection passes these places in this order, so it is seen even if it moves during the check.
    let waiting = cores_with_waiting_clients(listeners);
    // A system call is not a memory barrier.
    fence(Acquire);
    waiting | announced() | handed_over() | announced() | handed_over() | announced()
}

fn this_core_opening_status(resources: &CoreResources) -> &OpeningStatus {
    &resources.process.opening[usize::from(resources.core.0)]
}
