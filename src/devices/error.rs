//! Error codes for registrations, frames and calls, and WebSocket close codes (`docs/reference/protocol-devices.md`).

use crate::ops::metrics::Ending;
use crate::store::accounts::query::AccountQueryError;
use crate::store::accounts::version_policy::PolicyError;

/// Why a registration is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RegistrationError {
    /// The first frame was late or not a `register` frame.
    Required,
    /// The relay is shutting down.
    Draining,
    /// The client type is missing or unknown.
    ClientType,
    /// The API key lacks the `read` scope.
    Forbidden,
    /// The version policy cannot be loaded.
    Policy(PolicyError),
    /// The protocol version is missing or too old.
    UpdateRequired,
    /// The protocol version is malformed.
    Version,
    /// The device id is missing or invalid.
    DeviceId,
    /// The database lookup failed.
    Database(AccountQueryError),
    /// The device does not exist.
    NotFound,
    /// The device belongs to another account.
    Ownership,
    /// The device was deleted.
    Forgotten,
    /// The device was added with the other type.
    DeviceType,
    /// The device is disabled.
    Disabled,
    /// The resume token is unknown or expired.
    Resume,
}

impl RegistrationError {
    /// Returns the error code and message.
    #[must_use]
    pub(crate) const fn code_and_message(self) -> (&'static str, &'static str) {
        match self {
            Self::Required => ("registrationRequired", "send a register frame first, promptly after connecting"),
            Self::Draining => ("relayDraining", "the relay is shutting down: connect again"),
            Self::ClientType => {
                ("invalidClientType", "set clientType or the X-Client-Type header to desktop or mobile")
            }
            Self::Forbidden => ("forbidden", "this API key needs the read scope to register a device"),
            Self::Policy(PolicyError::Unavailable) => (
                "relayProtocolPolicyUnavailable",
                "the relay cannot read its AEP_DEVICE_POLICY file; contact the relay's operator",
            ),
            Self::Policy(PolicyError::Invalid) => (
                "invalidRelayProtocolPolicy",
                "the relay's AEP_DEVICE_POLICY file is invalid; contact the relay's operator",
            ),
            Self::UpdateRequired => {
                ("protocolUpdateRequired", "relayProtocolVersion is missing or too old; update the app")
            }
            Self::Version => ("invalidRelayProtocolVersion", "relayProtocolVersion must be a string such as 1.0"),
            Self::DeviceId => ("invalidDeviceId", "deviceId must be a UUID"),
            Self::Database(AccountQueryError::Unreachable) => {
                ("deviceValidationUnavailable", "the account database is unavailable or busy; retry later")
            }
            Self::Database(AccountQueryError::Query) => {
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

    /// Returns the WebSocket close code.
    #[must_use]
    pub(crate) const fn close_code(self) -> u16 {
        match self {
            Self::Draining => 1012,
            Self::Policy(_) | Self::Database(_) => 1011,
            _ => 1008,
        }
    }
}

/// Why a frame is rejected. The connection stays open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FrameErrorCode {
    /// The frame is malformed.
    Frame,
    /// The sender may not send this frame.
    Forbidden,
    /// Only the relay may send this event type.
    Reserved,
    /// The event's payload is invalid.
    Payload,
}

impl FrameErrorCode {
    /// Returns the error code and message.
    #[must_use]
    pub(crate) const fn code_and_message(self) -> (&'static str, &'static str) {
        match self {
            Self::Frame => ("invalidFrame", "the frame is not a valid JSON object, or a field is missing or invalid"),
            Self::Forbidden => ("forbidden", "this device or API key is not allowed to send this frame"),
            Self::Reserved => ("reservedEventType", "only the relay may send this event type"),
            Self::Payload => ("invalidPayload", "the payload is too large, or a field is missing or invalid"),
        }
    }
}

/// Why the relay itself fails a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallError {
    /// The desktop already has an open call with this id.
    Repeated,
    /// The desktop is offline.
    Offline,
    /// The desktop is disconnecting or within its grace period.
    Reconnecting,
    /// The desktop disconnected during the call, which may have been executed.
    Interrupted,
    /// The phone exceeded the rate limit.
    Limited,
}

impl CallError {
    /// Returns the error code, the message, and whether the call is safe to retry.
    #[must_use]
    pub(crate) const fn error_details(self) -> (i32, &'static str, bool) {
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
pub(crate) enum DeviceClose {
    /// The desktop made itself invisible.
    Hidden,
    /// The device has registered on another connection.
    Replaced,
    /// The phone's desktop sent two different snapshots with the same revision.
    Conflict,
    /// The device was deleted.
    Forgotten,
    /// The token or key was revoked or has expired.
    Revoked,
    /// The device was disabled.
    Disabled,
    /// The relay is shutting down.
    Draining,
    /// The write queue is full.
    Slow,
}

impl DeviceClose {
    /// Returns the close code and reason.
    #[must_use]
    pub(crate) const fn code_and_reason(self) -> (u16, &'static str) {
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

    /// Returns the outcome to record if queued output is dropped, or `None` if that output is sent first.
    #[must_use]
    pub(crate) const fn forced_disconnect_outcome(self) -> Option<Ending> {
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
    fn close_codes_are_valid_on_the_wire() {
        use DeviceClose::{Conflict, Disabled, Draining, Forgotten, Hidden, Replaced, Revoked, Slow};
        for close in [Hidden, Replaced, Conflict, Forgotten, Revoked, Disabled, Draining, Slow] {
            assert!(CloseCode::from_wire(close.code_and_reason().0).is_some(), "{close:?}");
        }
        for error in
            [RegistrationError::Draining, RegistrationError::Required, RegistrationError::Policy(PolicyError::Invalid)]
        {
            assert!(CloseCode::from_wire(error.close_code()).is_some(), "{error:?}");
        }
    }
}
