//! Parses and checks PEM certificates and keys. Errors never quote a file, because it may hold a private key.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SigningKey};
use x509_cert::Certificate;
use x509_cert::der::Decode;

/// The resolved TLS settings.
#[derive(Debug, Clone)]
pub(crate) struct TlsSettings {
    /// What the relay presents to clients; `None` if TLS is off.
    pub(crate) identity: Option<TlsIdentity>,
    /// Whether the admin listener uses TLS too.
    pub(crate) admin: bool,
    /// The CAs that commands trust in place of the system's.
    #[cfg_attr(not(feature = "client"), expect(dead_code, reason = "only client commands connect"))]
    pub(crate) ca: Option<Vec<CertificateDer<'static>>>,
}

/// A certificate chain and its private key.
#[derive(Debug, Clone)]
pub(crate) struct TlsIdentity {
    pub(crate) key: Arc<CertifiedKey>,
    /// When the server's certificate expires, since the Unix epoch.
    pub(crate) expiry: Duration,
}

impl TlsIdentity {
    /// Checks that `key` belongs to the first certificate of `chain`.
    pub(crate) fn new(chain: Vec<CertificateDer<'static>>, key: Arc<dyn SigningKey>) -> Result<Self, String> {
        let unusable =
            |error: &dyn std::fmt::Display| format!("the first certificate in the file cannot be used ({error})");
        let key = CertifiedKey::new(chain, key);
        key.keys_match().map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => {
                "the first certificate in the file does not match the key in AEP_TLS_KEY".into()
            }
            error => unusable(&error),
        })?;
        let first = key.end_entity_cert().map_err(|error| unusable(&error))?;
        let first = Certificate::from_der(first).map_err(|error| unusable(&error))?;
        Ok(Self { expiry: first.tbs_certificate.validity.not_after.to_unix_duration(), key: Arc::new(key) })
    }

    /// Returns a message if the certificate has expired.
    pub(crate) fn expired(&self) -> Option<String> {
        let expiry = SystemTime::UNIX_EPOCH + self.expiry;
        (expiry < SystemTime::now()).then(|| {
            format!("the certificate in AEP_TLS_CERT expired at {}; renew it", humantime::format_rfc3339(expiry))
        })
    }
}

/// Parses every certificate of a PEM file, which must have at least one.
pub(crate) fn parse_certificates(text: &str) -> Result<Vec<CertificateDer<'static>>, &'static str> {
    match CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if certificates.is_empty() => Err("the file contains no certificate"),
        result => result.map_err(|_| DAMAGED),
    }
}

/// Parses the first private key of a PEM file.
pub(crate) fn parse_key(text: &str) -> Result<Arc<dyn SigningKey>, &'static str> {
    let key = PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| match error {
        _ if text.contains("ENCRYPTED") => {
            "the private key has a passphrase; remove the passphrase with `openssl pkey`"
        }
        pem::Error::NoItemsFound => "the file contains no private key",
        _ => DAMAGED,
    })?;
    rustls::crypto::ring::sign::any_supported_type(&key).map_err(|_| "the key's type or size is not supported")
}

const DAMAGED: &str = "the PEM text is truncated or damaged";
