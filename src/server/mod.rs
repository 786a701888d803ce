//! Assembles the server from the other modules, starts it and shuts it down.
//!
//! Startup checks the configured paths, opens the databases, binds the port and starts the cores. At shutdown the
//! engine drains its connections, and then the snapshot is written and the databases are closed. The binary
//! (`standalone.rs`) and an embedded relay (`embedded.rs`) both start and stop through this file.

mod admin;
mod auth;
mod cells;
mod cluster;
mod devices;
mod disk_monitor;
mod embedded;
mod error;
mod exposure;
mod failover;
mod file_watcher;
mod history;
mod io_uring;
mod preflight;
mod reload;
mod reload_socket;
mod sendfile;
mod sessions;
mod shutdown;
mod snapshot;
mod standalone;
mod systemd;
mod tls;
mod unused_history;
mod watchdog;

use std::error::Error;
use std::fs::{self, Permissions};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::thread::JoinHandle;

use crossbeam_channel::{Receiver, Sender, unbounded};

pub use embedded::{Server, ServerAddress, ServerBuilder};
pub use error::{ServerError, ServerErrorKind};
pub(crate) use failover::{account_store_location, lease_store_location, session_store_location};
#[cfg(feature = "client")]
pub(crate) use reload_socket::request_reload;
pub(crate) use standalone::run;

use crate::base::listen_address::ListenAddress;
use crate::devices::mail::DeviceMail;
use crate::engine::service::CoreId;
use crate::engine::{BoundEngine, Engine, EngineConfig, Outcome, Port};
use crate::gateway::openapi::DescribedListener;
use crate::gateway::{Gateway, GatewayConfig, LiveSettings, OneOf, Protocols};
use crate::ops::auth::Access;
use crate::ops::config::Config;
use crate::ops::health::LifePhase;
use crate::ops::metrics::{CoreMetrics, Metrics};
use crate::ops::test_timeouts::test_override_or_default;
use crate::protocol::leased_protocol::{LeaseTermMail, LeasedProtocol};
use crate::relay::{Directory, Relay, RelayMail, Shared};
use crate::sessions::mail::SessionMail;
use crate::store::history::RunWithoutHistory;
use admin::{ADMIN, AdminEngine};
use cells::CellGuard;
use devices::{ACCOUNTS, DeviceThreads, PUSH, PreparedDeviceRelay};
use exposure::Exposure;
use failover::{Failover, LEASE, LeaseThread};
use history::HISTORY;
use reload::{ConfigReloader, RELOAD};
use sessions::{STORE, SessionCores};
use shutdown::ShutdownControl;
use tls::ServerTls;

#[cfg(fuzzing)]
pub use snapshot::fuzzing::fuzz_snapshot;

/// Names the metrics of the cluster thread.
const CLUSTER: &str = "cluster";

/// Runs the startup checks that need neither a port nor a lock, so it works beside a running relay. Returns warnings.
pub(crate) fn check(config: &Config) -> Result<Vec<String>, Box<dyn Error>> {
    auth::check_auth_config(config)?;
    let mut warnings = config_warnings(config);
    warnings.extend(Exposure::new(config, &[]).check(config)?);
    warnings.extend(preflight::check_storage(config)?);
    warnings.extend(devices::check_device_config(config)?);
    warnings.extend(failover::check_lease_database(config)?);
    preflight::check_sockets(config)?;
    Ok(warnings)
}

/// Returns the warnings about a configuration that `check-config`, startup and a reload all report.
fn config_warnings(config: &Config) -> Vec<String> {
    config.warnings().into_iter().chain(auth::key_warnings(config)).collect()
}

/// A relay that accepts connections.
struct StartedRelay {
    engine: Engine,
    reloader: Arc<ConfigReloader>,
    /// The store thread. It ends after the cores, once it has written all queued changes.
    store: Option<JoinHandle<()>>,
    /// The threads that use `history.db`, and the one that deletes old snapshots. They end after the cores.
    history: Vec<JoinHandle<()>>,
    /// Set if the history is off, with the metrics that show whether it has missed events.
    absence: Option<(RunWithoutHistory, Vec<Arc<CoreMetrics>>)>,
    lease: Option<LeaseThread>,
    devices: Option<DeviceThreads>,
    cluster: cluster::ClusterMembership,
    admin: Option<AdminEngine>,
    shutdown: Arc<ShutdownControl>,
    snapshot: Option<SnapshotTarget>,
    /// Dropping this ends the watchdog thread.
    watchdog: Option<Sender<()>>,
    /// Dropping this ends the thread that watches files.
    _renewal: Option<Sender<()>>,
    /// Dropping this ends the thread that measures free disk space.
    _disk_monitor: Option<Sender<()>>,
}

/// Starts every thread of a relay. After an error, those that were already started end by themselves.
/// Setting `stop_requested` ends a wait for NATS.
fn start_relay(config: Config, stop_requested: &AtomicBool) -> Result<StartedRelay, Box<dyn Error>> {
    for warning in config_warnings(&config) {
        tracing::warn!("{warning}");
    }
    for notice in config.notices() {
        tracing::info!("{notice}");
    }
    tracing::debug!("{}", config.budget());

    let manager = systemd::ServiceManager::from_config(&config);
    let [passed, admin_sockets] = manager.take_activated_sockets()?;
    let exposure = Exposure::new(&config, &passed);
    if let Some(warning) = exposure.check(&config).map_err(ServerError::invalid_setting)? {
        tracing::warn!("{warning}");
    }
    if let Some(warning) = preflight::check_storage(&config).map_err(ServerError::storage)? {
        tracing::warn!("{warning}");
    }

    let metrics = create_metrics(&config);
    let sessions = SessionCores::open(&config, &metrics)?;
    let devices = PreparedDeviceRelay::open(&config, &metrics)?;
    let history = history::open_history_database(&config)?;
    let mut failover = Failover::open(&config)?;

    let admin = systemd::admin_settings_for_sockets(&config, &admin_sockets)?;
    let live = Arc::new(LiveSettings::new(gateway_config(&config, exposure, &metrics), config.limits.clone()));
    let tls = config.tls.identity.as_ref().map(|own| ServerTls::new(own, &metrics, RELOAD)).transpose()?;
    let bound = bind_or_adopt_sockets(&config, passed, &metrics)?.with_tls(tls.as_ref().map(ServerTls::config));
    let bound =
        bound.with_proxies(&config.clients.proxies).with_connection_reserve(config.reserved_publisher_connections());

    let (shutdown, admin_queries) = ShutdownControl::new(
        bound.handle(),
        &config,
        &metrics,
        manager,
        failover.as_ref().map(Failover::stop_request_sender),
    );
    let reloader =
        ConfigReloader::new(config.clone(), exposure, Arc::clone(&live), bound.handle(), metrics.clone(), tls, manager);
    let reloader =
        Arc::new(reloader.with_cell_guard(CellGuard::start(&config, bound.poster(), metrics.thread(RELOAD))?));
    auth::apply_initial_auth_config(&reloader.auth, &config, &shutdown.health, &metrics, RELOAD)?;
    let _renewal = file_watcher::start(&reloader)?;
    let _disk_monitor = disk_monitor::is_needed(&config).then(|| disk_monitor::start(&config, &metrics)).transpose()?;

    let admin = admin.as_ref().map(|admin| {
        let accounts = devices.as_ref().map(PreparedDeviceRelay::accounts);
        let controls =
            admin::AdminControls { shutdown: Arc::clone(&shutdown), reloader: Arc::clone(&reloader), accounts };
        admin::start_admin_listener(admin, admin_sockets, &config, bound.address(), &metrics, controls)
    });
    let admin = admin.transpose()?;

    let sessions =
        sessions.map(|sessions| sessions.start_store_thread(bound.address(), bound.poster(), metrics.thread(STORE)));
    let (sessions, store) = sessions.transpose()?.unzip();
    let sessions = sessions.or_else(|| match &mut failover {
        Some(failover) if config.limits.sessions => Some(failover.put_sessions_under_lease(config.cores)),
        _ => None,
    });

    let devices = devices.map(|devices| {
        devices.start(bound.address(), bound.poster(), metrics.thread(ACCOUNTS), Arc::clone(&reloader.auth.authority))
    });
    let (builder, devices) = devices.transpose()?.unzip();
    let device_cores = builder.map(|builder| match &mut failover {
        Some(failover) if config.failover.includes_devices => failover.put_devices_under_lease(builder, config.cores),
        _ => builder.build().map(LeasedProtocol::Always).collect(),
    });

    // The port is bound first, so that a second relay with the same configuration fails before it loads the snapshot.
    let (mut relays, shared, snapshot) = create_relays(&config, &metrics);
    let absence = unused_history::record_run_without_history(&config, &mut relays);
    let absence = absence.map(|absence| (absence, (0..config.cores).map(|core| metrics.core(core)).collect()));

    let history = history.map(|database| {
        history::start_history_thread(
            database,
            &config,
            (&mut relays, &shared),
            (bound.address(), bound.poster()),
            &metrics,
        )
    });
    let mut history: Vec<_> = history.transpose()?.into_iter().collect();
    history.extend(unused_history::start_erasure_checks(&config, &mut relays, bound.poster())?);
    history.extend(
        config
            .snapshot
            .as_ref()
            .map(|path| snapshot::spawn_cleanup_on_session_erasure(path, &mut relays))
            .transpose()?,
    );

    let cluster =
        cluster::join(&config, &mut relays, bound.poster(), metrics.thread(CLUSTER), &shutdown.health, stop_requested)?;

    let mut relays = relays.into_iter();
    let mut admin_queries = admin_queries.into_iter();
    let mut sessions = sessions.into_iter().flatten();
    let mut device_cores = device_cores.into_iter().flatten();
    let poster = bound.poster();
    let engine = bound.start(|_| {
        let relay = relays.next().expect("there should be one relay for each core");
        let sessions = sessions.next().unwrap_or(LeasedProtocol::Disabled);
        let devices = device_cores.next().unwrap_or(LeasedProtocol::Disabled);
        let gateway = Gateway::new(Arc::clone(&live), Protocols::new(relay, sessions, devices));
        gateway.with_admin_queries(admin_queries.next()).with_auth(&reloader.auth).with_openapi(DescribedListener::Main)
    })?;

    let lease = failover.map(|failover| failover.start(&config, &engine, poster, &metrics, &shutdown));
    let lease = lease.transpose().inspect_err(|_| engine.handle().stop())?;
    let watchdog = (admin.is_some() || shutdown.manager.has_watchdog()).then(|| {
        watchdog::start(engine.handle(), metrics, config.cores, Arc::clone(&shutdown.health), shutdown.manager)
    });
    let watchdog = watchdog.transpose().inspect_err(|_| engine.handle().stop())?;

    cluster.wait_for_buffer_refill();
    shutdown.health.enter_phase(LifePhase::Serving);
    log_started(&config, engine.address(), admin.as_ref().map(AdminEngine::address));
    Ok(StartedRelay {
        engine,
        cluster,
        reloader,
        store,
        history,
        absence,
        lease,
        devices,
        admin,
        shutdown,
        snapshot,
        watchdog,
        _renewal,
        _disk_monitor,
    })
}

/// Binds the configured address, or adopts the sockets that the service manager passed.
fn bind_or_adopt_sockets(
    config: &Config,
    passed: Vec<TcpListener>,
    metrics: &Metrics,
) -> Result<BoundEngine<AllMail>, Box<dyn Error>> {
    let is_passed = !passed.is_empty();
    let mut passed = passed.into_iter();
    let port = passed.next().map_or(Port::At(config.address()), Port::Given);
    let limits = config.limits.clone();
    let is_watched = config.admin.is_some();
    let bound = Engine::bind(EngineConfig { port, cores: config.cores, limits, is_watched }, metrics)?;
    let mut bound = bound.with_listeners(passed)?;
    io_uring::apply_io_uring_setting(&mut bound, config.io_uring);
    sendfile::apply_sendfile_setting(&bound, config);

    if let Some(warning) = config.default_host_in_container_warning()
        && !is_passed
    {
        tracing::warn!("{warning}");
    }
    if is_passed
        && ["host", "port", "listen"].iter().any(|name| config.is_explicitly_set(name))
        && config.address() != *bound.address()
    {
        tracing::warn!(
            "ignoring the host, port and listen settings, because the service manager passed a socket for {}; \
             to change the address, edit aep-relay.socket",
            bound.address()
        );
    } else if let (false, ListenAddress::Unix(path)) = (is_passed, bound.address()) {
        // Like a loopback port, the socket is open to all local users. Its directory's permissions restrict access.
        fs::set_permissions(path, Permissions::from_mode(0o666))?;
    }
    Ok(bound)
}

/// Creates the metrics of each core and of each enabled background thread.
fn create_metrics(config: &Config) -> Metrics {
    let threads = [
        (config.limits.sessions, STORE),
        (config.limits.devices.on, ACCOUNTS),
        (config.limits.devices.on, PUSH),
        (config.admin.is_some(), ADMIN),
        (config.cluster.is_some(), CLUSTER),
        (config.history.is_some(), HISTORY),
        (config.uses_failover_lease(), LEASE),
        (disk_monitor::is_needed(config), disk_monitor::DISK),
        (true, RELOAD),
    ];
    let threads: Vec<&str> = threads.into_iter().filter(|(runs, _)| *runs).map(|(_, thread)| thread).collect();
    let history_bytes_max = config.history.map_or(0, |history| history.bytes as u64);
    Metrics::with_threads(config.cores, &threads).with_limits(&config.limits).with_history_limit(history_bytes_max)
}

fn gateway_config(config: &Config, exposure: Exposure, metrics: &Metrics) -> GatewayConfig {
    GatewayConfig {
        access: Access::new(config.full_access_token().cloned()).with_metrics_token(config.metrics_token.clone()),
        origins: config.origins.clone(),
        hosts: exposure.allowed_hosts(config),
        exposition: config.metrics.then(|| metrics.clone()),
        page: config.page,
        cell: config.cell.clone(),
    }
}

/// The snapshot to write at shutdown. Each core sends its sessions when it ends.
struct SnapshotTarget {
    path: PathBuf,
    directories: Receiver<Directory>,
    shared: Arc<Shared>,
    manager: systemd::ServiceManager,
}

/// Creates each core's activity relay, and restores the snapshot if there is one. A stored history takes over the
/// events of the snapshot.
fn create_relays(config: &Config, metrics: &Metrics) -> (Vec<Relay>, Arc<Shared>, Option<SnapshotTarget>) {
    let buffers_path = if config.history.is_some() { None } else { config.snapshot.as_ref() };
    let control = config.full_access_token().is_some();
    let principals = Arc::clone(metrics.principal_table());
    let shared = Arc::new(Shared::with_principals(config.limits.clone(), config.cores, control, principals));
    shared.counts.operator_slots.set_reserve(config.reserved_publisher_connections());
    let (sender, directories) = unbounded();
    let relay = |core: u16| {
        let mut relay = Relay::new(CoreId(core), Arc::clone(&shared), metrics.core(usize::from(core)));
        relay.override_operator_timeouts(test_override_or_default);
        relay.owner_mut().override_abandoned_grace(test_override_or_default);
        if buffers_path.is_some() {
            relay.owner_mut().set_snapshot_sender(sender.clone());
        }
        relay
    };
    let mut relays: Vec<Relay> = (0..).take(config.cores).map(relay).collect();
    let manager = systemd::ServiceManager::from_config(config);
    if let Some(path) = buffers_path {
        snapshot::load(path, &mut relays, &shared.counts.lapsed_claims, config.snapshot_bytes_max, manager);
    }
    (
        relays,
        Arc::clone(&shared),
        config.snapshot.clone().map(|path| SnapshotTarget { path, directories, shared, manager }),
    )
}

/// Logs the version, address, main limits and enabled features.
fn log_started(config: &Config, address: &ListenAddress, admin: Option<&ListenAddress>) {
    let limits = &config.limits;
    let features = [
        ("token", config.token.is_some()),
        ("tls", limits.tls),
        ("auth", config.auth.is_some()),
        ("metrics", config.metrics),
        ("admin", config.admin.is_some()),
        ("history", config.history.is_some()),
        ("snapshot", config.snapshot.is_some()),
        ("cluster", config.cluster.is_some()),
        ("cell", config.cell.is_some()),
        ("sessions", limits.sessions),
        ("lease", config.uses_failover_lease()),
        ("devices", limits.devices.on),
        ("push", limits.devices.on && config.push_url.is_some()),
    ];
    let features: Vec<&str> = features.into_iter().filter(|(_, on)| *on).map(|(name, _)| name).collect();

    tracing::info!(
        %address,
        admin = admin.map(display),
        cores = config.cores,
        connections_max = limits.connections_max,
        body_bytes_max = limits.body_bytes_max,
        memory_mib = config.budget().total_bytes() >> 20,
        features = features.join(" "),
        "aep-relay {} started",
        env!("CARGO_PKG_VERSION")
    );
}

/// An inter-core message of any protocol.
type AllMail = OneOf<RelayMail, LeaseTermMail<SessionMail>, LeaseTermMail<DeviceMail>>;

struct ShutdownReport {
    outcome: Outcome,
    /// The error, if the snapshot could not be written.
    snapshot: Result<(), String>,
}

impl StartedRelay {
    /// Blocks until the cores have been told to stop and have drained. Then writes the snapshot, closes the databases
    /// and stops the other threads.
    fn wait_for_shutdown(self) -> ShutdownReport {
        let Self { engine, cluster, store, history, absence, lease, devices, admin, snapshot, watchdog, .. } = self;
        let outcome = engine.join();
        drop(lease);
        cluster.leave();
        // A panic of these threads has already been reported.
        history.into_iter().for_each(|thread| drop(thread.join()));

        let snapshot = snapshot.map_or(Ok(()), |SnapshotTarget { path, directories, shared, manager }| {
            snapshot::save_and_log(&path, directories.try_iter().collect(), &shared.counts.lapsed_claims, manager)
        });
        if let Some((absence, cores)) = absence
            && cores.iter().all(|core| core.events_in.value() == 0)
        {
            // A failure only causes a needless gap notice.
            let _still_listed = absence.remove_from_off_file();
        }

        drop(admin);
        // A panic of the store has already been reported.
        store.map(JoinHandle::join);
        if let Some(devices) = devices {
            devices.wait_for_shutdown();
        }
        drop(watchdog);
        ShutdownReport { outcome, snapshot }
    }
}

#[cfg(test)]
mod tests {
    use crate::ops::metrics;
    use crate::protocol::routes::Path;

    #[test]
    fn every_route_of_a_protocol_has_a_metric_label() {
        fn check<E>(paths: &[Path<E>]) {
            for path in paths {
                assert_ne!(path.label, metrics::Endpoint::Other, "{} needs a label", path.pattern);
            }
        }
        check(crate::relay::endpoints::PATHS);
        check(crate::sessions::endpoints::ROUTES);
        check(crate::devices::api::ROUTES);
    }
}
