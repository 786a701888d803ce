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
    if result.as_ref().is_err_and(|error| error.may_need_newer_keys())
        && let Some((remote, lookup)) = policy.remote_key_lookup_for_token(&job.token, now_ms)
        && let Some(handle) = lock(refreshers).iter().find(|handle| handle.remote == *remote)
    {
        return handle.queue_key_lookup(job, lookup);
    }
    (job.reply)(result);
}

#[cfg(test)]
mod tests {
    use std::thread;

    use serde_json::json;

    use super::*;
    use crate::auth::jwt::TokenError;
    use crate::auth::tests::fixture::{EdKey, KEY, issuer_settings, try_policy};
    use crate::auth::tests::mock_provider::MockProvider;
    use crate::ops::auth_settings::KeySource;
    use crate::ops::metrics::TokenRefusal;

    /// Installs a policy with an issuer for each provider. The issuers are named by their index.
    fn install_issuers(queue: &VerifyQueue, authority: &Arc<Authority>, providers: &[&MockProvider]) {
        let issuers = providers.iter().enumerate().map(|(index, provider)| {
            issuer_settings(|issuer| {
                issuer.issuer = index.to_string();
                issuer.keys = KeySource::Remote(Arc::new(provider.remote_keys()));
            })
        });
        queue.install_policy(authority, try_policy(&[], &Vec::from_iter(issuers)).unwrap()).unwrap();
    }

    fn start_without_issuers() -> (VerifyQueue, Arc<Authority>) {
        let authority = Arc::new(Authority::new(AccessPolicy::default(), Arc::default()));
        (VerifyQueue::start(Arc::clone(&authority)).unwrap(), authority)
    }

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

    #[test]
    fn each_key_set_of_the_current_policy_has_exactly_one_thread() {
        let [first, second] = &[(); 2].map(|()| MockProvider::start("http", &[KEY]));
        let (queue, authority) = start_without_issuers();

        for (providers, expected) in
            [([first, first], &[first][..]), ([first, second], &[first, second]), ([second, second], &[second])]
        {
            install_issuers(&queue, &authority, &providers);

            let fetched = Vec::from_iter(lock(&queue.refreshers).iter().map(|handle| Arc::clone(&handle.remote)));
            assert_eq!(fetched, Vec::from_iter(expected.iter().map(|provider| Arc::new(provider.remote_keys()))));
        }
    }

    #[test]
    fn only_a_token_that_newer_keys_could_verify_waits_for_the_thread_of_its_key_set() {
        let providers = [KEY, EdKey(2)].map(|key| MockProvider::start("http", &[key]));
        let (queue, authority) = start_without_issuers();
        install_issuers(&queue, &authority, &providers.each_ref());

        // Returns the refusal, if any, and the thread that replied.
        let verify = |key: EdKey, claims| {
            let (results, received) = bounded(1);
            let reply = Box::new(move |result| results.send((result, thread::current().id())).unwrap());
            run_verify_job(VerifyJob { token: key.sign(&claims).into(), reply }, &authority, &queue.refreshers);
            let (result, thread) = received.recv().unwrap();
            (result.err().map(TokenError::metric_label), thread)
        };

        let own = thread::current().id();
        let [first, second] = ["0", "1"].map(|issuer| verify(EdKey(3), json!({"iss": issuer})).1);
        assert!(first != own && second != own && first != second);

        assert_eq!(verify(EdKey(2), json!({"iss": "1"})), (None, own));
        assert_eq!(verify(EdKey(2), json!({"iss": "1", "aud": "other"})), (Some(TokenRefusal::Audience), own));
    }
}
