//! Rebuilds the owners' tables of open questions from `history.db`, before any core starts.
//!
//! The database lists the requests that may be open. Only those and the later events that can close them are read, so
//! the work does not depend on the size of the history.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use tracing::error;

use super::disk_store::DiskStore;
use super::event_label::SelectionQuery;
use super::row_conversions::from_database_position;
use crate::protocol::core_ownership::{CoreMask, PerCoreNumbers};
use crate::relay::Shared;
use crate::relay::buffer::EventSortKey;
use crate::relay::event::Parser;
use crate::relay::filter::Filter;
use crate::relay::questions::QuestionTable;
use crate::relay::questions::closing_rules::{CLOSING_FILTER, REQUEST, STEP_FILTER};
use crate::relay::questions::unclaimed_sessions::SessionClaim;
use crate::relay::replay::event_store::{
    ANY_TIME, EventSelection, EventStore, KeyRange, ReadScope, ScanItem, StoreResult,
};
use crate::store::history::{HistoryDatabase, HistoryResult, QuestionLoss, QuestionRow};

/// One session's rows, by arrival number.
type SessionRows = BTreeMap<u64, QuestionRow>;

/// Fills the tables, which are indexed by owner. Damage does not stop the relay, but marks the tables as incomplete.
pub(super) fn restore_question_tables(
    database: &mut HistoryDatabase,
    tables: &mut [&mut QuestionTable],
    shared: &Shared,
) {
    tables.iter_mut().for_each(|table| table.enable_journal());
    let mut reader = QuestionReader::new(shared, database.arrival_bounds().last);
    let listed =
        database.backfill_questions(&SelectionQuery(&reader.filters.event_selection(&reader.filters.requests)));
    let read = database.in_read_transaction(|database| reader.restore_all_questions(database, tables));
    if let Err(error) = listed.and(read) {
        error!(%error, "cannot read all open questions from history.db; check the disk and its free space");
        tables.iter_mut().for_each(|table| {
            table.add_loss_for_unknown_sessions(QuestionLoss::with_unknown_deadline(database.arrival_bounds().last))
        });
    }
}

/// The selections of events that a restore reads.
struct QuestionFilters<'a> {
    shared: &'a Shared,
    until: PerCoreNumbers,
    requests: Filter,
    closing: Filter,
    steps: Filter,
}

impl QuestionFilters<'_> {
    fn event_selection<'a>(&'a self, filter: &'a Filter) -> EventSelection<'a> {
        EventSelection { filter, owners: &self.shared.owners, scope: ReadScope::Joint(&self.until), times: ANY_TIME }
    }
}

struct QuestionReader<'a> {
    filters: QuestionFilters<'a>,
    parser: Parser,
}

impl<'a> QuestionReader<'a> {
    fn new(shared: &'a Shared, last_arrival: u64) -> Self {
        let parse = |text: &str| Filter::parse(text.as_bytes(), usize::MAX).expect("the filter is valid");
        let filters = QuestionFilters {
            shared,
            until: PerCoreNumbers::new(CoreMask::all(shared.owners.cores()), last_arrival),
            requests: parse(&format!(r#"{{"type":"{REQUEST}"}}"#)),
            closing: parse(CLOSING_FILTER),
            steps: parse(STEP_FILTER),
        };
        Self { filters, parser: Parser::lenient(shared.fingerprinter.clone()) }
    }

    fn restore_all_questions(
        &mut self,
        database: &HistoryDatabase,
        tables: &mut [&mut QuestionTable],
    ) -> HistoryResult<()> {
        let loss = database.recorded_question_loss()?;
        tables.iter_mut().for_each(|table| table.add_loss_for_unknown_sessions(loss));

        for (session, key) in database.tool_calls_that_closed_questions()? {
            if let Some(table) = tables.get_mut(usize::from(self.filters.shared.owners.owner_of(&*session).0)) {
                table.restore_wait_ending_tool_call(&session, key);
            }
        }

        let mut sessions: BTreeMap<Option<Arc<str>>, SessionRows> = BTreeMap::new();
        for row in database.question_rows()? {
            sessions.entry(row.session.clone()).or_default().insert(row.arrival, row);
        }

        let store = DiskStore::new(database);
        for (session, mut rows) in sessions {
            let owner = self.filters.shared.owners.owner_of(session.as_deref().unwrap_or_default());
            let Some(table) = tables.get_mut(usize::from(owner.0)) else { continue };
            let is_read = session
                .is_none_or(|session| self.restore_session_questions(&store, &session, &mut rows, table).is_ok());
            // The size limit has removed the remaining requests. The age limit and an erasure also delete the rows.
            if is_read {
                rows.into_keys().for_each(|arrival| table.record_unrecovered_question(arrival));
            }
        }

        store.into_recorded_error()
    }

    /// Applies a session's events from its first listed request on. Removes the requests that it finds from `rows`.
    fn restore_session_questions(
        &mut self,
        store: &DiskStore<'_>,
        session: &str,
        rows: &mut SessionRows,
        table: &mut QuestionTable,
    ) -> StoreResult<()> {
        let client = rows.values().rev().find_map(|row| row.client.clone());
        let applied_call = rows.values().map(|row| row.applied_call).max().unwrap_or(0);
        let key_before =
            |row: &QuestionRow| EventSortKey::new(from_database_position(row.placement), row.arrival.saturating_sub(1));

        let mut after = rows.values().map(key_before).min();
        let mut is_finished = false;
        while !is_finished {
            // Most events are steps, so they are read only while one can end a question.
            let needs_steps = table.is_waiting_for_agent_step(session);
            let selection =
                self.filters.event_selection(if needs_steps { &self.filters.steps } else { &self.filters.closing });
            let scan = store.scan_by_position(session, KeyRange::After(after), &selection, &mut |item| {
                after = Some(item.key());
                apply_stored_event_to_questions(item, rows, applied_call, table, &mut self.parser);
                if table.is_waiting_for_agent_step(session) == needs_steps {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                }
            })?;
            is_finished = scan.is_continue();
        }

        if let Some(highest) = store.session_metadata(session)?.and_then(|facts| facts.marks.highest_admitted()) {
            table.close_before_epoch(session, highest.epoch);
        }
        if let Some(client) = client {
            table.set_claim(session, SessionClaim::lapsed(&client));
        }
        Ok(())
    }
}

fn apply_stored_event_to_questions(
    item: ScanItem<'_>,
    rows: &mut SessionRows,
    applied_call: u64,
    table: &mut QuestionTable,
    parser: &mut Parser,
) {
    let arrival = item.key().arrival();
    match item {
        ScanItem::Event(stored) => {
            let Ok(event) = parser.parse(stored.raw) else { return };
            if event.kind() == REQUEST
                && let Some(row) = rows.remove(&arrival)
            {
                table.apply_event(&event, arrival, row.principal);
            } else {
                table.apply_event_to_open_questions(&event, arrival, arrival > applied_call);
            }
        }
        // The row stays, so that every start reports the loss.
        ScanItem::Damaged(_) if rows.remove(&arrival).is_some() => {
            table.add_loss_for_unknown_sessions(QuestionLoss::with_unknown_deadline(arrival))
        }
        ScanItem::Damaged(_) | ScanItem::Skipped(..) => {}
    }
}
