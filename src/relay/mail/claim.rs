//! The types that describe claims in inter-core messages (protocol §6.2).

use std::sync::Arc;

use crate::engine::service::{ConnId, CoreId};
use crate::relay::event::js_coercion;
use crate::wire::json::{self, Value};

/// The most claimants that one contested claim or command probes. Otherwise many publishers of one session would cause
/// work that grows with the square of their number.
pub(crate) const PROBED_CLAIMANTS_MAX: usize = 4;

/// What a hello says about commands for its client. All of the client's claims share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct ControlCapabilities {
    /// The JSON text of `capabilities.control`. Commands are rare, so it is parsed again for each.
    declared: Option<Arc<str>>,
    /// The client's key, if its claims can be restored after a reconnect.
    client: Option<Arc<str>>,
}

impl ControlCapabilities {
    /// Wraps the declared JSON text, if any.
    #[must_use]
    pub(crate) fn new(declared: Option<&str>) -> Self {
        Self { declared: declared.map(Arc::from), client: None }
    }

    pub(crate) fn with_client(self, client: Option<&str>) -> Self {
        Self { client: client.map(Arc::from), ..self }
    }

    pub(crate) fn client_key(&self) -> Option<&str> {
        self.client.as_deref()
    }

    /// Returns the declared JSON text.
    #[must_use]
    pub(crate) fn as_str(&self) -> Option<&str> {
        self.declared.as_deref()
    }

    /// Returns the declared `accepts` member.
    #[must_use]
    pub(crate) fn declared_command_types(&self) -> Option<Value<'_>> {
        json::value_at(self.as_str()?, 0)?.member("accepts")
    }

    /// Returns whether the claimant takes commands of this type. One that declares no `accepts` takes all of them.
    #[must_use]
    pub(crate) fn accepts_command_type(&self, kind: &str) -> bool {
        let Some(declared) = self.declared_command_types().filter(|accepts| js_coercion::is_truthy(*accepts)) else {
            return true;
        };
        match declared.string() {
            Some(list) => list.contains(kind),
            None => declared.elements().any(|declared| declared.string().as_deref() == Some(kind)),
        }
    }
}

/// A claim that an event of a batch makes or ends.
#[derive(Debug, Clone)]
pub(crate) struct ClaimChange {
    /// Index of the event in its batch.
    pub event: u32,
    /// The claiming connection, on the core the batch comes from.
    pub conn: ConnId,
    /// The session and the client's capabilities if the claim begins, or `None` if it ends.
    pub(crate) begins: Option<(Arc<str>, ControlCapabilities)>,
}

/// A change to the claims on a session, anywhere in a cluster.
#[derive(Debug)]
pub(crate) struct ClusterClaimUpdate {
    pub(crate) session: Box<str>,
    /// The claimant's key, if it has one.
    pub(crate) client: Option<Box<str>>,
    /// Whether the session is claimed now.
    pub(crate) is_held: bool,
}

/// A connection that claims a session.
#[derive(Debug, Clone)]
pub(crate) struct Claimant {
    /// The connection and its core.
    pub at: (CoreId, ConnId),
    /// The client's declared command capabilities.
    pub control: ControlCapabilities,
}

impl PartialEq for Claimant {
    fn eq(&self, other: &Self) -> bool {
        self.at == other.at
    }
}

impl Eq for Claimant {}
