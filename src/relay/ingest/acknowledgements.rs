//! Waits for the owners to acknowledge batches, and decides what their publishers are told.
//!
//! An owner acknowledges a batch once it has buffered the events and sent them to the consumers' cores. It also
//! acknowledges a batch that the history thread could not write, but reports that failure first
//! ([`Ingest::fail_post`]).
//!
//! A 202 therefore means that the store has accepted all of a POST's events. After a 503, it may have any part of them,
//! because batches succeed or fail separately. A WebSocket event has no response, so a later pong confirms it.

use super::Ingest;
use crate::engine::service::{ConnId, CoreId, Response};
use crate::protocol::refusal::{self, HttpCode, Refusal};
use crate::relay::ingest::command_post::CommandPost;
use crate::relay::ingest::session_cap::{DeferredReply, PendingEvictions, PublisherConns};
use crate::relay::mail::BatchReceipt;
use crate::wire::http1::response_value::json_response;

/// A POST whose batches are not all acknowledged.
#[derive(Debug)]
pub(super) struct UnacknowledgedPost {
    conn: ConnId,
    /// The number of batches that are not acknowledged, including those not sent yet.
    missing: usize,
    /// The number of events, which the 202 reports.
    accepted: u32,
    /// The number of sessions that the acknowledged batches have created above the limit.
    owed: usize,
    /// Whether one of its batches could not be stored.
    has_failed: bool,
    commands: Option<Box<CommandPost>>,
}

impl UnacknowledgedPost {
    pub(super) fn new(conn: ConnId, batch_count: usize, event_count: u32, commands: Option<Box<CommandPost>>) -> Self {
        Self { conn, missing: batch_count, accepted: event_count, owed: 0, has_failed: false, commands }
    }
}

impl Ingest {
    /// Handles an owner's acknowledgement of a batch that created `owed` sessions above the limit. After a POST's last
    /// batch, returns the evictions and the response that are due.
    pub(crate) fn on_batch_acknowledged(
        &mut self,
        owner: CoreId,
        receipt: BatchReceipt,
        owed: usize,
    ) -> Option<PendingEvictions> {
        let BatchReceipt::Post(job) = receipt else {
            self.barrier.record_ack(usize::from(owner.0));
            self.schedule_evictions(owed);
            return None;
        };

        if let Some(publishers) = self.merged.take_acknowledged_publishers(job, owner) {
            return Some(PendingEvictions { owed, answer: Some(DeferredReply::Accepted(publishers)) });
        }

        // A POST that is no longer listed has been refused already: it was abandoned, or was merged and has failed.
        let waiting = self.waiting.get_mut(&job)?;
        waiting.owed += owed;
        waiting.missing -= 1;
        if waiting.missing > 0 {
            return None;
        }

        let UnacknowledgedPost { conn, accepted, owed, has_failed, commands, .. } = self.waiting.remove(&job)?;
        // The client retries a failed POST, which would repeat its commands.
        if let Some(mut commands) = commands
            && !has_failed
        {
            commands.add_accepted_events(accepted);
            self.command_posts.push_back((conn, commands));
            return Some(PendingEvictions { owed, answer: None });
        }

        let response = if has_failed { store_failed_response() } else { accepted_response(accepted) };
        Some(PendingEvictions { owed, answer: Some(DeferredReply::Response(conn, response)) })
    }

    /// Records that an owner could not store a POST's batch, before it acknowledges the batch. Returns the publishers
    /// of merged POSTs, which the caller must refuse. Any other POST is refused after its last acknowledgement.
    pub(in crate::relay) fn fail_post(&mut self, job: u64, owner: CoreId) -> PublisherConns {
        if let Some(waiting) = self.waiting.get_mut(&job) {
            waiting.has_failed = true;
        }
        self.merged.take_acknowledged_publishers(job, owner).unwrap_or_default()
    }

    /// Schedules `owed` evictions for when all WebSocket events sent so far are buffered. Merging keeps the barrier
    /// small: between two pending replies, there are at most two entries with evictions only.
    pub(super) fn schedule_evictions(&mut self, owed: usize) {
        if owed == 0 {
            return;
        }
        let joined = self.barrier.try_merge_into_last_waiter(|last| {
            if last.answer.is_some() {
                return false;
            }
            last.owed += owed;
            true
        });
        if !joined {
            self.barrier.push_waiter(PendingEvictions { owed, answer: None });
        }
    }

    /// Schedules the evictions for a command that created `owed` sessions above the limit.
    pub(crate) fn on_command_admitted(&mut self, owed: usize) {
        self.schedule_evictions(owed);
    }

    /// Schedules a frame for when all WebSocket events received so far are buffered and their evictions are done.
    pub(crate) fn reply_after_websocket_events(&mut self, conn: ConnId, frame: Vec<u8>) {
        self.replies.push((conn, frame));
        self.has_new_reply = true;
        if self.websocket_events.event_count() == 0 {
            self.queue_replies_behind_sent_events();
        }
    }

    pub(super) fn queue_replies_behind_sent_events(&mut self) {
        for (conn, frame) in self.replies.drain(..) {
            self.barrier.push_waiter(PendingEvictions { owed: 0, answer: Some(DeferredReply::Windowed(conn, frame)) });
        }
    }

    /// Returns the next evictions or frame whose preceding WebSocket events are all buffered.
    pub(crate) fn pop_ready_evictions_or_reply(&mut self) -> Option<PendingEvictions> {
        self.barrier.pop_ready_waiter()
    }

    /// Abandons one unanswered POST and returns its connection. Batches already sent may still be buffered.
    pub(in crate::relay) fn abandon_post(&mut self, job: u64) -> Option<ConnId> {
        let conn = self.waiting.remove(&job)?.conn;
        self.ready.retain(|ready| ready.conn != Some(conn));
        Some(conn)
    }

    /// Abandons every unanswered POST and returns their connections. Batches already sent may still be buffered.
    pub(in crate::relay) fn abandon_posts(&mut self) -> impl Iterator<Item = ConnId> {
        self.ready.clear();
        let waiting = std::mem::take(&mut self.waiting).into_values();
        self.jobs.drain(..).map(|job| job.conn()).chain(waiting.map(|post| post.conn))
    }
}

/// Returns the 503 for a failed write. It closes the connection, so that no pipelined POST overtakes the failed one.
#[cold]
pub(in crate::relay) fn store_failed_response() -> Response {
    let detail = "the relay cannot write its history, perhaps because the disk is full; retry with the same event ids";
    Response { close: true, ..Refusal::new(HttpCode::Busy, detail).response(refusal::retry_after_header()) }
}

pub(in crate::relay) fn accepted_response(count: u32) -> Response {
    json_response(202, Vec::new(), format!("{{\"accepted\":{count}}}").into_bytes())
}
