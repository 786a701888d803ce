//! The in-memory state of one account.

use std::collections::BTreeMap;

use uuid::Uuid;

use crate::base::time::{Deadline, Now};
use crate::engine::service::CoreId;
use crate::store::accounts::ids::{CredentialId, DeviceId, UserId};
use crate::store::accounts::rows::{DeviceKind, Presence};
use crate::store::accounts::secret::SecretHash;

use super::super::error::DeviceClose;
use super::super::mail::{Address, Registration};
use super::calls::Calls;
use super::lease_table::LeaseTable;
use super::unsaved_changes::UnsavedChanges;

/// An account's devices, connections, calls and leases.
#[derive(Debug)]
pub(crate) struct Account {
    /// The account's id.
    pub user: UserId,
    /// The devices that have registered with this process. Each stays until it is deleted, to keep its `generation`.
    pub devices: BTreeMap<DeviceId, KnownDevice>,
    /// Calls that wait for a reply.
    pub calls: Calls,
    /// The phones' leases.
    pub(crate) leases: LeaseTable,
    /// The revision of the last lease state encoded for a desktop.
    pub(crate) revision: u64,
    /// Unsaved state changes.
    pub(crate) unsaved_changes: UnsavedChanges,
    /// The cores with connections of this account.
    pub cores: RouteCores,
}

/// A device that has registered with this process.
#[derive(Debug)]
pub(crate) struct KnownDevice {
    /// Desktop or phone.
    pub kind: DeviceKind,
    /// How many times it has registered.
    pub(crate) generation: u64,
    /// When it last registered.
    pub(crate) registered_at: Now,
    /// Its connection status.
    pub(crate) presence: Presence,
    /// When a reconnecting desktop's grace period ends.
    pub(crate) back_by: Deadline,
    /// Its connection.
    pub route: Option<DeviceRoute>,
    /// Its resume session.
    pub resume: Option<ResumeSession>,
    /// A registration delayed because it came too soon after the last.
    pub waiting: Option<Box<Registration>>,
}

/// The connection of a registered device.
#[derive(Debug)]
pub(crate) struct DeviceRoute {
    /// The connection's address.
    pub at: Address,
    /// The credential used to register.
    pub(crate) credential: CredentialId,
    /// A phone's target desktop.
    pub target: Option<DeviceId>,
    /// The session of a phone's last lease, which may have expired.
    pub(crate) shows: Option<Box<str>>,
    /// The close reason, once a close was requested. A closing desktop gets no more calls.
    pub(crate) closing: Option<DeviceClose>,
}

/// A session that a device can resume after reconnecting.
#[derive(Debug)]
pub(crate) struct ResumeSession {
    /// The `sessionId` sent to the device.
    pub id: Uuid,
    /// Hash of the resume token.
    pub token: SecretHash,
    /// The credential last used. Revoking it ends the session.
    pub(crate) credential: CredentialId,
    /// When the session expires if unused.
    pub(crate) until: Deadline,
}

/// Counts an account's connections per core.
#[derive(Debug, Default)]
pub(crate) struct RouteCores(BTreeMap<CoreId, usize>);

impl RouteCores {
    /// Counts a new connection.
    pub(crate) fn add(&mut self, core: CoreId) {
        *self.0.entry(core).or_default() += 1;
    }

    /// Counts a closed connection.
    pub(crate) fn remove(&mut self, core: CoreId) {
        if let Some(routes) = self.0.get_mut(&core) {
            *routes -= 1;
            if *routes == 0 {
                self.0.remove(&core);
            }
        }
    }

    /// Returns the cores that have connections.
    pub(crate) fn iter(&self) -> impl Iterator<Item = CoreId> {
        self.0.keys().copied()
    }

    /// Returns whether there are no connections.
    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Account {
    /// Creates an account without devices.
    #[must_use]
    pub(crate) fn new(user: UserId) -> Self {
        Self {
            user,
            devices: BTreeMap::new(),
            calls: Calls::default(),
            leases: LeaseTable::default(),
            revision: 0,
            unsaved_changes: UnsavedChanges::default(),
            cores: RouteCores::default(),
        }
    }

    /// Returns a device's connection.
    #[must_use]
    pub(crate) fn route(&self, device: DeviceId) -> Option<&DeviceRoute> {
        self.devices.get(&device)?.route.as_ref()
    }

    /// Returns a known device if it is a desktop.
    #[must_use]
    pub(crate) fn desktop(&self, device: DeviceId) -> Option<&KnownDevice> {
        self.devices.get(&device).filter(|known| known.kind == DeviceKind::Desktop)
    }

    /// Asserts that only the records of disconnected devices remain.
    #[cfg(test)]
    pub(crate) fn assert_empty(&self) {
        assert!(self.calls.is_empty() && self.leases.is_empty() && self.cores.is_empty(), "{self:?}");
        assert!(self.unsaved_changes.is_empty(), "some changes are not saved: {self:?}");
        assert!(self.devices.values().all(|known| known.route.is_none() && known.waiting.is_none()), "{self:?}");
    }
}
