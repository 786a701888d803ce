//! Assigns each session or account to the core that owns it, which alone changes it and orders its events.
//!
//! All cores of a process agree for as long as it runs. The keys of the hash are random, so that no client can choose
//! names that land on one core. The exception is a clustered activity relay, which uses fixed keys so that it can read
//! other relays' cursors. Choosing names there loads one core no more than publishing to one session does.

use std::hash::{BuildHasher, Hasher, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};

use siphasher::sip::SipHasher13;

use crate::engine::service::CoreId;
use crate::limits::CORES_MAX;

/// Maps names to cores by a keyed hash. All cores must use the same value.
#[derive(Debug, Clone, Copy)]
pub struct Owners {
    cores: usize,
    keys: (u64, u64),
}

impl Owners {
    /// Creates a mapping with random keys, for 1 to [`CORES_MAX`] cores.
    #[must_use]
    pub fn new(cores: usize) -> Self {
        let random = || RandomState::new().hash_one(cores);
        Self::with_keys(cores, (random(), random()))
    }

    #[must_use]
    pub fn with_keys(cores: usize, keys: (u64, u64)) -> Self {
        debug_assert!((1..=CORES_MAX).contains(&cores), "a process must have 1 to {CORES_MAX} cores");
        Self { cores, keys }
    }

    /// Returns the keys of the hash, so that a later process can tell which core owned a name.
    pub(crate) fn keys(&self) -> (u64, u64) {
        self.keys
    }

    #[must_use]
    pub fn cores(&self) -> usize {
        self.cores
    }

    /// Iterates over all cores in ascending order.
    pub fn every_core(&self) -> impl Iterator<Item = CoreId> + use<> {
        (0u16..).map(CoreId).take(self.cores)
    }

    #[must_use]
    pub fn owner_of(&self, name: impl AsRef<[u8]>) -> CoreId {
        if self.cores == 1 {
            return CoreId(0);
        }
        let mut hasher = SipHasher13::new_with_keys(self.keys.0, self.keys.1);
        hasher.write(name.as_ref());
        // The remainder is below CORES_MAX, so it fits.
        CoreId(u16::try_from(hasher.finish() % self.cores as u64).unwrap_or(0))
    }
}

/// A set of cores.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CoreMask(u64);

/// Each core needs one bit.
const _: () = assert!(CORES_MAX <= u64::BITS as usize);

impl CoreMask {
    pub const NONE: Self = Self(0);

    /// Returns the set of the first `cores` cores, which must be at least 1.
    #[must_use]
    pub fn all(cores: usize) -> Self {
        Self(u64::MAX >> (64 - cores.clamp(1, 64)))
    }

    #[must_use]
    pub const fn of(core: CoreId) -> Self {
        Self(1 << core.0)
    }

    pub fn insert(&mut self, core: CoreId) {
        self.0 |= 1 << core.0;
    }

    pub fn remove(&mut self, core: CoreId) {
        self.0 &= !(1 << core.0);
    }

    #[must_use]
    pub const fn contains(self, core: CoreId) -> bool {
        self.0 & (1 << core.0) != 0
    }

    #[must_use]
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Iterates in ascending order.
    pub fn iter(self) -> impl Iterator<Item = CoreId> {
        let mut left = self.0;
        std::iter::from_fn(move || {
            let lowest = (left != 0).then(|| left.trailing_zeros())?;
            left &= left - 1;
            Some(CoreId(lowest as u16))
        })
    }
}

/// An atomic set of cores, in which each core changes only its own bit.
///
/// Accesses are sequentially consistent, so a core that learns of a change by any route also sees it here.
#[derive(Debug, Default)]
pub struct SharedCoreMask(AtomicU64);

impl SharedCoreMask {
    pub fn set(&self, core: CoreId, is_in: bool) {
        if is_in {
            self.0.fetch_or(1 << core.0, Ordering::SeqCst);
        } else {
            self.0.fetch_and(!(1 << core.0), Ordering::SeqCst);
        }
    }

    #[must_use]
    pub fn get(&self) -> CoreMask {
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
                owners.every_core().map(|core| usize::from(core.0)).collect::<Vec<_>>(),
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
    fn a_name_need_not_be_text() {
        let owners = Owners::with_keys(64, (1, 2));
        assert_eq!(owners.owner_of(*b"a name"), owners.owner_of("a name"));
        assert_ne!(owners.owner_of([0xff; 16]), owners.owner_of([0xfe; 16]));
    }

    #[test]
    fn a_mask_is_a_set_of_cores() {
        let mut mask = CoreMask::of(CoreId(63));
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
