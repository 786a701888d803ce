//! The form in which a relay of a cluster gives its question tables to a starting relay, whose cores may differ.

#![cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "only a cluster copies tables"))]

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::QuestionTable;
use super::recent_endings::RecentEndings;
use super::snapshot::SavedQuestion;
use super::unclaimed_sessions::SessionClaim;
use crate::engine::service::CoreId;
use crate::protocol::core_ownership::Owners;
use crate::relay::event::Parser;
use crate::store::history::QuestionLoss;

/// One owner's table.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TableCopy {
    open: Vec<SavedQuestion>,
    /// The sessions with questions that a connection claims.
    claimed: BTreeSet<String>,
    endings: RecentEndings,
    losses: Vec<(Option<u64>, String, QuestionLoss)>,
}

impl TableCopy {
    /// Returns whether the table has dropped a principal's questions for lack of capacity.
    pub(crate) fn has_losses(&self) -> bool {
        self.losses.iter().any(|(publisher, ..)| publisher.is_some())
    }
}

impl QuestionTable {
    pub(crate) fn to_copy(&self) -> TableCopy {
        let sessions = self.entries.questions_by_arrival().values().filter_map(|open| open.request_event().session());
        let claimed = sessions.filter(|session| self.entries.is_claimed(session)).map(str::to_owned).collect();
        TableCopy {
            open: self.save().into_open(),
            claimed,
            endings: self.endings.clone(),
            losses: self.losses.to_list(),
        }
    }

    /// Fills an empty table with the part of another relay's tables that belongs to the owner `core`.
    pub(crate) fn fill_from_copies(&mut self, copies: &[TableCopy], owners: Owners, core: CoreId, parser: &mut Parser) {
        let is_own = |session_hash| session_hash % owners.cores() as u64 == u64::from(core.0);
        self.endings = RecentEndings::merged(copies.iter().map(|copy| &copy.endings), is_own);

        for (publisher, prefix, loss) in copies.iter().flat_map(|copy| &copy.losses) {
            match publisher {
                Some(publisher) => self.losses.add(*publisher, prefix, *loss),
                None => self.losses.add_for_unknown_session(*loss),
            }
        }

        let mut open: Vec<_> = copies.iter().flat_map(|copy| &copy.open).collect();
        open.sort_unstable_by_key(|saved| saved.arrival);
        for saved in open {
            let Some(question) = saved.parse(parser) else { continue };
            let session = question.request_event().session().unwrap_or_default().to_owned();
            if owners.owner_of(&session) == core {
                self.insert_question_within_quota(self.next_unused_arrival(saved.arrival), question);
                let is_held = copies.iter().any(|copy| copy.claimed.contains(&session));
                self.set_claim(&session, SessionClaim { client: saved.client.as_deref(), is_held });
            }
        }

        // The claims have decided which questions fit. The stream shows which of them still hold.
        for session in copies.iter().flat_map(|copy| &copy.claimed) {
            self.set_claim(session, SessionClaim { client: None, is_held: false });
        }
    }
}
