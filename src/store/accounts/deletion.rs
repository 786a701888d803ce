//! The outcome of deleting a device.

use super::ids::{CredentialId, DeviceId, UserId};

/// A deleted device and its account.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DeletedDevice {
    pub(crate) user: UserId,
    pub(crate) device: DeviceId,
}

/// What a deletion did to the account's user tokens.
#[derive(Debug)]
pub(crate) struct DeletionOutcome {
    pub(crate) deleted: DeletedDevice,
    pub(crate) revoked: Vec<CredentialId>,
    /// The device's tokens that stay valid, because another device or the caller uses them.
    pub(crate) shared: Vec<CredentialId>,
}
