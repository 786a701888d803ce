//! The interface between the store thread and its database, which is SQLite or PostgreSQL.

use std::error::Error;

use super::letter_limits::LetterLimits;
use super::query::{QueryResult, StoreQuery};
use super::rows::Edit;
use crate::wire::json::value_at;

pub(super) type BackendResult<T> = Result<T, Box<dyn Error>>;

/// A database that holds the session transport's rows.
pub(super) trait StoreBackend {
    /// Names the database in log lines.
    const NAME: &str;

    /// Whether each commit begins with the kept edits of failed commits. An ack can then not be confirmed ahead of an
    /// earlier change that a takeover would lose. SQLite commits acks alone, because they free space on a full disk.
    const RETRIES_WITH_EACH_COMMIT: bool = false;

    /// The most queries that run together. Commits wait meanwhile.
    const QUERIES_AT_ONCE: usize = 1;

    /// Applies `edits` in order, in one transaction. After an error nothing was applied, unless the
    /// backend [has closed](Self::has_lost_lease).
    fn write<'a>(&mut self, edits: impl Iterator<Item = &'a Edit>) -> BackendResult<()>;

    fn query(&mut self, query: &StoreQuery) -> BackendResult<QueryResult>;

    /// Answers `queries` in order. Fails if any of them does.
    fn query_all(&mut self, queries: &[&StoreQuery]) -> BackendResult<Vec<QueryResult>> {
        queries.iter().map(|query| self.query(query)).collect()
    }

    /// Does one small step of cleanup. Returns whether more remains.
    fn run_cleanup_step(&mut self) -> BackendResult<bool>;

    /// Returns the limits on dead letters, which also count them.
    fn letter_limits(&mut self) -> &mut LetterLimits;

    /// Passes the key of every dead letter that had no subscriber to `take`.
    fn for_each_no_subscriber_key(&mut self, take: &mut dyn FnMut(&str)) -> BackendResult<()>;

    /// Sets disk space aside, so that acks can still be written when the disk is full.
    fn reserve_disk_space(&mut self) -> BackendResult<()> {
        Ok(())
    }

    fn release_reserved_disk_space(&mut self) {}

    /// Fails if there is no space for new events.
    fn check_free_disk_space(&mut self) -> BackendResult<()> {
        Ok(())
    }

    /// Returns whether this process may no longer write, because it has lost its lease.
    fn has_lost_lease(&self) -> bool {
        false
    }
}

/// Returns whether a late ack settles a dead letter with the ack's event id. If the dead letter was never sent or has
/// another sequence, the ack must be about another event with the same id.
pub(super) fn ack_matches_dead_letter(payload: &[u8], sequence: Option<u64>) -> bool {
    let payload = std::str::from_utf8(payload).ok().and_then(|text| value_at(text, 0));
    let member = |name| payload?.member(name)?.text.parse::<u64>().ok();
    member("attempts") != Some(0) && sequence.zip(member("sequence")).is_none_or(|(acked, own)| acked == own)
}
