//! The table of settings, which defines each one's flag, variable, type, help, default, range and field in [`Limits`].
//!
//! Rows are in help order. The variable's name follows from the flag (`--max-body`, `AEP_MAX_BODY`). Flags are taken as
//! text, so that flags and variables get the same errors. The last value of a repeated flag counts.
//!
//! `docs/reference/settings.md` is generated from this table by `table/settings_doc_tests.rs`.
//!
//! A [`SettingKind::Memory`] row must come after any other `Memory` row that its minimum depends on.

pub(super) mod cells;
pub(super) mod client_limits;
pub(super) mod cluster;
mod devices;
#[cfg(feature = "client")]
mod example_file;
mod general;
pub(super) mod history;
mod limit_resolution;
mod sessions;
#[cfg(test)]
mod settings_doc_tests;
pub(super) mod tls;
mod value_type;

use std::time::Duration;

use super::setting::flag_to_variable;
use crate::limits::Limits;
use devices::DEVICE_ROWS;
#[cfg(feature = "client")]
pub(crate) use example_file::example_file;
use general::GENERAL_ROWS;
pub(super) use limit_resolution::resolve_limit_rows;
use sessions::SESSION_ROWS;
pub(crate) use value_type::ValueType;

const COUNT_MAX: usize = u32::MAX as usize;
/// The maximum of a size setting that has no stricter limit: 1 TiB.
pub(super) const BYTES_MAX: usize = 1 << 40;
/// The usual range of a duration.
const DURATION_RANGE: [Duration; 2] = [Duration::from_millis(1), Duration::from_secs(86_400)];
const SESSION_HEARTBEAT_RANGE: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(60)];
/// The range of a duration that 0 disables.
const DURATION_OR_ZERO_RANGE: [Duration; 2] = [Duration::ZERO, Duration::from_secs(86_400)];
pub(super) const SESSIONS: &str = "Session transport";
pub(super) const DEVICES: &str = "Device relay";

pub(crate) struct SettingRow {
    /// The flag without its leading dashes.
    pub(crate) flag: &'static str,
    /// The heading in the help.
    pub(crate) heading: &'static str,
    pub(crate) help: &'static str,
    /// The default as help text, or `None` to take it from [`Limits`].
    default: Option<&'static str>,
    /// Whether the setting can change without a restart.
    pub(super) reloadable: bool,
    kind: SettingKind,
}

/// Selects the field that holds a setting.
type LimitField<T> = fn(&mut Limits) -> &mut T;

/// How a setting is read.
enum SettingKind {
    /// Read by dedicated code.
    Custom(ValueType),
    /// On or off.
    Switch { field: LimitField<bool> },
    /// A count from 1 to `max`.
    Count { field: LimitField<usize>, max: usize },
    /// A count that defaults to `other`.
    CountLike { field: LimitField<usize>, other: fn(&Limits) -> usize },
    /// A size from 1 to `max` bytes.
    Bytes { field: LimitField<usize>, max: usize },
    /// A size in the memory budget. Its default is scaled to fit the budget. `min` computes the minimum from the
    /// other limits and the number of cores, and `why` explains it in errors.
    Memory { field: LimitField<usize>, min: fn(&Limits, usize) -> usize, why: &'static str },
    /// A duration within `range`.
    Seconds { field: LimitField<Duration>, range: [Duration; 2] },
}

/// Returns every setting that has a flag.
pub(crate) fn all_setting_rows() -> impl Iterator<Item = &'static SettingRow> {
    GENERAL_ROWS
        .iter()
        .chain(history::HISTORY_ROWS)
        .chain(tls::TLS_ROWS)
        .chain(client_limits::CLIENT_ROWS)
        .chain(SESSION_ROWS)
        .chain(DEVICE_ROWS)
        .chain(cluster::CLUSTER_ROWS)
        .chain(cells::CELL_ROWS)
}

impl SettingRow {
    pub(crate) fn variable_name(&self) -> String {
        flag_to_variable(self.flag)
    }

    /// Returns whether the setting limits memory that the budget counts.
    pub(super) fn counts_toward_memory_budget(&self) -> bool {
        matches!(self.kind, SettingKind::Memory { .. }) || MEMORY_FACTORS.contains(&self.flag)
    }

    pub(crate) const fn value_type(&self) -> ValueType {
        match self.kind {
            SettingKind::Custom(value_type) => value_type,
            SettingKind::Switch { .. } => ValueType::Switch,
            SettingKind::Count { .. } | SettingKind::CountLike { .. } => ValueType::Count,
            SettingKind::Bytes { .. } | SettingKind::Memory { .. } => ValueType::Bytes,
            SettingKind::Seconds { .. } => ValueType::Seconds,
        }
    }

    pub(crate) fn default_text(&self) -> String {
        let default = || format!("default {}", self.format_limit_value(&mut Limits::default()).unwrap_or_default());
        self.default.map_or_else(default, str::to_owned)
    }

    /// Returns the default if the row gives a literal one (`default X`, not `default: X`).
    pub(super) fn default_value(&self) -> Option<&'static str> {
        self.default?.strip_prefix("default ")
    }

    /// Formats the setting's value in `limits`, or returns `None` if the setting is not a limit.
    pub(super) fn format_limit_value(&self, limits: &mut Limits) -> Option<String> {
        Some(match self.kind {
            SettingKind::Custom(_) => return None,
            SettingKind::Switch { field } => if *field(limits) { "on" } else { "off" }.to_owned(),
            SettingKind::Count { field, .. } | SettingKind::CountLike { field, .. } => field(limits).to_string(),
            SettingKind::Bytes { field, .. } | SettingKind::Memory { field, .. } => format_size(*field(limits)),
            SettingKind::Seconds { field, .. } => field(limits).as_secs_f64().to_string(),
        })
    }
}

/// Formats a size with the largest unit that divides it.
pub(super) fn format_size(bytes: usize) -> String {
    let units = [("GiB", 30), ("MiB", 20), ("KiB", 10)];
    let whole = units.iter().find(|(_, shift)| bytes != 0 && bytes.trailing_zeros() >= *shift);
    whole.map_or_else(|| bytes.to_string(), |(unit, shift)| format!("{}{unit}", bytes >> shift))
}

/// The settings that the memory budget counts, besides the [`SettingKind::Memory`] rows.
const MEMORY_FACTORS: [&str; 6] =
    ["max-body", "max-connections", "compressors", "session-max-open", "device-frame-bytes", "device-waiting-bytes"];
