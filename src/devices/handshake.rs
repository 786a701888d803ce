//! Parses a device's upgrade request and `register` frame (`docs/reference/protocol-devices.md` §2).

use crate::protocol::Request;
use crate::store::accounts::ids::DeviceId;
use crate::store::accounts::rows::{Caller, DeviceKind};
use crate::wire::json::MemberSpan;

use super::error::RegistrationError;
use super::frame::object::FlatObject;
use super::mail::{Address, Registration};

/// The device's settings in its upgrade request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClientHeaders {
    /// The client type, if present and valid.
    pub kind: Option<DeviceKind>,
    /// A phone's target desktop. The `register` frame overrides it.
    pub target: Option<DeviceId>,
}

impl ClientHeaders {
    /// Reads the settings from a request.
    #[must_use]
    pub(crate) fn from_request(request: &Request<'_>) -> Self {
        let text = |name| request.head.field(name).and_then(|value| std::str::from_utf8(value).ok());
        // Browsers cannot set headers on a WebSocket.
        let query = request.target.first("clientType").and_then(Result::ok);
        Self {
            kind: text("x-client-type").or(query.as_deref()).and_then(DeviceKind::from_name),
            target: text("x-target-desktop-device-id").and_then(DeviceId::parse),
        }
    }

    /// Parses the first frame and runs the checks that need no database. A version, id or token that is not a string
    /// counts as an empty string.
    ///
    /// # Errors
    /// The frame is not a `register` frame, the client type is unknown, or the `read` scope is missing.
    pub(crate) fn parse_registration(
        self,
        at: Address,
        caller: Caller,
        text: &[u8],
        members: &mut Vec<MemberSpan>,
    ) -> Result<Registration, RegistrationError> {
        let frame = FlatObject::read(text, members).ok_or(RegistrationError::Required)?;
        if frame.string("type").as_deref() != Some("register") {
            return Err(RegistrationError::Required);
        }

        let kind = self.kind.or_else(|| DeviceKind::from_name(&frame.string("clientType")?));
        let kind = kind.ok_or(RegistrationError::ClientType)?;
        if !caller.scopes.read {
            return Err(RegistrationError::Forbidden);
        }

        let text = |name| {
            let value = frame.non_null_member(name)?;
            Some(value.string().unwrap_or_default().into_owned())
        };
        let device = |name| text(name).map(|text| DeviceId::parse(&text).unwrap_or(DeviceId::NIL));
        Ok(Registration {
            at,
            caller,
            kind,
            device: device("deviceId").unwrap_or(DeviceId::NIL),
            version: text("relayProtocolVersion"),
            target: device("targetDesktopDeviceId").or(self.target),
            resume_token: text("resumeToken"),
        })
    }
}
