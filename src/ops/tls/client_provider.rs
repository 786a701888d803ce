//! The cryptography of every TLS client. `aep-load` and the tests include this file too.

use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::{self, kx_group};

/// Returns ring's algorithms, with X25519 as the first key exchange group.
///
/// A client sends a key share only for its first group. A server that lacks it asks for another, which costs a round trip.
#[expect(deprecated, reason = "the recommended provider takes minutes and a C++ toolchain to build")]
pub fn client_provider() -> CryptoProvider {
    let mut provider = ring::default_provider();
    provider.kx_groups = vec![kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1];
    provider
}
