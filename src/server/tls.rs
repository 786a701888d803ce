//! The listeners' TLS configuration. A reload replaces only the certificate, so session tickets stay valid.

use std::sync::{Arc, PoisonError, RwLock};

use rustls::crypto::ring::{self, Ticketer, kx_group};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{CipherSuite, ServerConfig};

use crate::ops::metrics::{CoreMetrics, Metrics};
use crate::ops::tls::TlsIdentity;

/// The cheapest suites on processors with AES instructions. Each event is encrypted once per consumer.
const PREFERRED: [CipherSuite; 3] = [
    CipherSuite::TLS13_AES_128_GCM_SHA256,
    CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
    CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
];

/// The configuration that all cores share.
#[derive(Debug)]
pub(super) struct ServerTls {
    config: Arc<ServerConfig>,
    certificate: Arc<CurrentCertificate>,
    metrics: Arc<CoreMetrics>,
}

#[derive(Debug)]
struct CurrentCertificate(RwLock<Arc<CertifiedKey>>);

impl ServerTls {
    /// `thread` names the thread that replaces the certificate, and so writes its metrics.
    pub(super) fn new(identity: &TlsIdentity, metrics: &Metrics, thread: &str) -> Result<Self, rustls::Error> {
        let certificate = Arc::new(CurrentCertificate(RwLock::new(Arc::clone(&identity.key))));
        #[expect(deprecated, reason = "the recommended provider takes minutes and a C++ toolchain to build")]
        let mut provider = ring::default_provider();
        provider.cipher_suites.sort_by_key(|suite| !PREFERRED.contains(&suite.suite()));
        // rustls chooses P-384 whenever both sides support it. That takes several times the CPU, and an extra round
        // trip, because browsers and OpenSSL send an X25519 key share.
        provider.kx_groups = vec![kx_group::X25519, kx_group::SECP256R1];
        let mut config = ServerConfig::builder_with_provider(Arc::new(provider))
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_cert_resolver(certificate.clone());
        config.ignore_client_order = true;
        config.alpn_protocols = vec![b"http/1.1".to_vec(), b"http/1.0".to_vec()];
        // Session tickets work neither after a restart nor on another relay. Their keys rotate every six hours.
        config.ticketer = Ticketer::new()?;

        let tls = Self { config: Arc::new(config), certificate, metrics: metrics.thread(thread) };
        tls.report_validity(identity);
        Ok(tls)
    }

    pub(super) fn config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.config)
    }

    /// Presents `identity` in all later handshakes.
    ///
    /// The caller refuses a renewal if a file is unreadable, the key does not match, or a certificate of the chain is
    /// outside its validity period. At startup there is no old certificate to keep, so a wrong validity period causes
    /// only a warning.
    pub(super) fn replace(&self, identity: &TlsIdentity) {
        *self.certificate.0.write().unwrap_or_else(PoisonError::into_inner) = Arc::clone(&identity.key);
        self.report_validity(identity);
    }

    fn report_validity(&self, identity: &TlsIdentity) {
        self.metrics.tls_certificate_expiry_seconds.set(identity.expiry.as_secs());
        self.metrics.tls_certificate_lifetime_seconds.set(identity.lifetime().as_secs());
    }
}

impl ResolvesServerCert for CurrentCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0.read().unwrap_or_else(PoisonError::into_inner)))
    }
}
