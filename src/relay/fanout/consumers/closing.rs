//! Closes a consumer's connection, and tells the client why and where to resume.

use std::hash::{BuildHasher, RandomState};

use crate::engine::service::{ConnId, Ending, Outbox, WebSocketClose};
use crate::protocol::transport_binding::Binding;
use crate::relay::fanout::consumers::Consumers;
use crate::relay::fanout::delivery_class::ClassMembership;
use crate::relay::fanout::positions::{LastSentPositions, SentOffsets};
use crate::relay::fanout::subscription::Subscription;
use crate::relay::frames::cursor;
use crate::relay::frames::message::{self, ClosingNotice};
use crate::wire::websocket::close::CloseCode;

const REASON_SLOW: &str = "slow-consumer";
/// The shortest reconnect delay. An `EventSource` keeps using the last delay that it was sent.
const RETRY_MS_MIN: u64 = 500;

pub(crate) const REASON_SHUTDOWN: &str = "shutting-down";

/// Returns a reconnect delay in milliseconds: `RETRY_MS_MIN` plus a random part below `spread_ms`, so that clients do
/// not all reconnect at once.
pub(crate) fn random_retry_ms(spread_ms: u64) -> u64 {
    RETRY_MS_MIN + RandomState::new().hash_one(spread_ms) % spread_ms.max(1)
}

impl Consumers {
    /// Disconnects a slow consumer. A WebSocket is sent the positions to resume from.
    pub(crate) fn disconnect_slow_consumer(&mut self, out: &mut dyn Outbox, conn: ConnId) {
        let Some(consumer) = self.subscriptions.consumer_mut(conn) else { return };
        if !consumer.end_delivery() {
            return;
        }
        let binding = consumer.transport_binding();
        self.metrics.slow_consumers.increment();
        self.disconnected.push(conn);
        let last = match binding {
            // Unsent frames will be discarded, so their positions are not reported.
            Binding::WebSocket => {
                self.closing_frame(conn, ClosingNotice::new(REASON_SLOW), SentOffsets::for_connection(out, conn))
            }
            Binding::Stream(_) => Vec::new(),
        };
        let close = WebSocketClose { code: CloseCode::TRY_AGAIN_LATER.value(), reason: REASON_SLOW };
        out.disconnect(conn, &last, close, Ending::SlowConsumer);
    }

    /// Closes a consumer after its queued data. A WebSocket gets the positions to resume from, and then `code`.
    pub(in crate::relay::fanout) fn close(
        &mut self,
        out: &mut dyn Outbox,
        conn: ConnId,
        notice: ClosingNotice<'_>,
        code: CloseCode,
    ) {
        self.flush_delivery_classes(out);
        let Some(consumer) = self.subscriptions.consumer_mut(conn) else { return };
        if !consumer.end_delivery() {
            return;
        }

        let ClosingNotice { reason, cell, retry_ms } = notice;
        let is_shutdown = reason == REASON_SHUTDOWN;
        match consumer.transport_binding() {
            Binding::Stream(_) if consumer.uses_cursors() => {
                out.end_event_stream(conn, &cursor::encode_closing(notice))
            }
            Binding::Stream(_) => {
                // Some of these clients reject the `retry` line, so only a shutdown sends it.
                let retry = retry_ms.filter(|_| is_shutdown).map(|ms| format!("retry: {ms}\n")).unwrap_or_default();
                let owner = cell.map(|cell| format!(" {cell}")).unwrap_or_default();
                out.end_event_stream(conn, format!("{retry}: {reason}{owner}\n\n").as_bytes());
            }
            Binding::WebSocket => {
                // Its claims end now, so that they do not compete with those of its next connection.
                self.disconnected.extend((!is_shutdown).then_some(conn));
                out.push_always(conn, &self.closing_frame(conn, notice, SentOffsets::EVERYTHING), 0);
                out.close_websocket(conn, WebSocketClose { code: code.value(), reason });
            }
        }
    }

    /// Builds a WebSocket's `closing` frame, with the last positions that were sent up to the offsets `to` (§6.6).
    fn closing_frame(&self, conn: ConnId, notice: ClosingNotice<'_>, to: SentOffsets) -> Vec<u8> {
        if self.subscriptions.consumer(conn).is_some_and(|consumer| !consumer.logs_positions()) {
            return message::encode_closing(notice, &[], true);
        }

        let mut delivered = LastSentPositions::new(to);
        if let Some(positions) = self.subscriptions.consumer(conn).and_then(|consumer| consumer.position_log()) {
            delivered.add_from_consumer_log(positions);
        }
        for &sub in self.subscriptions.for_connection(conn) {
            let Some(subscription) = self.subscriptions.get(sub) else { continue };
            let Some(class) = self.classes.class(subscription.delivery_class_id()) else { continue };
            if let (ClassMembership::Member { joined, .. }, Some(log)) =
                (subscription.class_membership(), class.position_log())
            {
                // Pending frames have not been sent to any member.
                delivered.add_from_class_log(sub, log, joined..class.flushed_stream_offset());
            }
        }
        let id_of = |sub| self.subscriptions.get(sub).and_then(Subscription::id).map(|id| &**id);
        delivered.build_closing_frame(notice, self.shared.limits.closing_sessions_max, id_of)
    }
}
