//! Checks one stream of the session transport: the order of the session log, and the outcome of each tracked delivery.
//!
//! The log must have no gaps. Each redelivery must be announced, have the next attempt number and precede the response
//! to the acknowledgement. A dead letter must follow the last attempt. One stream per session tracks attempts and
//! acknowledges.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use crate::load::decode::SseLabels;
use crate::load::event::session_workload::{ATTEMPTS, DeliveredEvent, EventKey, SessionWorkload};
use crate::load::event::{EventVerifier, VerificationResult};

/// Nanoseconds after an acknowledgement's response during which an attempt already in flight may still arrive.
const IN_FLIGHT_GRACE_NS: u64 = 50_000_000;

/// Counts of the outcomes of tracked deliveries.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DeliveryOutcomes {
    /// Acknowledgements that the relay confirmed.
    pub(crate) acknowledged: u64,
    /// Acknowledgements skipped on purpose.
    pub(crate) acks_lost: u64,
    /// Attempts after the first.
    pub(crate) redelivered: u64,
    pub(crate) dead_lettered: u64,
}

impl DeliveryOutcomes {
    pub(crate) fn add(&mut self, other: &Self) {
        self.acknowledged += other.acknowledged;
        self.acks_lost += other.acks_lost;
        self.redelivered += other.redelivered;
        self.dead_lettered += other.dead_lettered;
    }
}

#[derive(Debug)]
struct TrackedDelivery {
    attempts: u32,
    is_settled: bool,
}

/// The checker of one session stream.
#[derive(Debug)]
pub(crate) struct StreamChecker {
    workload: Arc<SessionWorkload>,
    /// Whether this stream acknowledges.
    acknowledges: bool,
    /// The latest sequence number in the log.
    last: Option<u64>,
    /// The event named by the last redelivery notice.
    announced: Option<EventKey>,
    tracked: HashMap<EventKey, TrackedDelivery>,
    /// Acknowledged deliveries and their times. They stay in `tracked` for `IN_FLIGHT_GRACE_NS`.
    settled: VecDeque<(u64, EventKey)>,
    /// Deliveries whose acknowledgement the caller has yet to schedule.
    pub(crate) to_ack: Vec<EventKey>,
    pub(crate) outcomes: DeliveryOutcomes,
}

impl StreamChecker {
    pub(crate) fn new(workload: Arc<SessionWorkload>, acknowledges: bool) -> Self {
        Self {
            workload,
            acknowledges,
            last: None,
            announced: None,
            tracked: HashMap::new(),
            settled: VecDeque::new(),
            to_ack: Vec::new(),
            outcomes: DeliveryOutcomes::default(),
        }
    }

    /// Returns the number of deliveries that are neither acknowledged nor dead-lettered.
    pub(crate) fn unsettled_delivery_count(&self) -> u64 {
        (self.tracked.len() - self.settled.len()) as u64
    }

    /// Checks an event. The relay's own events and valid redeliveries are `VerificationResult::Foreign`.
    pub(crate) fn check_event(
        &mut self,
        reader: &mut EventVerifier,
        event: &[u8],
        labels: &SseLabels<'_>,
    ) -> VerificationResult {
        self.try_check_event(reader, event, labels).unwrap_or_else(VerificationResult::Damaged)
    }

    fn try_check_event(
        &mut self,
        reader: &mut EventVerifier,
        event: &[u8],
        labels: &SseLabels<'_>,
    ) -> Result<VerificationResult, &'static str> {
        // A later stream's copy of `session.ready` has the id of the newest event, and no place in the log.
        let without_id = SseLabels { id: b"", ..*labels };
        let is_copy = labels.name == b"session.ready"
            && DeliveredEvent::parse(event, &without_id).is_some_and(|ready| ready.sequence.is_none());
        let labels = if is_copy { &without_id } else { labels };
        let delivered =
            DeliveredEvent::parse(event, labels).ok_or("a received event is not in the session transport's format")?;

        let is_logged = !labels.id.is_empty();
        if is_logged {
            let sequence = delivered.sequence.ok_or("the event has no sequence number")?;
            let follows = self.last.is_none_or(|last| sequence == last + 1);
            self.last = Some(sequence);
            if !follows {
                return Err("earlier events of the session are missing");
            }
        }

        match labels.name {
            b"event.redelivered" => self.on_redelivered(&delivered)?,
            b"event.dead_lettered" => self.on_dead_lettered(&delivered)?,
            name if name.starts_with(b"task.") => {
                let received = reader.verify_cached(delivered.posted, None);
                let VerificationResult::Intact(mark) = received else { return Ok(received) };
                let name = EventKey { strand: mark.session, seq: mark.seq };
                if !self.workload.has_valid_delivery_member(name.strand, &delivered) {
                    return Err("a received event has different delivery options than aep-load requested");
                }

                if is_logged {
                    self.on_first_delivery(name);
                    return Ok(received);
                }
                if self.announced.take() != Some(name) {
                    return Err("the event was repeated without a redelivery notice");
                }
            }
            _ => {}
        }
        Ok(VerificationResult::Foreign)
    }

    /// Records an event's first delivery.
    fn on_first_delivery(&mut self, name: EventKey) {
        if self.acknowledges && self.workload.is_tracked(name.strand) {
            self.tracked.insert(name, TrackedDelivery { attempts: 1, is_settled: false });
            self.queue_or_skip_ack(name, 1);
        }
    }

    fn queue_or_skip_ack(&mut self, name: EventKey, attempt: u32) {
        if self.workload.should_skip_ack(name, attempt) {
            self.outcomes.acks_lost += 1;
        } else {
            self.to_ack.push(name);
        }
    }

    fn on_redelivered(&mut self, delivered: &DeliveredEvent<'_>) -> Result<(), &'static str> {
        let id = delivered.string_member("original_event_id").ok_or("redelivery notice without original_event_id")?;
        let name = self
            .workload
            .parse_event_id(id)
            .ok_or("the relay sent a redelivery notice for an event that aep-load did not publish")?;
        self.announced = Some(name);
        if !self.acknowledges {
            return Ok(());
        }

        let attempt =
            delivered.number_member("attempt").ok_or("the relay sent a redelivery notice without an attempt number")?;
        let tracked = self
            .tracked
            .get_mut(&name)
            .ok_or("the relay sent a redelivery notice for an event that was already acknowledged")?;
        tracked.attempts += 1;
        if tracked.attempts != attempt || attempt > ATTEMPTS {
            return Err("the relay sent a redelivery notice with the wrong attempt number");
        }

        self.outcomes.redelivered += 1;
        if !tracked.is_settled {
            self.queue_or_skip_ack(name, attempt);
        }
        Ok(())
    }

    fn on_dead_lettered(&mut self, delivered: &DeliveredEvent<'_>) -> Result<(), &'static str> {
        if !self.acknowledges {
            return Ok(());
        }
        let id = delivered.string_member("original_event_id").ok_or("dead letter without original_event_id")?;
        let name =
            self.workload.parse_event_id(id).ok_or("the relay dead-lettered an event that aep-load did not publish")?;
        let tracked = self.tracked.get(&name).ok_or("the relay dead-lettered an acknowledged event")?;
        if tracked.attempts != ATTEMPTS || delivered.number_member("attempts") != Some(ATTEMPTS) {
            return Err("the relay dead-lettered an event before its last delivery attempt");
        }
        if !tracked.is_settled {
            self.outcomes.dead_lettered += 1;
            self.tracked.remove(&name);
        }
        Ok(())
    }

    /// Records the response to an acknowledgement.
    pub(crate) fn on_acknowledged(&mut self, name: EventKey, now: u64) {
        if let Some(tracked) = self.tracked.get_mut(&name).filter(|tracked| !tracked.is_settled) {
            tracked.is_settled = true;
            self.settled.push_back((now, name));
            self.outcomes.acknowledged += 1;
        }
    }

    /// Removes deliveries settled more than `IN_FLIGHT_GRACE_NS` ago. Call it after reading all input received by
    /// `now`.
    pub(crate) fn remove_old_settled_deliveries(&mut self, now: u64) {
        while let Some((_, name)) = self.settled.pop_front_if(|(at, _)| *at + IN_FLIGHT_GRACE_NS < now) {
            self.tracked.remove(&name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::event::session_workload::control_event;
    use crate::load::event::session_workload::testing::{add_delivery_members, half_tracked_workload};
    use crate::load::event::{EventGenerator, EventMark};

    /// A simulated stream that acknowledges.
    struct SimulatedStream {
        check: StreamChecker,
        reader: EventVerifier,
        generator: EventGenerator,
        sequence: u64,
    }

    impl SimulatedStream {
        fn new(ack_loss: f64) -> Self {
            let workload = Arc::new(half_tracked_workload(ack_loss));
            let generator =
                EventGenerator::from_fixed_text(0xfeed, 0, workload.constant_event_texts("2026-01-01T00:00:00Z"));
            Self {
                check: StreamChecker::new(workload, true),
                reader: EventVerifier::new(0xfeed),
                generator,
                sequence: 0,
            }
        }

        fn check_labelled_event(&mut self, event: &[u8], id: &str, name: &str) -> VerificationResult {
            self.check.check_event(&mut self.reader, event, &SseLabels { id: id.as_bytes(), name: name.as_bytes() })
        }

        /// Delivers tracked event `seq`, as a redelivery if `again` is set.
        fn deliver_event(&mut self, seq: u64, again: bool) -> VerificationResult {
            let mut event = Vec::new();
            self.generator.write_event(&mut event, 0, seq, 0);
            self.sequence += u64::from(!again);
            let event = add_delivery_members(&event, "at_least_once", Some(self.sequence));
            let id = format!("0000feed-0-{seq}");
            self.check_labelled_event(&event, if again { "" } else { &id }, "task.submitted")
        }

        fn deliver_redelivery_notice(&mut self, seq: u64, attempt: u32) -> VerificationResult {
            let payload = format!("{{\"original_event_id\":\"0000feed-0-{seq}\",\"attempt\":{attempt}}}");
            let event = add_delivery_members(&control_event("event.redelivered", &payload), "best_effort", None);
            self.check_labelled_event(&event, "", "event.redelivered")
        }

        fn deliver_dead_letter_notice(&mut self, seq: u64, attempts: u32) -> VerificationResult {
            let payload = format!("{{\"original_event_id\":\"0000feed-0-{seq}\",\"attempts\":{attempts}}}");
            self.sequence += 1;
            let event = add_delivery_members(
                &control_event("event.dead_lettered", &payload),
                "best_effort",
                Some(self.sequence),
            );
            self.check_labelled_event(&event, "load", "event.dead_lettered")
        }
    }

    fn intact_result_with_seq(seq: u64) -> VerificationResult {
        VerificationResult::Intact(EventMark { run: 0xfeed, session: 0, seq, at: 0 })
    }

    #[test]
    fn redelivery_long_after_an_acknowledgement_is_an_error() {
        let mut stream = SimulatedStream::new(0.0);
        assert_eq!(
            (stream.deliver_event(1, false), stream.deliver_event(2, false)),
            (intact_result_with_seq(1), intact_result_with_seq(2))
        );
        let names = std::mem::take(&mut stream.check.to_ack);
        assert_eq!((names.len(), stream.check.unsettled_delivery_count()), (2, 2));
        stream.check.on_acknowledged(names[0], 1000);
        assert_eq!(stream.check.unsettled_delivery_count(), 1);
        // This attempt was already in flight.
        assert_eq!(
            (stream.deliver_redelivery_notice(1, 2), stream.deliver_event(1, true)),
            (VerificationResult::Foreign, VerificationResult::Foreign)
        );
        stream.check.remove_old_settled_deliveries(1001 + IN_FLIGHT_GRACE_NS);
        assert_eq!(
            stream.deliver_redelivery_notice(1, 3),
            VerificationResult::Damaged(
                "the relay sent a redelivery notice for an event that was already acknowledged"
            )
        );
        assert_eq!(stream.check.unsettled_delivery_count(), 1);
    }

    #[test]
    fn dead_letter_is_valid_only_after_the_last_attempt() {
        let mut stream = SimulatedStream::new(1.0);
        assert_eq!(stream.deliver_event(1, false), intact_result_with_seq(1));
        assert_eq!(
            stream.deliver_event(1, true),
            VerificationResult::Damaged("the event was repeated without a redelivery notice")
        );

        assert_eq!(
            (stream.deliver_redelivery_notice(1, 2), stream.deliver_event(1, true)),
            (VerificationResult::Foreign, VerificationResult::Foreign)
        );
        assert_eq!(
            stream.deliver_dead_letter_notice(1, 2),
            VerificationResult::Damaged("the relay dead-lettered an event before its last delivery attempt")
        );

        assert_eq!(
            (stream.deliver_redelivery_notice(1, 3), stream.deliver_event(1, true)),
            (VerificationResult::Foreign, VerificationResult::Foreign)
        );
        assert_eq!(
            (stream.check.unsettled_delivery_count(), stream.deliver_dead_letter_notice(1, 3)),
            (1, VerificationResult::Foreign)
        );

        assert_eq!((stream.check.unsettled_delivery_count(), stream.check.to_ack.len()), (0, 0));
        let outcomes =
            DeliveryOutcomes { acks_lost: 3, redelivered: 2, dead_lettered: 1, ..DeliveryOutcomes::default() };
        assert_eq!(stream.check.outcomes, outcomes);
    }

    #[test]
    fn log_gaps_and_skipped_attempts_are_errors() {
        let mut stream = SimulatedStream::new(1.0);
        assert_eq!(stream.deliver_event(1, false), intact_result_with_seq(1));
        assert_eq!(
            stream.deliver_redelivery_notice(1, 3),
            VerificationResult::Damaged("the relay sent a redelivery notice with the wrong attempt number")
        );
        stream.sequence += 1;
        assert_eq!(
            stream.deliver_event(2, false),
            VerificationResult::Damaged("earlier events of the session are missing")
        );
        assert_eq!(stream.deliver_event(3, false), intact_result_with_seq(3));
    }
}
