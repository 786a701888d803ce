//! The fast path for a batch of untracked events that goes to many sessions.
//!
//! Routing event by event visits every session once per event, and each visit misses the CPU cache. Here, events that
//! look alike to filters are matched once, and each session receives all its events in one visit.
//!
//! Invariant: the owner handles no other message until a batch is done, so the order of events is unchanged.

use std::collections::VecDeque;
use std::sync::Arc;

use super::no_subscriber::record_streams;
use crate::base::segment_log::PackedRecords;
use crate::protocol::moment::Moment;
use crate::sessions::event::{EventMember, SessionEvent};
use crate::sessions::filter::Subject;
use crate::sessions::mail::SessionRef;
use crate::sessions::owner::ledger::rows;
use crate::sessions::owner::matching::{MatchedSubscription, Origin, subject};
use crate::sessions::owner::session_table::batch_append::{self, PreparedEvent};
use crate::sessions::owner::session_table::session_log::LogEntryMetadata;
use crate::sessions::owner::session_table::worker_reports::report_author;
use crate::sessions::owner::state::{OwnerState, match_subscriptions};
use crate::store::Edit;

/// Bytes delivered per event-loop iteration: few enough to be in the CPU cache when they are sent.
const BYTES_PER_ITERATION: usize = 128 << 10;
/// Once matching has taken this many steps, a batch ends at the next event that would need matching.
const MATCHING_STEPS_MAX: usize = 8192;

/// A subset of a batch's events, one bit each.
type EventBits = u64;

/// Accepted events that are being delivered.
#[derive(Debug)]
pub(crate) struct BatchFanout {
    events: Vec<PreparedEvent>,
    /// The same events, for the logs of sessions that receive all of them.
    packed: PackedRecords<LogEntryMetadata>,
    /// The recipients, sorted by session: the session, its subscription (`None` for the publisher's own log) and the
    /// events.
    targets: Vec<(SessionRef, Option<u32>, EventBits)>,
    /// How many targets have been served.
    done: usize,
}

impl BatchFanout {
    /// Plans the delivery of the first events that need no storage. Returns `None` if batching gains nothing.
    pub(crate) fn plan_for_untracked_events(
        state: &mut OwnerState,
        events: &VecDeque<(u32, Arc<SessionEvent>)>,
        origin: &Origin,
    ) -> Option<Self> {
        let is_stored = |state: &OwnerState, of| {
            state.table.get(of).is_none_or(|one| one.has_ended() || one.replayable_since.is_some())
        };
        if events.len() < 2 || origin.session.is_some_and(|of| is_stored(state, of)) {
            return None;
        }

        // A batch goes to every stream of a session, but a report may not.
        let has_notes =
            origin.session.and_then(|own| state.table.get(own)).is_some_and(|own| own.personal_events.is_some());
        let may_join =
            |event: &SessionEvent| is_batchable(event, origin) && !(has_notes && report_author(event).is_some());

        let mut groups: Vec<(Subject<'_>, Vec<MatchedSubscription>, EventBits)> = Vec::new();
        let mut count = 0;
        let mut matches = 0;
        let mut steps = 0;
        for (_, event) in events.iter().take(EventBits::BITS as usize).take_while(|(_, one)| may_join(one)) {
            let subject = subject(event);
            if let Some((_, _, bits)) = groups.iter_mut().find(|(other, ..)| *other == subject) {
                *bits |= 1 << count;
            } else if steps < MATCHING_STEPS_MAX {
                let matched = match_subscriptions(state, event, origin);
                matches += matched.len();
                steps += state.subscribers.last_step_count();
                if matches < 2 || matched.iter().any(|one| one.mode.is_tracked() || is_stored(state, one.by.session)) {
                    break;
                }
                groups.push((subject, matched, 1 << count));
            } else {
                break;
            }
            count += 1;
        }

        if count < 2 {
            return None;
        }

        let mut targets = Vec::with_capacity(matches + groups.len());
        for (_, matched, bits) in groups {
            for (_, (_, event)) in events.iter().take(count).enumerate().filter(|(bit, _)| (bits >> bit) & 1 == 1) {
                record_streams(state, event, origin, &matched);
            }
            targets.extend(origin.session.map(|own| (own, None, bits)));
            targets.extend(matched.iter().map(|one| (one.by.session, Some(one.by.number), bits)));
        }
        targets.sort_by_key(|(session, ..)| *session);

        let events =
            events.iter().take(count).map(|(_, event)| PreparedEvent::new(&state.table, Arc::clone(event), matches));
        let events: Vec<_> = events.collect();
        Some(Self { packed: batch_append::pack_log_records(&events), events, targets, done: 0 })
    }

    /// Returns how many events the batch has.
    pub(crate) fn event_count(&self) -> usize {
        self.events.len()
    }

    /// Keeps only the first `count` events, which must be at least one. Call it before [`Self::deliver_to_next_sessions`].
    pub(crate) fn truncate(&mut self, count: usize) {
        self.events.truncate(count);
        self.packed = batch_append::pack_log_records(&self.events);
        let kept = EventBits::MAX >> (EventBits::BITS as usize - count);
        self.targets.retain_mut(|(_, _, bits)| {
            *bits &= kept;
            *bits != 0
        });
    }

    /// Serves the next sessions. Returns the batch if some are left.
    pub(crate) fn deliver_to_next_sessions(mut self, state: &mut OwnerState, at: Moment) -> Option<Self> {
        let mut bytes = 0;
        let mut events = Vec::new();
        for targets in self.targets[self.done..].chunk_by(|one, next| one.0 == next.0) {
            if bytes >= BYTES_PER_ITERATION {
                break;
            }

            self.done += targets.len();
            let to = targets[0].0;
            let Some(session) = state.table.get_mut(to).filter(|session| !session.has_ended()) else { continue };

            let all = targets.iter().fold(0, |all, (_, _, bits)| all | bits);
            for (_, number, bits) in targets {
                let Some(known) = number.and_then(|number| session.subscriptions.get_mut(&number)) else { continue };
                let up_to_its_last = (all << bits.leading_zeros()).count_ones();
                known.last_sequence = known.last_sequence.max(session.log.next() + u64::from(up_to_its_last) - 1);
            }
            if let Some(row) = rows::reserve_sequences(session) {
                state.ledger.add_edit_retried_until_stored(Edit::SaveSession(row));
            }

            events.clear();
            events.extend(self.events.iter().enumerate().filter(|(bit, _)| (all >> bit) & 1 == 1).map(|(_, one)| one));
            let packed = (events.len() == self.events.len()).then_some(&self.packed);
            bytes += state.table.append_batch(to, &events, packed, at.now);
            state.spent += events.len();
            state.table.refresh_session_timer_and_accounting(to);
        }

        (self.done < self.targets.len()).then_some(self)
    }
}

/// Returns whether an event may join a batch: it does not expire, is not rejected, and asks the relay for nothing but
/// the renewal of a lease.
pub(crate) fn is_batchable(event: &SessionEvent, origin: &Origin) -> bool {
    let is_of_tenant = event.member(EventMember::TenantId).is_none_or(|named| Some(named) == origin.tenant.as_deref());
    let asks = event.kind() == "event.dead_lettered" || event.tracking_receipt().needs_overflow_dead_letters();
    event.is_trackable() && !asks && event.expires_at().is_none() && is_of_tenant
}
