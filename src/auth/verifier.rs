//! The thread that verifies JWTs.
//!
//! It passes a token that no key verifies to the thread of its issuer's key set (`key_refresh.rs`). A slow provider
//! therefore delays neither tokens whose key is known nor other issuers' tokens. All queues are bounded, and every job
//! gets a reply.

use std::io;
use std::sync::{Arc, Mutex};

use crossbeam_channel::{Sender, bounded};

use super::key_refresh::RefreshHandle;
use super::policy::AccessPolicy;
use super::{Authority, QUEUE_FULL, QUEUE_MAX, VerifyJob};
use crate::base::mutex::lock;
use crate::engine::spawn;
use crate::ops::clock::now_ms;

/// The queue of the verifying thread, and the threads that fetch keys. They all end when this is dropped.
#[derive(Debug)]
pub(crate) struct VerifyQueue {
    jobs: Sender<VerifyJob>,
    /// One for each key set that the current policy fetches.
    refreshers: Arc<Mutex<Vec<RefreshHandle>>>,
}

impl VerifyQueue {
    pub(crate) fn start(authority: Arc<Authority>) -> io::Result<Self> {
        let (jobs, queued) = bounded(QUEUE_MAX);
        let refreshers = Arc::default();
        let queue = Self { jobs, refreshers: Arc::clone(&refreshers) };
        spawn("aep-jwt", move || queued.into_iter().for_each(|job| run_verify_job(job, &authority, &refreshers)))?;
        Ok(queue)
    }

    /// Queues a job, or replies at once if the queue is full.
    pub(crate) fn submit(&self, job: VerifyJob) {
        if let Err(full) = self.jobs.try_send(job) {
            (full.into_inner().reply)(Err(QUEUE_FULL));
        }
    }

    /// Makes a policy current, and fetches the key sets whose settings are new. After an error, nothing has changed.
    pub(crate) fn install_policy(&self, authority: &Arc<Authority>, policy: AccessPolicy) -> io::Result<()> {
        let mut refreshers = lock(&self.refreshers);
        let mut added = Vec::<RefreshHandle>::new();
        for issuer in policy.issuers() {
            if let Some(remote) = issuer.remote_keys()
                && !refreshers.iter().chain(&added).any(|handle| handle.remote == *remote)
            {
                added.push(RefreshHandle::start(authority, remote, &issuer.settings.issuer)?);
            }
        }
        refreshers.retain(|handle| policy.issuers().iter().any(|issuer| issuer.remote_keys() == Some(&handle.remote)));
        authority.update_policy(|previous| Some(policy.inherit_fetched_keys(previous)));
        added.iter().for_each(RefreshHandle::request_fetch);
        refreshers.append(&mut added);
        Ok(())
    }

    /// Fetches all key sets again.
    pub(crate) fn refetch_keys(&self) {
        lock(&self.refreshers).iter().for_each(RefreshHandle::request_fetch);
    }
}

fn run_verify_job(job: VerifyJob, authority: &Authority, refreshers: &Mutex<Vec<RefreshHandle>>) {
    let policy = authority.policy();
    let now_ms = now_ms();
    let result = policy.verify_jwt(&job.token, &authority.usage, now_ms, &mut |_| {});
    if result.as_ref().is_err_and(|fault| fault.may_need_newer_keys())
        && let Some((remote, lookup)) = policy.remote_key_lookup_for_token(&job.token, now_ms)
        && let Some(handle) = lock(refreshers).iter().find(|handle| handle.remote == *remote)
    {
        return handle.queue_key_lookup(job, lookup);
    }
    (job.reply)(result);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::jwt::TokenError;

    #[test]
    fn a_full_verify_queue_replies_unavailable_at_once() {
        let (jobs, _queued) = bounded(1);
        let (results, received) = bounded(2);
        let queue = VerifyQueue { jobs, refreshers: Arc::default() };
        for results in [results.clone(), results] {
            queue.submit(VerifyJob { token: Vec::new(), reply: Box::new(move |result| results.send(result).unwrap()) });
        }
        assert!(matches!(received.try_iter().collect::<Vec<_>>()[..], [Err(TokenError::Unavailable(..))]));
    }
}
