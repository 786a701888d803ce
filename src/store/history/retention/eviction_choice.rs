//! Chooses whose events the size limit removes (`docs/reference/access-control.md`, "Shared capacity"). The space of
//! erased events has been reused before (`erased_space.rs`).
//!
//! Removing only some groups' events from a segment means copying all others (`fair_eviction.rs`). A group is therefore
//! singled out only if that frees a useful part of the history. The first rule that applies decides:
//!
//! 1. Live sessions hold more than 1/16 of the history. If one principal has over a quarter of the live bytes, its live
//!    sessions go, with those of every principal that has over half as much. Otherwise all live sessions go.
//! 2. A principal holds more than 1/16 of the history. It gives way, with every principal that holds over half as much.
//!    Their live sessions count and go too, so that no delta outlives its answer.
//! 3. The oldest segment expires whole.

use std::collections::{HashMap, HashSet};

use rusqlite::Connection;

use super::Retention;
use super::principal_usage::{GroupTotal, segment_shares};
use crate::limits::SessionKind;
use crate::store::history::segments::Segments;

/// Live sessions, or a principal, give way first while they hold more than the history's bytes divided by this.
const HEAVY_DIVISOR: u64 = 16;
/// A principal's live sessions give way first while they hold more than all live bytes divided by this.
const HEAVY_LIVE_DIVISOR: u64 = 4;

/// What to remove at the size limit.
pub(crate) enum Eviction {
    /// The whole oldest segment.
    OldestSegment,
    /// A segment's events of the groups `keys`.
    Groups { segment: u64, keys: Vec<u64> },
}

/// The groups that must give way.
struct ChosenGroups {
    keys: HashSet<u64>,
    /// A key of the principal that is the cause, unless all live sessions were chosen.
    heaviest: Option<u64>,
}

impl Retention {
    /// Chooses what to remove next. Returns `None` if only the open segment has events of the chosen groups. Every
    /// segment must have been counted.
    pub(crate) fn choose_eviction(
        &mut self,
        connection: &Connection,
        segments: &Segments,
    ) -> rusqlite::Result<Option<Eviction>> {
        let totals = self.totals.by_key();
        let chosen = choose_groups(totals);
        self.last_heaviest = chosen.as_ref().and_then(|chosen| chosen.heaviest);
        let Some(ChosenGroups { keys: chosen, .. }) = chosen else { return Ok(Some(Eviction::OldestSegment)) };
        let earliest = chosen.iter().map(|key| totals[key].earliest_segment).min().unwrap_or(0);

        // The last segment is open, and is never evicted.
        let mut closed = segments.tables().keys().copied().enumerate();
        closed.next_back();
        for (index, segment) in closed.filter(|(index, segment)| *index == 0 || *segment >= earliest) {
            let (keys, others): (Vec<_>, Vec<_>) = segment_shares(connection, segment)?
                .into_iter()
                .map(|(key, _)| key)
                .partition(|key| chosen.contains(key));
            if index == 0 && others.is_empty() {
                return Ok(Some(Eviction::OldestSegment));
            }
            if !keys.is_empty() {
                self.totals.raise_earliest_segment(chosen.into_iter(), segment);
                return Ok(Some(Eviction::Groups { segment, keys }));
            }
        }
        Ok(None)
    }

    /// Returns the bytes of live sessions that the first rule removes before any other event.
    pub(crate) fn live_bytes_evicted_first(&self) -> u64 {
        let totals = self.totals.by_key().values();
        let heavy_bytes = totals.clone().map(|total| total.bytes).sum::<u64>() / HEAVY_DIVISOR;
        let live = totals.filter(|total| total.kind == SessionKind::Live);
        live.map(|total| total.bytes).sum::<u64>().saturating_sub(heavy_bytes)
    }

    /// Returns a key of the principal that caused the last removal for size, if one was singled out.
    pub(crate) fn heaviest_principal_at_last_eviction(&self) -> Option<u64> {
        self.last_heaviest
    }

    pub(crate) fn on_eviction_without_principals(&mut self) {
        self.last_heaviest = None;
    }
}

/// Applies the first two rules. Returns `None` if neither applies.
fn choose_groups(totals: &HashMap<u64, GroupTotal>) -> Option<ChosenGroups> {
    let heavy_bytes = totals.values().map(|total| total.bytes).sum::<u64>() / HEAVY_DIVISOR;
    let live =
        totals.iter().filter(|(_, total)| total.kind == SessionKind::Live).map(|(key, total)| (*key, total.bytes));
    let live_bytes: u64 = live.clone().map(|(_, bytes)| bytes).sum();

    if live_bytes > heavy_bytes {
        let all_live = || ChosenGroups { keys: live.clone().map(|(key, _)| key).collect(), heaviest: None };
        return Some(heaviest_groups(live.clone(), live_bytes / HEAVY_LIVE_DIVISOR).unwrap_or_else(all_live));
    }

    let other_bytes = |key| totals.get(&SessionKind::other_group_key(key)).map_or(0, |other| other.bytes);
    heaviest_groups(totals.iter().map(|(key, total)| (*key, total.bytes + other_bytes(*key))), heavy_bytes)
}

/// Takes keys with their bytes. If the heaviest has more than `heavy_bytes`, returns all that have over half as much.
fn heaviest_groups(groups: impl Iterator<Item = (u64, u64)> + Clone, heavy_bytes: u64) -> Option<ChosenGroups> {
    let (most, heaviest) = groups.clone().map(|(key, bytes)| (bytes, key)).max()?;
    (most > heavy_bytes).then(|| ChosenGroups {
        keys: groups.filter(|(_, bytes)| *bytes > most / 2).map(|(key, _)| key).collect(),
        heaviest: Some(heaviest),
    })
}
