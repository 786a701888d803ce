//! Events that mean something to the relay, and their payloads (contract §5, with the handbook's table of event types).

use std::ops::Range;

use crate::limits::DEVICE_TEXT_BYTES_MAX;
use crate::store::accounts::ids::DeviceId;
use crate::store::accounts::rows::{DeviceKind, DeviceNote, is_keepable};
use crate::wire::json::{Kind, Value};

use super::object::{FlatObject, characters};
use super::{Content, FrameError, FrameFault, Sender, TextEdit};

/// Bytes of a session's name.
const SESSION_BYTES_MAX: usize = 1024;
/// What the name of a session may end in that is shown with the session itself.
const ALIAS: &str = ":skills-agent";
/// Bytes of an alert's headline, and of its text.
const ALERT_BYTES_MAX: [usize; 2] = [256, 2 << 10];

/// What the relay does with an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventType {
    /// `chat:timeline-updated`: it goes to the phones that show the session.
    Update,
    /// `chat:timeline-interest`: it is remembered.
    Interest,
    /// `device-visibility-updated`: it is saved, and told to all.
    Visibility,
    /// `project-directory-updated`: likewise.
    ProjectDirectory,
    /// `agent-notification-requested` of a desktop: it wakes phones, and is told to all.
    Notification,
}

/// What a phone that is not connected is shown.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AlertText {
    /// In which session.
    pub session: String,
    /// The headline.
    pub title: String,
    /// The text.
    pub body: String,
}

/// What an update says of itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpdateHead {
    /// The base session.
    pub session: Box<str>,
    /// The thread in it.
    pub thread: Option<Box<str>>,
    /// What the desktop was told when the session came to be shown.
    pub authorization: Box<str>,
    /// Settlement epoch and revision: of two updates of one thread the one with more is newer.
    pub order: (u64, u64),
    /// Where the snapshot stands in the text that goes on.
    pub snapshot: Range<usize>,
}

impl EventType {
    /// The type of that name; none: any other, which goes to all as it is.
    ///
    /// # Errors
    /// That sender may not send it.
    pub fn of(kind: &str, sender: &Sender) -> Result<Option<Self>, FrameFault> {
        let is_desktop = sender.kind == DeviceKind::Desktop;
        match kind {
            "chat:timeline-updated" if is_desktop => Ok(Some(Self::Update)),
            "chat:timeline-interest" if !is_desktop && !sender.has_target => Err(FrameFault::Payload),
            "chat:timeline-interest" if !is_desktop => Ok(Some(Self::Interest)),
            "chat:timeline-updated" | "chat:timeline-interest" => Err(FrameFault::Forbidden),
            "chat:timeline-interest-updated" | "device-status" | "device-unlinked" => Err(FrameFault::Reserved),
            "device-visibility-updated" => Ok(Some(Self::Visibility)),
            "project-directory-updated" => Ok(Some(Self::ProjectDirectory)),
            "agent-notification-requested" if is_desktop => Ok(Some(Self::Notification)),
            _ => Ok(None),
        }
    }

    /// Reads the payload of an event of this type, which begins at `start` of its frame.
    ///
    /// # Errors
    /// It is not what the type asks for.
    pub fn read(self, payload: &FlatObject<'_>, start: usize) -> Result<(Content, TextEdit), FrameError> {
        let content = match self {
            Self::Update => return update(payload, start).ok_or_else(|| FrameFault::Payload.into()),
            Self::Interest => interest(payload),
            Self::Visibility => note(payload, visibility)?,
            Self::ProjectDirectory => note(payload, project_directory)?,
            Self::Notification => alert(payload),
        };
        content.map(|content| (content, TextEdit::default())).ok_or_else(|| FrameFault::Payload.into())
    }
}

/// The session that a name stands for; none if it is no name.
fn base_session(name: &str) -> Option<&str> {
    let name = Some(name.trim()).filter(|name| name.len() <= SESSION_BYTES_MAX)?;
    Some(name.strip_suffix(ALIAS).unwrap_or(name)).filter(|name| !name.is_empty())
}

fn truth(value: Value<'_>) -> Option<bool> {
    match value.kind {
        Kind::True => Some(true),
        Kind::False => Some(false),
        _ => None,
    }
}

fn interest(payload: &FlatObject<'_>) -> Option<Content> {
    let session = payload.string("appSessionId")?;
    Some(Content::Interest(base_session(&session)?.into(), truth(payload.get("active")?)?))
}

fn update(payload: &FlatObject<'_>, start: usize) -> Option<(Content, TextEdit)> {
    let number = |name| payload.get(name).filter(|value| value.kind == Kind::Number)?.text.parse().ok();
    let thread = match payload.get("threadId")? {
        Value { kind: Kind::Null, .. } => None,
        value => Some(characters(value)?.into()),
    };
    let snapshot = payload.get("snapshot")?.range();
    // The phones have no use for it.
    let authorization = payload.range_of("authorizationGeneration")?;
    let shift = if authorization.start < snapshot.start { authorization.len() } else { 0 };
    let head = UpdateHead {
        session: base_session(&payload.string("appSessionId")?)?.into(),
        thread,
        authorization: payload.string("authorizationGeneration")?.into(),
        order: (number("settlementEpoch")?, number("revision")?),
        snapshot: start + snapshot.start - shift..start + snapshot.end - shift,
    };
    let remove = start + authorization.start..start + authorization.end;
    Some((Content::Update(Box::new(head)), TextEdit { remove: Some(remove), append: None }))
}

/// What is said of an own device, by default of the sender.
fn note(
    payload: &FlatObject<'_>,
    read: fn(&FlatObject<'_>) -> Option<DeviceNote>,
) -> Result<Option<Content>, FrameError> {
    let Some(note) = read(payload) else { return Ok(None) };
    let device = match payload.optional("deviceId") {
        None => None,
        Some(value) => {
            let text = characters(value).ok_or(FrameFault::Payload)?;
            // What is no id is nobody's device, as is one of another account.
            Some(DeviceId::parse(&text).ok_or(FrameFault::Forbidden)?)
        }
    };
    Ok(Some(Content::Note(device, note)))
}

fn visibility(payload: &FlatObject<'_>) -> Option<DeviceNote> {
    payload.get("visible").and_then(truth).map(DeviceNote::Visible)
}

fn project_directory(payload: &FlatObject<'_>) -> Option<DeviceNote> {
    let directory = match payload.get("projectDirectory")? {
        Value { kind: Kind::Null, .. } => None,
        value => Some(characters(value).filter(|text| is_keepable(text, DEVICE_TEXT_BYTES_MAX))?.into_owned()),
    };
    Some(DeviceNote::ProjectDirectory(directory))
}

fn alert(payload: &FlatObject<'_>) -> Option<Content> {
    let text = |name, bytes_max| {
        let text = payload.string(name)?;
        text.get(..text.floor_char_boundary(bytes_max)).map(str::to_owned)
    };
    let [title, body] = ALERT_BYTES_MAX;
    Some(Content::Alert(Box::new(AlertText {
        session: text("sessionId", SESSION_BYTES_MAX)?,
        title: text("title", title)?,
        body: text("body", body)?,
    })))
}
