//! Certificates for 127.0.0.1 and localhost, issued with `openssl` by a CA that exists for one test process.

#[path = "../../src/ops/tls/client_provider.rs"]
mod client_provider;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion};

static DIRECTORY: LazyLock<PathBuf> = LazyLock::new(|| {
    let directory = super::scratch_directory("tls");
    let extensions = "subjectAltName=DNS:localhost,IP:127.0.0.1\nauthorityKeyIdentifier=keyid\n";
    std::fs::write(directory.join("extensions"), extensions).unwrap();
    let ca = "-nodes -subj /CN=test-ca -addext keyUsage=keyCertSign -keyout ca.key -out ca.pem";
    run_shell(&directory, &format!("openssl req -x509 -newkey {} {ca}", Certificate::P256));
    directory
});

/// The PEM files of a server.
#[derive(Debug)]
pub struct Certificate {
    pub cert: PathBuf,
    pub key: PathBuf,
}

impl Certificate {
    pub const P256: &str = "ec -pkeyopt ec_paramgen_curve:prime256v1";

    /// Issues a certificate for a new key. With 0 `days` it has expired already.
    pub fn issue(key_type: &str, days: u32) -> Self {
        static NEXT: AtomicUsize = AtomicUsize::new(1);
        let n = NEXT.fetch_add(1, Ordering::Relaxed);
        let script = format!(
            "openssl req -newkey {key_type} -nodes -subj /CN=relay -keyout {n}.key | openssl x509 -req -CA ca.pem \
             -CAkey ca.key -set_serial {n} -days {days} -extfile extensions -out {n}.pem"
        );
        run_shell(&DIRECTORY, &script);
        Self { cert: DIRECTORY.join(format!("{n}.pem")), key: DIRECTORY.join(format!("{n}.key")) }
    }

    /// Returns a certificate for tests that do not change its files.
    pub fn shared_for_all_tests() -> &'static Self {
        static SHARED: LazyLock<Certificate> = LazyLock::new(|| Certificate::issue(Certificate::P256, 2));
        &SHARED
    }

    /// Returns the file of the CA's certificate.
    pub fn ca_path() -> PathBuf {
        DIRECTORY.join("ca.pem")
    }

    /// Returns a client configuration that trusts the CA.
    pub fn client_config(version: &'static SupportedProtocolVersion) -> Arc<ClientConfig> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(Self::ca_path()).unwrap()).unwrap();
        let provider = client_provider::client_provider();
        let builder = ClientConfig::builder_with_provider(provider.into()).with_protocol_versions(&[version]).unwrap();
        let mut config = builder.with_root_certificates(roots).with_no_client_auth();
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Arc::new(config)
    }

    pub fn to_der(&self) -> CertificateDer<'static> {
        CertificateDer::from_pem_file(&self.cert).unwrap()
    }

    /// Runs `openssl` with the key as its input, and returns what it prints.
    pub fn run_openssl_on_key(&self, arguments: &str) -> String {
        run_shell(&DIRECTORY, &format!("<'{}' openssl {arguments}", self.key.display()))
    }
}

fn run_shell(directory: &Path, script: &str) -> String {
    super::require::program_path("openssl");
    let output = Command::new("sh").args(["-c", script]).current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}
