//! Groups a commit's edits by kind, so that each group is one statement instead of one round trip per edit.
//!
//! The result must equal that of applying the edits one by one. A batch therefore has *rounds*, each of which applies
//! the kinds in their order. An edit joins the earliest round in which it follows every earlier edit of the same rows.
//! Most commits need one round.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};

use super::change_statements::ChangeKind;
use super::connection::{RowStatement, SqlCell, StoreConnection, cells, rows_per_statement};
use super::dead_letters::apply_statement_result;
use crate::store::error::SqlResult;
use crate::store::letter_limits::LetterLimits;
use crate::store::rows::no_subscriber::LetterOutcome;
use crate::store::rows::{DeadLetterRow, Edit, PendingRow};

/// A round and a kind. Groups are applied in this order.
type BatchStep = (u32, ChangeKind);

/// The rows that an edit reads or writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum EditScope {
    /// A session's own row.
    Session(u64),
    /// The record of ended sessions.
    EndedSessions,
    RecentEvents,
    Subscription(u64, u32),
    /// The event with this session and sequence, and its pending deliveries.
    Event(u64, u64),
    /// Any rows of the session.
    WholeSession(u64),
    DeadLetters,
}

#[derive(Default)]
struct ChangeGroup<'a> {
    rows: Vec<Vec<SqlCell<'a>>>,
    /// The index in `rows` of each key.
    keys: HashMap<Vec<SqlCell<'a>>, usize>,
}

/// The statements of one commit.
#[derive(Default)]
pub(super) struct EditBatch<'a> {
    groups: BTreeMap<BatchStep, ChangeGroup<'a>>,
    last_by_scope: HashMap<EditScope, BatchStep>,
    /// The last step that touches any row of each session.
    last_by_session: HashMap<u64, BatchStep>,
    ended_sessions: Vec<u64>,
}

impl<'a> EditBatch<'a> {
    pub(super) fn from_edits(edits: impl Iterator<Item = &'a Edit>) -> Self {
        let mut batch = Self::default();
        let mut settled = BTreeMap::new();
        for edit in edits {
            if let Edit::Settle { session, sequence, subscription } = *edit {
                let highest = settled.entry((session, subscription)).or_insert(sequence);
                *highest = sequence.max(*highest);
            }
            batch.add_edit(edit);
        }
        // A subscription's cursor must outlive its last pending row.
        settled.into_iter().for_each(|((session, subscription), sequence)| {
            batch.advance_subscription_cursor(session, subscription, sequence)
        });
        batch
    }

    pub(super) fn ended_sessions(&self) -> &[u64] {
        &self.ended_sessions
    }

    /// Returns the statements if they can be sent together with the commit: they are small, and no result is needed.
    pub(super) fn pipelined_statements(&self) -> Option<Vec<RowStatement<'_>>> {
        let rows: usize = self.groups.values().map(|group| group.rows.len()).sum();
        let is_large = rows > rows_per_statement(self.groups.values().flat_map(|group| &group.rows));
        if is_large || self.last_by_scope.contains_key(&EditScope::DeadLetters) {
            return None;
        }
        let statements = self.groups.iter().flat_map(|((_, kind), group)| {
            kind.statements().into_iter().map(|statement| (statement, group.rows.as_slice()))
        });
        Some(statements.collect())
    }

    /// Runs the statements in the current transaction, and reports the changed dead letters to `letters`.
    pub(super) fn run_statements(&self, connection: &mut StoreConnection, letters: &mut LetterLimits) -> SqlResult<()> {
        for ((_, kind), group) in &self.groups {
            for statement in kind.statements() {
                let returned = connection.run_with_column_arrays(&statement, &group.rows)?;
                apply_statement_result(connection, letters, *kind, &returned)?;
            }
        }
        Ok(())
    }

    fn add_edit(&mut self, edit: &'a Edit) {
        use ChangeKind as Kind;
        use EditScope::{DeadLetters, Event, Session, Subscription, WholeSession};
        match edit {
            Edit::SaveSession(row) => self.add_change_row(
                Kind::SaveSession,
                Session(row.incarnation),
                cells![
                    row.incarnation,
                    row.replayable_since,
                    &*row.name,
                    row.tenant.as_deref(),
                    row.heartbeat_ms,
                    row.sequence_reserved,
                    row.created_at_ms
                ],
            ),
            Edit::SaveSessionState(row) => {
                let values = cells![row.session, row.is_ready, row.dormant_since_ms];
                self.add_change_row(Kind::SaveSessionState, Session(row.session), values);
            }
            Edit::EndSession(session) => {
                self.ended_sessions.push(*session);
                self.add_change_row(Kind::EndSession, WholeSession(*session), cells![*session]);
            }
            Edit::SaveEndedSession(row) => {
                self.add_change_row(
                    Kind::SaveEndedSession,
                    EditScope::EndedSessions,
                    cells![&*row.name, row.is_closed, row.ended_at_ms],
                );
            }
            Edit::SaveSubscription(row) => self.add_change_row(
                Kind::SaveSubscription,
                Subscription(row.session, row.number),
                cells![
                    row.session,
                    row.number,
                    &*row.id,
                    &*row.source,
                    &*row.filter,
                    &*row.mode,
                    row.created_at_ms,
                    row.last_sequence
                ],
            ),
            Edit::Reach { session, subscription, sequence } => {
                self.advance_subscription_cursor(*session, *subscription, *sequence)
            }
            Edit::DropSubscription { session, subscription } => {
                self.add_change_row(Kind::DropSubscription, WholeSession(*session), cells![*session, *subscription]);
            }
            Edit::SaveEvent(row) => self.add_change_row(
                Kind::SaveEvent,
                Event(row.session, row.sequence),
                cells![
                    row.session,
                    row.sequence,
                    &*row.event_id,
                    &*row.mode,
                    row.arrived_at_ms,
                    row.expires_at_ms,
                    row.replayable,
                    &*row.posted
                ],
            ),
            Edit::DropEvents { session, sequences } => {
                let is_one = sequences.end.wrapping_sub(sequences.start) == 1;
                let scope = if is_one { Event(*session, sequences.start) } else { WholeSession(*session) };
                self.add_change_row(Kind::DropEvents, scope, cells![*session, sequences.start, sequences.end]);
            }
            Edit::Track(row) => {
                self.add_change_row(Kind::Track, Event(row.session, row.sequence), pending_row_cells(row))
            }
            Edit::Attempt { session, sequence, subscription, attempts, at_ms } => {
                let values = cells![*session, *sequence, *subscription, *attempts, *at_ms];
                self.add_change_row(Kind::Attempt, Event(*session, *sequence), values);
            }
            Edit::Reject(row) => self.add_change_row(
                Kind::Reject,
                Event(row.session, row.sequence),
                cells![row.session, row.sequence, row.subscription, row.attempt, row.at_ms, &*row.error, row.retryable],
            ),
            Edit::Settle { session, sequence, subscription } => {
                self.add_change_row(
                    Kind::Settle,
                    Event(*session, *sequence),
                    cells![*session, *sequence, *subscription],
                );
            }
            Edit::SaveDeadLetter(row) => self.add_change_row(Kind::SaveDeadLetter, DeadLetters, dead_letter_cells(row)),
            Edit::SaveNoSubscriberLetter { row, outcome, .. } => {
                if outcome.get() == LetterOutcome::Added {
                    self.add_change_row(Kind::SaveDeadLetter, DeadLetters, dead_letter_cells(row));
                }
            }
            Edit::DropNoSubscriberLetter { tenant, key, .. } => {
                self.add_change_row(Kind::DropNoSubscriberLetter, DeadLetters, cells![tenant.as_deref(), &**key])
            }
            Edit::DropDeadLetter(id) => self.add_change_row(Kind::DropDeadLetter, DeadLetters, cells![&**id]),
            Edit::AcknowledgeDeadLetters { session, tenant, event_id, sequence } => {
                let values = cells![&**session, tenant.as_deref(), &**event_id, *sequence];
                self.add_change_row(Kind::AcknowledgeDeadLetters, DeadLetters, values);
            }
            Edit::SaveLease(row) => self.add_change_row(
                Kind::SaveLease,
                Event(row.session, row.sequence),
                cells![
                    row.session,
                    row.sequence,
                    row.subscription,
                    row.attempt,
                    &*row.worker,
                    row.task_hash,
                    row.timeout_ms
                ],
            ),
            Edit::ReleaseLease(row) => self.add_change_row(
                Kind::ReleaseLease,
                Event(row.session, row.sequence),
                cells![
                    row.session,
                    row.sequence,
                    row.subscription,
                    None::<u32>,
                    None::<&str>,
                    u32::from(row.worker_failures)
                ],
            ),
            Edit::SaveRecentEvents(row) => {
                self.add_change_row(
                    Kind::SaveRecentEvents,
                    EditScope::RecentEvents,
                    cells![row.accepted_at_ms(), row.encoded_records(), row.window_ms()],
                );
            }
        }
    }

    fn advance_subscription_cursor(&mut self, session: u64, subscription: u32, sequence: u64) {
        let scope = EditScope::Subscription(session, subscription);
        self.add_change_row(ChangeKind::Reach, scope, cells![session, subscription, sequence]);
    }

    fn add_change_row(&mut self, kind: ChangeKind, scope: EditScope, row: Vec<SqlCell<'a>>) {
        let step = self.earliest_allowed_step(kind, scope);
        let group = self.groups.entry(step).or_default();
        // Tasks are mostly acknowledged in order, and one range needs one index lookup.
        if let (ChangeKind::DropEvents, Some(last)) = (kind, group.rows.last_mut())
            && (last[0], last[2]) == (row[0], row[1])
            && last[1] <= last[2]
            && row[1] <= row[2]
        {
            last[2] = row[2];
            return;
        }
        if let Some(columns) = kind.key_columns() {
            match group.keys.entry(row[..columns].to_vec()) {
                Entry::Occupied(index) => return merge_changes_to_same_row(kind, &mut group.rows[*index.get()], row),
                Entry::Vacant(index) => _ = index.insert(group.rows.len()),
            }
        }
        group.rows.push(row);
    }

    /// Returns the earliest step of this kind that does not precede an earlier edit of the same rows.
    fn earliest_allowed_step(&mut self, kind: ChangeKind, scope: EditScope) -> BatchStep {
        let session = session_of_scope(scope);
        let of_session = match scope {
            EditScope::WholeSession(session) => self.last_by_session.get(&session),
            _ => session.and_then(|session| self.last_by_scope.get(&EditScope::WholeSession(session))),
        };
        let earlier = self.last_by_scope.get(&scope).max(of_session);
        let step = (earlier.map_or(0, |(round, other)| round + u32::from(*other > kind)), kind);
        self.last_by_scope.insert(scope, step);
        if let Some(session) = session {
            let last = self.last_by_session.entry(session).or_insert(step);
            *last = step.max(*last);
        }
        step
    }
}

const fn session_of_scope(scope: EditScope) -> Option<u64> {
    match scope {
        EditScope::Session(session)
        | EditScope::Subscription(session, _)
        | EditScope::Event(session, _)
        | EditScope::WholeSession(session) => Some(session),
        EditScope::EndedSessions | EditScope::RecentEvents | EditScope::DeadLetters => None,
    }
}

/// Combines two changes of the same row into one.
fn merge_changes_to_same_row<'a>(kind: ChangeKind, earlier: &mut Vec<SqlCell<'a>>, mut later: Vec<SqlCell<'a>>) {
    match kind {
        ChangeKind::Reach => later[2] = later[2].max(earlier[2]),
        // A missing `replayable_since` leaves the stored value.
        ChangeKind::SaveSession if later[1] == SqlCell::Number(None) => later[1] = earlier[1],
        _ => {}
    }
    *earlier = later;
}

fn dead_letter_cells(row: &DeadLetterRow) -> Vec<SqlCell<'_>> {
    cells![
        row.tenant.as_deref(),
        &*row.event_id,
        &*row.id,
        &*row.session,
        row.incarnation,
        &*row.subscription_id,
        row.created_at_ms,
        &*row.payload
    ]
}

fn pending_row_cells(row: &PendingRow) -> Vec<SqlCell<'_>> {
    let policy = row.policy;
    cells![
        row.session,
        row.sequence,
        row.subscription,
        &*row.event_id,
        row.previous_sequence,
        row.attempts,
        row.last_attempt_at_ms,
        row.expires_at_ms,
        policy.map(|policy| policy.max_attempts),
        policy.map(|policy| policy.backoff_ms),
        policy.map(|policy| policy.backoff_multiplier),
        policy.map(|policy| policy.max_backoff_ms),
        policy.map(|policy| policy.ack_timeout_ms),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::tests::{event_row, pending_row, session_row, settle_delivery_edit};

    #[test]
    fn rows_with_large_payloads_are_sent_in_several_statements() {
        let payload = vec![b' '; 1 << 20];
        let edits: Vec<_> = (1..=6).map(|session| Edit::SaveEvent(event_row(session, 1, &payload))).collect();
        let batch = EditBatch::from_edits(edits.iter());

        assert!(batch.pipelined_statements().is_none());
        assert_eq!(rows_per_statement(batch.groups.values().flat_map(|group| &group.rows)), 4);
    }

    #[test]
    fn a_commit_of_many_edits_needs_one_statement_per_edit_kind() {
        let task = |n| {
            [
                Edit::SaveSession(session_row(7)),
                Edit::SaveEvent(event_row(7, n + 100, b"{}")),
                Edit::Track(pending_row(7, n + 100)),
                settle_delivery_edit(7, n),
                Edit::DropEvents { session: 7, sequences: n..n + 1 },
            ]
        };
        let edits: Vec<_> = (1..=50).flat_map(task).collect();
        let batch = EditBatch::from_edits(edits.iter());
        let rows: Vec<_> = batch.groups.values().map(|group| group.rows.len()).collect();
        assert_eq!(rows, [1, 50, 50, 50, 1, 1]);
    }
}
