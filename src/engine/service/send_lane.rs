//! The four ways to send an inter-core message, as a value.

use super::{CoreId, Post};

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
