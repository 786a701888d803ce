//! The lease thread: takes the lease when it is free, renews it, and releases it at shutdown.
//!
//! A term's expiry counts from before the statement that took or renewed the lease was sent. It therefore passes before
//! the database lets another relay take the lease.
//!
//! At SIGTERM, the active relay finishes requests for at most a second and releases the lease. If it loses the lease,
//! it answers requests in flight with 503, and may take the lease again later. If it cannot load the store, it logs the
//! error and releases the lease, so that another relay can try.

use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, never, select, unbounded};

use super::lease_reporter::LeaseReporter;
use super::lease_term_runner::LeaseTermRunner;
use crate::base::lease_term::LeaseTerm;
use crate::base::time::Deadline;
use crate::engine::spawn;
use crate::store::leased::{LeaseGrant, LeaseSnapshot, SqlError, StoreLease};

/// How often a standby checks whether the lease is free.
const POLL_TIME: Duration = Duration::from_millis(250);
/// How often the lease is renewed within one lease time, so that one failed renewal does not end it.
const RENEWALS: u32 = 5;

pub(super) struct LeaseKeeper {
    lease: StoreLease,
    address: String,
    runner: Arc<LeaseTermRunner>,
    reporter: LeaseReporter,
    /// Receives the shutdown request, with the time that requests in flight may still take.
    stop: Receiver<Duration>,
    is_stopping: bool,
    /// Dropped once the relay knows its first role.
    starting: Option<Sender<()>>,
    terms: u64,
}

impl LeaseKeeper {
    pub(super) const fn new(
        lease: StoreLease,
        address: String,
        runner: Arc<LeaseTermRunner>,
        reporter: LeaseReporter,
        stop: Receiver<Duration>,
        starting: Sender<()>,
    ) -> Self {
        Self { lease, address, runner, reporter, stop, is_stopping: false, starting: Some(starting), terms: 0 }
    }

    /// Runs until shutdown.
    pub(super) fn run(mut self) {
        while !self.is_stopping {
            match self.try_acquire() {
                Ok(Some((grant, expires_at))) => self.run_lease_term(&grant, expires_at),
                Ok(None) => {}
                Err(error) if !self.lease.is_prepared() => self.reporter.record_startup_error(&error),
                Err(error) => self.reporter.record_error(&error),
            }
            self.starting = None;
            self.sleep_unless_stopped(POLL_TIME);
        }
    }

    /// Waits for `time`, or until shutdown is requested.
    fn sleep_unless_stopped(&mut self, time: Duration) {
        self.is_stopping = self.is_stopping || self.stop.recv_timeout(time) != Err(RecvTimeoutError::Timeout);
    }

    fn lease_duration(&self) -> Duration {
        self.runner.config.failover.lease_time
    }

    fn try_acquire(&mut self) -> Result<Option<(LeaseGrant, Deadline)>, SqlError> {
        let (state, is_available) = self.lease.read_state()?;
        if !is_available {
            self.reporter.record_standby(state);
            return Ok(None);
        }
        let expires_at = self.runner.clock.now().after(self.lease_duration());
        Ok(self.lease.acquire(&self.address)?.map(|grant| (grant, expires_at)))
    }

    fn report_lease_held(&mut self, grant: &LeaseGrant, is_loading: bool) {
        let address = Some(self.address.clone());
        self.reporter.record_lease_state(LeaseSnapshot {
            term: grant.term_number(),
            address,
            remaining: self.lease_duration(),
            is_loading,
        });
    }

    /// Runs one term, until the cores and the term's thread have dropped its state.
    fn run_lease_term(&mut self, grant: &LeaseGrant, expires_at: Deadline) {
        self.terms += 1;
        self.report_lease_held(grant, true);
        let term = Arc::new(LeaseTerm::new(self.terms, expires_at));

        let (in_use, users) = unbounded();
        let runner = Arc::clone(&self.runner);
        let own_grant = grant.clone();
        let own_term = Arc::clone(&term);
        if let Err(error) = spawn("store", move || runner.run(&own_grant, &own_term, &in_use)) {
            tracing::error!("cannot start the store thread: {error}");
        }

        self.renew_until_lost_or_stopped(grant, &term, &users);
        term.expire_now();
        self.runner.wake_cores();
        if !self.is_stopping {
            self.reporter.record_lease_lost();
        }

        match self.lease.release(grant) {
            Ok(()) if self.is_stopping => self.reporter.record_lease_released(),
            Ok(()) => {}
            Err(error) => self.reporter.record_error(&error),
        }

        self.starting = None;
        while !self.is_stopping {
            select! {
                recv(self.stop) -> _ => self.is_stopping = true,
                recv(users) -> message => if message.is_err() { break },
            }
        }

        self.runner.clear_gauges();
        if !term.is_core_state_loaded() {
            // Another relay may be able to load the store, so let it try first.
            self.sleep_unless_stopped(self.lease_duration() / RENEWALS);
        }
    }

    /// Renews the lease until it is lost, or until shutdown has finished the term's work or run out of time.
    fn renew_until_lost_or_stopped(&mut self, grant: &LeaseGrant, term: &LeaseTerm, users: &Receiver<()>) {
        let clock = self.runner.clock;
        let mut renew_at = clock.now().after(self.lease_duration() / RENEWALS);
        let mut stop_at = None;

        while term.is_held_or_expire(clock.now()) && stop_at.is_none_or(|at: Deadline| !at.is_due(clock.now())) {
            if renew_at.is_due(clock.now()) {
                renew_at = self.renew(grant, term);
                continue;
            }

            let wake_at = stop_at.into_iter().chain([term.expires_at()]).fold(renew_at, Deadline::min);
            let stop = if self.is_stopping { never() } else { self.stop.clone() };
            select! {
                recv(stop) -> time => {
                    self.is_stopping = true;
                    stop_at = Some(clock.now().after(time.unwrap_or_default()));
                }
                recv(users) -> message => {
                    if message.is_err() {
                        // A shutdown request precedes the cores' end, but this branch may have been chosen first.
                        self.is_stopping |= self.stop.try_recv().is_ok();
                        return;
                    }
                    self.reporter.record_activation();
                    // The next renewal repeats this, and reports the error if it lasts.
                    let _failed = self.lease.announce_store_loaded(grant);
                    self.starting = None;
                }
                default(Duration::from_millis(wake_at.0.saturating_sub(clock.now().0))) => {}
            }
        }
    }

    /// Renews the lease once, and returns when to do so again.
    fn renew(&mut self, grant: &LeaseGrant, term: &LeaseTerm) -> Deadline {
        let sent_at = self.runner.clock.now();
        let interval = self.lease_duration() / RENEWALS;
        match self.lease.renew(grant, term.is_core_state_loaded()) {
            Ok(true) => {
                term.extend(sent_at.after(self.lease_duration()));
                self.report_lease_held(grant, !term.is_core_state_loaded());
            }
            Ok(false) => term.expire_now(),
            Err(error) => {
                self.reporter.record_error(&error);
                return self.runner.clock.now().after(POLL_TIME.min(interval));
            }
        }
        // A slow database must still leave time to handle a shutdown request.
        self.runner.clock.now().after(interval)
    }
}
