//! Replays events to a connection in batches (pages), from one core after another.
//!
//! Once a core's last page has arrived, its events are delivered live. The queried core keeps no state for the reader:
//! the progress (`C`) travels with each request and returns, advanced, with each page but the last. The protocol
//! defines the pages and live delivery.
//!
//! Invariants: at most one page is outstanding. A core's next page is requested only after the write queue has emptied.
//! Cores are read in order, each to its end, unless the protocol rotates them.

use std::collections::VecDeque;

use crate::base::memory_footprint;
use crate::engine::service::CoreId;

/// The next step of a replay.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PageStep<C> {
    /// Request the page for this progress from this core.
    Query(CoreId, C),
    /// A page is outstanding, or the write queue has not emptied.
    Wait,
    /// Every core has been read to the end.
    Over,
}

/// The progress of one replay.
#[derive(Debug)]
pub(crate) struct Paging<C> {
    /// The unfinished cores. The first is being read, and its progress is `None` while a page is outstanding.
    cores: VecDeque<(CoreId, Option<C>)>,
    /// Whether the next request must wait for the write queue to empty.
    awaits_drain: bool,
}

impl<C> Paging<C> {
    pub(crate) fn new(cores: impl IntoIterator<Item = (CoreId, C)>) -> Self {
        Self { cores: cores.into_iter().map(|(core, progress)| (core, Some(progress))).collect(), awaits_drain: false }
    }

    /// Adds a core, which is read after the others.
    pub(crate) fn queue_core_last(&mut self, core: CoreId, progress: C) {
        self.cores.push_back((core, Some(progress)));
    }

    /// Adds a core, which is read before the others. No page may be outstanding.
    pub(crate) fn queue_core_first(&mut self, core: CoreId, progress: C) {
        if self.cores.is_empty() {
            self.cores.reserve_exact(1);
        }
        self.cores.push_front((core, Some(progress)));
    }

    /// Returns the page that [`Paging::next_step`] would request, if it would request one.
    pub(crate) fn next_request(&self) -> Option<(CoreId, &C)> {
        let (core, progress) = self.cores.front().filter(|_| !self.awaits_drain)?;
        Some((*core, progress.as_ref()?))
    }

    /// Returns how many cores the queue has allocated memory for.
    pub(crate) fn core_capacity(&self) -> usize {
        self.cores.capacity()
    }

    /// Moves the current core after the others. No page may be outstanding, and the next need not wait for a drain.
    pub(crate) fn move_current_core_to_back(&mut self) {
        self.cores.rotate_left(self.cores.len().min(1));
        self.awaits_drain = false;
    }

    /// Returns whether every core has been read to the end.
    pub(crate) fn is_finished(&self) -> bool {
        self.cores.is_empty()
    }

    /// Returns the heap size in bytes of a replay from `cores` cores.
    #[must_use]
    pub(crate) const fn footprint(cores: usize) -> usize {
        memory_footprint::allocation_bytes(cores * size_of::<(CoreId, Option<C>)>())
    }

    /// Returns a core's progress, unless the core is finished or its page is outstanding.
    pub(crate) fn progress_mut(&mut self, core: CoreId) -> Option<&mut C> {
        self.cores.iter_mut().find(|(other, _)| *other == core)?.1.as_mut()
    }

    /// Returns the next step. After [`PageStep::Query`], the page counts as outstanding.
    pub(crate) fn next_step(&mut self) -> PageStep<C> {
        if self.awaits_drain {
            return PageStep::Wait;
        }
        match self.cores.front_mut() {
            Some((core, progress)) => {
                progress.take().map_or(PageStep::Wait, |progress| PageStep::Query(*core, progress))
            }
            None => PageStep::Over,
        }
    }

    /// Records that the outstanding page has arrived and has been queued for the client.
    ///
    /// Returns true if its core has more pages, which must wait for [`Paging::on_queue_drained`]. Otherwise that core is live,
    /// and the replay moves to the next core.
    pub(crate) fn on_page(&mut self, next: Option<C>) -> bool {
        let Some((_, progress)) = self.cores.front_mut() else { return false };
        debug_assert!(progress.is_none(), "a page arrived that was not requested");
        self.awaits_drain = next.is_some();
        *progress = next;
        if !self.awaits_drain {
            self.cores.pop_front();
        }
        self.awaits_drain
    }

    /// Records that the write queue has emptied. Returns whether the replay was waiting for that.
    pub(crate) fn on_queue_drained(&mut self) -> bool {
        std::mem::take(&mut self.awaits_drain)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: CoreId = CoreId(1);
    const TWO: CoreId = CoreId(2);

    #[test]
    fn all_pages_of_one_core_are_requested_before_those_of_the_next() {
        let mut paging = Paging::new([(ONE, 'a'), (TWO, 'x')]);
        assert_eq!(paging.next_step(), PageStep::Query(ONE, 'a'));
        assert!(paging.on_page(Some('b')) && paging.on_queue_drained());
        assert_eq!(paging.next_step(), PageStep::Query(ONE, 'b'));
        assert!(!paging.on_page(None), "a core should be live after its last page");
        assert_eq!(paging.next_step(), PageStep::Query(TWO, 'x'), "the next core should be asked at once");
        assert!(!paging.on_page(None));
        assert_eq!((paging.next_step(), paging.next_step()), (PageStep::Over, PageStep::Over));
    }

    #[test]
    fn next_page_waits_for_the_previous_page_and_an_empty_queue() {
        let mut paging = Paging::new([(ONE, 'a')]);
        assert!(!paging.on_queue_drained(), "the replay was not waiting for an empty queue");
        assert_eq!(paging.next_step(), PageStep::Query(ONE, 'a'));
        assert_eq!(paging.next_step(), PageStep::Wait, "a page is still outstanding");
        assert!(!paging.on_queue_drained(), "the page has not been queued yet");
        assert!(paging.on_page(Some('b')));
        assert_eq!(
            (paging.next_step(), paging.next_step()),
            (PageStep::Wait, PageStep::Wait),
            "the page is still in the write queue"
        );
        assert!(paging.on_queue_drained() && !paging.on_queue_drained());
        assert_eq!(paging.next_step(), PageStep::Query(ONE, 'b'));
    }

    #[test]
    fn a_cores_read_progress_is_unavailable_while_its_page_is_in_flight() {
        let mut paging = Paging::new([(ONE, 'a'), (TWO, 'x')]);
        *paging.progress_mut(TWO).unwrap() = 'y';
        *paging.progress_mut(ONE).unwrap() = 'b';
        assert_eq!(paging.next_step(), PageStep::Query(ONE, 'b'));
        assert_eq!(paging.progress_mut(ONE), None);
        paging.on_page(Some('c'));
        assert_eq!(paging.progress_mut(ONE), Some(&mut 'c'));
        paging.on_queue_drained();
        assert_eq!(paging.next_step(), PageStep::Query(ONE, 'c'));
        paging.on_page(None);
        assert_eq!(paging.progress_mut(ONE), None);
        assert_eq!(paging.next_step(), PageStep::Query(TWO, 'y'));
    }

    #[test]
    #[cfg_attr(not(debug_assertions), ignore = "needs a debug build")]
    #[should_panic(expected = "a page arrived that was not requested")]
    fn receiving_an_unrequested_page_panics() {
        Paging::new([(ONE, 'a')]).on_page(None);
    }
}
