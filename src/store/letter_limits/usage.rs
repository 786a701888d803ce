//! Counts each tenant's dead letters, and ranks the tenants by their letters and by their bytes.

use std::collections::{BTreeSet, HashMap};

use super::{LetterSummary, Tenant, TenantTotals};

#[derive(Debug, Clone, Default)]
struct TenantUsage {
    letters: u64,
    /// What its letters without a subscriber count toward the byte limit.
    bytes: u64,
    /// The ids of its letters without a subscriber sort after this one. A search that begins here does not pass the
    /// tenant's other letters again.
    search_after: String,
}

/// The usage of every tenant that has dead letters. Changes can be undone until they are confirmed.
#[derive(Debug, Default)]
pub(super) struct UsageByTenant {
    tenants: HashMap<Tenant, TenantUsage>,
    by_letters: BTreeSet<(u64, Tenant)>,
    by_bytes: BTreeSet<(u64, Tenant)>,
    total_bytes: u64,
    /// The confirmed usage of each changed tenant.
    before_changes: HashMap<Tenant, TenantUsage>,
}

impl UsageByTenant {
    pub(super) fn new(stored: Vec<TenantTotals>) -> Self {
        let mut all = Self::default();
        for TenantTotals { tenant, letters, bytes } in stored {
            all.insert(tenant, TenantUsage { letters, bytes, search_after: String::new() });
        }
        all
    }

    pub(super) const fn total_bytes(&self) -> u64 {
        self.total_bytes
    }

    pub(super) fn bytes_of(&self, tenant: &Tenant) -> u64 {
        self.tenants.get(tenant).map_or(0, |usage| usage.bytes)
    }

    /// Returns an id after which all of a tenant's letters without a subscriber sort.
    pub(super) fn search_after(&self, tenant: &Tenant) -> &str {
        self.tenants.get(tenant).map_or("", |usage| &usage.search_after)
    }

    /// Returns each tenant with its number of letters, largest first.
    pub(super) fn by_letters(&self) -> impl Iterator<Item = &(u64, Tenant)> {
        self.by_letters.iter().rev()
    }

    /// Returns the other tenants that have letters without a subscriber, each with its bytes, largest first.
    pub(super) fn others_by_bytes<'a>(&'a self, own: &'a Tenant) -> impl Iterator<Item = &'a (u64, Tenant)> {
        self.by_bytes.iter().rev().take_while(|(bytes, _)| *bytes > 0).filter(move |(_, tenant)| tenant != own)
    }

    pub(super) fn add(&mut self, letter: &LetterSummary) {
        self.change(&letter.tenant, |usage| {
            usage.letters += 1;
            usage.bytes += letter.bytes;
            // The clock can go back, and the cores' letters arrive in any order.
            if letter.bytes > 0 && letter.id <= usage.search_after {
                usage.search_after.clone_from(&letter.id);
                usage.search_after.pop();
            }
        });
    }

    pub(super) fn remove(&mut self, letter: &LetterSummary) {
        self.change(&letter.tenant, |usage| {
            usage.letters = usage.letters.saturating_sub(1);
            usage.bytes = usage.bytes.saturating_sub(letter.bytes);
        });
    }

    /// Records that a tenant has no letter without a subscriber up to and including `id`.
    pub(super) fn set_search_after(&mut self, tenant: &Tenant, id: String) {
        self.change(tenant, |usage| usage.search_after = id);
    }

    fn change(&mut self, tenant: &Tenant, change: impl FnOnce(&mut TenantUsage)) {
        let mut usage = self.take(tenant);
        self.before_changes.entry(tenant.clone()).or_insert_with(|| usage.clone());
        change(&mut usage);
        self.insert(tenant.clone(), usage);
    }

    fn take(&mut self, tenant: &Tenant) -> TenantUsage {
        let usage = self.tenants.remove(tenant).unwrap_or_default();
        self.by_letters.remove(&(usage.letters, tenant.clone()));
        self.by_bytes.remove(&(usage.bytes, tenant.clone()));
        self.total_bytes -= usage.bytes;
        usage
    }

    fn insert(&mut self, tenant: Tenant, usage: TenantUsage) {
        if usage.letters > 0 {
            self.by_letters.insert((usage.letters, tenant.clone()));
            self.by_bytes.insert((usage.bytes, tenant.clone()));
            self.total_bytes += usage.bytes;
            self.tenants.insert(tenant, usage);
        }
    }

    pub(super) fn confirm_changes(&mut self) {
        self.before_changes = HashMap::new();
    }

    pub(super) fn undo_changes(&mut self) {
        for (tenant, usage) in std::mem::take(&mut self.before_changes) {
            self.take(&tenant);
            self.insert(tenant, usage);
        }
    }
}
