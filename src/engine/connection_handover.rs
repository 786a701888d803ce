//! The connections that are on their way from one core to another, and the limit on how many follow one session.

use std::sync::atomic::{AtomicU8, Ordering};

use mio::net::TcpStream;

use crate::engine::connection::Connection;
use crate::engine::connections::log::MovedRecord;
use crate::engine::service::{ConnName, MovedState};

/// The most open connections that have been moved with the same key. Further moves are refused, so that a popular
/// session's clients are not all served by its owner.
const MOVED_PER_KEY_MAX: u8 = 4;

/// A connection for another core. It already counts towards a core's load and the connection limit.
#[derive(Debug)]
pub(super) enum Handover {
    /// A new socket, for a less loaded core.
    Accepted(TcpStream),
    Moved(Box<MovedConnection>),
}

/// A connection that its service has asked to move (`core/migration.rs`).
#[derive(Debug)]
pub(super) struct MovedConnection {
    pub(super) conn: Connection,
    pub(super) previous_name: ConnName,
    pub(super) record: MovedRecord,
    /// Whether publishes may be waiting for its request (`connections/publish_ordering/mod.rs`).
    pub(super) is_stream_request: bool,
    pub(super) state: MovedState,
}

/// Counts the moved connections that are open, by key.
#[derive(Debug)]
pub(super) struct MovedConnectionCounts(Box<[AtomicU8]>);

impl MovedConnectionCounts {
    /// Creates the counts for a process. With one core, no move is allowed.
    pub(super) fn new(cores: usize) -> Self {
        let keys = if cores > 1 { 1 << u16::BITS } else { 0 };
        Self((0..keys).map(|_| AtomicU8::new(0)).collect())
    }

    /// Counts one more connection for `key`. Returns false if the key is at its limit.
    pub(super) fn try_increment(&self, key: u16) -> bool {
        let add = |count| (count < MOVED_PER_KEY_MAX).then_some(count + 1);
        let count = self.0.get(usize::from(key));
        count.is_some_and(|count| count.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).is_ok())
    }

    pub(super) fn decrement(&self, key: u16) {
        if let Some(count) = self.0.get(usize::from(key)) {
            count.fetch_sub(1, Ordering::Relaxed);
        }
    }
}
