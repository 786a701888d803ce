//! Verifies and signs JWTs. Expiry and revocation can change later, so `policy.rs` checks those.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, EncodingKey, Header, Validation};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::crypto;
use super::grants::{TokenGrants, is_name};
use super::keys::JwtKey;
use crate::ops::auth::{JWT_BYTES_MAX, TokenHash};
use crate::ops::scoped::JwtSettings;
use crate::wire::json;

/// How far the issuer's clock may be ahead for `nbf`. `exp` has no tolerance.
const NBF_LEEWAY_SECONDS: u64 = 60;
const MALFORMED: TokenFault = TokenFault::Invalid("the JWT is malformed or its algorithm is not supported");

/// Why a token is not accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TokenFault {
    Invalid(&'static str),
    /// No key has the token's `kid`. A JWKS fetch may find one.
    UnknownKey,
    /// The token cannot be checked now.
    Unavailable(&'static str),
}

impl TokenFault {
    pub(crate) const fn reason(self) -> &'static str {
        match self {
            Self::Invalid(reason) | Self::Unavailable(reason) => reason,
            Self::UnknownKey => "the JWT's key is unknown: no configured key matches its kid header",
        }
    }
}

#[derive(Deserialize)]
struct JwtClaims {
    exp: Option<f64>,
    sub: Option<String>,
    jti: Option<String>,
    aep: Option<IgnoredAny>,
}

/// The content of a JWT whose signature, issuer and audience are right.
#[derive(Debug)]
pub(super) struct VerifiedJwt {
    pub(super) expires_ms: u64,
    pub(super) subject: Option<String>,
    pub(super) id: Option<String>,
    pub(super) grants: Option<TokenGrants>,
    /// The fingerprint of the key that verified it.
    pub(super) key: TokenHash,
}

/// Returns whether a token has the three parts and the size of a JWT.
pub(crate) fn is_jwt(token: &[u8]) -> bool {
    token.len() <= JWT_BYTES_MAX && memchr::memchr_iter(b'.', token).count() == 2
}

/// Decodes the header (0) or the claims (1) without verifying them.
pub(crate) fn part(token: &[u8], index: usize) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(token.split(|byte| *byte == b'.').nth(index)?).ok()
}

pub(super) fn verify(token: &[u8], settings: &JwtSettings, keys: &[JwtKey]) -> Result<VerifiedJwt, TokenFault> {
    crypto::install();
    let id = jsonwebtoken::decode_header(token).map_err(|_| MALFORMED)?.kid;
    let mut fault = TokenFault::UnknownKey;
    for key in keys.iter().filter(|key| key.id.is_none() || id.is_none() || key.id == id) {
        let mut validation = Validation::new(key.algorithm);
        validation.set_required_spec_claims(&["exp", "iss", "aud"]);
        validation.set_issuer(&[&settings.issuer]);
        validation.set_audience(&[&settings.audience]);
        (validation.validate_exp, validation.validate_nbf, validation.leeway) = (false, true, NBF_LEEWAY_SECONDS);
        let error = match jsonwebtoken::decode(token, &key.key, &validation) {
            Ok(decoded) => return content(token, decoded.claims, key),
            Err(error) => error,
        };
        return Err(TokenFault::Invalid(match error.kind() {
            ErrorKind::InvalidSignature | ErrorKind::InvalidAlgorithm => {
                fault = TokenFault::Invalid("the JWT's signature or algorithm does not match the configured key");
                continue;
            }
            ErrorKind::MissingRequiredClaim(_) => "the JWT must have the claims exp, iss and aud",
            ErrorKind::InvalidIssuer => "the JWT's issuer (iss) differs from the configured issuer",
            ErrorKind::InvalidAudience => "the JWT's audience (aud) does not include the configured audience",
            ErrorKind::ImmatureSignature => "the JWT is not valid yet: its nbf claim is in the future",
            _ => MALFORMED.reason(),
        }));
    }
    Err(fault)
}

fn content(token: &[u8], claims: JwtClaims, key: &JwtKey) -> Result<VerifiedJwt, TokenFault> {
    if claims.sub.as_deref().is_some_and(|subject| !is_name(subject)) {
        return Err(TokenFault::Invalid("the JWT's sub claim must be 1 to 256 bytes long, without control characters"));
    }
    // The grants are read from the original text, in which `null` and repeated members are still visible.
    let payload = part(token, 1).ok_or(MALFORMED)?;
    let grants = match json::scan(&payload).map_err(|_| MALFORMED)?.root.member("aep") {
        Some(claim) => Some(
            TokenGrants::parse(claim.text)
                .map_err(|_| TokenFault::Invalid("the permissions in the JWT's aep claim are malformed"))?,
        ),
        None if claims.aep.is_some() => return Err(MALFORMED),
        None => None,
    };
    let expires_ms = (claims.exp.ok_or(MALFORMED)? * 1000.0) as u64;
    Ok(VerifiedJwt { expires_ms, subject: claims.sub, id: claims.jti, grants, key: key.fingerprint })
}

/// Signs claims with HS256.
pub(crate) fn sign(claims: &impl Serialize, secret: &str) -> Result<String, jsonwebtoken::errors::Error> {
    crypto::install();
    jsonwebtoken::encode(&Header::new(Algorithm::HS256), claims, &EncodingKey::from_secret(secret.as_bytes())?)
}
