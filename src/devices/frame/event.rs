//! Parses the events that the relay acts on (`docs/reference/protocol-devices.md` §5).

use std::ops::Range;

use crate::limits::DEVICE_TEXT_BYTES_MAX;
use crate::store::accounts::ids::DeviceId;
use crate::store::accounts::rows::{DeviceKind, DeviceStateChange, is_storable_text};
use crate::wire::json::{Kind, Value};

use super::object::{FlatObject, decode_string, decode_string_lossy};
use super::{Content, FrameErrorCode, FrameRejection, InvalidField, Sender, TextEdit};

/// Maximum length of a session name, in bytes.
const SESSION_BYTES_MAX: usize = 1024;
/// A session name with this suffix shares the leases of the base session.
const ALIAS_SUFFIX: &str = ":skills-agent";
/// An alert's title and body are truncated to these lengths, in bytes.
const ALERT_BYTES_MAX: [usize; 2] = [256, 2 << 10];
/// The requirement that [`decode_string`] checks.
const STRING_RULE: &str = "must be a string of at most 256 KiB";
const SURROGATE_RULE: &str = "must not contain invalid Unicode (a lone surrogate)";

/// An event type that the relay acts on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EventType {
    /// `chat:timeline-updated`: sent to the phones with a lease.
    Update,
    /// `chat:timeline-interest`: takes, renews or ends a lease.
    Interest,
    /// `device-visibility-updated`: saved and broadcast.
    Visibility,
    /// `project-directory-updated`: saved and broadcast.
    ProjectDirectory,
    /// A desktop's `agent-notification-requested`: pushed and broadcast.
    Notification,
}

/// The content of a visible push notification.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AlertText {
    /// The session id.
    pub session: String,
    /// The title.
    pub title: String,
    /// The body.
    pub body: String,
}

/// The metadata of a session update.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UpdateMetadata {
    /// The base session.
    pub session: Box<str>,
    /// The thread within the session.
    pub thread: Option<Box<str>>,
    /// The update's `authorizationGeneration`.
    pub(crate) authorization: Box<str>,
    /// Settlement epoch and revision. Within a thread, greater is newer.
    pub order: (u64, u64),
    /// The snapshot's range in the forwarded text.
    pub(crate) snapshot: Range<usize>,
}

impl EventType {
    /// Looks up an event type. Returns `None` for a type that is only broadcast.
    ///
    /// # Errors
    /// `sender` may not send this type.
    pub(crate) fn from_name(kind: &str, sender: &Sender) -> Result<Option<Self>, FrameErrorCode> {
        let is_desktop = sender.kind == DeviceKind::Desktop;
        match kind {
            "chat:timeline-updated" if is_desktop => Ok(Some(Self::Update)),
            "chat:timeline-interest" if !is_desktop && !sender.has_target => Err(FrameErrorCode::Payload),
            "chat:timeline-interest" if !is_desktop => Ok(Some(Self::Interest)),
            "chat:timeline-updated" | "chat:timeline-interest" => Err(FrameErrorCode::Forbidden),
            "chat:timeline-interest-updated" | "device-status" | "device-unlinked" => Err(FrameErrorCode::Reserved),
            "device-visibility-updated" => Ok(Some(Self::Visibility)),
            "project-directory-updated" => Ok(Some(Self::ProjectDirectory)),
            "agent-notification-requested" if is_desktop => Ok(Some(Self::Notification)),
            _ => Ok(None),
        }
    }

    /// Parses the payload, which begins at offset `start` of its frame. An error names the invalid field.
    pub(in crate::devices) fn parse(
        self,
        payload: &FlatObject<'_>,
        start: usize,
    ) -> Result<(Content, TextEdit), FrameRejection> {
        let content = match self {
            Self::Update => return parse_timeline_update(payload, start),
            Self::Interest => Content::Interest(parse_session_id(payload)?, required_boolean(payload, "active")?),
            Self::Visibility => {
                parse_state_change(payload, DeviceStateChange::Visible(required_boolean(payload, "visible")?))?
            }
            Self::ProjectDirectory => parse_state_change(payload, parse_project_directory(payload)?)?,
            Self::Notification => parse_alert(payload)?,
        };
        Ok((content, TextEdit::default()))
    }
}

/// Reads a required member of a payload. `read` returns `None` if the value breaks the `rule`.
fn required_field<'a, T>(
    payload: &FlatObject<'a>,
    name: &'static str,
    rule: &'static str,
    read: impl FnOnce(Value<'a>) -> Option<T>,
) -> Result<T, FrameRejection> {
    payload.get(name).and_then(read).ok_or_else(|| InvalidField { name, rule }.into())
}

/// Reads an identifier like [`required_field`]. If a lone surrogate makes it invalid, the error says so.
fn required_identifier<'a, T>(
    payload: &FlatObject<'a>,
    name: &'static str,
    rule: &'static str,
    read: impl FnOnce(Value<'a>) -> Option<T>,
) -> Result<T, FrameRejection> {
    required_field(payload, name, rule, read).map_err(|rejection| {
        let has_lone_surrogate = |value| decode_string(value).is_none() && decode_string_lossy(value).is_some();
        if payload.get(name).is_some_and(has_lone_surrogate) {
            InvalidField { name, rule: SURROGATE_RULE }.into()
        } else {
            rejection
        }
    })
}

/// Returns the session that `appSessionId` stands for.
fn parse_session_id(payload: &FlatObject<'_>) -> Result<Box<str>, FrameRejection> {
    required_identifier(payload, "appSessionId", "must be a string of 1 to 1,024 bytes", |value| {
        let text = decode_string(value)?;
        let name = Some(text.trim()).filter(|name| name.len() <= SESSION_BYTES_MAX)?;
        Some(name.strip_suffix(ALIAS_SUFFIX).unwrap_or(name)).filter(|name| !name.is_empty()).map(Box::from)
    })
}

fn required_boolean(payload: &FlatObject<'_>, name: &'static str) -> Result<bool, FrameRejection> {
    required_field(payload, name, "must be true or false", |value| match value.kind {
        Kind::True => Some(true),
        Kind::False => Some(false),
        _ => None,
    })
}

fn parse_timeline_update(payload: &FlatObject<'_>, start: usize) -> Result<(Content, TextEdit), FrameRejection> {
    let number = |name| {
        let read = |value: Value<'_>| Some(value).filter(|value| value.kind == Kind::Number)?.text.parse().ok();
        required_field(payload, name, "must be an integer from 0 to 2^64 - 1", read)
    };

    let session = parse_session_id(payload)?;
    let thread = required_identifier(payload, "threadId", "must be null or a string of at most 256 KiB", |value| {
        match value.kind {
            Kind::Null => Some(None),
            _ => Some(Some(decode_string(value)?.into())),
        }
    })?;
    let snapshot = required_field(payload, "snapshot", "is required", |value| Some(value.range()))?;
    // `authorizationGeneration` is removed, because the phones have no use for it.
    let (authorization, removed) = required_identifier(payload, "authorizationGeneration", STRING_RULE, |value| {
        Some((decode_string(value)?.into(), payload.member_removal_range("authorizationGeneration")?))
    })?;

    let shift = if removed.start < snapshot.start { removed.len() } else { 0 };
    let head = UpdateMetadata {
        session,
        thread,
        authorization,
        order: (number("settlementEpoch")?, number("revision")?),
        snapshot: start + snapshot.start - shift..start + snapshot.end - shift,
    };
    let remove = start + removed.start..start + removed.end;
    Ok((Content::Update(Box::new(head)), TextEdit { remove: Some(remove), append: None }))
}

/// Applies a change of state to the device that `deviceId` names, or by default to the sender.
fn parse_state_change(payload: &FlatObject<'_>, change: DeviceStateChange) -> Result<Content, FrameRejection> {
    if payload.non_null_member("deviceId").is_none() {
        return Ok(Content::StateChange(None, change));
    }
    let text = required_field(payload, "deviceId", "must be null or a device id", decode_string)?;
    // A string that is not an id is treated like another account's device.
    Ok(Content::StateChange(Some(DeviceId::parse(&text).ok_or(FrameErrorCode::Forbidden)?), change))
}

fn parse_project_directory(payload: &FlatObject<'_>) -> Result<DeviceStateChange, FrameRejection> {
    let rule = "must be null or a string of at most 4,096 bytes without NUL characters";
    let directory = required_field(payload, "projectDirectory", rule, |value| match value.kind {
        Kind::Null => Some(None),
        _ => Some(Some(
            decode_string_lossy(value).filter(|text| is_storable_text(text, DEVICE_TEXT_BYTES_MAX))?.into_owned(),
        )),
    });
    directory.map(DeviceStateChange::ProjectDirectory)
}

fn parse_alert(payload: &FlatObject<'_>) -> Result<Content, FrameRejection> {
    let text = |name, bytes_max| {
        required_field(payload, name, STRING_RULE, |value| {
            let text = decode_string_lossy(value)?;
            text.get(..text.floor_char_boundary(bytes_max)).map(str::to_owned)
        })
    };
    let [title, body] = ALERT_BYTES_MAX;
    Ok(Content::Alert(Box::new(AlertText {
        session: text("sessionId", SESSION_BYTES_MAX)?,
        title: text("title", title)?,
        body: text("body", body)?,
    })))
}
