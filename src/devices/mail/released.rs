//! Carries a [`DeviceNotice`] inside the released [`DeviceMail`], which cannot gain a variant.
//!
//! The notice is a private field of an empty [`TimelineUpdate`], addressed to no connection. It therefore passes
//! through any implementation of `Post<DeviceMail>`, in order with the other messages.

use std::sync::Arc;

use super::notice::DeviceNotice;
use super::{DeviceMail, SocketCommand};
use crate::devices::timeline::TimelineUpdate;
use crate::engine::service::ConnId;

const NO_CONNECTION: ConnId = ConnId { slot: u32::MAX, generation: 0 };

impl From<DeviceNotice> for DeviceMail {
    fn from(notice: DeviceNotice) -> Self {
        Self::Tell(NO_CONNECTION, SocketCommand::Update(Arc::new(TimelineUpdate::carrying(Some(notice)))))
    }
}

impl DeviceMail {
    pub(in crate::devices) fn notice(&self) -> Option<&DeviceNotice> {
        if let Self::Tell(NO_CONNECTION, SocketCommand::Update(update)) = self { update.notice() } else { None }
    }

    pub(in crate::devices) fn take_notice(&mut self) -> Option<DeviceNotice> {
        let Self::Tell(NO_CONNECTION, SocketCommand::Update(update)) = self else { return None };
        Arc::get_mut(update)?.take_notice()
    }
}
