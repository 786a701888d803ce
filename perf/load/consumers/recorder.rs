//! Records a consumer's events and notices in its delivery checker and in the run's statistics.

use std::sync::atomic::Ordering;

use super::ConsumerStats;
use super::consumer::Consumer;
use super::viewer::ViewerState;
use crate::load::decode::ServerMessage;
use crate::load::delivery_check::{DeliveryChecker, FollowedSessions};
use crate::load::event::{EventMark, VerificationResult};
use crate::load::latencies::record_nanoseconds;
use crate::load::restart::RestartState;
use crate::load::run_state::RunState;

/// A summary of the messages from one readiness event.
#[derive(Debug, Default)]
pub(super) struct ReadSummary {
    pub(super) opened: bool,
    /// Whether a viewer has become live.
    pub(super) joined: bool,
    pub(super) delivered: u64,
    pub(super) events: u64,
    pub(super) event_bytes: u64,
    pub(super) close_reason: Option<String>,
    pub(super) refused: Option<(u16, String)>,
}

/// The recorder of one consumer's messages from one readiness event.
pub(super) struct MessageRecorder<'a> {
    shared: &'a RunState,
    restart: Option<&'a RestartState>,
    seen: &'a mut ConsumerStats,
    /// In nanoseconds of the run.
    now: u64,
    measured_from: u64,
    follows: FollowedSessions,
    from_beginning: bool,
    is_dashboard: bool,
    is_joining: bool,
    /// When the consumer began to connect, in nanoseconds of the run.
    began: u64,
    is_on_slow_link: bool,
    /// A viewer's state, which the caller must give back to its consumer.
    pub(super) viewer: Option<Box<ViewerState>>,
    pub(super) summary: ReadSummary,
}

impl<'a> MessageRecorder<'a> {
    pub(super) fn new(shared: &'a RunState, seen: &'a mut ConsumerStats, consumer: &mut Consumer, now: u64) -> Self {
        Self {
            shared,
            restart: shared.restart.get(),
            seen,
            now,
            measured_from: shared.measured_from.load(Ordering::Relaxed),
            follows: consumer.plan.follows,
            from_beginning: consumer.plan.from_beginning,
            is_dashboard: consumer.plan.is_dashboard,
            is_joining: !consumer.was_open && !consumer.plan.stalls,
            began: consumer.began,
            is_on_slow_link: consumer.plan.join.is_some_and(|join| join.slow_link.is_some()),
            viewer: consumer.viewer.take(),
            summary: ReadSummary::default(),
        }
    }

    pub(super) fn on_event(&mut self, check: &mut DeliveryChecker, received: VerificationResult, bytes: usize) {
        self.summary.events += u64::from(received != VerificationResult::Foreign);
        if let (Some(join), VerificationResult::Intact(mark)) =
            (self.viewer.as_mut().and_then(|viewer| viewer.join_check.as_mut()), received)
            && join.on_event(mark.session, mark.seq, self.shared.published_count(mark.session))
        {
            self.start_session_at(check, mark.session, mark.seq);
        }

        match self.check_event(check, received) {
            Ok(Some(mark)) => {
                self.summary.delivered += 1;
                self.summary.event_bytes += bytes as u64;
                self.record_latency(mark.at);
            }
            Ok(None) => {}
            Err(why) => self.shared.record_problem(format!("received an invalid event: {why}")),
        }
    }

    /// Records the latency of an event that was due at `due`, unless the event is not measured.
    fn record_latency(&mut self, due: u64) {
        let latency = self.now.saturating_sub(due);
        match self.viewer.as_ref().map(|viewer| viewer.live_since) {
            Some(None) => self.seen.viewers.replayed += 1,
            Some(Some(live_since)) if due < live_since => {}
            Some(Some(_)) => {
                record_nanoseconds(&mut self.seen.viewers.times_of_link(self.is_on_slow_link).latency, latency)
            }
            None => {
                let all = if self.is_dashboard { &mut self.seen.dashboard_latency } else { &mut self.seen.latency };
                if let Some(since) = due.checked_sub(self.measured_from) {
                    all.record(since, latency);
                }
            }
        }
    }

    /// Makes a viewer expect a session's events from `seq` on, instead of those sent after it had subscribed.
    fn start_session_at(&self, check: &mut DeliveryChecker, session: u32, seq: u64) {
        let assumed = check.start_session_at(session, seq);
        self.shared.due.fetch_add(assumed.saturating_sub(seq), Ordering::SeqCst);
        self.shared.due.fetch_sub(seq.saturating_sub(assumed), Ordering::SeqCst);
    }

    /// Ends the check of a viewer's first events, if it is still running.
    fn finish_join_check(&mut self, check: &mut DeliveryChecker) {
        let Some(join) = self.viewer.as_mut().and_then(|viewer| viewer.join_check.take()) else { return };
        for session in join.empty_sessions() {
            self.start_session_at(check, session, 1);
        }
        if let Some(error) = join.find_error() {
            self.on_wrong_join(&error);
        }
    }

    fn on_wrong_join(&mut self, error: &str) {
        self.seen.viewers.wrong_joins += 1;
        self.shared.record_problem(format!("a join was wrong: {error}"));
    }

    /// Returns an event's mark if the event is new, or the reason if it is invalid.
    fn check_event(
        &mut self,
        check: &mut DeliveryChecker,
        received: VerificationResult,
    ) -> Result<Option<EventMark>, &'static str> {
        let (Some(restart), VerificationResult::Intact(mark)) = (self.restart, received) else {
            return check.on_event(received);
        };
        let advance = check.on_event_across_restarts(mark, || restart.was_unconfirmed(mark.session, mark.seq))?;
        if advance > 1 {
            self.stop_waiting_for(advance - 1);
        }
        Ok((advance > 0).then_some(mark))
    }

    /// Records any message other than an event.
    pub(super) fn on_notice(&mut self, check: &mut DeliveryChecker, message: ServerMessage<'_>) {
        match message {
            ServerMessage::Event(..) => {}
            ServerMessage::Open => {
                self.summary.opened = true;
                // This cannot be deferred, because the first event may be in the same read.
                if std::mem::take(&mut self.is_joining) {
                    check.skip_already_published(|session| {
                        self.shared.add_session_consumer(session, self.from_beginning)
                    });
                }
            }
            ServerMessage::Dropped(count) => {
                check.on_dropped_notice(count);
                // With restarts, a session's next event accounts for the missing ones.
                if self.restart.is_none() {
                    self.stop_waiting_for(count);
                }
            }
            ServerMessage::Cursor(cursor) => {
                self.finish_join_check(check);
                check.on_cursor(cursor);
            }
            ServerMessage::Live => {
                if let Some(viewer) = self.viewer.as_mut().filter(|viewer| viewer.live_since.is_none()) {
                    viewer.live_since = Some(self.now);
                    let times = self.seen.viewers.times_of_link(self.is_on_slow_link);
                    record_nanoseconds(&mut times.joins, self.now.saturating_sub(self.began));
                    self.summary.joined = true;
                }
            }
            ServerMessage::Gap => {
                if self.viewer.as_mut().and_then(|viewer| viewer.join_check.take()).is_some() {
                    self.on_wrong_join("a gap notice preceded its first cursor");
                }
                self.seen.gaps += 1;
                let published = self.shared.published_counts();
                if self.restart.is_some() {
                    for session in self.follows.session_numbers() {
                        check.on_loss_notice(session, published[session as usize]);
                    }
                } else {
                    self.stop_waiting_for(check.on_gap(&published));
                }
            }
            ServerMessage::Exhausted(earliest) => {
                self.seen.exhausted += 1;
                if let (Some(restart), Some((name, seq))) = (self.restart, earliest)
                    && let Some(session) = restart.session_number(name)
                {
                    check.on_loss_notice(session, seq.saturating_sub(1));
                }
            }
            ServerMessage::Closing(reason) => _ = self.summary.close_reason.get_or_insert_with(|| reason.to_owned()),
            ServerMessage::Refused(status, answer) => self.summary.refused = Some((status, answer)),
        }
    }

    /// Lets the run end without `count` deliveries.
    fn stop_waiting_for(&mut self, count: u64) {
        self.shared.excused.fetch_add(count, Ordering::Relaxed);
        self.summary.delivered += count;
    }
}
