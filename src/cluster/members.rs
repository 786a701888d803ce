//! The relays of the cluster, as their records show them.
//!
//! Silence is counted in this relay's own heartbeats that have come back, not in seconds. An outage of NATS or a pause
//! of this process therefore makes no other relay look dead.

use std::collections::BTreeMap;

use crate::base::excerpt::excerpt;
use crate::ops::health::MemberStatus;

/// A relay is declared gone after more than this many heartbeats without a record from it.
///
/// That takes about 7 s. No commands are routed to the relay until it recovers.
const SILENT_BEATS_MAX: u32 = 6;

#[derive(Default)]
struct ClusterMember {
    id: String,
    lag_ms: u64,
    silent_beats: u32,
    /// Whether this relay has seen all of the member's claims.
    has_announced: bool,
    /// Whether its heartbeats show a version that cannot erase a session.
    is_older: bool,
}

#[derive(Default)]
pub(super) struct MemberTable {
    members: BTreeMap<u64, ClusterMember>,
}

impl MemberTable {
    pub(super) fn on_record(&mut self, instance: u64) {
        self.members.entry(instance).or_default().silent_beats = 0;
    }

    pub(super) fn on_heartbeat(&mut self, instance: u64, id: &str, lag_ms: u64, is_older: bool) {
        let member = self.members.entry(instance).or_default();
        member.id = excerpt(id);
        member.lag_ms = lag_ms;
        member.is_older = is_older;
    }

    /// Returns the id of a member that cannot erase a session.
    pub(super) fn find_older_member(&self) -> Option<String> {
        self.members.values().find(|member| member.is_older).map(|member| member.id.clone())
    }

    pub(super) fn on_claims_announced(&mut self, instance: u64) {
        self.members.entry(instance).or_default().has_announced = true;
    }

    pub(super) fn remove(&mut self, instance: u64) {
        self.members.remove(&instance);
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
