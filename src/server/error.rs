//! The error of an embedded relay, and the kinds of failure that its host can tell apart.

use std::error::Error;
use std::fmt;

use crate::engine::StartError;
use crate::store::StoreError;
use crate::store::leased::SqlError;

/// The reason why a relay did not start, or did not shut down cleanly.
///
/// The message may name a setting by its flag or variable: `--max-body` and `AEP_MAX_BODY` both mean `max-body`.
#[derive(Debug, Clone)]
pub struct ServerError {
    kind: ServerErrorKind,
    message: String,
}

/// The category of a [`ServerError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ServerErrorKind {
    /// A setting is unknown or invalid, or names an unusable configuration, key or certificate file, or a PostgreSQL
    /// server that cannot be verified.
    InvalidSetting,
    /// The main or the admin listener cannot bind its address, for example because the address is in use.
    Listen,
    /// The data directory, a database or the snapshot's path cannot be used at startup, for example because another
    /// relay has locked the directory.
    Storage,
    /// A thread of the relay panicked, or did not end at shutdown.
    Thread,
    /// The snapshot could not be written at shutdown.
    Snapshot,
    /// The drain exceeded `drain-time`, so the relay closed the remaining connections.
    DrainTimeout,
    /// Any other failure, such as a cluster that cannot be joined or a thread that cannot be started. A later version
    /// may give such a failure a more specific kind.
    Other,
}

impl ServerError {
    /// Returns the category of the failure. If a shutdown had several failures, the message lists them all, and this is
    /// the kind of the first.
    #[must_use]
    pub const fn kind(&self) -> ServerErrorKind {
        self.kind
    }

    pub(super) fn new(kind: ServerErrorKind, message: impl fmt::Display) -> Self {
        Self { kind, message: message.to_string() }
    }

    pub(super) fn invalid_setting(message: impl fmt::Display) -> Self {
        Self::new(ServerErrorKind::InvalidSetting, message)
    }

    pub(super) fn storage(message: impl fmt::Display) -> Self {
        Self::new(ServerErrorKind::Storage, message)
    }

    /// Classifies an error of `start_relay` by its type. A step whose error type does not show the kind must return a
    /// `ServerError`.
    pub(super) fn from_start_failure(error: &(dyn Error + 'static)) -> Self {
        if let Some(classified) = error.downcast_ref::<Self>() {
            classified.clone()
        } else if matches!(error.downcast_ref(), Some(StartError::Listen(..))) {
            Self::new(ServerErrorKind::Listen, error)
        } else if matches!(error.downcast_ref(), Some(StoreError::Accounts(SqlError::Untrusted(_)))) {
            Self::invalid_setting(error)
        } else if error.downcast_ref().is_some_and(|error| !matches!(error, &StoreError::Thread(_))) {
            Self::storage(error)
        } else {
            Self::new(ServerErrorKind::Other, error)
        }
    }

    /// Appends the message of a later failure.
    pub(super) fn followed_by(self, later: Self) -> Self {
        Self { kind: self.kind, message: format!("{self}; {later}") }
    }
}

impl fmt::Display for ServerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl Error for ServerError {}
