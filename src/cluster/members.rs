//! The relays of the cluster, as their records show them.
//!
//! Silence is counted in this relay's own heartbeats that have come back, not in seconds. An outage of NATS or a pause
//! of this process therefore makes no other relay look dead.
//!
//! Heartbeats also report each relay's cell map. A map is *settled* in the cluster once the latest heartbeats of all
//! members say so. That includes this relay's own, so it has then read the `Join` of every relay that could have missed
//! the map. `node/map_standing.rs` covers the relays that join or return later.

use std::collections::BTreeMap;

use super::record::ReportedMap;
use crate::base::excerpt::excerpt;
use crate::ops::cell_report::{UnsettledReason, UnsettledRelay};
use crate::ops::health::MemberStatus;

/// A relay is declared gone after more than this many heartbeats without a record from it.
///
/// That takes about 7 s. No commands are routed to the relay until it recovers.
const SILENT_BEATS_MAX: u32 = 6;
/// A relay that reported no map keeps the cluster unsettled for this long after it was declared gone. Its release may
/// be too old to notice a move when it returns.
const SILENT_WITHOUT_MAP_MS: u64 = 5 * 60_000;

/// What a member's latest `Join` or heartbeat says about its cell map.
#[derive(Clone, Copy, Default)]
pub(super) enum MemberMap {
    /// No heartbeat has followed its `Join` yet.
    #[default]
    Unknown,
    None,
    Reported(ReportedMap),
}

impl MemberMap {
    fn reported(self) -> Option<ReportedMap> {
        if let Self::Reported(map) = self { Some(map) } else { None }
    }

    /// Returns why the member has not settled on the map with this fingerprint.
    fn find_obstacle(self, fingerprint: u64) -> Option<UnsettledReason> {
        match self {
            Self::Unknown => Some(UnsettledReason::NotReady),
            Self::None => Some(UnsettledReason::NoMap),
            Self::Reported(map) if map.fingerprint != fingerprint => Some(UnsettledReason::OtherMap),
            Self::Reported(map) if map.is_unconfirmed => Some(UnsettledReason::NotReady),
            Self::Reported(map) => (!map.is_settled).then_some(UnsettledReason::Applying),
        }
    }
}

#[derive(Default)]
struct ClusterMember {
    id: String,
    lag_ms: u64,
    silent_beats: u32,
    /// Whether this relay has seen all of the member's claims.
    has_announced: bool,
    map: MemberMap,
}

#[derive(Default)]
pub(super) struct MemberTable {
    members: BTreeMap<u64, ClusterMember>,
    /// By id, the stream time until which a silent relay without a map counts as unsettled.
    silent_without_map: BTreeMap<String, u64>,
}

impl MemberTable {
    pub(super) fn on_record(&mut self, instance: u64) {
        self.members.entry(instance).or_default().silent_beats = 0;
    }

    pub(super) fn on_heartbeat(&mut self, instance: u64, id: &str, lag_ms: u64, map: MemberMap) {
        let member = self.members.entry(instance).or_default();
        member.id = excerpt(id);
        member.lag_ms = lag_ms;
        member.map = map;
        self.silent_without_map.remove(&member.id);
    }

    pub(super) fn on_claims_announced(&mut self, instance: u64) {
        self.members.entry(instance).or_default().has_announced = true;
    }

    /// Removes a member at the stream time `now_ms`. `is_silent` is false if it has left by itself.
    pub(super) fn remove(&mut self, instance: u64, is_silent: bool, now_ms: u64) {
        self.silent_without_map.retain(|_, until_ms| *until_ms > now_ms);
        if let Some(ClusterMember { id, map: MemberMap::None, .. }) = self.members.remove(&instance)
            && is_silent
            && self.members.values().all(|member| member.id != id)
        {
            self.silent_without_map.insert(id, now_ms.saturating_add(SILENT_WITHOUT_MAP_MS));
        }
    }

    /// Returns the maps with which the members other than `local` serve clients.
    pub(super) fn maps_of_other_serving_members(&self, local: u64) -> impl Iterator<Item = ReportedMap> {
        let others = self.members.iter().filter(move |(instance, _)| **instance != local);
        others.filter_map(|(_, member)| member.map.reported()).filter(|map| !map.is_unconfirmed)
    }

    /// Returns whether any member's map marks a key as moving out of the cell.
    pub(super) fn is_key_leaving(&self) -> bool {
        self.members.values().filter_map(|member| member.map.reported()).any(|map| map.has_leaving_key)
    }

    /// Lists the relays that have not settled on the map with this fingerprint at the stream time `now_ms`.
    pub(super) fn find_unsettled(&self, fingerprint: u64, now_ms: u64) -> Vec<UnsettledRelay> {
        let members = self.members.iter().filter_map(|(instance, member)| {
            let reason = member.map.find_obstacle(fingerprint)?;
            let relay = if member.id.is_empty() { format!("{instance:016x}") } else { member.id.clone() };
            Some(UnsettledRelay { relay, reason })
        });
        let silent = self.silent_without_map.iter().filter(|(_, until_ms)| **until_ms > now_ms);
        let silent = silent.map(|(id, _)| UnsettledRelay { relay: id.clone(), reason: UnsettledReason::Silent });
        members.chain(silent).collect()
    }

    pub(super) fn contains(&self, instance: u64) -> bool {
        self.members.contains_key(&instance)
    }

    /// Returns whether every member has listed its agents. Until then, a newly started relay delays commands and roster
    /// requests, so a silent member delays them until it is declared gone.
    pub(super) fn have_all_announced_claims(&self) -> bool {
        self.members.values().all(|member| member.has_announced)
    }

    /// Counts one of this relay's heartbeats. Returns the members that have been silent for too long.
    pub(super) fn count_missed_heartbeats(&mut self) -> impl Iterator<Item = (u64, &str)> {
        self.members.iter_mut().filter_map(|(instance, member)| {
            member.silent_beats += 1;
            (member.silent_beats > SILENT_BEATS_MAX).then_some((*instance, member.id.as_str()))
        })
    }

    /// Lists the members. `local` is this relay, whose pending writes have waited for `waited_ms`.
    pub(super) fn status(&self, local: u64, waited_ms: u64) -> Vec<MemberStatus> {
        let status = |(&instance, member): (&u64, &ClusterMember)| {
            let overdue_ms =
                if instance == local { waited_ms } else { u64::from(member.silent_beats.saturating_sub(2)) * 1000 };
            MemberStatus {
                instance: format!("{instance:016x}"),
                id: member.id.clone(),
                local: instance == local,
                lag_ms: member.lag_ms.max(overdue_ms),
            }
        };
        self.members.iter().map(status).collect()
    }
}
