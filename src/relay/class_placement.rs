//! Chooses the cores for consumers that have the same filter, here called a *class*. Read grants are part of a filter.
//!
//! An event wakes every core that has one of its consumers, and each of those cores formats it again. A class therefore
//! fills one core before it takes the next. Two limits keep the cores balanced:
//!
//! - A core is full for a class at one *group* of members. Once all cores are full, further members stay on the core
//!   that accepted them, so a crowd is spread like any other connections.
//! - No consumer moves to a core that has a group more than the emptiest core, counting all classes.
//!
//! For example, 70 dashboards on four cores become groups of 32, 32 and 6, and the fourth core is not woken.
//!
//! The table is locked when a consumer subscribes or disconnects, and never for an event.
//!
//! Invariant: the counts are those of the existing [`ClassSlot`]s.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex};

use crate::base::mutex::lock;
use crate::engine::service::CoreId;
use crate::limits::{CORES_MAX, Limits, RECEIVE_BYTES_FREE};
use crate::relay::filter::Filter;

/// The members of a class that share a core. Writing an event to them takes about 0.3 ms, so waking the core is a small
/// part of its work, and its other connections wait only briefly.
const GROUP_SIZE_MAX: usize = 32;
/// A member's part of its core's socket budget (`engine/connections/socket_budget.rs`). A socket that is not read holds
/// about a third of this, so a whole group can pause without being throttled or reset.
const SOCKET_BYTES_PER_MEMBER: usize = 1 << 20;

/// A keyed hash of a class's filter. A collision only places two classes together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ClassHash(u64);

/// The process-wide table of how many members each class has on each core.
#[derive(Debug)]
pub(crate) struct ClassPlacement {
    hasher: RandomState,
    counts: Arc<Mutex<MemberCounts>>,
}

#[derive(Debug)]
struct MemberCounts {
    group_size: usize,
    /// Has no entry with a count of zero.
    by_class: BTreeMap<(ClassHash, CoreId), usize>,
    /// The members of all classes, indexed by core.
    totals: Vec<usize>,
}

/// Counts one consumer on a core until it is dropped. It exists before the consumer has moved there, so that consumers
/// that subscribe at the same time cannot overfill the core.
#[derive(Debug)]
pub(super) struct ClassSlot {
    counts: Arc<Mutex<MemberCounts>>,
    class: ClassHash,
    core: CoreId,
}

impl ClassPlacement {
    pub(super) fn new(limits: &Limits, cores: usize) -> Self {
        let socket_bytes =
            limits.connections_max.saturating_mul(RECEIVE_BYTES_FREE).saturating_add(limits.backlog_bytes_max);
        // With a size of zero, every core is full and no consumer moves.
        let group_size = (socket_bytes / cores / SOCKET_BYTES_PER_MEMBER).min(GROUP_SIZE_MAX);

        let counts = MemberCounts { group_size, by_class: BTreeMap::new(), totals: vec![0; cores] };
        Self { hasher: RandomState::new(), counts: Arc::new(Mutex::new(counts)) }
    }

    /// Chooses the core for a consumer that is now on the core `current`.
    ///
    /// A class of one session has no group on that session's `owner`, which keeps all members that it accepts.
    pub(super) fn reserve_slot(&self, filter: &Filter, current: CoreId, owner: Option<CoreId>) -> ClassSlot {
        let class = ClassHash(self.hasher.hash_one(filter));

        let mut counts = lock(&self.counts);
        let core = counts.choose_core(class, current, owner);
        counts.add(class, core);

        ClassSlot { counts: Arc::clone(&self.counts), class, core }
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        let counts = lock(&self.counts);
        counts.by_class.is_empty() && counts.totals.iter().all(|total| *total == 0)
    }
}

impl MemberCounts {
    fn choose_core(&self, class: ClassHash, current: CoreId, owner: Option<CoreId>) -> CoreId {
        let mut members = [0; CORES_MAX];
        for ((_, core), count) in self.by_class.range((class, CoreId(0))..=(class, CoreId(u16::MAX))) {
            members[usize::from(core.0)] = *count;
        }

        let lowest_total = self.totals.iter().copied().min().unwrap_or(0);
        let members_on = |core: CoreId| members[usize::from(core.0)];
        let total_on = |core: CoreId| self.totals[usize::from(core.0)];
        let is_reachable = |core: CoreId| core == current || total_on(core) < lowest_total + self.group_size;
        let has_capacity = |core: &CoreId| members_on(*core) < self.group_size && is_reachable(*core);

        // The largest group comes first, so that reconnects empty the small groups of a class that has shrunk. Among
        // equal groups, the current core saves a move.
        let preference = |core: &CoreId| (members_on(*core), *core == current, Reverse(total_on(*core)));

        let cores = (0..).map(CoreId).take(self.totals.len()).filter(|core| Some(*core) != owner);
        cores.filter(has_capacity).max_by_key(preference).unwrap_or(current)
    }

    fn add(&mut self, class: ClassHash, core: CoreId) {
        self.totals[usize::from(core.0)] += 1;
        *self.by_class.entry((class, core)).or_default() += 1;
    }

    fn remove(&mut self, class: ClassHash, core: CoreId) {
        self.totals[usize::from(core.0)] -= 1;
        match self.by_class.get_mut(&(class, core)) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = self.by_class.remove(&(class, core)),
        }
    }
}

impl ClassSlot {
    pub(super) fn core(&self) -> CoreId {
        self.core
    }

    /// Counts the consumer on the core where it has subscribed. That differs from the chosen core if its move failed.
    pub(super) fn set_core(&mut self, core: CoreId) {
        if core == self.core {
            return;
        }

        let mut counts = lock(&self.counts);
        counts.remove(self.class, self.core);
        counts.add(self.class, core);
        self.core = core;
    }
}

impl Drop for ClassSlot {
    fn drop(&mut self) {
        lock(&self.counts).remove(self.class, self.core);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::simulation::random::Random;

    /// Consumers that are accepted by the core with the fewest connections.
    struct Deployment {
        placement: ClassPlacement,
        slots: Vec<ClassSlot>,
    }

    impl Deployment {
        fn new(cores: usize) -> Self {
            let limits = Limits { backlog_bytes_max: cores << 25, ..Limits::default() };
            Self { placement: ClassPlacement::new(&limits, cores), slots: Vec::new() }
        }

        fn connect_on(&mut self, class: usize, core: CoreId) -> CoreId {
            let filter = Filter::parse(format!(r#"{{"agent":"{class}"}}"#).as_bytes(), 1).unwrap();
            self.slots.push(self.placement.reserve_slot(&filter, core, None));
            self.slots.last().unwrap().core()
        }

        fn connect(&mut self, class: usize, count: usize) {
            for _ in 0..count {
                let totals = lock(&self.placement.counts).totals.clone();
                let (core, _) = (0..).zip(totals).min_by_key(|(_, total)| *total).unwrap();
                self.connect_on(class, CoreId(core));
            }
        }

        fn disconnect_any(&mut self, random: &mut Random, count: usize) {
            for _ in 0..count {
                self.slots.swap_remove(random.index_below(self.slots.len()));
            }
        }

        /// Returns the number of consumers on each core that has some, in ascending order.
        fn group_sizes(&self) -> Vec<usize> {
            let mut sizes = vec![0; CORES_MAX];
            for slot in &self.slots {
                sizes[usize::from(slot.core().0)] += 1;
            }
            sizes.retain(|size| *size > 0);
            sizes.sort_unstable();
            sizes
        }
    }

    #[test]
    fn a_class_fills_one_core_before_it_takes_the_next() {
        for cores in [3, 4, 16, 64] {
            let mut deployment = Deployment::new(cores);
            deployment.connect(0, 70);
            assert_eq!(deployment.group_sizes(), [6, 32, 32]);
        }
    }

    #[test]
    fn a_small_socket_budget_makes_the_groups_smaller() {
        for (mebibytes, sizes) in [(32, vec![4, 8, 8]), (1, vec![5; 4])] {
            let limits = Limits { backlog_bytes_max: mebibytes << 20, connections_max: 100, ..Limits::default() };
            let mut deployment = Deployment { placement: ClassPlacement::new(&limits, 4), slots: Vec::new() };
            deployment.connect(0, 20);
            assert_eq!(deployment.group_sizes(), sizes);
        }
    }

    #[test]
    fn consumers_with_different_filters_stay_on_their_cores() {
        let mut deployment = Deployment::new(16);
        deployment.connect(1000, 15 * 32);

        for (class, core) in (0..16).map(CoreId).cycle().take(1000).enumerate() {
            assert_eq!(deployment.connect_on(class, core), core);
        }
    }

    #[test]
    fn classes_that_begin_on_the_same_core_do_not_overfill_it() {
        let mut deployment = Deployment::new(16);
        for class in 0..8 {
            deployment.connect_on(class, CoreId(0));
        }
        for class in (0..8).cycle().take(8 * 29) {
            deployment.connect(class, 1);
        }

        assert_eq!(deployment.group_sizes(), [26, 26, 26, 26, 26, 26, 26, 26, 32]);
    }

    #[test]
    fn a_crowd_stays_even_through_reconnects() {
        for cores in [2, 16, 64] {
            let mut random = Random(1);
            let mut deployment = Deployment::new(cores);
            deployment.connect(0, 2560);

            for count in [0, 1, 100, 2000, 2560, 500] {
                deployment.disconnect_any(&mut random, count);
                deployment.connect(0, count);
                assert_eq!(deployment.group_sizes(), vec![2560 / cores; cores]);
            }
        }
    }

    #[test]
    fn reconnects_gather_the_rest_of_a_crowd() {
        let mut random = Random(1);
        let mut deployment = Deployment::new(16);
        deployment.connect(0, 1000);
        deployment.disconnect_any(&mut random, 950);

        for _ in 0..1000 {
            deployment.disconnect_any(&mut random, 1);
            deployment.connect(0, 1);
        }

        assert_eq!(deployment.group_sizes(), [18, 32]);
    }

    #[test]
    fn a_consumer_that_could_not_move_is_counted_on_its_core_until_it_leaves() {
        let mut deployment = Deployment::new(4);
        deployment.connect_on(0, CoreId(1));
        deployment.slots[0].set_core(CoreId(3));
        assert_eq!(deployment.connect_on(0, CoreId(2)), CoreId(3));

        deployment.slots.clear();
        assert!(deployment.placement.is_empty());
    }
}
