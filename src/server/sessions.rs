//! Assembles the session transport: at startup from `delivery.db`, or for each term of the lease from PostgreSQL.

use std::error::Error;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::SystemTime;

use super::AllMail;
use crate::base::listen_address::ListenAddress;
use crate::base::time::Now;
use crate::engine::Poster;
use crate::gateway::OneOf;
use crate::ops::config::Config;
use crate::ops::metrics::{CoreMetrics, Metrics};
use crate::protocol::leased_protocol::{LeaseTermMail, LeasedProtocol};
use crate::protocol::moment::Moment;
use crate::sessions::Sessions;
use crate::sessions::event::TypeRule;
use crate::sessions::mail::SessionMail;
use crate::sessions::owner::SEQUENCES_RESERVED;
use crate::sessions::recovery::recover;
use crate::sessions::shared::{DedupLimits, SessionsShared};
use crate::store::leased::LeasedStore;
use crate::store::{OpenStore, StoreError, StoreHandle};

/// Names the metrics of the store thread.
pub(super) const STORE: &str = "store";

/// The session transport of each core, restored from `delivery.db` before the port opens.
pub(super) struct SessionCores {
    store: OpenStore,
    cores: Vec<Sessions>,
    tls: bool,
}

impl SessionCores {
    /// Opens `delivery.db`, if the transport is enabled and does not use PostgreSQL.
    pub(super) fn open(config: &Config, metrics: &Metrics) -> Result<Option<Self>, StoreError> {
        if !config.limits.sessions || config.session_database().is_some() {
            return Ok(None);
        }
        let recent_max = DedupLimits::from_limits(&config.limits).entries_max;
        let (mut store, recovered) = OpenStore::open(&config.data_dir, SEQUENCES_RESERVED, recent_max)?;
        store.limit_unmatched_bytes(config.limits.session_unmatched_bytes_max);
        let mut cores = create_empty_transports(config, metrics, &store.handle());
        let at = Moment { now: Now(0), time: SystemTime::now() };
        recover(|take| store.each_pending(take), recovered, &mut cores, at)?;
        Ok(Some(Self { store, tls: config.limits.tls, cores }))
    }

    /// Starts the store thread, which sends its results to the cores.
    pub(super) fn start_store_thread(
        self,
        address: &ListenAddress,
        poster: Poster<AllMail>,
        metrics: Arc<CoreMetrics>,
    ) -> Result<(Vec<LeasedProtocol<Sessions>>, JoinHandle<()>), StoreError> {
        let answer = move |core, answer| {
            poster.send_fanout(core, OneOf::Second(LeaseTermMail { term: None, mail: SessionMail::from(answer) }))
        };
        // The dead letter commands read the address from the lock file.
        let scheme = if self.tls && matches!(address, ListenAddress::Inet(_)) { "https://" } else { "" };
        let thread = self.store.start(&format!("{scheme}{address}"), metrics, answer)?;
        Ok((self.cores.into_iter().map(LeasedProtocol::Always).collect(), thread))
    }
}

/// Restores the session transport of each core from a store whose lease this relay has taken.
pub(super) fn restore_from_leased_store(
    store: &mut LeasedStore,
    config: &Config,
    metrics: &Metrics,
    now: impl FnOnce() -> Now,
) -> Result<Vec<Sessions>, Box<dyn Error>> {
    store.limit_unmatched_bytes(config.limits.session_unmatched_bytes_max);
    let recovered = store.recover(SEQUENCES_RESERVED, DedupLimits::from_limits(&config.limits).entries_max)?;
    let mut cores = create_empty_transports(config, metrics, &store.store_handle());
    let at = Moment { now: now(), time: SystemTime::now() };
    recover(|take| store.for_each_pending_delivery(take), recovered, &mut cores, at)?;
    Ok(cores)
}

fn create_empty_transports(config: &Config, metrics: &Metrics, store: &StoreHandle) -> Vec<Sessions> {
    metrics.write_statuses().register("sessions", store.write_status());

    let types = if config.any_session_type { TypeRule::Open } else { TypeRule::Standard };
    let shared = Arc::new(SessionsShared::new(config.limits.clone(), types, config.cores, metrics.clone()));
    shared.owners.all_cores().map(|core| Sessions::new(core, Arc::clone(&shared), store.clone())).collect()
}
