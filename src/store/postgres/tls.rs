//! TLS for PostgreSQL connections. `sslmode` and `sslrootcert` follow libpq, but the default for a server on another
//! machine is `verify-full`.

use std::error::Error as _;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use tokio_postgres::Config;
use tokio_postgres::config::{Host, SslMode};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::base::text_encoding;
use crate::ops::tls::{client_provider, parse_certificates};

/// The value of `sslrootcert` that selects the operating system's CA certificates.
const SYSTEM_ROOTS: &str = "system";
const ROOTS_BYTES_MAX: u64 = 16 << 20;

/// Follows the error of a server that has no TLS or an untrusted certificate.
pub(super) const UNTRUSTED_ADVICE: &str = "in the URL, name the server as its certificate does and set sslrootcert to \
    its CA file, or set sslmode=prefer to accept an unverified or unencrypted connection";

/// The TLS parameters for one host of a database URL.
pub(super) struct PostgresTls {
    /// The ways to connect, in the order in which they are tried.
    pub(super) attempts: &'static [SslMode],
    /// The file of trusted certificates, or [`SYSTEM_ROOTS`]. With `None`, every certificate is accepted.
    roots: Option<String>,
    checks_name: bool,
}

impl PostgresTls {
    /// Validates `sslmode` and `sslrootcert`, and applies them to `host`.
    ///
    /// `prefer` and `allow` can connect in plaintext. As in libpq, they and `require` check the issuer only if
    /// `sslrootcert` is set. Only `verify-full` checks the host name.
    pub(super) fn new(mode: Option<&str>, roots: Option<&str>, host: &Config) -> Result<Self, String> {
        let uses_system = roots == Some(SYSTEM_ROOTS);
        let mode = mode.unwrap_or(if is_local(host) && !uses_system { "prefer" } else { "verify-full" });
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

    /// Returns whether `error` shows that a server which must use TLS has responded, but has none or cannot be verified.
    pub(super) fn is_untrusted_server(&self, error: &tokio_postgres::Error) -> bool {
        // The driver shows the kind of an error only in its text. A connection that breaks in the handshake has the
        // same text, but an I/O error that does not come from rustls.
        let cause = error.source().and_then(|source| source.downcast_ref::<io::Error>());
        self.attempts == [SslMode::Require]
            && error.to_string() == "error performing TLS handshake"
            && cause.is_none_or(|cause| matches!(cause.kind(), ErrorKind::InvalidData | ErrorKind::InvalidInput))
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

/// Returns whether `host` is a Unix socket, a loopback address or `localhost`. Any other name is remote, because a DNS
/// server decides where it leads.
fn is_local(host: &Config) -> bool {
    let is_loopback = |address: IpAddr| address.to_canonical().is_loopback();
    match (host.get_hostaddrs(), host.get_hosts()) {
        ([address], _) => is_loopback(*address),
        (_, [Host::Tcp(name)]) => name.eq_ignore_ascii_case("localhost") || name.parse().is_ok_and(is_loopback),
        (_, hosts) => matches!(hosts, [Host::Unix(_)]),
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
        // A system without CAs trusts no server, which only matters once the server is reachable.
        if roots.is_empty() && source != SYSTEM_ROOTS {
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
