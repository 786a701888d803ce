//! Connects `jsonwebtoken` to `ring`, which TLS already uses. The crate's own backends would add a second
//! cryptography library to the build.

use jsonwebtoken::crypto::{CryptoProvider, JwtSigner, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::signature::{Error, Signer, Verifier};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind};
use ring::hmac;
use ring::signature::{self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm};

static PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |algorithm, key| match algorithm {
        Algorithm::HS256 => Ok(Box::new(HmacSigner(hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes())))),
        _ => Err(ErrorKind::InvalidAlgorithm.into()),
    },
    verifier_factory: |algorithm, key| Ok(Box::new(RingVerifier(*algorithm, key.clone()))),
    // Only needed to convert private keys to JWKs.
    key_utils: KeyUtils::new_unimplemented(),
};

pub(super) fn install_provider() {
    let _already_installed = PROVIDER.install_default();
}

struct HmacSigner(hmac::Key);

impl Signer<Vec<u8>> for HmacSigner {
    fn try_sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        Ok(hmac::sign(&self.0, message).as_ref().to_vec())
    }
}

impl JwtSigner for HmacSigner {
    fn algorithm(&self) -> Algorithm {
        Algorithm::HS256
    }
}

struct RingVerifier(Algorithm, DecodingKey);

impl Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], tag: &Vec<u8>) -> Result<(), Error> {
        let Self(algorithm, key) = self;
        let bytes = match key.kind() {
            DecodingKeyKind::SecretOrDer(bytes) => bytes,
            DecodingKeyKind::RsaModulusExponent { n, e } => {
                let key = RsaPublicKeyComponents { n, e };
                return key.verify(rsa_parameters(*algorithm)?, message, tag).map_err(|_| Error::new());
            }
        };
        let scheme: &'static dyn VerificationAlgorithm = match (key.family(), algorithm) {
            (AlgorithmFamily::Hmac, Algorithm::HS256) => {
                return hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, bytes), message, tag).map_err(|_| Error::new());
            }
            (AlgorithmFamily::Ec, Algorithm::ES256) => &signature::ECDSA_P256_SHA256_FIXED,
            (AlgorithmFamily::Ec, Algorithm::ES384) => &signature::ECDSA_P384_SHA384_FIXED,
            (AlgorithmFamily::Ed, Algorithm::EdDSA) => &signature::ED25519,
            _ => return Err(Error::new()),
        };
        UnparsedPublicKey::new(scheme, bytes).verify(message, tag).map_err(|_| Error::new())
    }
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

fn rsa_parameters(algorithm: Algorithm) -> Result<&'static RsaParameters, Error> {
    Ok(match algorithm {
        Algorithm::RS256 => &signature::RSA_PKCS1_2048_8192_SHA256,
        Algorithm::RS384 => &signature::RSA_PKCS1_2048_8192_SHA384,
        Algorithm::RS512 => &signature::RSA_PKCS1_2048_8192_SHA512,
        Algorithm::PS256 => &signature::RSA_PSS_2048_8192_SHA256,
        Algorithm::PS384 => &signature::RSA_PSS_2048_8192_SHA384,
        Algorithm::PS512 => &signature::RSA_PSS_2048_8192_SHA512,
        _ => return Err(Error::new()),
    })
}
