//! The thread that keeps one fetched key set current.
//!
//! It fetches at regular intervals, on an operator's reload, and for a token that none of the keys verifies (a
//! *lookup*). Anyone can send such a token, so lookups are rate-limited. While the rate limit prevents a lookup, a
//! token that could have been signed with a newer key gets "retry later" rather than a final refusal.
//!
//! During that time, a token with a known or no `kid` gets 401 instead, unless its `iat` is after the last fetch. A
//! failed fetch keeps the previous keys and logs a warning. A changed `jwks-url`, or a switch to discovery, discards
//! the issuer's keys. Its clients get `token-revoked`, and can reconnect if the new source serves the same key.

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
            if is_current || !result.as_ref().is_err_and(|error| error.may_need_newer_keys()) {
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::auth::tests::fixture::{EdKey, KEY, issuer_policy};
    use crate::auth::tests::mock_provider::MockProvider;
    use crate::ops::auth_settings::KeySource;
    use crate::ops::metrics::TokenRefusal::{self, Signature, Unavailable, UnknownKey};

    const HOUR: Duration = Duration::from_secs(3600);

    /// Returns a refresher that has not fetched yet, and may look up a key.
    fn new_refresher(provider: &MockProvider) -> KeyRefresher {
        let remote = Arc::new(provider.remote_keys());
        let policy = issuer_policy(|issuer| issuer.keys = KeySource::Remote(Arc::clone(&remote)));
        KeyRefresher {
            authority: Arc::new(Authority::new(policy, Arc::default())),
            remote,
            issuer: "issuer".into(),
            is_requested: Arc::default(),
            refresh_at: Instant::now() + HOUR,
            lookup_at: Instant::now(),
            retry_interval: FIRST_RETRY_INTERVAL,
            fetched_at: None,
            withdrawn: VecDeque::new(),
        }
    }

    /// Returns why a token that began to wait at `since` is refused, or `None` if it is accepted.
    fn refusal(refresher: &mut KeyRefresher, token: &str, since: Instant) -> Option<TokenRefusal> {
        let (_, lookup) = refresher.authority.policy().remote_key_lookup_for_token(token.as_bytes(), 0).unwrap();
        refresher.verify_token_fetching_keys(token.as_bytes(), &lookup, since).err().map(TokenError::metric_label)
    }

    /// Fetches, and asserts that the next fetch is scheduled `delay` later.
    #[track_caller]
    fn assert_fetch_schedules_next(refresher: &mut KeyRefresher, delay: Duration) {
        let before = Instant::now();
        refresher.fetch_keys();
        assert!((before + delay..=Instant::now() + delay).contains(&refresher.refresh_at), "{delay:?}");
    }

    #[test]
    fn a_woken_thread_fetches_only_on_request_or_when_a_refresh_is_due() {
        let provider = MockProvider::start("http", &[KEY]);

        for (is_requested, due_in, fetches) in [(false, HOUR, 0), (true, HOUR, 1), (false, Duration::ZERO, 1)] {
            let refresher = KeyRefresher { refresh_at: Instant::now() + due_in, ..new_refresher(&provider) };
            refresher.is_requested.store(is_requested, Ordering::Release);
            let (queue, waiting) = bounded(1);
            queue.send(None).unwrap();
            drop(queue);

            refresher.run(&waiting);

            assert_eq!(provider.take_requests().len(), fetches, "{is_requested} {due_in:?}");
        }
    }

    #[test]
    fn a_lookup_fetches_only_if_an_unknown_key_arrived_after_the_last_fetch() {
        let after = Duration::from_nanos(1);

        for (signer, arrival, expected, lookups) in [
            (KEY, after, None, 0),
            (EdKey(2), after, None, 1),
            (EdKey(3), after, Some(UnknownKey), 1),
            (EdKey(2), Duration::ZERO, Some(UnknownKey), 0),
        ] {
            let provider = MockProvider::start("http", &[KEY]);
            let mut refresher = new_refresher(&provider);
            refresher.fetch_keys();
            provider.publish_keys(&[KEY, EdKey(2)]);
            let since = refresher.fetched_at.unwrap().0 + arrival;

            assert_eq!(refusal(&mut refresher, &signer.sign(&json!({})), since), expected, "{signer:?}");
            assert_eq!(provider.take_requests().len(), 1 + lookups, "{signer:?}");
            assert_eq!(refresher.lookup_at >= since + LOOKUP_INTERVAL, lookups == 1, "{signer:?}");
        }
    }

    #[test]
    fn a_rate_limited_lookup_asks_for_a_retry_only_if_a_newer_key_could_exist() {
        let provider = MockProvider::start("http", &[KEY, EdKey(2)]);
        let mut refresher = KeyRefresher { lookup_at: Instant::now() + HOUR, ..new_refresher(&provider) };
        refresher.fetch_keys();
        provider.publish_keys(&[KEY]);
        refresher.fetch_keys();
        refresher.fetched_at = Some((Instant::now(), 10_000));

        for (key_id, issued, expected) in [
            (Some("new"), 9, Unavailable),
            (Some("1"), 9, Signature),
            (Some("1"), 10, Unavailable),
            (Some("2"), 9, UnknownKey),
            (None, 9, Signature),
        ] {
            let token = EdKey(3).sign_with_header(&json!({"kid": key_id}), &json!({"iat": issued}));
            assert_eq!(refusal(&mut refresher, &token, Instant::now() + HOUR), Some(expected), "{key_id:?} {issued}");
        }

        assert_eq!(provider.take_requests().len(), 2);
    }

    #[test]
    fn only_the_latest_100_withdrawn_key_ids_are_remembered() {
        let provider = MockProvider::start("http", &Vec::from_iter((0..=101).map(EdKey)));
        let mut refresher = new_refresher(&provider);
        refresher.fetch_keys();

        provider.publish_keys(&[EdKey(101)]);
        refresher.fetch_keys();

        assert_eq!(refresher.withdrawn, Vec::from_iter((1..=100).map(|id| id.to_string())));
    }

    #[test]
    fn the_next_fetch_is_sooner_after_a_failure_or_an_empty_key_set() {
        let provider = MockProvider::start("http", &[KEY]);
        let mut refresher = new_refresher(&provider);
        assert_fetch_schedules_next(&mut refresher, REFRESH_INTERVAL);

        provider.set_response("/keys", 500, "");
        assert_fetch_schedules_next(&mut refresher, RETRY_INTERVAL);

        provider.publish_keys(&[]);
        assert_fetch_schedules_next(&mut refresher, RETRY_INTERVAL);

        // Without keys, failures back off from a shorter delay.
        provider.set_response("/keys", 500, "");
        for seconds in [1, 2, 4, 8, 16, 30, 30] {
            assert_fetch_schedules_next(&mut refresher, Duration::from_secs(seconds));
        }
    }

    #[test]
    fn a_full_lookup_queue_replies_unavailable_at_once() {
        let remote = Arc::new(MockProvider::start("http", &[]).remote_keys());
        let (queue, _waiting) = bounded(1);
        let handle = RefreshHandle { remote, queue, is_requested: Arc::default() };

        for expected in [None, Some(QUEUE_FULL)] {
            let (results, received) = bounded(1);
            let job = VerifyJob { token: Vec::new(), reply: Box::new(move |result| results.send(result).unwrap()) };
            handle.queue_key_lookup(job, KeyLookup { key_id: None, issued_ms: None });

            assert_eq!(received.try_recv().ok().map(Result::unwrap_err), expected);
        }
    }
}
