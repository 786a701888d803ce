//! Logs refused registrations, with a rate limit that all cores share. A line contains no text from the client.
//!
//! Each kind of refusal is logged once a minute.

use std::sync::Mutex;

use tracing::field::display;
use tracing::warn;

use super::Address;
use super::error::RegistrationError;
use crate::base::log_throttle::LogThrottle;
use crate::base::mutex::lock;
use crate::engine::service::{ClientReport, ConnId, Outbox};
use crate::store::accounts::ids::{DeviceId, UserId};

/// Separate throttles, so that one kind of refusal cannot hide another.
#[derive(Debug, Default)]
pub(super) struct RefusalLog {
    invalid_credential: LogThrottle,
    deleted_device: LogThrottle,
    conflict: LogThrottle,
    other: LogThrottle,
    /// A conflict whose response is on its way to the connection's core, which knows the client.
    unlogged_conflict: Mutex<Option<(Address, Conflict)>>,
}

#[derive(Debug)]
struct Conflict {
    account: UserId,
    reason: &'static str,
    times: u64,
}

impl Conflict {
    fn log(&self, client: &ClientReport) {
        let Self { account, reason, times } = self;
        let principal = client.principal.as_deref();
        warn!(%account, times, client = client.address_for_log(), principal, "refused to add a device: {reason}");
    }
}

impl RefusalLog {
    pub(super) fn record_invalid_credential(&self, out: &dyn Outbox, conn: ConnId) {
        if let Some(times) = self.invalid_credential.record_and_count_if_due(out.now()) {
            let peer = out.peer(conn).map(display);
            let client = out.client_report(conn).address_for_log();
            warn!(peer, times, client, "refused a device's request: its token or key is unknown, revoked or expired");
        }
    }

    /// Records a 409 of `POST /api/devices`, which apps send before they connect. `to` receives the response.
    pub(super) fn record_conflict(&self, out: &dyn Outbox, to: Option<Address>, account: UserId, reason: &'static str) {
        let Some(times) = self.conflict.record_and_count_if_due(out.now()) else { return };

        let conflict = Conflict { account, reason, times };
        match to {
            Some(to) => *lock(&self.unlogged_conflict) = Some((to, conflict)),
            None => conflict.log(&ClientReport::default()),
        }
    }

    /// Logs the conflict that was recorded for a connection of this core, if any.
    pub(super) fn log_conflict(&self, out: &dyn Outbox, conn: ConnId) {
        let recorded = lock(&self.unlogged_conflict).take_if(|(to, _)| to.core == out.core() && to.conn == conn);
        if let Some((_, conflict)) = recorded {
            conflict.log(&out.client_report(conn));
        }
    }

    pub(super) fn record_registration(
        &self,
        out: &dyn Outbox,
        conn: ConnId,
        account: Option<UserId>,
        device: Option<DeviceId>,
        error: RegistrationError,
    ) {
        let throttle = match error {
            // Every restart causes these, and clients recover by themselves.
            RegistrationError::Draining | RegistrationError::Resume => return,
            RegistrationError::Forgotten => &self.deleted_device,
            _ => &self.other,
        };
        let Some(times) = throttle.record_and_count_if_due(out.now()) else { return };

        let (code, _) = error.code_and_message();
        let client = out.client_report(conn);
        warn!(
            account = account.map(display),
            device = device.map(display),
            peer = out.peer(conn).map(display),
            times,
            client = client.address_for_log(),
            principal = client.principal.as_deref(),
            "refused a device's registration: {code}"
        );
    }
}
