//! Finds the points at which the stream may have lost its newest records, with no relay left that could tell.
//!
//! A relay that has read a record notices its loss (`stream_follower.rs`). So if a relay writes on without a report,
//! it *vouches* for what it had read. The stream can have gone back unnoticed at two kinds of *break*:
//!
//! - the `Join` of a new relay, because the earlier ones may have crashed;
//! - a pause in all heartbeats, because the relays that come back may have been cut off from the lost records.
//!
//! A break is harmless if the relays that were running before it all write again, or if one of them writes shortly
//! before and shortly after it. Otherwise the wait ends at a heartbeat, and everything before that heartbeat is
//! *unvouched*: a cursor or a position from there gets a gap notice. So is everything before a report of a loss.
//!
//! A relay is *running* from its first heartbeat until its `Gone`, so a graceful stop of all relays leaves no break.
//!
//! Replays and lists are held back during the wait, and a starting relay is not ready. A running relay's live consumers
//! go on, and are disconnected if the records turn out unvouched.
//!
//! The result depends only on the records read.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::cursor_issuers::witness_silence_ms_max;
use super::record::ClusterNote;
use crate::ops::test_timeouts::test_override_or_default;

/// Returns how long a relay may be silent before it no longer counts as running. After a pause, it has this long to
/// reconnect.
fn absence_ms_max() -> u64 {
    test_override_or_default("WITNESS_ABSENCE", Duration::from_secs(7)).as_millis() as u64
}

/// The breaks that no relay has vouched for yet.
#[derive(Clone, Serialize, Deserialize)]
struct OpenBreak {
    /// The relays that were running before the break, and have not written since.
    awaited: BTreeSet<u64>,
    deadline_ms: u64,
}

/// Relays exchange this (`index_copy/`), so the names of its fields are part of a wire format. Times are those at which
/// NATS stored a record, in Unix milliseconds.
#[derive(Default, Clone, Serialize, Deserialize)]
pub(super) struct EndWitnesses {
    /// The time of each running relay's last record, by instance id.
    running: BTreeMap<u64, u64>,
    /// When each relay that has just stopped wrote its `Gone`, which a heartbeat can still follow.
    stopped: BTreeMap<u64, u64>,
    last_ms: u64,
    open: Option<OpenBreak>,
    unvouched_until: u64,
}

impl EndWitnesses {
    /// Notes a record of the relay `instance`. Call this before [`EndWitnesses::on_note`].
    pub(super) fn on_record(&mut self, instance: u64, time_ms: u64) {
        if time_ms.abs_diff(std::mem::replace(&mut self.last_ms, time_ms)) > witness_silence_ms_max() {
            let mut awaited = self.open.take().map(|open| open.awaited).unwrap_or_default();
            awaited.extend(self.running.keys());
            self.begin_wait(awaited, time_ms + absence_ms_max());
        }

        let previous_ms = self.running.get_mut(&instance).map(|last_ms| std::mem::replace(last_ms, time_ms));
        let is_witness =
            previous_ms.is_some_and(|previous_ms| time_ms.abs_diff(previous_ms) <= witness_silence_ms_max());
        let is_settled =
            |open: &mut OpenBreak| open.awaited.remove(&instance) && (is_witness || open.awaited.is_empty());
        if let Some(settled) = self.open.take_if(is_settled) {
            // The witness has vouched for those that have crashed. The others are about to answer the `Join` too.
            self.running.retain(|other, _| !settled.awaited.contains(other));
        }
    }

    /// Handles a note of the relay `instance`, whose record has this sequence number.
    pub(super) fn on_note(&mut self, instance: u64, note: &ClusterNote, sequence: u64) {
        let now_ms = self.last_ms;
        match *note {
            ClusterNote::Join { lost_until_ms: Some(_), .. } => self.mark_unvouched_until(sequence),
            ClusterNote::Join { .. } if !self.running.contains_key(&instance) => self.on_new_relay(),
            ClusterNote::Join { .. } | ClusterNote::Beat { .. } => {}
            ClusterNote::Gone { instance: gone } => {
                self.running.remove(&gone);
                if gone == instance {
                    self.stopped.retain(|_, gone_ms| now_ms.abs_diff(*gone_ms) <= absence_ms_max());
                    self.stopped.insert(gone, now_ms);
                }
                return;
            }
            _ => return,
        }

        match &self.open {
            Some(open) if now_ms > open.deadline_ms => self.mark_unvouched_until(sequence),
            Some(_) => {}
            None => self.running.retain(|_, last_ms| now_ms.abs_diff(*last_ms) <= absence_ms_max()),
        }
        // A relay is silent from its `Join` until it has caught up, and accepts no event meanwhile.
        if matches!(note, ClusterNote::Beat { .. }) && !self.stopped.contains_key(&instance) {
            self.running.insert(instance, now_ms);
        }
    }

    /// Gives the running relays, which answer a `Join` at once, a short time to do so.
    fn on_new_relay(&mut self) {
        let deadline_ms = self.last_ms + witness_silence_ms_max();
        match &mut self.open {
            Some(open) => open.deadline_ms = open.deadline_ms.min(deadline_ms),
            None => self.begin_wait(self.running.keys().copied().collect(), deadline_ms),
        }
    }

    fn begin_wait(&mut self, awaited: BTreeSet<u64>, deadline_ms: u64) {
        self.open = (!awaited.is_empty()).then_some(OpenBreak { awaited, deadline_ms });
    }

    /// Notes that records may be lost anywhere before `sequence`. That settles all earlier breaks.
    pub(super) fn mark_unvouched_until(&mut self, sequence: u64) {
        self.unvouched_until = sequence;
        self.open = None;
        self.running.clear();
    }

    /// Returns whether it is still open if the records read so far are unvouched.
    pub(super) fn is_waiting(&self) -> bool {
        self.open.is_some()
    }

    /// Returns the sequence number of the first record after the unvouched ones, or 0.
    pub(super) fn unvouched_until(&self) -> u64 {
        self.unvouched_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies records such as `a+0`: a relay, a note, and the time in seconds. `+` is a `Join`, `!` one that reports a
    /// loss, `.` a heartbeat and `-` the relay's own `Gone`.
    fn read_records(records: &str) -> EndWitnesses {
        let mut witnesses = EndWitnesses::default();
        for (sequence, record) in (1..).zip(records.split(' ')) {
            let instance = u64::from(record.as_bytes()[0]);
            let mut text = match &record[1..2] {
                "+" => r#"{"join":{"id":""}}"#.to_owned(),
                "!" => r#"{"join":{"id":"","lost_until_ms":0}}"#.to_owned(),
                "." => r#"{"beat":{"id":"","lag_ms":0}}"#.to_owned(),
                _ => format!(r#"{{"gone":{{"instance":{instance}}}}}"#),
            }
            .into_bytes();

            witnesses.on_record(instance, record[2..].parse::<u64>().unwrap() * 1000);
            witnesses.on_note(instance, &simd_json::from_slice(&mut text).unwrap(), sequence);
        }
        witnesses
    }

    #[test]
    fn records_are_unvouched_only_if_no_relay_could_have_noticed_their_loss() {
        for (case, records, unvouched_until) in [
            ("a rolling restart", "a.0 b.1 a-2 c+3 b.3 c.3 b-4 d+5 c.5", 0),
            ("a graceful stop", "a.0 b.1 a-2 b-2 c+60", 0),
            ("slow starts after a graceful stop", "a.0 a-1 b+60 c+70 b.80 b.83 b.86 b.89 c.90", 0),
            ("a heartbeat after a stop", "a.0 a-1 a.1 b+60", 0),
            ("heartbeats after a stop of all at once", "a.0 b.0 a-1 b-1 a.1 b.1 c+60", 0),
            ("a crash beside a survivor", "a.0 b.1 c+2 b.2", 0),
            ("a graceful stop after a crashed relay was replaced", "a.0 b.1 c+2 b.2 c.2 b-2 c-2 d+3", 0),
            ("a graceful stop long after a crash", "a.0 b.1 b.3 b.6 b.9 b-9 c+60", 0),
            ("an outage", "a.0 b.1 a.60 a.63 a.66 b.67", 0),
            ("a start during an outage", "a.0 b+60 b.62 a.63", 0),
            ("a crash and a quick start", "a.0 b+1 b.4 b.5", 4),
            ("a crash and a late start", "a.0 b+60 b.63 b.64", 4),
            ("new relays that see only each other", "a.0 b+1 b.1 c+2 b.2 c.3 b.5", 7),
            ("a graceful stop after a crash of all", "a.0 b+1 b.4 b.5 b-5 c+60", 4),
            ("a graceful stop during the wait", "a.0 b+1 b.1 b-2 c+60 c.62 c.64", 7),
            ("a survivor that may have been cut off", "a.0 b.1 a.60 a.63 a.66 a.68", 6),
            ("a reported loss", "a.0 b.1 a!60", 3),
        ] {
            let witnesses = read_records(records);
            assert_eq!((witnesses.is_waiting(), witnesses.unvouched_until()), (false, unvouched_until), "{case}");
        }
    }

    #[test]
    fn a_new_relay_waits_until_a_running_one_has_written() {
        assert!(read_records("a.0 b+1 b.2").is_waiting());
        assert!(!read_records("a.0 b+1 a.2").is_waiting());
    }
}
