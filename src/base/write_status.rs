//! Tracks which stores refuse writes, for the admin API.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::{Arc, Mutex, Weak};

use crate::base::mutex::lock;

/// Why a store refuses writes, if it does. The store's thread updates it.
#[derive(Debug, Default)]
pub(crate) struct WriteStatus(Mutex<Option<String>>);

impl WriteStatus {
    pub(crate) fn record_failure(&self, error: &dyn Display) {
        *lock(&self.0) = Some(error.to_string());
    }

    pub(crate) fn record_recovery(&self) {
        *lock(&self.0) = None;
    }

    fn error(&self) -> Option<String> {
        lock(&self.0).clone()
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
        let stores = lock(&self.0);
        stores
            .iter()
            .filter_map(|(store, status)| Some(FailingStore { store, error: status.upgrade()?.error()? }))
            .collect()
    }
}
