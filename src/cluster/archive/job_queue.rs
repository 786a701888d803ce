//! The page requests that wait for a read from NATS, in order of arrival.
//!
//! This thread does not learn when a client leaves. A replay's request that has waited for a while is therefore
//! *returned* to its core as an unfinished page. A client that is still there asks again, and keeps its place. The
//! cores run only a few `/history` requests at a time, so those are not returned.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use super::chunk::{ChunkKey, ChunkRequest};
use crate::engine::service::CoreId;
use crate::relay::mail::SubRef;
use crate::relay::mail::cluster::StreamPageRequest;
use crate::relay::mail::replay_page::PageRequester;

/// How long a request waits before it is returned.
const RETURN_INTERVAL: Duration = Duration::from_secs(1);
/// How long a returned request's place is kept.
const PLACE_TIME: Duration = Duration::from_secs(10);
/// After this many batches have failed to load a chunk, it is loaded alone.
const BATCH_ATTEMPTS: u32 = 2;

/// A page request, with the owner that passed it on.
pub(in crate::cluster) type PageJob = (CoreId, StreamPageRequest);

struct WaitingJob {
    job: PageJob,
    /// `None` for a search for names, which loads no chunk.
    needed: Option<ChunkRequest>,
    place: Place,
}

#[derive(Clone, Copy)]
struct Place {
    number: u64,
    failed_batches: u32,
    /// When the job was queued or last returned.
    checked: Instant,
}

#[derive(Default)]
pub(super) struct JobQueue {
    waiting: BTreeMap<u64, WaitingJob>,
    returned: HashMap<(CoreId, SubRef), Place>,
    last_number: u64,
    last_return: Option<Instant>,
}

impl JobQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(super) fn push(&mut self, job: PageJob, needed: Option<ChunkRequest>) {
        self.last_number += 1;
        let kept = subscription_of(&job).and_then(|subscription| self.returned.remove(&subscription));
        let place = kept.unwrap_or(Place { number: self.last_number, failed_batches: 0, checked: Instant::now() });
        self.waiting.insert(place.number, WaitingJob { job, needed, place });
    }

    pub(super) fn pop(&mut self) -> Option<PageJob> {
        self.waiting.pop_first().map(|(_, first)| first.job)
    }

    /// Returns the chunks that a batch may load for the waiting jobs.
    pub(super) fn chunks_for_batch(&self) -> impl Iterator<Item = &ChunkRequest> {
        let hopeful = self.waiting.values().filter(|waiting| waiting.place.failed_batches < BATCH_ATTEMPTS);
        hopeful.filter_map(|waiting| waiting.needed.as_ref())
    }

    /// Removes the jobs whose chunks a batch has `loaded`, and counts a failure for the others that it had `planned`.
    pub(super) fn take_loaded(&mut self, planned: &BTreeSet<&ChunkKey>, loaded: &BTreeSet<ChunkKey>) -> Vec<PageJob> {
        let ready = self.waiting.extract_if(.., |_, waiting| {
            let Some(needed) = &waiting.needed else { return false };
            waiting.place.failed_batches += u32::from(planned.contains(&needed.key));
            loaded.contains(&needed.key)
        });
        ready.map(|(_, waiting)| waiting.job).collect()
    }

    /// Removes the jobs that must be returned now.
    pub(super) fn take_overdue(&mut self) -> Vec<PageJob> {
        let now = Instant::now();
        if self.last_return.is_some_and(|last| now - last < RETURN_INTERVAL / 4) {
            return Vec::new();
        }
        self.last_return = Some(now);
        self.returned.retain(|_, place| now - place.checked < PLACE_TIME);

        let overdue = self.waiting.extract_if(.., |_, WaitingJob { job, place, .. }| {
            let subscription = subscription_of(job).filter(|_| now - place.checked >= RETURN_INTERVAL);
            self.returned.extend(subscription.map(|subscription| (subscription, Place { checked: now, ..*place })));
            subscription.is_some()
        });
        overdue.map(|(_, waiting)| waiting.job).collect()
    }
}

fn subscription_of((_, read): &PageJob) -> Option<(CoreId, SubRef)> {
    match read.request.requester {
        PageRequester::Subscription(subscription) => Some((read.consumer_core, subscription)),
        PageRequester::History(_) => None,
    }
}
