//! Assembles the admin listener, which runs on a separate single-core engine.

use std::net::TcpListener;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::reload::ConfigReloader;
use super::shutdown::ShutdownControl;
use crate::admin::AdminListener;
use crate::admin::relay_handles::{AllAdminMail, RelayControl, RelayHandles};
use crate::base::listen_address::ListenAddress;
use crate::engine::{Engine, EngineConfig, Port, StartError};
use crate::gateway::openapi::DescribedListener;
use crate::gateway::{DisabledProtocol, Gateway, GatewayConfig, LiveSettings, Protocols};
use crate::limits::Limits;
use crate::ops::auth::{Access, Token};
use crate::ops::config::{AdminSettings, Config, ReloadError};
use crate::ops::log;
use crate::ops::metrics::Metrics;
use crate::ops::origins::Origins;
use crate::store::accounts::handle::AccountsHandle;

/// Names the metrics of the admin listener's thread.
pub(super) const ADMIN: &str = "admin";

/// The admin API's access to shutdown, reloading and the account database.
pub(super) struct AdminControls {
    pub(super) shutdown: Arc<ShutdownControl>,
    pub(super) reloader: Arc<ConfigReloader>,
    /// The account database, if the device relay is on.
    pub(super) accounts: Option<AccountsHandle>,
}

impl RelayControl for AdminControls {
    fn drain(&self, spread: Option<Duration>) {
        self.shutdown.begin_shutdown(spread);
    }

    fn reload(&self) -> Result<Vec<&'static str>, ReloadError> {
        self.reloader.reload()
    }

    fn log_through(&self, filter: Option<&str>) {
        log::set_filter(filter.unwrap_or(&self.reloader.config().log));
    }

    fn authorization(&self) -> Option<String> {
        self.reloader.config().full_access_token().map(Token::authorization)
    }

    fn settings(&self) -> Vec<Vec<u8>> {
        self.reloader.settings_json()
    }

    fn reloads(&self) -> Vec<Vec<u8>> {
        self.reloader.history_json()
    }
}

/// The running admin listener. Dropping it stops the listener and waits for its thread.
pub(super) struct AdminEngine {
    engine: Option<Engine>,
    address: ListenAddress,
    uses_tls: bool,
}

impl AdminEngine {
    pub(super) const fn address(&self) -> &ListenAddress {
        &self.address
    }

    pub(super) const fn uses_tls(&self) -> bool {
        self.uses_tls
    }
}

impl Drop for AdminEngine {
    fn drop(&mut self) {
        if let Some(engine) = self.engine.take() {
            engine.handle().stop();
            let _does_not_affect_the_exit_status = engine.join();
        }
    }
}

/// Starts the admin listener of the relay at `address`, on the `passed` sockets or else on the configured port.
pub(super) fn start_admin_listener(
    admin: &AdminSettings,
    passed: Vec<TcpListener>,
    config: &Config,
    address: &ListenAddress,
    metrics: &Metrics,
    steering: AdminControls,
) -> Result<AdminEngine, StartError> {
    let mut passed = passed.into_iter();
    let port = passed.next().map_or(Port::At(admin.address.clone()), Port::Given);
    let is_unix_socket = matches!(port, Port::At(ListenAddress::Unix(_)));
    let engine = EngineConfig { port, cores: 1, limits: listener_limits(admin), is_watched: false };
    let bound = Engine::bind::<AllAdminMail>(engine, &Metrics::new(1))?.with_listeners(passed)?;
    let accounts = steering.accounts.clone();
    let reloader = Arc::clone(&steering.reloader);
    let tls = if config.tls.admin { steering.reloader.tls_config() } else { None };
    let bound = bound.with_tls(tls);

    let watched = Arc::new(RelayHandles {
        pid: std::process::id(),
        cores: config.cores,
        metrics: metrics.clone(),
        own_metrics: metrics.thread(ADMIN),
        health: Arc::clone(&steering.shutdown.health),
        started: SystemTime::now(),
        address: address.clone(),
        capture: admin.capture,
        engine: steering.shutdown.engine.clone(),
        queries: steering.shutdown.admin_queries.clone(),
        steering: Arc::new(steering),
        poster: bound.poster(),
    });

    let hosts = admin.hosts.clone();
    let metrics = metrics.clone();
    let gateway = move |config: &Config| GatewayConfig {
        access: admin_access(config, is_unix_socket).with_metrics_token(config.metrics_token.clone()),
        origins: Origins::Own,
        hosts: Some(hosts.clone()),
        exposition: Some(metrics.clone()),
        // The admin listener serves a different page.
        page: false,
        cell: None,
    };
    let live = Arc::new(LiveSettings::new(gateway(config), listener_limits(admin)));

    let renewed = Arc::clone(&live);
    let own_limits = listener_limits(admin);
    let core = bound.handle();
    reloader.set_admin_callback(move |config| {
        renewed.replace(gateway(config), own_limits.clone());
        core.reload();
    });

    let address = bound.address().clone();
    let uses_tls = bound.handle().uses_tls();
    let engine = bound.start(|_| {
        let listener = AdminListener::new(Arc::clone(&watched)).with_accounts(accounts.clone());
        Gateway::new(Arc::clone(&live), Protocols::new(listener, DisabledProtocol, DisabledProtocol))
            .with_openapi(DescribedListener::Admin { has_accounts: accounts.is_some() })
    })?;
    Ok(AdminEngine { engine: Some(engine), address, uses_tls })
}

/// Chooses the token that the admin listener requires. Without an admin token, a client must not read more there than
/// on the relay's own port.
fn admin_access(config: &Config, is_unix_socket: bool) -> Access {
    match &config.admin_token {
        Some(token) => Access::new(Some(token.clone())),
        // Only the relay's user can open the socket.
        None if is_unix_socket => Access::read_only(None),
        None => Access::read_only(config.full_access_token().cloned()),
    }
}

/// Returns the admin listener's limits, which suit a few clients with small requests.
fn listener_limits(admin: &AdminSettings) -> Limits {
    Limits {
        connections_max: admin.connections_max,
        head_bytes_max: 16 << 10,
        body_bytes_max: 64 << 10,
        write_queue_bytes_max: 4 << 20,
        backlog_bytes_max: 16 << 20,
        delivery_bytes_max: 8 << 20,
        receiving_bytes_max: 1 << 20,
        drain_time: Duration::from_secs(1),
        ..Limits::default()
    }
}
