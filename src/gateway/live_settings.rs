//! The settings that a reload replaces. Each core copies them when notified of a reload, so requests take no lock.

use std::sync::{Arc, Mutex};

use super::GatewayConfig;
use super::shared_token_users::TokenVersion;
use crate::base::mutex::lock;
use crate::limits::Limits;

type LiveValues = (Arc<GatewayConfig>, Arc<Limits>, TokenVersion);

/// The current access rules and limits, shared by all cores.
#[derive(Debug)]
pub(crate) struct LiveSettings {
    values: Mutex<LiveValues>,
}

impl LiveSettings {
    /// Creates the settings with their values at startup.
    #[must_use]
    pub(crate) fn new(config: GatewayConfig, limits: Limits) -> Self {
        Self { values: Mutex::new((Arc::new(config), Arc::new(limits), 0)) }
    }

    /// Replaces the settings. The caller must then tell the cores to reload.
    pub(crate) fn replace(&self, config: GatewayConfig, limits: Limits) {
        let mut values = lock(&self.values);
        let (previous, _, version) = &*values;
        let version = version + TokenVersion::from(!config.access.has_same_token(&previous.access));
        *values = (Arc::new(config), Arc::new(limits), version);
    }

    /// Returns the current settings.
    pub(super) fn current(&self) -> LiveValues {
        lock(&self.values).clone()
    }
}
