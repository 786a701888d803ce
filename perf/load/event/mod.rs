//! Generates and verifies self-describing test events.
//!
//! Each event's data contains a *mark* (run, session, sequence number and intended send time) and ends with a CRC-32 of
//! the preceding bytes. That is enough to detect loss, duplicates, reordering and corruption, and to measure latency,
//! without parsing JSON. Each session has one publisher, so its events reach the server in sequence order.
//!
//! [`session_workload`] wraps the mark in the session transport's envelope. Events from a [`trace`] have no mark; [`trace_replay`]
//! writes and verifies them.

pub(crate) mod session_workload;
pub(crate) mod trace;
pub(crate) mod trace_replay;

use std::sync::Arc;

use memchr::arch::all::is_equal;
use memchr::memchr;
use memchr::memmem::Finder;

use super::decode::SseLabels;
use trace_replay::TraceReplay;

/// The start of every event, up to its id.
const BEGINNING: &str = "{\"aep\":\"0.1\",\"id\":\"";
const MARK_KEY: &[u8] = b"\"mark\":\"";
/// The widths of the mark's dot-separated hexadecimal fields: run, session, seq, nanoseconds.
const WIDTHS: [usize; 4] = [8, 6, 10, 14];
const MARK_BYTES: usize = 8 + 1 + 6 + 1 + 10 + 1 + 14;
const BEFORE_PAD: &[u8] = b"\",\"pad\":\"";
const BEFORE_SUM: &[u8] = b"\",\"sum\":\"";
/// Width of the checksum, in hexadecimal digits.
const SUM_BYTES: usize = 8;
const END: &[u8] = b"\"}}";
/// The number of slots in an [`EventVerifier`]'s cache, and the size in bytes of the largest event that it stores.
const CACHED_EVENTS: usize = 1024;
const CACHED_BYTES_MAX: usize = 32 << 10;
pub(crate) const EVENT_BYTES_MAX: usize = 0xff_ffff;
/// The largest sequence number that fits in an event of the minimum size.
const LONGEST_SEQ: u64 = 999_999_999;
/// A timestamp of the same length as real ones.
const SOME_TIME: &str = "2026-01-01T00:00:00.000Z";

/// The identity and send time embedded in an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EventMark {
    /// The run's id, which distinguishes its events from other traffic.
    pub(crate) run: u32,
    pub(crate) session: u32,
    /// Sequence number, from 1.
    pub(crate) seq: u64,
    /// The intended send time, in nanoseconds of the run.
    pub(crate) at: u64,
}

/// The result of verifying a received event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VerificationResult {
    /// An intact event of this run.
    Intact(EventMark),
    /// An altered event of this run, with the reason.
    Damaged(&'static str),
    /// Not an event of this run.
    Foreign,
}

/// The fixed text of a session's events: before the id's number, before `seq`'s value, before the mark, and at the end.
pub(crate) type FixedText = [Vec<u8>; 4];

/// Where a run's events come from.
#[derive(Debug)]
pub(crate) enum EventSource {
    Generated(EventGenerator),
    Replayed(Arc<TraceReplay>),
}

impl EventSource {
    /// Appends the event `seq` of a session, which is due to be sent at `at`.
    pub(crate) fn write_event(&self, out: &mut Vec<u8>, session: u32, seq: u64, at: u64) {
        match self {
            Self::Generated(generator) => generator.write_event(out, session, seq, at),
            Self::Replayed(replay) => replay.write_event_and_record_time(out, session, seq, at),
        }
    }
}

/// The attributes of generated events that the user chooses.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Attributes<'a> {
    pub(crate) kind: &'a str,
    pub(crate) severity: Option<&'a str>,
    pub(crate) session_prefix: &'a str,
}

/// Generates the events of one run.
#[derive(Debug)]
pub(crate) struct EventGenerator {
    run: u32,
    /// Indexed by session number.
    sessions: Vec<FixedText>,
    /// The length to which events are padded.
    size: usize,
    filler: Vec<u8>,
}

impl EventGenerator {
    /// Creates a generator for `sessions` sessions. Events are padded to `size` bytes, but never truncated.
    pub(crate) fn new(run: u32, sessions: u32, size: usize, attributes: Attributes<'_>, time: &str) -> Self {
        Self::from_fixed_text(
            run,
            size,
            (0..sessions).map(|number| build_constant_event_text(run, number, attributes, time)).collect(),
        )
    }

    /// Creates a generator from each session's fixed text.
    pub(crate) fn from_fixed_text(run: u32, size: usize, sessions: Vec<FixedText>) -> Self {
        Self { run, sessions, size, filler: vec![b'x'; size] }
    }

    /// Appends one event.
    pub(crate) fn write_event(&self, out: &mut Vec<u8>, session: u32, seq: u64, at: u64) {
        let Some([before_id, after_id, before_mark, end]) = self.sessions.get(session as usize) else { return };
        let start = out.len();
        let mut digits = [0; 20];
        let digits = format_decimal(&mut digits, seq);

        out.extend_from_slice(before_id);
        out.extend_from_slice(digits);
        out.extend_from_slice(after_id);
        out.extend_from_slice(digits);
        out.extend_from_slice(before_mark);

        let behind = MARK_BYTES + BEFORE_PAD.len() + BEFORE_SUM.len() + SUM_BYTES + END.len() + end.len();
        let bare = out.len() - start + behind;
        let fill = self.size.saturating_sub(bare);

        let fields = [u64::from(self.run), u64::from(session), seq, at];
        for (index, (value, width)) in fields.into_iter().zip(WIDTHS).enumerate() {
            if index > 0 {
                out.push(b'.');
            }
            push_hex(out, value, width);
        }

        out.extend_from_slice(BEFORE_PAD);
        out.extend_from_slice(self.filler.get(..fill).unwrap_or_default());
        out.extend_from_slice(BEFORE_SUM);

        let sum = crc32fast::hash(out.get(start..).unwrap_or_default());
        push_hex(out, sum.into(), SUM_BYTES);
        out.extend_from_slice(END);
        out.extend_from_slice(end);
    }
}

/// Builds the fixed text of a session's events.
fn build_constant_event_text(run: u32, session: u32, attributes: Attributes<'_>, time: &str) -> FixedText {
    let Attributes { kind, severity, session_prefix } = attributes;
    let severity = severity.map_or(String::new(), |level| format!(",\"severity\":\"{level}\""));
    let after_id = format!(
        "\",\"type\":\"{kind}\",\"time\":\"{time}\",\"source\":\"{}\",\"agent\":\"load\",\
         \"session\":\"{session_prefix}{}\",\"seq\":",
        source_name(run),
        session_name(run, session)
    );
    [
        format!("{BEGINNING}{run:08x}-{session}-").into_bytes(),
        after_id.into_bytes(),
        format!("{severity},\"data\":{{\"mark\":\"").into_bytes(),
        Vec::new(),
    ]
}

/// Returns the smallest `--size` that all events of such a run fit in.
pub(crate) fn event_bytes_min(sessions: u32, attributes: Attributes<'_>) -> usize {
    unpadded_bytes(build_constant_event_text(0, sessions.saturating_sub(1), attributes, SOME_TIME))
}

/// Returns the maximum length of an event without padding.
fn unpadded_bytes(frame: FixedText) -> usize {
    let generator = EventGenerator::from_fixed_text(0, 0, vec![frame]);
    let mut event = Vec::new();
    generator.write_event(&mut event, 0, LONGEST_SEQ, 0);
    event.len()
}

pub(crate) fn session_name(run: u32, session: u32) -> String {
    format!("load-{run:08x}-{session}")
}

/// Returns the `source` of a run's events, by which its consumers leave out those of other runs.
pub(crate) fn source_name(run: u32) -> String {
    format!("{run:08x}")
}

/// Verifies the events of one run.
#[derive(Debug)]
pub(crate) struct EventVerifier {
    run: u32,
    mark: Finder<'static>,
    /// Finds the run's id, which occurs several times in each of its events.
    name: Finder<'static>,
    /// The prefix of the run's session names.
    session: String,
    /// Verified events, by checksum. Other consumers receive the same events, and comparing is cheaper than verifying.
    cached: Vec<CachedEvent>,
    /// Set if the run replays a trace.
    replay: Option<Arc<TraceReplay>>,
}

/// A verified event and its labels, if any.
#[derive(Debug, Clone, Default)]
struct CachedEvent {
    event: Vec<u8>,
    id: Vec<u8>,
    name: Vec<u8>,
    mark: Option<EventMark>,
}

impl CachedEvent {
    /// Returns the mark if the event and its labels equal the cached ones.
    fn cached_identity_if_equal(&self, event: &[u8], labels: Option<&SseLabels<'_>>) -> Option<EventMark> {
        // `==` would call musl's `memcmp` in the static build, which compares one byte at a time.
        let is_same = is_equal(&self.event, event)
            && labels.is_none_or(|labels| self.id == labels.id && self.name == labels.name);
        if is_same { self.mark } else { None }
    }

    fn set(&mut self, event: &[u8], labels: Option<&SseLabels<'_>>, mark: EventMark) {
        let (id, name): (&[u8], &[u8]) = labels.map_or((b"", b""), |labels| (labels.id, labels.name));
        for (cached, new) in [(&mut self.event, event), (&mut self.id, id), (&mut self.name, name)] {
            cached.clear();
            cached.extend_from_slice(new);
        }
        self.mark = Some(mark);
    }
}

impl EventVerifier {
    pub(crate) fn new(run: u32) -> Self {
        Self {
            run,
            mark: Finder::new(MARK_KEY),
            name: Finder::new(format!("{run:08x}").as_bytes()).into_owned(),
            session: format!("load-{run:08x}-"),
            cached: vec![CachedEvent::default(); CACHED_EVENTS],
            replay: None,
        }
    }

    /// Expects session names that start with `prefix`.
    pub(crate) fn with_session_prefix(self, prefix: &str) -> Self {
        Self { session: format!("{prefix}{}", self.session), ..self }
    }

    /// Expects the events of `replay`, if there is one, instead of generated events.
    pub(crate) fn with_trace_replay(self, replay: Option<Arc<TraceReplay>>) -> Self {
        Self { replay, ..self }
    }

    /// Verifies that an event and its SSE labels are exactly what was sent.
    pub(crate) fn verify_cached(&mut self, event: &[u8], labels: Option<&SseLabels<'_>>) -> VerificationResult {
        let place = if self.replay.is_some() {
            crc32fast::hash(event) as usize % CACHED_EVENTS
        } else {
            cache_slot_for_event(event)
        };
        if let Some(mark) = self.cached.get(place).and_then(|cached| cached.cached_identity_if_equal(event, labels)) {
            return VerificationResult::Intact(mark);
        }
        let received = self.verify(event, labels);
        if let (VerificationResult::Intact(mark), Some(cached)) = (received, self.cached.get_mut(place))
            && event.len() <= CACHED_BYTES_MAX
        {
            cached.set(event, labels, mark);
        }
        received
    }

    fn verify(&self, event: &[u8], labels: Option<&SseLabels<'_>>) -> VerificationResult {
        if let Some(replay) = &self.replay {
            return replay.verify_received_event(event, labels);
        }
        let Some(mark) = self.parse_embedded_identity(event).filter(|mark| mark.run == self.run) else {
            let is_ours = self.name.find(event).is_some();
            return if is_ours {
                VerificationResult::Damaged(
                    "a received event is corrupt: the test data that aep-load put in it has changed",
                )
            } else {
                VerificationResult::Foreign
            };
        };
        if stored_checksum(event) != Some(u64::from(crc32fast::hash(checksummed_bytes(event)))) {
            return VerificationResult::Damaged("the event's checksum is wrong");
        }
        if labels.is_some_and(|labels| !self.has_matching_sse_labels(event, mark, labels)) {
            return VerificationResult::Damaged("the SSE id: or event: line does not match the event");
        }
        VerificationResult::Intact(mark)
    }

    fn parse_embedded_identity(&self, event: &[u8]) -> Option<EventMark> {
        let start = self.mark.find(event)? + MARK_KEY.len();
        let mut rest = event.get(start..start + MARK_BYTES)?;
        let mut fields = [0; WIDTHS.len()];
        for (index, (field, width)) in fields.iter_mut().zip(WIDTHS).enumerate() {
            if index > 0 {
                rest = rest.strip_prefix(b".")?;
            }
            let (text, behind) = rest.split_at_checked(width)?;
            *field = parse_hex(text)?;
            rest = behind;
        }
        let [run, session, seq, at] = fields;
        Some(EventMark { run: u32::try_from(run).ok()?, session: u32::try_from(session).ok()?, seq, at })
    }

    /// Returns whether the labels match the event's position and type.
    fn has_matching_sse_labels(&self, event: &[u8], mark: EventMark, labels: &SseLabels<'_>) -> bool {
        let mut session = [0; 20];
        let mut seq = [0; 20];
        let mut number = |id: &[u8]| {
            let id = id.strip_prefix(self.session.as_bytes())?;
            let id = id.strip_prefix(format_decimal(&mut session, mark.session.into()))?;
            Some(id.strip_prefix(b":0:")? == format_decimal(&mut seq, mark.seq))
        };
        number(labels.id) == Some(true) && is_of_type(event, labels.name) == Some(true)
    }
}

fn is_of_type(event: &[u8], name: &[u8]) -> Option<bool> {
    let id = event.get(BEGINNING.len()..)?;
    let behind = id.get(memchr(b'"', id)?..)?;
    Some(behind.strip_prefix(b"\",\"type\":\"")?.strip_prefix(name)?.starts_with(b"\""))
}

/// Returns the event's cache slot, derived from its checksum.
fn cache_slot_for_event(event: &[u8]) -> usize {
    let digits = event.get(checksummed_bytes(event).len()..).unwrap_or_default();
    let digits = digits.first_chunk().map_or(0, |digits| u64::from_le_bytes(*digits));
    // The low four bits distinguish most hexadecimal digits. The multiplication mixes them into the high bits.
    ((digits & 0x0f0f_0f0f_0f0f_0f0f).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as usize % CACHED_EVENTS
}

/// Returns the bytes that the checksum covers.
fn checksummed_bytes(event: &[u8]) -> &[u8] {
    event.get(..event.len().saturating_sub(SUM_BYTES + END.len())).unwrap_or_default()
}

/// Returns the checksum stored in the event.
fn stored_checksum(event: &[u8]) -> Option<u64> {
    parse_hex(event.get(checksummed_bytes(event).len()..)?.strip_suffix(END)?)
}

fn push_hex(out: &mut Vec<u8>, value: u64, width: usize) {
    for place in (0..width).rev() {
        let digit = (value >> (4 * place)) as u8 & 0xf;
        out.push(if digit < 10 { b'0' + digit } else { b'a' + digit - 10 });
    }
}

fn parse_hex(text: &[u8]) -> Option<u64> {
    text.iter().try_fold(0, |value: u64, &byte| {
        let digit = match byte {
            b'0'..=b'9' => byte - b'0',
            b'a'..=b'f' => byte - b'a' + 10,
            _ => return None,
        };
        Some(value << 4 | u64::from(digit))
    })
}

fn format_decimal(digits: &mut [u8; 20], mut value: u64) -> &[u8] {
    let mut start = digits.len();
    for place in digits.iter_mut().rev() {
        *place = b'0' + (value % 10) as u8;
        value /= 10;
        start -= 1;
        if value == 0 {
            break;
        }
    }
    digits.get(start..).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: Attributes<'_> = Attributes { kind: "tool.output", severity: None, session_prefix: "" };

    fn generate_event(size: usize, seq: u64) -> Vec<u8> {
        let attributes = Attributes { severity: Some("notice"), ..PLAIN };
        let generator = EventGenerator::new(0xfeed, 3, size, attributes, "2026-01-01T00:00:00Z");
        let mut out = b"before".to_vec();
        generator.write_event(&mut out, 2, seq, 123_456_789);
        out.split_off("before".len())
    }

    fn verify_event(event: &[u8]) -> VerificationResult {
        EventVerifier::new(0xfeed).verify_cached(event, None)
    }

    #[test]
    fn a_generated_event_has_the_requested_size_identity_and_send_time() {
        for seq in [1, 9, 10, 123_456_789] {
            let event = generate_event(400, seq);
            assert_eq!(event.len(), 400);
            assert_eq!(
                verify_event(&event),
                VerificationResult::Intact(EventMark { run: 0xfeed, session: 2, seq, at: 123_456_789 })
            );
        }
    }

    #[test]
    fn flipped_bits_and_truncation_are_detected() {
        let event = generate_event(400, 42);
        for bit in 0..8 * event.len() {
            let mut flipped = event.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(
                matches!(verify_event(&flipped), VerificationResult::Damaged(_)),
                "{}",
                String::from_utf8_lossy(&flipped)
            );
        }
        for removed in 1..event.len() {
            assert!(!matches!(verify_event(&event[removed..]), VerificationResult::Intact(_)));
            assert!(!matches!(verify_event(&event[..event.len() - removed]), VerificationResult::Intact(_)));
        }
    }

    #[test]
    fn flipped_bits_and_wrong_labels_are_detected_even_in_cached_events() {
        let mut reader = EventVerifier::new(0xfeed);
        let event = generate_event(400, 42);
        let labels = SseLabels { id: b"load-0000feed-2:0:42", name: b"tool.output" };
        for _ in 0..2 {
            assert!(matches!(reader.verify_cached(&event, None), VerificationResult::Intact(_)));
            assert!(matches!(reader.verify_cached(&event, Some(&labels)), VerificationResult::Intact(_)));
            for bit in 0..8 * event.len() {
                let mut flipped = event.clone();
                flipped[bit / 8] ^= 1 << (bit % 8);
                assert!(matches!(reader.verify_cached(&flipped, None), VerificationResult::Damaged(_)));
            }
            let other = SseLabels { id: b"load-0000feed-2:0:43", ..labels };
            assert!(matches!(reader.verify_cached(&event, Some(&other)), VerificationResult::Damaged(_)));
        }
    }

    #[test]
    fn an_event_with_mismatched_labels_counts_as_damaged() {
        let event = generate_event(400, 42);
        let labelled = |id: &str, name: &str| {
            let labels = SseLabels { id: id.as_bytes(), name: name.as_bytes() };
            matches!(EventVerifier::new(0xfeed).verify_cached(&event, Some(&labels)), VerificationResult::Intact(_))
        };
        assert!(labelled("load-0000feed-2:0:42", "tool.output"));
        for (id, name) in [
            ("load-0000feed-2:0:43", "tool.output"),
            ("load-0000feed-2:0:042", "tool.output"),
            ("load-0000feed-2:1:42", "tool.output"),
            ("load-0000feed-1:0:42", "tool.output"),
            ("", "tool.output"),
            ("load-0000feed-2:0:42", "tool.outpu"),
            ("load-0000feed-2:0:42", "tool.outputs"),
            ("load-0000feed-2:0:42", ""),
        ] {
            assert!(!labelled(id, name), "{id} {name}");
        }
    }

    #[test]
    fn a_generated_event_is_json_with_the_required_attributes() {
        let value: serde_json::Value = serde_json::from_slice(&generate_event(1000, 42)).unwrap();
        for (name, expected) in [
            ("aep", "0.1"),
            ("id", "0000feed-2-42"),
            ("type", "tool.output"),
            ("session", "load-0000feed-2"),
            ("severity", "notice"),
        ] {
            assert_eq!(value[name], expected, "{name}");
        }
        assert_eq!(value["seq"], 42);
    }

    #[test]
    fn size_below_the_minimum_yields_an_unpadded_event() {
        let event = generate_event(1, 7);
        assert!(memchr::memmem::find(&event, b"\"pad\":\"\",").is_some());
        assert!(matches!(verify_event(&event), VerificationResult::Intact(_)));
    }

    #[test]
    fn minimum_size_fits_the_longest_seq() {
        let least = event_bytes_min(12, PLAIN);
        let generator = EventGenerator::new(u32::MAX, 12, least, PLAIN, SOME_TIME);
        for (session, seq) in [(0, 1), (11, 1), (11, LONGEST_SEQ)] {
            let mut event = Vec::new();
            generator.write_event(&mut event, session, seq, u64::MAX >> 8);
            assert_eq!(event.len(), least, "session {session}, seq {seq}");
        }
    }

    #[test]
    fn events_of_other_runs_are_foreign() {
        assert_eq!(verify_event(b"{\"aep\":\"0.1\"}"), VerificationResult::Foreign);
        assert_eq!(verify_event(b"{\"data\":{\"mark\":\"short\"}}"), VerificationResult::Foreign);
        assert_eq!(
            EventVerifier::new(0xbeef).verify_cached(&generate_event(400, 1), None),
            VerificationResult::Foreign
        );
    }
}
