//! The state that a store keeps between two pages. It travels with the request, so a store holds none for a client.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

use crate::base::memory_footprint;
use crate::store::history::OldestSessionsSearch;

/// The progress of a walk over sessions, the least recently written first.
#[derive(Debug, Default)]
pub(crate) struct RecencyScan {
    /// The rank that the walk has reached.
    pub(crate) rank: u64,
    /// The rank and name of a few sessions that were found ahead, the next one last.
    pub(crate) queue: Vec<(u64, Arc<str>)>,
    /// Set while `history.db` is still filling `queue`.
    pub(crate) search: Option<OldestSessionsSearch>,
    /// The slot of the session that had `rank`.
    pub(crate) slot: u32,
    /// The slots of the visited sessions, for a store in which a write moves a session ahead of the walk again.
    pub(crate) visited: SlotSet,
}

impl RecencyScan {
    pub(crate) fn heap_bytes(&self) -> usize {
        let names: usize = self.queue.iter().map(|(_, name)| memory_footprint::arc_str_bytes(name.len())).sum();
        let search = self.search.as_ref().map_or(0, OldestSessionsSearch::heap_bytes);
        names + search + size_of_val(&self.queue[..]) + size_of_val(&self.visited.0[..])
    }
}

/// A set of small numbers, one bit each.
#[derive(Debug, Default)]
pub(crate) struct SlotSet(Vec<u64>);

impl SlotSet {
    pub(crate) fn contains(&self, slot: u32) -> bool {
        self.0.get(slot as usize / 64).is_some_and(|word| word & 1 << (slot % 64) != 0)
    }

    /// Adds a number. Returns whether it is new.
    pub(crate) fn insert(&mut self, slot: u32) -> bool {
        let is_new = !self.contains(slot);
        let word = slot as usize / 64;
        self.0.resize(self.0.len().max(word + 1), 0);
        self.0[word] |= 1 << (slot % 64);
        is_new
    }
}

/// A session's next unread event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NextEvent {
    pub(crate) arrival: u64,
    /// The parts of the owner's id for the session.
    pub(crate) session: (u32, u64),
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) enum MergeStage {
    #[default]
    New,
    /// Finding the next event of each session after this one.
    Listing(Arc<str>),
    Merging,
}

/// The progress of merging sessions in order of arrival.
#[derive(Debug, Default)]
pub(crate) struct ArrivalMerge {
    pub(crate) stage: MergeStage,
    pub(crate) pending: MergeQueue,
}

/// The next event of each merged session.
#[derive(Debug, Default)]
pub(crate) struct MergeQueue {
    heap: BinaryHeap<Reverse<NextEvent>>,
    /// Set if the merge ends early, at this arrival number, because sessions were left out.
    end: Option<u64>,
}

impl MergeQueue {
    /// Returns the arrival number at which a merge up to `until` ends.
    pub(crate) fn merge_end_arrival(&self, until: u64) -> u64 {
        self.end.unwrap_or(until)
    }

    pub(crate) fn len(&self) -> usize {
        self.heap.len()
    }

    pub(crate) fn push(&mut self, next: NextEvent) {
        self.heap.push(Reverse(next));
    }

    pub(crate) fn pop(&mut self) -> Option<NextEvent> {
        self.heap.pop().map(|next| next.0)
    }

    pub(crate) fn next_arrival(&self) -> Option<u64> {
        self.heap.peek().map(|next| next.0.arrival)
    }

    /// Ends the merge earlier, so that about `sessions` sessions have an event in it. The next merge lists the others.
    pub(crate) fn limit_sessions(&mut self, sessions: usize) {
        let mut pending = std::mem::take(&mut self.heap).into_vec();
        pending.sort_unstable_by_key(|next| next.0.arrival);
        if let (Some(Reverse(first)), Some(Reverse(excluded))) = (pending.first(), pending.get(sessions)) {
            // Events with one arrival number stay in one merge.
            let end = first.arrival.max(excluded.arrival - 1);
            pending.retain(|next| next.0.arrival <= end);
            pending.shrink_to_fit();
            self.end = Some(end);
        }
        self.heap = pending.into();
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        memory_footprint::allocation_bytes(self.heap.capacity() * size_of::<NextEvent>())
    }
}
