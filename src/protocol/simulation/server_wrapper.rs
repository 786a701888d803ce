//! Simulates a protocol inside [`LeasedProtocol`], as the server runs it without failover.

use super::machine::SimEngine;
use super::outbox::FANOUT;
use crate::engine::service::CoreId;
use crate::limits::Limits;
use crate::protocol::leased_protocol::{Leasable, LeaseTermMail, LeasedProtocol};

pub(crate) type WrappedEngine<P> = SimEngine<LeasedProtocol<P>>;

impl<P: Leasable> WrappedEngine<P> {
    pub(crate) fn wrapping(cores: usize, limits: &Limits, protocol: impl Fn(CoreId) -> P) -> Self {
        Self::new(cores, limits, |_| {}, |core| LeasedProtocol::Always(protocol(core)))
    }

    pub(crate) fn protocol(&self, core: usize) -> &P {
        let LeasedProtocol::Always(protocol) = &self.cores[core].protocol else { panic!("the core has no protocol") };
        protocol
    }

    pub(crate) fn protocol_mut(&mut self, core: usize) -> &mut P {
        let LeasedProtocol::Always(protocol) = &mut self.cores[core].protocol else {
            panic!("the core has no protocol")
        };
        protocol
    }

    /// Returns every core's protocol.
    pub(crate) fn protocols(&self) -> impl Iterator<Item = &P> {
        (0..self.cores.len()).map(|core| self.protocol(core))
    }

    /// Sends a message from the protocol's database thread.
    pub(crate) fn post_from_database(&mut self, to: CoreId, mail: P::Mail) {
        self.post_from_background(usize::from(to.0), FANOUT, LeaseTermMail { term: None, mail });
    }
}
