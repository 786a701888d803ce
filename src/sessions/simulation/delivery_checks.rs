//! Checks that each tracked delivery has one outcome, and that its attempts follow the retry policy. The store's edits
//! record both to the millisecond.

use std::collections::{BTreeMap, BTreeSet};

use super::model::{
    PostOutcome, PostedEvent, Reply, Subscription, event_index_from_id, is_overflow_dead_letter, saved_dead_letter,
};
use super::world::{WALL_MS, World};
use crate::sessions::pending::retry::RetryPolicy;
use crate::store::{DeadLetterRow, Edit, PendingRow, PolicyRow};

/// A delivery, by session, sequence and subscription.
type DeliveryKey = (u64, u64, u32);

/// Stands for the index of an `event.dead_lettered`, which no client has posted.
const NOTICE: usize = usize::MAX;

struct Attempts {
    event: usize,
    policy: RetryPolicy,
    /// The start time of each attempt, in order.
    begun: Vec<u64>,
    /// The time of the last transmission.
    last: u64,
}

impl Attempts {
    fn from_row(row: &PendingRow) -> Self {
        let read = |row: PolicyRow| RetryPolicy {
            max_attempts: row.max_attempts,
            backoff_ms: row.backoff_ms,
            backoff_multiplier: row.backoff_multiplier,
            max_backoff_ms: row.max_backoff_ms,
            ack_timeout_ms: row.ack_timeout_ms,
        };
        let policy = row.policy.map_or_else(RetryPolicy::default, read);
        let begun = row.last_attempt_at_ms.into_iter().collect();
        Self { event: event_index_from_id(&row.event_id).unwrap_or(NOTICE), policy, begun, last: 0 }
    }

    fn record_attempt(&mut self, attempt: u32, at_ms: u64) {
        self.last = self.last.max(at_ms);
        if attempt as usize > self.begun.len() {
            assert_eq!(attempt as usize, self.begun.len() + 1, "attempt numbers must be consecutive");
            self.begun.push(at_ms);
        }
    }
}

impl World {
    /// Returns whether tracked subscriptions outlast every timeout of this run.
    fn subscriptions_outlast_timeouts(&self) -> bool {
        !self.has_short_timeouts || !self.limits.subscription_expiry.is_zero()
    }

    /// Checks that every accepted event that matches a tracked subscription is stored as pending, acknowledged or dead.
    pub(super) fn check_accepted_events_stored(&self) {
        let stored = self.store.query_strings(
            "SELECT id || ' ' || event_id FROM pending JOIN event USING (session, sequence, event_id)
             JOIN subscription ON subscription.session = pending.session AND number = pending.subscription
             UNION SELECT subscription_id || ' ' || event_id FROM dead_letter",
        );
        for subscription in
            self.subscriptions.iter().filter(|one| one.is_tracked() && self.subscriptions_outlast_timeouts())
        {
            let Some(id) = &subscription.id else { continue };
            for (event, sent) in self.sent.iter().enumerate().filter(|(event, _)| !self.redriven.contains(event)) {
                let must = sent.outcome == PostOutcome::Accepted
                    && sent.is_trackable()
                    && self.must_receive_event(subscription, sent);
                let is_missing = must && !stored.contains(&format!("{id} e{event}"));
                let is_lost = is_missing
                    && self.acks_for_event(subscription.session, event).all(|ack| ack.outcome == PostOutcome::Rejected);
                assert!(!is_lost, "lost: {event} {sent:?} for {subscription:?}");
            }
        }
    }

    /// Checks that an accepted event that asks for retries is a dead letter without a subscriber if no tracked
    /// subscription took it, and that no event is one if a tracked subscription had to take it.
    pub(super) fn check_events_without_subscriber_stored(&self) {
        let letters = self
            .store
            .query_strings("SELECT payload ->> '$.original_event_id' FROM dead_letter WHERE subscription_id = ''");
        let taken_id = |edit: &Edit| match edit {
            Edit::Track(row) => event_index_from_id(&row.event_id),
            Edit::SaveDeadLetter(row) => event_index_from_id(&row.event_id),
            _ => None,
        };
        let taken: BTreeSet<_> = self.store.received_edits().iter().filter_map(taken_id).collect();

        for (event, sent) in self.sent.iter().enumerate().filter(|(event, _)| !self.redriven.contains(event)) {
            let has_letter = letters.contains(&format!("e{event}"));
            if sent.outcome == PostOutcome::Accepted && sent.wants_retries {
                assert!(has_letter || taken.contains(&event), "lost without a subscriber: {event} {sent:?}");
            }
            if has_letter && sent.outcome == PostOutcome::Accepted && self.subscriptions_outlast_timeouts() {
                let taker =
                    self.subscriptions.iter().find(|one| one.is_tracked() && self.must_receive_event(one, sent));
                assert!(sent.wants_retries && taker.is_none(), "a needless dead letter: {event} {sent:?} {taker:?}");
            }
        }
    }

    /// Checks that every tracked delivery was acknowledged or became exactly one dead letter.
    pub(super) fn check_each_acked_or_dead_lettered(&self) {
        let mut letters: BTreeMap<(&str, &str), Vec<&DeadLetterRow>> = BTreeMap::new();
        for edit in self.store.received_edits() {
            if let Edit::SaveDeadLetter(row) = edit {
                letters.entry((&row.subscription_id, &row.event_id)).or_default().push(row);
            }
        }

        for subscription in self.subscriptions.iter().filter(|one| one.is_tracked()) {
            let Some(id) = &subscription.id else { continue };
            for (event, sent) in self.sent.iter().enumerate().filter(|(_, sent)| sent.is_trackable()) {
                let event_id = format!("e{event}");
                let letters = letters.get(&(&**id, &*event_id)).map_or(&[][..], |letters| letters);
                assert!(letters.len() <= 1 || self.redriven.contains(&event), "{letters:?}");

                let made = letters.first().map(|letter| letter.created_at_ms - WALL_MS);
                let may_return = self.may_be_redelivered(subscription);
                let may_be_partly_stored = sent.has_overflowed || self.may_have_reached_revoked_subscription(sent);
                if sent.outcome == PostOutcome::Failed && self.has_one_core() && !may_return && !may_be_partly_stored {
                    assert!(
                        made.is_none_or(|made| made <= sent.answered),
                        "a dead letter was created after the POST failed: {event} {sent:?} {letters:?}"
                    );
                }

                let acked = self.first_ack_time(subscription, event);
                // The ack of an overflowing event is about another subscription of the session.
                let is_unrelated = may_return
                    || self.redriven.contains(&event)
                    || letters.iter().any(|one| is_overflow_dead_letter(one));
                if let (Some(made), Some(acked), false) =
                    (made, self.time_of_ack_that_settled_event(subscription, event), is_unrelated)
                {
                    assert!(
                        made <= acked,
                        "a second outcome at {made} of {event} {sent:?}: {:?}",
                        self.acks_and_nacks_for_event(event)
                    );
                }

                let must = sent.outcome == PostOutcome::Accepted
                    && self.subscriptions_outlast_timeouts()
                    && self.must_receive_event(subscription, sent)
                    && !self.may_be_acknowledged(subscription, event);
                assert!(
                    !must || made.or(acked).is_some(),
                    "no outcome: {event} {sent:?} for {subscription:?}: {:?}",
                    self.acks_and_nacks_for_event(event)
                );
            }
        }
    }

    /// Checks that every redriven dead letter was acknowledged or became a dead letter again.
    pub(super) fn check_redrive_outcomes(&self) {
        let mut held = BTreeMap::new();
        let mut dropped = BTreeSet::new();
        for edit in self.store.received_edits() {
            held.extend(saved_dead_letter(edit).map(|(row, event)| (&row.id, event)));
            if let Edit::DropDeadLetter(id) = edit {
                dropped.extend(held.remove(id));
            }
        }
        for event in dropped {
            let mut acks = (0..self.sessions.len()).flat_map(|session| self.acks_for_event(session, event));
            let has_outcome =
                acks.any(|ack| ack.outcome != PostOutcome::Rejected) || held.values().any(|held| *held == event);
            assert!(has_outcome || self.has_lost_edits(), "a dead letter disappeared without an outcome: {event}");
        }
    }

    /// Returns the acks and nacks that were posted for an event.
    fn acks_and_nacks_for_event(&self, event: usize) -> Vec<&PostedEvent> {
        let replies = self.replies.iter().filter(|reply| event_index_from_id(&reply.event) == Some(event));
        replies.filter_map(|reply| reply.sent).map(|sent| &self.sent[sent]).collect()
    }

    fn acks_for_event(&self, session: usize, event: usize) -> impl Iterator<Item = &PostedEvent> {
        let is_ack = move |reply: &&Reply| {
            reply.session == session && reply.refuses.is_none() && event_index_from_id(&reply.event) == Some(event)
        };
        self.replies.iter().filter(is_ack).filter_map(|reply| reply.sent).map(|sent| &self.sent[sent])
    }

    /// Returns whether a settled event may be delivered again: by a replay, because a crash lost the ack, or because
    /// the ack reached a later session of the same name.
    fn may_be_redelivered(&self, to: &Subscription) -> bool {
        to.after.is_some() || self.has_lost_edits() || self.may_session_have_ended(to.session)
    }

    /// Returns whether the run has had only one core, so that all sessions share each commit.
    fn has_one_core(&self) -> bool {
        self.machine.cores.len() == 1 && self.began == 0
    }

    /// Returns whether an ack may have taken effect without confirmation: it got no response, or only another core
    /// failed to store it.
    fn may_be_acknowledged(&self, subscription: &Subscription, event: usize) -> bool {
        let mut acks = self.acks_for_event(subscription.session, event);
        acks.any(|ack| {
            ack.outcome == PostOutcome::Unknown || (ack.outcome == PostOutcome::Failed && !self.has_one_core())
        })
    }

    /// Returns when an ack of the event was first confirmed in the subscription's session.
    fn first_ack_time(&self, subscription: &Subscription, event: usize) -> Option<u64> {
        let taken = self.acks_for_event(subscription.session, event).filter(|ack| ack.outcome == PostOutcome::Accepted);
        taken.map(|ack| ack.answered).min()
    }

    /// Returns when an ack was answered that must have settled the event. An ack without a sequence does not settle a
    /// delivery that a work queue has not sent, even if the client got the event through another subscription.
    fn time_of_ack_that_settled_event(&self, subscription: &Subscription, event: usize) -> Option<u64> {
        let is_binding = |reply: &&Reply| {
            (reply.session, reply.refuses, event_index_from_id(&reply.event))
                == (subscription.session, None, Some(event))
                && (reply.is_exact || !self.may_still_be_in_work_queue(subscription, event))
        };
        let acks = self.replies.iter().filter(is_binding).filter_map(|reply| reply.sent).map(|sent| &self.sent[sent]);
        acks.filter(|ack| ack.outcome == PostOutcome::Accepted).map(|ack| ack.answered).min()
    }

    /// Returns whether a client may have an event that this subscription's queue still holds back.
    fn may_still_be_in_work_queue(&self, subscription: &Subscription, event: usize) -> bool {
        let is_other =
            |other: &Subscription| other.session == subscription.session && other.request != subscription.request;
        let matches = |other: &Subscription| self.sent.get(event).is_none_or(|sent| other.matches(sent.kind));
        subscription.is_queued && self.subscriptions.iter().any(|other| is_other(other) && matches(other))
    }

    /// Checks that no attempt is early, exceeds the limit, or follows a confirmed ack.
    pub(super) fn check_attempts_follow_retry_policy(&self) {
        let refused: BTreeSet<usize> = self
            .replies
            .iter()
            .filter(|reply| reply.refuses.is_some())
            .map(|reply| event_index_from_id(&reply.event).unwrap_or(NOTICE))
            .collect();

        let mut all: BTreeMap<DeliveryKey, Attempts> = BTreeMap::new();
        let mut subscriptions = BTreeMap::new();
        let mut shared = BTreeSet::new();
        for edit in self.store.received_edits() {
            match edit {
                Edit::SaveSubscription(row) => {
                    if row.filter.contains("shared") || row.filter.contains("prefetch") {
                        shared.insert((row.session, row.number));
                    }
                    let known = self.subscriptions.iter().find(|known| known.id.as_ref() == Some(&row.id));
                    subscriptions.extend(known.map(|known| ((row.session, row.number), known)));
                }
                Edit::Track(row) => {
                    all.insert((row.session, row.sequence, row.subscription), Attempts::from_row(row));
                }
                Edit::Attempt { session, sequence, subscription, attempts, at_ms } => {
                    all.get_mut(&(*session, *sequence, *subscription)).unwrap().record_attempt(*attempts, *at_ms);
                }
                _ => {}
            }
        }

        for (key, attempts) in &all {
            let Attempts { event, policy, begun, last } = attempts;
            if let Some(subscription) = subscriptions
                .get(&(key.0, key.2))
                .filter(|known| !self.may_be_redelivered(known) && !self.redriven.contains(event))
            {
                let acked = self.time_of_ack_that_settled_event(subscription, *event);
                assert!(
                    acked.is_none_or(|acked| *last <= WALL_MS + acked),
                    "{key:?} of {event} was sent at {last}, after its ack: {:?}",
                    self.acks_and_nacks_for_event(*event)
                );
            }

            assert!(begun.len() <= policy.max_attempts as usize, "{key:?} of {event} had too many attempts: {begun:?}");
            // When a worker of a shared queue fails, the next attempt begins at once.
            if shared.contains(&(key.0, key.2)) && !self.is_steady {
                continue;
            }
            for (number, pair) in (1..).zip(begun.windows(2)) {
                let timeout = if refused.contains(event) { 0 } else { policy.ack_timeout_ms };
                let least = timeout + u64::try_from(policy.delay_after(number).as_millis()).unwrap();
                assert!(
                    pair[1] - pair[0] >= least,
                    "{key:?} of {event} was retried too early: {begun:?} with {policy:?}"
                );
            }
        }
    }
}
