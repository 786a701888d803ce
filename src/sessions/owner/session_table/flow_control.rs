//! Flow control for live streams (protocol §5).
//!
//! Live streams get each event as it arrives, which would overflow the write queue of a slow worker. So a session with
//! pending deliveries gives its live streams only one window of unconfirmed bytes. Beyond that, they are paused: each
//! reads pages at the pace of its socket and becomes live again when it has caught up.
//!
//! While tasks are pending, this visits every stream about once per 128 KiB of tasks and reports, including the streams
//! with `worker_events=own`.

use std::sync::Arc;

use super::SessionTable;
use super::attached_streams::StreamAddress;
use crate::limits::{FRAMING_BYTES, HEAVY_BYTES};
use crate::sessions::mail::{LogPosition, MailForClients, SessionRef, StreamOrder};

impl SessionTable {
    fn stream_window_bytes(&self) -> usize {
        // Below `HEAVY_BYTES`, so that a slow worker causes no backpressure on publishers.
        self.shared.limits.write_queue_bytes_max.min(HEAVY_BYTES) / 2
    }

    /// Pauses a session's live streams if a new event of `bytes` would exceed the window.
    ///
    /// An event that `is_paced` has copies in many logs, which may evict it before a paused stream reads it. It may
    /// therefore exceed the window if the streams have kept up and their write queues have room.
    pub(crate) fn pause_streams_before_new_event(&mut self, of: SessionRef, bytes: usize, is_paced: bool) {
        let window = self.stream_window_bytes();
        if is_paced
            && let Some(session) = self.sessions.get_mut(of)
            && session.viewers.has_live()
            && session.viewers.outstanding_bytes() <= window
            && window + bytes < self.shared.limits.write_queue_bytes_max
        {
            if session.viewers.outstanding_bytes() + bytes > window / 4 {
                session.viewers.request_drain_confirmation_including(bytes);
            }
            return;
        }
        self.pause_streams_if_window_full(of, bytes);
    }

    /// Lets a session's live streams exceed the window, and pauses them only if their write queues may lack `bytes`.
    pub(crate) fn pause_streams_if_write_queue_full(&mut self, of: SessionRef, bytes: usize) {
        let Some(session) = self.sessions.get_mut(of).filter(|session| session.viewers.has_live()) else { return };

        if session.viewers.outstanding_bytes() + bytes + FRAMING_BYTES < self.shared.limits.write_queue_bytes_max {
            session.viewers.request_drain_confirmation_including(bytes);
        } else {
            self.pause_streams_if_window_full(of, bytes);
        }
    }

    /// Pauses a session's live streams if `bytes` more would exceed the window, unless nothing is outstanding. Returns
    /// whether it paused them.
    pub(crate) fn pause_streams_if_window_full(&mut self, of: SessionRef, bytes: usize) -> bool {
        let window = self.stream_window_bytes();
        let Some(session) = self.sessions.get_mut(of).filter(|session| session.viewers.has_live()) else {
            return false;
        };
        let outstanding = session.viewers.outstanding_bytes();
        if outstanding == 0 || outstanding + bytes <= window {
            if outstanding > window / 4 {
                session.viewers.request_drain_confirmation();
            }
            return false;
        }
        self.pause_live_streams(of);
        true
    }

    /// Makes a session's live streams read pages, beginning with the first event that they have not been sent.
    pub(crate) fn pause_live_streams(&mut self, of: SessionRef) {
        self.move_queued_sse_text_to_mail(of);
        let Some(session) = self.sessions.get_mut(of) else { return };
        let from = LogPosition {
            pending_from: session.first_unreadable_sequence(),
            log_from: session.first_unreadable_sequence(),
        };
        let cores = session.viewers.switch_all_to_paged_reading();
        self.outgoing.extend(cores.iter().map(|core| (core, MailForClients::Pause { session: of, from }.into())));
    }

    /// Queues an instruction for one stream, after all text that is already queued for the session's streams.
    pub(crate) fn queue_stream_instruction(&mut self, of: SessionRef, (core, conn): StreamAddress, order: StreamOrder) {
        self.move_queued_sse_text_to_mail(of);
        self.outgoing.push_back((core, MailForClients::Stream { conn, order }.into()));
    }

    /// Turns the text collected for a session's live streams into outgoing messages.
    pub(super) fn move_queued_sse_text_to_mail(&mut self, of: SessionRef) {
        self.queue_live_mail(of, false);
    }

    /// Sends the collected text to each core that has live streams. If it `is_report`, it must be a single report.
    pub(super) fn queue_live_mail(&mut self, of: SessionRef, is_report: bool) {
        let Some(fresh) = self.sessions.get_mut(of).and_then(|session| session.viewers.take_queued_sse_text()) else {
            return;
        };
        let text = Arc::new(fresh.text);
        let is_paced = fresh.is_paced;
        let live =
            |core| (core, MailForClients::Live { session: of, text: Arc::clone(&text), is_paced, is_report }.into());
        self.outgoing.extend(fresh.cores.iter().map(live));
    }
}
