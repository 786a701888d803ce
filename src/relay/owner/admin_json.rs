//! Serializes this core's sessions as JSON for the admin API.

use std::cmp::Reverse;
use std::ops::ControlFlow;

use super::Owner;
use crate::base::excerpt::excerpt;
use crate::base::time::Now;
use crate::engine::service::{ConnName, CoreId};
use crate::protocol::SessionRateQuery;
use crate::relay::buffer::{Marks, ScanOrder, SessionBuffer};
use crate::relay::directory::SessionId;
use crate::wire::json::{ObjectWriter, array, value_at};

/// One query reads events for their `agent` until it has read this many bytes. The remaining rows name no agent.
const AGENT_SEARCH_BYTES: usize = 1 << 20;
const CLAIMANTS_SHOWN: usize = 64;

impl Owner {
    /// Passes up to `count_max` sessions to `take`, most recently written first, until it returns false.
    pub(in crate::relay) fn list_sessions(&self, count_max: usize, take: &mut dyn FnMut(u64, &str, Vec<u8>) -> bool) {
        for (tick, name, buffer) in self.directory.sessions_newest_first().take(count_max) {
            if !take(tick, name, session_json_fields(self.core, name, Some(buffer)).finish()) {
                break;
            }
        }
    }

    /// Describes one session with its eviction count and claimants, even if the session has been evicted.
    pub(in crate::relay) fn describe_session(&self, name: &str) -> Option<Vec<u8>> {
        let claimants = self.commands.claimants(name);
        let buffer = self.directory.session(name).and_then(|id| self.directory.buffer(id));
        let marks = buffer.map(SessionBuffer::marks).or_else(|| self.directory.tombstone(name));
        if marks.is_none() && claimants.is_empty() {
            return None;
        }

        let mut members = session_json_fields(self.core, name, buffer);
        members.number("evicted", marks.map_or(0, Marks::eviction_count));

        let claimants = claimants.iter().take(CLAIMANTS_SHOWN).map(|claimant| {
            let (core, conn) = claimant.at;
            let mut members = ObjectWriter::with_capacity(64);
            members.string("id", &ConnName(core, conn).to_string());
            if let Some(control) = claimant.control.as_str() {
                members.raw("control", control.as_bytes());
            }
            members.finish()
        });
        members.raw("claimants", &array(claimants));

        Some(members.finish())
    }

    /// See [`Protocol::busiest_sessions`](crate::protocol::Protocol::busiest_sessions).
    ///
    /// The rate is a moving average (`base/recent_rate.rs`). It includes duplicates, but not refused events. In a
    /// cluster, it includes the events of all relays, except those read while this one was starting.
    pub(in crate::relay) fn list_busiest_sessions(
        &self,
        query: &SessionRateQuery<'_>,
        now: Now,
        take: &mut dyn FnMut(u64, Vec<u8>),
    ) -> bool {
        let active = self.directory.active_sessions(query.slots.clone(), now);
        let mut active: Vec<_> = active.filter(|(_, _, name)| name.contains(query.text)).collect();
        active.sort_unstable_by_key(|(rate, ..)| Reverse(*rate));

        let mut searched_bytes = 0;
        for (rate, id, name) in active.into_iter().take(query.limit) {
            let mut members = session_json_fields(self.core, name, self.directory.buffer(id));
            members.number("events_per_second", rate);
            if searched_bytes < AGENT_SEARCH_BYTES {
                members.optional("agent", self.agent_of_highest_event(id, &mut searched_bytes).as_deref());
            }
            take(rate, members.finish());
        }

        self.directory.has_slot(query.slots.end)
    }

    /// Reads the agent from the buffered event with the highest position, because a session stores only a hash of it.
    fn agent_of_highest_event(&self, id: SessionId, searched_bytes: &mut usize) -> Option<String> {
        let mut agent = None;
        let _stopped = self.directory.scan_session_events(id, ScanOrder::Before(None), &mut |event| {
            *searched_bytes += event.raw.len().max(event.read_bytes);
            let object = str::from_utf8(event.raw).ok().and_then(|text| value_at(text, 0));
            agent = object.and_then(|object| object.member("agent")?.string()).map(|agent| excerpt(&agent));
            ControlFlow::Break(())
        });
        agent
    }
}

fn session_json_fields(core: CoreId, name: &str, buffer: Option<&SessionBuffer>) -> ObjectWriter {
    let mut members = ObjectWriter::with_capacity(128 + name.len());
    members.string("session", name);
    members.number("core", u64::from(core.0));
    members.number("events", buffer.map_or(0, SessionBuffer::len) as u64);
    members.number("bytes", buffer.map_or(0, SessionBuffer::held_bytes) as u64);
    let ends = [("lowest", SessionBuffer::earliest as fn(&SessionBuffer) -> _), ("highest", SessionBuffer::highest)];
    for (member, end) in ends {
        members.optional(member, buffer.and_then(end).map(|position| position.to_string()).as_deref());
    }
    members
}
