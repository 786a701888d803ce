//! Lists this core's sessions by their recent events per second, for the admin API.

use std::cmp::Reverse;
use std::ops::ControlFlow;

use super::Owner;
use super::admin_json::session_json_fields;
use crate::base::excerpt::excerpt;
use crate::base::time::Now;
use crate::protocol::SessionRateQuery;
use crate::relay::buffer::ScanOrder;
use crate::relay::directory::SessionId;
use crate::wire::json::value_at;

/// One query reads events for their `agent` until it has read this many bytes. The remaining rows name no agent.
const AGENT_SEARCH_BYTES: usize = 1 << 20;

impl Owner {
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
            *searched_bytes += event.raw.len();
            let object = str::from_utf8(event.raw).ok().and_then(|text| value_at(text, 0));
            agent = object.and_then(|object| object.member("agent")?.string()).map(|agent| excerpt(&agent));
            ControlFlow::Break(())
        });
        agent
    }
}
