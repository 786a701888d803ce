//! The interface between the engine and the protocols.
//!
//! The engine calls a [`Service`] when something happens, such as a request or a timeout. The service acts on
//! connections through an [`Outbox`] and sends messages to other cores through a [`Post`]. The interface exposes no
//! `mio` types, sockets or system clock.
//!
//! Each core has one service and calls it from one thread, so a service needs no synchronization. Services on different
//! cores share data by sending messages.
//!
//! The module documentation in `protocol/mod.rs` lists the rules of this interface and the tests that check them. For a
//! small example, see `DemoService` in `engine/tests/demo_service.rs`.

pub(crate) mod audience_size;
mod backpressure;
mod callbacks;
mod client_policy;
mod mail;
mod outbox;
mod survey;
mod transports;

use std::fmt;

use crate::base::slab::slab_key;

pub use backpressure::Group;
pub(crate) use backpressure::{Admits, GROUPS, UnprocessedBytes};
pub use callbacks::{Flow, HttpError, LateInput, Message, MovedState, ResponseContext, Service, Verdict, Work};
pub(crate) use client_policy::ClientPolicy;
pub(crate) use mail::SendLane;
pub use mail::{Mail, Post};
pub(crate) use outbox::{OUTPUT_BUFFERS, Outbox, OutputBuffer, Pushed, Run, Unsent};
pub use survey::ClientIdentity;
pub(crate) use survey::{ClientReport, ConnectionFacts, DisconnectRecord, SlowOutcome, Survey};
pub(crate) use transports::{EventStreamOpen, Liveness, WebSocketClose, WebSocketRules, WebSocketUpgrade};

pub(crate) use crate::ops::metrics::ConnectionKind;
pub use crate::ops::metrics::Ending;
pub use crate::wire::http1::response_value::Response;
pub(crate) use crate::wire::websocket::Payload;

/// Identifies a connection on one core. The generation ensures that an old id never matches a newer connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ConnId {
    /// Index in the core's connection table.
    pub(crate) slot: u32,
    /// Number of connections that used this slot before.
    pub(crate) generation: u32,
}

slab_key!(ConnId);

/// Identifies an event loop thread (*core*). Cores are numbered from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct CoreId(pub u16);

/// Identifies a connection uniquely within the process, as shown in the log and the admin API.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ConnName(pub CoreId, pub ConnId);

impl fmt::Display for ConnName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(core, id) = self;
        write!(f, "{}-{}-{}", core.0, id.slot, id.generation)
    }
}

impl CoreId {
    /// The sender of messages that come from a thread other than a core, such as a database thread.
    pub(crate) const OUTSIDE: Self = Self(u16::MAX);
}
