//! What a device says of itself when it comes: fields of its request, then its first frame (contract §2).

use crate::protocol::Request;
use crate::store::accounts::ids::DeviceId;
use crate::store::accounts::rows::{Bearer, DeviceKind};
use crate::wire::json::MemberSpan;

use super::error::RegistrationFault;
use super::frame::object::FlatObject;
use super::mail::{Address, Registration};

/// What a request says of the device that makes it.
#[derive(Debug, Clone, Copy)]
pub struct ClientHeaders {
    /// What it is; none: neither desktop nor phone.
    pub kind: Option<DeviceKind>,
    /// The desktop that a phone wants to speak with, unless its first frame names one.
    pub target: Option<DeviceId>,
}

impl ClientHeaders {
    /// Of a request.
    #[must_use]
    pub fn of(request: &Request<'_>) -> Self {
        let text = |name| request.head.field(name).and_then(|value| std::str::from_utf8(value).ok());
        // Browsers cannot set headers on a WebSocket.
        let query = request.target.first("clientType").and_then(Result::ok);
        Self {
            kind: text("x-client-type").or(query.as_deref()).and_then(DeviceKind::of_word),
            target: text("x-target-desktop-device-id").and_then(DeviceId::parse),
        }
    }

    /// What the first frame of a connection comes to, as far as that can be told without the database. A member of
    /// another kind than it should be counts as text that means nothing.
    ///
    /// # Errors
    /// It registers nobody.
    pub fn registration(
        self,
        at: Address,
        bearer: Bearer,
        text: &[u8],
        members: &mut Vec<MemberSpan>,
    ) -> Result<Registration, RegistrationFault> {
        let frame = FlatObject::read(text, members).ok_or(RegistrationFault::Required)?;
        if frame.string("type").as_deref() != Some("register") {
            return Err(RegistrationFault::Required);
        }
        let kind = self.kind.or_else(|| DeviceKind::of_word(&frame.string("clientType")?));
        let kind = kind.ok_or(RegistrationFault::ClientType)?;
        if !bearer.scopes.read {
            return Err(RegistrationFault::Forbidden);
        }
        let text = |name| {
            let value = frame.optional(name)?;
            Some(value.string().unwrap_or_default().into_owned())
        };
        let device = |name| text(name).map(|text| DeviceId::parse(&text).unwrap_or(DeviceId::NIL));
        Ok(Registration {
            at,
            bearer,
            kind,
            device: device("deviceId").unwrap_or(DeviceId::NIL),
            version: text("relayProtocolVersion"),
            target: device("targetDesktopDeviceId").or(self.target),
            resume_token: text("resumeToken"),
        })
    }
}
