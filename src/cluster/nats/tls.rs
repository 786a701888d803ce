//! The TLS settings for NATS. Their files are read again for every handshake, so a renewal needs no restart.
//!
//! The files may have the same formats and encodings as `AEP_TLS_CERT` and `AEP_TLS_KEY`.

use std::sync::Arc;

use async_nats::ConnectOptions;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SigningKey};
use rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use crate::ops::config::ClusterSettings;
use crate::ops::https_client_tls::{install_crypto_provider, system_roots};
use crate::ops::renewable_credential_file::RenewableFile;
use crate::ops::tls::{client_provider, parse_certificates, parse_key};

/// Makes the NATS client use the configured TLS files.
pub(super) fn add_tls_files(mut options: ConnectOptions, settings: &ClusterSettings) -> ConnectOptions {
    // Without a custom configuration, the client uses the process's provider.
    install_crypto_provider();

    if settings.ca.is_none() && settings.client_certificate.is_none() {
        return options;
    }
    if rustls_native_certs::load_native_certs().errors.is_empty() {
        return options.tls_client_config(client_config(settings));
    }

    // The client refuses a custom configuration if one of the system's CAs is unreadable, although it uses none of
    // them. Its own parser still works, but accepts only plain PEM without a byte order mark.
    if let Some(file) = &settings.ca {
        options = options.add_root_certificates(file.path().to_owned());
    }
    if let Some((cert, key)) = &settings.client_certificate {
        options = options.add_client_certificate(cert.path().to_owned(), key.path().to_owned());
    }
    options
}

pub(super) fn client_config(settings: &ClusterSettings) -> ClientConfig {
    let provider = Arc::new(client_provider());
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.expect("ring supports the default TLS versions");

    let files = Arc::new(TlsFiles {
        ca: settings.ca.clone(),
        client_certificate: settings.client_certificate.clone(),
        algorithms: builder.crypto_provider().signature_verification_algorithms,
    });

    let verifier = Arc::clone(&files);
    let mut config = builder.dangerous().with_custom_certificate_verifier(verifier).with_client_cert_resolver(files);
    // A resumed session would keep the certificates of its first handshake.
    config.resumption = Resumption::disabled();
    config
}

/// Returns the part of a connection error that describes an unusable TLS file, if there is one.
pub(super) fn find_file_problem(error: &str) -> Option<&str> {
    error.find("cannot use AEP_CLUSTER_").map(|start| &error[start..])
}

#[derive(Debug)]
struct TlsFiles {
    ca: Option<RenewableFile>,
    client_certificate: Option<(RenewableFile, RenewableFile)>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl TlsFiles {
    fn read_roots(&self) -> Result<RootCertStore, String> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(match &self.ca {
            Some(file) => read_file("AEP_CLUSTER_CA", file, parse_bundle)?,
            None => system_roots(),
        });
        Ok(roots)
    }

    fn read_identity(&self) -> Result<Option<CertifiedKey>, String> {
        let Some((cert, key)) = &self.client_certificate else { return Ok(None) };
        let chain = read_file("AEP_CLUSTER_CERT", cert, parse_bundle)?;
        let identity = CertifiedKey::new(chain, read_file("AEP_CLUSTER_KEY", key, parse_client_key)?);

        match identity.keys_match() {
            Ok(()) => Ok(Some(identity)),
            Err(Error::InconsistentKeys(_)) => Err(format!(
                "cannot use AEP_CLUSTER_CERT {cert}: its first certificate does not match the key in AEP_CLUSTER_KEY"
            )),
            Err(error) => Err(format!("cannot use AEP_CLUSTER_CERT {cert}: {error}")),
        }
    }
}

fn read_file<T>(setting: &str, file: &RenewableFile, parse: fn(&[u8]) -> Result<T, &'static str>) -> Result<T, String> {
    let bytes = file.read_bytes().map_err(|error| format!("cannot use {setting} {file}: {error}"))?;
    parse(&bytes).map_err(|problem| format!("cannot use {setting} {file}: {problem}"))
}

/// Parses a file's certificates. Like the NATS client, it skips unsupported sections beside ordinary certificates.
fn parse_bundle(file: &[u8]) -> Result<Vec<CertificateDer<'static>>, &'static str> {
    parse_certificates(file).or_else(|problem| {
        match CertificateDer::pem_slice_iter(file).collect::<Result<Vec<_>, _>>() {
            Ok(certificates) if !certificates.is_empty() => Ok(certificates),
            _ => Err(problem),
        }
    })
}

/// Parses a file's first key. Like the NATS client, it ignores commented-out sections and whatever follows the key.
fn parse_client_key(file: &[u8]) -> Result<Arc<dyn SigningKey>, &'static str> {
    match PrivateKeyDer::from_pem_slice(file) {
        Ok(key) => parse_key(key.secret_der()),
        Err(_) => parse_key(file),
    }
}

impl ResolvesClientCert for TlsFiles {
    fn resolve(&self, _issuers: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.read_identity().ok()?.map(Arc::new)
    }

    fn has_certs(&self) -> bool {
        self.client_certificate.is_some()
    }
}

impl ServerCertVerifier for TlsFiles {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let roots = self.read_roots().map_err(Error::General)?;
        // `resolve` cannot return an error, so an unusable client certificate is reported here.
        self.read_identity().map_err(Error::General)?;

        let parsed = ParsedCertificate::try_from(certificate)?;
        verify_server_cert_signed_by_trust_anchor(&parsed, &roots, chain, now, self.algorithms.all)?;
        verify_server_name(&parsed, name)?;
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
