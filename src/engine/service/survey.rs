//! What the log and the admin API report about connections and their clients.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tracing::field::{DisplayValue, display};

use super::{ConnId, ConnectionKind, Ending};

/// A client's identity, as declared by the client.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClientIdentity {
    /// The name of the client's agent.
    pub agent: Option<String>,
    /// The filter that the client subscribed with.
    pub filter: Option<String>,
}

/// Statistics of an open connection.
#[derive(Debug, Clone, Copy)]
pub struct ConnectionFacts {
    /// The connection's transport: HTTP, SSE or WebSocket.
    pub kind: ConnectionKind,
    /// Time since the connection was accepted. `age`, `bytes_in` and `bytes_out` are 0 unless the engine records
    /// connection details.
    pub(crate) age: Duration,
    /// Bytes read from the socket.
    pub(crate) bytes_in: u64,
    /// Bytes written to the socket.
    pub(crate) bytes_out: u64,
    /// Bytes in the write queue.
    pub(crate) queued_bytes: usize,
    /// Queued bytes that are stored in the connection's private buffer instead of in shared blocks.
    pub(crate) backlog_bytes: usize,
    /// How long the write queue has been continuously non-empty.
    pub(crate) lag: Duration,
    /// Time since the socket last accepted data, or since data was added to the empty queue if that is more recent.
    pub quiet: Duration,
}

/// A record of a connection that the relay disconnected, with its state at that moment.
#[derive(Debug, Clone)]
pub struct DisconnectRecord {
    /// The id of the closed connection.
    pub conn: ConnId,
    /// The time of the disconnect.
    pub at: SystemTime,
    /// The peer's address.
    pub(crate) peer: Option<SocketAddr>,
    /// The connection's transport: HTTP, SSE or WebSocket.
    pub kind: ConnectionKind,
    /// The client's declared identity.
    pub identity: ClientIdentity,
    /// The sender of the connection's latest request.
    pub client: ClientReport,
    /// The reason for the disconnect.
    pub(crate) ending: Ending,
    /// Bytes that were in the write queue.
    pub(crate) queued_bytes: usize,
    /// How long the write queue had been continuously non-empty.
    pub(crate) lag: Duration,
    /// The value of [`ConnectionFacts::quiet`] at the disconnect.
    pub quiet: Duration,
}

/// Read access to a core's connections, for the admin API. Callers visit one slot at a time, so that they can spread a
/// long listing over several event loop iterations.
pub trait Survey {
    /// Returns the number of slots in the connection table, including unused ones.
    fn slots(&self) -> u32;
    /// Returns the connection in a slot, or `None` if the slot is unused.
    fn in_slot(&self, slot: u32) -> Option<ConnId>;
    /// Returns the statistics of an open connection.
    fn facts(&self, conn: ConnId) -> Option<ConnectionFacts>;
    /// Returns the peer's address, and the method and path of its last request. Both are `None` unless the engine
    /// records connection details.
    fn came_from(&self, conn: ConnId) -> (Option<String>, Option<&str>);
    /// Returns the consumers that have lost events and, if the engine records connection details, the most recent
    /// disconnects, in any order. The record of such a consumer has the time of its latest loss, and the state of its
    /// queue at the first.
    fn slow_consumers(&self) -> Vec<(&DisconnectRecord, SlowOutcome)>;
}

/// The sender of a connection's latest request.
#[derive(Debug, Clone, Default)]
pub struct ClientReport {
    /// The address that a trusted proxy has forwarded, or else the peer's.
    pub(crate) address: Option<IpAddr>,
    /// The name of the request's scoped token or JWT subject.
    pub(crate) principal: Option<Arc<str>>,
    /// Whether the connection has carried requests of other clients too. Known only if details are recorded.
    pub(crate) shares_connection: bool,
    /// The events that were dropped because the client read too slowly.
    pub(crate) dropped: u64,
}

impl ClientReport {
    pub(crate) fn address_for_log(&self) -> Option<DisplayValue<IpAddr>> {
        self.address.map(display)
    }
}

/// What has become of a slow consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SlowOutcome {
    /// The consumer has lost events, and is still connected.
    LostEvents,
    /// The consumer has lost events, and its connection has since ended for another reason.
    LostEventsAndLeft,
    /// The consumer has lost events, and the operator has since disconnected it.
    DisconnectedByOperator,
    /// The relay has disconnected the consumer.
    Disconnected,
}
