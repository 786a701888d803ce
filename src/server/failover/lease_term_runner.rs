//! The thread of one term: loads the store, hands the protocols to the cores, and then writes the store.

use std::error::Error;
use std::sync::Arc;

use crossbeam_channel::Sender;
use tracing::{error, warn};

use crate::base::lease_term::LeaseTerm;
use crate::devices::Devices;
use crate::engine::service::CoreId;
use crate::engine::{EngineClock, EngineHandle, Poster};
use crate::gateway::OneOf;
use crate::ops::config::Config;
use crate::ops::metrics::Metrics;
use crate::protocol::leased_protocol::{LeaseTermMail, LeaseTermOffer};
use crate::server::devices::{DeviceBuilder, accounts_config};
use crate::server::sessions::STORE;
use crate::server::{AllMail, sessions};
use crate::sessions::Sessions;
use crate::sessions::mail::SessionMail;
use crate::store::leased::{LeaseGrant, LeasedStore};

/// What every term needs.
pub(super) struct LeaseTermRunner {
    pub(super) config: Config,
    pub(super) metrics: Metrics,
    pub(super) engine: EngineHandle,
    pub(super) clock: EngineClock,
    pub(super) poster: Poster<AllMail>,
    /// One channel per core, or none if the session transport does not depend on the lease.
    pub(super) sessions: Vec<Sender<LeaseTermOffer<Sessions>>>,
    pub(super) devices: Option<(DeviceBuilder, Vec<Sender<LeaseTermOffer<Devices>>>)>,
}

impl LeaseTermRunner {
    /// Runs a term. `in_use` gets a message once the cores serve, and disconnects when they and this thread are done.
    pub(super) fn run(&self, grant: &LeaseGrant, term: &Arc<LeaseTerm>, in_use: &Sender<()>) {
        let activate = || {
            term.mark_core_state_loaded();
            self.wake_cores();
            let _keeper_has_ended = in_use.send(());
        };
        match self.load_store_and_start_protocols(grant, term, in_use) {
            Ok(Some(store)) => {
                let answer = |core, answer| {
                    let mail = LeaseTermMail { term: Some(term.id()), mail: SessionMail::from(answer) };
                    self.poster.send_fanout(core, OneOf::Second(mail));
                };
                store.run(self.metrics.thread(STORE), answer, activate);
            }
            Ok(None) => activate(),
            Err(error) => {
                if !term.has_ended() {
                    error!("cannot load the store {:?}: {error}", self.config.failover.store_name);
                }
                term.expire_now();
            }
        }
        self.wake_cores();
    }

    /// Offers each core its protocols. Returns the store, if the session transport uses one.
    fn load_store_and_start_protocols(
        &self,
        grant: &LeaseGrant,
        term: &Arc<LeaseTerm>,
        in_use: &Sender<()>,
    ) -> Result<Option<LeasedStore>, Box<dyn Error>> {
        let mut store = (!self.sessions.is_empty()).then(|| LeasedStore::open(grant, Arc::clone(term))).transpose()?;
        if let Some(store) = &mut store {
            let cores = sessions::restore_from_leased_store(store, &self.config, &self.metrics, || self.clock.now())?;
            send_protocols_to_cores(cores.into_iter(), &self.sessions, term, in_use);
        }
        if let Some((builder, offers)) = &self.devices
            && !term.has_ended()
        {
            if let Err(error) = accounts_config(&self.config).mark_all_devices_offline() {
                warn!("cannot mark the previous relay's devices offline: {error}");
            }
            send_protocols_to_cores(
                builder.build().map(|devices| devices.for_lease_term(term.id())),
                offers,
                term,
                in_use,
            );
        }
        Ok(store)
    }

    /// Wakes each core, so that it checks the term.
    pub(super) fn wake_cores(&self) {
        (0..).map(CoreId).take(self.config.cores).for_each(|core| _ = self.engine.wake_core(core));
    }

    /// Resets the gauges of the protocols' state, once the cores have dropped it.
    pub(super) fn clear_gauges(&self) {
        for metrics in (0..self.config.cores).map(|core| self.metrics.core(core)).chain([self.metrics.thread(STORE)]) {
            if !self.sessions.is_empty() {
                metrics.session_pending.set(0);
                metrics.session_dormant_subscriptions.set(0);
                metrics.dead_letters.set(0);
                metrics.store_queue_bytes.set(0);
            }
            if self.devices.is_some() {
                metrics.device_routes.set(0);
            }
        }
    }
}

fn send_protocols_to_cores<P>(
    protocols: impl Iterator<Item = P>,
    cores: &[Sender<LeaseTermOffer<P>>],
    term: &Arc<LeaseTerm>,
    in_use: &Sender<()>,
) {
    for (protocol, core) in protocols.zip(cores) {
        let _core_has_ended = core.send(LeaseTermOffer { protocol, term: Arc::clone(term), _in_use: in_use.clone() });
    }
}
