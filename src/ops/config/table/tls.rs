//! The TLS settings, and the reading of the files that they name.

use rustls::pki_types::CertificateDer;

use super::{SettingKind, SettingRow, ValueType};
use crate::ops::config::setting::{ConfigError, Setting, Settings, Source};
use crate::ops::config::setting_scope::SettingScope;
use crate::ops::https_client_tls::system_roots;
use crate::ops::tls::{TlsIdentity, TlsSettings, parse_certificates, parse_key};

const FILE_BYTES_MAX: u64 = 4 << 20;
const CHAIN_ACCEPTED: &str = "a PEM file with the server's X.509 v3 certificate, followed by any intermediates";
const KEY_ACCEPTED: &str = "an unencrypted PEM key: ECDSA P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits";

pub(super) const TLS_ROWS: &[SettingRow] = &[
    SettingRow {
        flag: "tls-cert",
        heading: "TLS",
        help: "PEM file with the server's certificate chain. With --tls-key, the port serves only HTTPS and WSS",
        default: Some("default: no TLS"),
        reloadable: true,
        kind: SettingKind::Custom(ValueType::Path),
    },
    SettingRow {
        flag: "tls-key",
        heading: "TLS",
        help: "PEM file with the unencrypted private key. It may be the certificate's file",
        default: Some("default: none"),
        reloadable: true,
        kind: SettingKind::Custom(ValueType::Path),
    },
    SettingRow {
        flag: "admin-tls",
        heading: "TLS",
        help: "Serve the admin port over TLS too, with the same certificate",
        default: Some("default off"),
        reloadable: false,
        kind: SettingKind::Custom(ValueType::Switch),
    },
    SettingRow {
        flag: "tls-ca",
        heading: "TLS",
        help: "PEM file with the CAs that commands such as tail and top trust",
        default: Some("default: the system's CAs"),
        reloadable: true,
        kind: SettingKind::Custom(ValueType::Path),
    },
];

/// Reads and checks the certificates and the key.
pub(in crate::ops::config) fn resolve_tls_settings(settings: &Settings<'_>) -> Result<TlsSettings, ConfigError> {
    let admin = settings.read_switch("admin-tls", false)?;
    let needs = |what: &str, other: &str| ConfigError::new(format!("{what} also needs {other}"));
    let identity = match (settings.find_by_precedence("tls-cert"), settings.find_by_precedence("tls-key")) {
        (Some(cert), Some(key)) => {
            let chain = read_and_parse_file(settings, &cert, CHAIN_ACCEPTED, |file| parse_certificates(file))?;
            let identity = TlsIdentity::new(chain, read_and_parse_file(settings, &key, KEY_ACCEPTED, parse_key)?);
            Some(identity.map_err(|problem| ConfigError::unusable_file(&cert, &problem, CHAIN_ACCEPTED))?)
        }
        (Some(cert), None) => {
            return Err(needs(&cert.name, "AEP_TLS_KEY (the same file may hold the certificate and key)"));
        }
        (None, Some(key)) => {
            return Err(needs(&key.name, "AEP_TLS_CERT (the same file may hold the certificate and key)"));
        }
        (None, None) if admin => return Err(needs("AEP_ADMIN_TLS", "AEP_TLS_CERT and AEP_TLS_KEY")),
        (None, None) => None,
    };
    Ok(TlsSettings { identity, admin, ca: resolve_trusted_cas(settings)? })
}

/// Reads the CAs that commands trust. `None` stands for the system's.
fn resolve_trusted_cas(settings: &Settings<'_>) -> Result<Option<Vec<CertificateDer<'static>>>, ConfigError> {
    let Some(setting) = settings.find_by_precedence("tls-ca") else { return Ok(None) };
    let cas = read_and_parse_file(settings, &setting, "a PEM file of certificates", |file| parse_certificates(file));

    // `dlq` ignores `AEP_URL` and the file's address, so a CA from those sources may be meant for another relay.
    if settings.scope() == SettingScope::DeadLetters && setting.source != Source::Flag {
        return Ok(cas.ok().map(|cas| [cas, system_roots()].concat()));
    }
    cas.map(Some)
}

fn read_and_parse_file<T>(
    settings: &Settings<'_>,
    setting: &Setting,
    accepted: &str,
    parse: fn(&[u8]) -> Result<T, &'static str>,
) -> Result<T, ConfigError> {
    // Other errors quote the value, which here could be a private key.
    if setting.value.contains("-----BEGIN") {
        return Err(ConfigError::invalid_secret(
            &setting.name,
            "contains PEM text instead of a file path",
            "the path of a PEM file",
        ));
    }
    let content = settings.read_file_bytes(setting, FILE_BYTES_MAX, accepted)?;
    parse(&content).map_err(|problem| ConfigError::unusable_file(setting, &problem, accepted))
}
