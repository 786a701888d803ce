//! Records what each of a core's connections has added to the waiting input (`engine/waiting_input.rs`).
//!
//! A body counts until the service responds, and a message until the service resumes its WebSocket. The service keeps
//! both when the client leaves, so a charge outlives its connection. Input of up to [`RECEIVE_BYTES_FREE`] bytes is not
//! charged, because the memory budget has that much for every connection.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::base::time::Now;
use crate::engine::mailbox::wakeup::{WakeCondition, wake_waiting_cores};
use crate::engine::process_state::ProcessState;
use crate::engine::service::{ConnId, Group};
use crate::engine::waiting_input::InputSource;
use crate::limits::RECEIVE_BYTES_FREE;
use crate::ops::metrics::CoreMetrics;

/// One core's part of the waiting input.
#[derive(Debug)]
pub(in crate::engine) struct InputCharges {
    process: Arc<ProcessState>,
    metrics: Arc<CoreMetrics>,
    /// The bytes of each large body that has no response yet.
    bodies: BTreeMap<ConnId, (Group, usize)>,
    /// The bytes of each large message that has paused its WebSocket.
    messages: BTreeMap<ConnId, (InputSource, usize)>,
    /// The requests of any size that have lost their connections, and have no response yet.
    abandoned_requests: BTreeMap<ConnId, Group>,
    /// The bytes of messages whose WebSockets ended while they were paused.
    abandoned_messages: BTreeMap<InputSource, usize>,
}

impl InputCharges {
    pub(in crate::engine) const fn new(process: Arc<ProcessState>, metrics: Arc<CoreMetrics>) -> Self {
        Self {
            process,
            metrics,
            bodies: BTreeMap::new(),
            messages: BTreeMap::new(),
            abandoned_requests: BTreeMap::new(),
            abandoned_messages: BTreeMap::new(),
        }
    }

    #[inline]
    pub(in crate::engine) fn on_body(&mut self, conn: ConnId, group: Group, bytes: usize) {
        if bytes > RECEIVE_BYTES_FREE {
            self.bodies.entry(conn).or_insert((group, 0)).1 += bytes;
            self.charge(InputSource::Bodies(group), bytes);
        }
    }

    pub(super) fn on_request_abandoned(&mut self, conn: ConnId, group: Group) {
        self.abandoned_requests.insert(conn, group);
        self.process.abandoned_requests.add(InputSource::Bodies(group), 1);
    }

    #[inline]
    pub(super) fn on_response(&mut self, conn: ConnId, now: Now) {
        if self.bodies.is_empty() && self.abandoned_requests.is_empty() {
            return;
        }

        if let Some((group, bytes)) = self.bodies.remove(&conn) {
            self.release(InputSource::Bodies(group), bytes, now);
        }
        if let Some(group) = self.abandoned_requests.remove(&conn) {
            self.process.abandoned_requests.subtract(InputSource::Bodies(group), 1);
        }
    }

    pub(in crate::engine) fn on_websocket_paused(&mut self, conn: ConnId, source: InputSource, message_bytes: usize) {
        if message_bytes > RECEIVE_BYTES_FREE {
            let (source, bytes) = self.messages.entry(conn).or_insert((source, 0));
            *bytes += message_bytes;

            let source = *source;
            self.charge(source, message_bytes);
        }
    }

    /// Counts a paused WebSocket's message as throttled, so that it does not keep other clients' messages unread.
    pub(in crate::engine) fn on_websocket_throttled(&mut self, conn: ConnId, now: Now) {
        let Some(&(InputSource::Messages(group), bytes)) = self.messages.get(&conn) else { return };
        let throttled = InputSource::ThrottledMessages(group);

        if self.process.waiting_bytes.can_take_over_input(throttled) {
            self.messages.insert(conn, (throttled, bytes));
            self.charge(throttled, bytes);
            self.release(InputSource::Messages(group), bytes, now);
        }
    }

    pub(super) fn on_websocket_resumed(&mut self, conn: ConnId, now: Now) {
        if let Some((source, bytes)) = self.messages.remove(&conn) {
            self.release(source, bytes, now);
        }
    }

    pub(super) fn on_websocket_ended(&mut self, conn: ConnId) {
        if let Some((source, bytes)) = self.messages.remove(&conn) {
            *self.abandoned_messages.entry(source).or_default() += bytes;
        }
    }

    /// Returns the sources that have messages of ended WebSockets.
    pub(super) fn sources_with_abandoned_messages(&self) -> Vec<InputSource> {
        self.abandoned_messages.keys().copied().collect()
    }

    #[inline]
    pub(super) fn has_abandoned_messages(&self) -> bool {
        !self.abandoned_messages.is_empty()
    }

    pub(super) fn release_abandoned_messages(&mut self, source: InputSource, now: Now) {
        if let Some(bytes) = self.abandoned_messages.remove(&source) {
            self.release(source, bytes, now);
        }
    }

    fn charge(&self, source: InputSource, bytes: usize) {
        self.process.waiting_bytes.add(source, bytes);
        self.metrics.receiving_bytes.raise(bytes as u64);
    }

    fn release(&self, source: InputSource, bytes: usize, now: Now) {
        self.metrics.receiving_bytes.lower(bytes as u64);
        if self.process.waiting_bytes.subtract_and_check_eased(source, bytes, now) {
            wake_waiting_cores(&self.process.inboxes, WakeCondition::RECEIVING);
        }
    }
}
