//! Decodes, verifies and signs JWTs. Expiry and revocation can change later, so `policy.rs` checks those.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::Algorithm;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::claims::JwtClaims;
use super::grants::is_valid_name;
use super::keys::{self, JwtKey};
use super::signature;
use crate::ops::auth::{JWT_BYTES_MAX, TokenHash};
use crate::ops::metrics::TokenRefusal;
use crate::protocol::principal::TokenLapse;
use crate::wire::json::{self, Kind};

/// How far the issuer's clock may be ahead for `nbf`. `exp` has no tolerance.
const NBF_LEEWAY_MS: u64 = 60_000;
/// The most keys that are tried for one token, which limits the cost of a token without a `kid`.
const CANDIDATES_MAX: usize = 100;
const LOGOUT_EVENT: &str = "http://schemas.openid.net/event/backchannel-logout";
const HS256_HEADER: &str = r#"{"typ":"JWT","alg":"HS256"}"#;

const MALFORMED_HEADER: TokenError =
    malformed("the JWT's header must be a JSON object in unpadded base64url, with strings in alg, kid and typ");
const MALFORMED_CLAIMS: TokenError = malformed("the JWT's claims must be a JSON object in unpadded base64url");
const REPEATED_CLAIM: TokenError = malformed("the JWT repeats one of the claims exp, nbf, sub, jti, cnf and events");
const MALFORMED_TIME: TokenError = malformed("the JWT's exp and nbf claims must be numbers of seconds since 1970");
const MALFORMED_NAME: TokenError = malformed("the JWT's sub and jti claims must be strings");
const UNSUPPORTED_ALGORITHM: TokenError = malformed("the JWT is unsigned, or its algorithm (alg) is not supported");
const UNKNOWN_KEY: TokenError =
    TokenError::Invalid(TokenRefusal::UnknownKey, "the JWT's key is unknown: no configured key matches its kid header");

const fn malformed(reason: &'static str) -> TokenError {
    TokenError::Invalid(TokenRefusal::Malformed, reason)
}

/// Why a token is not accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TokenError {
    Invalid(TokenRefusal, &'static str),
    /// The token cannot be checked now. The client should retry after this many seconds.
    Unavailable(&'static str, u64),
}

impl TokenError {
    pub(crate) const fn reason(self) -> &'static str {
        let (Self::Invalid(_, reason) | Self::Unavailable(reason, _)) = self;
        reason
    }

    pub(crate) const fn metric_label(self) -> TokenRefusal {
        match self {
            Self::Invalid(label, _) => label,
            Self::Unavailable(..) => TokenRefusal::Unavailable,
        }
    }

    /// Returns whether a newer key set could make the token valid.
    pub(super) const fn may_need_newer_keys(self) -> bool {
        matches!(self.metric_label(), TokenRefusal::UnknownKey | TokenRefusal::Signature)
    }
}

impl From<TokenLapse> for TokenError {
    fn from(lapse: TokenLapse) -> Self {
        let label = if lapse == TokenLapse::Expired { TokenRefusal::Expired } else { TokenRefusal::Revoked };
        Self::Invalid(label, lapse.as_str())
    }
}

#[derive(Deserialize)]
struct JwtHeader {
    alg: String,
    kid: Option<String>,
    typ: Option<String>,
    /// Extensions that a reader must understand. The relay understands none.
    crit: Option<IgnoredAny>,
}

/// A JWT whose signature has not been checked. Nothing in it can be trusted yet.
#[derive(Debug)]
pub(super) struct UnverifiedJwt<'a> {
    /// The encoded header and claims, which the signature covers.
    pub(super) message: &'a str,
    signature: &'a str,
    pub(super) algorithm: Algorithm,
    pub(super) key_id: Option<String>,
    media_type: String,
    payload: Vec<u8>,
}

/// The content of a JWT with a valid signature.
#[derive(Debug)]
pub(super) struct VerifiedJwt {
    pub(super) expires_ms: u64,
    pub(super) subject: Option<String>,
    pub(super) id: Option<String>,
    /// The claims as JSON. They are kept so that a reload can apply new rules to them.
    pub(super) payload: Vec<u8>,
    /// The fingerprint of the key that verified it.
    pub(super) key: TokenHash,
}

/// Returns whether a token is meant as a JWT: it has three parts, or several of which the first encodes JSON.
pub(crate) fn is_jwt(token: &[u8]) -> bool {
    let dots = memchr::memchr_iter(b'.', token).count();
    dots == 2 || (dots > 0 && token.starts_with(b"eyJ"))
}

/// Checks that a token has the three parts and the size of a signed JWT.
pub(crate) fn check_parts_and_size(token: &[u8]) -> Result<(), TokenError> {
    match memchr::memchr_iter(b'.', token).count() {
        2 if token.len() <= JWT_BYTES_MAX => Ok(()),
        2 => Err(malformed("the JWT is larger than 16 KiB; let its issuer include fewer claims, such as groups")),
        4 => Err(malformed("the JWT is encrypted (JWE); send a signed JWT")),
        _ => Err(malformed("the JWT must have three dot-separated parts; it may be truncated")),
    }
}

/// Decodes the header (0) or the claims (1) without verifying them.
pub(crate) fn decode_unverified_part(token: &[u8], index: usize) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(token.split(|byte| *byte == b'.').nth(index)?).ok()
}

impl<'a> UnverifiedJwt<'a> {
    pub(super) fn decode(token: &'a [u8]) -> Result<Self, TokenError> {
        let mut header = decode_unverified_part(token, 0).ok_or(MALFORMED_HEADER)?;
        let payload = decode_unverified_part(token, 1).ok_or(MALFORMED_CLAIMS)?;
        let parts = str::from_utf8(token).ok().and_then(|text| text.rsplit_once('.'));
        let (message, signature) = parts.ok_or(malformed("the JWT is not text"))?;
        // The scanner limits the nesting depth, which deserializing does not.
        json::scan(&header).ok().filter(|header| header.root.kind == Kind::Object).ok_or(MALFORMED_HEADER)?;
        let header: JwtHeader = simd_json::from_slice(&mut header).map_err(|_| MALFORMED_HEADER)?;
        if header.crit.is_some() {
            return Err(malformed("the JWT's header demands an extension (crit), and the relay supports none"));
        }

        let algorithm = keys::parse_algorithm(&header.alg).ok_or(UNSUPPORTED_ALGORITHM)?;
        let key_id = header.kid.filter(|id| !id.is_empty());
        let media_type = header.typ.unwrap_or_default();
        Ok(Self { message, signature, algorithm, key_id, media_type, payload })
    }

    pub(super) fn claims(&self) -> Result<JwtClaims<'_>, TokenError> {
        JwtClaims::parse(&self.payload).ok_or(MALFORMED_CLAIMS)
    }

    /// Returns a claim that holds a time, in milliseconds since 1970.
    pub(super) fn time_claim_ms(&self, name: &str) -> Result<Option<u64>, TokenError> {
        let Some(claim) = self.claims()?.find_non_null(name).map_err(|_| REPEATED_CLAIM)? else { return Ok(None) };
        let seconds = claim.text.parse::<f64>().ok().filter(|seconds| *seconds >= 0.0).ok_or(MALFORMED_TIME)?;
        Ok(Some((seconds * 1000.0) as u64))
    }

    /// Checks the signature, and the claims whose meaning no setting affects.
    pub(super) fn verify(&self, keys: &[JwtKey], now_ms: u64) -> Result<VerifiedJwt, TokenError> {
        let invalid = |label, reason| Err(TokenError::Invalid(label, reason));
        let key = self.find_signing_key(keys)?.fingerprint;
        let claims = self.claims()?;
        let present = |name| claims.find_non_null(name).map_err(|_| REPEATED_CLAIM);
        let text =
            |name| present(name)?.map(|claim| claim.string().map(String::from).ok_or(MALFORMED_NAME)).transpose();

        if self.media_type.to_ascii_lowercase().ends_with("logout+jwt")
            || present("events")?.is_some_and(|events| events.member(LOGOUT_EVENT).is_some())
        {
            return invalid(TokenRefusal::Kind, "the JWT is a logout token; send an access token or an ID token");
        }
        if present("cnf")?.is_some() {
            let reason = "the JWT is bound to a key (cnf), which the relay cannot check; send a bearer token";
            return invalid(TokenRefusal::Kind, reason);
        }

        let Some(expires_ms) = self.time_claim_ms("exp")? else {
            return invalid(TokenRefusal::Malformed, "the JWT must have an exp claim");
        };
        if self.time_claim_ms("nbf")?.is_some_and(|start_ms| start_ms > now_ms + NBF_LEEWAY_MS) {
            return invalid(TokenRefusal::NotYetValid, "the JWT is not valid yet: its nbf claim is in the future");
        }

        let subject = text("sub")?;
        if subject.as_deref().is_some_and(|subject| !is_valid_name(subject)) {
            let reason = "the JWT's sub claim must be 1 to 256 bytes long, without control characters";
            return invalid(TokenRefusal::Malformed, reason);
        }

        Ok(VerifiedJwt { expires_ms, subject, id: text("jti")?, payload: self.payload.clone(), key })
    }

    /// Returns the key that made the signature.
    fn find_signing_key<'k>(&self, keys: &'k [JwtKey]) -> Result<&'k JwtKey, TokenError> {
        let tag = URL_SAFE_NO_PAD.decode(self.signature);
        let named = || keys.iter().filter(|key| key.id.is_none() || self.key_id.is_none() || key.id == self.key_id);
        let has_signed = |key: &&JwtKey| {
            tag.as_ref().is_ok_and(|tag| signature::is_valid(&key.key, self.algorithm, self.message.as_bytes(), tag))
        };
        let candidates = || named().filter(|key| key.allows_algorithm(self.algorithm));
        let signer = candidates().take(CANDIDATES_MAX).find(has_signed);
        signer.ok_or_else(|| {
            let reason = match candidates().count() {
                _ if named().next().is_none() => return UNKNOWN_KEY,
                0 => "the JWT's algorithm (alg) does not match the configured key",
                _ if tag.is_err() => "the JWT's signature is truncated, or is not in unpadded base64url",
                1..=CANDIDATES_MAX => "the JWT's signature does not match the configured key",
                _ => "the JWT's signature matches none of the first 100 keys; its kid header must select a key",
            };
            TokenError::Invalid(TokenRefusal::Signature, reason)
        })
    }
}

/// Signs claims with HS256.
pub(crate) fn sign(claims: &impl Serialize, secret: &str) -> Result<String, simd_json::Error> {
    let header = URL_SAFE_NO_PAD.encode(HS256_HEADER);
    let payload = URL_SAFE_NO_PAD.encode(simd_json::to_vec(claims)?);
    let message = format!("{header}.{payload}");

    let tag = signature::sign_hs256(secret.as_bytes(), message.as_bytes());
    Ok(format!("{message}.{}", URL_SAFE_NO_PAD.encode(tag)))
}
