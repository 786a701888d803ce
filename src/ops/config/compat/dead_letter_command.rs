//! The released type for the arguments of `dlq`, and its conversions.

use crate::ops::config::{DeadLetterAction, DeadLetterListing, DeadLetterOptions, DeadLetterSelection};

/// A `dlq` subcommand.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeadLetterCommand {
    /// List dead letters, oldest first.
    List {
        /// Only those of this tenant.
        tenant: Option<String>,
        /// The maximum number of dead letters to list.
        limit: Option<u64>,
        /// Print JSON records instead of a table.
        json: bool,
    },
    /// Print the dead letter with this id.
    Show(String),
    /// Redrive the dead letter with this id.
    Redrive(String),
    /// Delete the dead letter with this id.
    Drop(String),
    /// Redrive the dead letter with this id to every matching tracked subscription of its tenant.
    RedriveToAll(String),
    /// Redrive all dead letters of a session.
    RedriveSession {
        /// The session's name.
        session: String,
        /// Only those of this tenant.
        tenant: Option<String>,
        /// Send them to every matching tracked subscription of their tenant.
        to_all: bool,
    },
    /// Delete all dead letters of a session.
    DropSession {
        /// The session's name.
        session: String,
        /// Only those of this tenant.
        tenant: Option<String>,
    },
}

impl DeadLetterCommand {
    /// Returns the released form of a subcommand, if it has one.
    pub(super) fn from_parsed(action: &DeadLetterAction) -> Option<Self> {
        use DeadLetterAction::{Drop, List, Redrive, Show};
        use DeadLetterSelection::{Id, Session};

        #[allow(unreachable_patterns, reason = "new subcommands have no released form")]
        Some(match action.clone() {
            List(DeadLetterListing { tenant, limit, json, .. }) => Self::List { tenant, limit, json },
            Show(id) => Self::Show(id),
            Redrive { selection: Id(id), to_all: false } => Self::Redrive(id),
            Redrive { selection: Id(id), to_all: true } => Self::RedriveToAll(id),
            Redrive { selection: Session { session, tenant }, to_all } => {
                Self::RedriveSession { session, tenant, to_all }
            }
            Drop(Id(id)) => Self::Drop(id),
            Drop(Session { session, tenant }) => Self::DropSession { session, tenant },
            _ => return None,
        })
    }

    /// Converts this command. The arguments that it cannot hold come from `parsed`.
    pub(super) fn complete(self, parsed: Option<DeadLetterOptions>) -> DeadLetterOptions {
        use DeadLetterAction::{Drop, List, Redrive, Show};
        use DeadLetterSelection::{Id, Session};

        let parsed =
            parsed.unwrap_or(DeadLetterOptions { relay_url: None, action: List(DeadLetterListing::default()) });
        let action = match self {
            Self::List { tenant, limit, json } => {
                let listing = if let List(listing) = parsed.action { listing } else { DeadLetterListing::default() };
                List(DeadLetterListing { tenant, limit, json, ..listing })
            }
            Self::Show(id) => Show(id),
            Self::Redrive(id) => Redrive { selection: Id(id), to_all: false },
            Self::RedriveToAll(id) => Redrive { selection: Id(id), to_all: true },
            Self::RedriveSession { session, tenant, to_all } => {
                Redrive { selection: Session { session, tenant }, to_all }
            }
            Self::Drop(id) => Drop(Id(id)),
            Self::DropSession { session, tenant } => Drop(Session { session, tenant }),
        };
        DeadLetterOptions { action, ..parsed }
    }
}
