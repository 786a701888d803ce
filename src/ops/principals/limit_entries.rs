//! Applies the `[[auth.limit]]` entries to a principal.
//!
//! An entry for one name overrides that principal's default limits. An entry whose name ends in `*` is a *shared limit*:
//! one total for all principals with that prefix, which applies beside their own limits and any other shared limit.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::PrincipalUsage;
use crate::base::log_throttle::LogThrottle;
use crate::ops::auth_settings::{PrincipalLimits, shared_limit_prefix};

#[derive(Debug, Default)]
pub(super) struct LimitEntries {
    defaults: PrincipalLimits,
    by_name: HashMap<String, PrincipalLimits>,
    by_prefix: BTreeMap<String, SharedLimit>,
}

#[derive(Debug)]
struct SharedLimit {
    total: Arc<PrincipalUsage>,
    backpressure: Option<bool>,
}

impl LimitEntries {
    /// Replaces the entries. A shared limit that remains keeps its counters and its debts.
    pub(super) fn replace(
        &mut self,
        defaults: PrincipalLimits,
        entries: BTreeMap<String, PrincipalLimits>,
        rate_warnings: &Arc<LogThrottle>,
    ) {
        let mut previous = std::mem::replace(self, Self { defaults, ..Self::default() }).by_prefix;
        for (name, limits) in entries {
            let Some(prefix) = shared_limit_prefix(&name) else {
                self.by_name.insert(name, limits);
                continue;
            };
            let new_total = || Arc::new(PrincipalUsage::new(name.as_str().into(), Arc::clone(rate_warnings)));
            let total = previous.remove(prefix).map_or_else(new_total, |shared| shared.total);
            total.set_limits(limits);
            self.by_prefix.insert(prefix.to_owned(), SharedLimit { total, backpressure: limits.backpressure });
        }
    }

    /// Sets a principal's own limits, and the shared limits that it counts towards.
    pub(super) fn apply_to(&self, usage: &PrincipalUsage) {
        let name = usage.name();
        let longest_first = (0..=name.len()).rev().filter_map(|length| self.by_prefix.get(name.get(..length)?));
        let shared: Vec<&SharedLimit> = longest_first.collect();
        let own = self.by_name.get(name).copied().unwrap_or_default();
        // The defaults are sized for one client, and this principal stands for a crowd.
        let defaults = if usage.is_anonymous() { PrincipalLimits::default() } else { self.defaults };

        usage.set_limits(PrincipalLimits {
            events: own.events.or(defaults.events),
            bytes: own.bytes.or(defaults.bytes),
            read_bytes: own.read_bytes.or(defaults.read_bytes),
            connections: own.connections.or(defaults.connections),
            backpressure: own.backpressure.or_else(|| shared.iter().find_map(|shared| shared.backpressure)),
        });
        usage.set_totals(shared.iter().map(|shared| Arc::clone(&shared.total)).collect());
    }

    /// Returns whether an entry has exactly this principal's name.
    pub(super) fn has_entry_for(&self, name: &str) -> bool {
        self.by_name.contains_key(name)
    }

    /// Returns the usage of each shared limit.
    pub(super) fn totals(&self) -> impl Iterator<Item = &Arc<PrincipalUsage>> {
        self.by_prefix.values().map(|shared| &shared.total)
    }
}
