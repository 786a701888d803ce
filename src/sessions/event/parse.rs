//! Validates an envelope (protocol §1) with one pass of the strict JSON scanner.
//!
//! The checks run in this order, and the first error is reported: JSON syntax, envelope, credentials, version, type.
//! The tenant is checked afterwards, against the session.

use std::borrow::Cow;
use std::collections::HashSet;
use std::sync::OnceLock;

use super::delivery_stamp::DeliveryStampRanges;
use super::receipt::TrackingReceipt;
use super::types::{is_standard_type, may_request_work};
use super::{EnvelopeVersion, EventMember, MEMBERS, RequiredReceiver, SessionEvent, TextRange, TypeRule};
use crate::sessions::delivery_mode::DeliveryMode;
use crate::sessions::error::{ErrorCode, SessionProtocolError};
use crate::sessions::pending::retry::RetryPolicy;
use crate::wire::json::{self, JsonError, JsonErrorKind, Kind, MemberSpan, SlicedScan, Value};
use crate::wire::rfc3339;

/// The maximum length of `id` and `tenant_id`, in bytes.
const ID_BYTES_MAX: usize = 256;
/// The most characters of client input that an error message quotes.
const QUOTED_CHARS_MAX: usize = 64;
/// The capacity that the member list keeps between events, so that one huge event does not pin memory.
const KEPT_MEMBERS_MAX: usize = 1024;

/// Why a line is not a valid event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LineError {
    /// The line is not JSON, so the whole body is rejected.
    Json(JsonError),
    /// This event alone is rejected.
    Event(SessionProtocolError),
}

impl From<JsonError> for LineError {
    /// Converts a scanner error. Excessive nesting may still be valid JSON, so it rejects only that event.
    fn from(error: JsonError) -> Self {
        match error.kind {
            JsonErrorKind::TooDeep => Self::Event(invalid_envelope_error(error.to_string())),
            _ => Self::Json(error),
        }
    }
}

impl From<SessionProtocolError> for LineError {
    fn from(error: SessionProtocolError) -> Self {
        Self::Event(error)
    }
}

/// The event parser.
#[derive(Debug)]
pub(crate) struct EventReader {
    types: TypeRule,
    members: Vec<MemberSpan>,
}

impl EventReader {
    /// Creates a parser that accepts the event types that `types` allows.
    #[must_use]
    pub(crate) const fn new(types: TypeRule) -> Self {
        Self { types, members: Vec::new() }
    }

    /// Parses one line.
    ///
    /// # Errors
    /// The line is not JSON, or breaks a rule of §1.
    pub(crate) fn read(&mut self, line: &[u8]) -> Result<SessionEvent, LineError> {
        self.members.clear();
        self.members.shrink_to(KEPT_MEMBERS_MAX);
        let members = &mut self.members;
        let root = json::scan_members(line, |member| members.push(member))?.root;
        match compact_to_one_line(root) {
            Some(object) => self.read(&object),
            None => Ok(parse_event(root, &self.members, self.types)?),
        }
    }

    /// Parses a line that `scan` has already scanned in slices.
    ///
    /// # Errors
    /// As for [`EventReader::read`].
    pub(crate) fn finish(&mut self, line: &[u8], scan: &SlicedScan) -> Result<SessionEvent, LineError> {
        let (document, members) = scan.finish(line)?;
        match compact_to_one_line(document.root) {
            Some(object) => self.read(&object),
            None => Ok(parse_event(document.root, members, self.types)?),
        }
    }
}

impl EventReader {
    /// Parses an event that the relay built or has already accepted. The JSON is not validated again, so the nesting
    /// limit does not apply: a dead letter contains a whole event.
    pub(crate) fn parse_without_json_validation(&mut self, json: &[u8]) -> Option<SessionEvent> {
        let root = json::value_at(std::str::from_utf8(json).ok()?, 0)?;
        self.members.clear();
        self.members.extend(root.members().map(|member| MemberSpan {
            name_start: member.name_start as u32,
            name_end: (member.name_start + member.name.len()) as u32,
            name_escaped: member.name.contains('\\'),
            value_start: member.value.start as u32,
            value_end: member.value.range().end as u32,
            value_escaped: member.value.raw_string().is_some_and(|text| text.contains('\\')),
            kind: member.value.kind,
        }));
        parse_event(root, &self.members, TypeRule::Open).ok()
    }
}

/// Returns the value without line breaks and leading whitespace, or `None` if it has neither.
fn compact_to_one_line(root: Value<'_>) -> Option<Cow<'_, [u8]>> {
    let text = root.text.as_bytes();
    if json::has_line_break(text) {
        let mut compacted = Vec::with_capacity(text.len());
        json::compact(text, &mut compacted);
        return Some(compacted.into());
    }
    (root.start > 0).then_some(text.into())
}

fn invalid_envelope_error(message: impl Into<Cow<'static, str>>) -> SessionProtocolError {
    SessionProtocolError::new(ErrorCode::InvalidEnvelope, message)
}

#[derive(Debug, Clone, Copy)]
enum KnownMember {
    Text(EventMember),
    Payload,
    Delivery,
    SpecVersion,
    Authorization,
}

impl KnownMember {
    fn from_name(name: &str) -> Option<Self> {
        Some(match name {
            "aep_version" => Self::Text(EventMember::Version),
            "id" => Self::Text(EventMember::Id),
            "type" => Self::Text(EventMember::Type),
            "source" => Self::Text(EventMember::Source),
            "created_at" => Self::Text(EventMember::CreatedAt),
            "target" => Self::Text(EventMember::Target),
            "topic" => Self::Text(EventMember::Topic),
            "session_id" => Self::Text(EventMember::SessionId),
            "conversation_id" => Self::Text(EventMember::ConversationId),
            "task_id" => Self::Text(EventMember::TaskId),
            "correlation_id" => Self::Text(EventMember::CorrelationId),
            "causation_id" => Self::Text(EventMember::CausationId),
            "tenant_id" => Self::Text(EventMember::TenantId),
            "payload_schema" => Self::Text(EventMember::PayloadSchema),
            "expires_at" => Self::Text(EventMember::ExpiresAt),
            "spec_version" => Self::SpecVersion,
            "payload" => Self::Payload,
            "delivery" => Self::Delivery,
            "authorization" => Self::Authorization,
            _ => return None,
        })
    }

    /// Returns its bit in the set of members seen.
    const fn index(self) -> usize {
        match self {
            Self::Text(member) => member as usize,
            Self::Payload => MEMBERS,
            Self::Delivery => MEMBERS + 1,
            Self::SpecVersion => MEMBERS + 2,
            Self::Authorization => MEMBERS + 3,
        }
    }
}

const _: () = assert!(KnownMember::Authorization.index() < u32::BITS as usize);

/// The required string members, in the order in which they are checked.
const REQUIRED: [(EventMember, &str); 5] = [
    (EventMember::Version, "aep_version"),
    (EventMember::Id, "id"),
    (EventMember::Type, "type"),
    (EventMember::Source, "source"),
    (EventMember::CreatedAt, "created_at"),
];

/// Validates the object `root`, whose members are `members`, and builds the event.
fn parse_event(root: Value<'_>, members: &[MemberSpan], types: TypeRule) -> Result<SessionEvent, SessionProtocolError> {
    if root.kind != Kind::Object {
        return Err(invalid_envelope_error("an event must be a JSON object"));
    }

    let mut envelope = Envelope::new(root.text);
    envelope.locate_members(members)?;
    envelope.check_required_and_string_members()?;
    let expires_at = envelope.expires_at()?;
    let (splice, retry) = envelope.parse_delivery_member(members)?;
    envelope.check_credential_version_and_type(types)?;

    let Envelope { json, more, texts, payload, mode, sets_ack_timeout, version, .. } = envelope;
    let mut text = String::with_capacity(json.len() + more.len());
    text.push_str(json);
    text.push_str(&more);

    let wants_tracking = mode.is_some_and(DeliveryMode::is_tracked);
    let kind = texts[EventMember::Type as usize].slice(&text);
    let required_receiver = if retry.is_some() || (wants_tracking && may_request_work(kind, version)) {
        RequiredReceiver::TrackedSubscription
    } else if wants_tracking {
        RequiredReceiver::Subscriber
    } else if mode.is_none() && kind == "task.submitted" {
        RequiredReceiver::Any
    } else {
        RequiredReceiver::None
    };

    Ok(SessionEvent {
        text: text.into(),
        json_bytes: json.len() as u32,
        members: texts,
        payload,
        splice,
        expires_at,
        intake_delay_ms: 0.into(),
        publisher_session: OnceLock::new(),
        retry,
        lacks_subscriber: wants_tracking.into(),
        required_receiver,
        sets_ack_timeout,
        version,
        receipt: TrackingReceipt::default(),
    })
}

struct Envelope<'a> {
    json: &'a str,
    /// Unescaped strings and the publisher's `delivery` members. They follow `json` in the event's text.
    more: String,
    texts: [TextRange; MEMBERS],
    payload: TextRange,
    /// The index of the member `delivery`.
    delivery: Option<usize>,
    has_credential: bool,
    /// The value of `delivery.mode`.
    mode: Option<DeliveryMode>,
    sets_ack_timeout: bool,
    version: EnvelopeVersion,
}

impl<'a> Envelope<'a> {
    fn new(json: &'a str) -> Self {
        let texts = [TextRange::default(); MEMBERS];
        let payload = TextRange::default();
        Self {
            json,
            more: String::new(),
            texts,
            payload,
            delivery: None,
            has_credential: false,
            mode: None,
            sets_ack_timeout: false,
            version: EnvelopeVersion::V01,
        }
    }

    /// Locates the known members. Rejects repeated names, and string members of another type.
    fn locate_members(&mut self, members: &[MemberSpan]) -> Result<(), SessionProtocolError> {
        let repeated = |name: &str| {
            Err(invalid_envelope_error(format!("repeated member: {}", escape_and_truncate_for_error(name))))
        };

        let mut seen = 0_u32;
        let mut spec_version = None;
        let mut others = HashSet::new();
        for (index, member) in members.iter().enumerate() {
            let written = TextRange { start: member.name_start, end: member.name_end }.slice(self.json);
            // A name with a lone surrogate cannot be unescaped, so it is compared as written.
            let name = if member.name_escaped { json::unescape(written).or(Err(written)) } else { Ok(written.into()) };
            let Some(known) = name.as_deref().ok().and_then(KnownMember::from_name) else {
                if !others.insert(name) {
                    return repeated(written);
                }
                continue;
            };

            let bit = 1 << known.index();
            if seen & bit != 0 {
                return repeated(written);
            }
            seen |= bit;

            match known {
                KnownMember::Text(text) => self.texts[text as usize] = self.read_string_member(member, written)?,
                KnownMember::Payload => self.payload = TextRange::from_member_value(member),
                KnownMember::Delivery => self.delivery = Some(index),
                KnownMember::Authorization => self.has_credential = true,
                KnownMember::SpecVersion => spec_version = Some(member),
            }
        }

        // Beside `aep_version`, `spec_version` is passed through like any unknown member.
        if let Some(member) = spec_version
            && self.texts[EventMember::Version as usize].start == 0
        {
            self.version = EnvelopeVersion::V02;
            self.texts[EventMember::Version as usize] =
                self.read_string_member(member, self.version.version_member_name())?;
        }
        Ok(())
    }

    /// Returns the range of a string member's unescaped text. Null counts as absent.
    fn read_string_member(&mut self, member: &MemberSpan, name: &str) -> Result<TextRange, SessionProtocolError> {
        match member.kind {
            Kind::Null => return Ok(TextRange::default()),
            Kind::String => {}
            _ => return Err(invalid_envelope_error(format!("{name} must be a string"))),
        }
        let written = TextRange { start: member.value_start + 1, end: member.value_end - 1 };
        if !member.value_escaped {
            return Ok(written);
        }
        let start = self.end_offset();
        json::unescape_into(written.slice(self.json), &mut self.more)
            .map_err(|_| invalid_envelope_error(format!("{name} must not hold invalid Unicode (a lone surrogate)")))?;
        Ok(TextRange { start, end: self.end_offset() })
    }

    /// Returns a string member, or `""` if it is absent.
    fn member_text(&self, member: EventMember) -> &str {
        let TextRange { start, end } = self.texts[member as usize];
        match start.checked_sub(self.json.len() as u32) {
            Some(start) => TextRange { start, end: end - self.json.len() as u32 }.slice(&self.more),
            None => TextRange { start, end }.slice(self.json),
        }
    }

    /// Checks that the required members are present, and that names and `created_at` are well-formed.
    fn check_required_and_string_members(&self) -> Result<(), SessionProtocolError> {
        let missing = REQUIRED.iter().find(|(member, _)| self.member_text(*member).is_empty()).map(|(_, name)| *name);
        if let Some(name) = missing.or((self.payload.start == 0).then_some("payload")) {
            return Err(invalid_envelope_error(format!("missing required field: {name}")));
        }
        for (member, name, bytes_max) in [
            (EventMember::Id, "id", ID_BYTES_MAX),
            (EventMember::TenantId, "tenant_id", ID_BYTES_MAX),
            (EventMember::Type, "type", usize::MAX),
        ] {
            let text = self.member_text(member);
            if text.len() > bytes_max {
                return Err(invalid_envelope_error(format!("{name} must have at most {bytes_max} bytes")));
            }
            if text.chars().any(char::is_control) {
                return Err(invalid_envelope_error(format!("{name} must not hold control characters")));
            }
        }
        if !rfc3339::is_date_time(self.member_text(EventMember::CreatedAt)) {
            return Err(invalid_envelope_error("created_at must be an RFC 3339 time"));
        }
        Ok(())
    }

    fn expires_at(&self) -> Result<Option<i64>, SessionProtocolError> {
        if self.texts[EventMember::ExpiresAt as usize] == TextRange::default() {
            return Ok(None);
        }
        let time = rfc3339::parse_unix_ms(self.member_text(EventMember::ExpiresAt));
        time.map(Some).ok_or_else(|| invalid_envelope_error("expires_at must be an RFC 3339 time"))
    }

    /// Parses `delivery`. Returns where the relay's members go, and the retry policy.
    fn parse_delivery_member(
        &mut self,
        members: &[MemberSpan],
    ) -> Result<(DeliveryStampRanges, Option<Box<RetryPolicy>>), SessionProtocolError> {
        let splice = DeliveryStampRanges::locate_in_members(self.json.len() as u32 - 1, members, self.delivery);
        let posted = match self.delivery.and_then(|index| members.get(index)) {
            Some(posted) if posted.kind == Kind::Object => posted,
            Some(posted) if posted.kind != Kind::Null => {
                return Err(invalid_envelope_error("delivery must be an object"));
            }
            _ => return Ok((splice, None)),
        };

        let text = TextRange::from_member_value(posted).slice(self.json);
        let start = self.end_offset();
        let mut retry = None;
        for member in (Value { kind: posted.kind, text, start: posted.value_start as usize }).members() {
            let value = Some(member.value).filter(|value| value.kind != Kind::Null);
            let name = json::unescape(member.name);
            match name.as_deref() {
                Ok("mode") => self.mode = value.map(parse_delivery_mode).transpose()?,
                Ok("sequence" | "cursor" | "attempt" | "ack_timeout_ms") => {}
                name => {
                    if name == Ok("retry") {
                        retry = value
                            .map(RetryPolicy::read)
                            .transpose()
                            .map_err(|_| invalid_envelope_error("delivery.retry must be an object of numbers"))?;
                        self.sets_ack_timeout =
                            value.and_then(|retry| retry.non_null_member("ack_timeout_ms")).is_some();
                    }
                    self.more.push(',');
                    self.more.push_str(self.json.get(member.range()).unwrap_or_default());
                }
            }
        }

        Ok((splice.with_retained_text(TextRange { start, end: self.end_offset() }), retry.map(Box::new)))
    }

    fn end_offset(&self) -> u32 {
        (self.json.len() + self.more.len()) as u32
    }

    /// Rejects a well-formed envelope that has credentials, an unsupported version or an unknown type.
    fn check_credential_version_and_type(&self, types: TypeRule) -> Result<(), SessionProtocolError> {
        if self.has_credential {
            return Err(SessionProtocolError::new(
                ErrorCode::Unauthorized,
                "events must not carry credentials; remove the authorization field from the event",
            ));
        }
        if self.member_text(EventMember::Version) != self.version.version_string() {
            let error = SessionProtocolError::new(
                ErrorCode::UnsupportedVersion,
                format!("unsupported {}", self.version.version_member_name()),
            );
            return Err(SessionProtocolError {
                detail: Some(("supported", format!("[\"{}\"]", self.version.version_string()))),
                ..error
            });
        }
        let kind = self.member_text(EventMember::Type);
        if !(types.admits(kind) || is_standard_type(kind, self.version)) {
            let message = format!("unknown event type: {}", escape_and_truncate_for_error(kind));
            return Err(SessionProtocolError::new(ErrorCode::InvalidEventType, message));
        }
        Ok(())
    }
}

fn parse_delivery_mode(mode: Value<'_>) -> Result<DeliveryMode, SessionProtocolError> {
    match mode.string().and_then(|word| DeliveryMode::from_wire_name(&word)) {
        Some(mode) => Ok(mode),
        None => Err(invalid_envelope_error("delivery.mode must be best_effort, at_least_once or replayable")),
    }
}

/// Escapes and shortens client input for an error message.
fn escape_and_truncate_for_error(word: &str) -> String {
    word.escape_debug().take(QUOTED_CHARS_MAX).collect()
}
