//! Logs refused registrations, with a rate limit that all cores share. A line contains no text from the client.

use tracing::field::display;
use tracing::warn;

use super::error::RegistrationError;
use crate::base::log_throttle::LogThrottle;
use crate::engine::service::{ConnId, Outbox};
use crate::store::accounts::ids::{DeviceId, UserId};

/// Separate throttles, so that one kind of refusal cannot hide another.
#[derive(Debug, Default)]
pub(super) struct RefusalLog {
    invalid_credential: LogThrottle,
    deleted_device: LogThrottle,
    conflict: LogThrottle,
    other: LogThrottle,
}

impl RefusalLog {
    pub(super) fn record_invalid_credential(&self, out: &dyn Outbox, conn: ConnId) {
        if let Some(times) = self.invalid_credential.record_and_count_if_due(out.now()) {
            let peer = out.peer(conn).map(display);
            let client = out.client_report(conn).address_for_log();
            warn!(peer, times, client, "refused a device's request: its token or key is unknown, revoked or expired");
        }
    }

    /// Logs a 409 of `POST /api/devices`, which apps send before they connect.
    pub(super) fn record_conflict(&self, out: &dyn Outbox, account: UserId, reason: &'static str) {
        if let Some(times) = self.conflict.record_and_count_if_due(out.now()) {
            warn!(%account, times, "refused to add a device: {reason}");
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
