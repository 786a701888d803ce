//! Generates random tokens, ids and keys.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use uuid::{Builder, Uuid};

/// The system's random source, or a seeded counter in simulations.
#[derive(Debug, Default)]
pub(crate) struct Secrets {
    #[cfg(test)]
    seed: Option<std::sync::atomic::AtomicU64>,
}

impl Secrets {
    /// Creates a deterministic source.
    #[cfg(test)]
    pub(crate) fn seeded(seed: u64) -> Self {
        Self { seed: Some(seed.into()) }
    }

    /// Returns `BYTES` random bytes.
    #[must_use]
    pub(crate) fn random_bytes<const BYTES: usize>(&self) -> [u8; BYTES] {
        let mut bytes = [0; BYTES];
        #[cfg(test)]
        if let Some(seed) = &self.seed {
            let number = seed.fetch_add(1, std::sync::atomic::Ordering::Relaxed).to_le_bytes();
            bytes.iter_mut().zip(number.iter().cycle()).for_each(|(byte, part)| *byte = *part);
            return bytes;
        }
        // Panic rather than issue guessable secrets.
        assert!(getrandom::fill(&mut bytes).is_ok(), "cannot get random bytes from the operating system");
        bytes
    }

    /// Returns 32 random bytes in base64url.
    #[must_use]
    pub(crate) fn token(&self) -> String {
        URL_SAFE_NO_PAD.encode(self.random_bytes::<32>())
    }

    /// Returns a random UUID.
    #[must_use]
    pub(crate) fn uuid(&self) -> Uuid {
        Builder::from_random_bytes(self.random_bytes()).into_uuid()
    }
}
