//! The messages that have no variant of their own in the released [`DeviceMail`](super::DeviceMail).

use crate::engine::service::SendLane;

/// A message between cores. `into()` makes it a `DeviceMail`, which is sent and queued in order with all others.
///
/// So far, the variants of `DeviceMail` cover every message.
#[derive(Debug)]
pub(in crate::devices) enum DeviceNotice {}

impl DeviceNotice {
    /// Returns the notice's lane. A notice in the ingest lane is handled on arrival, like an owner's other messages.
    /// Any other waits in the queue of output for connections.
    pub(in crate::devices) const fn lane(&self) -> SendLane {
        match *self {}
    }

    /// Returns the bytes that count against queue limits.
    pub(in crate::devices) const fn weight(&self) -> usize {
        match *self {}
    }
}
