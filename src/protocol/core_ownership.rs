//! Assigns each session or account to the core that owns it, which alone changes it and orders its events.
//!
//! All cores of a process agree for as long as it runs. The keys of the hash are random, so that no client can choose
//! names that land on one core. The exception is a clustered activity relay, which uses fixed keys so that it can read
//! other relays' cursors. Choosing names there loads one core no more than publishing to one session does.

use std::hash::{BuildHasher, Hasher, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};

use siphasher::sip::SipHasher13;

use crate::base::memory_footprint;
use crate::engine::service::CoreId;
use crate::limits::CORES_MAX;

/// The keys that all relays of a cluster use, so that each can tell which entry of another relay's cursor belongs to a
/// session. Changing them would make existing cursors skip events.
pub(crate) const CLUSTER_KEYS: (u64, u64) = (u64::from_be_bytes(*b"aep-rela"), u64::from_be_bytes(*b"y-owners"));

/// Returns the hash whose remainder by the number of cores is a session's owner in a cluster.
pub(crate) fn cluster_session_hash(session: &str) -> u64 {
    SipHasher13::new_with_keys(CLUSTER_KEYS.0, CLUSTER_KEYS.1).hash(session.as_bytes())
}

/// Maps names to cores by a keyed hash. All cores must use the same value.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Owners {
    cores: usize,
    keys: (u64, u64),
}

impl Owners {
    /// Creates a mapping with random keys, for 1 to [`CORES_MAX`] cores.
    #[must_use]
    pub(crate) fn new(cores: usize) -> Self {
        let random = || RandomState::new().hash_one(cores);
        Self::with_keys(cores, (random(), random()))
    }

    #[must_use]
    pub(crate) fn with_keys(cores: usize, keys: (u64, u64)) -> Self {
        debug_assert!((1..=CORES_MAX).contains(&cores), "a process must have 1 to {CORES_MAX} cores");
        Self { cores, keys }
    }

    /// Returns the keys of the hash, so that a later process can tell which core owned a name.
    pub(crate) fn hash_keys(&self) -> (u64, u64) {
        self.keys
    }

    #[must_use]
    pub(crate) fn cores(&self) -> usize {
        self.cores
    }

    /// Iterates over all cores in ascending order.
    pub(crate) fn all_cores(&self) -> impl Iterator<Item = CoreId> + use<> {
        (0u16..).map(CoreId).take(self.cores)
    }

    #[must_use]
    pub(crate) fn owner_of(&self, name: impl AsRef<[u8]>) -> CoreId {
        if self.cores == 1 {
            return CoreId(0);
        }
        self.owner_and_short_key(name).core
    }

    /// Returns the owner of a name, with a short key for the name.
    #[inline]
    pub(crate) fn owner_and_short_key(&self, name: impl AsRef<[u8]>) -> SessionHome {
        let mut hasher = SipHasher13::new_with_keys(self.keys.0, self.keys.1);
        hasher.write(name.as_ref());
        let hash = hasher.finish();
        // The remainder is below CORES_MAX, so it fits.
        SessionHome { core: CoreId(u16::try_from(hash % self.cores as u64).unwrap_or(0)), key: (hash >> 48) as u16 }
    }

    /// Groups names by their owners, and leaves out the cores that own none.
    pub(crate) fn group_by_owner<N: AsRef<str>>(&self, names: impl IntoIterator<Item = N>) -> Vec<(CoreId, Vec<N>)> {
        let mut groups: Vec<_> = self.all_cores().map(|core| (core, Vec::new())).collect();
        for name in names {
            groups[usize::from(self.owner_of(name.as_ref()).0)].1.push(name);
        }
        groups.retain(|(_, names)| !names.is_empty());
        groups
    }
}

/// Where a connection that uses one session is served best.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SessionHome {
    pub(crate) core: CoreId,
    /// Stands for the session in the limit on moved connections. Several sessions may have the same key.
    pub(crate) key: u16,
}

/// A set of cores.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct CoreMask(u64);

/// Each core needs one bit.
const _: () = assert!(CORES_MAX <= u64::BITS as usize);

impl CoreMask {
    pub(crate) const NONE: Self = Self(0);

    /// Returns the set of the first `cores` cores, which must be at least 1.
    #[must_use]
    pub(crate) fn all(cores: usize) -> Self {
        Self(u64::MAX >> (64 - cores.clamp(1, 64)))
    }

    #[must_use]
    pub(crate) const fn single(core: CoreId) -> Self {
        Self(1 << core.0)
    }

    pub(crate) fn insert(&mut self, core: CoreId) {
        self.0 |= 1 << core.0;
    }

    pub(crate) fn remove(&mut self, core: CoreId) {
        self.0 &= !(1 << core.0);
    }

    #[must_use]
    pub(crate) const fn contains(self, core: CoreId) -> bool {
        self.0 & (1 << core.0) != 0
    }

    #[must_use]
    pub(crate) const fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub(crate) const fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    pub(crate) const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub(crate) const fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// Removes and returns the lowest core.
    pub(crate) fn pop(&mut self) -> Option<CoreId> {
        self.iter().next().inspect(|core| self.remove(*core))
    }

    /// Iterates in ascending order.
    pub(crate) fn iter(self) -> impl Iterator<Item = CoreId> {
        let mut left = self.0;
        std::iter::from_fn(move || {
            let lowest = (left != 0).then(|| left.trailing_zeros())?;
            left &= left - 1;
            Some(CoreId(lowest as u16))
        })
    }
}

impl FromIterator<CoreId> for CoreMask {
    fn from_iter<I: IntoIterator<Item = CoreId>>(cores: I) -> Self {
        cores.into_iter().fold(Self::NONE, |mask, core| mask.union(Self::single(core)))
    }
}

/// A number for each core of a set. Its size depends on the set, not on how many cores the process has.
#[derive(Debug, Clone, Default)]
pub(crate) struct PerCoreNumbers {
    cores: CoreMask,
    /// In ascending order of cores.
    numbers: Box<[u64]>,
}

impl PerCoreNumbers {
    pub(crate) fn new(cores: CoreMask, initial: u64) -> Self {
        Self { cores, numbers: vec![initial; cores.len()].into() }
    }

    /// Returns the heap size in bytes for a set of `cores` cores.
    pub(crate) const fn memory_bytes(cores: usize) -> usize {
        memory_footprint::allocation_bytes(cores * size_of::<u64>())
    }

    pub(crate) fn cores(&self) -> CoreMask {
        self.cores
    }

    fn index_of_core(&self, core: CoreId) -> Option<usize> {
        self.cores.contains(core).then(|| CoreMask(self.cores.0 & ((1 << core.0) - 1)).len())
    }

    pub(crate) fn get(&self, core: CoreId) -> Option<u64> {
        self.index_of_core(core).map(|index| self.numbers[index])
    }

    /// Sets a core's number. Does nothing if the core is not in the set.
    pub(crate) fn set(&mut self, core: CoreId, number: u64) {
        if let Some(index) = self.index_of_core(core) {
            self.numbers[index] = number;
        }
    }

    pub(crate) fn max(&self) -> Option<u64> {
        self.numbers.iter().copied().max()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (CoreId, u64)> {
        self.cores.iter().zip(self.numbers.iter().copied())
    }

    pub(crate) fn min(&self) -> Option<u64> {
        self.numbers.iter().copied().min()
    }
}

/// An atomic set of cores, in which each core changes only its own bit.
///
/// Accesses are sequentially consistent, so a core that learns of a change by any route also sees it here.
#[derive(Debug, Default)]
pub(crate) struct SharedCoreMask(AtomicU64);

impl SharedCoreMask {
    pub(crate) fn set(&self, core: CoreId, is_in: bool) {
        if is_in {
            self.0.fetch_or(1 << core.0, Ordering::SeqCst);
        } else {
            self.0.fetch_and(!(1 << core.0), Ordering::SeqCst);
        }
    }

    #[must_use]
    pub(crate) fn get(&self) -> CoreMask {
        CoreMask(self.0.load(Ordering::SeqCst))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_spread_evenly_and_consistently_over_cores() {
        for cores in [1, 2, 3, 7, CORES_MAX] {
            let owners = Owners::new(cores);
            let same = owners;
            let mut owned = vec![0; cores];
            for name in (0..cores * 200).map(|number| format!("name-{number}")) {
                let owner = owners.owner_of(&name);
                assert_eq!(owner, same.owner_of(&name));
                owned[usize::from(owner.0)] += 1;
            }
            assert_eq!(
                owners.all_cores().map(|core| usize::from(core.0)).collect::<Vec<_>>(),
                Vec::from_iter(0..cores)
            );
            assert!(owned.iter().all(|names| (80..400).contains(names)) || cores == 1, "{owned:?}");
        }
    }

    #[test]
    fn assignment_depends_on_the_hash_keys() {
        let names: Vec<String> = (0..100).map(|number| format!("name-{number}")).collect();
        let owned = |keys| -> Vec<CoreId> {
            let owners = Owners::with_keys(64, keys);
            names.iter().map(|name| owners.owner_of(name)).collect()
        };
        assert_eq!(owned((1, 2)), owned((1, 2)));
        assert_ne!(owned((1, 2)), owned((1, 3)));
    }

    #[test]
    fn non_utf8_names_have_an_owner() {
        let owners = Owners::with_keys(64, (1, 2));
        assert_eq!(owners.owner_of(*b"a name"), owners.owner_of("a name"));
        assert_ne!(owners.owner_of([0xff; 16]), owners.owner_of([0xfe; 16]));
    }

    #[test]
    fn per_core_numbers_are_stored_only_for_cores_in_the_mask() {
        let mut numbers = PerCoreNumbers::new([0, 5, 63].map(CoreId).into_iter().collect(), 9);
        for (core, number) in [(63, 3), (4, 1), (0, 7)] {
            numbers.set(CoreId(core), number);
        }
        assert_eq!([0, 4, 5, 63].map(|core| numbers.get(CoreId(core))), [Some(7), None, Some(9), Some(3)]);
        assert_eq!(numbers.min(), Some(3));
    }

    #[test]
    fn core_mask_supports_set_operations() {
        let mut mask = CoreMask::single(CoreId(63));
        mask.insert(CoreId(0));
        mask.insert(CoreId(5));
        mask.insert(CoreId(5));
        assert_eq!(mask.iter().collect::<Vec<_>>(), [CoreId(0), CoreId(5), CoreId(63)]);
        mask.remove(CoreId(0));
        mask.remove(CoreId(1));
        assert!(mask.contains(CoreId(5)) && !mask.contains(CoreId(0)) && !mask.is_empty());
        for cores in [1, 2, 63, 64] {
            let all = CoreMask::all(cores);
            assert!(all.iter().eq((0..cores).map(|core| CoreId(core as u16))));
        }
        assert!(CoreMask::NONE.is_empty() && CoreMask::NONE.iter().next().is_none());
    }
}
