//! Lets a WebSocket keep publishing while its pongs wait for earlier events to be buffered (protocol §6.5).
//!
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

use crate::engine::service::{ConnId, Flow, Outbox};
use crate::protocol::conn_map::ConnMap;
use crate::relay::Relay;
use crate::relay::websocket::message_handling::DeferredMessage;

/// The pending replies at which a connection is no longer read.
pub(in crate::relay) const WINDOW_REPLIES: u32 = 256;
/// The memory of a pending reply's queue entry, without its frame and the barrier's counters.
const ENTRY_BYTES: usize = 192;

/// The pending replies of one connection.
#[derive(Debug, Default)]
struct ReplyWindow {
    pending: u32,
    is_paused: bool,
    /// The message to handle before reading resumes. Like unread input, it is lost if the connection breaks.
    held: Option<Box<DeferredMessage>>,
}

/// The pending replies of one core. Only a connection that has some has an entry.
#[derive(Debug, Default)]
pub(in crate::relay) struct ReplyWindows {
    by_conn: ConnMap<ReplyWindow>,
    /// The memory of all pending replies, including those of closed connections.
    bytes: usize,
}

impl ReplyWindows {
    pub(in crate::relay) fn has_pending_replies(&self, conn: ConnId) -> bool {
        self.by_conn.get(conn).is_some()
    }

    /// Keeps a message until the connection's pending replies have been sent.
    pub(super) fn hold_message_until_replies_sent(&mut self, conn: ConnId, message: DeferredMessage) {
        if let Some(window) = self.by_conn.get_mut(conn) {
            window.held = Some(Box::new(message));
        }
    }

    pub(in crate::relay) fn remove(&mut self, conn: ConnId) {
        self.by_conn.remove(conn);
    }

    #[cfg(test)]
    pub(in crate::relay) fn check_empty(&self) {
        assert!(self.by_conn.is_empty() && self.bytes == 0, "replies are still counted after all clients left");
    }
}

impl Relay {
    /// Sends a reply now, or after the connection's pending replies.
    pub(super) fn reply_in_order(&mut self, out: &mut dyn Outbox, conn: ConnId, frame: Vec<u8>) -> Flow {
        if self.windows.has_pending_replies(conn) {
            return self.reply_after_events_are_buffered(out, conn, frame);
        }
        self.fanout.push_frame(out, conn, &frame);
        Flow::Continue
    }

    /// Sends a reply once the events received so far are buffered, and their evictions are done.
    pub(super) fn reply_after_events_are_buffered(
        &mut self,
        out: &mut dyn Outbox,
        conn: ConnId,
        frame: Vec<u8>,
    ) -> Flow {
        if !self.windows.has_pending_replies(conn) {
            self.windows.by_conn.insert(conn, ReplyWindow::default());
            out.delay_close(conn, true);
        }
        self.windows.bytes += self.reply_footprint(&frame);
        self.ingest.reply_after_websocket_events(conn, frame);
        let is_core_full = self.windows.bytes >= self.shared.limits.stage_bytes();
        let Some(window) = self.windows.by_conn.get_mut(conn) else { return Flow::Continue };
        window.pending += 1;
        window.is_paused = is_core_full || window.pending >= WINDOW_REPLIES;
        if window.is_paused { Flow::Park } else { Flow::Continue }
    }

    /// Sends a connection's oldest pending reply. After the last one, continues with the input that waited.
    pub(in crate::relay) fn send_pending_reply(&mut self, out: &mut dyn Outbox, conn: ConnId, frame: &[u8]) {
        self.windows.bytes -= self.reply_footprint(frame);
        let is_open = self.fanout.push_frame(out, conn, frame);
        let Some(window) = self.windows.by_conn.get_mut(conn) else { return };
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

    fn reply_footprint(&self, frame: &[u8]) -> usize {
        frame.len() + ENTRY_BYTES + self.shared.owners.cores() * size_of::<u64>()
    }
}
