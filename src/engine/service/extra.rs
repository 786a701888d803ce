//! Inter-core messages that are not variants of a protocol's released message type.
//!
//! A released enum such as `RelayMail` cannot gain variants. A protocol therefore keeps newer messages in a private
//! enum and sends them as [`ExtraMail`]. They travel in the same queues as released messages, so the order of both
//! kinds is preserved.

use std::any::Any;
use std::fmt;
use std::panic::{RefUnwindSafe, UnwindSafe};

use super::{Group, Mail};

/// A message of a crate-private type. The gateway passes it to the protocol that has its backpressure group.
pub struct ExtraMail {
    group: Group,
    weight: usize,
    message: Box<dyn Any + Send + Sync>,
}

// The trait object hides these auto traits. Nothing can reach the message until `open` consumes it.
impl UnwindSafe for ExtraMail {}
impl RefUnwindSafe for ExtraMail {}

impl ExtraMail {
    pub(crate) fn new(message: impl Mail + Sync) -> Self {
        Self { group: message.group(), weight: message.weight(), message: Box::new(message) }
    }

    /// Returns the message, or `None` if it is not an `M`, which is a bug in the sender.
    pub(crate) fn open<M: Mail>(self) -> Option<M> {
        let message = self.message.downcast().ok();
        debug_assert!(message.is_some(), "a protocol has one type of extra messages");
        message.map(|message| *message)
    }
}

impl Mail for ExtraMail {
    fn weight(&self) -> usize {
        self.weight
    }

    fn group(&self) -> Group {
        self.group
    }
}

impl fmt::Debug for ExtraMail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ExtraMail").field("group", &self.group).field("weight", &self.weight).finish_non_exhaustive()
    }
}

/// How to send an [`ExtraMail`]. Each variant has the rules of the `Post::mail_…` method with the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ExtraLane {
    Ingest,
    Fanout,
    IngestReserved,
    FanoutReserved,
}

/// An entry of an inter-core queue.
#[derive(Debug)]
pub(crate) enum AnyMail<M> {
    Released(M),
    Extra(ExtraMail),
}

impl<M: Mail> Mail for AnyMail<M> {
    fn weight(&self) -> usize {
        match self {
            Self::Released(mail) => mail.weight(),
            Self::Extra(mail) => mail.weight(),
        }
    }

    fn group(&self) -> Group {
        match self {
            Self::Released(mail) => mail.group(),
            Self::Extra(mail) => mail.group(),
        }
    }
}
