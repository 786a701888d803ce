//! A simulated core's [`Survey`]. It reports what the engine does if it records no connection details.

use std::time::Duration;

use super::outbox::SimOutbox;
use super::socket::SocketKind;
use crate::engine::service::{ConnId, ConnectionFacts, ConnectionKind, DisconnectRecord, SlowOutcome, Survey};

impl<M> Survey for SimOutbox<M> {
    fn slots(&self) -> u32 {
        self.sockets.last_key_value().map_or(0, |(conn, _)| conn.slot + 1)
    }

    fn in_slot(&self, slot: u32) -> Option<ConnId> {
        self.sockets.keys().copied().find(|conn| conn.slot == slot)
    }

    /// The simulation does not time its write queues, so `lag` and `quiet` are zero.
    fn facts(&self, conn: ConnId) -> Option<ConnectionFacts> {
        let socket = self.sockets.get(&conn).filter(|socket| !socket.is_closing())?;
        Some(ConnectionFacts {
            kind: match socket.kind {
                SocketKind::Http => ConnectionKind::Http,
                SocketKind::Stream => ConnectionKind::EventStream,
                SocketKind::WebSocket => ConnectionKind::WebSocket,
            },
            age: Duration::ZERO,
            bytes_in: 0,
            bytes_out: 0,
            queued_bytes: socket.queued,
            backlog_bytes: 0,
            lag: Duration::ZERO,
            quiet: Duration::ZERO,
        })
    }

    fn came_from(&self, _conn: ConnId) -> (Option<String>, Option<&str>) {
        (None, None)
    }

    /// Only the admin API reads this list. A test reads a socket's `ending` and `client` instead.
    fn slow_consumers(&self) -> Vec<(&DisconnectRecord, SlowOutcome)> {
        Vec::new()
    }
}
