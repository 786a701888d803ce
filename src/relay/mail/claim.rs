//! What travels of claims (§6.2): a claim that begins or ends with an event, and who claims.

use std::sync::Arc;

use crate::engine::service::{ConnId, CoreId};
use crate::relay::event::loose;
use crate::wire::json::{self, Value};

/// `capabilities.control` of a hello as written; one text, however many claims refer to it. Read when a command comes,
/// which is seldom.
#[derive(Debug, Clone, Default)]
pub struct Control(Option<Arc<str>>);

impl Control {
    /// What a connection declared, as written; `None`: nothing.
    #[must_use]
    pub fn new(declared: Option<&str>) -> Self {
        Self(declared.map(Arc::from))
    }

    /// The text.
    #[must_use]
    pub fn as_str(&self) -> Option<&str> {
        self.0.as_deref()
    }

    /// Returns the declared `accepts` member.
    #[must_use]
    pub fn declared_accepts(&self) -> Option<Value<'_>> {
        json::value_at(self.as_str()?, 0)?.member("accepts")
    }

    /// Returns whether the claimant takes commands of this type. One that declares no `accepts` takes all of them.
    #[must_use]
    pub fn accepts(&self, kind: &str) -> bool {
        let Some(declared) = self.declared_accepts().filter(|accepts| loose::is_truthy(*accepts)) else { return true };
        match declared.string() {
            Some(list) => list.contains(kind),
            None => declared.elements().any(|declared| declared.string().as_deref() == Some(kind)),
        }
    }
}

/// A claim that an event of a batch makes or ends.
#[derive(Debug, Clone)]
pub struct ClaimNote {
    /// Index of the event in its batch.
    pub event: u32,
    /// The claiming connection, on the core the batch comes from.
    pub conn: ConnId,
    /// The claim on the session of this name begins, of a connection that declared this; `None`: it ends.
    pub begins: Option<(Arc<str>, Control)>,
}

/// Who claims a session, as its owner knows it.
#[derive(Debug, Clone)]
pub struct Claimant {
    /// Core and connection.
    pub at: (CoreId, ConnId),
    /// What it declared of control.
    pub control: Control,
}

impl PartialEq for Claimant {
    fn eq(&self, other: &Self) -> bool {
        self.at == other.at
    }
}

impl Eq for Claimant {}
