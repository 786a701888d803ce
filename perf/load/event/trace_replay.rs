//! Generates the events of a run from a trace, and verifies them when they arrive.
//!
//! Replayed events carry no marker or checksum, which would change their size and compressibility. Instead, an event
//! is a pure function of its session and `seq`, so a consumer generates it again and compares the bytes.
//!
//! A run may need more sessions or events than the trace has. Plain copies would compress far better than real data,
//! so each repetition substitutes other characters in the text that is particular to its recorded session.
//!
//! Without `--recorded-timing`, the sessions alternate. Each keeps the file's order, and gets a random name, `epoch` 0
//! and a `seq` from 1. A repetition also gets new timestamps.

use std::collections::{HashMap, HashSet, VecDeque};
use std::io::Write as _;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use parking_lot::Mutex;
use serde::Deserialize;

use super::trace::{DISTINCTIVE_NAME_BYTES, Edit, Template, Trace};
use super::{EventMark, VerificationResult};
use crate::load::decode::SseLabels;

/// Send times kept for all sessions together. An older event's latency is measured from the oldest time kept.
const SEND_TIMES_MAX: usize = 4 << 20;
/// A repetition's timestamps are moved back by up to this many seconds.
const TIME_SHIFT_MAX: u64 = 30 * 24 * 3600;
/// Characters are substituted within these classes, so that hexadecimal text, numbers and UTF-8 stay valid.
const CLASSES: [(u8, u8); 6] = [(b'0', b'9'), (b'a', b'f'), (b'g', b'z'), (b'A', b'F'), (b'G', b'Z'), (0x80, 0xbf)];

/// One run's replay of a trace.
#[derive(Debug)]
pub(crate) struct TraceReplay {
    trace: Arc<Trace>,
    run: u32,
    names: Vec<String>,
    numbers: HashMap<String, u32>,
    sent: Vec<Mutex<SendTimes>>,
}

/// When a session's latest events were due to be sent, in nanoseconds of the run.
#[derive(Debug, Default)]
struct SendTimes {
    last_seq: u64,
    times: VecDeque<u64>,
}

/// The attributes that identify a received event.
#[derive(Deserialize)]
struct EventPosition {
    #[serde(default)]
    session: serde_json::Value,
    #[serde(default)]
    seq: serde_json::Value,
}

impl TraceReplay {
    /// Prepares `sessions` sessions, with names that start with `prefix` and differ in every `run`.
    pub(crate) fn new(trace: Arc<Trace>, run: u32, prefix: &str, sessions: u32) -> Self {
        let mut taken = HashSet::new();
        let mut rename = |session: u32| {
            let recorded = &trace.sessions[session as usize % trace.sessions.len()].name;
            let mut random = SplitMix(u64::from(run) << 32 | u64::from(session));
            let mut names = std::iter::repeat_with(|| format!("{prefix}{}", random_name(recorded, &mut random)));
            names.find(|name| taken.insert(name.clone()))
        };
        let names: Vec<String> = (0..sessions).filter_map(&mut rename).collect();
        let numbers = names.iter().cloned().zip(0..).collect();
        Self { trace, run, names, numbers, sent: (0..sessions).map(|_| Mutex::default()).collect() }
    }

    /// Returns the name under which a session is published.
    pub(crate) fn session_name(&self, session: u32) -> &str {
        &self.names[session as usize]
    }

    pub(crate) fn trace(&self) -> &Trace {
        &self.trace
    }

    /// Appends a session's next event, and records that it is sent at `at`.
    pub(crate) fn write_event_and_record_time(&self, out: &mut Vec<u8>, session: u32, seq: u64, at: u64) {
        let mut sent = self.sent[session as usize].lock();
        if sent.times.len() > SEND_TIMES_MAX / self.sent.len() {
            sent.times.pop_front();
        }
        sent.times.push_back(at);
        sent.last_seq = seq;
        drop(sent);
        self.generate_event(out, session, seq);
    }

    /// Returns the recorded time from the event `seq` to the session's next event.
    pub(crate) fn pause_after_event(&self, session: u32, seq: u64) -> Duration {
        let (event, lap) = self.template_and_lap_for_seq(session, seq);
        let (next, next_lap) = self.template_and_lap_for_seq(session, seq + 1);
        match (event.time, next.time) {
            (Some(time), Some(next)) if lap == next_lap => next.saturating_sub(time),
            _ => self.trace.typical_gap,
        }
    }

    /// Returns the time until a session's first event. The sessions start spread over one typical gap.
    pub(crate) fn start_delay(&self, session: u32) -> Duration {
        self.trace.typical_gap.mul_f64(f64::from(session) / self.names.len() as f64)
    }

    /// Compares a received event, and its SSE labels if any, with the event that was sent.
    pub(super) fn verify_received_event(&self, event: &[u8], labels: Option<&SseLabels<'_>>) -> VerificationResult {
        let Ok(position) = serde_json::from_slice::<EventPosition>(event) else {
            return VerificationResult::Damaged("a received event is not valid JSON");
        };
        let Some(&session) = position.session.as_str().and_then(|name| self.numbers.get(name)) else {
            return VerificationResult::Foreign;
        };
        let Some((seq, at)) = position.seq.as_u64().and_then(|seq| Some((seq, self.send_time(session, seq)?))) else {
            return VerificationResult::Damaged("a received event has a seq that was not published");
        };
        let mut expected = Vec::with_capacity(event.len());
        self.generate_event(&mut expected, session, seq);
        if expected != event {
            return VerificationResult::Damaged("a received event differs from the published one");
        }
        let is_labelled = |labels: &SseLabels<'_>| {
            labels.id == format!("{}:0:{seq}", self.session_name(session)).as_bytes()
                && labels.name == self.template_and_lap_for_seq(session, seq).0.event_type.as_bytes()
        };
        if !labels.is_none_or(is_labelled) {
            return VerificationResult::Damaged("the SSE id: or event: line does not match the event");
        }
        VerificationResult::Intact(EventMark { run: self.run, session, seq, at })
    }

    fn send_time(&self, session: u32, seq: u64) -> Option<u64> {
        if seq == 0 {
            return None;
        }
        let sent = self.sent[session as usize].lock();
        let later_events = sent.last_seq.checked_sub(seq)?;
        sent.times.get((sent.times.len() as u64 - 1).saturating_sub(later_events) as usize).copied()
    }

    /// Returns the recorded event for `seq`, and how many times the recorded session has wrapped around before it.
    ///
    /// The copies of a recorded session start at different events, which keeps similar events far apart.
    fn template_and_lap_for_seq(&self, session: u32, seq: u64) -> (&Template, u64) {
        let recorded = self.trace.sessions.len();
        let events = &self.trace.sessions[session as usize % recorded].events;
        let copy = session as usize / recorded;
        let copies = self.names.len().div_ceil(recorded);
        let position = seq - 1 + (copy * events.len() / copies) as u64;
        let length = events.len() as u64;
        (&events[(position % length) as usize], position / length)
    }

    fn generate_event(&self, out: &mut Vec<u8>, session: u32, seq: u64) {
        let (Template { text, edits, .. }, lap) = self.template_and_lap_for_seq(session, seq);
        let is_repetition = lap > 0 || session >= self.trace.session_count();
        let variation = is_repetition.then(|| Variation::new(lap << 24 | u64::from(session)));

        let mut copied = 0;
        for (range, edit) in edits {
            out.extend_from_slice(&text[copied..range.start]);
            copied = range.end;
            let recorded = &text[range.clone()];

            // Writing to a vector cannot fail.
            match (edit, &variation) {
                (Edit::Session, _) => out.extend_from_slice(self.session_name(session).as_bytes()),
                (Edit::Seq, _) => drop(write!(out, "{seq}")),
                (Edit::Epoch, _) => out.push(b'0'),
                (Edit::DateTime(time), Some(variation)) => {
                    let shifted = UNIX_EPOCH + time.saturating_sub(variation.time_shift);
                    drop(write!(out, "{}", humantime::format_rfc3339_seconds(shifted)));
                    // The recorded fraction and time zone follow, instead of the `Z`.
                    out.pop();
                }
                (Edit::Scramble, Some(variation)) => variation.append_scrambled_text(recorded, out),
                (Edit::IdSuffix, Some(_)) => drop(write!(out, "-{session}-{lap}")),
                (Edit::DateTime(_) | Edit::Scramble | Edit::IdSuffix, None) => out.extend_from_slice(recorded),
            }
        }
        out.extend_from_slice(&text[copied..]);
    }
}

/// Returns a random name with the length and the character classes of `recorded`. A name with few letters and digits
/// gets a suffix, so that it differs from other sessions of this run and of earlier runs.
fn random_name(recorded: &str, random: &mut SplitMix) -> String {
    let mut draw = |alphabet: &[u8]| char::from(alphabet[random.next_below(alphabet.len())]);
    let hex = b"0123456789abcdef";
    let mut name: String = recorded
        .chars()
        .map(|character| match character {
            '0'..='9' | 'a'..='f' => draw(hex),
            'g'..='z' => draw(b"ghijklmnopqrstuvwxyz"),
            'A'..='Z' => draw(b"ABCDEFGHIJKLMNOPQRSTUVWXYZ"),
            '_' | '/' | '.' => character,
            _ => '-',
        })
        .collect();
    if name.bytes().filter(u8::is_ascii_alphanumeric).count() < DISTINCTIVE_NAME_BYTES {
        name.push('-');
        name.extend((0..DISTINCTIVE_NAME_BYTES).map(|_| draw(hex)));
    }
    name
}

/// What distinguishes one repetition of a recorded session from the others. The substitution is the same throughout
/// the repetition, so an id that two recorded events share is shared by their copies too.
struct Variation {
    substitutes: [u8; 256],
    time_shift: Duration,
}

impl Variation {
    fn new(seed: u64) -> Self {
        let mut random = SplitMix(seed);
        let mut substitutes = std::array::from_fn(|byte| byte as u8);
        for (first, last) in CLASSES {
            let class = &mut substitutes[usize::from(first)..=usize::from(last)];
            (1..class.len()).for_each(|index| class.swap(index, random.next_below(index + 1)));
        }
        Self { substitutes, time_shift: Duration::from_secs(random.next() % TIME_SHIFT_MAX) }
    }

    fn append_scrambled_text(&self, text: &[u8], out: &mut Vec<u8>) {
        let is_continuation = |byte: &u8| byte & 0xc0 == 0x80;
        out.extend(text.iter().enumerate().map(|(index, &byte)| {
            // Only the last byte of a UTF-8 sequence can take any value.
            if text.get(index + 1).is_some_and(is_continuation) { byte } else { self.substitutes[usize::from(byte)] }
        }));
    }
}

/// The SplitMix64 pseudorandom generator.
struct SplitMix(u64);

impl SplitMix {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn next_below(&mut self, limit: usize) -> usize {
        (self.next() % limit as u64) as usize
    }
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::write::DeflateEncoder;
    use serde_json::{Value, json};

    use super::*;

    /// Two sessions of three events, 2 s apart, each with its own ids and text.
    fn recorded_events() -> Vec<Value> {
        let mut random = SplitMix(1);
        let mut id = || format!("{:016x}{:016x}", random.next(), random.next());
        let mut events = Vec::new();
        for session in [id(), "s 2".to_owned()] {
            let run = id();
            events.extend((0..3).map(|step| {
                json!({
                    "aep": "0.1", "id": id(), "type": "tool.completed", "source": format!("aep://host/{session}"),
                    "time": format!("2026-01-01T10:00:0{}.125+02:00", 2 * step), "session": session, "run": run,
                    "seq": 40 + step, "epoch": 3,
                    "data": {"status": "success", "seq": -10.5, "text": format!("größe\n\"{}\" \u{1} 日本語", id())},
                })
            }));
        }
        events
    }

    fn build_replay(events: &[Value], sessions: u32) -> TraceReplay {
        let text: String = events.iter().map(|event| format!("{event}\n")).collect();
        TraceReplay::new(Arc::new(Trace::parse(text.as_bytes()).unwrap()), 7, "", sessions)
    }

    fn replayed_event(replay: &TraceReplay, session: u32, seq: u64) -> Vec<u8> {
        let mut event = Vec::new();
        replay.write_event_and_record_time(&mut event, session, seq, seq * 100);
        event
    }

    #[test]
    fn first_replay_of_a_trace_rewrites_only_the_session_and_the_position() {
        let mut expected = recorded_events().remove(1);
        let replay = build_replay(&recorded_events(), 2);
        let name = replay.session_name(0);
        assert!(name.len() == 32 && expected["session"] != name, "{name}");
        expected["session"] = name.into();
        expected["source"] = format!("aep://host/{name}").into();
        expected["seq"] = 2.into();
        expected["epoch"] = 0.into();
        assert_eq!(String::from_utf8(replayed_event(&replay, 0, 2)).unwrap(), expected.to_string());
    }

    #[test]
    fn repetitions_are_valid_events_with_new_ids_and_the_same_vocabulary() {
        let replay = build_replay(&recorded_events(), 9);
        let mut ids = HashSet::new();
        for (session, seq) in (0..9).flat_map(|session| (1..=12).map(move |seq| (session, seq))) {
            let event: Value = serde_json::from_slice(&replayed_event(&replay, session, seq)).unwrap();
            assert!(ids.insert(event["id"].to_string()), "{event}");
            assert_eq!((&event["session"], &event["seq"]), (&replay.session_name(session).into(), &seq.into()));
            assert_eq!(event["data"]["status"], "success");
            let time = event["time"].as_str().unwrap().replace("+02:00", "Z");
            assert!(humantime::parse_rfc3339(&time).is_ok(), "{event}");
        }
    }

    #[test]
    fn any_changed_bit_or_label_is_detected() {
        let replay = build_replay(&recorded_events(), 2);
        let event = (1..=5).map(|seq| replayed_event(&replay, 0, seq)).nth(4).unwrap();
        let id = format!("{}:0:5", replay.session_name(0));
        let labels = SseLabels { id: id.as_bytes(), name: b"tool.completed" };
        assert_eq!(
            replay.verify_received_event(&event, Some(&labels)),
            VerificationResult::Intact(EventMark { run: 7, session: 0, seq: 5, at: 500 })
        );
        for wrong in [SseLabels { id: b"other:0:5", ..labels }, SseLabels { name: b"tool.failed", ..labels }] {
            assert!(matches!(replay.verify_received_event(&event, Some(&wrong)), VerificationResult::Damaged(_)));
        }
        for bit in 0..8 * event.len() {
            let mut flipped = event.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(
                !matches!(replay.verify_received_event(&flipped, None), VerificationResult::Intact(_)),
                "bit {bit}"
            );
        }
    }

    #[test]
    fn replay_uses_the_recorded_pauses_and_a_typical_pause_when_it_wraps_around() {
        let mut events = recorded_events();
        events[2]["time"] = "2026-01-01T08:01:02.125Z".into();
        let replay = build_replay(&events, 2);
        assert_eq!([1, 2, 3, 4].map(|seq| replay.pause_after_event(0, seq).as_secs()), [2, 60, 2, 2]);
    }

    /// Returns the compressed size of a stream with one flush per event, relative to its plain size.
    fn compression_ratio(events: impl Iterator<Item = Vec<u8>>) -> f64 {
        let mut encoder = DeflateEncoder::new(Vec::new(), Compression::default());
        for event in events {
            encoder.write_all(&event).and_then(|()| encoder.flush()).unwrap();
        }
        encoder.total_out() as f64 / encoder.total_in() as f64
    }

    /// Returns the ratio for `rounds` events of each session, interleaved.
    fn replay_compression_ratio(trace: &Arc<Trace>, sessions: u32, rounds: u64) -> f64 {
        let replay = &TraceReplay::new(Arc::clone(trace), 7, "", sessions);
        compression_ratio(
            (1..=rounds).flat_map(|seq| (0..sessions).map(move |session| replayed_event(replay, session, seq))),
        )
    }

    #[test]
    #[ignore = "needs unpublished test data"]
    fn more_sessions_and_repetitions_do_not_make_a_real_trace_more_compressible() {
        let text = crate::require::test_data_text("traces/metadata.jsonl");
        // The file lists 20 sessions of 200 events, one after another.
        let lines: Vec<&str> = text.lines().collect();
        let sample = |sessions: usize, rounds: usize| -> Vec<&str> {
            let lines = &lines;
            (0..rounds).flat_map(|round| (0..sessions).map(move |session| lines[200 * session + round])).collect()
        };
        let real = compression_ratio(sample(20, 50).into_iter().map(|line| line.as_bytes().to_vec()));
        // The smaller samples fit in the compressor's window many times over.
        for (sessions, rounds, most) in [(20, 50, 1.02), (20, 10, 1.5), (4, 10, 1.5), (1, 20, 1.5)] {
            let trace = Arc::new(Trace::parse(sample(sessions, rounds).join("\n").as_bytes()).unwrap());
            let replayed = replay_compression_ratio(&trace, 20, 50);
            assert!((0.98..most).contains(&(replayed / real)), "{sessions} x {rounds}: {replayed} against {real}");
        }
    }
}
