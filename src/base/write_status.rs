//! Tracks which stores refuse writes, for the admin API.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::{Arc, Mutex, Weak};

use crate::base::mutex::lock;

/// Why a store refuses writes, if it does. The store's thread updates it.
#[derive(Debug, Default)]
pub(crate) struct WriteStatus {
    error: Mutex<Option<String>>,
    /// The last error, until it is taken. A recovery does not clear it.
    new_error: Mutex<Option<String>>,
}

impl WriteStatus {
    pub(crate) fn record_failure(&self, error: &dyn Display) {
        let error = Some(error.to_string());
        lock(&self.error).clone_from(&error);
        *lock(&self.new_error) = error;
    }

    pub(crate) fn record_recovery(&self) {
        *lock(&self.error) = None;
    }
}

#[derive(Debug, serde::Serialize)]
pub(crate) struct FailingStore {
    pub(crate) store: &'static str,
    pub(crate) error: String,
}

/// The status of each open store. A store that is dropped, as at the end of a lease, is no longer reported.
#[derive(Debug, Default)]
pub(crate) struct WriteStatuses(Mutex<BTreeMap<&'static str, Weak<WriteStatus>>>);

impl WriteStatuses {
    pub(crate) fn register(&self, store: &'static str, status: &Arc<WriteStatus>) {
        lock(&self.0).insert(store, Arc::downgrade(status));
    }

    pub(crate) fn failing_stores(&self) -> Vec<FailingStore> {
        self.stores_with_error(|status| lock(&status.error).clone())
    }

    /// Returns the stores that have refused a write since the last call, even if they have recovered.
    pub(crate) fn take_new_failures(&self) -> Vec<FailingStore> {
        self.stores_with_error(|status| lock(&status.new_error).take())
    }

    fn stores_with_error(&self, read_error: fn(&WriteStatus) -> Option<String>) -> Vec<FailingStore> {
        let stores = lock(&self.0);
        stores
            .iter()
            .filter_map(|(store, status)| Some(FailingStore { store, error: read_error(&*status.upgrade()?)? }))
            .collect()
    }
}
