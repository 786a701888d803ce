//! Counts the reads that a transaction needs at the byte limit. `store/tests/letter_limits.rs` tests the decisions.

use std::convert::Infallible;

use super::*;
use crate::store::rows::Edit;
use crate::store::rows::no_subscriber::SharedLetterOutcome;
use crate::store::tests::dead_letter_row;

/// A table in which each tenant has letters of one size, with consecutive ids.
#[derive(Default)]
struct CountingTable {
    letter_bytes: u64,
    round_trips: usize,
    rows_read: usize,
}

impl LetterTable for CountingTable {
    type Error = Infallible;

    fn has_same_keys(&mut self, rows: &[&DeadLetterRow]) -> Result<Vec<bool>, Infallible> {
        Ok(vec![false; rows.len()])
    }

    fn oldest_letters(&mut self, ranges: &[LetterRange]) -> Result<Vec<LetterSummary>, Infallible> {
        self.round_trips += 1;
        let mut letters = Vec::new();
        for LetterRange { tenant, count, .. } in ranges {
            for _ in 0..*count {
                self.rows_read += 1;
                let id = format!("{:06}", self.rows_read);
                letters.push(LetterSummary {
                    id,
                    session: String::new(),
                    tenant: tenant.clone(),
                    bytes: self.letter_bytes,
                });
            }
        }
        Ok(letters)
    }

    fn largest_sessions(&mut self, _: u64) -> Result<Vec<SessionTotal>, Infallible> {
        unreachable!("admission does not rank sessions")
    }

    fn delete_letters(&mut self, _: &[&str]) -> Result<Vec<LetterSummary>, Infallible> {
        unreachable!("admission deletes nothing")
    }
}

fn first_letter_of_tenant(number: usize) -> DeadLetterRow {
    DeadLetterRow {
        subscription_id: String::new(),
        event_id: DeadLetterRow::no_subscriber_key([0, 0]),
        ..dead_letter_row(&number.to_string(), Some(&format!("new{number:04}")), b"{}")
    }
}

#[test]
fn reads_depend_on_the_new_letters_and_not_on_the_number_of_tenants() {
    let letter_bytes = LetterSummary::from(&first_letter_of_tenant(0)).bytes;
    for tenants in [1, 25, 20_000] {
        let letters = 60_000 / tenants;
        let totals = |number: u64| TenantTotals {
            tenant: Some(number.to_string().into()),
            letters,
            bytes: letters * letter_bytes,
        };
        let mut limits = LetterLimits::new(u64::MAX, (0..tenants).map(totals).collect());
        limits.set_bytes_max(60_000 * letter_bytes);

        for (new_letters, round_trips_max) in [(1, 1), (1000, 16)] {
            let edit =
                |row| Edit::SaveNoSubscriberLetter { row, may_exist: false, outcome: SharedLetterOutcome::default() };
            let edits: Vec<_> = (0..new_letters).map(first_letter_of_tenant).map(Box::new).map(edit).collect();
            let mut table = CountingTable { letter_bytes, ..CountingTable::default() };

            let Ok(()) = limits.admit(&mut table, &edits.iter().collect::<Vec<_>>());

            assert_eq!(limits.to_push_out.len(), new_letters);
            assert!(table.round_trips <= round_trips_max, "{} round trips, {tenants} tenants", table.round_trips);
            assert!(table.rows_read <= 3 * new_letters, "{} rows, {tenants} tenants", table.rows_read);
            limits.on_rollback();
        }
    }
}
