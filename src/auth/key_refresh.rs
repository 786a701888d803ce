//! The thread that keeps one fetched key set current.
//!
//! It fetches at regular intervals, on an operator's reload, and for a token that none of the keys verifies (a
//! *lookup*). Anyone can send such a token, so lookups are rate-limited. While the rate limit prevents a lookup, a
//! token that could have been signed with a newer key gets "retry later" rather than a final refusal.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use tracing::{info, warn};

use super::jwt::TokenError;
use super::keys::JwtKey;
use super::policy::KeyLookup;
use super::{Authority, QUEUE_FULL, QUEUE_MAX, Verification, VerifyJob, jwks};
use crate::engine::spawn;
use crate::ops::auth_settings::RemoteKeys;
use crate::ops::clock::now_ms;

/// The minimum time between lookups.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(10);
/// The time between regular fetches, which notice withdrawn keys.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
/// The delay after a fetch that failed or found no key.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The first delay after a failed fetch while there are no keys. It doubles up to [`RETRY_INTERVAL`].
const FIRST_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How many ids of withdrawn keys are remembered.
const WITHDRAWN_MAX: usize = 100;

/// A token that waits for a lookup, and when it began to wait.
type WaitingToken = (VerifyJob, KeyLookup, Instant);

/// Controls the thread of one key set. The thread ends when this is dropped.
#[derive(Debug)]
pub(super) struct RefreshHandle {
    pub(super) remote: Arc<RemoteKeys>,
    /// `None` only wakes the thread.
    queue: Sender<Option<WaitingToken>>,
    is_requested: Arc<AtomicBool>,
}

impl RefreshHandle {
    /// Starts a thread, which first fetches on request or after [`REFRESH_INTERVAL`].
    pub(super) fn start(authority: &Arc<Authority>, remote: &Arc<RemoteKeys>, issuer: &str) -> io::Result<Self> {
        let (queue, waiting) = bounded(QUEUE_MAX);
        let is_requested = Arc::new(AtomicBool::new(false));
        let now = Instant::now();
        let refresher = KeyRefresher {
            authority: Arc::clone(authority),
            remote: Arc::clone(remote),
            issuer: issuer.to_owned(),
            is_requested: Arc::clone(&is_requested),
            refresh_at: now + REFRESH_INTERVAL,
            lookup_at: now,
            retry_interval: FIRST_RETRY_INTERVAL,
            fetched_at: None,
            withdrawn: VecDeque::new(),
        };
        spawn("aep-jwks", move || refresher.run(&waiting))?;
        Ok(Self { remote: Arc::clone(remote), queue, is_requested })
    }

    /// Makes the thread fetch as soon as it can, whatever the rate limit.
    pub(super) fn request_fetch(&self) {
        self.is_requested.store(true, Ordering::Release);
        // If the queue is full, the thread is awake anyway.
        let _ = self.queue.try_send(None);
    }

    /// Queues a token, or replies at once if the queue is full.
    pub(super) fn queue_key_lookup(&self, job: VerifyJob, lookup: KeyLookup) {
        if let Err(full) = self.queue.try_send(Some((job, lookup, Instant::now())))
            && let Some((job, ..)) = full.into_inner()
        {
            (job.reply)(Err(QUEUE_FULL));
        }
    }
}

struct KeyRefresher {
    authority: Arc<Authority>,
    remote: Arc<RemoteKeys>,
    /// The issuer's name, for log messages.
    issuer: String,
    is_requested: Arc<AtomicBool>,
    refresh_at: Instant,
    /// When the next lookup is allowed.
    lookup_at: Instant,
    retry_interval: Duration,
    /// When the latest fetch began, also in milliseconds since 1970. `None` if it failed.
    fetched_at: Option<(Instant, u64)>,
    withdrawn: VecDeque<String>,
}

impl KeyRefresher {
    fn run(mut self, waiting: &Receiver<Option<WaitingToken>>) {
        loop {
            let token = match waiting.recv_deadline(self.refresh_at) {
                Ok(token) => token,
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return,
            };
            if self.is_requested.swap(false, Ordering::Acquire) || self.refresh_at <= Instant::now() {
                self.fetch_keys();
            }
            if let Some((job, lookup, since)) = token {
                (job.reply)(self.verify_token_fetching_keys(&job.token, &lookup, since));
            }
        }
    }

    fn verify_token_fetching_keys(&mut self, token: &[u8], lookup: &KeyLookup, since: Instant) -> Verification {
        let mut may_fetch = self.lookup_at <= Instant::now();
        loop {
            let result = self.authority.policy().verify_jwt(token, &self.authority.usage, now_ms(), &mut |_| {});
            let is_current = self.fetched_at.is_some_and(|(at, _)| at >= since);
            if is_current || !result.as_ref().is_err_and(|fault| fault.may_need_newer_keys()) {
                return result;
            }
            if !std::mem::take(&mut may_fetch) {
                return self.retry_later_error(lookup).map_or(result, Err);
            }
            self.fetch_keys();
            self.lookup_at = Instant::now() + LOOKUP_INTERVAL;
        }
    }

    /// Returns "retry later" if a key that has not been fetched yet could verify the token.
    fn retry_later_error(&self, lookup: &KeyLookup) -> Option<TokenError> {
        let seconds = self.lookup_at.saturating_duration_since(Instant::now()).as_secs() + 1;
        let Some((_, fetched_ms)) = self.fetched_at else {
            return Some(TokenError::Unavailable(
                "the identity provider's keys could not be fetched; retry later",
                seconds,
            ));
        };
        let is_new_id = lookup.key_id.as_ref().is_some_and(|id| {
            !self.withdrawn.contains(id) && !self.current_keys().iter().any(|key| key.id.as_ref() == Some(id))
        });
        // Some providers replace a key without changing its id, or use no ids. `iat` is rounded down to a second.
        let is_new_token = lookup.issued_ms.is_some_and(|issued_ms| issued_ms.saturating_add(1000) > fetched_ms);
        (is_new_id || is_new_token).then_some(TokenError::Unavailable(
            "no known key verifies the JWT, and the keys cannot be fetched again yet; retry later",
            seconds,
        ))
    }

    fn current_keys(&self) -> Vec<JwtKey> {
        self.authority.policy().fetched_keys(&self.remote.location).unwrap_or_default().to_vec()
    }

    fn fetch_keys(&mut self) {
        let began = (Instant::now(), now_ms());
        let previous = self.current_keys();
        self.authority.report_key_status(|report| report.metrics.jwks_fetches.increment());
        let fetched = jwks::fetch(&self.remote);
        self.fetched_at = fetched.is_ok().then_some(began);

        let issuer = &self.issuer;
        let interval = match fetched {
            Ok(keys) => {
                self.authority.update_policy(|policy| policy.with_keys(&self.remote, &keys));
                if keys.is_empty() {
                    warn!(%issuer, "the identity provider lists no supported signing key; all its JWTs are refused");
                } else if keys != previous {
                    info!(%issuer, keys = keys.len(), "loaded new JWT verification keys");
                }

                let ids = previous.into_iter().filter_map(|key| key.id);
                self.withdrawn.extend(ids.filter(|id| !keys.iter().any(|key| key.id.as_ref() == Some(id))));
                self.withdrawn.drain(..self.withdrawn.len().saturating_sub(WITHDRAWN_MAX));
                if keys.is_empty() { RETRY_INTERVAL } else { REFRESH_INTERVAL }
            }
            Err(error) => {
                self.authority.report_key_status(|report| report.metrics.jwks_failures.increment());
                if previous.is_empty() {
                    warn!(%issuer, %error, "cannot fetch the JWT keys; this issuer's JWTs cannot be verified yet");
                    let doubled = (self.retry_interval * 2).min(RETRY_INTERVAL);
                    std::mem::replace(&mut self.retry_interval, doubled)
                } else {
                    warn!(%issuer, %error, "cannot fetch new keys; JWTs are verified with the previously fetched keys");
                    RETRY_INTERVAL
                }
            }
        };

        self.refresh_at = Instant::now() + interval;
    }
}
