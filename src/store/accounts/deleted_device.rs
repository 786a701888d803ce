//! Carries a [`DeletedDevice`] in the released [`AccountsMessage`], which cannot gain a variant. Its form is released
//! too: the answer to a query that nobody has made, with the row of a forgotten device.

use crate::engine::service::CoreId;
use crate::store::accounts::deletion::DeletedDevice;
use crate::store::accounts::query::{AccountQueryResult, AccountsMessage};
use crate::store::accounts::rows::{DeviceKind, DeviceRow, Presence};

/// No query has this token.
const DELETION_TOKEN: u64 = u64::MAX;

impl AccountsMessage {
    /// Makes the message that tells `core` that a command has deleted a device.
    pub(crate) fn from_deleted_device(core: CoreId, deleted: DeletedDevice) -> Self {
        let row = DeviceRow {
            id: deleted.device,
            user: deleted.user,
            kind: DeviceKind::Phone,
            name: String::new(),
            relay_enabled: false,
            forgotten: true,
            visible: false,
            project_directory: None,
            presence: Presence::Offline,
            last_seen_at_ms: None,
        };
        Self::Answer(core, DELETION_TOKEN, AccountQueryResult::Changed(Some(row)))
    }

    /// Returns the device, if this message was made from a deleted one.
    pub(crate) const fn deleted_device(&self) -> Option<DeletedDevice> {
        let Self::Answer(_, DELETION_TOKEN, AccountQueryResult::Changed(Some(row))) = self else { return None };
        Some(DeletedDevice { user: row.user, device: row.id })
    }
}
