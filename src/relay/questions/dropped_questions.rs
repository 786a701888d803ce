//! Remembers that questions were dropped, and roughly in which sessions, so that only their readers are warned.
//!
//! Pages have `"incomplete":true` for up to a week in these cases:
//!
//! - A limit of the table has dropped a question that has not expired yet. Until a restart, only tokens that may read
//!   the dropped sessions' common prefix see the flag.
//! - The relay has restarted after `AEP_HISTORY_BYTES` removed an open question's request.
//! - The relay has built its list from a full NATS stream, whose discarded records may have held questions.
//! - `history.db` was restored, or may have lost its newest events. `relay/history/lost_end.rs` reports that.
//! - NATS has lost records, or may have lost its newest ones.

use std::collections::BTreeMap;

use crate::relay::filter::grants::GrantList;
use crate::store::history::QuestionLoss;

/// The losses of further principals count as losses in any session.
pub(super) const PRINCIPALS_MAX: usize = 64;
/// Only this much of a session's name is kept.
const PREFIX_BYTES_MAX: usize = 128;

#[derive(Debug)]
struct PrefixLoss {
    /// The names of all affected sessions begin with this.
    prefix: String,
    loss: QuestionLoss,
}

/// The losses by the key of the principal that asked. `None` holds those that may be in any session.
#[derive(Debug, Default)]
pub(super) struct QuestionLosses(BTreeMap<Option<u64>, PrefixLoss>);

impl QuestionLosses {
    pub(super) fn add(&mut self, publisher: u64, session: &str, loss: QuestionLoss) {
        if self.0.len() >= PRINCIPALS_MAX && !self.0.contains_key(&Some(publisher)) {
            return self.add_for_unknown_session(loss);
        }
        self.merge_loss_under_session_prefix(
            Some(publisher),
            &session[..session.floor_char_boundary(PREFIX_BYTES_MAX)],
            loss,
        );
    }

    pub(super) fn add_for_unknown_session(&mut self, loss: QuestionLoss) {
        self.merge_loss_under_session_prefix(None, "", loss);
    }

    /// Turns the losses that hold a session's name into losses in any session.
    pub(super) fn erase_session_name(&mut self, session: &str) {
        let name = &session[..session.floor_char_boundary(PREFIX_BYTES_MAX)];
        let named: Vec<_> = self.0.extract_if(.., |_, known| known.prefix == name).collect();
        named.into_iter().for_each(|(_, known)| self.add_for_unknown_session(known.loss));
    }

    fn merge_loss_under_session_prefix(&mut self, key: Option<u64>, name: &str, loss: QuestionLoss) {
        let known = self.0.entry(key).or_insert_with(|| PrefixLoss { prefix: name.to_owned(), loss });
        known.loss = known.loss.merged(loss);
        while !name.starts_with(&known.prefix) {
            known.prefix.pop();
        }
    }

    /// Returns each loss with its principal, if that is known, and the prefix of its sessions.
    pub(super) fn to_list(&self) -> Vec<(Option<u64>, String, QuestionLoss)> {
        self.0.iter().map(|(publisher, known)| (*publisher, known.prefix.clone(), known.loss)).collect()
    }

    /// Returns the losses in the sessions that these grants may cover, or in all sessions.
    pub(super) fn loss_visible_to_grants(&self, grants: Option<&GrantList>) -> QuestionLoss {
        let readable =
            self.0.values().filter(|known| grants.is_none_or(|grants| grants.may_match_session_prefix(&known.prefix)));
        readable.map(|known| known.loss).fold(QuestionLoss::default(), QuestionLoss::merged)
    }

    /// Removes the losses for which `keep` returns false.
    pub(super) fn retain(&mut self, keep: impl Fn(&mut QuestionLoss) -> bool) {
        self.0.retain(|_, known| keep(&mut known.loss));
    }
}
