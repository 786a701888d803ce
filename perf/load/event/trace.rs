//! Reads a file of recorded events and turns each event into a template for replay.
//!
//! A template is the event's text plus the ranges that a replay rewrites. Everything else keeps its bytes, so a
//! replayed event has the size and the compressibility of the recorded one.

use std::collections::HashMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use serde_json::Value;

use crate::load::input_file::{self, MemoryShare};
use crate::load::process_stats::memory_limit_bytes;
use crate::load::unit_format::format_bytes;
use aep_relay::internals::{EventSplitter, InputEvent, decode_verbatim};

/// Attributes whose values have a fixed vocabulary, and so are never scrambled.
const FIXED_ATTRIBUTES: [&[u8]; 5] = [b"aep", b"type", b"agent", b"severity", b"capture"];
/// Strings up to this many bytes count as identifiers or paths, whose common words are kept. Longer ones are content.
const IDENTIFIER_BYTES_MAX: usize = 128;
/// A session name of at least this many bytes is also replaced inside other strings, such as `source`.
pub(super) const DISTINCTIVE_NAME_BYTES: usize = 8;
/// An `id` in which fewer bytes than this would be scrambled gets a suffix instead.
const RANDOM_ID_BYTES: usize = 12;
/// The length of `2026-01-01T00:00:00`.
const DATE_TIME_BYTES: usize = 19;
/// The pause between events if the trace records none.
const DEFAULT_GAP: Duration = Duration::from_secs(1);
/// The memory that each byte of a line may need while the line is parsed, as in a long list of digits.
const MEMORY_PER_LINE_BYTE: u64 = 128;

/// The replayable events of a trace file.
pub(crate) struct Trace {
    pub(super) sessions: Vec<RecordedSession>,
    /// The number of events without `session` or `seq`. A consumer cannot check their order, so they are left out.
    pub(crate) skipped: usize,
    /// The median time between two events of a session.
    pub(super) typical_gap: Duration,
    /// The number of events whose `time` is not an RFC 3339 timestamp.
    pub(crate) untimed: usize,
}

/// The events of one session, in file order. There is at least one.
pub(super) struct RecordedSession {
    pub(super) name: String,
    pub(super) events: Vec<Template>,
}

/// A recorded event.
pub(super) struct Template {
    pub(super) text: Vec<u8>,
    pub(super) event_type: String,
    /// The event's `time`, since the Unix epoch.
    pub(super) time: Option<Duration>,
    /// Ascending, disjoint ranges of `text`.
    pub(super) edits: Vec<(Range<usize>, Edit)>,
}

/// How a replay rewrites a range of a template.
#[derive(Debug, Clone, Copy)]
pub(super) enum Edit {
    Session,
    Seq,
    Epoch,
    /// The end of an `id` that is too short to scramble. A repetition adds a suffix, or it would be a duplicate.
    IdSuffix,
    /// The date and time without the fraction of a second. Holds the time since the Unix epoch, ignoring the time zone.
    DateTime(Duration),
    /// Text that only this session contains. A repetition of the session gets other characters here.
    Scramble,
}

impl fmt::Debug for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Trace of {} sessions", self.sessions.len())
    }
}

impl Trace {
    /// Reads the file that `--trace` names.
    pub(crate) fn open(path: &str) -> Result<Arc<Self>, String> {
        let bytes = input_file::read(path.as_ref()).map_err(|error| format!("cannot read the file: {error}"))?;
        Self::parse(&bytes).map(Arc::new)
    }

    pub(crate) fn smallest_event_bytes(&self) -> usize {
        self.sessions.iter().flat_map(|session| &session.events).map(|event| event.text.len()).min().unwrap_or(0)
    }

    /// Parses the events in any form that `aep-relay pub` accepts.
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, String> {
        let text = decode_verbatim(bytes).map_err(|error| error.to_string())?;

        let mut sessions = Vec::<RecordedSession>::new();
        let mut numbers = HashMap::new();
        let mut skipped = 0;
        let line_bytes_max = memory_limit_bytes() / MEMORY_PER_LINE_BYTE;
        for input in split_events(&text) {
            let InputEvent { line: number, json: line } = input?;
            if line.len() as u64 > line_bytes_max {
                let limit = format_bytes(line_bytes_max as f64);
                return Err(format!(
                    "line {number} exceeds the limit of {limit} (1/{MEMORY_PER_LINE_BYTE} of aep-load's memory)"
                ));
            }
            let Some((name, event)) = parse_event(&line).map_err(|why| format!("line {number}: {why}"))? else {
                skipped += 1;
                continue;
            };
            let index = *numbers.entry(name.clone()).or_insert(sessions.len());
            if index == sessions.len() {
                sessions.push(RecordedSession { name, events: Vec::new() });
            }
            sessions[index].events.push(event);
        }

        if sessions.is_empty() {
            return Err("the file has no event with both `session` and `seq`".into());
        }

        plan_replay_edits_for_sessions(&mut sessions)?;
        let untimed = sessions.iter().flat_map(|session| &session.events).filter(|event| event.time.is_none()).count();
        Ok(Self { typical_gap: typical_pause(&sessions), sessions, skipped, untimed })
    }

    /// Returns the number of recorded sessions.
    pub(crate) fn session_count(&self) -> u32 {
        u32::try_from(self.sessions.len()).unwrap_or(u32::MAX)
    }
}

/// Yields the events of `text` in order, and any error after the events that precede it.
fn split_events(text: &str) -> impl Iterator<Item = Result<InputEvent, String>> {
    // Small parts keep the splitter from holding a second copy of the file.
    const PART_BYTES: usize = 64 << 10;

    let mut splitter = EventSplitter::new(usize::MAX);
    text.as_bytes().chunks(PART_BYTES).map(Some).chain([None]).flat_map(move |part| {
        let result = match part {
            Some(part) => splitter.push(part),
            None => splitter.finish(),
        };
        splitter.take_events().into_iter().map(Ok).chain(result.err().map(Err))
    })
}

/// Returns the event's session and a template without edits, or `None` if the event lacks `session` or `seq`.
fn parse_event(line: &[u8]) -> Result<Option<(String, Template)>, String> {
    let event: Value = serde_json::from_slice(line)
        .map_err(|error| format!("invalid-json: unexpected text at byte {} of the event", error.column()))?;
    let (Some(_), Some(event_type)) = (event["aep"].as_str(), event["type"].as_str()) else {
        return Err("not an AEP event: expected a JSON object with the strings `aep` and `type`".into());
    };
    let name = &event["session"];
    let seq = &event["seq"];
    if name.is_null() || seq.is_null() {
        return Ok(None);
    }
    let (Some(name), true) = (name.as_str(), seq.is_number()) else {
        return Err("`session` must be a string and `seq` a number".into());
    };
    let time = event["time"].as_str().and_then(parse_time);
    let template = Template { text: line.to_vec(), event_type: event_type.to_owned(), time, edits: Vec::new() };
    Ok(Some((name.to_owned(), template)))
}

/// Parses an RFC 3339 timestamp in any time zone.
fn parse_time(text: &str) -> Option<Duration> {
    if let Some(utc) = text.strip_suffix(['Z', 'z']) {
        return parse_local_time(utc);
    }
    let (local, zone) = text.split_at_checked(text.len().checked_sub("+00:00".len())?)?;
    let (hours, minutes) = zone.get(1..)?.split_once(':')?;
    let offset = Duration::from_secs(hours.parse::<u64>().ok()? * 3600 + minutes.parse::<u64>().ok()? * 60);
    match zone.as_bytes().first()? {
        b'+' => parse_local_time(local)?.checked_sub(offset),
        b'-' => parse_local_time(local)?.checked_add(offset),
        _ => None,
    }
}

fn parse_local_time(text: &str) -> Option<Duration> {
    humantime::parse_rfc3339_weak(text).ok()?.duration_since(UNIX_EPOCH).ok()
}

fn typical_pause(sessions: &[RecordedSession]) -> Duration {
    let pairs = sessions.iter().flat_map(|session| session.events.windows(2));
    let mut gaps: Vec<_> = pairs.filter_map(|pair| pair[1].time?.checked_sub(pair[0].time?)).collect();
    gaps.retain(|gap| !gap.is_zero());
    gaps.sort_unstable();
    gaps.get(gaps.len() / 2).copied().unwrap_or(DEFAULT_GAP)
}

/// A string (without its quotes) or a number in an event.
struct Scalar<'a> {
    /// The top-level attribute that contains the value.
    attribute: &'a [u8],
    range: Range<usize>,
    is_string: bool,
    is_nested: bool,
}

/// Lists the string and number values of a valid JSON object.
fn find_json_scalars(text: &[u8]) -> Vec<Scalar<'_>> {
    let mut found = Vec::new();
    let mut attribute = &text[..0];
    let mut depth = 0_usize;
    let mut at = 0;

    while let Some(&byte) = text.get(at) {
        let start = at;
        at += 1;
        match byte {
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth -= 1,
            b'"' => {
                while text[at] != b'"' {
                    at += if text[at] == b'\\' { 2 } else { 1 };
                }
                let range = start + 1..at;
                at += 1;
                if !text[at..].trim_ascii_start().starts_with(b":") {
                    found.push(Scalar { attribute, range, is_string: true, is_nested: depth > 1 });
                } else if depth == 1 {
                    attribute = &text[range];
                }
            }
            b'-' | b'0'..=b'9' => {
                at += text[at..].iter().take_while(|byte| b"0123456789+-.eE".contains(byte)).count();
                found.push(Scalar { attribute, range: start..at, is_string: false, is_nested: depth > 1 });
            }
            _ => {}
        }
    }
    found
}

/// Lists the runs of letters and digits in the part `within` of a JSON string. Escape sequences separate words.
fn find_words(text: &[u8], within: Range<usize>) -> Vec<Range<usize>> {
    let is_word = |byte: &&u8| byte.is_ascii_alphanumeric() || !byte.is_ascii();
    let mut found = Vec::new();
    let mut at = within.start;
    while at < within.end {
        let rest = &text[at..within.end];
        let length = rest.iter().take_while(is_word).count();
        if length > 0 {
            found.push(at..at + length);
        }
        at += match rest {
            [b'\\', b'u', ..] => 6,
            [b'\\', ..] => 2,
            _ => length.max(1),
        };
    }
    found
}

/// The values and words that occur in more than one session. Another real session would contain them too.
struct Vocabulary<'a>(HashMap<&'a [u8], Option<usize>>);

impl<'a> Vocabulary<'a> {
    fn from_sessions(sessions: &'a [RecordedSession]) -> Self {
        // Maps each text to the only session that contains it, or to `None`.
        let mut owners: HashMap<&[u8], Option<usize>> = HashMap::new();
        for (index, session) in sessions.iter().enumerate() {
            for Template { text, .. } in &session.events {
                for Scalar { range, .. } in find_json_scalars(text) {
                    let parts =
                        if range.len() > IDENTIFIER_BYTES_MAX { vec![] } else { find_words(text, range.clone()) };
                    for part in parts.into_iter().chain([range]) {
                        let owner = owners.entry(&text[part]).or_insert(Some(index));
                        owner.take_if(|owner| *owner != index);
                    }
                }
            }
        }
        Self(owners)
    }

    fn contains(&self, text: &[u8]) -> bool {
        self.0.get(text) == Some(&None)
    }
}

/// Fills in the edits of every template. Fails if they need too much memory, as with text of very short words.
fn plan_replay_edits_for_sessions(sessions: &mut [RecordedSession]) -> Result<(), String> {
    let vocabulary = Vocabulary::from_sessions(sessions);
    let mut memory = MemoryShare::new();
    let mut planned = Vec::new();
    for session in sessions.iter() {
        for event in &session.events {
            let edits = plan_replay_edits_for_event(&event.text, &session.name, &vocabulary);
            memory.take(size_of_val(&edits[..]))?;
            planned.push(edits);
        }
    }
    for (event, edits) in sessions.iter_mut().flat_map(|session| &mut session.events).zip(planned) {
        event.edits = edits;
    }
    Ok(())
}

/// Decides which ranges of an event of `session` a replay rewrites.
fn plan_replay_edits_for_event(text: &[u8], session: &str, vocabulary: &Vocabulary<'_>) -> Vec<(Range<usize>, Edit)> {
    let mut edits = Vec::new();
    for Scalar { attribute, range, is_string, is_nested } in find_json_scalars(text) {
        let value = &text[range.clone()];
        match attribute {
            b"session" => edits.push((range, Edit::Session)),
            b"seq" => edits.push((range, Edit::Seq)),
            b"epoch" if !is_nested => edits.push((range, Edit::Epoch)),
            b"time" => edits.extend(timestamp_edits(text, range).into_iter().flatten()),
            b"id" if is_string => {
                let mut scrambled = Vec::new();
                push_string_edits(text, range.clone(), session, vocabulary, &mut scrambled);
                let random = scrambled.iter().filter(|(_, edit)| matches!(edit, Edit::Scramble));
                if random.map(|(range, _)| range.len()).sum::<usize>() < RANDOM_ID_BYTES {
                    scrambled.retain(|(_, edit)| matches!(edit, Edit::Session));
                    scrambled.push((range.end..range.end, Edit::IdSuffix));
                }
                edits.append(&mut scrambled);
            }
            _ if FIXED_ATTRIBUTES.contains(&attribute) || vocabulary.contains(value) => {}
            _ if is_string => push_string_edits(text, range, session, vocabulary, &mut edits),
            // The first digit stays, because JSON forbids a leading zero. Changing an exponent could overflow.
            _ if is_nested && !value.iter().any(u8::is_ascii_alphabetic) => {
                edits.push((range.start + 1 + usize::from(value[0] == b'-')..range.end, Edit::Scramble));
            }
            _ => {}
        }
    }
    edits.shrink_to_fit();
    edits
}

/// Returns the edits for the date and time, and for the fraction of a second.
fn timestamp_edits(text: &[u8], range: Range<usize>) -> Option<[(Range<usize>, Edit); 2]> {
    let (date_time, rest) = text[range.clone()].split_at_checked(DATE_TIME_BYTES)?;
    let local = parse_local_time(std::str::from_utf8(date_time).ok()?)?;
    let end = range.start + DATE_TIME_BYTES;
    let fraction = rest.iter().take_while(|byte| matches!(byte, b'.' | b'0'..=b'9')).count();
    Some([(range.start..end, Edit::DateTime(local)), (end..end + fraction, Edit::Scramble)])
}

/// Appends the edits for a string that only one session contains.
fn push_string_edits(
    text: &[u8],
    range: Range<usize>,
    session: &str,
    vocabulary: &Vocabulary<'_>,
    edits: &mut Vec<(Range<usize>, Edit)>,
) {
    let is_content = range.len() > IDENTIFIER_BYTES_MAX;
    let mut done = range.start;
    for word in find_words(text, range.clone()) {
        if word.start < done {
            continue;
        }
        let is_name =
            session.len() >= DISTINCTIVE_NAME_BYTES && text[word.start..range.end].starts_with(session.as_bytes());
        if is_name && !session.contains('\\') {
            done = word.start + session.len();
            edits.push((word.start..done, Edit::Session));
        } else if is_content || !vocabulary.contains(&text[word.clone()]) {
            edits.push((word, Edit::Scramble));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EVENT: &str = r#"{"aep":"0.1","type":"a.b","time":"2026-01-01T00:00:00Z","session":"s","seq":0}"#;

    #[test]
    fn line_endings_blank_lines_and_a_byte_order_mark_are_ignored() {
        let agent = r#"{"aep":"0.1","type":"agent.started"}"#;
        let trace = Trace::parse(format!("\u{feff}{EVENT}\r\n\r\n {agent}\r{EVENT}\n").as_bytes()).unwrap();
        let texts: Vec<&[u8]> = trace.sessions[0].events.iter().map(|event| &event.text[..]).collect();
        assert_eq!((texts, trace.skipped), (vec![EVENT.as_bytes(); 2], 1));
    }

    #[test]
    fn errors_name_the_line_and_the_cause() {
        for (text, expected) in [
            (format!("{EVENT}\n\n{{"), "line 3: invalid-json"),
            ("[{}]".to_owned(), "line 1: not an AEP event"),
            (EVENT.replace(":0}", ":\"0\"}"), "line 1: `session` must be a string and `seq` a number"),
            (String::new(), "the file has no event"),
        ] {
            let error = Trace::parse(text.as_bytes()).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn time_zones_are_applied() {
        let utc = parse_time("2026-01-01T10:00:00.250Z");
        assert_eq!(utc, Some(Duration::from_millis(1_767_261_600_250)));
        assert_eq!(parse_time("2026-01-01T15:30:00.250+05:30"), utc);
        assert_eq!(parse_time("2026-01-01T02:00:00.25-08:00"), utc);
        assert_eq!(parse_time("yesterday"), None);
    }
}
