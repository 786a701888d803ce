//! Reads the keys that verify JWTs. Each key has exactly one algorithm, so a token cannot choose it.

use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{SubjectPublicKeyInfoDer, alg_id};
use serde::Deserialize;
use simd_json::OwnedValue;

use crate::ops::auth::{TokenHash, hash};

/// RFC 7518 §3.2 requires a secret as long as the hash.
const SECRET_BYTES_MIN: usize = 32;
/// A token without a `kid` is tried against every key.
const KEYS_MAX: usize = 100;

#[derive(Debug, Clone)]
pub(crate) struct JwtKey {
    pub(super) id: Option<String>,
    pub(super) algorithm: Algorithm,
    pub(super) key: DecodingKey,
    /// Identifies the key material across reloads and fetches.
    pub(super) fingerprint: TokenHash,
}

impl PartialEq for JwtKey {
    fn eq(&self, other: &Self) -> bool {
        (&self.id, self.algorithm, self.fingerprint) == (&other.id, other.algorithm, other.fingerprint)
    }
}

pub(super) fn from_secret(secret: &str) -> Result<Vec<JwtKey>, &'static str> {
    if secret.contains("-----BEGIN") {
        return Err("secret-file holds a PEM key; use public-key-file for a public key");
    }
    let key = DecodingKey::from_secret(secret.as_bytes()).ok().filter(|_| secret.len() >= SECRET_BYTES_MIN);
    let key = key.ok_or("secret-file must hold at least 32 bytes; create it with: openssl rand -hex 32")?;
    Ok(vec![JwtKey { id: None, algorithm: Algorithm::HS256, key, fingerprint: hash(secret.as_bytes()) }])
}

pub(super) fn from_pem(text: &str) -> Result<Vec<JwtKey>, &'static str> {
    let keys: Option<Vec<_>> =
        SubjectPublicKeyInfoDer::pem_slice_iter(text.as_bytes()).map(|der| from_spki(&der.ok()?)).collect();
    keys.filter(|keys| !keys.is_empty()).ok_or(
        "public-key-file must hold PEM PUBLIC KEY blocks: RSA with at least 2048 bits, P-256, P-384 or Ed25519; \
         create it with: openssl pkey -in KEY -pubout",
    )
}

/// Reads `SEQUENCE { SEQUENCE algorithm, BIT STRING key }`.
fn from_spki(der: &[u8]) -> Option<JwtKey> {
    let (kind, rest) = der_element(der_element(der)?.0)?;
    let bits = der_element(rest)?.0.strip_prefix(&[0])?;
    let (algorithm, key) = match bits.len() {
        256.. if kind == &*alg_id::RSA_ENCRYPTION => (Algorithm::RS256, DecodingKey::from_rsa_der(bits)),
        65 if kind == &*alg_id::ECDSA_P256 => (Algorithm::ES256, DecodingKey::from_ec_der(bits)),
        97 if kind == &*alg_id::ECDSA_P384 => (Algorithm::ES384, DecodingKey::from_ec_der(bits)),
        32 if kind == &*alg_id::ED25519 => (Algorithm::EdDSA, DecodingKey::from_ed_der(bits)),
        _ => return None,
    };
    Some(JwtKey { id: None, algorithm, key, fingerprint: hash(der) })
}

/// Splits DER into the content of its first element and the rest.
fn der_element(der: &[u8]) -> Option<(&[u8], &[u8])> {
    match der {
        [_, length @ ..=0x7f, rest @ ..] | [_, 0x81, length, rest @ ..] => rest.split_at_checked(usize::from(*length)),
        [_, 0x82, high, low, rest @ ..] => rest.split_at_checked(usize::from(u16::from_be_bytes([*high, *low]))),
        _ => None,
    }
}

#[derive(Deserialize)]
struct JwksDocument {
    keys: Vec<OwnedValue>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct JwksEntry {
    kid: Option<String>,
    alg: Option<Algorithm>,
    r#use: Option<String>,
    key_ops: Option<Vec<String>>,
    kty: String,
    crv: String,
    n: String,
    e: String,
    x: String,
    y: String,
}

/// Reads the public signing keys of a JWK set. Other entries, including symmetric keys, are skipped.
pub(super) fn from_jwks(json: &mut [u8]) -> Result<Vec<JwtKey>, &'static str> {
    // The scanner limits the nesting depth, which deserializing does not.
    crate::wire::json::scan(json).map_err(|_| "the identity provider's response is not JSON")?;
    let set: JwksDocument =
        simd_json::from_slice(json).map_err(|_| "the identity provider's response is not a JWK set")?;
    let entries = set.keys.into_iter().filter_map(|entry| simd_json::serde::from_owned_value(entry).ok());
    let keys: Vec<_> = entries.filter_map(from_jwk).collect();
    if (1..=KEYS_MAX).contains(&keys.len()) {
        Ok(keys)
    } else {
        Err("the JWK set must have 1 to 100 supported signing keys")
    }
}

fn from_jwk(entry: JwksEntry) -> Option<JwtKey> {
    let JwksEntry { kid, alg, r#use, key_ops, kty, crv, n, e, x, y } = entry;
    let rsa = alg.filter(|alg| AlgorithmFamily::Rsa.algorithms().contains(alg)).unwrap_or(Algorithm::RS256);
    let (algorithm, key) = match (&*kty, &*crv) {
        ("RSA", _) => (rsa, DecodingKey::from_rsa_components(&n, &e)),
        ("EC", "P-256") => (Algorithm::ES256, DecodingKey::from_ec_components(&x, &y)),
        ("EC", "P-384") => (Algorithm::ES384, DecodingKey::from_ec_components(&x, &y)),
        ("OKP", "Ed25519") => (Algorithm::EdDSA, DecodingKey::from_ed_components(&x)),
        _ => return None,
    };
    let is_usable = alg.is_none_or(|alg| alg == algorithm)
        && r#use.is_none_or(|purpose| purpose == "sig")
        && key_ops.is_none_or(|operations| operations.iter().any(|operation| operation == "verify"));
    let fingerprint = hash([n, e, x, y].join(".").as_bytes());
    is_usable.then_some(JwtKey { id: kid, algorithm, key: key.ok()?, fingerprint })
}
