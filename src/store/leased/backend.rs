//! Commits to a store under its lease.
//!
//! Every transaction first advances the store's row in `delivery_commit`, which has the holder and the number of its
//! last commit. That one update does three jobs:
//!
//! - It fails unless this relay holds the lease. A new holder writes the same row before it reads anything, so an
//!   earlier holder's transaction either ends before that or fails.
//! - After a broken connection or a cancelled wait for a replica, its number shows whether the commit was applied.
//! - It fails if the database has lost commits, as after a failover to an asynchronous replica. The relay then ends its
//!   term and loads the store again, so that its memory never differs from the database.
//!
//! If `synchronous_commit` is off, the relay turns it on for its commits. It respects `local`. Cancelling a `COMMIT`
//! that waits for the replica, or ending its server process, produces no 202: the relay waits again, and eventually
//! gives up the lease. A commit on a connection that a firewall has forgotten waits for `--lease-time` (at least 5
//! seconds), and then continues on a new one.
//!
//! With the same role, a new holder can end its predecessor's open transaction. Otherwise, that transaction times out
//! after the lease time (at least 5 seconds).

use std::sync::Arc;
use std::time::{Duration, Instant};

use tracing::{debug, info, warn};

use super::connection::{RowStatement, StoreConnection, cells};
use super::dead_letters::{for_each_no_subscriber_key, load_limits};
use super::edit_batch::EditBatch;
use super::lease::LeaseGrant;
use super::queries::run_store_queries;
use super::read;
use crate::base::lease_term::LeaseTerm;
use crate::store::backend::{BackendResult, StoreBackend};
use crate::store::error::{SqlError, SqlResult};
use crate::store::letter_limits::LetterLimits;
use crate::store::query::{QueryResult, StoreQuery};
use crate::store::recovered_state::RecoveredState;
use crate::store::rows::{Edit, PendingRow};

/// The timeout of a statement is the lease time, but at least this.
const STATEMENT_TIME_MIN: Duration = Duration::from_secs(5);
/// How long a new holder waits for an earlier holder's transaction.
const CLAIM_TIME: Duration = Duration::from_secs(30);
/// How often a transaction may fail on a working connection before the relay gives up.
const ATTEMPTS_MAX: u32 = 3;
/// The most events of ended sessions that one cleanup step deletes.
const SWEPT_EVENTS: usize = 1000;

/// A condition that is true while the holder `$2` has the lease.
const HOLDS_LEASE: &str =
    "EXISTS (SELECT FROM delivery_store WHERE id = $1 AND holder = $2 AND expires_at > clock_timestamp())";

/// One term's connection to a store.
pub(in crate::store) struct PostgresBackend {
    connection: StoreConnection,
    term: Arc<LeaseTerm>,
    holder: u64,
    lease_time: Duration,
    /// The number of the last commit that is known to be applied.
    committed: u64,
    letters: LetterLimits,
    /// Ended sessions that may still have events.
    ended: Vec<u64>,
    /// Whether the server may still have an open transaction from a connection that broke.
    may_be_blocked: bool,
    /// Whether queries need a transaction to escape the role's timeouts. It costs them two more round trips.
    has_role_timeouts: bool,
}

impl PostgresBackend {
    /// Connects, and stops every earlier holder from committing.
    pub(in crate::store) fn open(grant: &LeaseGrant, term: Arc<LeaseTerm>, dead_letters_max: u64) -> SqlResult<Self> {
        let mut connection = StoreConnection::new(&grant.location, grant.lease_time.max(STATEMENT_TIME_MIN))?;
        connection.find_store()?;
        end_open_transaction(&mut connection, grant.holder)?;

        let claim = format!(
            "UPDATE delivery_commit SET holder = $2, number = 0, previous = 0 WHERE store = $1 AND {HOLDS_LEASE}
             RETURNING number AS value"
        );
        // An earlier holder's transaction that could not be ended times out after its own lease time.
        connection
            .with_timeout(CLAIM_TIME, |connection| connection.query_value(&claim, cells![grant.holder]))?
            .ok_or_else(lease_lost_error)?;

        let letters = connection.read_with_load_timeout(|connection| load_limits(connection, dead_letters_max))?;
        let ended = connection.read_with_load_timeout(|connection| {
            read::deleted_sessions_with_leftover_rows(connection, "delivery_event")
        })?;

        Ok(Self {
            has_role_timeouts: connection.has_role_timeouts()?,
            connection,
            term,
            holder: grant.holder,
            lease_time: grant.lease_time,
            committed: 0,
            letters,
            ended,
            may_be_blocked: false,
        })
    }

    /// Applies `work` and then `last` exactly once or not at all. Ends the term if it cannot learn the outcome, or
    /// cannot connect for a whole lease time: the lease's own connection may still work, and another relay may be able
    /// to write.
    fn run_transaction_exactly_once<T>(
        &mut self,
        last: &[RowStatement<'_>],
        mut work: impl FnMut(&mut StoreConnection) -> SqlResult<T>,
    ) -> SqlResult<T> {
        // The result of an attempt whose COMMIT has not been confirmed.
        let mut unconfirmed = None;
        let began = Instant::now();
        let mut failures = 0;
        while !self.term.has_ended() {
            let is_new_connection = !self.connection.is_connected();
            let mut was_connected = false;
            let error = match self.try_transaction(&mut work, last, &mut unconfirmed, &mut was_connected) {
                Ok(result) => return Ok(result),
                Err(error) => error,
            };

            debug!("a transaction of the session store failed: {error}");
            let is_refused = matches!(error, SqlError::Failed(_));
            self.may_be_blocked |= !is_refused;
            failures += u32::from(was_connected);

            if was_connected && unconfirmed.is_none() && (is_refused || failures >= ATTEMPTS_MAX) {
                return Err(error);
            }

            // A NAT may have dropped an idle connection, so only a new one shows that the database is unreachable.
            let is_unreachable = is_new_connection && !was_connected;
            if failures > 2 * ATTEMPTS_MAX || (is_unreachable && began.elapsed() >= self.lease_time) {
                warn!("cannot commit to the session database, so this relay gives up the lease: {error}");
                self.term.expire_now();
            }

            self.connection.wait_before_reconnect();
        }
        Err(lease_lost_error())
    }

    fn try_transaction<T>(
        &mut self,
        work: &mut impl FnMut(&mut StoreConnection) -> SqlResult<T>,
        last: &[RowStatement<'_>],
        unconfirmed: &mut Option<T>,
        was_connected: &mut bool,
    ) -> SqlResult<T> {
        if self.may_be_blocked {
            end_open_transaction(&mut self.connection, self.holder)?;
            self.may_be_blocked = false;
        }

        let next = self.committed + 1;
        // The row lock waits for an earlier attempt to end, so the number that this reads is final.
        let advance = format!(
            "WITH advanced AS (
                 UPDATE delivery_commit SET previous = number, number = $3
                 WHERE store = $1 AND holder = $2 AND number IN ($3 - 1, $3) AND {HOLDS_LEASE} RETURNING previous
             ) SELECT max(previous) FROM advanced"
        );
        let previous = self.connection.begin_transaction_with_query(&advance, &[self.holder, next])?;
        *was_connected = true;

        match previous {
            Some(previous) if previous < next => {
                if unconfirmed.take().is_some() {
                    info!(
                        "the session database did not confirm the last commit, and the commit was not applied; repeating it"
                    );
                }
                *unconfirmed = Some(work(&mut self.connection).inspect_err(|_| self.connection.roll_back())?);
                let committed = self.connection.commit(last);
                // A refused commit was not applied. After any other error, its outcome is unknown.
                if matches!(committed, Err(SqlError::Failed(_))) {
                    *unconfirmed = None;
                }
                committed?;
            }
            Some(_) if unconfirmed.is_some() => {
                info!("the session database did not confirm the last commit, but the commit was applied");
                // This commit waits until the earlier one has been replicated too.
                self.connection.commit(&[])?;
            }
            _ => {
                warn!(
                    "the database refused a commit, because this relay's lease has ended or earlier commits are missing"
                );
                self.term.expire_now();
                self.connection.roll_back();
                return Err(lease_lost_error());
            }
        }

        self.committed = next;
        unconfirmed.take().ok_or_else(lease_lost_error)
    }

    /// Commits `work` together with the evictions that it causes.
    fn write_within_letter_limits(
        &mut self,
        mut work: impl FnMut(&mut StoreConnection, &mut LetterLimits) -> SqlResult<()>,
    ) -> SqlResult<()> {
        let mut letters = std::mem::take(&mut self.letters);
        let result = self.run_transaction_exactly_once(&[], |connection| {
            // An earlier attempt may have changed the counts.
            letters.on_rollback();
            work(connection, &mut letters)?;
            letters.evict(connection)
        });

        if result.is_ok() {
            letters.on_commit();
        } else {
            letters.on_rollback();
        }
        self.letters = letters;
        result
    }

    /// Answers `queries` together. Fails if any of them does.
    pub(super) fn run_queries(&mut self, queries: &[&StoreQuery]) -> BackendResult<Vec<QueryResult>> {
        if self.has_lost_lease() {
            return Err(lease_lost_error().into());
        }
        let run = |connection: &mut StoreConnection| run_store_queries(connection, queries);
        let found =
            if self.has_role_timeouts { self.connection.in_read_transaction(run) } else { run(&mut self.connection) };
        // The role may have got a timeout since the term began.
        self.has_role_timeouts |= found.is_err();
        Ok(found?)
    }

    /// Loads the state, with about `recent_max` recent events, and reserves each session's next `sequence_block`
    /// sequences.
    pub(in crate::store) fn recover(
        &mut self,
        sequence_block: u64,
        recent_max: usize,
    ) -> BackendResult<RecoveredState> {
        let sessions = self.connection.read_with_load_timeout(read::load_sessions)?;
        let reserve = "UPDATE delivery_session SET sequence_reserved = sequence_reserved + $2 WHERE store = $1";
        let orphans = "DELETE FROM delivery_pending WHERE store = $1 AND session = ANY ($2)";
        let missing = self.connection.read_with_load_timeout(|connection| {
            read::deleted_sessions_with_leftover_rows(connection, "delivery_pending")
        })?;
        let missing: Vec<_> = missing.into_iter().map(|session| cells![session]).collect();
        self.run_transaction_exactly_once(&[], |connection| {
            connection.run_with_column_arrays(orphans, &missing)?;
            connection.run_statement(reserve, cells![sequence_block])
        })?;
        Ok(self.connection.read_with_load_timeout(|connection| read::load_state(connection, sessions, recent_max))?)
    }

    /// Passes every pending delivery to `take`, ordered by session and sequence.
    pub(in crate::store) fn for_each_pending_delivery(
        &mut self,
        take: &mut dyn FnMut(PendingRow),
    ) -> BackendResult<()> {
        Ok(self.connection.read_with_load_timeout(|connection| read::for_each_pending_delivery(connection, take))?)
    }
}

/// Ends the server process, if any, whose open transaction has locked the store's commit row. Its relay may be paused
/// or cut off, and the server might never notice.
fn end_open_transaction(connection: &mut StoreConnection, holder: u64) -> SqlResult<()> {
    let terminate = format!(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
         WHERE backend_xid = (SELECT xmax FROM delivery_commit WHERE store = $1) AND {HOLDS_LEASE}"
    );
    match connection.run_statement(&terminate, cells![holder]) {
        // Without the permission, the next statement waits for the transaction's timeout.
        Err(SqlError::Failed(why)) => warn!("cannot end an earlier transaction on the session database: {why}"),
        other => _ = other?,
    }
    Ok(())
}

fn lease_lost_error() -> SqlError {
    SqlError::Failed("this relay no longer holds the lease".to_owned())
}

impl StoreBackend for PostgresBackend {
    const NAME: &str = "the session database";
    const RETRIES_WITH_EACH_COMMIT: bool = true;
    const QUERIES_AT_ONCE: usize = 16;

    fn write<'a>(&mut self, edits: impl Iterator<Item = &'a Edit>) -> BackendResult<()> {
        let edits: Vec<_> = edits.collect();
        let needs_admission = edits.iter().any(|edit| matches!(edit, Edit::SaveNoSubscriberLetter { .. }));
        let mut batch = EditBatch::from_edits(edits.iter().copied());
        if !needs_admission && let Some(statements) = batch.pipelined_statements() {
            self.run_transaction_exactly_once(&statements, |_| Ok(()))?;
        } else {
            self.write_within_letter_limits(|connection, letters| {
                if needs_admission {
                    letters.admit(connection, &edits)?;
                    batch = EditBatch::from_edits(edits.iter().copied());
                }
                batch.run_statements(connection, letters)
            })?;
        }
        self.ended.extend(batch.ended_sessions());
        Ok(())
    }

    fn query(&mut self, query: &StoreQuery) -> BackendResult<QueryResult> {
        Ok(self.run_queries(&[query])?.remove(0))
    }

    fn query_all(&mut self, queries: &[&StoreQuery]) -> BackendResult<Vec<QueryResult>> {
        self.run_queries(queries)
    }

    fn run_cleanup_step(&mut self) -> BackendResult<bool> {
        let first = self.ended.len().saturating_sub(SWEPT_EVENTS);
        let sessions: Vec<_> = self.ended[first..].iter().map(|session| cells![*session]).collect();
        if sessions.is_empty() {
            return Ok(false);
        }
        let sweep = format!(
            "DELETE FROM delivery_event WHERE ctid = ANY (ARRAY (
                 SELECT found FROM unnest($2) ended (incarnation), LATERAL (
                     SELECT ctid AS found FROM delivery_event WHERE store = $1 AND session = ended.incarnation OFFSET 0
                 ) events
                 WHERE NOT EXISTS (SELECT FROM delivery_session WHERE store = $1 AND incarnation = ended.incarnation OFFSET 0)
                 LIMIT {SWEPT_EVENTS}
             )) RETURNING sequence"
        );
        if self
            .run_transaction_exactly_once(&[], |connection| connection.run_with_column_arrays(&sweep, &sessions))?
            .len()
            < SWEPT_EVENTS
        {
            self.ended.truncate(first);
        }
        Ok(!self.ended.is_empty())
    }

    fn letter_limits(&mut self) -> &mut LetterLimits {
        &mut self.letters
    }

    fn for_each_no_subscriber_key(&mut self, take: &mut dyn FnMut(&str)) -> BackendResult<()> {
        Ok(self.connection.read_with_load_timeout(|connection| for_each_no_subscriber_key(connection, take))?)
    }

    fn has_lost_lease(&self) -> bool {
        self.term.has_ended()
    }
}
