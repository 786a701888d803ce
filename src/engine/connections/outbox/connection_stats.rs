//! Implements [`Survey`], which reports a core's connections to the admin API.

use std::time::Duration;

use crate::base::time::Now;
use crate::engine::connections::outbox::Context;
use crate::engine::service::{ConnId, ConnectionFacts, DisconnectRecord, Mail, SlowOutcome, Survey};

impl<M: Mail> Survey for Context<M> {
    fn slots(&self) -> u32 {
        self.connections.slot_count()
    }

    fn in_slot(&self, slot: u32) -> Option<ConnId> {
        self.connections.id_in_slot(slot)
    }

    fn facts(&self, id: ConnId) -> Option<ConnectionFacts> {
        let conn = self.connections.get(id).filter(|conn| conn.close_state.is_open())?;
        let now = self.resources.clock.now();
        let since = |then: Now| Duration::from_millis(now.0.saturating_sub(then.0));
        let details = self.resources.log.get(id);
        let queued_bytes = conn.queue.bytes();
        Some(ConnectionFacts {
            kind: conn.kind(),
            age: details.map_or(Duration::ZERO, |details| since(details.opened)),
            bytes_in: details.map_or(0, |details| details.bytes_in),
            bytes_out: details.map_or(0, |details| details.bytes_out),
            queued_bytes,
            backlog_bytes: conn.queue.backlog_bytes(),
            lag: if queued_bytes == 0 { Duration::ZERO } else { since(conn.behind_since) },
            quiet: since(conn.progress_at),
        })
    }

    fn came_from(&self, id: ConnId) -> (Option<String>, Option<&str>) {
        let Some(details) = self.resources.log.get(id) else { return (None, None) };
        (details.peer.map(|peer| peer.to_string()), Some(&*details.request).filter(|request| !request.is_empty()))
    }

    fn slow_consumers(&self) -> Vec<(&DisconnectRecord, SlowOutcome)> {
        self.resources.slow_consumers.list()
    }
}
