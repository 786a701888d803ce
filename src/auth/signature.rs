//! Makes and checks the signatures of JWTs with `ring`, which TLS already uses.
//!
//! `jsonwebtoken` signs and verifies only through a process-wide provider, which belongs to the host of an embedded
//! relay. Its own backends would also add a second cryptography library to the build.

use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind};
use ring::hmac;
use ring::signature::{self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm};

pub(super) fn sign_hs256(secret: &[u8], message: &[u8]) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), message)
}

/// Returns whether `tag` is the signature of `message`. An `algorithm` for another family of keys gives false.
pub(super) fn is_valid(key: &DecodingKey, algorithm: Algorithm, message: &[u8], tag: &[u8]) -> bool {
    let bytes = match key.kind() {
        DecodingKeyKind::SecretOrDer(bytes) => bytes,
        DecodingKeyKind::RsaModulusExponent { n, e } => {
            let key = RsaPublicKeyComponents { n, e };
            return rsa_parameters(algorithm).is_some_and(|parameters| key.verify(parameters, message, tag).is_ok());
        }
    };

    let scheme: &'static dyn VerificationAlgorithm = match (key.family(), algorithm) {
        (AlgorithmFamily::Hmac, Algorithm::HS256) => {
            return hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, bytes), message, tag).is_ok();
        }
        (AlgorithmFamily::Ec, Algorithm::ES256) => &signature::ECDSA_P256_SHA256_FIXED,
        (AlgorithmFamily::Ec, Algorithm::ES384) => &signature::ECDSA_P384_SHA384_FIXED,
        (AlgorithmFamily::Ed, Algorithm::EdDSA) => &signature::ED25519,
        _ => return false,
    };
    UnparsedPublicKey::new(scheme, bytes).verify(message, tag).is_ok()
}

fn rsa_parameters(algorithm: Algorithm) -> Option<&'static RsaParameters> {
    Some(match algorithm {
        Algorithm::RS256 => &signature::RSA_PKCS1_2048_8192_SHA256,
        Algorithm::RS384 => &signature::RSA_PKCS1_2048_8192_SHA384,
        Algorithm::RS512 => &signature::RSA_PKCS1_2048_8192_SHA512,
        Algorithm::PS256 => &signature::RSA_PSS_2048_8192_SHA256,
        Algorithm::PS384 => &signature::RSA_PSS_2048_8192_SHA384,
        Algorithm::PS512 => &signature::RSA_PSS_2048_8192_SHA512,
        _ => return None,
    })
}
