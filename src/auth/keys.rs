//! Reads the keys that verify JWTs. Each key determines its algorithm family, so a token cannot choose another.
//!
//! A JWK can use RS256 to RS512, PS256 to PS512, ES256, ES384 or `EdDSA`, and may be given only as a certificate in
//! `x5c`. A PEM key is RSA (RS256), P-256, P-384 or Ed25519. A secret is text, without surrounding whitespace.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey};
use rustls::pki_types::alg_id;
use rustls::pki_types::pem::{PemObject, SectionKind};
use serde::Deserialize;
use simd_json::OwnedValue;
use x509_cert::Certificate;
use x509_cert::der::{AnyRef, Decode, Encode, EncodeValue};
use x509_cert::spki::SubjectPublicKeyInfoRef;

use crate::base::invisible_characters::with_invisible_character;
use crate::ops::auth::{TokenHash, hash_token};
use crate::wire::json::{self, Kind, Value};

/// RFC 7518 §3.2 requires a secret as long as the hash.
const SECRET_BYTES_MIN: usize = 32;
const RSA_BYTES_MIN: usize = 256;
const KEYS_MAX: usize = 1000;

#[derive(Debug, Clone)]
pub(crate) struct JwtKey {
    pub(super) id: Option<String>,
    /// `None` for an RSA key that may be used with any RSA algorithm.
    algorithm: Option<Algorithm>,
    pub(super) key: DecodingKey,
    /// Identifies the key material across reloads and fetches, however it is written.
    pub(super) fingerprint: TokenHash,
}

impl PartialEq for JwtKey {
    fn eq(&self, other: &Self) -> bool {
        (&self.id, self.algorithm, self.fingerprint) == (&other.id, other.algorithm, other.fingerprint)
    }
}

impl JwtKey {
    pub(super) fn allows_algorithm(&self, algorithm: Algorithm) -> bool {
        self.algorithm.map_or_else(|| AlgorithmFamily::Rsa.algorithms().contains(&algorithm), |own| own == algorithm)
    }

    fn from_rsa_components(modulus: &[u8], exponent: &[u8]) -> Option<Self> {
        let modulus = without_leading_zeros(modulus);
        let exponent = without_leading_zeros(exponent);
        let key = DecodingKey::from_rsa_raw_components(modulus, exponent);
        let fingerprint = hash_token(modulus);
        (modulus.len() >= RSA_BYTES_MIN).then_some(Self { id: None, algorithm: None, key, fingerprint })
    }

    /// Creates an ECDSA or EdDSA key from its public point.
    fn from_curve_point(algorithm: Algorithm, point: &[u8]) -> Option<Self> {
        let key = match (algorithm, point.len()) {
            (Algorithm::ES256, 65) | (Algorithm::ES384, 97) => DecodingKey::from_ec_der(point),
            (Algorithm::EdDSA, 32) => DecodingKey::from_ed_der(point),
            _ => return None,
        };
        Some(Self { id: None, algorithm: Some(algorithm), key, fingerprint: hash_token(point) })
    }
}

/// Parses an `alg`. `Ed25519` is the name that RFC 9864 gives to EdDSA on that curve.
pub(super) fn parse_algorithm(name: &str) -> Option<Algorithm> {
    if name == "Ed25519" { Some(Algorithm::EdDSA) } else { name.parse().ok() }
}

/// Returns the keys of a secret. One with CRLF between its lines has two, because an issuer that reads the file in text
/// mode signs with LF.
pub(super) fn from_secret(secret: &str) -> Result<Vec<JwtKey>, &'static str> {
    if secret.contains("-----BEGIN") {
        return Err("secret-file holds a PEM key; use public-key-file for a public key");
    }
    let read = |secret: &str| match DecodingKey::from_secret(secret.as_bytes()) {
        Ok(key) if secret.len() >= SECRET_BYTES_MIN => {
            Ok(JwtKey { id: None, algorithm: Some(Algorithm::HS256), key, fingerprint: hash_token(secret.as_bytes()) })
        }
        _ => Err("secret-file must hold at least 32 bytes; create it with: openssl rand -hex 32"),
    };
    let mut keys = vec![read(secret)?, read(&secret.replace("\r\n", "\n").replace('\r', "\n"))?];
    keys.dedup();
    Ok(keys)
}

/// Reads the public keys of a PEM file, or if it has none, the keys of its certificates.
pub(super) fn from_pem(text: &str) -> Result<Vec<JwtKey>, &'static str> {
    read_pem(text).map(|(keys, _)| keys)
}

/// Returns the keys of [`from_pem`], and whether it skips a block that may hold another key.
pub(super) fn read_pem(text: &str) -> Result<(Vec<JwtKey>, bool), &'static str> {
    const RULE: &str = "the file must hold PEM PUBLIC KEY or CERTIFICATE blocks: RSA with at least 2048 bits, P-256, \
                        P-384 or Ed25519; create it with: openssl pkey -in KEY -pubout";
    let text = separate_joined_files(text);
    let blocks: Result<Vec<_>, _> = <(SectionKind, Vec<u8>)>::pem_slice_iter(text.as_bytes()).collect();
    let blocks = blocks.map_err(|_| RULE)?;
    let of_kind = |wanted: SectionKind| blocks.iter().filter(move |(kind, _)| *kind == wanted).map(|(_, der)| &der[..]);
    let certified = signing_keys_from_certificates(of_kind(SectionKind::Certificate));
    let keys: Option<Vec<_>> = if of_kind(SectionKind::PublicKey).next().is_some() {
        of_kind(SectionKind::PublicKey).map(from_spki).collect()
    } else {
        certified.clone()
    };
    let keys = keys.filter(|keys| !keys.is_empty()).ok_or(RULE)?;

    let begins_block = |line: &&str| line.contains("-----BEGIN ") && !line.trim_start().starts_with('#');
    let has_unread_block = text.lines().filter(begins_block).count() > blocks.len();
    let has_unused_certificate = certified.is_none_or(|certified| certified.iter().any(|key| !keys.contains(key)));
    let as_rs256 = |key: JwtKey| JwtKey { algorithm: key.algorithm.or(Some(Algorithm::RS256)), ..key };
    Ok((keys.into_iter().map(as_rs256).collect(), has_unread_block || has_unused_certificate))
}

/// Removes the byte order marks of files that were joined with `cat`, and adds the missing line breaks between them.
///
/// The reader of TLS certificates accepts any text before a block. Here, such text may be meant to withdraw a key.
fn separate_joined_files(text: &str) -> String {
    let separate = |line: &str| match line.starts_with("-----END ") {
        true => line.replace("----------BEGIN ", "-----\n-----BEGIN "),
        false => line.to_owned(),
    };
    text.replace('\u{feff}', "").split(['\r', '\n']).map(separate).collect::<Vec<_>>().join("\n")
}

/// Returns the keys of certificates. In a chain, the CAs that issued another certificate do not sign tokens.
fn signing_keys_from_certificates<'a>(blocks: impl Iterator<Item = &'a [u8]>) -> Option<Vec<JwtKey>> {
    let all: Vec<_> =
        blocks.map(|der| Some(Certificate::from_der(der).ok()?.tbs_certificate)).collect::<Option<_>>()?;
    all.iter()
        .filter(|own| !all.iter().any(|other| other.issuer == own.subject && other.subject != own.subject))
        .map(|own| from_spki(&own.subject_public_key_info.to_der().ok()?))
        .collect()
}

/// Reads a `SubjectPublicKeyInfo`.
fn from_spki(der: &[u8]) -> Option<JwtKey> {
    let info = SubjectPublicKeyInfoRef::from_der(der).ok()?;
    let bits = info.subject_public_key.as_bytes()?;
    let mut kind = Vec::new();
    info.algorithm.encode_value(&mut kind).ok()?;

    if kind == *alg_id::RSA_ENCRYPTION {
        // `UintRef` would refuse a modulus that lacks its sign byte.
        let [modulus, exponent] = <[AnyRef<'_>; 2]>::from_der(bits).ok()?;
        return JwtKey::from_rsa_components(modulus.value(), exponent.value());
    }
    let curves = [
        (alg_id::ECDSA_P256, Algorithm::ES256),
        (alg_id::ECDSA_P384, Algorithm::ES384),
        (alg_id::ED25519, Algorithm::EdDSA),
    ];
    JwtKey::from_curve_point(curves.into_iter().find(|(id, _)| kind == **id)?.1, bits)
}

/// A JWK. Some providers write `null` or an empty value for a member that does not apply.
#[derive(Deserialize)]
struct JwksEntry {
    kid: Option<OwnedValue>,
    alg: Option<String>,
    r#use: Option<String>,
    key_ops: Option<Vec<String>>,
    kty: String,
    crv: Option<String>,
    n: Option<String>,
    e: Option<String>,
    x: Option<String>,
    y: Option<String>,
}

/// Reads the public signing keys of a JWK set, a list of JWKs, one JWK, or an object that maps key ids to PEM
/// certificates. Other entries, including symmetric keys, are skipped, so the result may be empty.
pub(super) fn from_jwks(text: &[u8]) -> Result<Vec<JwtKey>, &'static str> {
    // The scanner limits the nesting depth, which deserializing does not.
    let root = json::scan(text).map_err(|_| "the key set is not JSON")?.root;
    let list = root.member("keys").unwrap_or(root);
    let keys: Vec<_> = match list.kind {
        Kind::Array => list.elements().filter_map(from_jwk).collect(),
        // Go programs write an empty list as `null`.
        Kind::Null if root.kind == Kind::Object => Vec::new(),
        Kind::Object if list.member("kty").is_some() => from_jwk(list).into_iter().collect(),
        _ => from_certificate_map(list).ok_or("the JSON is not a JWK set")?,
    };
    if keys.len() <= KEYS_MAX { Ok(keys) } else { Err("the key set has more than 1000 signing keys") }
}

/// Reads a `jwks-file`. An empty list withdraws all keys, but a file with only unusable entries is an error.
pub(super) fn from_jwks_file(text: &str) -> Result<Vec<JwtKey>, String> {
    let root = json::scan(text.as_bytes())
        .map_err(|error| with_invisible_character(format!("the key set is not JSON: {error}"), text, Some(error.at)))?
        .root;
    let keys = from_jwks(text.as_bytes())?;
    let list = root.member("keys").unwrap_or(root);
    if keys.is_empty() && (list.kind == Kind::Object || list.elements().next().is_some()) {
        return Err("no entry is a public signing key: RSA with at least 2048 bits, P-256, P-384 or Ed25519".to_owned());
    }
    Ok(keys)
}

fn from_certificate_map(map: Value<'_>) -> Option<Vec<JwtKey>> {
    let certificates: BTreeMap<String, String> = simd_json::from_slice(&mut Vec::from(map.text)).ok()?;
    let key = |(id, pem): (String, String)| Some(JwtKey { id: Some(id), ..from_pem(&pem).ok()?.into_iter().next()? });
    Some(certificates.into_iter().filter_map(key).collect::<Vec<_>>()).filter(|keys| !keys.is_empty())
}

fn from_jwk(entry: Value<'_>) -> Option<JwtKey> {
    let JwksEntry { kid, alg, r#use, key_ops, kty, crv, n, e, x, y } =
        simd_json::from_slice(&mut Vec::from(entry.text)).ok()?;
    let given = |member: Option<String>| member.filter(|text| !text.is_empty());
    let [n, e, x, y] = [n, e, x, y].map(|member| decode_base64(&given(member)?));

    let ecdsa = |algorithm, width| {
        JwtKey::from_curve_point(
            algorithm,
            &[vec![4], pad_to_width(x.as_ref()?, width)?, pad_to_width(y.as_ref()?, width)?].concat(),
        )
    };
    let key = match (&*kty, crv.as_deref()) {
        ("RSA" | "EC" | "OKP", _) if n.is_none() && x.is_none() => {
            let chain = entry.member("x5c")?;
            let certificate = decode_base64(&chain.elements().next().unwrap_or(chain).string()?)?;
            signing_keys_from_certificates([&certificate[..]].into_iter())?.pop()
        }
        ("RSA", _) => JwtKey::from_rsa_components(&n?, &e?),
        ("EC", Some("P-256")) => ecdsa(Algorithm::ES256, 32),
        ("EC", Some("P-384")) => ecdsa(Algorithm::ES384, 48),
        ("OKP", Some("Ed25519")) => JwtKey::from_curve_point(Algorithm::EdDSA, x.as_ref()?),
        _ => None,
    }?;

    let algorithm = match given(alg) {
        Some(name) => Some(parse_algorithm(&name).filter(|algorithm| key.allows_algorithm(*algorithm))?),
        None => key.algorithm,
    };
    let id = match kid {
        Some(OwnedValue::String(id)) => given(Some(id)),
        _ => None,
    };

    // A SPIFFE bundle marks its keys for JWTs with `jwt-svid`, and those of its CAs with `x509-svid`.
    let verifies = given(r#use).is_none_or(|purpose| matches!(&*purpose, "sig" | "jwt-svid"))
        && key_ops.is_none_or(|uses| uses.is_empty() || uses.iter().any(|operation| operation == "verify"));
    verifies.then_some(JwtKey { id, algorithm, ..key })
}

/// Decodes Base64 in either alphabet, with or without padding and line breaks.
fn decode_base64(text: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text.replace(['=', '\r', '\n'], "").replace('+', "-").replace('/', "_")).ok()
}

fn without_leading_zeros(number: &[u8]) -> &[u8] {
    &number[number.iter().take_while(|byte| **byte == 0).count()..]
}

/// Returns a big-endian number in exactly `width` bytes. Big-integer libraries drop leading zeros or add a sign byte.
fn pad_to_width(number: &[u8], width: usize) -> Option<Vec<u8>> {
    let digits = without_leading_zeros(number);
    Some([&vec![0; width.checked_sub(digits.len())?][..], digits].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coordinates_may_lack_leading_zeros_or_have_a_sign_byte() {
        let fingerprint = |x: &[u8]| {
            let [x, y] = [x, &[7; 32]].map(|number| URL_SAFE_NO_PAD.encode(number));
            let keys = from_jwks(format!(r#"{{"kty":"EC","crv":"P-256","x":"{x}","y":"{y}"}}"#).as_bytes()).unwrap();
            keys.first().map(|key| key.fingerprint)
        };
        let with_zeros = |count| fingerprint(&[vec![0; count], vec![9; 31]].concat());
        assert!(with_zeros(1).is_some());
        assert_eq!([with_zeros(0), with_zeros(2), fingerprint(&[9; 33])], [with_zeros(1), with_zeros(1), None]);
    }

    #[test]
    fn a_jwks_without_usable_keys_is_empty_but_other_documents_are_errors() {
        for text in [r#"{"keys":[]}"#, r#"{"keys":null}"#, r#"{"keys":[{"kty":"oct","k":"AA"},7]}"#, "[]"] {
            assert_eq!(from_jwks(text.as_bytes()), Ok(Vec::new()), "{text}");
        }
        for text in ["", "null", "{}", r#"{"error":"busy"}"#, r#"{"keys":"none"}"#, "<html>"] {
            assert!(from_jwks(text.as_bytes()).is_err(), "{text}");
        }
    }
}
