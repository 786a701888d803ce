//! Reads the settings whose rows name a field of [`Limits`].

use super::{BYTES_MAX, COUNT_MAX, SettingKind, all_setting_rows};
use crate::limits::{DEDUP_BYTES_INCLUDED, Limits};
use crate::ops::config::setting::{ConfigError, Settings};

/// Queues that only bridge short delays. More memory would not let the relay serve more, so their defaults never grow.
const FIXED_QUEUES: [&str; 2] = ["delivery-bytes", "cluster-publish-bytes"];

/// Resolves the table's limits, starting from the defaults in `limits`. `scaled` scales the [`SettingKind::Memory`]
/// defaults. Limits that depend on others are resolved in a second pass: a default below the minimum is raised, and an
/// explicit value below it is refused.
pub(in crate::ops::config) fn resolve_limit_rows(
    settings: &Settings<'_>,
    mut limits: Limits,
    cores: usize,
    scaled: impl Fn(usize) -> usize,
) -> Result<Limits, ConfigError> {
    for row in all_setting_rows() {
        match row.kind {
            SettingKind::Custom(_) | SettingKind::CountLike { .. } | SettingKind::Memory { .. } => {}
            SettingKind::Switch { field } => {
                let field = field(&mut limits);
                *field = settings.read_switch(row.flag, *field)?;
            }
            SettingKind::Count { field, max } => {
                let field = field(&mut limits);
                *field = settings.read_count(row.flag, *field, 1..=max)?;
            }
            SettingKind::Bytes { field, max } => {
                let field = field(&mut limits);
                *field = settings.read_size(row.flag, *field, 1..=max, "")?;
            }
            SettingKind::Seconds { field, range } => {
                let field = field(&mut limits);
                *field = settings.read_duration(row.flag, *field, range)?;
            }
        }
    }

    for row in all_setting_rows() {
        match row.kind {
            SettingKind::Custom(_)
            | SettingKind::Switch { .. }
            | SettingKind::Count { .. }
            | SettingKind::Bytes { .. }
            | SettingKind::Seconds { .. } => {}
            SettingKind::CountLike { field, other } => {
                let default = other(&limits);
                *field(&mut limits) = settings.read_count(row.flag, default, 1..=COUNT_MAX)?;
            }
            SettingKind::Memory { field, min, why } => {
                let min = min(&limits, cores);
                let field = field(&mut limits);
                let default = match row.flag {
                    "session-dedup-bytes" => scaled(*field).max(DEDUP_BYTES_INCLUDED),
                    flag if FIXED_QUEUES.contains(&flag) => scaled(*field).min(*field),
                    _ => scaled(*field),
                };
                *field = settings.read_size(row.flag, default.max(min), min..=BYTES_MAX, why)?;
            }
        }
    }

    // The default number of sessions would make every WebSocket's position log too large for a small budget.
    if settings.find_by_precedence("max-sessions").is_some() {
        limits.closing_sessions_max = limits.sessions_max;
    }
    Ok(limits)
}
