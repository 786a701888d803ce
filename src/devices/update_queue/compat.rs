//! Carries a [`DeviceNotice`] inside the released [`DeviceMail`], which cannot gain a variant.
//!
//! The notice is a private field of an otherwise empty [`TimelineUpdate`], the only payload that can gain a field. It
//! therefore passes through any implementation of `Post<DeviceMail>`, in order with the other messages.

use std::sync::Arc;

use super::{QueuedByteCounter, TimelineUpdate};
use crate::devices::mail::{DeviceMail, DeviceNotice, SocketCommand};
use crate::engine::service::ConnId;

pub(super) type CarriedNotice = Option<Box<DeviceNotice>>;

const NO_CONNECTION: ConnId = ConnId { slot: u32::MAX, generation: 0 };

impl From<DeviceNotice> for DeviceMail {
    fn from(notice: DeviceNotice) -> Self {
        let carrier = TimelineUpdate {
            counted: QueuedByteCounter::default(),
            account_bytes: None,
            session: Box::default(),
            thread: None,
            order: (0, 0),
            snapshot: 0..0,
            text: Vec::new(),
            notice: Some(Box::new(notice)),
        };
        Self::Tell(NO_CONNECTION, SocketCommand::Update(Arc::new(carrier)))
    }
}

impl DeviceMail {
    /// Returns the notice, if this message was made from one. The rest of the message then means nothing.
    pub(in crate::devices) fn as_notice(&self) -> Option<DeviceNotice> {
        match self {
            Self::Tell(NO_CONNECTION, SocketCommand::Update(carrier)) => carrier.notice.as_deref().cloned(),
            // Another program may wrap the accounts thread's messages without `to_device_mail`.
            Self::Accounts(message) => message.deleted_device().map(DeviceNotice::DeviceDeleted),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::devices::api::to_device_mail;
    use crate::engine::service::CoreId;
    use crate::store::accounts::deletion::DeletedDevice;
    use crate::store::accounts::ids::{DeviceId, UserId};
    use crate::store::accounts::query::AccountsMessage;

    #[test]
    fn a_deletion_arrives_as_a_notice_with_or_without_conversion() {
        let [user, device] = [1, 2].map(uuid::Uuid::from_u128);
        let deleted = DeletedDevice { user: UserId(user), device: DeviceId(device) };
        let message = AccountsMessage::from_deleted_device(CoreId(0), deleted);

        for mail in [to_device_mail(message.clone()), DeviceMail::Accounts(Box::new(message))] {
            let Some(DeviceNotice::DeviceDeleted(found)) = mail.as_notice() else { panic!("{mail:?}") };
            assert_eq!((found.user, found.device), (deleted.user, deleted.device));
        }
    }
}
