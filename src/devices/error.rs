//! The words and numbers by which the device relay refuses: one table each for registrations, frames, calls and closes
//! (contract §2, §4, §5).

use crate::ops::metrics::Ending;
use crate::store::accounts::question::{AccountFault, PolicyFault};

/// Why a registration is refused, in the order of the checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegistrationFault {
    /// Something else came first, or nothing in time.
    Required,
    /// The process drains.
    Draining,
    /// Neither desktop nor phone.
    ClientType,
    /// An API key that may not read.
    Forbidden,
    /// There is no policy to be had.
    Policy(PolicyFault),
    /// No version, or one below the oldest that is served.
    UpdateRequired,
    /// The version is none.
    Version,
    /// The device's id is none.
    DeviceId,
    /// The device cannot be looked up.
    Database(AccountFault),
    /// There is no such device.
    NotFound,
    /// It is another account's.
    Ownership,
    /// It was forgotten.
    Forgotten,
    /// It is of the other kind.
    DeviceType,
    /// It may not use the relay.
    Disabled,
    /// The resume token is not good, or no longer.
    Resume,
}

impl RegistrationFault {
    /// Its code, and what it tells people.
    #[must_use]
    pub const fn words(self) -> (&'static str, &'static str) {
        match self {
            Self::Required => ("registrationRequired", "send a register frame first, promptly after connecting"),
            Self::Draining => ("relayDraining", "the relay is shutting down: connect again"),
            Self::ClientType => {
                ("invalidClientType", "set clientType or the X-Client-Type header to desktop or mobile")
            }
            Self::Forbidden => ("forbidden", "this API key needs the read scope to register a device"),
            Self::Policy(PolicyFault::Unavailable) => (
                "relayProtocolPolicyUnavailable",
                "the relay cannot read its AEP_DEVICE_POLICY file; contact the relay's operator",
            ),
            Self::Policy(PolicyFault::Invalid) => (
                "invalidRelayProtocolPolicy",
                "the relay's AEP_DEVICE_POLICY file is invalid; contact the relay's operator",
            ),
            Self::UpdateRequired => {
                ("protocolUpdateRequired", "relayProtocolVersion is missing or too old; update the app")
            }
            Self::Version => ("invalidRelayProtocolVersion", "relayProtocolVersion must be a string such as 1.0"),
            Self::DeviceId => ("invalidDeviceId", "deviceId must be a UUID"),
            Self::Database(AccountFault::Unreachable) => {
                ("deviceValidationUnavailable", "the account database is unavailable or busy; retry later")
            }
            Self::Database(AccountFault::Query) => {
                ("validation_db_error", "the account database returned an error; retry later")
            }
            Self::NotFound => ("deviceNotFound", "unknown device; add it with POST /api/devices first"),
            Self::Ownership => ("deviceOwnershipFailed", "the device belongs to another account"),
            Self::Forgotten => (
                "desktopDeviceForgotten",
                "the device was deleted; add it again with a user token or API key issued after the deletion",
            ),
            Self::DeviceType => (
                "deviceTypeMismatch",
                "clientType (desktop or mobile) must match the type given when the device was added with POST \
                 /api/devices",
            ),
            Self::Disabled => ("desktopRelayDisabled", "the device is disabled; set relayEnabled to true to allow it"),
            Self::Resume => ("invalidResume", "the resume token is unknown or expired: register without it"),
        }
    }

    /// What its connection is closed with.
    #[must_use]
    pub const fn close_code(self) -> u16 {
        match self {
            Self::Draining => 1012,
            Self::Policy(_) | Self::Database(_) => 1011,
            _ => 1008,
        }
    }
}

/// Why a frame is not acted on. The connection lives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrameFault {
    /// It is not one object, or one of its parts is none.
    Frame,
    /// Who sent it may not.
    Forbidden,
    /// Only the relay writes such events.
    Reserved,
    /// What it carries is not what its type asks for.
    Payload,
}

impl FrameFault {
    /// Its code, and what it tells people.
    #[must_use]
    pub const fn words(self) -> (&'static str, &'static str) {
        match self {
            Self::Frame => ("invalidFrame", "the frame is not a valid JSON object, or a field is missing or invalid"),
            Self::Forbidden => ("forbidden", "this device or API key is not allowed to send this frame"),
            Self::Reserved => ("reservedEventType", "only the relay may send this event type"),
            Self::Payload => ("invalidPayload", "the payload is too large, or a field is missing or invalid"),
        }
    }
}

/// Why a call gets an answer of the relay's own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallFault {
    /// Another call of that id waits for the same desktop.
    Repeated,
    /// The desktop is not there.
    Offline,
    /// Its connection has ended not long ago.
    Reconnecting,
    /// It ended while the call was with it: it may have been carried out.
    Interrupted,
    /// Too many frames.
    Limited,
}

impl CallFault {
    /// Its number, what it tells people, and whether the same call may be made again as it is.
    #[must_use]
    pub const fn row(self) -> (i32, &'static str, bool) {
        match self {
            Self::Repeated => (-32600, "A call with this id is already in progress", false),
            Self::Offline => (-32010, "Desktop is offline", true),
            Self::Reconnecting => (-32011, "Desktop is reconnecting", true),
            Self::Interrupted => (-32011, "Desktop is reconnecting", false),
            Self::Limited => (-32028, "Too many frames", true),
        }
    }
}

/// Why the relay closes the connection of a registered device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeviceClose {
    /// The desktop said that it does not want to be seen.
    Hidden,
    /// The device has registered on another connection.
    Replaced,
    /// A desktop sent two different snapshots as one revision.
    Conflict,
    /// The device was forgotten.
    Forgotten,
    /// Its token or key has ended.
    Revoked,
    /// It may not use the relay any more.
    Disabled,
    /// The process drains.
    Draining,
    /// It does not take what is queued for it.
    Slow,
}

impl DeviceClose {
    /// Close code and reason.
    #[must_use]
    pub const fn row(self) -> (u16, &'static str) {
        match self {
            Self::Hidden => (1000, "hidden"),
            Self::Replaced => (4001, "replaced"),
            Self::Conflict => (4002, "conflicting snapshots"),
            Self::Forgotten => (4003, "forgotten"),
            Self::Revoked => (4004, "revoked"),
            Self::Disabled => (4005, "relay disabled"),
            Self::Draining => (1012, "draining"),
            Self::Slow => (1013, "too slow"),
        }
    }

    /// How the ending is counted if what is queued is dropped; none: what is queued is sent first.
    #[must_use]
    pub const fn cuts(self) -> Option<Ending> {
        match self {
            Self::Conflict => Some(Ending::Conflict),
            Self::Slow => Some(Ending::SlowConsumer),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::websocket::CloseCode;

    #[test]
    fn every_close_code_may_travel() {
        use DeviceClose::{Conflict, Disabled, Draining, Forgotten, Hidden, Replaced, Revoked, Slow};
        for close in [Hidden, Replaced, Conflict, Forgotten, Revoked, Disabled, Draining, Slow] {
            assert!(CloseCode::from_wire(close.row().0).is_some(), "{close:?}");
        }
        for fault in
            [RegistrationFault::Draining, RegistrationFault::Required, RegistrationFault::Policy(PolicyFault::Invalid)]
        {
            assert!(CloseCode::from_wire(fault.close_code()).is_some(), "{fault:?}");
        }
    }
}
