//! TLS for PostgreSQL connections. `sslmode` and `sslrootcert` follow libpq.

use std::fs::File;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use tokio_postgres::config::SslMode;
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::base::text_encoding;
use crate::ops::tls::{client_provider, parse_certificates};

/// The value of `sslrootcert` that selects the operating system's CA certificates.
const SYSTEM_ROOTS: &str = "system";
const ROOTS_BYTES_MAX: u64 = 16 << 20;

/// The TLS parameters of a database URL.
pub(super) struct PostgresTls {
    /// The ways to connect, in the order in which they are tried.
    pub(super) attempts: &'static [SslMode],
    /// The file of trusted certificates, or [`SYSTEM_ROOTS`]. With `None`, every certificate is accepted.
    roots: Option<String>,
    checks_name: bool,
}

impl PostgresTls {
    /// Validates `sslmode` and `sslrootcert`.
    ///
    /// `prefer` and `allow` can connect in plaintext. As in libpq, they and `require` check the issuer only if
    /// `sslrootcert` is set. Only `verify-full` checks the host name.
    pub(super) fn new(mode: Option<&str>, roots: Option<&str>) -> Result<Self, String> {
        let uses_system = roots == Some(SYSTEM_ROOTS);
        let mode = mode.unwrap_or(if uses_system { "verify-full" } else { "prefer" });
        let (attempts, roots): (&[SslMode], _) = match mode {
            "verify-full" => (&[SslMode::Require], roots.or(Some(SYSTEM_ROOTS))),
            // Anyone can get a certificate from a public CA, so only the host name proves anything.
            _ if uses_system => return Err("sslrootcert=system requires sslmode=verify-full".into()),
            "verify-ca" if roots.is_none() => return Err("sslmode=verify-ca requires sslrootcert=FILE".into()),
            "verify-ca" | "require" => (&[SslMode::Require], roots),
            "prefer" => (&[SslMode::Prefer, SslMode::Disable], roots),
            "allow" => (&[SslMode::Disable, SslMode::Require], roots),
            "disable" => (&[SslMode::Disable], None),
            _ => return Err("sslmode must be disable, allow, prefer, require, verify-ca or verify-full".into()),
        };
        let tls = Self { attempts, roots: roots.map(str::to_owned), checks_name: mode == "verify-full" };
        tls.connector()?;
        Ok(tls)
    }

    /// Builds a connector. The certificates are read on every call, so replacing them needs no restart.
    pub(super) fn connector(&self) -> Result<MakeRustlsConnect, String> {
        let provider = client_provider();
        let verifier = PostgresVerifier {
            trusted: self.roots.as_deref().map(TrustedCertificates::load).transpose()?,
            checks_name: self.checks_name,
            algorithms: provider.signature_verification_algorithms,
        };
        let mut config = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth();
        // Required for `sslnegotiation=direct`.
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        Ok(MakeRustlsConnect::new(config))
    }
}

#[derive(Debug)]
struct TrustedCertificates {
    certificates: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
}

impl TrustedCertificates {
    fn load(source: &str) -> Result<Self, String> {
        let certificates = if source == SYSTEM_ROOTS {
            rustls_native_certs::load_native_certs().certs
        } else {
            let pem = File::open(source).and_then(|file| text_encoding::read_and_decode(file, ROOTS_BYTES_MAX));
            let pem = pem.map_err(|error| format!("cannot read sslrootcert {source:?}: {error}"))?;
            parse_certificates(pem).map_err(|problem| {
                format!("sslrootcert {source:?} has no certificates to trust: {problem}; use your provider's CA file")
            })?
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());
        if roots.is_empty() {
            return Err(format!("sslrootcert {source:?} has no certificates; set it to your provider's CA file (PEM)"));
        }
        Ok(Self { certificates, roots })
    }
}

/// Checks the certificate chain and the host name separately, as the `sslmode` levels require.
#[derive(Debug)]
struct PostgresVerifier {
    trusted: Option<TrustedCertificates>,
    checks_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for PostgresVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(trusted) = &self.trusted else { return Ok(ServerCertVerified::assertion()) };
        let parsed = ParsedCertificate::try_from(certificate)?;
        match verify_server_cert_signed_by_trust_anchor(&parsed, &trusted.roots, chain, now, self.algorithms.all) {
            // OpenSSL marks a self-signed certificate as a CA, which rustls refuses for a server. Accept it if the
            // operator trusts exactly this certificate. Expiry is checked earlier and is a different error.
            Err(Error::InvalidCertificate(CertificateError::Other(_)))
                if trusted.certificates.iter().any(|known| known[..] == certificate[..]) => {}
            verified => verified?,
        }
        if self.checks_name {
            verify_server_name(&parsed, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
