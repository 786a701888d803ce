//! Sends `replay-exhausted` notices to subscriptions that resume from positions (protocol §3).

use std::sync::atomic::Ordering;

use crate::engine::service::Outbox;
use crate::relay::event::Position;
use crate::relay::fanout::consumers::Consumers;
use crate::relay::fanout::subscription::{PendingGap, Subscription};
use crate::relay::frames::message;
use crate::relay::mail::SubRef;
use crate::relay::mail::replay_page::SessionGapState;

impl Consumers {
    /// Resolves a subscription's pending gap check, if any, before the delivery of a session's event (§3).
    pub(crate) fn resolve_pending_gap_check(
        &mut self,
        out: &mut dyn Outbox,
        sub: SubRef,
        session: Option<&str>,
        position: Option<Position>,
        note: SessionGapState,
    ) {
        let (Some(session), Some(subscription)) = (session, self.subscriptions.get_mut(sub)) else { return };
        let earliest = match (subscription.pending_gap_check(session), position) {
            (None, _) | (Some(PendingGap::After(_)), None) => return,
            (Some(PendingGap::Before(earliest)), _) => Some(earliest),
            (Some(PendingGap::After(asked)), Some(position)) => {
                let first = note.lowest.unwrap_or(position);
                let skips_positions = first > asked && !first.follows(asked);
                if skips_positions { Some(note.earliest.unwrap_or(position)) } else { None }
            }
        };

        subscription.take_gap_check(session);
        if subscription.pending_gap_checks() == 0 {
            // The subscription can become a member again at the next drain.
            out.notify_drained(subscription.conn());
            self.release_resume_memory(sub);
        }
        self.shared.counts.gap_checks.fetch_sub(1, Ordering::Relaxed);

        if let Some(earliest) = earliest {
            self.send_replay_exhausted(out, sub, session, earliest);
        }
    }

    /// Sends a `replay-exhausted` notice: events of the session before `earliest` are no longer available.
    pub(crate) fn send_replay_exhausted(
        &mut self,
        out: &mut dyn Outbox,
        sub: SubRef,
        session: &str,
        earliest: Position,
    ) {
        let Some(subscription) = self.subscriptions.get(sub) else { return };
        let conn = subscription.conn();
        let Some(consumer) = self.subscriptions.consumer(conn) else { return };
        let id = subscription.id().map(|id| &**id);
        let frame = message::encode_replay_exhausted(consumer.transport_binding(), id, session, earliest);
        self.metrics.replay_exhausted.increment();
        self.push_frame(out, conn, &frame);
    }

    /// Holds back a gap notice until the subscription receives an event of the session.
    /// If the notice exceeds a memory limit, the consumer is disconnected, so that it resumes and misses no gap.
    pub(in crate::relay::fanout) fn defer_gap_notice(
        &mut self,
        out: &mut dyn Outbox,
        sub: SubRef,
        session: &str,
        earliest: Position,
    ) {
        let Self { subscriptions, shared, metrics, .. } = self;
        let Some(conn) = subscriptions.get(sub).map(Subscription::conn) else { return };
        let is_open = subscriptions.consumer(conn).is_some_and(|consumer| !consumer.has_ended());
        if !is_open {
            return;
        }

        let Some(waiting) = subscriptions.get_mut(sub) else { return };
        if waiting.defer_gap_check(session, PendingGap::Before(earliest)) {
            shared.counts.gap_checks.fetch_add(1, Ordering::Relaxed);
            shared.update_reserved_bytes(metrics, 0, waiting.charge_deferred_gap_memory(session));
            if shared.would_exceed_subscription_limit(0)
                || waiting.footprint().own > shared.limits.connection_subscription_bytes_max()
            {
                self.disconnect_slow_consumer(out, conn);
            }
        }
    }
}
