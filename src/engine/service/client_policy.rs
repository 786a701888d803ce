//! The rules that keep one client's connection from costing other clients.

/// What a connection may cost other clients, and its standing when memory is short.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ClientPolicy {
    /// The connection's write queue may cause backpressure. This also applies to a client without a principal.
    #[default]
    Trusted,
    /// The client has a token, but causes no backpressure.
    Limited,
    /// The client causes no backpressure, and counts towards the anonymous clients' half of the memory limits.
    Anonymous,
}

impl ClientPolicy {
    #[inline]
    pub(in crate::engine) const fn slows_publishers(self) -> bool {
        matches!(self, Self::Trusted)
    }

    #[inline]
    pub(in crate::engine) const fn is_anonymous(self) -> bool {
        matches!(self, Self::Anonymous)
    }
}
