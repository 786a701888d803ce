//! Decides which scoped tokens are valid, both for a new request and for a connection that is already open.

use std::collections::HashMap;
use std::sync::Arc;

use super::grants::{TokenGrants, is_name};
use super::jwt::{self, TokenFault, VerifiedJwt};
use super::keys::{self, JwtKey};
use super::usage::ClientUsage;
use crate::ops::auth::{TokenHash, hash};
use crate::ops::scoped::{AuthSettings, JwtSettings, KeySource};
use crate::protocol::principal::{AccountGrant, Principal, TokenLapse};

/// The `[auth]` settings with their grants and keys parsed. The default accepts no token.
#[derive(Debug, Clone, Default)]
pub(crate) struct AccessPolicy {
    /// Looking up a hash takes the same time however much of a guessed token is right.
    named: HashMap<TokenHash, Arc<ScopedToken>>,
    jwt: Option<JwtPolicy>,
}

#[derive(Debug, Clone)]
struct JwtPolicy {
    settings: Arc<JwtSettings>,
    default_grants: TokenGrants,
    keys: Vec<JwtKey>,
}

/// An authentic token. [`AccessPolicy::check`] decides whether it is still valid.
#[derive(Debug)]
pub(crate) struct ScopedToken {
    pub(crate) principal: Arc<Principal>,
    /// Milliseconds since 1970, or `u64::MAX` for a named token.
    pub(crate) expires_ms: u64,
    grants: TokenGrants,
    proof: TokenProof,
}

#[derive(Debug)]
enum TokenProof {
    Named(TokenHash),
    /// A JWT and the settings that it was verified with.
    Jwt(Box<VerifiedJwt>, Arc<JwtSettings>),
}

impl AccessPolicy {
    /// Parses the grants and keys. An error names the place in the configuration file.
    pub(crate) fn new(settings: Option<&AuthSettings>, usage: &ClientUsage) -> Result<Self, String> {
        let Some(settings) = settings else { return Ok(Self::default()) };
        let mut named = HashMap::new();
        for token in &settings.tokens {
            let error = |problem: &str| format!("auth.token {:?}: {problem}", token.name);
            if !is_name(&token.name) {
                return Err(error("name must be 1 to 256 bytes long, without control characters"));
            }
            let grants = TokenGrants::parse(&token.grants).map_err(|problem| error(&problem))?;
            let name = Arc::from(format!("token:{}", token.name));
            let principal = Arc::new(grants.principal(Arc::clone(&name), usage.rate_of(name)));
            let scoped = ScopedToken { principal, expires_ms: u64::MAX, grants, proof: TokenProof::Named(token.hash) };
            if named.insert(token.hash, Arc::new(scoped)).is_some() {
                return Err(error(
                    "another [[auth.token]] entry has the same token; use a different token for each entry",
                ));
            }
        }
        let jwt = settings.jwt.as_ref().map(JwtPolicy::new).transpose();
        Ok(Self { named, jwt: jwt.map_err(|problem| format!("auth.jwt: {problem}"))? })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.named.is_empty() && self.jwt.is_none()
    }

    pub(crate) fn named(&self, hash: &TokenHash) -> Option<&Arc<ScopedToken>> {
        self.named.get(hash)
    }

    pub(crate) fn jwt_settings(&self) -> Option<&JwtSettings> {
        self.jwt.as_ref().map(|jwt| &*jwt.settings)
    }

    pub(crate) fn jwks_url(&self) -> Option<&str> {
        match &self.jwt_settings()?.keys {
            KeySource::Jwks(url) => Some(url),
            KeySource::PublicKeys(_) | KeySource::Secret(_) => None,
        }
    }

    pub(super) fn keys(&self) -> &[JwtKey] {
        self.jwt.as_ref().map_or(&[], |jwt| &jwt.keys)
    }

    /// Returns this policy with the keys fetched from `url`, or `None` if they change nothing.
    pub(crate) fn with_keys(&self, url: &str, keys: &[JwtKey]) -> Option<Self> {
        let mut policy = (self.jwks_url() == Some(url) && self.keys() != keys).then(|| self.clone())?;
        policy.jwt.as_mut()?.keys = keys.to_vec();
        Some(policy)
    }

    /// Keeps the keys that the previous policy fetched from the same URL.
    pub(crate) fn succeeding(self, previous: &Self) -> Self {
        previous.jwks_url().and_then(|url| self.with_keys(url, previous.keys())).unwrap_or(self)
    }

    /// Verifies a JWT. This is too slow for an event loop.
    pub(crate) fn verify(&self, token: &[u8], usage: &ClientUsage) -> Result<Arc<ScopedToken>, TokenFault> {
        let policy = self.jwt.as_ref().ok_or(TokenFault::Invalid("this relay is not configured to accept JWTs"))?;
        let jwt = jwt::verify(token, &policy.settings, &policy.keys)?;
        let (expires_ms, grants) = (jwt.expires_ms, jwt.grants.as_ref().unwrap_or(&policy.default_grants).clone());
        let account = jwt.subject.clone().filter(|_| policy.settings.devices).map(|name| {
            let signed = hash(token.rsplitn(2, |byte| *byte == b'.').last().unwrap_or(token));
            AccountGrant { name, token_id: std::array::from_fn(|index| signed[index]), expires_ms }
        });
        let name = Arc::from(format!("jwt:{}", jwt.subject.as_deref().unwrap_or_default()));
        let principal = Arc::new(Principal { account, ..grants.principal(Arc::clone(&name), usage.rate_of(name)) });
        let proof = TokenProof::Jwt(Box::new(jwt), Arc::clone(&policy.settings));
        Ok(Arc::new(ScopedToken { principal, expires_ms, grants, proof }))
    }

    /// Checks that a token, which an earlier policy may have accepted, is valid with all its grants at `now_ms`.
    pub(crate) fn check(&self, token: &ScopedToken, now_ms: u64) -> Result<(), TokenLapse> {
        if token.expires_ms <= now_ms {
            return Err(TokenLapse::Expired);
        }
        let is_covered = match &token.proof {
            TokenProof::Named(hash) => self.named(hash).ok_or(TokenLapse::Revoked)?.grants.covers(&token.grants),
            TokenProof::Jwt(jwt, then) => {
                let policy = self.jwt.as_ref().filter(|policy| policy.trusts(jwt, then)).ok_or(TokenLapse::Revoked)?;
                (jwt.grants.is_some() || policy.default_grants.covers(&token.grants))
                    && (policy.settings.devices || token.principal.account.is_none())
            }
        };
        if is_covered { Ok(()) } else { Err(TokenLapse::Narrowed) }
    }
}

impl JwtPolicy {
    fn new(settings: &Arc<JwtSettings>) -> Result<Self, String> {
        let keys = match &settings.keys {
            KeySource::Jwks(_) => Vec::new(),
            KeySource::PublicKeys(pem) => keys::from_pem(pem)?,
            KeySource::Secret(secret) => keys::from_secret(secret)?,
        };
        let default_grants =
            TokenGrants::parse(&settings.default_grants).map_err(|problem| format!("default-grants: {problem}"))?;
        Ok(Self { settings: Arc::clone(settings), default_grants, keys })
    }

    fn trusts(&self, jwt: &VerifiedJwt, then: &JwtSettings) -> bool {
        let now = &self.settings;
        (&now.issuer, &now.audience) == (&then.issuer, &then.audience)
            && self.keys.iter().any(|key| key.fingerprint == jwt.key)
            && jwt.subject.as_ref().is_none_or(|subject| !now.revoked_subjects.contains(subject))
            && jwt.id.as_ref().is_none_or(|id| !now.revoked_ids.contains(id))
    }
}
