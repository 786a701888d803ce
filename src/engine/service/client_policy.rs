//! The rules that keep one client's connection from costing other clients.

/// What a connection may cost other clients. The default applies to a client without a principal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientPolicy {
    /// Whether the connection's write queue may cause backpressure.
    pub(crate) slows_publishers: bool,
    /// Whether the connection counts towards the anonymous clients' half of the memory limits.
    pub(crate) is_anonymous: bool,
}

impl Default for ClientPolicy {
    fn default() -> Self {
        Self { slows_publishers: true, is_anonymous: false }
    }
}

/// A client's standing when memory for output is short.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::engine) enum ClientClass {
    /// A client that may cause backpressure.
    Trusted,
    /// A client with a token that causes no backpressure.
    Limited,
    Anonymous,
}

impl ClientPolicy {
    pub(in crate::engine) const fn class(self) -> ClientClass {
        if self.is_anonymous {
            ClientClass::Anonymous
        } else if self.slows_publishers {
            ClientClass::Trusted
        } else {
            ClientClass::Limited
        }
    }
}
