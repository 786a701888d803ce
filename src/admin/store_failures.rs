//! Reports the stores that refuse writes, and those that did so in the last minute.
//!
//! On a full disk, a small write can succeed between failing batches. The current state alone would hide that outage.
//!
//! A store is listed as failing until:
//!
//! - `history`: a write succeeds, or a full disk has space again.
//! - `sessions`: the relay's own retry succeeds.
//! - `accounts`: a write succeeds, or an unreachable server answers again.
//! - `lease`: a check of the lease succeeds.
//! - `cluster`: the relay writes to NATS and has caught up.
//!
//! An outage of `lease` or `cluster` that is shorter than a second can be missed.

use std::collections::BTreeMap;

use serde::Serialize;

use super::relay_handles::RelayHandles;
use crate::base::time::Now;
use crate::base::write_status::FailingStore;
use crate::wire::json::{ObjectWriter, array};

/// How long a failure is reported after it was last seen.
const REPORTED_SECONDS: u64 = 60;
const CLUSTER: &str = "cluster";

#[derive(Debug, PartialEq, Eq, Serialize)]
struct RecentFailure<'a> {
    store: &'static str,
    error: &'a str,
    age_s: u64,
}

/// The last failure of each store.
#[derive(Debug, Default)]
pub(super) struct StoreFailures {
    last: BTreeMap<&'static str, (Now, String)>,
    has_been_ready: bool,
}

impl StoreFailures {
    /// Records the failures since the last call, and those that continue. Call this once a second.
    pub(super) fn update(&mut self, watched: &RelayHandles, now: Now) {
        self.has_been_ready |= watched.health.is_ready();

        for failure in watched.metrics.write_statuses().take_new_failures().into_iter().chain(failing_stores(watched)) {
            // Every relay is behind its cluster while it starts.
            if failure.store != CLUSTER || self.has_been_ready {
                self.last.insert(failure.store, (now, failure.error));
            }
        }
    }

    /// Writes the members `failing_stores` and `recent_failures`. No store is in both.
    pub(super) fn write_json(&self, members: &mut ObjectWriter, watched: &RelayHandles, now: Now) {
        let failing = failing_stores(watched);
        members.raw("failing_stores", &array(failing.iter().filter_map(|store| simd_json::to_vec(store).ok())));

        let ended = self.recent(now).filter(|recent| failing.iter().all(|failing| failing.store != recent.store));
        members.raw("recent_failures", &array(ended.filter_map(|failure| simd_json::to_vec(&failure).ok())));
    }

    fn recent(&self, now: Now) -> impl Iterator<Item = RecentFailure<'_>> {
        let age_s = move |at: Now| now.0.saturating_sub(at.0) / 1000;
        let all = self.last.iter().map(move |(store, (at, error))| RecentFailure { store, error, age_s: age_s(*at) });
        all.filter(|failure| failure.age_s < REPORTED_SECONDS)
    }
}

/// Returns the stores that refuse writes, each with its error.
fn failing_stores(watched: &RelayHandles) -> Vec<FailingStore> {
    let mut stores = watched.metrics.write_statuses().failing_stores();

    if let Some(error) = watched.health.lease_status().and_then(|lease| lease.error) {
        stores.push(FailingStore { store: "lease", error });
    }
    if watched.health.cluster_status().is_some_and(|cluster| !cluster.ready) {
        let error = "this relay cannot write to NATS or is behind in reading from it; see the log".to_owned();
        stores.push(FailingStore { store: CLUSTER, error });
    }

    stores
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_reported_for_a_minute() {
        let mut failures = StoreFailures::default();
        failures.last.insert("history", (Now(5000), "full".to_owned()));

        let expected = RecentFailure { store: "history", error: "full", age_s: 59 };
        assert_eq!(failures.recent(Now(64_999)).next(), Some(expected));
        assert_eq!(failures.recent(Now(65_000)).next(), None);
    }
}
