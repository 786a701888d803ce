//! Lists each setting's value and source, for display and for detecting changes on reload.

use super::setting::{Settings, Source};
use super::table::{all_setting_rows, format_size};
use crate::limits::Limits;

/// A setting's effective value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ListedSetting {
    /// The flag without its leading dashes.
    pub name: &'static str,
    /// The value in flag syntax, or `unset`. A secret is shown as `set`.
    pub value: String,
    /// Where it comes from.
    pub source: Source,
    /// Whether it can change without a restart.
    pub(crate) reloadable: bool,
}

/// Lists all settings. `secrets` have no flag; `found` holds values whose defaults depend on the machine.
pub(super) fn list_settings(
    settings: &Settings<'_>,
    secrets: [(&'static str, bool, Source); 5],
    limits: &Limits,
    found: [(&'static str, usize); 2],
) -> Vec<ListedSetting> {
    let mut limits = limits.clone();
    let rows = all_setting_rows().map(|row| {
        let given = settings.find_by_precedence(row.flag);
        let source = given.as_ref().map_or(Source::Default, |setting| setting.source);
        let found = found.iter().find(|(name, _)| *name == row.flag);
        let value = match (row.format_limit_value(&mut limits), found, given) {
            (Some(value), ..) => value,
            (None, Some((_, number)), _) => format_size(*number),
            (None, None, Some(setting)) => setting.value,
            (None, None, None) => row.default_value().unwrap_or("unset").to_owned(),
        };
        ListedSetting { name: row.flag, value, source, reloadable: row.reloadable }
    });

    let secrets = secrets.into_iter().map(|(name, is_set, source)| {
        let value = if is_set { "set" } else { "unset" }.to_owned();
        ListedSetting { name, value, source, reloadable: matches!(name, "token" | "admin-token" | "metrics-token") }
    });
    rows.chain(secrets).collect()
}
