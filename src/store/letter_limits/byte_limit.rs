//! Limits the bytes of the dead letters of events that had no subscriber.
//!
//! A letter that does not fit is refused if its tenant would then hold the most. Otherwise it pushes out the oldest
//! letters of the tenant that does. Two busy tenants therefore end with equal shares, and do not keep deleting each
//! other's letters. A tenant's only letter is refused only if it exceeds the whole limit.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::usage::UsageByTenant;
use super::{LetterLimits, LetterRange, LetterSelection, LetterSummary, LetterTable, Tenant};
use crate::store::rows::no_subscriber::LetterOutcome;
use crate::store::rows::{DeadLetterRow, Edit};

impl LetterLimits {
    /// Decides the outcome of each [`Edit::SaveNoSubscriberLetter`]. It must be the first step of a transaction.
    pub(in crate::store) fn admit<T: LetterTable>(&mut self, table: &mut T, edits: &[&Edit]) -> Result<(), T::Error> {
        let mut known_keys = find_stored_keys(table, edits)?;
        let mut oldest = OldestLetters::default();

        for edit in edits {
            let Edit::SaveNoSubscriberLetter { row, outcome, .. } = edit else { continue };
            if known_keys.contains(&key_of(row)) {
                outcome.set(LetterOutcome::Known);
                continue;
            }

            let letter = LetterSummary::from(&**row);
            if self.must_refuse(&letter) {
                outcome.set(LetterOutcome::Refused);
                self.totals.count.refused.add(letter);
                continue;
            }

            outcome.set(LetterOutcome::Added);
            known_keys.insert(key_of(row));
            self.usage.add(&letter);
            while self.usage.total_bytes() > self.bytes_max.saturating_add(self.totals.inherited_bytes)
                && let Some(pushed_out) = oldest.take_from_heaviest_other(table, &self.usage, &letter.tenant)?
            {
                self.usage.remove(&pushed_out);
                self.to_push_out.push(pushed_out.id);
            }
            oldest.add_admitted(letter);
        }

        // The changes above only planned the transaction. The database reports the real ones.
        self.usage.undo_changes();
        for (tenant, letters) in oldest.by_tenant {
            if let Some(id) = letters.last_stored_taken {
                self.usage.set_search_after(&tenant, id);
            }
        }
        Ok(())
    }

    fn must_refuse(&self, letter: &LetterSummary) -> bool {
        if self.usage.total_bytes() + letter.bytes <= self.bytes_max {
            return false;
        }

        let own = self.usage.bytes_of(&letter.tenant);
        let heaviest_other = self.usage.others_by_bytes(&letter.tenant).next().map_or(0, |(bytes, _)| *bytes);
        letter.bytes > self.bytes_max || (own > 0 && own + letter.bytes >= heaviest_other)
    }

    pub(super) fn push_out_for_admitted_letters<T: LetterTable>(&mut self, table: &mut T) -> Result<(), T::Error> {
        let ids = std::mem::take(&mut self.to_push_out);
        for letter in table.delete_letters(&ids.iter().map(String::as_str).collect::<Vec<_>>())? {
            self.subtract(&letter);
            self.totals.count.pushed_out.add(letter);
        }
        Ok(())
    }
}

/// A tenant and the key of one of its letters.
type LetterKey<'a> = (Option<&'a str>, &'a str);

fn key_of(row: &DeadLetterRow) -> LetterKey<'_> {
    (row.tenant.as_deref(), &row.event_id)
}

/// Returns the keys of the letters in `edits` that the database already has.
fn find_stored_keys<'a, T: LetterTable>(table: &mut T, edits: &[&'a Edit]) -> Result<HashSet<LetterKey<'a>>, T::Error> {
    let possible_repost = |edit: &&'a Edit| match edit {
        Edit::SaveNoSubscriberLetter { row, may_exist: true, .. } => Some(&**row),
        _ => None,
    };
    let rows: Vec<_> = edits.iter().filter_map(possible_repost).collect();

    let found = table.has_same_keys(&rows)?;
    Ok(rows.into_iter().zip(found).filter(|(_, is_stored)| *is_stored).map(|(row, _)| key_of(row)).collect())
}

/// The letters that one transaction can push out next. They are read in batches that double in size, so a transaction
/// needs few round trips and reads few letters in vain.
#[derive(Debug, Default)]
struct OldestLetters {
    by_tenant: HashMap<Tenant, TenantLetters>,
    taken: usize,
}

#[derive(Debug, Default)]
struct TenantLetters {
    /// The letters that have been read and not taken, by id.
    stored: BTreeMap<String, LetterSummary>,
    /// The letters that this transaction adds, by id. They are taken once no stored letter is left.
    admitted: BTreeMap<String, LetterSummary>,
    last_stored_taken: Option<String>,
    taken: u64,
    is_read_completely: bool,
}

impl TenantLetters {
    fn needs_reading(&self) -> bool {
        self.stored.is_empty() && !self.is_read_completely
    }

    fn take_oldest(&mut self) -> Option<LetterSummary> {
        self.taken += 1;
        let Some((id, letter)) = self.stored.pop_first() else { return Some(self.admitted.pop_first()?.1) };
        self.last_stored_taken = Some(id);
        Some(letter)
    }
}

impl OldestLetters {
    fn of_tenant(&mut self, tenant: &Tenant) -> &mut TenantLetters {
        self.by_tenant.entry(tenant.clone()).or_default()
    }

    fn add_admitted(&mut self, letter: LetterSummary) {
        self.of_tenant(&letter.tenant).admitted.insert(letter.id.clone(), letter);
    }

    /// Takes the oldest letter of the tenant, other than `own`, that has the most bytes.
    fn take_from_heaviest_other<T: LetterTable>(
        &mut self,
        table: &mut T,
        usage: &UsageByTenant,
        own: &Tenant,
    ) -> Result<Option<LetterSummary>, T::Error> {
        let Some((_, heaviest)) = usage.others_by_bytes(own).next() else { return Ok(None) };
        self.taken += 1;
        if self.of_tenant(heaviest).needs_reading() {
            self.read_for_heaviest_tenants(table, usage, own)?;
        }
        Ok(self.of_tenant(heaviest).take_oldest())
    }

    fn read_for_heaviest_tenants<T: LetterTable>(
        &mut self,
        table: &mut T,
        usage: &UsageByTenant,
        own: &Tenant,
    ) -> Result<(), T::Error> {
        let mut ranges = Vec::new();
        for (_, tenant) in usage.others_by_bytes(own).take(self.taken) {
            let letters = self.of_tenant(tenant);
            if letters.needs_reading() {
                let after = letters.last_stored_taken.as_deref().unwrap_or_else(|| usage.search_after(tenant));
                let selection = LetterSelection::NoSubscriberAfter(after.to_owned());
                ranges.push(LetterRange { tenant: tenant.clone(), selection, count: letters.taken + 1 });
            }
        }

        for letter in table.oldest_letters(&ranges)? {
            self.of_tenant(&letter.tenant).stored.insert(letter.id.clone(), letter);
        }
        for LetterRange { tenant, count, .. } in ranges {
            let letters = self.of_tenant(&tenant);
            letters.is_read_completely = (letters.stored.len() as u64) < count;
        }
        Ok(())
    }
}
