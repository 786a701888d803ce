//! What the log and the admin API report about a connection's client.

use std::net::IpAddr;
use std::sync::Arc;

use tracing::field::{DisplayValue, display};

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
    /// The relay has disconnected the consumer.
    Disconnected,
}
