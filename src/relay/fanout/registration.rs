//! Registers a new subscription with the owners that it watches (protocol §3, §10).
//!
//! A filter that names sessions watches only their owners. Any other filter watches all owners. From each of them, the
//! subscription needs an arrival number after which all matching events come to this core, and for a cursor a check for
//! gaps. The owner is sent a request only if its published status ([`OwnerStatus`]) cannot provide both, so streams
//! with a known filter open and resume without waking other cores.
//!
//! Invariant: a subscription always sends a request to its own core. It is therefore confirmed from the fan-out's
//! queue, between two batches of live events.
//!
//! A WebSocket that has another subscription or has just published asks every owner, so that `subscribed` does not
//! overtake events in flight.
//!
//! [`OwnerStatus`]: crate::relay::shared::owner_status::OwnerStatus

use std::sync::Arc;

use crate::engine::service::{ConnId, CoreId, Outbox};
use crate::protocol::core_ownership::CoreMask;
use crate::relay::cursor::{CursorScope, CursorTimeline};
use crate::relay::fanout::Fanout;
use crate::relay::fanout::consumers::SubscriptionSpec;
use crate::relay::fanout::subscription::Replay;
use crate::relay::mail::{CursorRegistration, OwnerInput, RelayMail, RelayMailQueue};
use crate::relay::shared::owner_status::OwnerProgress;

/// The owners that must confirm a subscription by message, whatever their published status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequiredOwners {
    None,
    /// The watched owners. Events that precede the subscription may still be on their way to them. Or the cursor will
    /// have only one owner's entry, which that owner must raise above the earlier events of all sessions.
    Watched,
    /// All owners, so that each raises its entry of the cursor and the confirmation follows all earlier events.
    All,
}

impl Fanout {
    /// Begins a subscription. [`Fanout::take_registered_subscription`] returns it once its owners have registered it.
    pub(crate) fn subscribe(
        &mut self,
        out: &mut dyn Outbox,
        sent: &mut RelayMailQueue,
        conn: ConnId,
        spec: SubscriptionSpec,
        timeline: &Arc<CursorTimeline>,
        mut required: RequiredOwners,
    ) {
        let owners = self.shared.owners;
        let uses_cursors = spec.uses_cursors();
        let watched = spec.filter.matching_owners(&owners);
        let mut replay = Replay::new(&spec.from, spec.live, &spec.filter, watched, &owners, timeline);
        if let Some(replay) = &mut replay {
            replay.read_limit.clone_from(&spec.read_limit);
        }
        let replays = replay.is_some();
        let read = replay.as_ref().map_or(watched, |replay| replay.owners_to_read());
        let point = replay.as_ref().and_then(|replay| replay.cursors.as_ref()?.resume_point().cloned());

        if uses_cursors {
            self.consumers.cursor_mut().set_timeline(timeline);
            // From now on, the heartbeats keep all entries of this core's cursor recent.
            if self.heartbeat.start(out.now(), &self.shared) {
                required = RequiredOwners::All;
            } else if required == RequiredOwners::None
                && CursorScope::for_owners(watched, owners.cores()) != CursorScope::AllOwners
            {
                required = RequiredOwners::Watched;
            }
        }

        let all = CoreMask::all(owners.cores());
        let confirming = if required == RequiredOwners::All { all } else { read.union(CoreMask::single(self.core)) };
        let added = self.consumers.add_subscription(out, conn, spec, replay, watched, confirming);
        let Some((sub, interest)) = added else { return };
        self.metrics.replays.add(u64::from(replays));

        let class = self
            .subscriptions()
            .get(sub)
            .and_then(|added| self.consumers.delivery_classes().class(added.delivery_class_id()));
        let Some((filter, is_known)) = class.map(|class| (Arc::clone(&class.key().filter), class.is_registered()))
        else {
            return;
        };

        // A cursor has an entry for every owner, also for those that the subscription does not watch.
        for owner in if uses_cursors { all } else { confirming }.iter() {
            let progress = self.advance_cursor_from_owner_status(owner, required);
            if !confirming.contains(owner) {
                continue;
            }

            let has_missed_nothing = |progress: &OwnerProgress| {
                point.as_ref().is_none_or(|point| {
                    let (lowest, highest) = point.last_read_arrival_range(owner);
                    progress.newest_event <= lowest && highest <= progress.arrival
                })
            };
            if let Some(progress) = progress
                && is_known
                && has_missed_nothing(&progress)
                && let Some(subscription) = self.consumers.subscriptions_mut().get_mut(sub)
            {
                subscription.mark_owner_up_to_date(owner);
                subscription.on_registered(owner, progress.arrival);
                continue;
            }

            let is_watched = watched.contains(owner);
            let interest = if is_watched { interest.clone() } else { None };
            let point = if is_watched { point.clone() } else { None };
            let cursor = uses_cursors.then(|| Box::new(CursorRegistration { filter: Arc::clone(&filter), point }));
            sent.push_back((owner, RelayMail::Owner(OwnerInput::Register { sub, interest, cursor })));
        }
    }

    /// Advances this core's cursor to an owner's published arrival number, unless the owner must be asked or has sent
    /// events that are not delivered yet.
    fn advance_cursor_from_owner_status(&mut self, owner: CoreId, required: RequiredOwners) -> Option<OwnerProgress> {
        if owner == self.core || required != RequiredOwners::None {
            return None;
        }
        let progress = self
            .shared
            .owner_status(owner)
            .progress_if_reader_caught_up(self.core, self.consumers.cursor().delivered_arrival_for_owner(owner))?;
        self.consumers.cursor_mut().advance_owner_to(owner, progress.arrival);
        Some(progress)
    }
}
