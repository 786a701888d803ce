//! Reloads the configuration. A reload applies either all changed settings or none, except that a cell map which could
//! hide events is refused on its own.

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::SystemTime;

use super::cells::CellGuard;
use super::exposure::Exposure;
use super::systemd::ServiceManager;
use super::tls::ServerTls;
use super::{auth, config_warnings, gateway_config};
use crate::engine::EngineHandle;
use crate::gateway::LiveSettings;
use crate::gateway::client_guard::token_resolver::SharedAuth;
use crate::ops::config::watched_files::FileGroup;
use crate::ops::config::{Config, ConfigError, ListedSetting, ReloadError};
use crate::ops::log;
use crate::ops::metrics::{Metrics, ReloadOutcome};
use crate::protocol::moment::{format_rfc3339, unix_millis};
use crate::wire::json::ObjectWriter;

/// Names the metrics of reloads.
pub(super) const RELOAD: &str = "reload";

/// The number of reload results in the history.
const HISTORY_MAX: usize = 16;

/// The current configuration, and the handles needed to apply a new one.
#[derive(Debug)]
pub(super) struct ConfigReloader {
    config: Mutex<Arc<Config>>,
    exposure: Exposure,
    /// Held during a reload, so that reloads do not overlap.
    reload_lock: Mutex<()>,
    /// The results of recent reloads as JSON, newest first.
    history: Mutex<VecDeque<Vec<u8>>>,
    live: Arc<LiveSettings>,
    pub(super) auth: Arc<SharedAuth>,
    cores: EngineHandle,
    metrics: Metrics,
    tls: Option<ServerTls>,
    manager: ServiceManager,
    admin_callback: OnceLock<AdminCallback>,
    cell_guard: Option<CellGuard>,
}

/// Gives the admin listener the tokens of a new configuration.
struct AdminCallback(Box<dyn Fn(&Config) + Send + Sync>);

impl fmt::Debug for AdminCallback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AdminCallback")
    }
}

impl ConfigReloader {
    pub(super) fn new(
        config: Config,
        exposure: Exposure,
        live: Arc<LiveSettings>,
        cores: EngineHandle,
        metrics: Metrics,
        tls: Option<ServerTls>,
        manager: ServiceManager,
    ) -> Self {
        let auth = auth::create_shared_auth(&config, cores.clone(), &metrics);
        let config = Mutex::new(Arc::new(config));
        Self {
            config,
            exposure,
            reload_lock: Mutex::default(),
            history: Mutex::default(),
            live,
            auth,
            cores,
            metrics,
            tls,
            manager,
            admin_callback: OnceLock::new(),
            cell_guard: None,
        }
    }

    pub(super) fn with_cell_guard(self, cell_guard: Option<CellGuard>) -> Self {
        Self { cell_guard, ..self }
    }

    /// Makes each reload that changes a setting pass the new configuration to `apply`.
    pub(super) fn set_admin_callback(&self, apply: impl Fn(&Config) + Send + Sync + 'static) {
        self.admin_callback.get_or_init(|| AdminCallback(Box::new(apply)));
    }

    /// Returns the TLS configuration whose certificate reloads replace.
    pub(super) fn tls_config(&self) -> Option<Arc<rustls::ServerConfig>> {
        self.tls.as_ref().map(ServerTls::config)
    }

    /// Returns the current configuration, without waiting for a reload in progress.
    #[must_use]
    pub(super) fn config(&self) -> Arc<Config> {
        Arc::clone(&self.config.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Reloads all settings, logs the result and returns the names of those that changed. Each core applies them in its
    /// next event-loop iteration. This blocks on file I/O, so a core must not call it.
    ///
    /// # Errors
    /// The new configuration was refused, or the relay is draining. No setting has changed, except after
    /// [`ReloadError::CellMap`].
    pub(super) fn reload(&self) -> Result<Vec<&'static str>, ReloadError> {
        self.manager.notify_reloading();
        let reloaded = self.try_reload(|config| config.reload().map(Some));
        auth::refetch_jwt_keys(&self.auth);
        self.manager.notify_reloaded();
        self.report_reload_result(&reloaded);
        reloaded
    }

    /// Applies the given files, unless they have changed again. Reports a change, but leaves an error to the caller.
    pub(super) fn reload_changed_files(&self, groups: &[&FileGroup]) -> Result<(), ReloadError> {
        let mut reloaded = self.try_reload(|config| {
            let read = config.reload_changed_files(groups);
            // A file that has changed meanwhile may be half-written.
            if groups.iter().all(|group| group.are_files_unchanged()) { read.map(Some) } else { Ok(None) }
        });
        if let Ok(changed) | Err(ReloadError::CellMap { applied: changed, .. }) = &mut reloaded
            && !changed.is_empty()
        {
            self.report_changed_file_reload(&Ok(std::mem::take(changed)));
        }
        reloaded.map(drop)
    }

    pub(super) fn report_changed_file_reload(&self, renewed: &Result<Vec<&'static str>, ReloadError>) {
        tracing::info!("a certificate, key, token or map file has changed");
        self.report_reload_result(renewed);
    }

    /// Sets the metric for the changed files that the relay has refused.
    pub(super) fn set_unusable_files_metric(&self, count: usize) {
        self.metrics.thread(RELOAD).unusable_files.set(count as u64);
    }

    /// Logs, counts and remembers the result of a reload.
    fn report_reload_result(&self, reloaded: &Result<Vec<&'static str>, ReloadError>) {
        let (outcome, summary) = summarize_reload(reloaded);
        self.metrics.thread(RELOAD).config_reloads.increment(outcome);
        match outcome {
            ReloadOutcome::Applied => tracing::info!("configuration reloaded: {summary}"),
            ReloadOutcome::Refused => {
                summary.lines().for_each(|line| tracing::error!("configuration not reloaded: {line}"))
            }
        }
        self.add_to_history(outcome, &summary);
    }

    fn add_to_history(&self, outcome: ReloadOutcome, summary: &str) {
        let mut members = ObjectWriter::with_capacity(96);
        members.string("at", &format_rfc3339(unix_millis(SystemTime::now())));
        members.string("outcome", outcome.word());
        members.string("said", summary);
        let mut history = self.history.lock().unwrap_or_else(PoisonError::into_inner);
        history.push_front(members.finish());
        history.truncate(HISTORY_MAX);
    }

    /// Returns the results of recent reloads as JSON, newest first.
    pub(super) fn history_json(&self) -> Vec<Vec<u8>> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner).iter().cloned().collect()
    }

    /// Returns each current setting as JSON.
    pub(super) fn settings_json(&self) -> Vec<Vec<u8>> {
        let json = |setting: &ListedSetting| {
            let mut members = ObjectWriter::with_capacity(96);
            members.string("name", setting.name);
            members.string("value", &setting.value);
            members.string("source", &setting.source.to_string());
            members.raw("reloadable", if setting.reloadable { b"true" } else { b"false" });
            members.finish()
        };
        self.config().settings().iter().map(json).collect()
    }

    /// Applies the configuration that `read` derives from the current one, if it returns one.
    fn try_reload(
        &self,
        read: impl FnOnce(&Config) -> Result<Option<(Config, Vec<&'static str>)>, ReloadError>,
    ) -> Result<Vec<&'static str>, ReloadError> {
        let _one_at_a_time = self.reload_lock.lock().unwrap_or_else(PoisonError::into_inner);
        if self.cores.is_draining() {
            return Err(ReloadError::Draining);
        }

        let current = self.config();
        let Some((mut config, mut changed)) = read(&current)? else { return Ok(Vec::new()) };
        let map_refusals = match (&self.cell_guard, &current.cell, &config.cell) {
            (Some(guard), Some(old), Some(new)) if !Arc::ptr_eq(old, new) => guard.reasons_to_refuse(old, new),
            _ => Vec::new(),
        };
        if !map_refusals.is_empty() {
            config = config.with_cell_map_of(&current, &mut changed);
        }

        if changed.contains(&"auth") {
            let applied = auth::apply_token_config(&self.auth, &config);
            applied.map_err(|problem| ReloadError::Wrong(ConfigError::new(problem)))?;
        }

        if !changed.is_empty() {
            auth::apply_principal_limits(&self.auth, &config);
            self.live.replace(gateway_config(&config, self.exposure, &self.metrics), config.limits.clone());
            self.cores.reload();
            if let (Some(tls), Some(identity)) = (&self.tls, &config.tls.identity) {
                tls.replace(identity);
            }
            if let Some(AdminCallback(apply)) = self.admin_callback.get() {
                apply(&config);
            }

            if let Some((guard, cell)) = self.cell_guard.as_ref().zip(config.cell.as_ref())
                && changed.contains(&"cell-map")
            {
                guard.on_map_applied(cell);
            }

            self.metrics.set_limits(&config.limits);
            // Reapplying an unchanged filter would cancel a temporary one from `aep-relay log`.
            if changed.contains(&"log") {
                log::set_filter(&config.log);
            }
            config_warnings(&config).iter().for_each(|warning| tracing::warn!("{warning}"));
        }

        *self.config.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(config);
        if map_refusals.is_empty() {
            Ok(changed)
        } else {
            Err(ReloadError::CellMap { reasons: map_refusals, applied: changed })
        }
    }
}

/// Describes the result of a reload: the changed settings, or one line for each reason for the refusal.
pub(super) fn summarize_reload(reloaded: &Result<Vec<&'static str>, ReloadError>) -> (ReloadOutcome, String) {
    match reloaded {
        Ok(changed) if changed.is_empty() => (ReloadOutcome::Applied, "no setting has changed".to_owned()),
        Ok(changed) => (ReloadOutcome::Applied, changed.join(", ")),
        Err(error) => (ReloadOutcome::Refused, error.to_string()),
    }
}
