//! Runs the session transport and the device relay only while this relay holds its store's lease.
//!
//! The lease thread (`lease_keeper.rs`) takes, renews and releases the lease. For each term it starts a second thread
//! (`lease_term_runner.rs`), which loads the store, hands the protocols to the cores and then writes the store. Renewals therefore
//! never wait for a load or a commit.

mod lease_keeper;
mod lease_reporter;
mod lease_term_runner;

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded, unbounded};

use super::devices::DeviceBuilder;
use super::shutdown::ShutdownControl;
use super::{AllMail, ServerError};
use crate::base::listen_address::ListenAddress;
use crate::devices::Devices;
use crate::engine::{Engine, Poster, spawn};
use crate::ops::config::Config;
use crate::ops::metrics::Metrics;
use crate::protocol::leased_protocol::{Leasable, LeaseTermOffer, LeasedProtocol};
use crate::sessions::Sessions;
use crate::store::DeliveryFile;
use crate::store::leased::{SqlError, StoreLease, StoreLocation};
use lease_keeper::LeaseKeeper;
use lease_reporter::LeaseReporter;
use lease_term_runner::LeaseTermRunner;

/// Names the metrics of the lease thread.
pub(super) const LEASE: &str = "lease";

/// How long startup waits for the first attempt to take the lease, and shutdown for its release.
const WAIT_TIME: Duration = Duration::from_secs(5);

/// Returns the store that `AEP_SESSION_DATABASE_URL` and `--store-name` select.
pub(crate) fn session_store_location(config: &Config) -> Option<StoreLocation> {
    let url = config.failover.session_database_url.as_ref()?.with_login_file();
    Some(StoreLocation { url, variable: "AEP_SESSION_DATABASE_URL", name: config.failover.store_name.clone() })
}

/// Returns the store that `--store-name` selects in the account database.
pub(crate) fn account_store_location(config: &Config) -> Option<StoreLocation> {
    let url = config.database_url.as_ref()?.with_login_file();
    Some(StoreLocation { url, variable: "AEP_DATABASE_URL", name: config.failover.store_name.clone() })
}

/// Returns the store whose lease the relay competes for.
pub(crate) fn lease_store_location(config: &Config) -> Option<StoreLocation> {
    if let Some(location) = session_store_location(config)
        && config.limits.sessions
    {
        return Some(location);
    }
    if let Some(location) = account_store_location(config)
        && config.failover.includes_devices
    {
        return Some(location);
    }
    None
}

/// Creates the lease and runs `connect` on it, which returns warnings. An unreachable database is only a warning too,
/// because the relay then starts as a standby.
fn open_lease(
    config: &Config,
    connect: fn(&mut StoreLease) -> Result<Vec<String>, SqlError>,
) -> Result<Option<(StoreLease, Vec<String>)>, ServerError> {
    let Some(location) = lease_store_location(config) else { return Ok(None) };
    let settings = &config.failover;
    let variable = location.variable;
    let mut lease = StoreLease::new(location, settings.lease_time, settings.includes_devices)
        .map_err(ServerError::storage)?
        .with_sessions_enabled(config.session_database().is_some())
        .in_place_of_file_in(config.data_dir.clone());
    let refusal = |why| format!("cannot use the database at {variable}: {why}");
    let mut warnings = match connect(&mut lease) {
        Ok(warnings) => warnings,
        Err(SqlError::Unreachable(why)) => vec![format!("cannot reach the database at {variable}: {why}")],
        Err(SqlError::Untrusted(why)) => return Err(ServerError::invalid_setting(refusal(why))),
        Err(SqlError::Failed(why)) => return Err(ServerError::storage(refusal(why))),
    };
    warnings.extend(ignored_sqlite_file_warning(config));
    Ok(Some((lease, warnings)))
}

/// Checks the database as startup does, without changing anything. Returns warnings.
pub(super) fn check_lease_database(config: &Config) -> Result<Vec<String>, ServerError> {
    Ok(open_lease(config, StoreLease::check_database)?.map(|(_, warnings)| warnings).unwrap_or_default())
}

/// Returns a warning about a `delivery.db` that is not known to be copied. Only a never-used store is refused for it.
fn ignored_sqlite_file_warning(config: &Config) -> Option<String> {
    let file = DeliveryFile::find(&config.data_dir)?;
    (config.session_database().is_some() && !file.is_copied()).then(|| {
        format!(
            "{} is ignored, because AEP_SESSION_DATABASE_URL is set; move it away unless you still need its data",
            file.path().display()
        )
    })
}

/// The lease, and the channels to the cores, before the cores have started.
pub(super) struct Failover {
    lease: StoreLease,
    sessions: Vec<Sender<LeaseTermOffer<Sessions>>>,
    devices: Option<(DeviceBuilder, Vec<Sender<LeaseTermOffer<Devices>>>)>,
    stop: (Sender<Duration>, Receiver<Duration>),
}

impl Failover {
    /// Connects and creates the tables, if the relay uses a lease.
    pub(super) fn open(config: &Config) -> Result<Option<Self>, ServerError> {
        // The lease logs its own warnings, because it may first reach the database long after startup.
        let prepare = |lease: &mut StoreLease| lease.check_and_create_tables().map(|()| Vec::new());
        let Some((lease, warnings)) = open_lease(config, prepare)? else { return Ok(None) };
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        Ok(Some(Self { lease, sessions: Vec::new(), devices: None, stop: unbounded() }))
    }

    /// Returns the channel that makes the relay give up the lease. A message is how long requests may still take.
    pub(super) fn stop_request_sender(&self) -> Sender<Duration> {
        self.stop.0.clone()
    }

    /// Puts the session transport under the lease, and returns its standby for each core.
    pub(super) fn put_sessions_under_lease(&mut self, cores: usize) -> Vec<LeasedProtocol<Sessions>> {
        let (offers, standbys) = create_standby_protocols(cores);
        self.sessions = offers;
        standbys
    }

    /// Puts the device relay under the lease, and returns its standby for each core.
    pub(super) fn put_devices_under_lease(
        &mut self,
        builder: DeviceBuilder,
        cores: usize,
    ) -> Vec<LeasedProtocol<Devices>> {
        let (offers, standbys) = create_standby_protocols(cores);
        self.devices = Some((builder, offers));
        standbys
    }

    /// Starts the lease thread. Waits until the relay is active or knows that it is a standby.
    pub(super) fn start(
        self,
        config: &Config,
        engine: &Engine,
        poster: Poster<AllMail>,
        metrics: &Metrics,
        shutdown: &ShutdownControl,
    ) -> Result<LeaseThread, Box<dyn Error>> {
        let Self { lease, sessions, devices, stop: (stopper, stop) } = self;
        let reporter =
            LeaseReporter::new(&config.failover.store_name, metrics.thread(LEASE), Arc::clone(&shutdown.health));
        let address = advertised_address(engine.address(), config.limits.tls);

        let config = config.clone();
        let metrics = metrics.clone();
        let runner = LeaseTermRunner {
            config,
            metrics,
            engine: engine.handle(),
            clock: engine.clock(),
            poster,
            sessions,
            devices,
        };

        let (starting, started) = bounded::<()>(0);
        let (running, ended) = bounded::<()>(0);
        let keeper = LeaseKeeper::new(lease, address, Arc::new(runner), reporter, stop, starting);
        spawn("lease", move || {
            keeper.run();
            drop(running);
        })
        .map_err(|error| format!("cannot start the lease thread: {error}"))?;

        let _disconnected = started.recv_timeout(WAIT_TIME);
        Ok(LeaseThread { stopper, ended })
    }
}

fn create_standby_protocols<P: Leasable>(cores: usize) -> (Vec<Sender<LeaseTermOffer<P>>>, Vec<LeasedProtocol<P>>) {
    (0..cores).map(|_| unbounded()).map(|(sender, offers)| (sender, LeasedProtocol::new_standby(offers))).unzip()
}

/// Returns the address at which `aep-relay dlq` on another machine can reach this relay.
fn advertised_address(address: &ListenAddress, uses_tls: bool) -> String {
    let scheme = if uses_tls { "https://" } else { "" };
    match address {
        ListenAddress::Inet(address) if address.ip().is_unspecified() => {
            format!("{scheme}{}:{}", rustix::system::uname().nodename().to_string_lossy(), address.port())
        }
        ListenAddress::Inet(address) => format!("{scheme}{address}"),
        ListenAddress::Unix(_) => address.to_string(),
    }
}

/// The running lease thread. Dropping this releases the lease and waits briefly for the thread.
pub(super) struct LeaseThread {
    stopper: Sender<Duration>,
    ended: Receiver<()>,
}

impl Drop for LeaseThread {
    fn drop(&mut self) {
        let _has_ended = self.stopper.send(Duration::ZERO);
        // If the database does not respond, the lease expires instead.
        let _disconnected = self.ended.recv_timeout(WAIT_TIME);
    }
}
