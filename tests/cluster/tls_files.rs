//! The formats of the TLS files for NATS, and their renewal.

use std::fs;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::deployment::create_certificate;
use crate::events;
use crate::failures::expect_startup_failure;
use crate::nats::{JETSTREAM, Nats, NatsProxy, ServerSandbox};
use crate::nats_restrictions::nats_account_config;
use crate::support::wait_until;

/// Converts the text of a PEM file.
type Format = fn(&str) -> Vec<u8>;

/// A server that verifies clients, and the relay's copies of its certificate and key.
struct TlsServer {
    nats: Nats,
    paths: [String; 3],
}

impl TlsServer {
    fn start() -> Self {
        let site = ServerSandbox::new();
        create_certificate(&site);
        let paths = ["relay-ca", "relay-cert", "relay-key"].map(|name| site.directory.join(name).display().to_string());
        let tls = "tls { cert_file: cert.pem, key_file: key.pem, ca_file: cert.pem, verify: true }";
        let account = nats_account_config("enabled", "max_payload: 65536");

        let server = Self { nats: Nats::start_with(site, &format!("{JETSTREAM}\n{tls}\n{account}")), paths };
        server.write_relay_files(|pem| pem.into());
        server
    }

    fn write_relay_files(&self, format: Format) {
        for (path, source) in self.paths.iter().zip(["cert.pem", "cert.pem", "key.pem"]) {
            fs::write(path, format(&fs::read_to_string(self.nats.site.directory.join(source)).unwrap())).unwrap();
        }
    }

    fn settings(&self) -> [(&str, &str); 3] {
        let [ca, cert, key] = &self.paths;
        [("AEP_CLUSTER_CA", ca), ("AEP_CLUSTER_CERT", cert), ("AEP_CLUSTER_KEY", key)]
    }
}

fn utf16_le(pem: &str) -> Vec<u8> {
    format!("\u{feff}{}", pem.replace('\n', "\r\n")).encode_utf16().flat_map(u16::to_le_bytes).collect()
}

fn der(pem: &str) -> Vec<u8> {
    STANDARD.decode(String::from_iter(pem.lines().filter(|line| !line.starts_with('-')))).unwrap()
}

#[test]
#[ignore = "needs nats-server"]
fn tls_files_work_as_editors_and_other_tools_save_them() {
    let server = TlsServer::start();
    let formats: [Format; 8] = [
        |pem| format!("\u{feff}{pem}").into(),
        utf16_le,
        |pem| format!("\u{feff}{pem}").encode_utf16().flat_map(u16::to_be_bytes).collect(),
        |pem| pem.replace('\n', " \n  ").into(),
        |pem| [b"subject=M\xfcller\n", pem.as_bytes()].concat(),
        |pem| format!("{pem}-----BEGIN TRUSTED CERTIFICATE-----\nAAAA\n-----END TRUSTED CERTIFICATE-----\n").into(),
        |pem| format!("# {}\n{pem}", pem.replace('\n', "\n# ")).into(),
        der,
    ];

    for format in formats {
        server.write_relay_files(format);
        let relay = server.nats.start_ready_relay(&server.settings());

        // The relay learns the account's limit on its second connection.
        wait_until("the limit is logged", || relay.stderr().contains("64512 bytes"));
    }
}

#[test]
#[ignore = "needs nats-server"]
fn an_unusable_tls_file_is_named() {
    let server = TlsServer::start();

    for (name, path) in server.settings() {
        fs::write(path, "hunter2").unwrap();
        let cause = format!("cannot use {name} {path}: the file contains no");
        expect_startup_failure(&server.nats.url(), &server.settings(), 1, &cause);
        server.write_relay_files(|pem| pem.into());
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_wrong_ca_key_or_host_name_is_refused() {
    let server = TlsServer::start();
    let [ca, cert, key] = server.settings();
    let other = ServerSandbox::new();
    let [other_ca, other_key] = create_certificate(&other);
    let other_host = NatsProxy::start(server.nats.address());

    expect_startup_failure(&server.nats.url(), &[(ca.0, &other_ca), cert, key], 1, "invalid peer certificate");
    expect_startup_failure(&server.nats.url(), &[ca, cert, (key.0, &other_key)], 1, "does not match the key");
    expect_startup_failure(&other_host.url(), &[ca, cert, key], 1, "not valid for name");
}

#[test]
#[ignore = "needs nats-server"]
fn renewed_tls_files_are_used_on_reconnect() {
    let mut server = TlsServer::start();
    let relay = server.nats.start_ready_relay(&server.settings());

    create_certificate(&server.nats.site);
    server.write_relay_files(utf16_le);
    server.nats.kill();
    server.nats.restart();

    relay.publish(&events("s", 0..1));
}

#[test]
#[ignore = "needs nats-server"]
fn a_configured_ca_works_although_the_systems_cas_are_unreadable() {
    let server = TlsServer::start();
    let settings = [&server.settings()[..], &[("SSL_CERT_FILE", "/nonexistent")]].concat();

    server.nats.start_ready_relay(&settings).publish(&events("s", 0..1));
}
