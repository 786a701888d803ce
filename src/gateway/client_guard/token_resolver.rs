//! Resolves scoped tokens on one core without blocking it.
//!
//! A request with an uncached JWT is deferred. When the verifier replies, the engine presents the request again.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, OnceLock};

use crossbeam_channel::{Receiver, Sender, unbounded};

use crate::auth::jwt::{TokenError, check_parts_and_size, is_jwt};
use crate::auth::policy::{AccessPolicy, ScopedToken};
use crate::auth::verifier::VerifyQueue;
use crate::auth::{Authority, Verification, VerifyJob};
use crate::engine::service::{ConnId, CoreId, Outbox};
use crate::ops::auth::{TokenHash, hash_token};
use crate::ops::metrics::TokenRefusal;
use crate::protocol::moment::unix_millis;

/// The maximum total bytes of the JWTs and grants that a core caches. The cache is emptied when an entry would exceed
/// it.
const CACHE_BYTES_MAX: usize = 1 << 20;
const UNKNOWN: TokenError = TokenError::Invalid(TokenRefusal::Unknown, "the token is unknown");
const NO_ISSUER: TokenError =
    TokenError::Invalid(TokenRefusal::Unknown, "the token is unknown, and the relay is configured for no JWT issuer");

/// The authentication state that the gateways of all cores share.
pub(crate) struct SharedAuth {
    pub(crate) authority: Arc<Authority>,
    /// The JWT verifier's queue. It is set before any policy that accepts JWTs takes effect.
    pub(crate) verifier: OnceLock<VerifyQueue>,
    pub(crate) wake: Box<dyn Fn(CoreId) + Send + Sync>,
}

impl fmt::Debug for SharedAuth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AuthLink").finish_non_exhaustive()
    }
}

/// The token of a request that will be presented again.
#[derive(Debug)]
pub(in crate::gateway) struct DeferredToken {
    hash: TokenHash,
    /// The policy version when the request was deferred.
    version: u64,
    result: Option<Verification>,
}

/// One core's copy of the policy, its cache and its deferred requests.
#[derive(Debug)]
pub(super) struct TokenResolver {
    link: Arc<SharedAuth>,
    version: u64,
    policy: Arc<AccessPolicy>,
    cache: HashMap<TokenHash, Arc<ScopedToken>>,
    cached_bytes: usize,
    deferred: HashMap<ConnId, DeferredToken>,
    /// The hash of the token that was last resolved.
    last_hash: Option<TokenHash>,
    /// The verifier's results, at most one per deferred request.
    results: Receiver<(ConnId, Verification)>,
    reply_to: Sender<(ConnId, Verification)>,
}

impl TokenResolver {
    pub(super) fn new(link: Arc<SharedAuth>) -> Self {
        let version = link.authority.policy_version();
        let policy = link.authority.policy();
        let (reply_to, results) = unbounded();
        Self {
            link,
            version,
            policy,
            cache: HashMap::new(),
            cached_bytes: 0,
            deferred: HashMap::new(),
            last_hash: None,
            results,
            reply_to,
        }
    }

    /// Returns the newest policy and its version.
    pub(super) fn policy(&mut self) -> (&AccessPolicy, u64) {
        let version = self.link.authority.policy_version();
        if version != self.version {
            (self.version, self.policy) = (version, self.link.authority.policy());
            self.clear_cache();
        }
        (&self.policy, version)
    }

    /// Returns the valid token or the reason to refuse it. Returns `None` if the request must be deferred.
    pub(super) fn resolve(&mut self, out: &dyn Outbox, conn: ConnId, text: &[u8]) -> Option<Verification> {
        let accepts_jwts = !self.policy().0.issuers().is_empty();
        let hash = hash_token(text);
        self.last_hash = Some(hash);
        let deferred = self.deferred.remove(&conn).filter(|deferred| deferred.hash == hash);
        let found = match (self.policy.find_named_token(&hash).or_else(|| self.cache.get(&hash)), deferred) {
            (Some(token), _) => Ok(Arc::clone(token)),
            // A result from before a policy change may have outdated grants, so the token is verified again.
            (None, Some(DeferredToken { version, result: Some(result), .. })) if version == self.version => {
                result.inspect(|token| self.cache_token(hash, text.len() + token.grants_json_size(), token))
            }
            _ if !is_jwt(text) => Err(UNKNOWN),
            _ if !accepts_jwts => Err(NO_ISSUER),
            _ => match check_parts_and_size(text) {
                Ok(()) => return self.start_background_verification(out, conn, text, hash),
                Err(error) => Err(error),
            },
        };
        Some(found.and_then(|token| {
            let checked = self.policy.check_token_still_valid(&token, unix_millis(out.time_of_day()));
            checked.map(|()| token).map_err(TokenError::from)
        }))
    }

    fn start_background_verification(
        &mut self,
        out: &dyn Outbox,
        conn: ConnId,
        text: &[u8],
        hash: TokenHash,
    ) -> Option<Verification> {
        let Some(verifier) = self.link.verifier.get() else { return Some(Err(UNKNOWN)) };
        let link = Arc::clone(&self.link);
        let reply_to = self.reply_to.clone();
        let core = out.core();
        link.authority.usage.principals.set_current_time(out.now());
        let reply = Box::new(move |result| {
            if reply_to.send((conn, result)).is_ok() {
                (link.wake)(core);
            }
        });
        verifier.submit(VerifyJob { token: text.to_vec(), reply });
        self.deferred.insert(conn, DeferredToken { hash, version: self.version, result: None });
        None
    }

    /// Resumes the connections whose tokens have been verified.
    pub(super) fn resume_verified_requests(&mut self, out: &mut dyn Outbox) {
        for (conn, result) in self.results.try_iter() {
            if let Some(deferred) = self.deferred.get_mut(&conn) {
                deferred.result = Some(result);
                out.resume(conn);
            }
        }
    }

    /// Keeps `token`, which [`Self::resolve`] has just returned, for the connection's next call of that function.
    pub(super) fn keep_token_for_next_resolve(&mut self, conn: ConnId, token: &Arc<ScopedToken>) {
        if let Some(hash) = self.last_hash {
            self.insert_deferred_token(
                conn,
                DeferredToken { hash, version: self.version, result: Some(Ok(Arc::clone(token))) },
            );
        }
    }

    pub(super) fn insert_deferred_token(&mut self, conn: ConnId, token: DeferredToken) {
        self.deferred.insert(conn, token);
    }

    pub(super) fn remove_deferred_token(&mut self, conn: ConnId) -> Option<DeferredToken> {
        self.deferred.remove(&conn)
    }

    fn cache_token(&mut self, hash: TokenHash, bytes: usize, token: &Arc<ScopedToken>) {
        if self.cached_bytes + bytes > CACHE_BYTES_MAX {
            self.clear_cache();
        }
        self.cached_bytes += bytes;
        self.cache.insert(hash, Arc::clone(token));
    }

    fn clear_cache(&mut self) {
        self.cache.clear();
        self.cached_bytes = 0;
    }
}
