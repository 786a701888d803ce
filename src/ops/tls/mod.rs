//! Parses and checks certificates and keys. Errors never quote a file, because it may hold a private key.

pub(crate) mod advice;
mod client_provider;
mod formats;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::pki_types::CertificateDer;
use rustls::sign::{CertifiedKey, SigningKey};
use x509_cert::der::Decode;
use x509_cert::{Certificate, Version};

#[cfg(feature = "cluster")]
pub(crate) use advice::CA_AS_SERVER_ADVICE;
pub use client_provider::client_provider;
pub use formats::parse_certificates;
pub(crate) use formats::parse_key;

#[derive(Debug, Clone)]
pub(crate) struct TlsSettings {
    /// What the relay presents to clients; `None` if TLS is off.
    pub(crate) identity: Option<TlsIdentity>,
    /// Whether the admin listener uses TLS too.
    pub(crate) admin: bool,
    /// The CAs that commands trust in place of the system's.
    pub(crate) ca: Option<Vec<CertificateDer<'static>>>,
}

/// A certificate chain and its private key.
#[derive(Debug, Clone)]
pub(crate) struct TlsIdentity {
    pub(crate) key: Arc<CertifiedKey>,
    /// The earliest expiry of any certificate in the chain, as time since the Unix epoch.
    pub(crate) expiry: Duration,
    /// The validity period of each certificate.
    periods: Vec<[Duration; 2]>,
}

impl TlsIdentity {
    /// Checks that every certificate can be parsed, and that `key` belongs to the first one.
    pub(crate) fn new(chain: Vec<CertificateDer<'static>>, key: Arc<dyn SigningKey>) -> Result<Self, String> {
        let mut periods = Vec::new();
        for (number, certificate) in (1..).zip(&chain) {
            let parsed = Certificate::from_der(certificate)
                .map_err(|error| format!("certificate {number} in the file cannot be used ({error})"))?
                .tbs_certificate;
            if number == 1 && parsed.version != Version::V3 {
                return Err("the first certificate in the file is X.509 version 1 and has no host names; issue it \
                            again with a subjectAltName extension (`openssl x509 -req -extfile FILE`)"
                    .into());
            }
            periods.push([parsed.validity.not_before, parsed.validity.not_after].map(|time| time.to_unix_duration()));
        }

        let has_key = |certificate: &CertificateDer<'static>| {
            CertifiedKey::new(vec![certificate.clone()], Arc::clone(&key)).keys_match().is_ok()
        };
        let identity = CertifiedKey::new(chain, Arc::clone(&key));
        identity.keys_match().map_err(|error| match error {
            _ if identity.cert.iter().any(has_key) => {
                "the chain is in the wrong order; put the server's certificate first, and each issuer after it".into()
            }
            rustls::Error::InconsistentKeys(_) => {
                "the first certificate in the file does not match the key in AEP_TLS_KEY".into()
            }
            error => format!("the first certificate in the file cannot be used ({error})"),
        })?;

        let expiry = periods.iter().map(|[_, end]| *end).min().unwrap_or_default();
        Ok(Self { key: Arc::new(identity), expiry, periods })
    }

    /// Returns the length of the validity period of the certificate that expires first.
    pub(crate) fn lifetime(&self) -> Duration {
        let first_to_expire = self.periods.iter().find(|[_, end]| *end == self.expiry);
        first_to_expire.map_or(Duration::ZERO, |[start, end]| end.saturating_sub(*start))
    }

    /// Returns a message if a certificate of the chain has expired or is not valid yet.
    pub(crate) fn validity_problem(&self) -> Option<String> {
        let now = SystemTime::now();
        (1..).zip(&self.periods).find_map(|(number, period)| {
            let [start, end] = period.map(|time| SystemTime::UNIX_EPOCH + time);
            let which = if number == 1 { "the certificate".to_owned() } else { format!("chain certificate {number}") };
            if end < now {
                Some(format!("{which} in AEP_TLS_CERT expired at {}; renew it", humantime::format_rfc3339(end)))
            } else {
                let from = humantime::format_rfc3339(start);
                (now < start).then(|| format!("{which} in AEP_TLS_CERT is not valid before {from}; check the clock"))
            }
        })
    }
}
