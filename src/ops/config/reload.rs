//! Reloads the configuration: either every change is accepted or none. Only a valid cell map can be refused on its own.
//!
//! A successful reload never changes a setting that needs a restart. If such a setting's default depends on other
//! settings, it keeps its running value, and changes that conflict with that value are refused.
//!
//! Flags and variables still override the file. A change applies at once or from the next request, except:
//!
//! - `heartbeat` applies to new streams, and the TLS files to new connections.
//! - `max-body`, `hello-bytes` and `hello-time` do not change for open WebSockets.
//! - A lower `buffer` applies gradually: each new event evicts up to `EVICTIONS_MAX` (`relay/buffer/mod.rs`) old
//!   events of its session.
//! - `queue-bytes` and `delivery-bytes` are fixed at startup, and must stay at least `max-body` plus 64 KiB.

use std::collections::HashMap;
use std::fmt;

use super::failover::SESSION_DATABASE;
use super::setting::{ConfigError, Setting, Source};
use super::settings_listing::ListedSetting;
use super::table::{SettingRow, all_setting_rows};
use super::{ClusterSettings, Config, DatabaseUrl, EnvLookup, Flags};
use crate::limits::Limits;

/// Why a reload failed. Displayed as one line per reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ReloadError {
    /// A setting is invalid.
    Wrong(ConfigError),
    /// These changed settings need a restart.
    NeedsRestart(Vec<&'static str>),
    /// The new cell map could hide events. Unlike after other errors, the other settings have been applied.
    CellMap {
        reasons: Vec<String>,
        /// The other settings that have changed.
        applied: Vec<&'static str>,
    },
    /// The relay is shutting down.
    Draining,
}

impl fmt::Display for ReloadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Wrong(error) => write!(f, "{error}; the previous settings stay in use, so their tokens still work"),
            Self::NeedsRestart(settings) => {
                let lines: Vec<String> =
                    settings.iter().map(|name| format!("{name} was changed, which needs a restart")).collect();
                f.write_str(&lines.join("\n"))
            }
            Self::CellMap { reasons, applied } => {
                reasons.iter().try_for_each(|reason| writeln!(f, "cell-map: {reason}"))?;
                f.write_str(
                    "only the cell map was refused: the previous map stays in use, and all other settings were reloaded",
                )?;
                if applied.is_empty() { Ok(()) } else { write!(f, " ({})", applied.join(", ")) }
            }
            Self::Draining => f.write_str("the relay is shutting down"),
        }
    }
}

impl std::error::Error for ReloadError {}

impl Config {
    /// Resolves the current settings for a process that is running with `self`. Also returns the changed names.
    ///
    /// # Errors
    /// A setting is invalid or needs a restart, or the token was removed.
    pub(super) fn resolve_reload(
        &self,
        flags: &Flags,
        variable: EnvLookup<'_>,
    ) -> Result<(Self, Vec<&'static str>), ReloadError> {
        let mut running = limit_values_kept_on_reload(&self.listed, self.limits.clone());
        if !self.is_explicitly_set("cores") {
            let value = self.cores.to_string();
            running.insert("cores", Setting { name: "cores".to_owned(), source: Source::Default, value });
        }

        let resolve = |running| {
            Self::resolve_with_running_values(flags, variable, self.machine, running, &self.files, &mut |_| Ok(()))
        };
        let mut new = resolve(running).map_err(|error| {
            // An edit that needs a restart can also make a running default invalid. Report the edit, not the default.
            let edited = resolve(HashMap::new()).map(|restarted| edits_that_need_restart(self, &restarted));
            edited.ok().filter(|names| !names.is_empty()).map_or(ReloadError::Wrong(error), ReloadError::NeedsRestart)
        })?;
        check_auth_stays_on(self, &new)?;

        let is_changed = |(old, new): &(&ListedSetting, &ListedSetting)| old.value != new.value;
        let other: Vec<&ListedSetting> =
            self.listed.iter().zip(&new.listed).filter(is_changed).map(|(_, new)| new).collect();
        let mut needs_restart: Vec<_> =
            other.iter().filter(|setting| !setting.reloadable).map(|setting| setting.name).collect();
        if new.admin_token.is_some() != self.admin_token.is_some() {
            needs_restart.push("admin-token");
        }

        // The list shows only whether a secret is set, so compare the secrets themselves.
        for (name, old, new) in [
            ("database-url", &self.database_url, &new.database_url),
            (SESSION_DATABASE, &self.failover.session_database_url, &new.failover.session_database_url),
        ] {
            let [old, new] = [old, new].map(|url| url.as_ref().map(DatabaseUrl::non_reloadable_parts));
            if new != old && !needs_restart.contains(&name) {
                needs_restart.push(name);
            }
        }
        let [old_cluster, new_cluster] =
            [self, &new].map(|config| config.cluster.as_ref().map(ClusterSettings::without_file_password));
        if new_cluster != old_cluster && needs_restart.is_empty() {
            needs_restart.push("cluster-password-file");
        }
        if new.limits.tls != self.limits.tls {
            needs_restart.push("the use of TLS");
        }

        if !needs_restart.is_empty() {
            return Err(ReloadError::NeedsRestart(needs_restart));
        }

        let mut changed: Vec<_> = other.iter().map(|setting| setting.name).collect();
        if new.token != self.token && !changed.contains(&"token") {
            changed.push("token");
        }
        changed.extend((new.admin_token != self.admin_token).then_some("admin-token"));
        if new.metrics_token != self.metrics_token && !changed.contains(&"metrics-token") {
            changed.push("metrics-token");
        }
        if let (Some(old), Some(new)) = (&self.tls.identity, &new.tls.identity)
            && old.key.cert != new.key.cert
        {
            if let Some(problem) = new.validity_problem() {
                return Err(ReloadError::Wrong(ConfigError::new(problem)));
            }
            if !changed.contains(&"tls-cert") {
                changed.push("tls-cert");
            }
        }
        changed.extend((new.auth != self.auth).then_some("auth"));
        if new.cell.as_ref().map(|cell| &cell.map) == self.cell.as_ref().map(|cell| &cell.map) {
            new.cell.clone_from(&self.cell);
        } else if !changed.contains(&"cell-map") {
            changed.push("cell-map");
        }
        if self.files.is_cell_map_refused && self.files.reuses_cell_map() {
            new = new.with_cell_map_of(self, &mut changed);
        }
        new._previous_cell.clone_from(&self.cell);
        Ok((new, changed))
    }

    /// Undoes a reload's change of the cell map. The file watcher goes on trying the refused file.
    pub(crate) fn with_cell_map_of(mut self, previous: &Self, changed: &mut Vec<&'static str>) -> Self {
        self.cell.clone_from(&previous.cell);
        self.files.is_cell_map_refused = true;
        changed.retain(|name| *name != "cell-map");

        for (setting, earlier) in self.listed.iter_mut().zip(&previous.listed) {
            if setting.name == "cell-map" {
                setting.clone_from(earlier);
            }
        }
        self
    }
}

/// Returns the running values of the unset limits that need a restart, or that the memory budget has determined.
fn limit_values_kept_on_reload(listed: &[ListedSetting], mut limits: Limits) -> HashMap<&'static str, Setting> {
    let is_default = |name| listed.iter().any(|setting| setting.name == name && setting.source == Source::Default);
    let kept =
        all_setting_rows().filter(|row| (!row.reloadable || row.counts_toward_memory_budget()) && is_default(row.flag));
    let setting = |row: &SettingRow| {
        let name = format!("{} (which cannot change without a restart)", row.flag);
        let value = row.format_limit_value(&mut limits)?;
        Some((row.flag, Setting { name, source: Source::Default, value }))
    };
    kept.filter_map(setting).collect()
}

/// Returns the settings that the operator has changed and that need a restart. Ignores defaults that have changed.
fn edits_that_need_restart(old: &Config, new: &Config) -> Vec<&'static str> {
    let is_edit = |(old, new): &(&ListedSetting, &ListedSetting)| {
        !new.reloadable && old.value != new.value && (old.source != Source::Default || new.source != Source::Default)
    };
    old.listed.iter().zip(&new.listed).filter(is_edit).map(|(_, new)| new.name).collect()
}

/// Refuses a reload that would turn authentication off.
fn check_auth_stays_on(old: &Config, new: &Config) -> Result<(), ReloadError> {
    if old.auth.is_some() && new.full_access_token().is_none() {
        let problem = "removing [auth] would turn authentication off; keep an empty [auth] table, or restart \
                       the relay to run without authentication";
        return Err(ReloadError::Wrong(ConfigError::new(problem)));
    }
    if old.token.is_some() && new.full_access_token().is_none() {
        return Err(ReloadError::Wrong(ConfigError::new(
            "the new configuration has no token and would turn authentication off; restore token-file, or restart \
                 the relay to run without a token",
        )));
    }
    Ok(())
}
