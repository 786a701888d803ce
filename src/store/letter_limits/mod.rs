//! The limits on dead letters, for both databases. No tenant can use them up at the expense of a smaller one.
//!
//! | File | Job |
//! |---|---|
//! | `usage.rs` | Counts what each tenant holds |
//! | `byte_limit.rs` | Limits the bytes of letters without a subscriber |
//! | `count_limit.rs` | Limits the number of all letters |
//!
//! A transaction calls [`LetterLimits::admit`] before its edits, reports each row that they add or delete, and calls
//! [`LetterLimits::evict`] after them. Its work depends on the number of its letters, and not on that of the tenants.
//!
//! Invariant: between transactions, the counts are those of the database.

mod byte_limit;
mod count_limit;
#[cfg(test)]
mod tests;
mod usage;

use std::sync::Arc;

use super::row_reader::{FromRow, RowReader};
use super::rows::DeadLetterRow;
use super::rows::no_subscriber::{self, LETTER_OVERHEAD_BYTES, NAME_COPIES};
use usage::UsageByTenant;

/// A tenant's name. The sessions without a tenant count as one tenant.
pub(super) type Tenant = Option<Arc<str>>;

/// The columns that a [`LetterSummary`] is read from.
pub(super) const SUMMARY_COLUMNS: &str =
    "id, session, tenant, subscription_id, event_id, CAST(octet_length(payload) AS bigint) AS payload_bytes";

/// Returns the SQL expression for what a letter without a subscriber counts toward the byte limit.
pub(super) fn letter_bytes_sql() -> String {
    format!(
        "octet_length(payload) + {NAME_COPIES} * (octet_length(session) + coalesce(octet_length(tenant), 0))
         + {LETTER_OVERHEAD_BYTES}"
    )
}

/// The properties of a dead letter that matter for the limits.
#[derive(Debug, Clone)]
pub(super) struct LetterSummary {
    id: String,
    session: String,
    tenant: Tenant,
    /// What the letter counts toward the byte limit. This is 0 if the event had a subscriber.
    bytes: u64,
}

impl From<&DeadLetterRow> for LetterSummary {
    fn from(row: &DeadLetterRow) -> Self {
        let bytes = no_subscriber::counted_bytes(row.payload.len(), &row.session, row.tenant.as_deref());
        Self {
            id: row.id.clone(),
            session: row.session.clone(),
            tenant: row.tenant.as_deref().map(Arc::from),
            bytes: if row.had_no_subscriber() { bytes } else { 0 },
        }
    }
}

impl FromRow for LetterSummary {
    fn from_row<R: RowReader>(row: &R) -> Result<Self, R::Error> {
        let session = row.text("session")?;
        let tenant: Tenant = row.optional_text("tenant")?.map(Arc::from);
        let bytes = no_subscriber::counted_bytes(row.number("payload_bytes")?, &session, tenant.as_deref());
        let is_counted = no_subscriber::had_no_subscriber(&row.text("subscription_id")?, &row.text("event_id")?);
        Ok(Self { id: row.text("id")?, session, tenant, bytes: if is_counted { bytes } else { 0 } })
    }
}

/// What a tenant holds when the database is opened.
#[derive(Debug)]
pub(super) struct TenantTotals {
    pub(super) tenant: Tenant,
    pub(super) letters: u64,
    pub(super) bytes: u64,
}

impl FromRow for TenantTotals {
    fn from_row<R: RowReader>(row: &R) -> Result<Self, R::Error> {
        let tenant = row.optional_text("tenant")?.map(Arc::from);
        Ok(Self { tenant, letters: row.number("letters")?, bytes: row.number("bytes")? })
    }
}

/// The number of a session's dead letters.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SessionTotal {
    letters: u64,
    session: String,
    tenant: Tenant,
}

impl FromRow for SessionTotal {
    fn from_row<R: RowReader>(row: &R) -> Result<Self, R::Error> {
        let tenant = row.optional_text("tenant")?.map(Arc::from);
        Ok(Self { letters: row.number("letters")?, session: row.text("session")?, tenant })
    }
}

/// The oldest `count` dead letters of a tenant that `selection` includes.
#[derive(Debug)]
pub(super) struct LetterRange {
    pub(super) tenant: Tenant,
    pub(super) selection: LetterSelection,
    pub(super) count: u64,
}

/// A part of a tenant's dead letters.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) enum LetterSelection {
    All,
    OfSession(String),
    /// The letters without a subscriber whose id sorts after this one.
    NoSubscriberAfter(String),
}

/// The dead letters, as an open transaction sees them. Each method takes a batch, to save round trips.
pub(super) trait LetterTable {
    type Error;

    /// Returns, for each row, whether its tenant has a letter without a subscriber that has the same key.
    fn has_same_keys(&mut self, rows: &[&DeadLetterRow]) -> Result<Vec<bool>, Self::Error>;

    /// Returns the letters of all `ranges`, in any order.
    fn oldest_letters(&mut self, ranges: &[LetterRange]) -> Result<Vec<LetterSummary>, Self::Error>;

    /// Returns the `count` sessions that have the most letters, in descending order.
    fn largest_sessions(&mut self, count: u64) -> Result<Vec<SessionTotal>, Self::Error>;

    /// Deletes letters, and returns those that existed.
    fn delete_letters(&mut self, ids: &[&str]) -> Result<Vec<LetterSummary>, Self::Error>;
}

/// The number of stored dead letters, and what has happened to others since the database was opened.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct DeadLetterCount {
    /// Currently in the database.
    pub(super) held: u64,
    /// Deleted by a late ack.
    pub(super) acknowledged: u64,
    /// Deleted because of the limit on their number.
    pub(super) evicted: AffectedLetters,
    /// Deleted to make room under the byte limit.
    pub(super) pushed_out: AffectedLetters,
    /// Not stored because of the byte limit.
    pub(super) refused: AffectedLetters,
}

/// How many letters a limit has affected, and the owner of the last one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct AffectedLetters {
    count: u64,
    last_session: String,
    last_tenant: Tenant,
}

impl AffectedLetters {
    pub(super) fn count(&self) -> u64 {
        self.count
    }

    /// Describes the owner of the last letter, for the log.
    pub(super) fn last_owner(&self) -> String {
        let tenant = self.last_tenant.as_ref().map(|tenant| format!(" of tenant {tenant:?}"));
        format!("session {:?}{}", self.last_session, tenant.unwrap_or_default())
    }

    fn add(&mut self, letter: LetterSummary) {
        *self = Self { count: self.count + 1, last_session: letter.session, last_tenant: letter.tenant };
    }
}

/// The state that a rollback restores, apart from the tenants' usage.
#[derive(Debug, Clone, Default)]
struct StoreTotals {
    count: DeadLetterCount,
    /// How far the letters without a subscriber may exceed the byte limit, because they did so at startup.
    inherited_bytes: u64,
}

/// Decides which dead letters a store keeps.
#[derive(Debug, Default)]
pub(super) struct LetterLimits {
    letters_max: u64,
    bytes_max: u64,
    usage: UsageByTenant,
    totals: StoreTotals,
    committed: StoreTotals,
    /// The ids of the letters that must make room for those that the open transaction has admitted.
    to_push_out: Vec<String>,
}

impl LetterLimits {
    /// Creates the limits of a store, from one entry for each tenant. There is no byte limit yet.
    pub(super) fn new(letters_max: u64, stored: Vec<TenantTotals>) -> Self {
        let mut limits = Self { letters_max, bytes_max: u64::MAX, ..Self::default() };
        limits.totals.count.held = stored.iter().map(|tenant| tenant.letters).sum();
        limits.usage = UsageByTenant::new(stored);
        limits.on_commit();
        limits
    }

    /// Sets the byte limit. A store that is above it loses nothing, but can no longer grow.
    pub(super) fn set_bytes_max(&mut self, bytes_max: u64) {
        self.bytes_max = bytes_max;
        self.totals.inherited_bytes = self.usage.total_bytes().saturating_sub(bytes_max);
        self.on_commit();
    }

    pub(super) const fn count(&self) -> &DeadLetterCount {
        &self.committed.count
    }

    /// Returns each tenant with its number of letters and its counted bytes.
    #[cfg(test)]
    pub(super) fn usage_of_tenants(&self) -> Vec<(Tenant, u64, u64)> {
        let with_bytes = |(letters, tenant): &(u64, Tenant)| (tenant.clone(), *letters, self.usage.bytes_of(tenant));
        self.usage.by_letters().map(with_bytes).collect()
    }

    pub(super) fn on_added(&mut self, letter: &LetterSummary) {
        self.totals.count.held += 1;
        self.usage.add(letter);
    }

    /// Records that an edit has deleted a letter.
    pub(super) fn on_dropped(&mut self, letter: &LetterSummary) {
        self.totals.inherited_bytes = self.totals.inherited_bytes.saturating_sub(letter.bytes);
        self.subtract(letter);
    }

    /// Records that a late ack has deleted a letter.
    pub(super) fn on_acknowledged(&mut self, letter: &LetterSummary) {
        self.totals.count.acknowledged += 1;
        self.on_dropped(letter);
    }

    fn subtract(&mut self, letter: &LetterSummary) {
        self.totals.count.held = self.totals.count.held.saturating_sub(1);
        self.usage.remove(letter);
    }

    /// Deletes the letters that make room for the admitted ones, and then those that exceed the limit on their number.
    pub(super) fn evict<T: LetterTable>(&mut self, table: &mut T) -> Result<(), T::Error> {
        self.push_out_for_admitted_letters(table)?;
        self.evict_excess_letters(table)
    }

    pub(super) fn on_commit(&mut self) {
        self.committed.clone_from(&self.totals);
        self.usage.confirm_changes();
    }

    pub(super) fn on_rollback(&mut self) {
        self.totals.clone_from(&self.committed);
        self.usage.undo_changes();
        self.to_push_out.clear();
    }
}
