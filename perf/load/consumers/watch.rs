//! Checks one stream of the session transport: the order of the session log, and the outcome of each tracked delivery.
//!
//! The log must have no gaps. Each redelivery must be announced, have the next attempt number and precede the response
//! to the acknowledgement. A dead letter must follow the last attempt. One stream per session tracks attempts and
//! acknowledges.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use crate::load::decode::Labels;
use crate::load::event::session::{ATTEMPTS, Course, Delivered, Name};
use crate::load::event::{Reader, Received};

/// Nanoseconds after an acknowledgement's response during which an attempt already in flight may still arrive.
const CROSSING: u64 = 50_000_000;

/// Counts of the outcomes of tracked deliveries.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Outcomes {
    /// Acknowledgements that the relay confirmed.
    pub(crate) acknowledged: u64,
    /// Acknowledgements skipped on purpose.
    pub(crate) acks_lost: u64,
    /// Attempts after the first.
    pub(crate) redelivered: u64,
    pub(crate) dead_lettered: u64,
}

impl Outcomes {
    pub(crate) fn add(&mut self, other: &Self) {
        self.acknowledged += other.acknowledged;
        self.acks_lost += other.acks_lost;
        self.redelivered += other.redelivered;
        self.dead_lettered += other.dead_lettered;
    }
}

#[derive(Debug)]
struct Tracked {
    attempts: u32,
    is_settled: bool,
}

/// The checker of one session stream.
#[derive(Debug)]
pub(crate) struct Watch {
    course: Arc<Course>,
    /// Whether this stream acknowledges.
    is_lead: bool,
    /// The latest sequence number in the log.
    last: Option<u64>,
    /// The event named by the last redelivery notice.
    announced: Option<Name>,
    tracked: HashMap<Name, Tracked>,
    /// Acknowledged deliveries and their times. They stay in `tracked` for `CROSSING`.
    settled: VecDeque<(u64, Name)>,
    /// Deliveries whose acknowledgement the caller has yet to schedule.
    pub(crate) to_ack: Vec<Name>,
    pub(crate) outcomes: Outcomes,
}

impl Watch {
    pub(crate) fn new(course: Arc<Course>, is_lead: bool) -> Self {
        Self {
            course,
            is_lead,
            last: None,
            announced: None,
            tracked: HashMap::new(),
            settled: VecDeque::new(),
            to_ack: Vec::new(),
            outcomes: Outcomes::default(),
        }
    }

    /// Returns the number of deliveries that are neither acknowledged nor dead-lettered.
    pub(crate) fn unsettled(&self) -> u64 {
        (self.tracked.len() - self.settled.len()) as u64
    }

    /// Checks an event. The relay's own events and valid redeliveries are `Received::Foreign`.
    pub(crate) fn read(&mut self, reader: &mut Reader, event: &[u8], labels: &Labels<'_>) -> Received {
        self.try_read(reader, event, labels).unwrap_or_else(Received::Damaged)
    }

    fn try_read(&mut self, reader: &mut Reader, event: &[u8], labels: &Labels<'_>) -> Result<Received, &'static str> {
        let delivered =
            Delivered::read(event, labels).ok_or("a received event is not in the session transport's format")?;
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
                let received = reader.read(delivered.posted, None);
                let Received::Whole(mark) = received else { return Ok(received) };
                let name = Name { strand: mark.session, seq: mark.seq };
                if !self.course.is_delivered(name.strand, &delivered) {
                    return Err("a received event has different delivery options than aep-load requested");
                }
                if is_logged {
                    self.begin(name);
                    return Ok(received);
                }
                if self.announced.take() != Some(name) {
                    return Err("the event was repeated without a redelivery notice");
                }
            }
            _ => {}
        }
        Ok(Received::Foreign)
    }

    /// Records an event's first delivery.
    fn begin(&mut self, name: Name) {
        if self.is_lead && self.course.is_tracked(name.strand) {
            self.tracked.insert(name, Tracked { attempts: 1, is_settled: false });
            self.attempted(name, 1);
        }
    }

    fn attempted(&mut self, name: Name, attempt: u32) {
        if self.course.is_lost(name, attempt) {
            self.outcomes.acks_lost += 1;
        } else {
            self.to_ack.push(name);
        }
    }

    fn on_redelivered(&mut self, delivered: &Delivered<'_>) -> Result<(), &'static str> {
        let id = delivered.text("original_event_id").ok_or("redelivery notice without original_event_id")?;
        let name = self
            .course
            .name(id)
            .ok_or("the relay sent a redelivery notice for an event that aep-load did not publish")?;
        self.announced = Some(name);
        if !self.is_lead {
            return Ok(());
        }
        let attempt =
            delivered.number("attempt").ok_or("the relay sent a redelivery notice without an attempt number")?;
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
            self.attempted(name, attempt);
        }
        Ok(())
    }

    fn on_dead_lettered(&mut self, delivered: &Delivered<'_>) -> Result<(), &'static str> {
        if !self.is_lead {
            return Ok(());
        }
        let id = delivered.text("original_event_id").ok_or("dead letter without original_event_id")?;
        let name = self.course.name(id).ok_or("the relay dead-lettered an event that aep-load did not publish")?;
        let tracked = self.tracked.get(&name).ok_or("the relay dead-lettered an acknowledged event")?;
        if tracked.attempts != ATTEMPTS || delivered.number("attempts") != Some(ATTEMPTS) {
            return Err("the relay dead-lettered an event before its last delivery attempt");
        }
        if !tracked.is_settled {
            self.outcomes.dead_lettered += 1;
            self.tracked.remove(&name);
        }
        Ok(())
    }

    /// Records the response to an acknowledgement.
    pub(crate) fn on_acknowledged(&mut self, name: Name, now: u64) {
        if let Some(tracked) = self.tracked.get_mut(&name).filter(|tracked| !tracked.is_settled) {
            tracked.is_settled = true;
            self.settled.push_back((now, name));
            self.outcomes.acknowledged += 1;
        }
    }

    /// Removes deliveries settled more than `CROSSING` ago. Call it after reading all input received by `now`.
    pub(crate) fn forget(&mut self, now: u64) {
        while let Some((_, name)) = self.settled.pop_front_if(|(at, _)| *at + CROSSING < now) {
            self.tracked.remove(&name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::event::session::posted;
    use crate::load::event::session::testing::{course, delivered};
    use crate::load::event::{Author, Mark};

    /// A simulated stream that acknowledges.
    struct Stream {
        watch: Watch,
        reader: Reader,
        author: Author,
        sequence: u64,
    }

    impl Stream {
        fn new(ack_loss: f64) -> Self {
            let course = Arc::new(course(ack_loss));
            let author = Author::of(0xfeed, 0, course.frames("2026-01-01T00:00:00Z"));
            Self { watch: Watch::new(course, true), reader: Reader::new(0xfeed), author, sequence: 0 }
        }

        fn read(&mut self, event: &[u8], id: &str, name: &str) -> Received {
            self.watch.read(&mut self.reader, event, &Labels { id: id.as_bytes(), name: name.as_bytes() })
        }

        /// Delivers tracked event `seq`, as a redelivery if `again` is set.
        fn event(&mut self, seq: u64, again: bool) -> Received {
            let mut event = Vec::new();
            self.author.write(&mut event, 0, seq, 0);
            self.sequence += u64::from(!again);
            let event = delivered(&event, "at_least_once", Some(self.sequence));
            let id = format!("0000feed-0-{seq}");
            self.read(&event, if again { "" } else { &id }, "task.submitted")
        }

        fn redelivered(&mut self, seq: u64, attempt: u32) -> Received {
            let payload = format!("{{\"original_event_id\":\"0000feed-0-{seq}\",\"attempt\":{attempt}}}");
            let event = delivered(&posted("event.redelivered", &payload), "best_effort", None);
            self.read(&event, "", "event.redelivered")
        }

        fn dead_lettered(&mut self, seq: u64, attempts: u32) -> Received {
            let payload = format!("{{\"original_event_id\":\"0000feed-0-{seq}\",\"attempts\":{attempts}}}");
            self.sequence += 1;
            let event = delivered(&posted("event.dead_lettered", &payload), "best_effort", Some(self.sequence));
            self.read(&event, "load", "event.dead_lettered")
        }
    }

    fn whole(seq: u64) -> Received {
        Received::Whole(Mark { run: 0xfeed, session: 0, seq, at: 0 })
    }

    #[test]
    fn what_is_acknowledged_is_settled_and_does_not_come_again() {
        let mut stream = Stream::new(0.0);
        assert_eq!((stream.event(1, false), stream.event(2, false)), (whole(1), whole(2)));
        let names = std::mem::take(&mut stream.watch.to_ack);
        assert_eq!((names.len(), stream.watch.unsettled()), (2, 2));
        stream.watch.on_acknowledged(names[0], 1000);
        assert_eq!(stream.watch.unsettled(), 1);
        // This attempt was already in flight.
        assert_eq!((stream.redelivered(1, 2), stream.event(1, true)), (Received::Foreign, Received::Foreign));
        stream.watch.forget(1001 + CROSSING);
        assert_eq!(
            stream.redelivered(1, 3),
            Received::Damaged("the relay sent a redelivery notice for an event that was already acknowledged")
        );
        assert_eq!(stream.watch.unsettled(), 1);
    }

    #[test]
    fn attempts_come_in_their_order_and_a_dead_letter_behind_the_last() {
        let mut stream = Stream::new(1.0);
        assert_eq!(stream.event(1, false), whole(1));
        assert_eq!(stream.event(1, true), Received::Damaged("the event was repeated without a redelivery notice"));
        assert_eq!((stream.redelivered(1, 2), stream.event(1, true)), (Received::Foreign, Received::Foreign));
        assert_eq!(
            stream.dead_lettered(1, 2),
            Received::Damaged("the relay dead-lettered an event before its last delivery attempt")
        );
        assert_eq!((stream.redelivered(1, 3), stream.event(1, true)), (Received::Foreign, Received::Foreign));
        assert_eq!((stream.watch.unsettled(), stream.dead_lettered(1, 3)), (1, Received::Foreign));
        assert_eq!((stream.watch.unsettled(), stream.watch.to_ack.len()), (0, 0));
        let outcomes = Outcomes { acks_lost: 3, redelivered: 2, dead_lettered: 1, ..Outcomes::default() };
        assert_eq!(stream.watch.outcomes, outcomes);
    }

    #[test]
    fn a_gap_in_the_log_and_another_attempt_than_the_next_are_damage() {
        let mut stream = Stream::new(1.0);
        assert_eq!(stream.event(1, false), whole(1));
        assert_eq!(
            stream.redelivered(1, 3),
            Received::Damaged("the relay sent a redelivery notice with the wrong attempt number")
        );
        stream.sequence += 1;
        assert_eq!(stream.event(2, false), Received::Damaged("earlier events of the session are missing"));
        assert_eq!(stream.event(3, false), whole(3));
    }
}
