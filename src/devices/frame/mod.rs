//! Parses the frames of registered devices, without I/O (`docs/reference/protocol-devices.md` §4, §5).
//!
//! Frames are never reserialized. They are forwarded as received, except for single members that are removed or added.

pub(crate) mod event;
#[cfg(fuzzing)]
pub(crate) mod fuzzing;
pub(crate) mod large;
pub(crate) mod object;

use std::ops::Range;

use crate::engine::service::Payload;
use crate::store::accounts::ids::{DeviceId, UserId};
use crate::store::accounts::rows::{DeviceKind, DeviceStateChange};
use crate::wire::json::{self, Kind, MemberSpan, Value};

use super::error::FrameErrorCode;
use event::EventType;
use large::LARGE_BYTES;
use object::{FlatObject, decode_string};

/// Maximum length of a string call id, in bytes.
const ID_BYTES_MAX: usize = 128;

/// A call id, as JSON text. String escapes are normalized, because phone and desktop may escape differently.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CallId(Box<[u8]>);

impl CallId {
    /// Parses an id: a string of 1 to 128 bytes, or a signed 64-bit integer.
    #[must_use]
    pub(crate) fn from_json(value: Value<'_>) -> Option<Self> {
        match value.kind {
            Kind::Number => json::integer(value.text).map(|_| Self(value.text.as_bytes().into())),
            Kind::String => {
                let text = decode_string(value).filter(|text| (1..=ID_BYTES_MAX).contains(&text.len()))?;
                Some(Self(json::quoted(&text).into()))
            }
            _ => None,
        }
    }

    /// Returns a value that sorts before all ids.
    pub(super) fn min_value() -> Self {
        Self(Box::default())
    }

    /// Returns the id as JSON.
    #[must_use]
    pub(crate) fn json(&self) -> &[u8] {
        &self.0
    }
}

/// The meaning of a frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Content {
    /// A frame that is ignored.
    Nothing,
    /// A heartbeat.
    Heartbeat,
    /// A phone calls its desktop.
    Call(CallId),
    /// A desktop replies to a call.
    Reply {
        /// The call's id.
        id: CallId,
        /// No more replies follow.
        is_final: bool,
        /// The tag copied from the call, if any.
        route: Option<RouteTag>,
    },
    /// An event for the account's other devices.
    Event,
    /// An event that also triggers a push notification.
    Alert(Box<event::AlertText>),
    /// An event that changes the stored state of a device, by default the sender.
    StateChange(Option<DeviceId>, DeviceStateChange),
    /// A phone takes (`true`) or ends (`false`) a lease on a session.
    Interest(Box<str>, bool),
    /// A desktop's session update.
    Update(Box<event::UpdateMetadata>),
}

/// A frame's meaning and the text to forward, which may be empty.
pub(crate) type ParsedFrame = (Content, Vec<u8>);

/// Identifies the calling phone in a call's `route` member. Clients cannot choose the value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RouteTag(pub u64);

impl RouteTag {
    /// Parses a tag. An invalid value gives 0, which matches no phone.
    fn from_json(value: Value<'_>) -> Self {
        let text = value.raw_string().filter(|text| text.len() == 16);
        Self(text.and_then(|text| u64::from_str_radix(text, 16).ok()).unwrap_or_default())
    }

    /// Returns the `route` member to append to a call.
    fn to_json_member(self) -> Vec<u8> {
        let digit = |place: u32| b"0123456789abcdef"[(self.0 >> (4 * place)) as usize % 16];
        let mut member = Vec::with_capacity(27);
        member.extend_from_slice(b",\"route\":\"");
        member.extend((0..16).rev().map(digit));
        member.push(b'"');
        member
    }
}

/// The changes to make to a frame before forwarding it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct TextEdit {
    /// The range of a member to remove.
    remove: Option<Range<usize>>,
    /// The offset of the closing brace, and a member to insert there.
    append: Option<(usize, Vec<u8>)>,
}

impl TextEdit {
    /// Returns the edited text.
    #[must_use]
    pub(crate) fn apply(self, text: Payload<'_>) -> Vec<u8> {
        let mut text = match text {
            Payload::Joined(text) => text,
            Payload::Lent(lent) => {
                let more = self.append.as_ref().map_or(0, |(_, member)| member.len());
                let mut text = Vec::with_capacity(lent.len() + more);
                text.extend_from_slice(lent);
                text
            }
        };
        if let Some((end, member)) = self.append {
            text.truncate(end);
            text.extend_from_slice(&member);
            text.push(b'}');
        }
        if let Some(range) = self.remove {
            text.drain(range);
        }
        text
    }
}

/// Why a frame is rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FrameError {
    /// The reason.
    pub(crate) code: FrameErrorCode,
    /// The call id to include in the error, if any.
    pub id: Option<CallId>,
}

impl From<FrameErrorCode> for FrameError {
    fn from(code: FrameErrorCode) -> Self {
        Self { code, id: None }
    }
}

/// The field that makes an event's payload invalid, and the rule that it breaks.
#[derive(Debug, Clone, Copy)]
pub(super) struct InvalidField {
    pub(super) name: &'static str,
    /// Completes a sentence that starts with the name.
    pub(super) rule: &'static str,
}

impl InvalidField {
    const NOT_AN_OBJECT: Self = Self {
        name: "payload",
        rule: "must be a JSON object with at most 64 members, all with different names of at most 256 bytes",
    };
    const NO_TARGET: Self =
        Self { name: "targetDesktopDeviceId", rule: "must be set at registration to send this event" };
    pub(super) const STATE_CHANGE_TOO_LARGE: Self =
        Self { name: "payload", rule: "is too large; this event's frame must be at most 64 KiB" };
}

/// A [`FrameError`], and the field to blame if the payload is invalid.
#[derive(Debug)]
pub(super) struct FrameRejection {
    pub(super) error: FrameError,
    pub(super) field: Option<InvalidField>,
}

impl From<FrameError> for FrameRejection {
    fn from(error: FrameError) -> Self {
        Self { error, field: None }
    }
}

impl From<FrameErrorCode> for FrameRejection {
    fn from(code: FrameErrorCode) -> Self {
        FrameError::from(code).into()
    }
}

impl From<InvalidField> for FrameRejection {
    fn from(field: InvalidField) -> Self {
        Self { error: FrameErrorCode::Payload.into(), field: Some(field) }
    }
}

/// The identity and permissions of a connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sender {
    /// The account.
    pub user: UserId,
    /// The device.
    pub device: DeviceId,
    /// A desktop or a phone.
    pub kind: DeviceKind,
    /// Whether it may send calls, replies and events.
    pub(crate) may_send: bool,
    /// Whether it registered with a target desktop.
    pub(crate) has_target: bool,
    /// The tag added to its calls.
    pub tag: RouteTag,
}

/// Parses a frame, using `members` as scratch space. An error names the invalid field.
pub(super) fn parse_frame(
    text: &[u8],
    members: &mut Vec<MemberSpan>,
    sender: &Sender,
) -> Result<(Content, TextEdit), FrameRejection> {
    match TopLevelFrame::parse(&FlatObject::read(text, members).ok_or(FrameErrorCode::Frame)?, sender)? {
        TopLevelFrame::Whole(content, edit) => Ok((content, edit)),
        TopLevelFrame::Payload(kind, range) => {
            let payload = text.get(range.clone()).unwrap_or_default();
            kind.parse(&FlatObject::read(payload, members).ok_or(InvalidField::NOT_AN_OBJECT)?, range.start)
        }
    }
}

/// The result of parsing a frame's top-level members.
#[derive(Debug)]
enum TopLevelFrame {
    Whole(Content, TextEdit),
    /// An event whose payload, at this range, must also be parsed.
    Payload(EventType, Range<usize>),
}

impl TopLevelFrame {
    fn parse(object: &FlatObject<'_>, sender: &Sender) -> Result<Self, FrameRejection> {
        let whole = |content| Ok(Self::Whole(content, TextEdit::default()));
        match object.string("type").as_deref() {
            Some("heartbeat") => whole(Content::Heartbeat),
            Some("register") => Err(FrameErrorCode::Frame.into()),
            Some("rpc.request") => Ok(parse_call(object, sender)?),
            Some("rpc.response") => Ok(parse_reply(object, sender)?),
            Some("event") => {
                let kind = object.string("eventType").ok_or(FrameErrorCode::Frame)?;
                if !sender.may_send {
                    return Err(FrameErrorCode::Forbidden.into());
                }
                let known = match EventType::from_name(&kind, sender) {
                    Ok(Some(known)) => known,
                    Ok(None) => return whole(Content::Event),
                    Err(FrameErrorCode::Payload) => return Err(InvalidField::NO_TARGET.into()),
                    Err(code) => return Err(code.into()),
                };
                let payload = object.get("payload").ok_or(InvalidField::NOT_AN_OBJECT)?;
                Ok(Self::Payload(known, payload.range()))
            }
            _ => whole(Content::Nothing),
        }
    }
}

fn parse_call(object: &FlatObject<'_>, sender: &Sender) -> Result<TopLevelFrame, FrameError> {
    let id = object.get("id").and_then(CallId::from_json);
    if sender.kind == DeviceKind::Desktop || !sender.may_send {
        return Err(FrameError { code: FrameErrorCode::Forbidden, id });
    }
    let id = id.ok_or(FrameErrorCode::Frame)?;
    if object.get("method").is_none_or(|method| method.kind != Kind::String) {
        return Err(FrameErrorCode::Frame.into());
    }
    let edit = TextEdit {
        remove: object.member_removal_range("route"),
        append: Some((object.end(), sender.tag.to_json_member())),
    };
    Ok(TopLevelFrame::Whole(Content::Call(id), edit))
}

fn parse_reply(object: &FlatObject<'_>, sender: &Sender) -> Result<TopLevelFrame, FrameError> {
    if sender.kind == DeviceKind::Phone || !sender.may_send {
        return Err(FrameErrorCode::Forbidden.into());
    }
    let id = object.get("id").and_then(CallId::from_json).ok_or(FrameErrorCode::Frame)?;
    let is_final = match object.non_null_member("final").map(|value| value.kind) {
        None | Some(Kind::True) => true,
        Some(Kind::False) => false,
        Some(_) => return Err(FrameErrorCode::Frame.into()),
    };
    let route = object.non_null_member("route").map(RouteTag::from_json);
    let edit = TextEdit { remove: object.member_removal_range("route"), append: None };
    Ok(TopLevelFrame::Whole(Content::Reply { id, is_final, route }, edit))
}

/// Sets `deviceId` in the payload of a valid event that omits it or has it as null, and has at least one other member.
pub(super) fn insert_device_id(text: &[u8], device: DeviceId) -> Option<Vec<u8>> {
    let mut members = Vec::new();
    let range = FlatObject::read(text, &mut members)?.get("payload")?.range();
    let payload = FlatObject::read(text.get(range.clone())?, &mut members)?;
    let (replaced, member) = match payload.get("deviceId") {
        Some(null) => (null.range(), format!("\"{device}\"")),
        None => (payload.end()..payload.end(), format!(",\"deviceId\":\"{device}\"")),
    };
    Some(
        [text.get(..range.start + replaced.start)?, member.as_bytes(), text.get(range.start + replaced.end..)?]
            .concat(),
    )
}

/// Returns the id of a rate-limited call that should get an error reply: one with a valid `traceparent` and at most
/// [`LARGE_BYTES`] bytes.
#[must_use]
pub(crate) fn rate_limited_call_id(text: &[u8], members: &mut Vec<MemberSpan>) -> Option<CallId> {
    let text = Some(text).filter(|text| text.len() <= LARGE_BYTES)?;
    let object = FlatObject::read(text, members)?;
    let is_call = object.string("type").as_deref() == Some("rpc.request");
    let is_traced = object.get("traceparent").and_then(|value| value.raw_string()).is_some_and(is_traceparent);
    (is_call && is_traced).then(|| object.get("id").and_then(CallId::from_json)).flatten()
}

/// Validates a W3C Trace Context `traceparent`.
fn is_traceparent(text: &str) -> bool {
    let is_hex = |part: &str, digits: usize| {
        part.len() == digits && part.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
    };
    let is_zero = |part: &str| part.bytes().all(|byte| byte == b'0');
    let mut parts = text.split('-');
    let mut next = |digits| parts.next().filter(|part| is_hex(part, digits));
    let (Some(version), Some(trace), Some(parent), Some(_)) = (next(2), next(32), next(16), next(2)) else {
        return false;
    };
    // Later versions may have more fields after the flags.
    version != "ff" && !is_zero(trace) && !is_zero(parent) && (version != "00" || parts.next().is_none())
}

#[cfg(test)]
mod tests;
