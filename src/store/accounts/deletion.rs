//! The outcome of deleting a device, and the message that reports a command's deletion to a core.

use super::ids::{CredentialId, DeviceId, UserId};
use super::query::{AccountQueryResult, AccountsMessage};
use super::rows::{DeviceKind, DeviceRow, Presence};
use crate::engine::service::CoreId;

/// The query token of a [`DeletedDevice`] message. No query has this token.
const NOTICE_TOKEN: u64 = u64::MAX;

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

impl DeletedDevice {
    /// Encodes the deletion as an answer, because [`AccountsMessage`] is released and cannot gain a variant.
    pub(super) fn to_message(self, core: CoreId) -> AccountsMessage {
        let row = DeviceRow {
            id: self.device,
            user: self.user,
            kind: DeviceKind::Phone,
            name: String::new(),
            relay_enabled: false,
            forgotten: true,
            visible: false,
            project_directory: None,
            presence: Presence::Offline,
            last_seen_at_ms: None,
        };
        AccountsMessage::Answer(core, NOTICE_TOKEN, AccountQueryResult::Changed(Some(row)))
    }

    /// Decodes a deletion. Returns `None` for the answer to a query.
    pub(crate) fn from_answer(token: u64, answer: &AccountQueryResult) -> Option<Self> {
        let AccountQueryResult::Changed(Some(row)) = answer else { return None };
        (token == NOTICE_TOKEN).then_some(Self { user: row.user, device: row.id })
    }
}
