//! The settings that a reload replaces. Each core copies them when notified of a reload, so requests take no lock.

use std::sync::{Arc, Mutex};

use super::GatewayConfig;
use crate::base::mutex::lock;
use crate::limits::Limits;
use crate::limits::core_settings::CoreSettings;

type LiveValues = (Arc<GatewayConfig>, Arc<Limits>);

/// The current access rules and limits, shared by all cores.
#[derive(Debug)]
pub struct LiveSettings {
    values: Mutex<LiveValues>,
    core_settings: Mutex<Arc<CoreSettings>>,
}

impl LiveSettings {
    /// Creates the settings with their values at startup.
    #[must_use]
    pub fn new(config: GatewayConfig, limits: Limits) -> Self {
        Self { values: Mutex::new((Arc::new(config), Arc::new(limits))), core_settings: Mutex::default() }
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

    /// Replaces the core settings. If the cores are running, the caller must then tell them to reload.
    pub(crate) fn set_core_settings(&self, limits: CoreSettings) {
        *lock(&self.core_settings) = Arc::new(limits);
    }

    pub(super) fn core_settings(&self) -> Arc<CoreSettings> {
        Arc::clone(&lock(&self.core_settings))
    }
}
