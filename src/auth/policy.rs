//! Decides which scoped tokens are valid, both for a new request and for a connection that is already open.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use jsonwebtoken::AlgorithmFamily;

use super::claim_rules::{self, Trace};
use super::claims::JwtClaims;
use super::client_usage::ClientUsage;
use super::grants::{TokenGrants, is_valid_name};
use super::issuer::IssuerPolicy;
use super::jwt::{TokenError, UnverifiedJwt, VerifiedJwt};
use super::keys::JwtKey;
use crate::ops::auth::{TokenHash, hash_token};
use crate::ops::auth_settings::{ANONYMOUS, AuthSettings, JwtSettings, KeyLocation, RemoteKeys};
use crate::ops::metrics::TokenRefusal;
use crate::protocol::principal::{AccountGrant, Principal, TokenLapse};

const UNKNOWN_ISSUER: TokenError =
    TokenError::Invalid(TokenRefusal::Issuer, "the JWT's issuer (iss) is missing or is not a configured issuer");

/// The `[auth]` settings with their grants and keys parsed. The default accepts no token.
#[derive(Debug, Clone, Default)]
pub(crate) struct AccessPolicy {
    /// Looking up a hash takes the same time however much of a guessed token is right.
    named: HashMap<TokenHash, Arc<ScopedToken>>,
    issuers: Vec<IssuerPolicy>,
    /// Stands in for the token of a client that presents none.
    anonymous: Option<Arc<ScopedToken>>,
}

/// An authentic token. [`AccessPolicy::check_token_still_valid`] decides whether it is still valid.
#[derive(Debug)]
pub(crate) struct ScopedToken {
    pub(crate) principal: Arc<Principal>,
    /// Milliseconds since 1970, or `u64::MAX` unless it is a JWT.
    pub(crate) expires_ms: u64,
    grants: TokenGrants,
    proof: TokenProof,
}

#[derive(Debug)]
enum TokenProof {
    Anonymous,
    Named(TokenHash),
    Jwt(Box<JwtProof>),
}

#[derive(Debug)]
struct JwtProof {
    jwt: VerifiedJwt,
    /// The token's `iss`, or else its SPIFFE trust domain.
    issuer: String,
    /// The latest [`IssuerPolicy::mapping_id`] that is known to give the token all its grants.
    mapping_id: AtomicU64,
}

/// What an unverified token claims about its key.
#[derive(Debug)]
pub(super) struct KeyLookup {
    pub(super) key_id: Option<String>,
    pub(super) issued_ms: Option<u64>,
}

impl ScopedToken {
    /// Returns the size of the grants as JSON. Rules can make them much larger than the token.
    pub(crate) fn grants_json_size(&self) -> usize {
        self.grants.bytes
    }
}

impl AccessPolicy {
    /// Parses the grants and keys. An error names the place in the configuration file.
    pub(crate) fn new(settings: Option<&AuthSettings>, usage: &ClientUsage) -> Result<Self, String> {
        let Some(settings) = settings else { return Ok(Self::default()) };
        let mut named = HashMap::new();
        for token in &settings.tokens {
            let error = |problem: &str| format!("auth.token {:?}: {problem}", token.name);
            if !is_valid_name(&token.name) {
                return Err(error("name must be 1 to 256 bytes long, without control characters"));
            }
            let grants = TokenGrants::parse(&token.grants).map_err(|problem| error(&problem))?;
            let name = format!("token:{}", token.name);
            let principal = Arc::new(grants.to_principal(usage.principals.usage_for_principal(&name)));
            let scoped = ScopedToken { principal, expires_ms: u64::MAX, grants, proof: TokenProof::Named(token.hash) };
            if named.insert(token.hash, Arc::new(scoped)).is_some() {
                return Err(error(
                    "another [[auth.token]] entry has the same token; use a different token for each entry",
                ));
            }
        }
        let issuer = |settings: &Arc<JwtSettings>| {
            IssuerPolicy::new(settings).map_err(|problem| format!("auth.jwt {:?}: {problem}", settings.issuer))
        };
        let anonymous = settings.anonymous.as_deref().map(TokenGrants::parse_anonymous).transpose();
        let anonymous = anonymous.map_err(|problem| format!("auth.anonymous: read: {problem}"))?.map(|grants| {
            let principal = Arc::new(grants.to_principal(usage.principals.usage_for_principal(ANONYMOUS)));
            Arc::new(ScopedToken { principal, expires_ms: u64::MAX, grants, proof: TokenProof::Anonymous })
        });
        Ok(Self { named, issuers: settings.issuers.iter().map(issuer).collect::<Result<_, _>>()?, anonymous })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.named.is_empty() && self.issuers.is_empty() && self.anonymous.is_none()
    }

    pub(crate) fn anonymous_token(&self) -> Option<&Arc<ScopedToken>> {
        self.anonymous.as_ref()
    }

    pub(crate) fn find_named_token(&self, hash: &TokenHash) -> Option<&Arc<ScopedToken>> {
        self.named.get(hash)
    }

    pub(crate) fn issuers(&self) -> &[IssuerPolicy] {
        &self.issuers
    }

    /// Returns the keys that were last fetched from a location.
    pub(super) fn fetched_keys(&self, location: &KeyLocation) -> Option<&[JwtKey]> {
        let is_there = |issuer: &&IssuerPolicy| issuer.remote_keys().is_some_and(|remote| remote.location == *location);
        self.issuers.iter().find(is_there).map(|issuer| &issuer.keys[..])
    }

    /// Returns this policy with `keys` for the issuers that fetch from `remote`, or `None` if nothing changes.
    pub(crate) fn with_keys(&self, remote: &RemoteKeys, keys: &[JwtKey]) -> Option<Self> {
        let is_outdated =
            |issuer: &IssuerPolicy| issuer.remote_keys().is_some_and(|own| **own == *remote) && issuer.keys != keys;
        let mut policy = self.issuers.iter().any(is_outdated).then(|| self.clone())?;
        for issuer in policy.issuers.iter_mut().filter(|issuer| is_outdated(issuer)) {
            issuer.keys = keys.to_vec();
        }
        Some(policy)
    }

    /// Keeps the keys that the previous policy fetched from the same locations.
    pub(super) fn inherit_fetched_keys(mut self, previous: &Self) -> Self {
        for issuer in &mut self.issuers {
            if let Some(keys) = issuer.remote_keys().and_then(|remote| previous.fetched_keys(&remote.location)) {
                issuer.keys = keys.to_vec();
            }
        }
        self
    }

    /// Returns how to fetch the keys of the issuer that a token names.
    pub(crate) fn remote_keys_for_token(&self, token: &[u8]) -> Option<&Arc<RemoteKeys>> {
        self.find_issuer(UnverifiedJwt::decode(token).ok()?.claims().ok()?)?.0.remote_keys()
    }

    /// Returns where to look for a token's key, unless no fetched key could make the token valid.
    pub(super) fn remote_key_lookup_for_token(
        &self,
        token: &[u8],
        now_ms: u64,
    ) -> Option<(&Arc<RemoteKeys>, KeyLookup)> {
        let jwt = UnverifiedJwt::decode(token).ok()?;
        let expires_ms = jwt.time_claim_ms("exp").ok()??;
        let issued_ms = jwt.time_claim_ms("iat").ok().flatten();
        if expires_ms <= now_ms || AlgorithmFamily::Hmac.algorithms().contains(&jwt.algorithm) {
            return None;
        }
        Some((self.remote_keys_for_token(token)?, KeyLookup { key_id: jwt.key_id, issued_ms }))
    }

    /// Verifies a JWT and computes its grants. This is too slow for an event loop.
    pub(crate) fn verify_jwt(
        &self,
        token: &[u8],
        usage: &ClientUsage,
        now_ms: u64,
        trace: &mut Trace<'_>,
    ) -> Result<Arc<ScopedToken>, TokenError> {
        let unverified = UnverifiedJwt::decode(token)?;
        let claims = unverified.claims()?;
        let (issuer, iss) = self.find_issuer(claims).ok_or(UNKNOWN_ISSUER)?;
        let jwt = unverified.verify(&issuer.keys, now_ms)?;
        let grants = claim_rules::grants_for_claims(&issuer.settings.claims, claims, trace)?;

        let expires_ms = jwt.expires_ms;
        let account = self.account_name(issuer, &jwt).map(|name| {
            trace(format_args!("device account: {name}"));
            let signed = hash_token(unverified.message.as_bytes());
            let issued_ms = unverified.time_claim_ms("iat").ok().flatten();
            let jwt_id = jwt.id.clone();
            AccountGrant { name, token_id: std::array::from_fn(|index| signed[index]), expires_ms, issued_ms, jwt_id }
        });

        let subject = jwt.subject.as_deref().unwrap_or_default();
        let name = format!("{}{subject}", issuer.settings.principal_prefix);
        let principal =
            Arc::new(Principal { account, ..grants.to_principal(usage.principals.usage_for_principal(&name)) });
        let proof = JwtProof { jwt, issuer: iss.to_owned(), mapping_id: AtomicU64::new(issuer.mapping_id) };
        Ok(Arc::new(ScopedToken { principal, expires_ms, grants, proof: TokenProof::Jwt(Box::new(proof)) }))
    }

    /// Checks that a token, which an earlier policy may have accepted, is valid with all its grants at `now_ms`.
    pub(crate) fn check_token_still_valid(&self, token: &ScopedToken, now_ms: u64) -> Result<(), TokenLapse> {
        if token.expires_ms <= now_ms {
            return Err(TokenLapse::Expired);
        }
        let is_covered = match &token.proof {
            TokenProof::Anonymous => {
                self.anonymous_token().ok_or(TokenLapse::Revoked)?.grants.is_superset_of(&token.grants)
            }
            TokenProof::Named(hash) => {
                self.find_named_token(hash).ok_or(TokenLapse::Revoked)?.grants.is_superset_of(&token.grants)
            }
            TokenProof::Jwt(proof) => self.jwt_keeps_grants_and_account(token, proof).ok_or(TokenLapse::Revoked)?,
        };
        if is_covered { Ok(()) } else { Err(TokenLapse::Narrowed) }
    }

    /// Returns whether a JWT still has its grants and its account, or `None` if it is no longer accepted.
    fn jwt_keeps_grants_and_account(&self, token: &ScopedToken, proof: &JwtProof) -> Option<bool> {
        let is_named = |issuer: &&IssuerPolicy| issuer.settings.issuer_names().any(|name| name == proof.issuer);
        let issuer = self.issuers.iter().find(is_named).filter(|issuer| issuer.still_trusts_jwt(&proof.jwt))?;
        if proof.mapping_id.load(Ordering::Relaxed) != issuer.mapping_id {
            let claims = JwtClaims::parse(&proof.jwt.payload)?;
            if !claim_rules::grants_for_claims(&issuer.settings.claims, claims, &mut |_| {})
                .ok()?
                .is_superset_of(&token.grants)
            {
                return Some(false);
            }
            proof.mapping_id.store(issuer.mapping_id, Ordering::Relaxed);
        }
        let account = token.principal.account.as_ref();
        Some(account.is_none_or(|account| self.account_name(issuer, &proof.jwt).as_ref() == Some(&account.name)))
    }

    /// Returns the issuer that the claims name, and the name that they use for it.
    fn find_issuer(&self, claims: JwtClaims<'_>) -> Option<(&IssuerPolicy, &str)> {
        let mut named = claims.scalar_values("iss");
        if matches!(claims.find_non_null("iss"), Ok(None)) {
            // A SPIFFE token needs no `iss`. Its issuer is the trust domain in its subject.
            named.extend(
                claims
                    .scalar_values("sub")
                    .first()
                    .and_then(|id| spiffe_trust_domain(id))
                    .map(|domain| domain.to_owned().into()),
            );
        }
        self.issuers.iter().find_map(|issuer| {
            Some((issuer, issuer.settings.issuer_names().find(|name| named.iter().any(|own| own == name))?))
        })
    }

    /// Returns the device account that a JWT signs in to. No `sub` can reach another issuer's accounts.
    fn account_name(&self, issuer: &IssuerPolicy, jwt: &VerifiedJwt) -> Option<String> {
        let name = format!("{}{}", issuer.settings.account_prefix.as_ref()?, jwt.subject.as_ref()?);
        let is_own = self.find_account_issuer(&name).is_some_and(|(owner, _)| owner.issuer == issuer.settings.issuer);
        (is_own && is_valid_name(&name)).then_some(name)
    }

    /// Returns the issuer with the longest prefix of an account's name, and the `sub` that follows that prefix.
    fn find_account_issuer<'a>(&self, account: &'a str) -> Option<(&JwtSettings, &'a str)> {
        self.issuers
            .iter()
            .filter_map(|issuer| {
                Some((&*issuer.settings, account.strip_prefix(issuer.settings.account_prefix.as_deref()?)?))
            })
            .min_by_key(|(_, subject)| subject.len())
    }

    /// Returns whether an earlier sign-in to an account, with a JWT that had this `jti`, has not been revoked since.
    pub(crate) fn allows_account(&self, account: &str, jwt_id: Option<&str>) -> bool {
        self.find_account_issuer(account).is_some_and(|(owner, subject)| {
            !owner.revoked_subjects.contains(subject) && jwt_id.is_none_or(|id| !owner.revoked_ids.contains(id))
        })
    }
}

/// Returns the start of a SPIFFE ID that names its trust domain, such as `spiffe://example.org`.
fn spiffe_trust_domain(id: &str) -> Option<&str> {
    let path = id.strip_prefix("spiffe://")?.trim_start_matches(|c| c != '/');
    id.strip_suffix(path)
}
