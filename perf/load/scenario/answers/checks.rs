//! Compares what a viewer receives, and what a conversation's history holds, with the events that were sent.
//!
//! The events have no room for the mark that other scenarios add, so each is known by the checksum of its text.

use std::collections::VecDeque;

use super::turn::Session;
use crate::load::delivery_check::DeliveryCounts;

/// An event that arrives again after this many others counts as damaged, and not as duplicated.
const RECEIVED_REMEMBERED: usize = 32;

pub(super) fn checksum(event: &[u8]) -> u32 {
    crc32fast::hash(event)
}

/// An event that the viewer has not received yet.
#[derive(Debug, Clone, Copy)]
struct AwaitedEvent {
    checksum: u32,
    /// When it was due, in nanoseconds of the run, if its latency counts.
    due: Option<u64>,
    /// Whether a gap notice has arrived since it was sent.
    is_covered_by_gap: bool,
}

/// Checks that one viewer receives each event once, unchanged, and in the order of its session.
#[derive(Debug, Default)]
pub(super) struct ViewerCheck {
    /// Indexed by [`Session`].
    awaited: [VecDeque<AwaitedEvent>; 2],
    /// Events that a later one of their session has overtaken.
    overtaken: Vec<AwaitedEvent>,
    received: VecDeque<u32>,
}

impl ViewerCheck {
    pub(super) fn on_sent(&mut self, session: Session, checksum: u32, due: Option<u64>) {
        self.awaited[session as usize].push_back(AwaitedEvent { checksum, due, is_covered_by_gap: false });
    }

    /// Counts a received event. Returns when it was due, if its latency counts.
    pub(super) fn on_received(&mut self, checksum: u32, tally: &mut DeliveryCounts) -> Option<u64> {
        let event = self.take_awaited(checksum).or_else(|| {
            let index = self.overtaken.iter().position(|event| event.checksum == checksum)?;
            tally.out_of_order += 1;
            Some(self.overtaken.swap_remove(index))
        });
        let Some(event) = event else {
            *(if self.received.contains(&checksum) { &mut tally.duplicated } else { &mut tally.damaged }) += 1;
            return None;
        };

        tally.delivered += 1;
        self.received.truncate(RECEIVED_REMEMBERED - 1);
        self.received.push_front(checksum);
        event.due
    }

    fn take_awaited(&mut self, checksum: u32) -> Option<AwaitedEvent> {
        let [stored, live] = &mut self.awaited;
        [stored, live].into_iter().find_map(|queue| {
            let index = queue.iter().position(|event| event.checksum == checksum)?;
            self.overtaken.extend(queue.drain(..index));
            queue.pop_front()
        })
    }

    /// Excuses the events that are on their way.
    pub(super) fn on_gap(&mut self) {
        self.awaited.iter_mut().flatten().for_each(|event| event.is_covered_by_gap = true);
    }

    /// Returns whether the last event of each session has arrived.
    pub(super) fn has_caught_up(&self) -> bool {
        self.awaited.iter().all(VecDeque::is_empty)
    }

    /// Counts the events that have not arrived, and starts again for another viewer.
    pub(super) fn finish(&mut self, tally: &mut DeliveryCounts) {
        let Self { awaited, overtaken, .. } = std::mem::take(self);
        for event in awaited.into_iter().flatten().chain(overtaken) {
            *(if event.is_covered_by_gap { &mut tally.covered_by_gaps } else { &mut tally.lost }) += 1;
        }
    }
}

/// Returns the errors of a history that holds `found` in place of `stored`. `is_evicted` excuses missing events.
pub(super) fn compare_history(stored: &[u32], found: &[u32], is_evicted: bool) -> DeliveryCounts {
    let mut tally = DeliveryCounts::default();
    let mut check = ViewerCheck::default();
    stored.iter().for_each(|&checksum| check.on_sent(Session::Stored, checksum, None));
    for &checksum in found {
        check.on_received(checksum, &mut tally);
    }
    check.finish(&mut tally);

    let (lost, shed) = if is_evicted { (0, tally.lost) } else { (tally.lost, 0) };
    DeliveryCounts { delivered: 0, lost, shed, ..tally }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_difference_from_the_stored_events_is_counted() {
        let none = DeliveryCounts::default();
        for (found, is_evicted, expected) in [
            (&[1, 2, 3][..], false, none),
            (&[1, 2], false, DeliveryCounts { lost: 1, ..none }),
            (&[2, 3], true, DeliveryCounts { shed: 1, ..none }),
            (&[1, 9, 3], false, DeliveryCounts { lost: 1, damaged: 1, ..none }),
            (&[1, 3, 2], true, DeliveryCounts { out_of_order: 1, ..none }),
            (&[1, 2, 2, 3], false, DeliveryCounts { duplicated: 1, ..none }),
        ] {
            assert_eq!(compare_history(&[1, 2, 3], found, is_evicted), expected, "{found:?}");
        }
    }
}
