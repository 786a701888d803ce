//! Records which principal holds each of a directory's sessions, and publishes that in the table of principals.
//!
//! A session belongs to the first scoped principal that publishes to it, and until then to `AEP_TOKEN`. Its name
//! decides in which of that principal's two groups it counts.
//!
//! Each session is filed under a tick that it once had. A write files it again only if it is its group's *head*,
//! the least recently written one, so most writes change no order.
//!
//! Invariants: a head is filed under its current tick, and that tick is published for as long as the ranking counts
//! one of the group's sessions on this core.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::recency::RecencyList;
use super::session_stages::StageLists;
use crate::limits::SessionKind;
use crate::ops::principals::{PrincipalTable, PrincipalUsage, SessionGroup, SessionStage};
use crate::relay::event::Event;

/// The memory that recording a session takes at most, which includes a principal that has no other session.
pub(super) const HOLDING_BYTES: usize = 960;

#[derive(Debug)]
struct HeldSession {
    group: SessionGroup,
    filed: u64,
    bytes: usize,
}

/// Sorts sessions by group, and then by tick.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct FiledSession {
    /// The group's key.
    key: u64,
    /// The tick under which the session is filed.
    filed: u64,
    slot: u32,
}

/// The principals of one core's sessions, which are identified by their slots.
#[derive(Debug)]
pub(super) struct PrincipalSessions {
    table: Arc<PrincipalTable>,
    core: usize,
    cores: usize,
    sessions: Vec<Option<HeldSession>>,
    order: BTreeSet<FiledSession>,
    /// The heads' slots, by tick and key.
    heads: BTreeMap<(u64, u64), u32>,
    /// The keys of `heads` that belong to live groups.
    live_heads: BTreeSet<(u64, u64)>,
    stages: StageLists,
}

impl PrincipalSessions {
    pub(super) fn new(table: Arc<PrincipalTable>, core: usize, cores: usize) -> Self {
        Self {
            table,
            core,
            cores,
            sessions: Vec::new(),
            order: BTreeSet::new(),
            heads: BTreeMap::new(),
            live_heads: BTreeSet::new(),
            stages: StageLists::default(),
        }
    }

    pub(super) fn group(&self, slot: u32) -> Option<&SessionGroup> {
        Some(&self.sessions.get(slot as usize)?.as_ref()?.group)
    }

    /// Records a session's size and recency after a change. `publisher` is the scoped principal that wrote to it,
    /// and `event` is the new event, if any.
    pub(super) fn update_session_usage(
        &mut self,
        slot: u32,
        name: &str,
        bytes: usize,
        publisher: Option<&Arc<PrincipalUsage>>,
        event: Option<&Event<'_>>,
        recency: &RecencyList,
    ) {
        self.stages.apply_session_event(slot, recency.tick_of_slot(slot), event);
        self.publish_oldest_tick_per_stage();

        if publisher.is_some_and(|publisher| publisher.name_hash() != 0)
            && self.group(slot).is_some_and(|group| group.principal.name_hash() == 0)
        {
            self.release_session(slot, recency);
        }

        let Some(Some(held)) = self.sessions.get_mut(slot as usize) else {
            let group = SessionGroup::for_session(publisher.unwrap_or(self.table.main()), name);
            return self.insert(slot, bytes, &group, recency);
        };
        if held.bytes != bytes {
            self.table.adjust_buffer_usage(&held.group, 0, bytes as i64 - held.bytes as i64);
            held.bytes = bytes;
        }

        if self.heads.contains_key(&(held.filed, held.group.key())) {
            let group = held.group.clone();
            self.publish_oldest_tick(&group, recency);
        }
    }

    fn insert(&mut self, slot: u32, bytes: usize, group: &SessionGroup, recency: &RecencyList) {
        let index = slot as usize;
        let filed = recency.tick_of_slot(slot);
        if index >= self.sessions.len() {
            self.sessions.resize_with(index + 1, || None);
        }
        self.sessions[index] = Some(HeldSession { group: group.clone(), filed, bytes });
        self.order.insert(FiledSession { key: group.key(), filed, slot });
        self.publish_oldest_tick(group, recency);
        self.table.adjust_buffer_usage(group, 1, bytes as i64);
    }

    pub(super) fn remove(&mut self, slot: u32, recency: &RecencyList) {
        self.stages.remove(slot);
        self.publish_oldest_tick_per_stage();
        self.release_session(slot, recency);
    }

    pub(super) fn set_clock(&mut self, unix_seconds: u32) {
        self.stages.set_clock(unix_seconds);
    }

    /// Calls [`StageLists::check_abandoned`], and publishes the change.
    pub(super) fn check_abandoned(&mut self, slot: u32, recency: &RecencyList, is_abandoned: impl FnOnce(u32) -> bool) {
        if self.stages.check_abandoned(slot, is_abandoned)
            && let Some(group) = self.group(slot).cloned()
        {
            self.publish_oldest_tick_per_stage();
            self.publish_oldest_tick(&group, recency);
        }
    }

    /// Publishes the oldest session of each stage that can yield to another.
    fn publish_oldest_tick_per_stage(&self) {
        for stage in [SessionStage::Ended, SessionStage::Open] {
            let published = self.table.oldest_sessions_in_stage(stage);
            let oldest = self.stages.oldest_session_in_stage(stage).map(|(tick, _)| (tick, stage));
            if published.oldest_on_core(self.core) != oldest {
                published.replace_for_core(self.core, self.cores, oldest);
            }
        }
    }

    /// Takes a session away from its principal.
    fn release_session(&mut self, slot: u32, recency: &RecencyList) {
        let Some(held) = self.sessions.get_mut(slot as usize).and_then(Option::take) else { return };
        self.table.adjust_buffer_usage(&held.group, -1, -(held.bytes as i64));
        self.order.remove(&FiledSession { key: held.group.key(), filed: held.filed, slot });
        self.publish_oldest_tick(&held.group, recency);
    }

    /// Returns a group's sessions with the ticks under which they are filed, lowest first.
    fn sessions_by_tick(&self, key: u64) -> impl Iterator<Item = (u64, u32)> {
        let first = FiledSession { key, filed: 0, slot: 0 };
        let last = FiledSession { key, filed: u64::MAX, slot: u32::MAX };
        self.order.range(first..=last).map(|session| (session.filed, session.slot))
    }

    /// Files a group's sessions again until the first has its current tick, and publishes that tick.
    fn publish_oldest_tick(&mut self, group: &SessionGroup, recency: &RecencyList) {
        let key = group.key();
        let head = loop {
            let head = self.sessions_by_tick(key).next();
            let Some((filed, slot)) = head.filter(|(filed, slot)| *filed != recency.tick_of_slot(*slot)) else {
                break head;
            };
            self.order.remove(&FiledSession { key, filed, slot });
            self.order.insert(FiledSession { key, filed: recency.tick_of_slot(slot), slot });
            if let Some(held) = &mut self.sessions[slot as usize] {
                held.filed = recency.tick_of_slot(slot);
            }
        };
        let oldest = head.map(|(tick, slot)| (tick, self.stages.stage_of_session(slot)));
        let previous = group.oldest().replace_for_core(self.core, self.cores, oldest);
        if let Some(previous) = previous {
            self.heads.remove(&(previous, key));
        }
        self.heads.extend(head.map(|(tick, slot)| ((tick, key), slot)));

        if group.kind == SessionKind::Live {
            if let Some(previous) = previous {
                self.live_heads.remove(&(previous, key));
            }
            self.live_heads.extend(head.map(|(tick, _)| (tick, key)));
            let oldest = self.live_heads.first().map(|(tick, _)| (*tick, SessionStage::Open));
            if self.table.oldest_live_sessions().oldest_on_core(self.core) != oldest {
                self.table.oldest_live_sessions().replace_for_core(self.core, self.cores, oldest);
            }
        }
    }

    /// Returns the slot of a head, or of a stage's oldest session, that has this tick.
    pub(super) fn eviction_candidate_with_tick(&self, tick: u64) -> Option<u32> {
        let head = self.heads.range((tick, 0)..=(tick, u64::MAX)).next().map(|(_, slot)| *slot);
        let mut oldest = SessionStage::ALL.into_iter().filter_map(|stage| self.stages.oldest_session_in_stage(stage));
        head.or_else(|| oldest.find(|(own, _)| *own == tick).map(|(_, slot)| slot))
    }

    /// Returns the tick and slot of a group's least recently written session other than `except`.
    pub(super) fn oldest_session_of_group(
        &self,
        key: u64,
        except: Option<u32>,
        recency: &RecencyList,
    ) -> Option<(u64, u32)> {
        let mut oldest: Option<(u64, u32)> = None;
        for (filed, slot) in self.sessions_by_tick(key).filter(|(_, slot)| Some(*slot) != except) {
            if oldest.is_some_and(|(tick, _)| tick <= filed) {
                break;
            }
            oldest = oldest.into_iter().chain([(recency.tick_of_slot(slot), slot)]).min();
        }
        oldest
    }
}
