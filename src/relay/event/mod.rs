//! Parsing and validation of activity events (docs/reference/protocol-activity.md §2).
//!
//! A [`Parser`] returns an [`Event`] that borrows the input. A [`Batch`] holds copies of events for sending to their
//! owner core. Both keep the bytes to deliver (`raw`) and store attributes as spans: into `raw`, or into `text` if the
//! value had to be unescaped. Every [`Event`] has passed validation; the contents of `data` are not interpreted.
//!
//! Invariants:
//! - `raw` is one JSON object without line breaks or surrounding whitespace.
//! - Every span is within its event's `raw` or `text`. An absent attribute is the empty span at offset 0.
//! - Extension attributes are sorted by name and unique.

#[cfg(test)]
pub(super) mod testing;

mod attribute;
mod batch;
mod fingerprint;
mod grammar;
pub(super) mod js_coercion;
mod parser;

use crate::wire::{json, timestamp};

pub(crate) use attribute::{ATTRIBUTES, Attribute, Scalar, Scope, Severity};
pub use attribute::{Capture, Position};
pub use batch::Batch;
pub use fingerprint::Fingerprinter;
pub(crate) use grammar::is_extension_name;
pub use parser::Parser;
pub(super) use parser::is_attribute_kept_when_redacting;
pub(crate) use parser::{EventError, IncrementalParse};

/// The time of an event whose `time` is not a timestamp. It precedes the year 0, so a range of times can exclude it.
/// `history.db` stores this value.
pub(super) const NO_TIME_MS: i64 = -(1 << 46);

/// A byte range in an event's `raw` or `text`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Span {
    start: u32,
    len: u32,
    /// Whether the range refers to `text` instead of `raw`.
    unescaped: bool,
}

impl Span {
    /// The span of an absent attribute. An empty string has a different span, because it never starts at offset 0.
    const ABSENT: Self = Self { start: 0, len: 0, unescaped: false };

    #[inline(always)]
    fn slice_text<'a>(self, raw: &'a str, text: &'a str) -> &'a str {
        let store = if self.unescaped { text } else { raw };
        let start = self.start as usize;
        let found = store.get(start..start + self.len as usize);
        debug_assert!(found.is_some(), "{self:?} is outside the event's text");
        found.unwrap_or_default()
    }
}

/// The parsed attributes of one event.
#[derive(Debug, Clone, Copy)]
struct EventMeta {
    attributes: [Span; ATTRIBUTES],
    seq: Option<u64>,
    epoch: u64,
    severity: Severity,
    capture: Capture,
    scope: Scope,
    fingerprint: u128,
    /// Whether the event passes strict validation.
    conforms: bool,
    /// The core attributes whose values the schema does not allow, one bit each.
    disallowed: u32,
}

/// The location of an event's `type` and its capture level: enough to frame the event without parsing it again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Outline {
    kind_start: u32,
    /// The length of the type, or 0 if it contains escapes.
    kind_bytes: u32,
    /// The event's capture level.
    pub capture: Capture,
}

impl Outline {
    /// An outline without information, so the event must be parsed.
    pub const NONE: Self = Self { kind_start: 0, kind_bytes: 0, capture: Capture::Full };

    /// Returns the outline as the number that `history.db` stores, or 0 if it does not fit.
    pub(crate) fn pack(self) -> u32 {
        let fits = self.kind_start < 1 << 22 && (1..1 << 8).contains(&self.kind_bytes);
        if fits { self.kind_start << 10 | self.kind_bytes << 2 | self.capture as u32 } else { 0 }
    }

    /// Reverses [`Outline::pack`].
    pub(crate) fn unpack(packed: u32) -> Self {
        let capture = [Capture::None, Capture::Metadata, Capture::Redacted, Capture::Full][packed as usize % 4];
        if packed == 0 {
            Self::NONE
        } else {
            Self { kind_start: packed >> 10, kind_bytes: packed >> 2 & 0xff, capture }
        }
    }

    /// Returns the event's type from its bytes `raw`, or `None` if the event must be parsed to get it.
    #[must_use]
    pub fn kind<'a>(&self, raw: &'a [u8]) -> Option<&'a str> {
        let start = self.kind_start as usize;
        let kind = raw.get(start..start + self.kind_bytes as usize).filter(|kind| !kind.is_empty())?;
        std::str::from_utf8(kind).ok()
    }
}

#[derive(Debug, Clone, Copy)]
struct Extension {
    name: Span,
    value: ExtensionValue,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum ExtensionValue {
    Text(Span),
    Integer(i64),
    Boolean(bool),
}

/// A validated event, borrowed from a [`Parser`] and its input or from a [`Batch`].
#[derive(Debug, Clone, Copy)]
pub struct Event<'a> {
    raw: &'a str,
    text: &'a str,
    meta: &'a EventMeta,
    extensions: &'a [Extension],
}

/// The attribute that makes an `attention.routed` event a dismissal. Unlike a payload, it passes every capture ceiling.
pub(crate) const DISMISSAL_EXTENSION: &str = "relaydismiss";
/// The type by which `aep-relay move` reports that a session has lost its events up to this position. Every store
/// records the loss, and no consumer receives the event.
pub(crate) const EVICTION_MARK: &str = "x.aep-relay.session.evicted";
/// The `subject` of an eviction mark at a session's last position, if events without `seq` were lost after it.
pub(crate) const UNSEQUENCED_LOSS: &str = "unsequenced";

impl<'a> Event<'a> {
    /// Returns the bytes to deliver: one JSON object on one line, without surrounding whitespace.
    #[must_use]
    pub fn raw(&self) -> &'a [u8] {
        self.raw.as_bytes()
    }

    /// Returns [`Event::raw`] as text.
    #[must_use]
    pub(crate) fn raw_text(&self) -> &'a str {
        self.raw
    }

    /// Returns a string attribute, unescaped, if the event has it.
    #[must_use]
    pub fn attribute(&self, attribute: Attribute) -> Option<&'a str> {
        let span = self.meta.attributes[attribute as usize];
        (span.len > 0 || span.start > 0).then(|| span.slice_text(self.raw, self.text))
    }

    fn required_attribute(&self, attribute: Attribute) -> &'a str {
        let value = self.attribute(attribute);
        debug_assert!(value.is_some(), "a validated event must have {attribute:?}");
        value.unwrap_or_default()
    }

    /// Returns `id`.
    #[must_use]
    pub fn id(&self) -> &'a str {
        self.required_attribute(Attribute::Id)
    }

    /// Returns `type`.
    #[must_use]
    pub fn kind(&self) -> &'a str {
        self.required_attribute(Attribute::Type)
    }

    /// Returns `source`.
    #[must_use]
    pub fn source(&self) -> &'a str {
        self.required_attribute(Attribute::Source)
    }

    /// Returns `agent`.
    #[must_use]
    pub fn agent(&self) -> &'a str {
        self.required_attribute(Attribute::Agent)
    }

    /// Returns the attributes that a replay needs to frame the event without parsing it.
    #[must_use]
    pub fn outline(&self) -> Outline {
        let kind = self.meta.attributes[Attribute::Type as usize];
        let (kind_start, kind_bytes) = if kind.unescaped { (0, 0) } else { (kind.start, kind.len) };
        Outline { kind_start, kind_bytes, capture: self.meta.capture }
    }

    /// Returns `session`, which is present unless the scope is [`Scope::Agent`].
    #[must_use]
    pub fn session(&self) -> Option<&'a str> {
        self.attribute(Attribute::Session)
    }

    /// Returns `seq`, which is present exactly when the scope is [`Scope::Session`].
    #[must_use]
    pub fn seq(&self) -> Option<u64> {
        self.meta.seq
    }

    /// Returns `epoch`, 0 by default.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.meta.epoch
    }

    /// Returns the event's position in its session, if it has a `seq`.
    #[must_use]
    pub fn position(&self) -> Option<Position> {
        self.meta.seq.map(|seq| Position { epoch: self.meta.epoch, seq })
    }

    /// Returns `time` in milliseconds since 1970, or [`NO_TIME_MS`]. This searches the JSON text.
    pub(crate) fn time_ms(&self) -> i64 {
        let event = json::Value { kind: json::Kind::Object, text: self.raw, start: 0 };
        let time = event.member("time").and_then(json::Value::string);
        time.and_then(|time| timestamp::parse_unix_ms(&time)).unwrap_or(NO_TIME_MS)
    }

    /// Returns `severity`, `info` by default.
    #[must_use]
    pub fn severity(&self) -> Severity {
        self.meta.severity
    }

    /// Returns `capture`, `metadata` by default.
    #[must_use]
    pub fn capture(&self) -> Capture {
        self.meta.capture
    }

    /// Returns how the event is addressed.
    #[must_use]
    pub(crate) fn scope(&self) -> Scope {
        self.meta.scope
    }

    /// Returns the hash that identifies duplicates within this process; see [`Fingerprinter`].
    ///
    /// In a batch that the history thread has stored, it is unique and no longer identifies the event.
    #[must_use]
    pub fn fingerprint(&self) -> u128 {
        self.meta.fingerprint
    }

    /// Returns whether the event passes strict validation.
    pub(crate) fn is_strictly_valid(&self) -> bool {
        self.meta.conforms
    }

    /// Returns the value of the extension attribute `name`.
    #[must_use]
    pub(crate) fn extension(&self, name: &str) -> Option<Scalar<'a>> {
        let at = self.extensions.binary_search_by(|extension| self.span_text(extension.name).cmp(name)).ok()?;
        Some(self.extension_value_to_scalar(self.extensions[at].value))
    }

    /// Returns all extension attributes, sorted by name.
    pub(crate) fn extensions(&self) -> impl ExactSizeIterator<Item = (&'a str, Scalar<'a>)> + use<'a> {
        let event = *self;
        self.extensions
            .iter()
            .map(move |extension| (event.span_text(extension.name), event.extension_value_to_scalar(extension.value)))
    }

    /// Returns whether the event dismisses the question in its `subject` (protocol §12).
    #[inline]
    pub(crate) fn is_dismissal(&self) -> bool {
        self.scope() == Scope::Routed && self.extension(DISMISSAL_EXTENSION) == Some(Scalar::Boolean(true))
    }

    #[inline]
    pub(crate) fn is_eviction_mark(&self) -> bool {
        self.kind() == EVICTION_MARK
    }

    /// Returns whether an eviction mark also covers the events without `seq` that followed its position.
    pub(crate) fn marks_unsequenced_loss(&self) -> bool {
        self.attribute(Attribute::Subject) == Some(UNSEQUENCED_LOSS)
    }

    fn span_text(&self, span: Span) -> &'a str {
        span.slice_text(self.raw, self.text)
    }

    fn extension_value_to_scalar(&self, value: ExtensionValue) -> Scalar<'a> {
        match value {
            ExtensionValue::Text(span) => Scalar::Text(self.span_text(span)),
            ExtensionValue::Integer(integer) => Scalar::Integer(integer),
            ExtensionValue::Boolean(boolean) => Scalar::Boolean(boolean),
        }
    }
}

#[cfg(test)]
mod tests;
