//! Asks the relay's store which keys have events, and waits for the result.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crossbeam_channel::bounded;

use crate::base::mutex::lock;
use crate::engine::Poster;
use crate::engine::service::CoreId;
use crate::gateway::OneOf;
use crate::ops::config::Config;
use crate::relay::mail::key_search::{KeySearch, KeySearchRequest, KeySet, KnownKeys};
use crate::relay::mail::notice::RelayNotice;
use crate::server::AllMail;

/// A search fails if the store takes longer than this for one step.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// Access to the relay's store for threads other than the cores.
pub(super) struct StoredKeys {
    poster: Poster<AllMail>,
    /// The cores to ask. Each has its own buffers, but all share an archive.
    cores: usize,
    /// The result of the last search. Each caller therefore needs its own `StoredKeys`.
    known: Mutex<KnownKeys>,
}

impl fmt::Debug for StoredKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StoredKeys")
    }
}

impl StoredKeys {
    pub(super) fn new(config: &Config, poster: Poster<AllMail>) -> Self {
        let has_archive = config.history.is_some() || config.cluster.is_some();
        Self { poster, cores: if has_archive { 1 } else { config.cores }, known: Mutex::default() }
    }

    /// Finds the `wanted` keys that have events, and stops early once `is_enough` holds. An empty set needs no store.
    /// See [`KeySearchRequest::must_catch_up`] for that parameter.
    pub(super) fn search(
        &self,
        wanted: &Arc<KeySet>,
        mut must_catch_up: bool,
        is_enough: impl Fn(&KeySearch) -> bool,
    ) -> Result<KeySearch, String> {
        let mut search = KeySearch::new(Arc::clone(wanted), lock(&self.known).clone());

        for core in (0..).map(CoreId).take(self.cores) {
            search.rewind();
            while !search.is_finished() && !is_enough(&search) {
                let (reply, response) = bounded(1);
                let request = KeySearchRequest { search, must_catch_up: std::mem::take(&mut must_catch_up), reply };
                self.poster.send_fanout(core, OneOf::First(RelayNotice::SearchKeys(Box::new(request)).into()));
                search = response.recv_timeout(STEP_TIMEOUT).map_err(|_| "the store does not respond")??;
            }
        }
        lock(&self.known).clone_from(search.known_keys());
        Ok(search)
    }
}
