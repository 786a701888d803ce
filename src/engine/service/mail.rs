//! The messages between cores, and the ways to send them.

use super::{Admits, CoreId, Group, Outbox};

/// A message between cores.
pub trait Mail: Send + 'static {
    /// Returns the bytes of memory that the message holds, for the queue's size limit. Called once, when the message is
    /// sent.
    fn weight(&self) -> usize;

    /// Returns the backpressure group that the message counts towards.
    fn group(&self) -> Group;
}

/// Gives a service its [`Outbox`] and lets it send messages of type `M` to other cores. The two are separate traits, so
/// that the gateway can wrap a protocol's messages without intercepting its socket writes.
pub trait Post<M> {
    /// Returns the outbox, for operations on connections.
    fn outbox(&mut self) -> &mut dyn Outbox;
    /// Returns the outbox, for queries.
    fn out(&self) -> &dyn Outbox;
    /// Sends client input to a core's ingest queue. First check [`Post::ingest_capacity`] in the same event loop
    /// iteration, and stop reading from the client if the queue is full. Must not be called after shutdown has closed
    /// the queue.
    fn mail_ingest(&mut self, to: CoreId, mail: M);
    /// Sends events for consumers to a core's fan-out queue, without blocking. Must not be called after shutdown has
    /// closed the queue.
    fn mail_fanout(&mut self, to: CoreId, mail: M);
    /// Sends a message to a core's ingest queue without a capacity check, even after shutdown has closed the queue. Use
    /// this only for a reply, or for a message of which a connection has at most one in flight.
    fn mail_ingest_reserved(&mut self, to: CoreId, mail: M);
    /// Sends a reply to a core's fan-out queue, even after shutdown has closed the queue.
    fn mail_fanout_reserved(&mut self, to: CoreId, mail: M);
    /// Returns which of the group's publishers may send to a core, given the unprocessed messages in its ingest queue.
    /// As with [`Outbox::admits`], the engine wakes this core when there may be more capacity.
    fn ingest_capacity(&self, to: CoreId, group: Group) -> Admits;
    /// Returns the most restrictive [`Post::ingest_capacity`] of all cores.
    fn least_ingest_capacity(&self, group: Group) -> Admits {
        let cores = (0..).map(CoreId).take(self.out().cores());
        cores.map(|core| self.ingest_capacity(core, group)).fold(Admits::Everything, Admits::min)
    }
}

/// How a message travels. Each variant has the rules of the `Post::mail_…` method with the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SendLane {
    Ingest,
    Fanout,
    IngestReserved,
    FanoutReserved,
}

impl SendLane {
    #[cfg(test)]
    pub(crate) const fn is_ingest(self) -> bool {
        matches!(self, Self::Ingest | Self::IngestReserved)
    }

    pub(crate) fn send<M>(self, out: &mut dyn Post<M>, to: CoreId, mail: M) {
        match self {
            Self::Ingest => out.mail_ingest(to, mail),
            Self::Fanout => out.mail_fanout(to, mail),
            Self::IngestReserved => out.mail_ingest_reserved(to, mail),
            Self::FanoutReserved => out.mail_fanout_reserved(to, mail),
        }
    }
}
