//! The settings for relays that share a store in PostgreSQL.

use std::time::Duration;

use super::database_url::{self, DatabaseUrl};
use super::setting::{ConfigError, Settings};
use crate::limits::Limits;

/// The name of the secret `AEP_SESSION_DATABASE_URL`.
pub(super) const SESSION_DATABASE: &str = "session-database-url";

const LEASE_TIME: Duration = Duration::from_secs(10);
const LEASE_TIMES: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(300)];

#[derive(Debug, Clone)]
pub(crate) struct FailoverSettings {
    /// The database of the session transport, if it is not `delivery.db`.
    pub(crate) session_database_url: Option<DatabaseUrl>,
    pub(crate) store_name: String,
    pub(crate) lease_time: Duration,
    /// Whether the device relay runs only while the relay holds the lease.
    pub(crate) includes_devices: bool,
}

impl FailoverSettings {
    pub(super) fn resolve(
        settings: &Settings<'_>,
        limits: &Limits,
        account_database: Option<&DatabaseUrl>,
    ) -> Result<Self, ConfigError> {
        let includes_devices = settings.read_switch("device-failover", false)? && limits.devices.on;
        if includes_devices && account_database.is_none() {
            return Err(ConfigError::new(
                "AEP_DEVICE_FAILOVER needs AEP_DATABASE_URL, because a standby must see the same accounts",
            ));
        }
        let accepted = "1 to 63 lower-case letters, digits, hyphens and underscores";
        Ok(Self {
            session_database_url: database_url::resolve_database_url(settings, SESSION_DATABASE)?,
            store_name: settings
                .parse_setting_with("store-name", accepted, parse_store_name)?
                .unwrap_or_else(|| "default".to_owned()),
            lease_time: settings.read_duration("lease-time", LEASE_TIME, LEASE_TIMES)?,
            includes_devices,
        })
    }
}

fn parse_store_name(text: &str) -> Option<String> {
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_');
    ((1..=63).contains(&text.len()) && text.bytes().all(is_allowed)).then(|| text.to_owned())
}
