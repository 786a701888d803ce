//! Checks the session logs, and the order in which streams received them.

use std::ops::Bound::Excluded;

use super::model::{PostOutcome, PostedEvent, Subscription, event_index_from_id};
use super::sse_client::{ParsedCursor, StreamProgress};
use super::world::{ReceivedLogEntry, World};

impl World {
    pub(super) fn check_logs_and_streams(&self) {
        self.all_stream_progress()
            .for_each(|(session, marks, is_connected)| self.check_stream_order(session, marks, is_connected));
        for session in 0..self.sessions.len() {
            self.check_log(session);
        }
        self.check_each_acked_or_dead_lettered();
        self.check_redrive_outcomes();
        self.check_attempts_follow_retry_policy();
    }

    /// Checks that a stream got the log without gaps from its start, and up to the end if it is still connected.
    fn check_stream_order(&self, session: usize, marks: &[StreamProgress], is_connected: bool) {
        let log = &self.logs[session];
        let may_miss = |from: &ParsedCursor, to: Option<&ParsedCursor>| {
            let end = ParsedCursor { sequence: u64::MAX, ..from.clone() };
            for (place, missed) in log.range::<ParsedCursor, _>((Excluded(from), Excluded(to.unwrap_or(&end)))) {
                let event = event_index_from_id(&missed.id);
                let sent = event.map(|event| &self.sent[event]);
                // Redriven events carry no guarantee.
                let is_redriven = event.is_some_and(|event| self.redriven.contains(&event));
                let is_promised = !is_redriven && sent.is_some_and(PostedEvent::is_guaranteed_logged);
                // An unconfirmed event may exist only in memory, so a restart or an eviction can lose it.
                let is_in_memory = missed.received_at >= self.began && self.has_large_logs;
                let is_lost = !is_in_memory && !is_promised;
                let is_timeout = sent.is_none() && ["session.closed", "session.error"].contains(&&*missed.kind);
                let may = is_lost
                    || is_timeout
                    || self.may_use_work_queue(session, &missed.kind)
                    || sent.is_some_and(|sent| sent.expires);
                assert!(may, "a stream of {session} did not receive {place:?}: {missed:?}");
            }
        };

        let mut before: Option<ParsedCursor> = None;
        for mark in marks {
            match mark {
                StreamProgress::Exhausted => before = None,
                // A redriven event is in the log twice.
                StreamProgress::Seen(id)
                    if event_index_from_id(id).is_some_and(|event| self.redriven.contains(&event)) =>
                {
                    before = None
                }
                StreamProgress::Seen(id) => {
                    before = log.iter().find(|(_, logged)| logged.id == *id).map(|(place, _)| place.clone());
                }
                StreamProgress::Got(place) => {
                    let before = before.replace(place.clone());
                    if let Some(before) = before.filter(|before| before.incarnation == place.incarnation) {
                        assert!(before < *place, "{place:?} arrived after {before:?}");
                        may_miss(&before, Some(place));
                    }
                }
            }
        }

        if is_connected && let Some(before) = before {
            may_miss(&before, None);
        }
    }

    /// Checks that a log has each of its own and its subscribed events once, and no others.
    fn check_log(&self, session: usize) {
        let mut times = vec![0; self.sent.len()];
        for logged in self.logs[session].values() {
            match event_index_from_id(&logged.id) {
                Some(event) => times[event] += 1,
                None => self.check_relay_event(session, logged),
            }
        }

        for (event, (sent, times)) in self.sent.iter().zip(times).enumerate() {
            let subscriptions = || self.subscriptions.iter().filter(|one| one.session == session);
            let is_own = sent.session == session && sent.is_logged();
            let must = is_own || subscriptions().any(|one| self.must_receive_event(one, sent));
            let may = is_own || subscriptions().any(|one| self.may_receive_event(one, sent));

            let is_kept = self.has_large_logs
                || subscriptions().any(|one| one.mode == "replayable" && self.was_subscribed_before_post(one, sent));
            let is_there = is_kept
                && sent.is_guaranteed_logged()
                && !sent.expires
                && sent.begun > self.began
                && !self.may_session_have_ended(session);

            let least =
                usize::from(must && is_there && !sent.has_overflowed && !self.may_use_work_queue(session, sent.kind));
            let most = usize::from(may && sent.outcome != PostOutcome::Rejected);
            let most = if self.redriven.contains(&event) { usize::MAX } else { most };
            assert!(
                (least..=most).contains(&times),
                "unexpectedly received {times} times in {session}: {event} {sent:?}"
            );
        }
    }

    /// Returns whether a work queue, instead of the log, may deliver events of this type.
    fn may_use_work_queue(&self, session: usize, kind: &str) -> bool {
        self.subscriptions.iter().any(|one| one.session == session && one.is_queued && one.matches(kind))
    }

    fn check_relay_event(&self, session: usize, logged: &ReceivedLogEntry) {
        let here = &self.sessions[session];
        let of = self.sessions.iter().find(|named| logged.of.as_ref() == Some(&named.name)).unwrap();
        let asks = |one: &Subscription| one.session == session && one.matches(&logged.kind);
        let may = here.name == of.name || (here.tenant == of.tenant && self.subscriptions.iter().any(asks));
        assert!(may, "{} received an event that is not meant for it: {logged:?}", here.name);
    }

    fn matches_subscription(&self, subscription: &Subscription, sent: &PostedEvent) -> bool {
        self.sessions[subscription.session].tenant == self.sessions[sent.session].tenant
            && subscription.matches(sent.kind)
            && (sent.session != subscription.session || sent.is_logged())
    }

    /// Returns whether the subscription matches the event and existed throughout its POST.
    pub(super) fn must_receive_event(&self, subscription: &Subscription, sent: &PostedEvent) -> bool {
        let lasts = subscription.cancelled.is_none_or(|event| self.sent[event].begun > sent.answered);
        self.was_subscribed_before_post(subscription, sent) && lasts && self.matches_subscription(subscription, sent)
    }

    /// Returns whether the subscription was confirmed before the event was posted.
    fn was_subscribed_before_post(&self, subscription: &Subscription, sent: &PostedEvent) -> bool {
        let request = &self.sent[subscription.request];
        subscription.id.is_some() && request.outcome == PostOutcome::Accepted && request.answered < sent.begun
    }

    /// Returns whether a tracked subscription may have taken the event before its own commit failed. That fails the
    /// event's POST, although the deliveries of other subscriptions are stored.
    pub(super) fn may_have_reached_revoked_subscription(&self, sent: &PostedEvent) -> bool {
        self.subscriptions.iter().any(|one| {
            let request = &self.sent[one.request];
            let overlaps = request.begun <= sent.answered && sent.begun <= request.answered;
            one.is_tracked() && one.id.is_none() && overlaps && self.matches_subscription(one, sent)
        })
    }

    /// Returns whether a crash lost edits that the store had not been able to write.
    pub(super) fn has_lost_edits(&self) -> bool {
        !self.store.edits_lost_in_crash().is_empty()
    }

    /// Returns whether the subscription matches the event and may have existed when it arrived.
    fn may_receive_event(&self, subscription: &Subscription, sent: &PostedEvent) -> bool {
        let request = &self.sent[subscription.request];
        let is_end = |end: &PostedEvent| {
            end.outcome == PostOutcome::Accepted && request.answered < end.begun && end.answered < sent.begun
        };
        let is_over = subscription.cancelled.is_some_and(|event| is_end(&self.sent[event])) && !self.has_lost_edits();
        request.begun <= sent.answered && !is_over && self.matches_subscription(subscription, sent)
    }
}
