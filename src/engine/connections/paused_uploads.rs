//! Pauses the large uploads of a source that has too much waiting input (`engine/waiting_input.rs`).
//!
//! A paused upload stays unread, so TCP slows its sender down. It does not compete for the receive budget's priority,
//! which remains available to the other sources. The first [`RECEIVE_BYTES_FREE`] of a body or message are always read.
//!
//! An upload is refused once its source has made no progress for the body timeout. A burst can therefore take longer
//! than that timeout, which matters to clients that never retry.
//!
//! Sizes count after decompression. Principals above their rate limits do not block other principals' messages.

use std::collections::VecDeque;
use std::time::Duration;

use crate::base::time::Deadline;
use crate::engine::connection::ProtocolState;
use crate::engine::connection::list_membership::WorkList;
use crate::engine::connection::upload_timer::{CONNECTION_BYTES_MAX, UploadTimer};
use crate::engine::connections::core_resources::CoreResources;
use crate::engine::connections::{ConnectionMut, Connections};
use crate::engine::service::ConnId;
use crate::engine::waiting_input::InputSource;
use crate::limits::{ALLOWANCE_BYTES, RECEIVE_BYTES_FREE};

/// The paused uploads of one source that are resumed per iteration. The first few may fill the source again.
const RESUMED_MAX: usize = 16;
/// If more uploads than this wait in the process, their source's progress does not extend their timeouts. Each holds
/// about 128 KiB in the kernel, also after its client has given up, so a lasting overload must shed some.
const EXTENDED_WAITS_MAX: usize = 1024;
/// The smallest share of [`EXTENDED_WAITS_MAX`] for one core, because uploads are not spread evenly.
const EXTENDED_WAITS_PER_CORE_MIN: usize = 64;
/// How often all paused uploads of throttled clients are retried. A client may be within its rate again while others
/// keep the source full.
const THROTTLED_CHECK_INTERVAL: Duration = Duration::from_millis(250);

impl Connections {
    /// Resumes the uploads that have been paused longest, if their sources have capacity.
    #[inline]
    pub(in crate::engine) fn resume_paused_uploads(&mut self, resources: &mut CoreResources) {
        if self.lists.paused_uploads_mut().is_empty() {
            return;
        }
        resources.process.wait_for_receive_budget(resources.core);

        let now = resources.clock.now();
        let is_check_due = self.throttled_check_at.is_due(now);
        if is_check_due {
            self.throttled_check_at = now.after(THROTTLED_CHECK_INTERVAL);
        }

        let mut queues = std::mem::take(self.lists.paused_uploads_mut());
        for (source, queue) in &mut queues {
            if matches!(source, InputSource::ThrottledMessages(_)) {
                resources.next_wakeup.request_no_later_than(self.throttled_check_at);
                if is_check_due {
                    self.resume_uploads(queue.drain(..), resources);
                }
            }
            self.resume_uploads_of_source(*source, queue, resources);
        }

        queues.retain(|_, queue| !queue.is_empty());
        *self.lists.paused_uploads_mut() = queues;
    }

    #[cold]
    fn resume_uploads_of_source(
        &mut self,
        source: InputSource,
        queue: &mut VecDeque<ConnId>,
        resources: &mut CoreResources,
    ) {
        if resources.process.waiting_bytes.is_full_for(source) {
            // Uploads time out oldest first. Their entries would otherwise pile up during a long stall.
            let is_paused = |id| self.get(id).is_some_and(|conn| conn.membership.contains(WorkList::Starved));
            while queue.pop_front_if(|id| !is_paused(*id)).is_some() {}
            return;
        }

        self.resume_uploads(queue.drain(..queue.len().min(RESUMED_MAX)), resources);
    }

    fn resume_uploads(&mut self, uploads: impl Iterator<Item = ConnId>, resources: &mut CoreResources) {
        for id in uploads {
            if let Some(mut conn) = self.get_mut_with_resources(id, resources)
                && conn.membership.leave(WorkList::Starved)
            {
                conn.schedule_input_processing();
            }
        }
        resources.next_wakeup.request_no_later_than(Deadline(resources.clock.now().0));
    }
}

impl ConnectionMut<'_> {
    /// Returns how many bytes the waiting input lets the connection read, or 0 if its upload must pause.
    #[inline]
    pub(super) fn read_limit_from_waiting_input(&self) -> usize {
        let waiting = &self.resources.process.waiting_bytes;
        if !waiting.is_at_limit() {
            return CONNECTION_BYTES_MAX;
        }
        let Some(received) = self.conn.received_bytes() else { return CONNECTION_BYTES_MAX };

        // A request's source is unknown until its head is decoded. A longer read could include a whole large body.
        let Some(source) = self.conn.input_source() else { return RECEIVE_BYTES_FREE };

        // A borrower must finish, or the next upload of another source would make the relay reject it.
        let is_borrower = self.conn.upload_timer().is_some_and(UploadTimer::is_over_budget);
        if is_borrower || !waiting.is_full_for(source) {
            return CONNECTION_BYTES_MAX;
        }

        // Backpressure lets a light publisher's short events pass, so they must not queue behind a flood here. That
        // includes compressed ones, until inflating shows that they are large.
        if let Some(content_bytes) = self.content_bytes_of_short_upload()
            && !waiting.is_overfull_for(source)
        {
            return ALLOWANCE_BYTES.saturating_sub(content_bytes).min(RECEIVE_BYTES_FREE);
        }

        RECEIVE_BYTES_FREE.saturating_sub(received)
    }

    /// Returns the decoded bytes of the current upload, if its declared length is at most [`ALLOWANCE_BYTES`].
    /// That needs a `Content-Length` or an unfragmented message.
    fn content_bytes_of_short_upload(&self) -> Option<usize> {
        match &self.conn.protocol {
            ProtocolState::Http(http) if http.is_receiving_short_body(ALLOWANCE_BYTES) => Some(http.body_bytes()),
            ProtocolState::WebSocket(websocket) if websocket.is_receiving_short_frame(ALLOWANCE_BYTES) => {
                Some(websocket.current_message_bytes())
            }
            _ => None,
        }
    }

    /// Stops reading until `source` has capacity or the wait times out.
    pub(super) fn pause_upload(&mut self, source: InputSource) {
        let now = self.resources.clock.now();
        self.conn.membership.join(WorkList::Starved);
        self.lists.paused_uploads_mut().entry(source).or_default().push_back(self.id);
        self.resources.process.release_upload_priority(self.resources.global_conn_id(self.id), now);

        // The next iteration registers for a wakeup. It also retries further waiters of the receive budget, which
        // this connection may have been ahead of.
        self.resources.next_wakeup.request_no_later_than(Deadline(now.0));
    }

    /// Restarts the timeout of an upload that waits for memory, from its source's last progress.
    pub(super) fn extend_wait_after_progress(&mut self) {
        let Some(source) = self.conn.input_source() else { return };
        let process = &self.resources.process;

        let waits_max = (EXTENDED_WAITS_MAX / process.cores()).max(EXTENDED_WAITS_PER_CORE_MIN);
        if self.lists.waiting_upload_count(source) > waits_max {
            return;
        }

        if let Some(upload) = self.conn.protocol.upload_timer_mut() {
            let progress_at = process.waiting_bytes.last_progress(source);
            upload.extend_memory_wait(progress_at.after(self.resources.limits.body_time));
        }
    }
}
