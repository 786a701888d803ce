//! Encodes the frames that the relay itself sends (`docs/reference/protocol-devices.md`).

use uuid::Uuid;

use crate::store::accounts::ids::DeviceId;
use crate::store::accounts::rows::Presence;
use crate::wire::json::ObjectWriter;

use super::error::{CallError, RegistrationError};
use super::frame::{CallId, FrameError, FrameRejection};

/// The reply to a heartbeat.
pub(crate) const PONG: &[u8] = b"{\"type\":\"pong\"}";

/// The reply to a successful registration.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Registered<'a> {
    /// The resume session's id.
    pub session: Uuid,
    /// The new resume token, or `None` if the device resumed.
    pub(crate) resume_token: Option<&'a str>,
    /// When the session expires if unused, in milliseconds since 1970.
    pub expires_at_ms: u64,
    /// The relay process's id.
    pub(crate) instance: Uuid,
    /// How many times the device has registered with this process.
    pub(crate) generation: u64,
}

impl Registered<'_> {
    /// Encodes a `registered` or `resumed` frame.
    #[must_use]
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut frame = ObjectWriter::with_capacity(256);
        frame.string("type", if self.resume_token.is_some() { "registered" } else { "resumed" });
        frame.string("sessionId", &self.session.to_string());
        frame.optional("resumeToken", self.resume_token);
        frame.number("expiresAt", self.expires_at_ms);
        frame.string("relayInstanceId", &self.instance.to_string());
        frame.number("generation", self.generation);
        frame.finish()
    }
}

fn encode_error((code, message): (&str, &str), id: Option<&CallId>) -> Vec<u8> {
    let mut frame = ObjectWriter::with_capacity(128);
    frame.string("type", "error");
    frame.string("code", code);
    frame.string("message", message);
    if let Some(id) = id {
        frame.raw("id", id.json());
    }
    frame.finish()
}

/// Encodes the error for a refused registration.
#[must_use]
pub(crate) fn registration_error(error: RegistrationError) -> Vec<u8> {
    encode_error(error.code_and_message(), None)
}

/// Encodes the error for a rejected frame.
#[must_use]
pub(crate) fn frame_error(refused: &FrameError) -> Vec<u8> {
    encode_error(refused.code.code_and_message(), refused.id.as_ref())
}

/// Encodes the error for a rejected frame. For an invalid payload, it names the field and its rule.
pub(super) fn encode_frame_rejection(rejection: &FrameRejection) -> Vec<u8> {
    let Some(field) = rejection.field else { return frame_error(&rejection.error) };
    let mut frame = ObjectWriter::with_capacity(192);
    frame.string("type", "error");
    frame.string("code", rejection.error.code.code_and_message().0);
    frame.string("message", &format!("{} {}", field.name, field.rule));
    frame.string("field", field.name);
    frame.finish()
}

/// Encodes the reply to a call that the relay fails.
#[must_use]
pub(crate) fn call_error(id: &CallId, reason: CallError) -> Vec<u8> {
    let (code, message, retryable) = reason.error_details();
    let mut error = ObjectWriter::with_capacity(80);
    error.raw("code", code.to_string().as_bytes());
    error.string("message", message);
    error.raw("retryable", if retryable { b"true" } else { b"false" });
    let mut frame = ObjectWriter::with_capacity(160 + id.json().len());
    frame.string("type", "rpc.response");
    frame.raw("id", id.json());
    frame.raw("final", b"true");
    frame.raw("error", &error.finish());
    frame.finish()
}

fn encode_event(kind: &str, payload: ObjectWriter) -> Vec<u8> {
    let payload = payload.finish();
    let mut frame = ObjectWriter::with_capacity(payload.len() + 80);
    frame.string("type", "event");
    frame.string("eventType", kind);
    frame.raw("payload", &payload);
    frame.finish()
}

/// Encodes `device-status`, which reports a desktop's presence.
#[must_use]
pub(crate) fn device_status(device: DeviceId, presence: Presence, instance: Uuid) -> Vec<u8> {
    let (status, reason) = match presence {
        Presence::Offline => ("disconnected", Some("reconnect_timeout")),
        there => (there.as_str(), None),
    };
    let mut payload = ObjectWriter::with_capacity(192);
    payload.string("deviceId", &device.to_string());
    payload.string("status", status);
    payload.optional("reason", reason);
    payload.string("relayInstanceId", &instance.to_string());
    encode_event("device-status", payload)
}

/// Encodes `device-unlinked`, which reports a deleted device.
#[must_use]
pub(crate) fn device_unlinked(device: DeviceId) -> Vec<u8> {
    let mut payload = ObjectWriter::with_capacity(64);
    payload.string("deviceId", &device.to_string());
    encode_event("device-unlinked", payload)
}

/// The lease state of a session, as sent to its desktop.
#[derive(Debug, Clone, Copy)]
pub(crate) struct InterestState<'a> {
    /// The base session.
    pub session: &'a str,
    /// Whether any phone has a lease.
    pub(crate) is_active: bool,
    /// When the last lease expires, in milliseconds since 1970.
    pub expires_at_ms: u64,
    /// The id that updates must include.
    pub(crate) authorization: &'a str,
    /// Increases with each lease state of the account.
    pub(crate) revision: u64,
    /// The relay process's id.
    pub(crate) instance: Uuid,
}

impl InterestState<'_> {
    /// Encodes `chat:timeline-interest-updated`.
    #[must_use]
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut payload = ObjectWriter::with_capacity(256 + self.session.len());
        payload.string("appSessionId", self.session);
        payload.raw("active", if self.is_active { b"true" } else { b"false" });
        payload.number("expiresAt", self.expires_at_ms);
        payload.string("authorizationGeneration", self.authorization);
        payload.number("revision", self.revision);
        payload.string("relayInstanceId", &self.instance.to_string());
        encode_event("chat:timeline-interest-updated", payload)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn as_text(bytes: &[u8]) -> &str {
        std::str::from_utf8(bytes).unwrap()
    }

    #[test]
    fn frames_are_encoded_as_documented() {
        let instance = Uuid::nil();
        let device = DeviceId(Uuid::max());
        let registered =
            Registered { session: instance, resume_token: Some("t"), expires_at_ms: 5, instance, generation: 1 };
        let nil = "00000000-0000-0000-0000-000000000000";

        assert_eq!(
            as_text(&registered.encode()),
            format!(
                r#"{{"type":"registered","sessionId":"{nil}","resumeToken":"t","expiresAt":5,"relayInstanceId":"{nil}","generation":1}}"#
            )
        );
        assert!(
            as_text(&Registered { resume_token: None, ..registered }.encode())
                .starts_with(r#"{"type":"resumed","sessionId""#)
        );

        assert_eq!(
            as_text(&device_status(device, Presence::Offline, instance)),
            format!(
                r#"{{"type":"event","eventType":"device-status","payload":{{"deviceId":"ffffffff-ffff-ffff-ffff-ffffffffffff","status":"disconnected","reason":"reconnect_timeout","relayInstanceId":"{nil}"}}}}"#
            )
        );
        assert!(
            as_text(&device_status(device, Presence::Connected, instance)).contains(r#""status":"connected","relay"#)
        );

        assert_eq!(
            as_text(&registration_error(RegistrationError::Draining)),
            r#"{"type":"error","code":"relayDraining","message":"the relay is shutting down: connect again"}"#
        );
    }
}
