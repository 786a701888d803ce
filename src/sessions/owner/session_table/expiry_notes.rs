//! Records what a delayed stream (`wait_clock.rs`) must know about the expired events ahead of it, and cannot read from
//! the log. A session keeps these notes only while a stream is behind.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

/// The memory charged for one note.
const NOTE_BYTES: usize = 32;
/// The limit for each kind of note. Beyond it, a delayed stream may get too many expired events, but never too few.
const NOTES_MAX: usize = 8192;

#[derive(Debug, Default)]
pub(crate) struct ExpiryNotes {
    /// The sequences of the expired events that have become dead letters.
    dead_letters: BTreeSet<u64>,
    /// In log order.
    intake_delays: VecDeque<IntakeDelay>,
}

/// Consecutive untracked events whose POST was delayed by backpressure.
#[derive(Debug)]
struct IntakeDelay {
    sequences: Range<u64>,
    delay: Duration,
}

impl ExpiryNotes {
    pub(super) fn is_empty(&self) -> bool {
        self.dead_letters.is_empty() && self.intake_delays.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        (self.dead_letters.len() + self.intake_delays.len()) * NOTE_BYTES
    }

    pub(crate) fn record_dead_letter(&mut self, sequence: u64) {
        self.dead_letters.insert(sequence);
        if self.dead_letters.len() > NOTES_MAX {
            self.dead_letters.pop_first();
        }
    }

    pub(super) fn has_dead_letter(&self, sequence: u64) -> bool {
        self.dead_letters.contains(&sequence)
    }

    /// Records for how long backpressure delayed the log's newest event.
    pub(crate) fn record_intake_delay(&mut self, sequence: u64, delay: Duration) {
        let is_full = self.intake_delays.len() >= NOTES_MAX;
        match self.intake_delays.back_mut() {
            Some(last) if is_full || (last.sequences.end == sequence && last.delay == delay) => {
                last.sequences.end = sequence + 1;
                last.delay = last.delay.max(delay);
            }
            _ => self.intake_delays.push_back(IntakeDelay { sequences: sequence..sequence + 1, delay }),
        }
    }

    /// Returns for how long backpressure delayed an untracked event.
    pub(crate) fn intake_delay(&self, sequence: u64) -> Duration {
        let index = self.intake_delays.partition_point(|note| note.sequences.end <= sequence);
        match self.intake_delays.get(index) {
            Some(note) if note.sequences.contains(&sequence) => note.delay,
            _ => Duration::ZERO,
        }
    }

    /// Drops the notes about events that the log no longer has.
    pub(super) fn forget_before(&mut self, oldest: u64) {
        while self.dead_letters.first().is_some_and(|sequence| *sequence < oldest) {
            self.dead_letters.pop_first();
        }
        while self.intake_delays.pop_front_if(|note| note.sequences.end <= oldest).is_some() {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_delayed_events_have_an_intake_delay() {
        let mut notes = ExpiryNotes::default();
        for (sequence, seconds) in [(1, 5), (2, 5), (3, 2), (5, 2)] {
            notes.record_intake_delay(sequence, Duration::from_secs(seconds));
        }

        let delays: Vec<u64> = (0..7).map(|sequence| notes.intake_delay(sequence).as_secs()).collect();
        assert_eq!(delays, [0, 5, 5, 2, 0, 2, 0]);
    }

    #[test]
    fn notes_are_bounded_without_shortening_a_delay() {
        let mut notes = ExpiryNotes::default();
        let sequences = 0..2 * NOTES_MAX as u64;
        let delay_of = |sequence| Duration::from_secs(1 + sequence % 7);
        for sequence in sequences.clone() {
            notes.record_dead_letter(sequence);
            notes.record_intake_delay(sequence, delay_of(sequence));
        }

        assert_eq!(notes.bytes(), 2 * NOTES_MAX * NOTE_BYTES);
        assert!(sequences.clone().all(|sequence| notes.intake_delay(sequence) >= delay_of(sequence)));

        notes.forget_before(sequences.end);
        assert!(notes.is_empty());
    }
}
