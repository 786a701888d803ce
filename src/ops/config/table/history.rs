//! The settings of the stored history: their table rows and how they are read.

use std::time::Duration;

use super::{BYTES_MAX, SettingKind, SettingRow, ValueType};
use crate::ops::config::setting::{ConfigError, Settings};

pub(in crate::ops::config) const HISTORY: &str = "History";

const BYTES_DEFAULT: usize = 1 << 30;
const BYTES_MIN: usize = 1 << 20;
const AGE_DEFAULT: Duration = Duration::from_secs(30 * 86_400);
const AGE_RANGE: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(36_500 * 86_400)];

const fn setting_row(flag: &'static str, value: ValueType, default: &'static str, help: &'static str) -> SettingRow {
    let kind = SettingKind::Custom(value);
    SettingRow { flag, heading: HISTORY, help, default: Some(default), reloadable: false, kind }
}

pub(super) const HISTORY_ROWS: &[SettingRow] = &[
    setting_row(
        "history",
        ValueType::Switch,
        "default off",
        "Keep activity events in --data-dir, so that they survive a restart or crash. Not allowed in a cluster",
    ),
    setting_row(
        "history-bytes",
        ValueType::Bytes,
        "default 1GiB",
        "Disk space for the history, at least 1 MiB. Above it, the oldest events are removed",
    ),
    setting_row(
        "history-age",
        ValueType::Seconds,
        "default 30d",
        "How long the history keeps an event after receiving it",
    ),
];

/// The resolved settings. [`HISTORY_ROWS`] describes each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HistorySettings {
    pub(crate) bytes: usize,
    pub(crate) age: Duration,
}

/// Reads the settings. Returns `None` if history is off.
pub(in crate::ops::config) fn resolve_history_settings(
    settings: &Settings<'_>,
) -> Result<Option<HistorySettings>, ConfigError> {
    let bytes = settings.read_size("history-bytes", BYTES_DEFAULT, BYTES_MIN..=BYTES_MAX, "")?;
    let age = settings.read_duration("history-age", AGE_DEFAULT, AGE_RANGE)?;
    if !settings.read_switch("history", false)? {
        return Ok(None);
    }
    if let Some((history, cluster)) =
        settings.find_by_precedence("history").zip(settings.find_by_precedence("cluster-url"))
    {
        return Err(ConfigError::new(format!(
            "{0} and {1} cannot be combined, because a cluster keeps its history in NATS; remove {0}",
            history.name, cluster.name
        )));
    }
    Ok(Some(HistorySettings { bytes, age }))
}
