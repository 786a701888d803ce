//! Adds a service's messages to write queues, within their limits.
//!
//! [`Connections::queue_shared_bytes`] runs once per event and consumer. It looks the connection up once and touches little else.

use crate::engine::connection::{Connection, ProtocolState};
use crate::engine::connections::Connections;
use crate::engine::connections::core_resources::CoreResources;
use crate::engine::service::{ConnId, Pushed, Run};
use crate::engine::write_queue::PRIORITY_MARK;
use crate::limits::{Limits, QueueShare};

/// The queued bytes above which a priority message overtakes them. They take a second on a link of 1 Mbit/s.
const OVERTAKEN_BYTES_MIN: usize = 128 << 10;

impl Connections {
    /// Queues a run. If `share` is `None`, the queue's limit does not apply.
    // A real call adds 3 % to a delivery's instructions, and the compiler does not inline it reliably.
    #[inline(always)]
    pub(super) fn queue_shared_bytes(
        &mut self,
        resources: &mut CoreResources,
        id: ConnId,
        run: Run,
        share: Option<QueueShare>,
        mark: u64,
    ) -> Pushed {
        let Some(conn) = self.all.get_mut(id).filter(|conn| conn.accepts_outgoing_messages()) else {
            return self.push_rejection_reason(id);
        };
        if would_exceed_queue_limit(conn, run.len as usize, share, &resources.limits) {
            return Pushed::Full;
        }

        let now = resources.clock.now();
        if conn.queue.is_empty() {
            conn.progress_at = now;
            conn.behind_since = now;
            conn.audience = self.audience;
        }
        if !conn.queue.push(resources.output.delivery_blocks(), run, mark) {
            return Pushed::Stale;
        }

        if let ProtocolState::EventStream(protocol) = &mut conn.protocol {
            protocol.on_message_queued(now);
        }
        if conn.queue.bytes() > resources.limits.large_queue_threshold_bytes() {
            self.lists.add_with_large_queue(id, conn);
        }
        self.lists.schedule_flush(id, conn);
        Pushed::Queued
    }

    /// Queues what `write` appends, at most `bytes` bytes, for this connection only. If `share` is `None`, the queue's
    /// limit does not apply.
    pub(super) fn queue_bytes_for_one_connection(
        &mut self,
        resources: &mut CoreResources,
        id: ConnId,
        (bytes, write): (usize, impl FnOnce(&mut Vec<u8>)),
        share: Option<QueueShare>,
        mark: u64,
    ) -> Pushed {
        // Checking first avoids storing bytes that would be rejected.
        match self.get(id).filter(|conn| conn.accepts_outgoing_messages()) {
            None => self.push_rejection_reason(id),
            Some(conn) if would_exceed_queue_limit(conn, bytes, share, &resources.limits) => Pushed::Full,
            Some(_) => {
                let run = resources.output.delivery_blocks().append_for_one_connection_with(bytes, write);
                self.queue_shared_bytes(resources, id, run, None, mark)
            }
        }
    }

    /// Queues a message that overtakes a long queue, but no earlier message that was queued this way.
    pub(super) fn push_with_priority(&mut self, resources: &mut CoreResources, id: ConnId, message: &[u8]) -> Pushed {
        let overtakes = |conn: &&mut Connection| {
            conn.accepts_outgoing_messages()
                && conn.queue.bytes() - conn.queue.encrypted_or_compressed_bytes() > OVERTAKEN_BYTES_MIN
                && conn.queue.unsent_head_bytes() == 0
                && !would_exceed_queue_limit(conn, message.len(), Some(QueueShare::Whole), &resources.limits)
        };
        let Some(conn) = self.all.get_mut(id).filter(overtakes) else {
            let write = |out: &mut Vec<u8>| out.extend_from_slice(message);
            return self.queue_bytes_for_one_connection(
                resources,
                id,
                (message.len(), write),
                Some(QueueShare::Whole),
                PRIORITY_MARK,
            );
        };
        let backlog_before = conn.queue.backlog_bytes();
        conn.queue.insert_with_priority(resources.output.delivery_blocks(), message);
        resources.update_backlog_totals(conn, backlog_before);
        self.lists.schedule_flush(id, conn);
        Pushed::Queued
    }

    /// Returns why a connection accepts no pushes.
    #[cold]
    fn push_rejection_reason(&self, id: ConnId) -> Pushed {
        match self.get(id) {
            Some(conn) if conn.close_state.is_open() && matches!(conn.protocol, ProtocolState::Http(_)) => {
                Pushed::NotOpen
            }
            _ => Pushed::Gone,
        }
    }
}

/// Returns whether `bytes` more would exceed the queue's limit. Bytes that the write delay has held back do not count.
#[inline]
pub(super) fn would_exceed_queue_limit(
    conn: &Connection,
    bytes: usize,
    share: Option<QueueShare>,
    limits: &Limits,
) -> bool {
    let queued = conn.queue.bytes();
    if queued == 0 {
        return false;
    }
    let queued = queued.saturating_sub(conn.delayed_bytes as usize);
    queued > 0 && share.is_some_and(|share| queued + bytes > share.usable_bytes(conn.queue_bytes_max(limits)))
}
