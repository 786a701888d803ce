//! TLS settings for the HTTPS requests that this program makes: to relays, the push server and identity providers.

use rustls::pki_types::CertificateDer;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

/// Returns TLS settings that trust these CAs.
pub(crate) fn tls_config_with_roots(roots: &[CertificateDer<'_>]) -> TlsConfig {
    install_crypto_provider();
    let roots = RootCerts::from(roots.iter().map(|root| Certificate::from_der(root).to_owned()));
    TlsConfig::builder().root_certs(roots).build()
}

/// Returns TLS settings that trust the operating system's CAs.
pub(crate) fn tls_config_with_system_roots() -> TlsConfig {
    tls_config_with_roots(&system_roots())
}

/// Loads the operating system's CAs.
pub(crate) fn system_roots() -> Vec<CertificateDer<'static>> {
    rustls_native_certs::load_native_certs().certs
}

/// Makes ring the process's cryptography provider, unless one is installed already.
#[expect(deprecated, reason = "the recommended provider takes minutes and a C++ toolchain to build")]
pub(crate) fn install_crypto_provider() {
    let _already_installed = rustls::crypto::ring::default_provider().install_default();
}
