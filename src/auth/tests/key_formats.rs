//! Tests which keys are read from secrets, PEM files and key sets, and which signatures each key verifies.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jsonwebtoken::Algorithm;
use ring::rand::SystemRandom;
use ring::signature::{self, EcdsaKeyPair, KeyPair, RsaEncoding, RsaKeyPair, RsaPublicKeyComponents};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, alg_id};
use serde_json::{Value, json};

use super::fixture::*;
use crate::auth::jwt::UnverifiedJwt;
use crate::auth::keys::{JwtKey, from_jwks, from_jwks_file, from_pem, from_secret};
use crate::auth::signature::{is_valid, sign_hs256};

fn verifies(keys: &[JwtKey], token: &str) -> bool {
    UnverifiedJwt::decode(token.as_bytes()).unwrap().verify(keys, 0).is_ok()
}

/// Asserts that `keys` verify `token`, but not its signature after other claims.
#[track_caller]
fn assert_verifies_only_unaltered(keys: &[JwtKey], token: &str) {
    let mut parts: Vec<_> = token.split('.').map(String::from).collect();
    parts[1] = base64url(r#"{"exp":1e11}"#);

    assert!(verifies(keys, token), "{token}");
    assert!(!verifies(keys, &parts.join(".")), "{token}");
}

fn read_key_set(set: &Value) -> Vec<JwtKey> {
    from_jwks(set.to_string().as_bytes()).unwrap()
}

fn rsa_pair() -> RsaKeyPair {
    RsaKeyPair::from_pkcs8(PrivatePkcs8KeyDer::from_pem_slice(RSA_KEY.as_bytes()).unwrap().secret_pkcs8_der()).unwrap()
}

fn rsa_jwk(changes: &Value) -> Value {
    let modulus = RsaPublicKeyComponents::<Vec<u8>>::from(rsa_pair().public()).n;
    with_members(json!({"kty": "RSA", "n": base64url(modulus), "e": "AQAB"}), changes)
}

fn rsa_token(algorithm: &str, padding: &'static dyn RsaEncoding) -> String {
    encode_jwt(&json!({"alg": algorithm, "kid": "rsa"}), &json!({}), |message| {
        let mut tag = vec![0; 256];
        rsa_pair().sign(padding, &SystemRandom::new(), message, &mut tag).unwrap();
        tag
    })
}

fn hs256_token(secret: &str) -> String {
    let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, secret.as_bytes());
    encode_jwt(&json!({"alg": "HS256"}), &json!({}), |message| ring::hmac::sign(&key, message).as_ref().to_vec())
}

/// Encodes a curve's point as a `PUBLIC KEY` block.
fn public_key_pem(algorithm: &[u8], point: &[u8]) -> String {
    let element = |tag: u8, content: &[u8]| [&[tag, u8::try_from(content.len()).unwrap()][..], content].concat();
    let bits = element(3, &[&[0][..], point].concat());
    let der = element(0x30, &[element(0x30, algorithm), bits].concat());
    format!("-----BEGIN PUBLIC KEY-----\n{}\n-----END PUBLIC KEY-----\n", STANDARD.encode(der))
}

#[test]
fn an_rsa_key_verifies_every_rsa_algorithm_unless_it_is_bound_to_one() {
    let unbound = read_key_set(&rsa_jwk(&json!({})));
    let bound = read_key_set(&rsa_jwk(&json!({"alg": "PS384"})));
    let certified = from_pem(CERTIFICATE).unwrap();

    for (algorithm, padding) in [
        ("RS256", &signature::RSA_PKCS1_SHA256 as &'static dyn RsaEncoding),
        ("RS384", &signature::RSA_PKCS1_SHA384),
        ("RS512", &signature::RSA_PKCS1_SHA512),
        ("PS256", &signature::RSA_PSS_SHA256),
        ("PS384", &signature::RSA_PSS_SHA384),
        ("PS512", &signature::RSA_PSS_SHA512),
    ] {
        let token = rsa_token(algorithm, padding);

        assert_verifies_only_unaltered(&unbound, &token);
        assert_eq!(verifies(&bound, &token), algorithm == "PS384", "{algorithm}");
        assert_eq!(verifies(&certified, &token), algorithm == "RS256", "{algorithm}");
    }
}

#[test]
fn ecdsa_keys_verify_from_a_jwk_or_a_pem_block() {
    let random = SystemRandom::new();

    for (algorithm, curve, id, scheme) in [
        ("ES256", "P-256", alg_id::ECDSA_P256, &signature::ECDSA_P256_SHA256_FIXED_SIGNING),
        ("ES384", "P-384", alg_id::ECDSA_P384, &signature::ECDSA_P384_SHA384_FIXED_SIGNING),
    ] {
        let private = EcdsaKeyPair::generate_pkcs8(scheme, &random).unwrap();
        let pair = EcdsaKeyPair::from_pkcs8(scheme, private.as_ref(), &random).unwrap();
        let point = pair.public_key().as_ref();
        let (x, y) = point[1..].split_at(point.len() / 2);
        let jwk = json!({"kty": "EC", "crv": curve, "x": base64url(x), "y": base64url(y)});

        let sign = |message: &[u8]| pair.sign(&random, message).unwrap().as_ref().to_vec();
        let token = encode_jwt(&json!({"alg": algorithm}), &json!({}), sign);

        assert_verifies_only_unaltered(&read_key_set(&jwk), &token);
        assert_verifies_only_unaltered(&from_pem(&public_key_pem(&id, point)).unwrap(), &token);
    }
}

#[test]
fn a_secret_needs_32_bytes_and_must_not_be_a_pem_key() {
    let secret = "s".repeat(32);

    assert_verifies_only_unaltered(&from_secret(&secret).unwrap(), &hs256_token(&secret));
    assert!(from_secret(&secret[1..]).unwrap_err().contains("at least 32 bytes"));
    assert!(from_secret(CERTIFICATE).unwrap_err().contains("holds a PEM key"));
}

#[test]
fn a_public_key_does_not_serve_as_an_hmac_secret() {
    assert!(!verifies(&from_pem(CERTIFICATE).unwrap(), &hs256_token(CERTIFICATE)));
}

/// A key already refuses the algorithms of other families, so the test calls the signature check directly.
#[test]
fn a_signature_is_valid_only_with_an_algorithm_of_the_keys_family() {
    let message = b"header.claims";
    let secret = "s".repeat(32);
    let hmac = |secret: &[u8]| sign_hs256(secret, message).as_ref().to_vec();
    let mut rsa_tag = vec![0; 256];
    rsa_pair().sign(&signature::RSA_PKCS1_SHA256, &SystemRandom::new(), message, &mut rsa_tag).unwrap();

    for (keys, tag, expected) in [
        (from_secret(&secret).unwrap(), hmac(secret.as_bytes()), Some(Algorithm::HS256)),
        (from_pem(CERTIFICATE).unwrap(), rsa_tag, Some(Algorithm::RS256)),
        (read_key_set(&KEY.jwk()), KEY.pair().sign(message).as_ref().to_vec(), Some(Algorithm::EdDSA)),
        (read_key_set(&KEY.jwk()), hmac(KEY.pair().public_key().as_ref()), None),
    ] {
        for name in "HS256 HS384 HS512 RS256 RS384 RS512 PS256 PS384 PS512 ES256 ES384 EdDSA".split(' ') {
            let algorithm = name.parse().unwrap();
            let is_accepted = is_valid(&keys[0].key, algorithm, message, &tag);

            assert_eq!(is_accepted, Some(algorithm) == expected, "{name} for {expected:?}");
        }
    }
}

#[test]
fn a_pem_file_gives_its_public_keys_or_else_its_certificates_without_their_issuers() {
    let public = public_key_pem(&alg_id::ED25519, KEY.pair().public_key().as_ref());
    let read = |blocks: &[&str]| from_pem(&blocks.concat()).unwrap();

    assert_verifies_only_unaltered(&read(&[&public]), &KEY.sign(&json!({})));
    assert_eq!(read(&[CERTIFICATE, &public]), read(&[&public]));
    assert_eq!(read(&[CERTIFICATE, CA, RSA_KEY]), read(&[CERTIFICATE]));
    assert_eq!(read(&[CA]).len(), 1, "a self-signed certificate may sign tokens");
}

#[test]
fn joined_pem_files_give_every_key_that_is_not_commented_out() {
    let [first, second] = [7, 8].map(|byte| public_key_pem(&alg_id::ED25519, &[byte; 32]));
    let both = [&first, &second].map(|pem| from_pem(pem).unwrap()).concat();
    for text in [
        format!("{}{second}", first.trim_end()),
        format!("\u{feff}{first}\u{feff}{second}"),
        format!("\u{feff}{}\u{feff}{}", first.trim_end(), second.replace('\n', "\r\n")),
        format!("Keys begin with -----BEGIN PUBLIC KEY-----\n{first}{second}---\n"),
    ] {
        assert_eq!(from_pem(&text).unwrap(), both, "{text}");
    }
    for mark in ["#", "\u{feff}#", "// ", ";", "REVOKED ", "-", "-----", "  "] {
        let on_every_line = second.replace('\n', &format!("\n{mark}"));
        for text in [format!("{first}{mark}{second}"), format!("{first}{mark}{on_every_line}")] {
            assert_eq!(from_pem(&text).unwrap(), both[..1], "{text}");
        }
    }
    assert_eq!(from_pem(&format!("{}#{second}", first.trim_end())).unwrap(), both[..1]);
}

#[test]
fn a_pem_file_without_a_usable_key_is_an_error() {
    let short_point = public_key_pem(&alg_id::ED25519, &[7; 31]);
    let other_curve = public_key_pem(&alg_id::ECDSA_P521, &[4; 65]);

    for text in ["", RSA_KEY, &CERTIFICATE[..100], &short_point, &other_curve] {
        assert!(from_pem(text).is_err(), "{text}");
    }
}

#[test]
fn a_key_set_may_hold_certificates() {
    let token = rsa_token("RS256", &signature::RSA_PKCS1_SHA256);
    let der = STANDARD.encode(CertificateDer::from_pem_slice(CERTIFICATE.as_bytes()).unwrap());

    for (set, is_verified) in [
        (json!({"kty": "RSA", "x5c": [der]}), true),
        (json!({"kty": "RSA", "n": "", "x5c": der}), true),
        (json!({"rsa": CERTIFICATE}), true),
        (json!({"other-id": CERTIFICATE}), false),
    ] {
        assert_eq!(verifies(&read_key_set(&set), &token), is_verified, "{set}");
    }
}

#[test]
fn a_jwk_is_skipped_unless_it_is_a_strong_key_for_verifying_signatures() {
    for (changes, is_read) in [
        (json!({"use": "sig"}), true),
        (json!({"use": "jwt-svid"}), true),
        (json!({"use": "enc"}), false),
        (json!({"key_ops": ["sign", "verify"]}), true),
        (json!({"key_ops": ["encrypt"]}), false),
        (json!({"use": "", "alg": "", "key_ops": []}), true),
        (json!({"alg": "RSA-OAEP"}), false),
        (json!({"alg": "HS256"}), false),
        (json!({"e": null}), false),
        (json!({"n": base64url([255; 256])}), true),
        (json!({"n": base64url([255; 255])}), false),
        (json!({"n": base64url([&[0][..], &[255; 255]].concat())}), false),
    ] {
        assert_eq!(read_key_set(&rsa_jwk(&changes)).len(), usize::from(is_read), "{changes}");
    }
}

#[test]
fn a_key_set_may_have_at_most_1000_keys() {
    let read = |count| from_jwks(format!("[{}]", vec![KEY.jwk().to_string(); count].join(",")).as_bytes());

    assert_eq!(read(1000).unwrap().len(), 1000);
    assert!(read(1001).is_err());
}

#[test]
fn a_key_file_may_be_empty_but_may_not_have_only_unusable_entries() {
    let unusable = json!({"kty": "oct", "k": "AA"});

    for (file, count) in [
        (json!({"keys": []}), Some(0)),
        (json!({"keys": [unusable, KEY.jwk()]}), Some(1)),
        (json!({"keys": [unusable]}), None),
        (unusable, None),
    ] {
        assert_eq!(from_jwks_file(&file.to_string()).ok().map(|keys| keys.len()), count, "{file}");
    }
}
