//! TLS settings for the HTTPS requests that this program makes: to relays, the push server and identity providers.

use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, RootCertStore};
use ureq::tls::{Certificate, RootCerts, TlsConfig};

use super::tls::client_provider;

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

/// Returns TLS settings that trust these CAs, for a connection that ureq does not make.
pub(crate) fn rustls_config_with_roots(roots: &[CertificateDer<'_>]) -> Result<Arc<ClientConfig>, rustls::Error> {
    let mut trusted = RootCertStore::empty();
    trusted.add_parsable_certificates(roots.iter().cloned());

    let builder =
        ClientConfig::builder_with_provider(Arc::new(client_provider())).with_safe_default_protocol_versions()?;
    Ok(Arc::new(builder.with_root_certificates(trusted).with_no_client_auth()))
}

/// Loads the operating system's CAs.
pub(crate) fn system_roots() -> Vec<CertificateDer<'static>> {
    rustls_native_certs::load_native_certs().certs
}

/// Makes ring the process's cryptography provider, unless one is installed already.
pub(crate) fn install_crypto_provider() {
    let _already_installed = client_provider().install_default();
}
