//! The two threads that verify JWTs.
//!
//! The first checks signatures. It passes a token with an unknown `kid` to the second, which fetches the JWK set. A
//! slow provider therefore never delays tokens whose key is known. Both queues are bounded, and every job gets a reply.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use tracing::{info, warn};

use super::jwt::TokenFault;
use super::policy::ScopedToken;
use super::{Authority, jwks};
use crate::engine::spawn;
use crate::ops::metrics::CoreMetrics;

/// Tokens that may wait for each thread.
const QUEUE_MAX: usize = 2048;
/// The least time between fetches that unknown keys cause, and the delay after a failed fetch.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The time between regular fetches, which notice withdrawn keys.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
/// How often the idle JWKS thread checks whether a fetch is due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) type Verification = Result<Arc<ScopedToken>, TokenFault>;

/// A token to verify, and the function that receives the result.
pub(crate) struct VerifyJob {
    pub(crate) token: Vec<u8>,
    pub(crate) reply: Box<dyn FnOnce(Verification) + Send>,
}

/// The queue of a verifying thread. The thread ends when this is dropped.
#[derive(Debug)]
pub(crate) struct VerifyQueue(Sender<VerifyJob>);

impl VerifyQueue {
    /// Starts both threads.
    pub(crate) fn start(authority: Arc<Authority>, metrics: Arc<CoreMetrics>) -> io::Result<Self> {
        let ((queue, jobs), (unknown, unknown_jobs)) = (bounded::<VerifyJob>(QUEUE_MAX), bounded(QUEUE_MAX));
        let now = Instant::now();
        let fetcher =
            KeyFetcher { authority: Arc::clone(&authority), metrics, url: None, refresh_at: now, lookup_at: now };
        spawn("aep-jwks", move || fetcher.run(&unknown_jobs))?;
        spawn("aep-jwt", move || {
            let unknown = Self(unknown);
            for job in jobs {
                match authority.policy().verify(&job.token, &authority.usage) {
                    Err(TokenFault::UnknownKey) => unknown.submit(job),
                    result => (job.reply)(result),
                }
            }
        })?;
        Ok(Self(queue))
    }

    /// Queues a job, or replies at once if the queue is full.
    pub(crate) fn submit(&self, job: VerifyJob) {
        if let Err(full) = self.0.try_send(job) {
            (full.into_inner().reply)(Err(TokenFault::Unavailable("too many JWTs await verification; retry later")));
        }
    }
}

struct KeyFetcher {
    authority: Arc<Authority>,
    metrics: Arc<CoreMetrics>,
    /// The URL of the last fetch.
    url: Option<String>,
    refresh_at: Instant,
    /// When an unknown key may next cause a fetch.
    lookup_at: Instant,
}

impl KeyFetcher {
    fn run(mut self, jobs: &Receiver<VerifyJob>) {
        loop {
            self.refresh();
            match jobs.recv_timeout(POLL_INTERVAL) {
                Ok(job) => (job.reply)(self.verify(&job.token)),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    fn refresh(&mut self) {
        if self.refresh_at <= Instant::now() || self.authority.policy().jwks_url() != self.url.as_deref() {
            self.fetch();
        }
    }

    fn verify(&mut self, token: &[u8]) -> Verification {
        self.refresh();
        let policy = self.authority.policy();
        match policy.verify(token, &self.authority.usage) {
            Err(TokenFault::UnknownKey) if self.lookup_at <= Instant::now() => {
                self.fetch();
                self.lookup_at = Instant::now() + RETRY_INTERVAL;
                self.verify(token)
            }
            Err(TokenFault::UnknownKey) if policy.keys().is_empty() => {
                Err(TokenFault::Unavailable("the identity provider's keys could not be fetched; retry later"))
            }
            result => result,
        }
    }

    fn fetch(&mut self) {
        self.url = self.authority.policy().jwks_url().map(str::to_owned);
        let Some(url) = &self.url else { return };
        self.metrics.jwks_fetches.increment();
        let interval = match jwks::fetch(url) {
            Ok(keys) => {
                let log = |_: &_| info!(keys = keys.len(), "loaded new JWT verification keys from jwks-url");
                self.authority.update(|policy| policy.with_keys(url, &keys).inspect(log));
                REFRESH_INTERVAL
            }
            Err(error) => {
                self.metrics.jwks_failures.increment();
                let keys = self.authority.policy().keys().len();
                warn!(keys, %error, "cannot fetch jwks-url; JWTs are verified with the previously fetched keys");
                RETRY_INTERVAL
            }
        };
        self.refresh_at = Instant::now() + interval;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_replies_at_once() {
        let ((queue, _jobs), (results, received)) = (bounded(1), bounded(2));
        let queue = VerifyQueue(queue);
        for results in [results.clone(), results] {
            queue.submit(VerifyJob { token: Vec::new(), reply: Box::new(move |result| results.send(result).unwrap()) });
        }
        assert!(matches!(received.try_iter().collect::<Vec<_>>()[..], [Err(TokenFault::Unavailable(_))]));
    }
}
