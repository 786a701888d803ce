//! Reads certificates and keys from PEM or DER files. For other formats, the error says how to convert the file.
//!
//! One PEM file may hold both. A key can be in PKCS #8, PKCS #1 or SEC 1 form. The errors recognize PKCS #12, PKCS #7,
//! Java keystores, `OpenSSH` keys and keys with a passphrase.

use std::sync::Arc;

use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::SigningKey;
use x509_cert::Certificate;
use x509_cert::der::Decode;

use crate::base::text_encoding;

const DAMAGED: &str = "the PEM text is truncated or damaged";
const PKCS7_PEM: &str =
    "the file is a PKCS #7 bundle (.p7b); convert it with `openssl pkcs7 -print_certs -in FILE -out cert.pem`";
const PKCS7_DER: &str = "the file is a PKCS #7 bundle (.p7b) in DER; convert it with `openssl pkcs7 -inform DER \
                         -print_certs -in FILE -out cert.pem`";
const PKCS12: &str = "the file is a PKCS #12 archive (.p12 or .pfx); convert it with `openssl pkcs12 -nodes -in FILE \
                      -out both.pem`, and use both.pem as the certificate and the key";
const KEYSTORE: &str = "the file is a Java keystore; convert it with `keytool -importkeystore -srckeystore FILE \
                        -destkeystore both.p12 -deststoretype PKCS12`, and then `openssl pkcs12 -nodes -in both.p12 \
                        -out both.pem`";
const ENCRYPTED: &str = "the private key has a passphrase; remove it with `openssl pkey -in FILE -out key.pem`";

/// The encoded object identifiers that mark a format or a key type.
const OID_SIGNED_DATA: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x07\x02";
const OID_PBES2: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x05\x0d";
const OID_P256: &[u8] = b"\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07";
const OID_P384: &[u8] = b"\x06\x05\x2b\x81\x04\x00\x22";
const OID_EXPLICIT_CURVE: &[u8] = b"\x06\x07\x2a\x86\x48\xce\x3d\x01\x01";
const OID_RSA_PSS: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0a";

/// Parses every certificate of a file, which must have at least one.
pub fn parse_certificates(file: impl AsRef<[u8]>) -> Result<Vec<CertificateDer<'static>>, &'static str> {
    let file = file.as_ref();
    let Some(text) = pem_text(file)? else {
        return match Certificate::from_der(file) {
            Ok(_) => Ok(vec![file.to_vec().into()]),
            Err(_) => {
                Err(detect_unsupported_format(file).unwrap_or("the file contains no certificate in PEM or DER form"))
            }
        };
    };

    // The PEM parser would skip these sections, and part of the chain with them.
    if text.contains("BEGIN PKCS7") || text.contains("BEGIN PKCS #7") {
        return Err(PKCS7_PEM);
    }
    if text.contains("BEGIN TRUSTED CERTIFICATE") {
        return Err("the file has a TRUSTED CERTIFICATE in OpenSSL's own format; convert each with `openssl x509 -in \
                    FILE -out cert.pem`");
    }

    let text = text.replace(" X509 CERTIFICATE-----", " CERTIFICATE-----");
    match CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        Ok(_) if text.contains("CERTIFICATE REQUEST") => {
            Err("the file is a certificate signing request; use the certificate that the CA issued for it")
        }
        Ok(_) => Err("the file contains no certificate"),
        Err(_) => Err(DAMAGED),
    }
}

/// Parses the first private key of a file.
pub(crate) fn parse_key(file: &[u8]) -> Result<Arc<dyn SigningKey>, &'static str> {
    let key = match pem_text(file)? {
        Some(text) => PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| match error {
            _ if text.contains("ENCRYPTED") => ENCRYPTED,
            _ if text.contains("BEGIN OPENSSH PRIVATE KEY") => {
                "the key is in OpenSSH's format; convert an RSA or ECDSA key in place with `ssh-keygen -p -N '' -m \
                 PKCS8 -f FILE`"
            }
            _ if text.contains("BEGIN DSA PRIVATE KEY") => "DSA keys are not supported; create a new key",
            pem::Error::NoItemsFound => "the file contains no private key",
            _ => DAMAGED,
        })?,
        None => match detect_unsupported_format(file) {
            Some(problem) => return Err(problem),
            None => PrivateKeyDer::try_from(file.to_vec())
                .map_err(|_| "the file contains no private key in PEM or DER form")?,
        },
    };

    rustls::crypto::ring::sign::any_supported_type(&key).map_err(|_| {
        let has = |oid| contains_subslice(key.secret_der(), oid);
        if has(OID_EXPLICIT_CURVE) {
            "the key has explicit curve parameters, which TLS clients refuse; convert it with `openssl ec -param_enc \
             named_curve -in FILE -out key.pem`, and issue the certificate again"
        } else if has(OID_P256) || has(OID_P384) {
            "the EC key lacks its public half, as keys from Java do; add it with `openssl ec -in FILE -out key.pem`"
        } else if has(OID_RSA_PSS) {
            "RSA-PSS keys are not supported; create a plain RSA key, and a certificate for it"
        } else {
            "the key's type or size is not supported (such as P-521, Ed448 or RSA-1024); create a new key, and a \
             certificate for it"
        }
    })
}

/// Returns the file's PEM text with every delimiter on a line of its own, or `None` if the file is not PEM.
///
/// Files that were joined with `cat` may lack the line break between them, and each may start with a byte order mark.
fn pem_text(file: &[u8]) -> Result<Option<String>, &'static str> {
    // Comments between the sections, such as a subject's name, may be in any encoding.
    let (text, ..) = encoding_rs::UTF_8.decode(file);
    if !text.contains("-----BEGIN ") {
        return Ok(None);
    }
    if text.contains("-----\\n") {
        return Err("the PEM text has \\n in place of line breaks; convert it with `printf '%b' \"$(cat FILE)\"`");
    }
    let text = text.replace('\u{feff}', "").replace("-----BEGIN ", "\n-----BEGIN ");
    let lines: Vec<&str> = text.split(['\r', '\n']).map(str::trim).filter(|line| !line.is_empty()).collect();
    let count = |start| lines.iter().filter(|line| line.starts_with(start)).count();
    // A file can be truncated within the delimiter that begins its next section.
    let last = lines.last().copied().unwrap_or_default();
    let rest =
        last.strip_prefix("-----END ").and_then(|label| label.split_once("-----")).map_or(last, |(_, rest)| rest);
    let ends_in_delimiter = !rest.is_empty() && "-----BEGIN".starts_with(rest);
    if ends_in_delimiter || count("-----BEGIN ") != count("-----END ") {
        return Err(DAMAGED);
    }
    Ok(Some(lines.join("\n") + "\n"))
}

/// Recognizes the formats that must be converted.
fn detect_unsupported_format(file: &[u8]) -> Option<&'static str> {
    let start = file.get(..32).unwrap_or(file);
    Some(match file {
        [0xFE, 0xED, 0xFE, 0xED, ..] | [0xCE, 0xCE, 0xCE, 0xCE, ..] => KEYSTORE,
        [0x30, 0x82, _, _, 2, 1, 3, ..] | [0x30, 0x80, 2, 1, 3, ..] => PKCS12,
        [0x30, ..] if contains_subslice(start, OID_SIGNED_DATA) => PKCS7_DER,
        [0x30, ..] if contains_subslice(start, OID_PBES2) => ENCRYPTED,
        _ if file.starts_with(b"LS0tLS1CRUdJTi") => {
            "the file is PEM text in base64, as in a Kubernetes manifest; decode it with `base64 -d FILE`"
        }
        _ if file.starts_with(b"PuTTY-User-Key-File") => {
            "the key is in PuTTY's format; convert it with `puttygen FILE -O private-openssh -o key.pem`"
        }
        [first, ..] if *first != 0x30 && text_encoding::decode(file).is_err() => {
            "the file is not DER, and not PEM text in UTF-8 or in UTF-16 with a byte order mark; save PEM text as UTF-8"
        }
        _ => return None,
    })
}

fn contains_subslice(bytes: &[u8], part: &[u8]) -> bool {
    memchr::memmem::find(bytes, part).is_some()
}
