//! Holds back the input of WebSockets that must wait, and resumes reading from them.
//!
//! A connection waits while its large message is parsed, while its principal is over its rate limit, during
//! backpressure (`ingest/backpressure.rs`), or for its pending replies.
//!
//! # Pending replies
//!
//! A WebSocket can keep publishing while its pongs wait for earlier events to be buffered (protocol §6.5).
//! While a connection has pending replies, its messages are handled as follows:
//!
//! | Message | Handling |
//! |---|---|
//! | A valid event | It is published at once. |
//! | A ping, or an invalid message | Its reply waits behind the pending ones. |
//! | A command, `subscribe`, `unsubscribe` or `roster` | It is held, and reading pauses, until none is pending. |
//! | An RFC 6455 ping | The engine answers it at once. |
//! | A close frame or EOF | The engine holds it in the same way ([`Outbox::delay_close`]). |
//!
//! Replies therefore keep the order of the messages. Reading also pauses when the connection's or the core's window
//! is full, until that connection has no pending reply.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use crate::engine::service::{ConnId, Flow, Outbox};
use crate::protocol::conn_map::ConnMap;
use crate::protocol::principal::Principal;
use crate::relay::event::IncrementalParse;
use crate::relay::shared::Shared;
use crate::relay::websocket::clients::WebSocketClients;

/// The pending replies at which a connection is no longer read.
pub(in crate::relay) const WINDOW_REPLIES: u32 = 256;
/// The memory of a pending reply's queue entry, without its frame and the barrier's counters.
const ENTRY_BYTES: usize = 192;

/// A message that is handled in a later iteration, because it is large, is rate-limited or follows a pending reply.
#[derive(Debug)]
pub(super) struct DeferredMessage {
    pub(super) conn: ConnId,
    pub(super) text: Vec<u8>,
    pub(super) parse: IncrementalParse,
    /// Stored here because the message may be handled after its connection has closed.
    pub(super) principal: Option<Arc<Principal>>,
    /// Whether the principal's rates have already been charged for it.
    pub(super) is_charged: bool,
}

/// The pending replies of one connection.
#[derive(Debug, Default)]
struct ReplyWindow {
    pending: u32,
    is_paused: bool,
    /// The message to handle before reading resumes. Like unread input, it is lost if the connection breaks.
    held: Option<Box<DeferredMessage>>,
}

/// The waiting messages and connections of one core's WebSockets.
#[derive(Debug, Default)]
pub(in crate::relay) struct FlowControl {
    /// Large messages, and others whose wait is over, in the order in which they will be parsed.
    deferred: VecDeque<DeferredMessage>,
    /// Events that wait for their principal's rate limit, at most one per connection.
    throttled: BTreeMap<ConnId, DeferredMessage>,
    /// Connections that are not being read because of backpressure.
    parked: Vec<ConnId>,
    /// Only a connection with pending replies has an entry.
    windows: ConnMap<ReplyWindow>,
    /// The memory of all pending replies, including those of closed connections.
    reply_bytes: usize,
}

impl FlowControl {
    /// Returns whether no message waits to be parsed or for a rate limit.
    pub(in crate::relay) fn is_idle(&self) -> bool {
        self.deferred.is_empty() && self.throttled.is_empty()
    }

    /// Forgets a closed connection. Returns whether that has dropped a throttled event.
    #[must_use]
    pub(in crate::relay) fn remove_connection(&mut self, conn: ConnId) -> bool {
        self.windows.remove(conn);
        self.throttled.remove(&conn).is_some()
    }

    // ── Deferred and throttled messages ──

    pub(super) fn defer(&mut self, message: DeferredMessage) {
        self.deferred.push_back(message);
    }

    pub(in crate::relay) fn has_deferred_messages(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// Continues scanning the first deferred message, and returns it once it is complete or has proved invalid.
    pub(super) fn scan_deferred_message(&mut self, budget: &mut usize) -> Option<DeferredMessage> {
        let message = self.deferred.front_mut()?;
        if message.parse.walk(&message.text, budget) == Ok(false) {
            *budget = 0;
            return None;
        }
        self.deferred.pop_front()
    }

    /// Drops the deferred and throttled messages of the `closing` connections, and of those that have already closed.
    pub(in crate::relay) fn drop_deferred_messages(
        &mut self,
        out: &mut dyn Outbox,
        clients: &WebSocketClients,
        closing: &BTreeSet<ConnId>,
    ) {
        self.deferred.extend(closing.iter().filter_map(|conn| self.throttled.remove(conn)));

        for message in std::mem::take(&mut self.deferred) {
            if closing.contains(&message.conn) || clients.get(message.conn).is_none() {
                out.metrics().history_events_refused.increment();
                out.resume(message.conn);
            } else {
                self.deferred.push_back(message);
            }
        }
    }

    /// Keeps an event, whose principal has been charged for it, until its throttling ends.
    pub(super) fn throttle(&mut self, message: DeferredMessage) {
        self.throttled.insert(message.conn, DeferredMessage { is_charged: true, ..message });
    }

    pub(in crate::relay) fn end_throttling(&mut self, conn: ConnId) {
        self.deferred.extend(self.throttled.remove(&conn));
    }

    pub(in crate::relay) fn end_all_throttling(&mut self) {
        self.deferred.extend(std::mem::take(&mut self.throttled).into_values());
    }

    // ── Backpressure ──

    pub(super) fn park(&mut self, conn: ConnId) {
        self.parked.push(conn);
    }

    pub(in crate::relay) fn has_parked_connections(&self) -> bool {
        !self.parked.is_empty()
    }

    /// Resumes reading from the parked connections that `may_publish` again. At least one must be parked.
    pub(in crate::relay) fn resume_parked(
        &mut self,
        out: &mut dyn Outbox,
        mut may_publish: impl FnMut(ConnId) -> bool,
    ) {
        // The first connection resumed may use all capacity, so rotate the order.
        self.parked.rotate_left(1);
        self.parked.retain(|conn| {
            let may_resume = may_publish(*conn);
            if may_resume {
                out.resume(*conn);
            }
            !may_resume
        });
    }

    // ── Pending replies ──

    pub(in crate::relay) fn has_pending_replies(&self, conn: ConnId) -> bool {
        self.windows.get(conn).is_some()
    }

    /// Keeps a message until its connection's pending replies have been sent.
    pub(super) fn hold_message_until_replies_sent(&mut self, message: DeferredMessage) {
        if let Some(window) = self.windows.get_mut(message.conn) {
            window.held = Some(Box::new(message));
        }
    }

    /// Counts a reply that waits for earlier events. Returns whether its connection may still be read.
    pub(super) fn add_pending_reply(
        &mut self,
        out: &mut dyn Outbox,
        shared: &Shared,
        conn: ConnId,
        frame: &[u8],
    ) -> Flow {
        if !self.has_pending_replies(conn) {
            self.windows.insert(conn, ReplyWindow::default());
            out.delay_close(conn, true);
        }
        self.reply_bytes += reply_footprint(shared, frame);
        let is_core_full = self.reply_bytes >= shared.limits.stage_bytes();
        let Some(window) = self.windows.get_mut(conn) else { return Flow::Continue };
        window.pending += 1;
        window.is_paused = is_core_full || window.pending >= WINDOW_REPLIES;
        if window.is_paused { Flow::Park } else { Flow::Continue }
    }

    /// Removes a connection's oldest pending reply. After the last one, continues with the input that waited.
    pub(in crate::relay) fn on_reply_sent(
        &mut self,
        out: &mut dyn Outbox,
        shared: &Shared,
        conn: ConnId,
        frame: &[u8],
        is_open: bool,
    ) {
        self.reply_bytes -= reply_footprint(shared, frame);
        let Some(window) = self.windows.get_mut(conn) else { return };
        window.pending -= 1;
        if window.pending > 0 {
            return;
        }
        // The messages of a connection that the relay is closing are ignored.
        if let Some(message) = window.held.take()
            && is_open
        {
            self.deferred.push_back(*message);
        } else if window.is_paused {
            out.resume(conn);
        }
        self.windows.remove(conn);
        out.delay_close(conn, false);
    }

    #[cfg(test)]
    pub(in crate::relay) fn check_empty(&self) {
        assert!(self.parked.is_empty(), "connections remain after all clients left");
        assert!(self.windows.is_empty() && self.reply_bytes == 0, "replies are still counted after all clients left");
    }
}

fn reply_footprint(shared: &Shared, frame: &[u8]) -> usize {
    frame.len() + ENTRY_BYTES + shared.owners.cores() * size_of::<u64>()
}
