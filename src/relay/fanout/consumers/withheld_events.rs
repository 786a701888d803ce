//! Records the events that a subscription matches but does not get, because the cell does not own their key
//! (`relay/withheld_keys.rs`). The current map decides for each event, so a new map applies to a running replay too.
//!
//! A cursor moves past such events, so its subscription gets a gap notice:
//!
//! - For another cell's key, the notice precedes that cursor. One notice stands for all such events under one map.
//! - An arriving key's source still serves its events, so the notice waits until this cell owns the key. A cancelled
//!   move causes none.

use std::collections::{BTreeMap, HashMap};

use crate::engine::service::{ConnId, Outbox};
use crate::ops::cells::key_of_session;
use crate::relay::cursor::GapReason;
use crate::relay::fanout::consumers::Consumers;
use crate::relay::mail::SubRef;
use crate::relay::withheld_keys::UnownedKey;

/// What has been withheld from this core's subscriptions. It is empty on a relay without a map.
#[derive(Debug, Default)]
pub(super) struct WithheldEvents(HashMap<ConnId, HashMap<SubRef, WithheldKeys>>);

#[derive(Debug, Default)]
struct WithheldKeys {
    /// Each key, and whether a gap notice is due once the cell owns it.
    keys: BTreeMap<Box<str>, bool>,
    /// Whether another cell's key has caused a gap notice under the current map.
    is_notified: bool,
}

impl WithheldEvents {
    pub(super) fn remove_subscription(&mut self, conn: ConnId, sub: SubRef) {
        if !self.0.is_empty()
            && let Some(subscriptions) = self.0.get_mut(&conn)
            && subscriptions.remove(&sub).is_some()
            && subscriptions.is_empty()
        {
            self.0.remove(&conn);
        }
    }
}

impl Consumers {
    /// Returns why the cell does not own a session's key. Returns `None` if it does, or if there is no map.
    #[inline]
    pub(in crate::relay::fanout) fn classify_unowned_session(&self, session: Option<&str>) -> Option<UnownedKey> {
        UnownedKey::classify(self.shared.cell.as_ref()?, key_of_session(session?))
    }

    /// Records that a subscription does not get an event of `session`, and sends the gap notice if one is due.
    #[cold]
    pub(in crate::relay::fanout) fn record_withheld_event(
        &mut self,
        out: &mut dyn Outbox,
        sub: SubRef,
        session: &str,
        unowned: UnownedKey,
    ) {
        let Some(subscription) = self.subscriptions.get_mut(sub) else { return };
        let withheld = self.withheld.0.entry(subscription.conn()).or_default().entry(sub).or_default();
        let key = key_of_session(session);
        let defers_notice = subscription.uses_cursors() && unowned == UnownedKey::Arriving;

        if let Some(is_due) = withheld.keys.get_mut(key) {
            *is_due |= defers_notice;
        } else if defers_notice || subscription.covered_events_for_dedup().is_some() {
            withheld.keys.insert(key.into(), defers_notice);
            self.shared.update_reserved_bytes(&self.metrics, 0, subscription.charge_deferred_gap_memory(key));
        }

        let cursors = subscription.replay_mut().and_then(|replay| replay.cursors.as_ref());
        let expects_every_event = cursors.is_none_or(|cursors| cursors.expects_every_event());
        if unowned == UnownedKey::Elsewhere
            && subscription.uses_cursors()
            && expects_every_event
            && !std::mem::replace(&mut withheld.is_notified, true)
        {
            self.send_gap_notice(out, sub, GapReason::Evicted);
        }
    }

    /// Returns whether a subscription of a WebSocket has missed events of a session's key. A replay of that session
    /// must then not skip the events that the subscription appears to have delivered.
    pub(in crate::relay::fanout) fn has_withheld_key_of(&self, conn: ConnId, session: &str) -> bool {
        !self.withheld.0.is_empty()
            && self.withheld.0.get(&conn).is_some_and(|subscriptions| {
                subscriptions.values().any(|withheld| withheld.keys.contains_key(key_of_session(session)))
            })
    }

    /// Sends the gap notices for the keys that a new map has given to this cell.
    pub(in crate::relay::fanout) fn notify_of_arrived_keys(&mut self, out: &mut dyn Outbox) {
        let Some(cell) = &self.shared.cell else { return };
        let mut notified = Vec::new();
        for (sub, withheld) in self.withheld.0.values_mut().flatten() {
            withheld.is_notified = false;
            let arrived =
                withheld.keys.iter_mut().filter(|(key, is_due)| **is_due && UnownedKey::classify(cell, key).is_none());
            for (_, is_due) in arrived {
                *is_due = false;
                notified.push(*sub);
            }
        }
        notified.dedup();
        notified.into_iter().for_each(|sub| self.send_gap_notice(out, sub, GapReason::Evicted));
    }
}
