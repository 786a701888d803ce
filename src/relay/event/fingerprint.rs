//! Event identity for deduplication: a keyed 128-bit SipHash-1-3 of `source` and `id`
//! (docs/reference/protocol-activity.md §3).
//!
//! The key is random and private to the process, so a client cannot craft a collision that gets an event dropped as a
//! duplicate. At 128 bits, accidental collisions are negligible.

use std::hash::{BuildHasher, Hasher, RandomState};

use siphasher::sip128::{Hasher128, SipHasher13};

/// A keyed hasher for event fingerprints. Create one at startup and clone it for every core, so that they agree.
#[derive(Clone)]
pub struct Fingerprinter {
    keys: (u64, u64),
}

impl Fingerprinter {
    /// Creates a hasher with a random key.
    #[must_use]
    #[expect(clippy::new_without_default, reason = "two defaults would not agree")]
    pub fn new() -> Self {
        let random = RandomState::new();
        Self::with_keys((random.hash_one(0_u8), random.hash_one(1_u8)))
    }

    pub(crate) const fn with_keys(keys: (u64, u64)) -> Self {
        Self { keys }
    }

    /// Returns the fingerprint of an event. A length prefix separates `source` from `id`.
    #[must_use]
    pub fn fingerprint(&self, source: &str, id: &str) -> u128 {
        let mut hasher = SipHasher13::new_with_keys(self.keys.0, self.keys.1);
        hasher.write_u64(source.len() as u64);
        hasher.write(source.as_bytes());
        hasher.write(id.as_bytes());
        hasher.finish128().as_u128()
    }
}

impl std::fmt::Debug for Fingerprinter {
    /// Omits the key, which must not be logged.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Fingerprinter").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fingerprint_depends_on_key_source_and_id() {
        let one = Fingerprinter::new();
        let print = one.fingerprint("source", "id");
        assert_eq!(one.clone().fingerprint("source", "id"), print);
        assert_ne!(
            one.fingerprint("sourcei", "d"),
            print,
            "the boundary between source and id must affect the fingerprint"
        );
        assert_ne!(one.fingerprint("source", "ie"), print);
        assert_ne!(
            Fingerprinter::new().fingerprint("source", "id"),
            print,
            "each fingerprinter should have a different key"
        );
    }
}
