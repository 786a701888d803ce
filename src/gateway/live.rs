//! The settings that a reload replaces. Each core copies them when notified of a reload, so requests take no lock.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::GatewayConfig;
use crate::limits::Limits;
use crate::limits::extra::ExtraLimits;

type LiveValues = (Arc<GatewayConfig>, Arc<Limits>);

/// The current access rules and limits, shared by all cores.
#[derive(Debug)]
pub struct LiveSettings {
    values: Mutex<LiveValues>,
    extra_limits: Mutex<Arc<ExtraLimits>>,
}

impl LiveSettings {
    /// Creates the settings with their values at startup.
    #[must_use]
    pub fn new(config: GatewayConfig, limits: Limits) -> Self {
        Self { values: Mutex::new((Arc::new(config), Arc::new(limits))), extra_limits: Mutex::default() }
    }

    /// Replaces the settings. The caller must then tell the cores to reload.
    pub fn replace(&self, config: GatewayConfig, limits: Limits) {
        *lock(&self.values) = (Arc::new(config), Arc::new(limits));
    }

    /// Returns the current settings.
    #[must_use]
    pub fn current(&self) -> LiveValues {
        lock(&self.values).clone()
    }

    /// Replaces the extra limits. If the cores are running, the caller must then tell them to reload.
    pub(crate) fn set_extra_limits(&self, limits: ExtraLimits) {
        *lock(&self.extra_limits) = Arc::new(limits);
    }

    pub(super) fn extra_limits(&self) -> Arc<ExtraLimits> {
        Arc::clone(&lock(&self.extra_limits))
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
