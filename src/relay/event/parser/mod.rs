//! The event parser: one strict JSON scan, then validation of the top-level members
//! (docs/reference/protocol-activity.md §2).
//!
//! Each core reuses its parser's buffers, so parsing normally allocates nothing.
//!
//! The first error is reported, in this order: invalid JSON, not an object, no dotted `type`, an invalid member, a
//! missing member, a violation of the scope's rules.

mod incremental;
mod lenient;

use std::borrow::Cow;
use std::fmt;

pub(crate) use incremental::IncrementalParse;
pub(in crate::relay) use lenient::is_attribute_kept_when_redacting;

use super::grammar::{event_type_scope, is_extension_name, is_traceparent};
use super::{
    ATTRIBUTES, Attribute, Capture, Event, EventMeta, Extension, ExtensionValue, Fingerprinter, Scope, Severity, Span,
};
use crate::wire::json::{self, JsonError, Kind, MemberSpan};
use crate::wire::rfc3339::is_date_time;

/// Maximum capacity that each buffer keeps between events, so that one huge event does not pin memory.
const KEPT_BYTES_MAX: usize = 1 << 20;
/// Maximum characters of a member name quoted in an error.
const NAME_SHOWN_MAX: usize = 64;

/// The reason why the input is not a valid event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EventError {
    /// The input is not valid JSON.
    Json(JsonError),
    /// The input is not a JSON object.
    NotAnObject,
    /// The first `type` is missing, not a string, or has no dot. On a WebSocket, such an object is a protocol message.
    Undotted,
    /// The event fails validation.
    Invalid {
        /// The invalid attribute.
        attribute: Cow<'static, str>,
        /// The rule that the attribute violates.
        rule: &'static str,
        /// The event's `id`, if it has exactly one and that is valid.
        id: Option<String>,
    },
}

impl EventError {
    /// Returns the JSON error, if that is the cause.
    pub(in crate::relay) fn json_error(&self) -> Option<&JsonError> {
        if let Self::Json(error) = self { Some(error) } else { None }
    }
}

impl fmt::Display for EventError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Json(error) => error.fmt(f),
            Self::NotAnObject => f.write_str("an event must be a JSON object"),
            Self::Undotted => f.write_str("type: required; use a dotted name such as run.started"),
            Self::Invalid { attribute, rule, .. } => write!(f, "{attribute}: {rule}"),
        }
    }
}

impl std::error::Error for EventError {}

impl From<JsonError> for EventError {
    fn from(error: JsonError) -> Self {
        Self::Json(error)
    }
}

/// Parses events, one at a time.
#[derive(Debug)]
pub struct Parser {
    /// The event without whitespace, if it contained line breaks.
    compacted: Vec<u8>,
    validator: EventValidator,
}

/// Validates the members of a scanned object and holds the resulting attributes.
#[derive(Debug)]
struct EventValidator {
    fingerprinter: Fingerprinter,
    /// Whether events that break the schema are refused even if the reference relay accepts them.
    strict: bool,
    members: Vec<MemberSpan>,
    /// The unescaped text of attributes that had escapes.
    text: String,
    extensions: Vec<Extension>,
    meta: EventMeta,
}

impl Parser {
    /// Creates a parser that validates against the full schema.
    #[cfg(any(test, fuzzing))]
    #[must_use]
    pub fn new(fingerprinter: Fingerprinter) -> Self {
        Self::with_strictness(fingerprinter, true)
    }

    /// Creates a parser that also accepts the events that the reference relay accepts.
    #[must_use]
    pub(crate) fn lenient(fingerprinter: Fingerprinter) -> Self {
        Self::with_strictness(fingerprinter, false)
    }

    /// Creates a parser that validates against the full schema if `strict` is set, and is lenient otherwise. Parsers
    /// made from copies of one `fingerprinter` produce equal fingerprints.
    #[must_use]
    pub fn with_strictness(fingerprinter: Fingerprinter, strict: bool) -> Self {
        let (members, text, extensions) = Default::default();
        let validator = EventValidator { fingerprinter, strict, members, text, extensions, meta: EMPTY };
        Self { compacted: Vec::new(), validator }
    }

    /// Parses and validates one event. The result borrows the parser and `source`; [`Batch::push`](super::Batch::push)
    /// copies it.
    ///
    /// # Errors
    /// The first error found.
    pub fn parse<'a>(&'a mut self, source: &'a [u8]) -> Result<Event<'a>, EventError> {
        self.reset();
        let members = &mut self.validator.members;
        let mut root = json::scan_members(source, |member| members.push(member))?.root;
        if root.kind != Kind::Object {
            return Err(EventError::NotAnObject);
        }
        if json::has_line_break(root.text.as_bytes()) {
            json::compact(root.text.as_bytes(), &mut self.compacted);
            members.clear();
            root = json::scan_members(&self.compacted, |member| members.push(member))?.root;
        }
        self.validator.validate_event(root)
    }

    /// Validates an object that has already been scanned.
    fn validate_scanned_object<'a>(
        &'a mut self,
        root: json::Value<'a>,
        members: &[MemberSpan],
    ) -> Result<Event<'a>, EventError> {
        self.reset();
        self.validator.members.extend_from_slice(members);
        self.validator.validate_event(root)
    }

    /// Clears the buffers and shrinks them to at most `KEPT_BYTES_MAX`.
    fn reset(&mut self) {
        let EventValidator { members, text, extensions, meta, .. } = &mut self.validator;
        *meta = EMPTY;
        members.clear();
        members.shrink_to(KEPT_BYTES_MAX / size_of::<MemberSpan>());
        self.compacted.clear();
        self.compacted.shrink_to(KEPT_BYTES_MAX);
        text.clear();
        text.shrink_to(KEPT_BYTES_MAX);
        extensions.clear();
        extensions.shrink_to(KEPT_BYTES_MAX / size_of::<Extension>());
    }
}

impl EventValidator {
    /// Validates `root`, whose members must already be in `self.members`.
    fn validate_event<'a>(&'a mut self, root: json::Value<'a>) -> Result<Event<'a>, EventError> {
        let mut reader = AttributeReader {
            raw: root.text,
            origin: root.start,
            text: &mut self.text,
            extensions: &mut self.extensions,
            meta: &mut self.meta,
        };
        if let Err(error) = reader.read_all_attributes(&self.members) {
            let second_pass = if self.strict { Err(error) } else { reader.reread_attributes_leniently(&self.members) };
            second_pass.map_err(|error| reader.build_error(&self.members, error))?;
        }
        let Self { fingerprinter, text, extensions, meta, .. } = self;
        let event = Event { raw: root.text, text, meta, extensions };
        let fingerprint = fingerprinter.fingerprint(event.source(), event.id());
        meta.fingerprint = fingerprint;
        Ok(Event { raw: root.text, text, meta, extensions })
    }
}

#[cfg(test)]
impl Parser {
    /// Returns the buffers' total capacity in bytes.
    pub(super) fn capacity_bytes(&self) -> usize {
        let EventValidator { members, text, extensions, .. } = &self.validator;
        members.capacity() * size_of::<MemberSpan>()
            + self.compacted.capacity()
            + text.capacity()
            + extensions.capacity() * size_of::<Extension>()
    }
}

/// The defaults of all attributes.
const EMPTY: EventMeta = EventMeta {
    attributes: [Span::ABSENT; ATTRIBUTES],
    seq: None,
    epoch: 0,
    severity: Severity::Info,
    capture: Capture::Metadata,
    scope: Scope::Session,
    fingerprint: 0,
    conforms: true,
    disallowed: 0,
};

/// An attribute that the envelope defines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CoreAttribute {
    Text(Attribute),
    Aep,
    Time,
    Traceparent,
    Seq,
    Epoch,
    Severity,
    Capture,
    Data,
}

impl CoreAttribute {
    #[inline(always)]
    fn from_name(name: &str) -> Option<Self> {
        // This runs for every member of every event. The string attributes are listed here because a second lookup,
        // through `Attribute::named`, slows admission by 2 %. Byte patterns compile to inline comparisons, whereas each
        // string pattern can become a `memcmp` call.
        Some(match name.as_bytes() {
            b"id" => Self::Text(Attribute::Id),
            b"type" => Self::Text(Attribute::Type),
            b"source" => Self::Text(Attribute::Source),
            b"agent" => Self::Text(Attribute::Agent),
            b"session" => Self::Text(Attribute::Session),
            b"run" => Self::Text(Attribute::Run),
            b"step" => Self::Text(Attribute::Step),
            b"subject" => Self::Text(Attribute::Subject),
            b"cause" => Self::Text(Attribute::Cause),
            b"aep" => Self::Aep,
            b"time" => Self::Time,
            b"traceparent" => Self::Traceparent,
            b"seq" => Self::Seq,
            b"epoch" => Self::Epoch,
            b"severity" => Self::Severity,
            b"capture" => Self::Capture,
            b"data" => Self::Data,
            _ => return None,
        })
    }

    fn name(self) -> &'static str {
        match self {
            Self::Text(attribute) => attribute.as_str(),
            Self::Aep => "aep",
            Self::Time => "time",
            Self::Traceparent => "traceparent",
            Self::Seq => "seq",
            Self::Epoch => "epoch",
            Self::Severity => "severity",
            Self::Capture => "capture",
            Self::Data => "data",
        }
    }

    /// Returns the attribute's bit in a set of attributes.
    fn bit_mask(self) -> u32 {
        1 << match self {
            Self::Text(attribute) => attribute as u32,
            Self::Aep => ATTRIBUTES as u32,
            Self::Time => ATTRIBUTES as u32 + 1,
            Self::Traceparent => ATTRIBUTES as u32 + 2,
            Self::Seq => ATTRIBUTES as u32 + 3,
            Self::Epoch => ATTRIBUTES as u32 + 4,
            Self::Severity => ATTRIBUTES as u32 + 5,
            Self::Capture => ATTRIBUTES as u32 + 6,
            Self::Data => ATTRIBUTES as u32 + 7,
        }
    }
}

const REQUIRED: [CoreAttribute; 6] = [
    CoreAttribute::Aep,
    CoreAttribute::Text(Attribute::Id),
    CoreAttribute::Text(Attribute::Type),
    CoreAttribute::Time,
    CoreAttribute::Text(Attribute::Source),
    CoreAttribute::Text(Attribute::Agent),
];

/// An invalid attribute and the rule it violates.
type RuleViolation = (Cow<'static, str>, &'static str);

/// The error message for a validation rule.
type EventRule = &'static str;

const REPEATED: EventRule = "must not be repeated";
const LONE_SURROGATE: EventRule = "must not contain invalid Unicode (a lone surrogate)";
const TEXT: EventRule = "must be a non-empty string";
const POSITION: EventRule = "must be an integer from 0 to 2^63-1, without fraction or exponent";

/// Validates an object's members and stores their values.
struct AttributeReader<'a> {
    raw: &'a str,
    /// The offset of `raw` in the scanned source, to which member spans refer.
    origin: usize,
    text: &'a mut String,
    extensions: &'a mut Vec<Extension>,
    meta: &'a mut EventMeta,
}

impl AttributeReader<'_> {
    fn read_all_attributes(&mut self, members: &[MemberSpan]) -> Result<(), RuleViolation> {
        let mut seen = 0_u32;
        for member in members {
            let name = self.name_span(member).map_err(|rule| (self.name_for_error(member), rule))?;
            let Some(core) = CoreAttribute::from_name(self.span_text(name)) else {
                self.read_extension(name, member).map_err(|rule| (self.name_for_error(member), rule))?;
                continue;
            };
            if seen & core.bit_mask() != 0 {
                return Err((core.name().into(), REPEATED));
            }
            seen |= core.bit_mask();
            self.read_core_attribute(core, member).map_err(|rule| (core.name().into(), rule))?;
        }
        if let Some(missing) = REQUIRED.iter().find(|core| seen & core.bit_mask() == 0) {
            return Err((missing.name().into(), "required"));
        }
        self.sort_extensions()?;
        self.check_attributes_for_scope(seen).map_err(|(core, rule)| (core.name().into(), rule))
    }

    /// Validates and stores a core attribute.
    #[inline(always)]
    fn read_core_attribute(&mut self, core: CoreAttribute, member: &MemberSpan) -> Result<(), EventRule> {
        match core {
            CoreAttribute::Text(attribute) => {
                let span = self.read_string(member, TEXT)?;
                if span.len == 0 {
                    return Err(TEXT);
                }
                self.meta.attributes[attribute as usize] = span;
                if attribute == Attribute::Type {
                    self.meta.scope = event_type_scope(self.span_text(span)).ok_or(
                        "must be a dotted name in a known category, such as run.started, or x.VENDOR.NAME.NAME",
                    )?;
                }
            }
            CoreAttribute::Aep => {
                const RULE: EventRule = "must be \"0.1\"";
                self.check_string(member, RULE, |text| text == "0.1")?;
            }
            CoreAttribute::Time => {
                self.check_string(member, "must be an RFC 3339 date-time with a zone", is_date_time)?;
            }
            CoreAttribute::Traceparent => {
                self.check_string(member, "must be a W3C traceparent", is_traceparent)?;
            }
            CoreAttribute::Seq => self.meta.seq = Some(self.parse_seq_or_epoch(member)?),
            CoreAttribute::Epoch => self.meta.epoch = self.parse_seq_or_epoch(member)?,
            CoreAttribute::Severity => {
                const RULE: EventRule = "must be debug, info, notice, warning, error or critical";
                self.meta.severity = self.parse_level(member, RULE)?;
            }
            CoreAttribute::Capture => {
                const RULE: EventRule = "must be none, metadata, redacted or full";
                self.meta.capture = self.parse_level(member, RULE)?;
            }
            CoreAttribute::Data if member.kind == Kind::Object => {}
            CoreAttribute::Data => return Err("must be an object"),
        }
        Ok(())
    }

    /// Validates and stores an extension attribute.
    #[inline(always)]
    fn read_extension(&mut self, name: Span, member: &MemberSpan) -> Result<(), EventRule> {
        const SCALAR: EventRule = "an extension attribute must be a string, a boolean or a 64-bit integer";
        if !is_extension_name(self.span_text(name)) {
            return Err("an extension attribute's name must be 1 to 20 characters from a-z and 0-9");
        }
        let value = match member.kind {
            Kind::String => ExtensionValue::Text(self.read_string(member, SCALAR)?),
            Kind::Number => ExtensionValue::Integer(self.parse_integer(member).ok_or(SCALAR)?),
            Kind::True => ExtensionValue::Boolean(true),
            Kind::False => ExtensionValue::Boolean(false),
            Kind::Object | Kind::Array | Kind::Null => return Err(SCALAR),
        };
        self.extensions.push(Extension { name, value });
        Ok(())
    }

    /// Sorts the extension attributes by name for lookup, and rejects duplicates.
    #[inline(always)]
    fn sort_extensions(&mut self) -> Result<(), RuleViolation> {
        let raw = self.raw;
        let text = &*self.text;
        self.extensions.sort_unstable_by_key(|extension| extension.name.slice_text(raw, text));
        let mut pairs = self.extensions.windows(2);
        let repeated = pairs.find_map(|pair| match pair {
            [one, next] if one.name.slice_text(raw, text) == next.name.slice_text(raw, text) => {
                Some(one.name.slice_text(raw, text))
            }
            _ => None,
        });
        repeated.map_or(Ok(()), |name| Err((name.chars().take(NAME_SHOWN_MAX).collect(), REPEATED)))
    }

    /// Checks the attributes that the event's scope requires or forbids.
    #[inline(always)]
    fn check_attributes_for_scope(&self, seen: u32) -> Result<(), (CoreAttribute, EventRule)> {
        const SESSION: CoreAttribute = CoreAttribute::Text(Attribute::Session);
        let has = |core: CoreAttribute| seen & core.bit_mask() != 0;
        match self.meta.scope {
            Scope::Agent => {
                let forbidden = [
                    SESSION,
                    CoreAttribute::Text(Attribute::Run),
                    CoreAttribute::Text(Attribute::Step),
                    CoreAttribute::Seq,
                ];
                match forbidden.into_iter().find(|&core| has(core)) {
                    Some(core) => Err((core, "forbidden in agent.* events")),
                    None => Ok(()),
                }
            }
            _ if !has(SESSION) => Err((SESSION, "required by this event type")),
            Scope::Session if !has(CoreAttribute::Seq) => Err((CoreAttribute::Seq, "required by this event type")),
            Scope::Command if has(CoreAttribute::Seq) => Err((CoreAttribute::Seq, "forbidden in commands")),
            Scope::Routed if has(CoreAttribute::Seq) => Err((CoreAttribute::Seq, "forbidden in attention.routed")),
            Scope::Session | Scope::Command | Scope::Routed => Ok(()),
        }
    }

    #[inline(always)]
    fn check_string(
        &mut self,
        member: &MemberSpan,
        rule: EventRule,
        legal: impl Fn(&str) -> bool,
    ) -> Result<(), EventRule> {
        let span = self.read_string(member, rule)?;
        if legal(self.span_text(span)) { Ok(()) } else { Err(rule) }
    }

    #[inline(always)]
    fn parse_level<T: std::str::FromStr>(&mut self, member: &MemberSpan, rule: EventRule) -> Result<T, EventRule> {
        let span = self.read_string(member, rule)?;
        self.span_text(span).parse().map_err(|_| rule)
    }

    fn parse_seq_or_epoch(&self, member: &MemberSpan) -> Result<u64, EventRule> {
        let value = if member.kind == Kind::Number { self.parse_integer(member) } else { None };
        value.and_then(|value| u64::try_from(value).ok()).ok_or(POSITION)
    }

    fn parse_integer(&self, member: &MemberSpan) -> Option<i64> {
        json::integer(self.span_text(self.raw_span(member.value_start, member.value_end)))
    }

    /// Returns the text of a string member. Fails with `rule` if the member is not a string.
    #[inline(always)]
    fn read_string(&mut self, member: &MemberSpan, rule: EventRule) -> Result<Span, EventRule> {
        if member.kind != Kind::String {
            return Err(rule);
        }
        let span = self.raw_span(member.value_start + 1, member.value_end - 1);
        if member.value_escaped { self.unescape(span) } else { Ok(span) }
    }

    #[inline(always)]
    fn name_span(&mut self, member: &MemberSpan) -> Result<Span, EventRule> {
        let span = self.raw_span(member.name_start, member.name_end);
        if member.name_escaped { self.unescape(span) } else { Ok(span) }
    }

    /// Converts offsets in the source to a span of `raw`.
    fn raw_span(&self, start: u32, end: u32) -> Span {
        Span { start: start - self.origin as u32, len: end - start, unescaped: false }
    }

    /// Appends the unescaped text of a span to `text`, and returns its span there.
    // A call would return the span through memory. That makes the CPU stall on the path without escapes too.
    #[inline(always)]
    fn unescape(&mut self, escaped: Span) -> Result<Span, EventRule> {
        let start = self.text.len();
        json::unescape_into(escaped.slice_text(self.raw, ""), self.text).map_err(|_| LONE_SURROGATE)?;
        Ok(Span { start: start as u32, len: (self.text.len() - start) as u32, unescaped: true })
    }

    #[inline(always)]
    fn span_text(&self, span: Span) -> &str {
        span.slice_text(self.raw, self.text)
    }

    /// Returns a member's name as written, truncated for an error message.
    #[cold]
    fn name_for_error(&self, member: &MemberSpan) -> Cow<'static, str> {
        let name = self.span_text(self.raw_span(member.name_start, member.name_end));
        match name.char_indices().nth(NAME_SHOWN_MAX) {
            Some((end, _)) => format!("{}…", &name[..end]).into(),
            None => name.to_owned().into(),
        }
    }

    /// Builds the error for an invalid object: `Undotted` if its `type` has no dot, or else `Invalid` with its `id`.
    #[cold]
    fn build_error(&self, members: &[MemberSpan], (attribute, rule): RuleViolation) -> EventError {
        let is_dotted = |kind: &str| match json::unescape(kind) {
            Ok(kind) => kind.contains('.'),
            Err(_) => kind.contains('.'),
        };
        if !self.string_values_of_members_named("type", members).next().flatten().is_some_and(is_dotted) {
            return EventError::Undotted;
        }
        let mut ids = self.string_values_of_members_named("id", members);
        let id = match (ids.next(), ids.next()) {
            (Some(Some(id)), None) if !id.is_empty() => json::unescape(id).ok().map(Cow::into_owned),
            _ => None,
        };
        EventError::Invalid { attribute, rule, id }
    }

    /// Returns the raw string value of each member called `name`, or `None` for a value of another type.
    fn string_values_of_members_named<'m>(
        &'m self,
        name: &'m str,
        members: &'m [MemberSpan],
    ) -> impl Iterator<Item = Option<&'m str>> {
        let named = move |member: &&MemberSpan| {
            let raw = self.span_text(self.raw_span(member.name_start, member.name_end));
            json::unescape(raw).is_ok_and(|unescaped| unescaped == name)
        };
        members.iter().filter(named).map(|member| {
            (member.kind == Kind::String)
                .then(|| self.span_text(self.raw_span(member.value_start + 1, member.value_end - 1)))
        })
    }
}
