//! Generates and hashes secrets, and compares hashes in constant time.
//!
//! The database stores only a secret's SHA-256 hash, so a secret can be shown only when it is issued.

use std::fmt::{self, Write as _};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;

/// Generates a 32-byte secret, encoded as base64url.
pub(super) fn generate() -> Result<String, getrandom::Error> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes)?;
    // Never start with `-`: command lines would take the secret for a flag.
    bytes[0] &= 0x7f;
    Ok(URL_SAFE_NO_PAD.encode(bytes))
}

/// The SHA-256 hash of a secret.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct SecretHash([u8; 32]);

impl SecretHash {
    /// Hashes a secret.
    #[must_use]
    pub(crate) fn from_secret(secret: &[u8]) -> Self {
        Self(Sha256::digest(secret).into())
    }

    /// Compares in constant time.
    #[must_use]
    pub(crate) fn equals(&self, other: &Self) -> bool {
        self.0.ct_eq(&other.0).into()
    }

    /// Returns the first 16 bytes, for use as a map key.
    pub(crate) fn prefix(&self) -> uuid::Uuid {
        uuid::Uuid::from_bytes(std::array::from_fn(|index| self.0[index]))
    }

    /// Returns the stored form: 64 hexadecimal digits.
    pub(super) fn hex(&self) -> String {
        let mut hex = String::with_capacity(2 * self.0.len());
        for byte in self.0 {
            let _infallible = write!(hex, "{byte:02x}");
        }
        hex
    }
}

/// Compares two hexadecimal hashes in constant time.
pub(super) fn hashes_equal(hash: &str, other: &str) -> bool {
    hash.as_bytes().ct_eq(other.as_bytes()).into()
}

impl fmt::Debug for SecretHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretHash")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_random_and_debug_output_hides_the_hash() {
        let one = generate().unwrap();
        let other = generate().unwrap();
        assert!(
            one != other && one.len() == 43 && one.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b))
        );
        let hash = SecretHash::from_secret(b"abc");
        assert_eq!(hash.hex(), "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");
        assert_eq!(format!("{hash:?}"), "SecretHash");
        assert!(
            hashes_equal(&hash.hex(), &hash.hex())
                && !hashes_equal(&hash.hex(), &SecretHash::from_secret(b"abd").hex())
        );
    }
}
