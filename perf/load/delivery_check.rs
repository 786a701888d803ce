//! Checks that one consumer receives each event once and in order.
//!
//! For each followed session, [`DeliveryChecker`] tracks the next expected sequence number and the gaps below it. A higher number
//! opens a gap, a number inside a gap is out of order, and any other lower number is a duplicate.
//!
//! At the end, events that never arrived are lost, except for as many as the server reported as dropped. Reporting more
//! drops than there are missing events is also an error.
//!
//! Invariant: gaps are ascending, disjoint and below `next`.

use std::collections::HashMap;
use std::ops::Range;

use super::event::{EventMark, VerificationResult};

/// Gaps remembered per session and consumer. When another opens, the oldest is counted as lost.
const GAPS_MAX: usize = 256;
pub(crate) const BYTES_PER_FOLLOWED_SESSION: usize = size_of::<SessionProgress>();

/// The sessions that a consumer follows: `count` consecutive numbers from `first`, modulo `of`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FollowedSessions {
    pub(crate) first: u32,
    pub(crate) count: u32,
    pub(crate) of: u32,
}

impl FollowedSessions {
    pub(crate) fn all(of: u32) -> Self {
        Self { first: 0, count: of, of }
    }

    pub(crate) fn none() -> Self {
        Self { first: 0, count: 0, of: 1 }
    }

    pub(crate) fn index_of_session(self, session: u32) -> Option<usize> {
        let place = if session >= self.first { session - self.first } else { session + self.of - self.first };
        (session < self.of && place < self.count).then_some(place as usize)
    }

    pub(crate) fn session_numbers(self) -> impl Iterator<Item = u32> {
        (0..self.count).map(move |place| (self.first + place) % self.of)
    }
}

/// A consumer's delivery counts, summed over its sessions.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DeliveryCounts {
    /// Events seen for the first time.
    pub(crate) delivered: u64,
    /// Events seen again.
    pub(crate) duplicated: u64,
    /// Events that arrived after a later one of their session.
    pub(crate) out_of_order: u64,
    /// Altered events, events of sessions not followed, and streams that were malformed or ended mid-message.
    pub(crate) damaged: u64,
    /// Events that the server reported as dropped.
    pub(crate) shed: u64,
    /// Events received again after a resume by cursor, where the protocol allows that.
    pub(crate) repeated: u64,
    /// Events that were outstanding when a gap notice arrived, and so do not count as lost.
    pub(crate) covered_by_gaps: u64,
    /// Missing events beyond [`shed`](Self::shed). Final only after [`DeliveryChecker::final_counts`].
    pub(crate) lost: u64,
    /// Reported drops beyond the number of missing events. Set by [`DeliveryChecker::final_counts`].
    pub(crate) misannounced: u64,
}

impl DeliveryCounts {
    pub(crate) fn add(&mut self, other: &Self) {
        self.delivered += other.delivered;
        self.duplicated += other.duplicated;
        self.out_of_order += other.out_of_order;
        self.damaged += other.damaged;
        self.shed += other.shed;
        self.repeated += other.repeated;
        self.covered_by_gaps += other.covered_by_gaps;
        self.lost += other.lost;
        self.misannounced += other.misannounced;
    }

    /// Returns whether no delivery error was counted.
    pub(crate) fn is_error_free(&self) -> bool {
        self.error_counts().iter().all(|(_, count)| *count == 0)
    }

    /// Returns the name and count of each kind of delivery error.
    pub(crate) fn error_counts(&self) -> [(&'static str, u64); 5] {
        [
            ("lost", self.lost),
            ("duplicated", self.duplicated),
            ("out of order", self.out_of_order),
            ("damaged", self.damaged),
            ("reported as dropped but not missing", self.misannounced),
        ]
    }
}

/// One consumer's progress in one session.
#[derive(Debug, Default)]
struct SessionProgress {
    /// The last number that was published before the consumer joined or got a gap notice. Events up to this one may
    /// or may not arrive.
    expected_after: u64,
    /// The first sequence number received after a cursor, and the value of `DeliveryChecker::cursors` at that time.
    after_cursor: (u64, u64),
    /// Sequence numbers that may arrive once more, in order, because the consumer resumed from a cursor before them.
    repeatable: Range<u64>,
    /// The highest number seen, plus one.
    next: u64,
    /// Numbers below `next` not seen.
    gaps: Vec<Range<u64>>,
}

/// The delivery checker of one consumer.
#[derive(Debug)]
pub(crate) struct DeliveryChecker {
    follows: FollowedSessions,
    sequences: Vec<SessionProgress>,
    tally: DeliveryCounts,
    /// The latest cursor, and the number of times that it has changed.
    cursor: Vec<u8>,
    cursors: u64,
    /// With `--restart`: by session, the highest `seq` whose loss the server has announced.
    announced: HashMap<u32, u64>,
}

impl DeliveryChecker {
    pub(crate) fn new(follows: FollowedSessions) -> Self {
        let sequences = (0..follows.count).map(|_| SessionProgress { next: 1, ..SessionProgress::default() }).collect();
        Self {
            follows,
            sequences,
            tally: DeliveryCounts::default(),
            cursor: Vec::new(),
            cursors: 0,
            announced: HashMap::new(),
        }
    }

    /// Starts each followed session after the number that `published` returns for it. Returns how many events that
    /// skips.
    pub(crate) fn skip_already_published(&mut self, mut published: impl FnMut(u32) -> u64) -> u64 {
        let mut skipped = 0;
        for (session, sequence) in self.follows.session_numbers().zip(&mut self.sequences) {
            sequence.expected_after = published(session);
            let count = (sequence.expected_after + 1).saturating_sub(sequence.next);
            sequence.next += count;
            skipped += count;
        }
        skipped
    }

    /// Makes a session that has had no event start at `seq`. Returns the number at which it would have started.
    pub(crate) fn start_session_at(&mut self, session: u32, seq: u64) -> u64 {
        let Some(index) = self.follows.index_of_session(session) else { return seq };
        let sequence = &mut self.sequences[index];
        sequence.expected_after = 0;
        std::mem::replace(&mut sequence.next, seq)
    }

    /// Records a gap notice. Published events after the last one received in each session no longer count as lost.
    /// Returns their number.
    pub(crate) fn on_gap(&mut self, published: &[u64]) -> u64 {
        let covered = self.skip_already_published(|session| published.get(session as usize).copied().unwrap_or(0));
        self.tally.covered_by_gaps += covered;
        covered
    }

    /// Records a cursor. A resumed stream starts by repeating the old cursor, which covers no further events.
    pub(crate) fn on_cursor(&mut self, cursor: &[u8]) {
        if self.cursor != cursor {
            cursor.clone_into(&mut self.cursor);
            self.cursors += 1;
        }
    }

    /// Returns the cursor to resume from, if one was received, and allows the events after it to arrive again. If the
    /// consumer `moves` to another relay, earlier events may be repeated too.
    pub(crate) fn resume_by_cursor(&mut self, moves: bool) -> Option<String> {
        for sequence in &mut self.sequences {
            let (first, cursors) = sequence.after_cursor;
            let uncovered = if cursors == self.cursors { first } else { sequence.next };
            sequence.repeatable = if moves { 1 } else { uncovered }..sequence.next;
        }
        (self.cursors > 0).then(|| String::from_utf8_lossy(&self.cursor).into_owned())
    }

    /// Records a received event. Returns its mark if it belongs to this run and is new, or the reason if it is invalid.
    pub(crate) fn on_event(&mut self, received: VerificationResult) -> Result<Option<EventMark>, &'static str> {
        let mark = match received {
            VerificationResult::Intact(mark) => mark,
            VerificationResult::Foreign => return Ok(None),
            VerificationResult::Damaged(why) => {
                self.on_corrupt_event();
                return Err(why);
            }
        };
        let sequence = self.follows.index_of_session(mark.session).and_then(|index| self.sequences.get_mut(index));
        let Some(sequence) = sequence else {
            self.on_corrupt_event();
            return Err("a consumer received an event from a session that it did not subscribe to");
        };
        if sequence.after_cursor.1 != self.cursors {
            sequence.after_cursor = (mark.seq, self.cursors);
        }
        let new = mark.seq > sequence.expected_after && sequence.record_seq(mark.seq, &mut self.tally);
        self.tally.delivered += u64::from(new);
        Ok(new.then_some(mark))
    }

    /// Records a notice that a session's outstanding events up to `last` may be lost. Unlike after [`Self::on_gap`],
    /// those that still arrive are checked and counted.
    pub(crate) fn on_loss_notice(&mut self, session: u32, last: u64) {
        let announced = self.announced.entry(session).or_default();
        *announced = last.max(*announced);
    }

    /// Records an intact event in a run with restarts. Returns by how many events its session has advanced, including
    /// lost ones. If the event `was_resent` by its publisher, it may arrive twice or late.
    pub(crate) fn on_event_across_restarts(
        &mut self,
        mark: EventMark,
        was_resent: impl FnOnce() -> bool,
    ) -> Result<u64, &'static str> {
        let next = self.follows.index_of_session(mark.session).map_or(0, |index| self.sequences[index].next);
        if mark.seq > next {
            self.skip_announced_losses(mark.session, mark.seq - 1);
        }

        let before = self.tally;
        self.on_event(VerificationResult::Intact(mark))?;
        if mark.seq < next && was_resent() {
            self.tally.repeated += self.tally.duplicated - before.duplicated;
            self.tally.duplicated = before.duplicated;
            self.tally.out_of_order = before.out_of_order;
        }
        Ok((mark.seq + 1).saturating_sub(next))
    }

    /// Counts a session's outstanding events up to `last` as covered, as far as their loss was announced.
    pub(crate) fn skip_announced_losses(&mut self, session: u32, last: u64) {
        let (Some(announced), Some(index)) = (self.announced.get(&session), self.follows.index_of_session(session))
        else {
            return;
        };
        let sequence = &mut self.sequences[index];
        let count = (last.min(*announced) + 1).saturating_sub(sequence.next);
        sequence.next += count;
        self.tally.covered_by_gaps += count;
    }

    pub(crate) fn on_corrupt_event(&mut self) {
        self.tally.damaged += 1;
    }

    /// Records a notice that `count` events were dropped.
    pub(crate) fn on_dropped_notice(&mut self, count: u64) {
        self.tally.shed += count;
    }

    /// Discards reported drops after the resume positions, because those events will be replayed. Returns their number.
    pub(crate) fn on_resume(&mut self) -> u64 {
        let behind: u64 = self.sequences.iter().map(SessionProgress::events_in_gaps).sum();
        let forgotten = self.tally.shed.saturating_sub(self.tally.lost + behind);
        self.tally.shed -= forgotten;
        forgotten
    }

    /// Returns each followed session and the highest `seq` seen in it, or 0.
    pub(crate) fn highest_seq_per_session(&self) -> impl Iterator<Item = (u32, u64)> {
        self.follows.session_numbers().zip(&self.sequences).map(|(session, sequence)| (session, sequence.next - 1))
    }

    /// Returns the final counts. `published` has each session's event count, and `ended_mid_message` is set if the
    /// stream ended mid-message.
    pub(crate) fn final_counts(&self, published: &[u64], ended_mid_message: bool) -> DeliveryCounts {
        let missing: u64 = self
            .follows
            .session_numbers()
            .zip(&self.sequences)
            .map(|(session, sequence)| sequence.missing_count(published.get(session as usize).copied().unwrap_or(0)))
            .sum();
        let mut tally = self.tally;
        let missing = tally.lost + missing;
        tally.lost = missing.saturating_sub(tally.shed);
        tally.misannounced = tally.shed.saturating_sub(missing);
        // A partial message may be one of the lost events. If none is lost, it is an error.
        tally.damaged += u64::from(ended_mid_message && tally.lost == 0);
        tally
    }

    /// Returns the final counts of a consumer that may lack only the first `evicted` events of each session.
    pub(crate) fn final_counts_after_eviction(&self, published: &[u64], evicted: &[u64]) -> DeliveryCounts {
        let mut tally = self.tally;
        for (session, sequence) in self.follows.session_numbers().zip(&self.sequences) {
            let [published, evicted] =
                [published, evicted].map(|counts| counts.get(session as usize).map_or(0, |n| *n));
            let covered = sequence.missing_count(evicted);
            tally.covered_by_gaps += covered;
            tally.lost += sequence.missing_count(published).saturating_sub(covered);
        }
        tally
    }
}

impl SessionProgress {
    /// Records a sequence number. Returns whether it is new.
    fn record_seq(&mut self, seq: u64, tally: &mut DeliveryCounts) -> bool {
        if seq >= self.next {
            if seq > self.next {
                if self.gaps.len() == GAPS_MAX {
                    let displaced = self.gaps.remove(0);
                    tally.lost += displaced.end - displaced.start;
                }
                self.gaps.push(self.next..seq);
            }
            self.next = seq + 1;
            return true;
        }

        let Some(place) = self.gaps.iter().position(|gap| gap.contains(&seq)) else {
            if self.repeatable.contains(&seq) {
                self.repeatable.start = seq + 1;
                tally.repeated += 1;
            } else {
                tally.duplicated += 1;
            }
            return false;
        };

        let gap = self.gaps.remove(place);
        let parts = [gap.start..seq, seq + 1..gap.end].into_iter().filter(|part| !part.is_empty());
        self.gaps.splice(place..place, parts);
        tally.out_of_order += 1;
        true
    }

    /// Returns the number of events in the gaps.
    fn events_in_gaps(&self) -> u64 {
        self.gaps.iter().map(|gap| gap.end - gap.start).sum()
    }

    /// Returns how many of the numbers up to `last` have not been seen.
    fn missing_count(&self, last: u64) -> u64 {
        let within: u64 = self.gaps.iter().map(|gap| gap.end.min(last + 1).saturating_sub(gap.start)).sum();
        within + (last + 1).saturating_sub(self.next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn receive_events(check: &mut DeliveryChecker, session: u32, seqs: &[u64]) {
        for &seq in seqs {
            let _noted = check.on_event(VerificationResult::Intact(EventMark { run: 0, session, seq, at: 0 }));
        }
    }

    #[test]
    fn complete_ordered_delivery_has_no_errors() {
        let mut check = DeliveryChecker::new(FollowedSessions::all(2));
        receive_events(&mut check, 0, &[1, 2, 3]);
        receive_events(&mut check, 1, &[1]);
        let tally = check.final_counts(&[3, 1], false);
        assert_eq!(tally, DeliveryCounts { delivered: 4, ..DeliveryCounts::default() });
        assert!(tally.is_error_free());
    }

    #[test]
    fn eviction_excuses_only_the_events_that_the_relay_no_longer_holds() {
        let mut check = DeliveryChecker::new(FollowedSessions::all(2));
        receive_events(&mut check, 0, &[1, 2, 7, 8]);
        let counts = |evicted: &[u64]| {
            let tally = check.final_counts_after_eviction(&[9, 3], evicted);
            (tally.covered_by_gaps, tally.lost)
        };
        assert_eq!([counts(&[]), counts(&[5, 0]), counts(&[6, 3]), counts(&[9, 3])], [(0, 8), (3, 5), (7, 1), (8, 0)]);
    }

    #[test]
    fn a_late_consumer_expects_only_the_events_after_its_join() {
        let mut check = DeliveryChecker::new(FollowedSessions::all(1));
        check.skip_already_published(|_| 5);
        receive_events(&mut check, 0, &[5, 7]);
        assert_eq!(
            check.final_counts(&[7], false),
            DeliveryCounts { delivered: 1, lost: 1, ..DeliveryCounts::default() }
        );
    }

    #[test]
    fn only_events_after_the_last_cursor_may_repeat_and_only_once_per_resume() {
        let mut check = DeliveryChecker::new(FollowedSessions::all(1));
        check.on_cursor(b"A");
        receive_events(&mut check, 0, &[1, 2]);
        check.on_cursor(b"B");
        receive_events(&mut check, 0, &[3, 4]);
        for _ in 0..2 {
            assert_eq!(check.resume_by_cursor(false).as_deref(), Some("B"));
            check.on_cursor(b"B");
            receive_events(&mut check, 0, &[3, 4]);
        }
        assert_eq!(
            check.final_counts(&[4], false),
            DeliveryCounts { delivered: 4, repeated: 4, ..DeliveryCounts::default() }
        );
        receive_events(&mut check, 0, &[4]);
        check.resume_by_cursor(false);
        receive_events(&mut check, 0, &[2]);
        assert_eq!(check.final_counts(&[4], false).duplicated, 2);
    }

    #[test]
    fn a_gap_notice_excuses_only_events_that_were_published_before_it() {
        let mut check = DeliveryChecker::new(FollowedSessions::all(1));
        receive_events(&mut check, 0, &[1, 3]);
        assert_eq!(check.on_gap(&[6]), 3);
        receive_events(&mut check, 0, &[6, 8]);
        assert_eq!(
            check.final_counts(&[8], false),
            DeliveryCounts { delivered: 3, covered_by_gaps: 3, lost: 2, ..DeliveryCounts::default() }
        );
    }

    #[test]
    fn across_restarts_only_announced_losses_and_resent_duplicates_are_excused() {
        let mut check = DeliveryChecker::new(FollowedSessions::all(2));
        check.on_loss_notice(0, 4);
        for (session, seq, was_resent, advance) in
            [(0, 3, false, 3), (0, 3, true, 0), (0, 7, false, 4), (1, 2, false, 2), (1, 2, false, 0)]
        {
            assert_eq!(
                check.on_event_across_restarts(EventMark { run: 0, session, seq, at: 0 }, || was_resent),
                Ok(advance)
            );
        }
        assert_eq!(
            check.final_counts(&[7, 2], false),
            DeliveryCounts {
                delivered: 3,
                covered_by_gaps: 3,
                lost: 3,
                repeated: 1,
                duplicated: 1,
                ..DeliveryCounts::default()
            }
        );
    }

    #[test]
    fn skipped_and_missing_final_events_count_as_lost() {
        let mut check = DeliveryChecker::new(FollowedSessions::all(1));
        receive_events(&mut check, 0, &[1, 4, 5]);
        assert_eq!(check.final_counts(&[7], false).lost, 2 + 2);
    }

    #[test]
    fn late_event_counts_once_as_out_of_order() {
        let mut check = DeliveryChecker::new(FollowedSessions::all(1));
        receive_events(&mut check, 0, &[1, 5, 3]);
        let tally = check.final_counts(&[5], false);
        assert_eq!((tally.out_of_order, tally.duplicated, tally.lost), (1, 0, 2));
        receive_events(&mut check, 0, &[3, 2, 4]);
        let tally = check.final_counts(&[5], false);
        assert_eq!((tally.out_of_order, tally.duplicated, tally.lost), (3, 1, 0));
    }

    #[test]
    fn repeated_event_is_a_duplicate() {
        let mut check = DeliveryChecker::new(FollowedSessions::all(1));
        receive_events(&mut check, 0, &[1, 2, 2, 1]);
        let tally = check.final_counts(&[2], false);
        assert_eq!((tally.delivered, tally.duplicated, tally.lost), (2, 2, 0));
        assert!(!tally.is_error_free());
    }

    #[test]
    fn reported_drops_do_not_count_as_lost() {
        let mut check = DeliveryChecker::new(FollowedSessions::all(1));
        receive_events(&mut check, 0, &[1, 4]);
        check.on_dropped_notice(2);
        assert!(check.final_counts(&[4], false).is_error_free());
        assert_eq!(check.final_counts(&[5], false).lost, 1);
    }

    #[test]
    fn reporting_more_drops_than_are_missing_is_an_error() {
        let mut check = DeliveryChecker::new(FollowedSessions::all(1));
        receive_events(&mut check, 0, &[1, 2, 4]);
        check.on_dropped_notice(3);
        let tally = check.final_counts(&[4], false);
        assert_eq!((tally.lost, tally.misannounced), (0, 2));
        assert!(!tally.is_error_free());
    }

    #[test]
    fn resume_discards_reported_drops_after_its_position() {
        let mut check = DeliveryChecker::new(FollowedSessions::all(1));
        receive_events(&mut check, 0, &[1, 4]);
        check.on_dropped_notice(2 + 3);
        assert_eq!(check.on_resume(), 3);
        receive_events(&mut check, 0, &[5, 6, 7]);
        assert!(check.final_counts(&[7], false).is_error_free());
    }

    #[test]
    fn partial_last_message_counts_as_damaged_unless_an_event_is_lost() {
        let mut check = DeliveryChecker::new(FollowedSessions::all(1));
        receive_events(&mut check, 0, &[1, 2]);
        assert_eq!(check.final_counts(&[2], true).damaged, 1);
        assert_eq!(
            check.final_counts(&[3], true),
            DeliveryCounts { delivered: 2, lost: 1, ..DeliveryCounts::default() }
        );
    }

    #[test]
    fn unrequested_sessions_and_corrupt_events_count_as_damaged() {
        let mut check = DeliveryChecker::new(FollowedSessions { first: 3, count: 2, of: 4 });
        assert_eq!(check.follows.session_numbers().collect::<Vec<_>>(), [3, 0]);
        receive_events(&mut check, 3, &[1]);
        receive_events(&mut check, 0, &[1]);
        receive_events(&mut check, 1, &[1]);
        assert_eq!(check.on_event(VerificationResult::Damaged("why")), Err("why"));
        assert_eq!(check.on_event(VerificationResult::Foreign), Ok(None));
        let tally = check.final_counts(&[2, 1, 0, 1], false);
        assert_eq!((tally.delivered, tally.damaged, tally.lost), (2, 2, 1));
    }

    #[test]
    fn gaps_beyond_the_tracking_limit_still_count_as_lost() {
        let mut check = DeliveryChecker::new(FollowedSessions::all(1));
        let odd: Vec<u64> = (0..2000).map(|n| 2 * n + 2).collect();
        receive_events(&mut check, 0, &odd);
        assert_eq!(check.sequences[0].gaps.len(), GAPS_MAX);
        assert_eq!(check.final_counts(&[4000], false).lost, 2000);
    }

    #[test]
    fn resume_position_is_the_last_seq_seen() {
        let mut check = DeliveryChecker::new(FollowedSessions::all(2));
        receive_events(&mut check, 1, &[1, 2]);
        assert_eq!(check.highest_seq_per_session().collect::<Vec<_>>(), [(0, 0), (1, 2)]);
    }
}
