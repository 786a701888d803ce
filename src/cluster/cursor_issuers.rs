//! Decides whose cursors still describe the stream. After a restore or a lost tail, NATS gives the same sequence
//! numbers to other records, so a cursor's numbers alone cannot show that.
//!
//! Each relay puts a random tag in its cursors, and states the tag in its `Join` and its heartbeats.
//!
//! - A relay that was running when the stream went back notices it (`stream_follower.rs`). Its next `Join` revokes the
//!   tags that were in use until then. An operator does the same with the record [`RESTORED`](super::record::RESTORED).
//! - If no relay was running, the lost records are replaced by a `Join` and what follows it. The earlier relays write
//!   nothing after that `Join`, so a cursor of theirs that is past it must refer to lost records.
//! - A relay that was cut off during all the lost records notices nothing and writes no `Join`. The restore still
//!   leaves a pause in the stream's heartbeats, so the first record after a pause counts as a `Join`.
//!
//! A cursor from before the lost records stays valid. `end_witnesses.rs` decides whether it gets a gap notice.
//!
//! A cursor also has a stream id, which is a hash of the stream's creation time. NATS can report different times for
//! one stream (nats-io/nats-server issues 8449 and 8470), so each relay states its id too, and all of those ids are
//! accepted.
//!
//! The result depends only on the records read, so relays that start later reach it too.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::nats::StoredRecord;
use super::record::{ClusterNote, first_arrival_of_record};
use crate::ops::test_timeouts::test_override_or_default;
use crate::relay::cursor::{StreamAlias, TAG_MIN};

/// Above this many relays, the longest silent one is forgotten. Its cursors then get a gap notice.
const ISSUERS_MAX: usize = 4096;

/// Returns the longest time between two records of a relay that would have noticed if the stream had gone back in
/// between.
pub(super) fn witness_silence_ms_max() -> u64 {
    test_override_or_default("WITNESS_SILENCE", Duration::from_secs(3)).as_millis() as u64
}

/// Returns a random tag that differs from `previous`.
///
/// There are 49,152 tags, so an outdated cursor escapes detection about once in that many, for each relay process that
/// has started since.
pub(super) fn new_random_cursor_tag(previous: u16) -> u16 {
    loop {
        let tag = RandomState::new().hash_one(previous) as u16;
        if tag >= TAG_MIN && tag != previous {
            return tag;
        }
    }
}

/// A relay process, and the tag that its cursors have now.
#[derive(Serialize, Deserialize)]
struct CursorIssuer {
    tag: u16,
    /// The sequence number of the first record with this tag.
    first_sequence: u64,
    alias: Option<StreamAlias>,
    /// When NATS stored the first record with this tag and the relay's last record, in Unix milliseconds.
    first_ms: u64,
    last_ms: u64,
    /// The sequence number of a `Join` that the relay is not known to have outlived.
    end: Option<u64>,
    is_revoked: bool,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct CursorIssuerTable {
    /// By instance id.
    issuers: BTreeMap<u64, CursorIssuer>,
    /// When NATS stored the last record of any relay, in Unix milliseconds.
    last_ms: u64,
    has_changed: bool,
}

impl CursorIssuerTable {
    /// Notes that the relay `instance` wrote `record`. Call this before the methods for the record's notes.
    pub(super) fn on_record(&mut self, instance: u64, record: &StoredRecord) {
        if record.time_ms.abs_diff(std::mem::replace(&mut self.last_ms, record.time_ms)) > witness_silence_ms_max() {
            self.on_join(instance, record.sequence);
        }
        let Some(issuer) = self.issuers.get_mut(&instance) else { return };
        let silence_ms = record.time_ms.abs_diff(std::mem::replace(&mut issuer.last_ms, record.time_ms));
        let Some(outlived) = issuer.end.take() else { return };
        self.has_changed = true;
        // Another relay may have read past the `Join` too, and been killed before it could write again.
        if silence_ms <= witness_silence_ms_max() {
            for other in self.issuers.values_mut() {
                other.end = other.end.filter(|end| *end < outlived);
            }
        }
    }

    /// Handles a note of the relay `instance`, given its record's sequence number and time.
    pub(super) fn on_note(&mut self, instance: u64, note: &ClusterNote, (sequence, time_ms): (u64, u64)) {
        if let ClusterNote::Join { lost_until_ms, .. } = note {
            lost_until_ms.iter().for_each(|until_ms| self.revoke(*until_ms));
            self.on_join(instance, sequence);
        }
        if let ClusterNote::Join { tag, stream, .. } | ClusterNote::Beat { tag, stream, .. } = note {
            self.set_relay_tag(instance, *tag, (sequence, time_ms));
            self.set_stream_alias(instance, *stream, sequence);
        }
    }

    /// Notes how a relay's cursors name this stream. Its first record does not count, because that may have been meant
    /// for a stream that was deleted. A relay writes its second only after it has read the first from this stream.
    fn set_stream_alias(&mut self, instance: u64, stream: Option<u64>, sequence: u64) {
        if let Some(issuer) = self.issuers.get_mut(&instance).filter(|issuer| issuer.first_sequence < sequence) {
            let alias = stream.map_or(StreamAlias::AnyIdWithTag(issuer.tag), StreamAlias::Id);
            self.has_changed |= issuer.alias.replace(alias) != Some(alias);
        }
    }

    /// Handles the `Join` of the relay `instance`, which is stored at `sequence`.
    ///
    /// After a relay crashes, a cursor from its last second can get a needless notice.
    fn on_join(&mut self, instance: u64, sequence: u64) {
        for (_, other) in self.issuers.iter_mut().filter(|(other, _)| **other != instance) {
            other.end.get_or_insert(sequence);
        }
        self.has_changed = true;
    }

    /// Notes a relay's tag, which replaces its earlier one. The stored notes of early releases have none.
    fn set_relay_tag(&mut self, instance: u64, tag: Option<u16>, (first_sequence, time_ms): (u64, u64)) {
        let is_new = |tag: &u16| self.issuers.get(&instance).is_none_or(|known| known.tag != *tag);
        let Some(tag) = tag.filter(is_new) else { return };
        if self.issuers.len() >= ISSUERS_MAX
            && let Some((&oldest, _)) = self.issuers.iter().min_by_key(|(_, issuer)| issuer.last_ms)
        {
            self.issuers.remove(&oldest);
        }
        let issuer = CursorIssuer {
            tag,
            first_sequence,
            alias: None,
            first_ms: time_ms,
            last_ms: time_ms,
            end: None,
            is_revoked: false,
        };
        self.issuers.insert(instance, issuer);
        self.has_changed = true;
    }

    /// Revokes the tags that were in use at or before the stream time `until_ms`.
    pub(super) fn revoke(&mut self, until_ms: u64) {
        self.issuers.values_mut().for_each(|issuer| issuer.is_revoked |= issuer.first_ms <= until_ms);
        self.has_changed = true;
    }

    pub(super) fn is_revoked(&self, instance: u64, tag: u16) -> bool {
        self.issuers.get(&instance).is_some_and(|issuer| issuer.tag == tag && issuer.is_revoked)
    }

    /// Returns whether the valid tags or the stream's aliases may have changed since the last call.
    pub(super) fn take_changed_flag(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    pub(super) fn stream_aliases(&self) -> BTreeSet<StreamAlias> {
        self.issuers.values().filter(|issuer| !issuer.is_revoked).filter_map(|issuer| issuer.alias).collect()
    }

    /// Returns each valid tag, with the lowest cursor entry that its relay cannot have reached.
    pub(super) fn valid_tags(&self) -> impl Iterator<Item = (u16, u64)> {
        let valid = self.issuers.values().filter(|issuer| !issuer.is_revoked);
        valid.map(|issuer| (issuer.tag, issuer.end.map_or(u64::MAX, |end| first_arrival_of_record(end) - 1)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies a record of the relay `instance`, whose tag is the same number.
    fn apply_record(table: &mut CursorIssuerTable, instance: u16, (sequence, time_ms): (u64, u64), is_join: bool) {
        let record = StoredRecord { sequence, topic: None, time_ms, pending: 0, payload: bytes::Bytes::new() };
        table.on_record(instance.into(), &record);
        if is_join {
            table.on_join(instance.into(), sequence);
        }
        table.set_relay_tag(instance.into(), Some(instance), (sequence, time_ms));
    }

    #[test]
    fn a_join_ends_a_silent_relays_valid_cursor_range_unless_a_peer_wrote_around_the_join() {
        for (witness_ms, end) in [(1000, u64::MAX), (60_000, first_arrival_of_record(3) - 1)] {
            let mut table = CursorIssuerTable::default();
            apply_record(&mut table, 1, (1, 0), false);
            apply_record(&mut table, 2, (2, 0), false);
            apply_record(&mut table, 3, (3, 500), true);
            apply_record(&mut table, 2, (4, witness_ms), false);
            apply_record(&mut table, 3, (5, witness_ms), false);
            assert_eq!(table.valid_tags().collect::<Vec<_>>(), [(1, end), (2, u64::MAX), (3, u64::MAX)]);
        }
    }

    #[test]
    fn a_revoked_tag_stays_revoked_when_a_late_heartbeat_repeats_it() {
        let mut table = CursorIssuerTable::default();
        apply_record(&mut table, 1, (1, 100), true);
        apply_record(&mut table, 2, (2, 300), true);
        table.revoke(200);
        apply_record(&mut table, 1, (3, 400), false);
        assert!(table.is_revoked(1, 1));
        assert_eq!(table.valid_tags().collect::<Vec<_>>(), [(2, u64::MAX)]);
    }
}
