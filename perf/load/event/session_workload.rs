//! Test events for the session transport: builds the posted form and parses the delivered form.
//!
//! All events are published to one session. Each publisher rotates through [`STRANDS`] *strands*, independently
//! numbered sequences that the rest of the generator treats as sessions. The first strands are the tracked ones. The
//! mark is in the payload and `delivery` comes last, so the relay's additions can be removed before the event is
//! verified.

use std::time::Duration;

use memchr::{memchr, memmem};

use super::{FixedText, SOME_TIME, unpadded_bytes};
use crate::load::decode::SseLabels;

/// Strands per publisher.
pub(crate) const STRANDS: u32 = 10;
/// Attempts per tracked event, whether requested or by the relay's default.
pub(crate) const ATTEMPTS: u32 = 3;
/// The start of every event, up to its id.
const BEGINNING: &[u8] = b"{\"aep_version\":\"0.1\",\"id\":\"";
/// The delay before a retry.
const BACKOFF_MS: u64 = 10;
/// The acknowledgement timeout requested with `--ack-loss`, in addition to `--ack-delay`.
const ACK_TIMEOUT: Duration = Duration::from_millis(200);

/// The identity of an event within a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct EventKey {
    pub(crate) strand: u32,
    pub(crate) seq: u64,
}

/// How many events are tracked, and how subscribers acknowledge them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TrackingOptions {
    /// Fraction of events that are tracked.
    pub(crate) tracked: f64,
    /// Time from receiving an event to acknowledging it.
    pub(crate) ack_delay: Duration,
    /// Fraction of acknowledgements that are never sent.
    pub(crate) ack_loss: f64,
}

/// The parameters of a session transport run.
#[derive(Debug)]
pub(crate) struct SessionWorkload {
    run: u32,
    publishers: u32,
    /// Tracked strands per publisher.
    tracked: u32,
    /// Nanoseconds from receiving an event to acknowledging it.
    pub(crate) ack_delay: u64,
    ack_loss: f64,
    /// The `retry` member of tracked events' `delivery`, with a leading comma. Empty without `--ack-loss`.
    retry: String,
}

impl SessionWorkload {
    pub(crate) fn new(run: u32, publishers: u32, tracking: TrackingOptions) -> Self {
        let TrackingOptions { tracked, ack_delay, ack_loss } = tracking;
        let timeout = (ACK_TIMEOUT + ack_delay).as_millis();
        let retry = format!(
            ",\"retry\":{{\"max_attempts\":{ATTEMPTS},\"backoff_ms\":{BACKOFF_MS},\"ack_timeout_ms\":{timeout}}}"
        );
        Self {
            run,
            publishers,
            tracked: (tracked * f64::from(STRANDS)).round() as u32,
            ack_delay: u64::try_from(ack_delay.as_nanos()).unwrap_or(u64::MAX),
            ack_loss,
            retry: if ack_loss > 0.0 { retry } else { String::new() },
        }
    }

    pub(crate) fn event_sequence_count(&self) -> u32 {
        self.publishers * STRANDS
    }

    /// Returns the fixed text of each strand's events.
    pub(crate) fn constant_event_texts(&self, time: &str) -> Vec<FixedText> {
        (0..self.event_sequence_count()).map(|strand| self.constant_event_text(strand, time)).collect()
    }

    fn constant_event_text(&self, strand: u32, time: &str) -> FixedText {
        let run = self.run;
        let is_tracked = self.is_tracked(strand);
        let delivery = if is_tracked && !self.retry.is_empty() {
            format!(",\"delivery\":{{{}}}}}", self.retry.trim_start_matches(','))
        } else {
            "}".to_owned()
        };
        let after_id = format!(
            "\",\"type\":\"{}\",\"source\":\"{}\",\"created_at\":\"{time}\",\"payload\":{{\"load\":{{\"seq\":",
            event_type(is_tracked),
            publishing_session_name(run)
        );
        [
            [BEGINNING, format!("{run:08x}-{strand}-").as_bytes()].concat(),
            after_id.into_bytes(),
            b",\"mark\":\"".to_vec(),
            delivery.into_bytes(),
        ]
    }

    /// Returns whether any events are tracked.
    pub(crate) fn has_tracked_events(&self) -> bool {
        self.tracked > 0
    }

    pub(crate) fn is_tracked(&self, strand: u32) -> bool {
        strand / self.publishers < self.tracked
    }

    /// Returns the payloads of the subscriptions to the run's tracked and untracked events.
    pub(crate) fn subscription_payloads(&self) -> Vec<String> {
        let source = publishing_session_name(self.run);
        let filter = |is_tracked: bool, mode: &str| {
            format!(
                "{{\"types\":[\"{}\"],\"source\":\"{source}\",\"delivery_mode\":\"{mode}\"}}",
                event_type(is_tracked)
            )
        };
        let tracked = self.has_tracked_events().then(|| filter(true, delivery_mode(true)));
        let others = (self.tracked < STRANDS).then(|| filter(false, delivery_mode(false)));
        tracked.into_iter().chain(others).collect()
    }

    /// Decides deterministically whether to skip the acknowledgement of an attempt.
    pub(crate) fn should_skip_ack(&self, name: EventKey, attempt: u32) -> bool {
        let number = (name.seq << 20 | u64::from(name.strand)).wrapping_add(u64::from(attempt) << 60);
        // The SplitMix64 mixer makes neighbouring inputs independent.
        let mixed = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed >> 40) as f64 / (1_u64 << 24) as f64) < self.ack_loss
    }

    /// Builds the acknowledgement of an event.
    pub(crate) fn build_ack(&self, name: EventKey) -> Vec<u8> {
        let id = format!("{:08x}-{}-{}", self.run, name.strand, name.seq);
        control_event("event.acknowledged", &format!("{{\"acknowledged_event_id\":\"{id}\"}}"))
    }

    /// Parses an event id, if it belongs to this run.
    pub(crate) fn parse_event_id(&self, id: &[u8]) -> Option<EventKey> {
        let mut parts = std::str::from_utf8(id).ok()?.split('-');
        let run = u32::from_str_radix(parts.next()?, 16).ok()?;
        let name = EventKey { strand: parts.next()?.parse().ok()?, seq: parts.next()?.parse().ok()? };
        (run == self.run && parts.next().is_none()).then_some(name)
    }

    /// Returns whether an event's `delivery` member is correct for its strand.
    pub(crate) fn has_valid_delivery_member(&self, strand: u32, delivered: &DeliveredEvent<'_>) -> bool {
        let is_tracked = self.is_tracked(strand);
        let kept = if is_tracked { self.retry.as_bytes() } else { b"" };
        delivered.mode == delivery_mode(is_tracked).as_bytes()
            && skip_attempt_members(delivered.rest).strip_suffix(b"}}") == Some(kept)
    }
}

/// Skips the members that the relay adds to an attempt of a tracked delivery.
fn skip_attempt_members(mut members: &[u8]) -> &[u8] {
    for name in [&b",\"attempt\":"[..], b",\"ack_timeout_ms\":"] {
        if let Some(value) = members.strip_prefix(name) {
            members = &value[value.iter().take_while(|byte| byte.is_ascii_digit()).count()..];
        }
    }
    members
}

/// Returns the event type of tracked or untracked events.
fn event_type(is_tracked: bool) -> &'static str {
    if is_tracked { "task.submitted" } else { "task.progress" }
}

fn delivery_mode(is_tracked: bool) -> &'static str {
    if is_tracked { "at_least_once" } else { "best_effort" }
}

/// Returns the name of the session that receives all published events, which is also their source.
pub(crate) fn publishing_session_name(run: u32) -> String {
    format!("load-{run:08x}")
}

/// Builds a control event, which has no mark.
pub(crate) fn control_event(kind: &str, payload: &str) -> Vec<u8> {
    let beginning = String::from_utf8_lossy(BEGINNING);
    format!("{beginning}load\",\"type\":\"{kind}\",\"source\":\"load\",\"created_at\":\"{SOME_TIME}\",\"payload\":{payload}}}")
        .into_bytes()
}

/// Returns the smallest `--size` that all events of such a run fit in.
pub(crate) fn event_bytes_min(tracking: TrackingOptions, publishers: u32) -> usize {
    let workload = SessionWorkload::new(0, publishers, tracking);
    [0, workload.event_sequence_count() - 1]
        .into_iter()
        .map(|strand| unpadded_bytes(workload.constant_event_text(strand, SOME_TIME)))
        .max()
        .unwrap_or(0)
}

/// The parts of an event received from a session stream.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct DeliveredEvent<'a> {
    /// The bytes before `delivery`.
    pub(crate) posted: &'a [u8],
    pub(crate) id: &'a [u8],
    mode: &'a [u8],
    /// The event's number in the session log, if it has one.
    pub(crate) sequence: Option<u64>,
    /// The bytes after `mode`, `sequence` and `cursor` in `delivery`.
    rest: &'a [u8],
}

impl<'a> DeliveredEvent<'a> {
    /// Splits an event. Returns `None` unless it has the relay's exact format and matches `labels`.
    pub(crate) fn parse(event: &'a [u8], labels: &SseLabels<'_>) -> Option<Self> {
        let (posted, delivery) = event.split_at(memmem::rfind(event, b",\"delivery\":{\"mode\":\"")?);
        let (id, behind) = split_at_quote(posted.strip_prefix(BEGINNING)?)?;
        let is_labelled = behind.strip_prefix(b",\"type\":\"")?.strip_prefix(labels.name)?.starts_with(b"\"")
            && (labels.id.is_empty() || labels.id == id);
        let (mode, mut rest) = split_at_quote(delivery.strip_prefix(b",\"delivery\":{\"mode\":\"")?)?;
        let mut sequence = None;
        if let Some(behind) = rest.strip_prefix(b",\"sequence\":") {
            let (digits, behind) = behind.split_at(memchr(b',', behind)?);
            sequence = Some(std::str::from_utf8(digits).ok()?.parse().ok()?);
            let (cursor, behind) = split_at_quote(behind.strip_prefix(b",\"cursor\":\"")?)?;
            rest = behind;
            if cursor.is_empty() {
                return None;
            }
        }
        is_labelled.then_some(Self { posted, id, mode, sequence, rest })
    }

    /// Returns a string member of an event that the relay generated.
    pub(crate) fn string_member(&self, name: &str) -> Option<&'a [u8]> {
        Some(split_at_quote(self.posted_bytes_after_text(&format!("\"{name}\":\""))?)?.0)
    }

    /// Returns a numeric member of an event that the relay generated.
    pub(crate) fn number_member(&self, name: &str) -> Option<u32> {
        let value = self.posted_bytes_after_text(&format!("\"{name}\":"))?;
        let digits = value.iter().take_while(|byte| byte.is_ascii_digit()).count();
        std::str::from_utf8(value.get(..digits)?).ok()?.parse().ok()
    }

    fn posted_bytes_after_text(&self, text: &str) -> Option<&'a [u8]> {
        self.posted.get(memmem::find(self.posted, text.as_bytes())? + text.len()..)
    }
}

/// Splits `text` at the first quotation mark.
fn split_at_quote(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let end = memchr(b'"', text)?;
    Some((text.get(..end)?, text.get(end + 1..)?))
}

#[cfg(test)]
pub(crate) mod testing {
    //! Helpers that simulate the relay.

    use super::*;

    /// Adds the relay's `delivery` members to a posted event.
    pub(crate) fn add_delivery_members(posted: &[u8], mode: &str, sequence: Option<u64>) -> Vec<u8> {
        let text = std::str::from_utf8(posted).unwrap();
        let place =
            sequence.map_or(String::new(), |number| format!(",\"sequence\":{number},\"cursor\":\"x.{number}\""));
        let stamp = format!(",\"delivery\":{{\"mode\":\"{mode}\"{place}");
        match text.split_once(",\"delivery\":{") {
            Some((before, rest)) => format!("{before}{stamp},{rest}"),
            None => format!("{}{stamp}}}}}", text.strip_suffix('}').unwrap()),
        }
        .into_bytes()
    }

    /// Returns a run with one publisher and half of its strands tracked.
    pub(crate) fn half_tracked_workload(ack_loss: f64) -> SessionWorkload {
        SessionWorkload::new(0xfeed, 1, TrackingOptions { tracked: 0.5, ack_delay: Duration::ZERO, ack_loss })
    }
}

#[cfg(test)]
mod tests {
    use super::super::{EventGenerator, EventMark, EventVerifier, VerificationResult};
    use super::testing::{add_delivery_members, half_tracked_workload};
    use super::*;

    #[test]
    fn posted_events_verify_after_delivery() {
        for (ack_loss, strand, mode, kind) in [
            (0.0, 4, "at_least_once", "task.submitted"),
            (0.0, 5, "best_effort", "task.progress"),
            (0.5, 0, "at_least_once", "task.submitted"),
        ] {
            let workload = half_tracked_workload(ack_loss);
            let generator = EventGenerator::from_fixed_text(0xfeed, 400, workload.constant_event_texts(SOME_TIME));
            let mut event = Vec::new();
            generator.write_event(&mut event, strand, 42, 7);
            assert_eq!(event.len(), 400);
            let value: serde_json::Value = serde_json::from_slice(&event).unwrap();
            assert_eq!(
                (&value["aep_version"], &value["type"], &value["source"]),
                (&"0.1".into(), &kind.into(), &"load-0000feed".into())
            );
            assert_eq!(value["delivery"]["retry"]["max_attempts"].as_u64().is_some(), ack_loss > 0.0);

            let event = add_delivery_members(&event, mode, Some(9));
            let id = format!("0000feed-{strand}-42");
            let read = DeliveredEvent::parse(&event, &SseLabels { id: id.as_bytes(), name: kind.as_bytes() }).unwrap();
            assert_eq!((read.id, read.sequence), (id.as_bytes(), Some(9)));
            assert!(
                workload.has_valid_delivery_member(strand, &read)
                    && !workload.has_valid_delivery_member(9 - strand, &read)
            );
            assert_eq!(workload.parse_event_id(read.id), Some(EventKey { strand, seq: 42 }));
            let mark = EventMark { run: 0xfeed, session: strand, seq: 42, at: 7 };
            assert_eq!(EventVerifier::new(0xfeed).verify_cached(read.posted, None), VerificationResult::Intact(mark));
            for (id, name) in [("0000feed-1-43", kind), (&id, "task.other"), (&id, "")] {
                assert_eq!(
                    DeliveredEvent::parse(&event, &SseLabels { id: id.as_bytes(), name: name.as_bytes() }),
                    None
                );
            }
        }
    }

    #[test]
    fn acknowledgements_are_skipped_at_the_configured_rate() {
        for (loss, expected) in [(0.0, 0..1), (0.25, 2400..2600), (1.0, 10_000..10_001)] {
            let workload = half_tracked_workload(loss);
            let lost = (0..10_000)
                .filter(|&seq| workload.should_skip_ack(EventKey { strand: 3, seq }, 1 + seq as u32 % 3))
                .count();
            assert!(expected.contains(&lost), "{lost} at {loss}");
        }
    }
}
