//! Finds the credentials and devices that any process has revoked or deleted, and reports them to the cores.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::AccountsWorker;
use super::credential_recheck::CredentialRecheck;
use crate::engine::service::CoreId;
use crate::store::accounts::ids::{CredentialId, UserId};
use crate::store::accounts::query::AccountsMessage;
use crate::store::accounts::sql::SqlResult;

/// How far the revocation log has been read, and which credentials and cores a revocation can affect.
pub(super) struct RevocationState {
    /// The newest revocation at each of the last two polls. `None` until the database has been reached.
    polled: Option<[i64; 2]>,
    /// The entry of the revocation log up to which deleted devices have been reported.
    deletions_reported: i64,
    /// The cores that have validated a registration, and so may hold a deleted device.
    owner_cores: BTreeSet<CoreId>,
    recheck: CredentialRecheck,
    /// When to poll for revocations next.
    poll_at: Instant,
}

impl RevocationState {
    /// Starts after the revocation `newest`, which is `None` if the database has not been reached.
    pub(super) fn new(newest: Option<i64>, poll_interval: Duration) -> Self {
        Self {
            polled: newest.map(|number| [number; 2]),
            deletions_reported: newest.unwrap_or_default(),
            owner_cores: BTreeSet::new(),
            recheck: CredentialRecheck::default(),
            poll_at: Instant::now() + poll_interval,
        }
    }

    pub(super) fn watch_registration(&mut self, core: CoreId, user: UserId, credential: CredentialId) {
        self.recheck.watch(user, credential);
        self.owner_cores.insert(core);
    }

    pub(super) fn next_check_at(&self) -> Instant {
        if self.recheck.is_running() { Instant::now() } else { self.poll_at }
    }
}

impl<T: FnMut(AccountsMessage)> AccountsWorker<T> {
    /// Polls if a poll is due, and rechecks the next batch of credentials.
    pub(super) fn check_for_revocations(&mut self) {
        if self.revocations.poll_at <= Instant::now() {
            self.poll_revocations_and_start_recheck();
        }
        match self.revocations.recheck.check_next_batch(&mut self.database) {
            Ok(invalid) if invalid.is_empty() => {}
            Ok(invalid) => {
                self.report_deleted_devices();
                self.report_revoked_credentials(invalid);
            }
            Err(error) => self.record_failure(&error),
        }
    }

    pub(super) fn ensure_initialized(&mut self) -> SqlResult<()> {
        if self.revocations.polled.is_none() {
            let newest = self.database.initialize()?;
            self.revocations.polled = Some([newest; 2]);
            self.revocations.deletions_reported = newest;
        }
        Ok(())
    }

    /// Polls for revocations by other processes, and starts rechecking the credentials in use.
    pub(super) fn poll_revocations_and_start_recheck(&mut self) {
        match self.poll_revocations() {
            Ok(()) => {
                self.revocations.recheck.start();
                self.health.record_successful_poll();
            }
            Err(error) => {
                self.health.record_failed_poll(&error);
                self.record_failure(&error);
            }
        }
        self.revocations.poll_at = Instant::now() + self.limits.poll_interval;
    }

    /// Reports each revocation at two consecutive polls: a device may have been registering during the first.
    fn poll_revocations(&mut self) -> SqlResult<()> {
        self.ensure_initialized()?;
        if self.health.is_failing() {
            // A restored backup may have an older schema.
            self.database.migrate()?;
        }
        let mut newest = self.database.last_revocation_number()?;
        let [before_last, last] = self.revocations.polled.unwrap_or_default();
        let revocations = self.database.list_revocations_after(before_last)?;

        // Restoring a backup rewinds the log.
        self.revocations.deletions_reported = self.revocations.deletions_reported.min(newest);
        self.try_report_deleted_devices()?;
        self.revocations.deletions_reported = self.revocations.deletions_reported.max(newest);

        for (number, user, credential) in revocations {
            newest = newest.max(number);
            self.report_revoked_credentials([(user, credential)]);
        }
        self.revocations.polled = Some([last.min(newest), newest]);
        Ok(())
    }

    /// Reports deleted devices between polls. After a failure, the next poll reports them.
    pub(super) fn report_deleted_devices(&mut self) {
        if let Err(error) = self.try_report_deleted_devices() {
            self.record_failure(&error);
        }
    }

    /// Reports each device that a command has deleted, once. This must precede the report of its revoked tokens, so
    /// that the device gets `device-unlinked`.
    fn try_report_deleted_devices(&mut self) -> SqlResult<()> {
        for (number, deleted) in self.database.list_deletions_after(self.revocations.deletions_reported)? {
            self.revocations.deletions_reported = number;
            self.deletion_log.record_command(deleted);
            for core in &self.revocations.owner_cores {
                (self.on_message)(AccountsMessage::DeviceDeleted(*core, deleted));
            }
        }
        Ok(())
    }

    pub(super) fn report_revoked_credentials(&mut self, revoked: impl IntoIterator<Item = (UserId, CredentialId)>) {
        for (user, credential) in revoked {
            self.revocations.recheck.unwatch(user, credential);
            (self.on_message)(AccountsMessage::Revoked(user, credential));
        }
    }
}
