//! The byte rates that limit a client's replays and `/history` pages. Live delivery has no such limit.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use super::rate_limiter::RateLimiter;
use super::{PrincipalUsage, SWEEP_MIN};
use crate::base::mutex::lock;
use crate::base::time::{Deadline, Now};

/// How long a full table of addresses waits between two sweeps, in milliseconds.
const FULL_SWEEP_INTERVAL_MS: u64 = 1000;

/// All read rates that apply to one client. It follows reloads.
#[derive(Debug, Clone)]
pub(crate) struct ReadLimit {
    usage: Arc<PrincipalUsage>,
    address: Option<AddressRate>,
}

impl ReadLimit {
    /// The detail of a request's refusal.
    pub(crate) const DETAIL: &'static str = "this client has read stored events faster than AEP_PRINCIPAL_READ_RATE, \
                                             AEP_ANONYMOUS_READ_RATE or a read-rate in [[auth.limit]] allows; retry later";

    pub(crate) fn new(usage: Arc<PrincipalUsage>, address: Option<AddressRate>) -> Self {
        Self { usage, address }
    }

    /// Returns when the client may read again, or `None` if it may read now.
    pub(crate) fn blocked_until(&self, now: Now) -> Option<Deadline> {
        self.usage.reading_blocked_until(now).max(self.address.as_ref().and_then(|rate| rate.0.blocked_until(now)))
    }

    /// Charges bytes that the client has read. Bytes beyond the burst of one second delay its later reads.
    pub(crate) fn charge(&self, bytes: usize, now: Now) {
        self.usage.charge_read_bytes(bytes, now);
        if let Some(AddressRate(rate)) = &self.address {
            rate.charge(bytes, now);
        }
    }

    /// Counts a refused request, or a pause in a replay.
    pub(crate) fn count_limited(&self) {
        self.usage.count_read_limited();
    }
}

/// The read rate that the anonymous clients of one address share.
#[derive(Debug, Clone, Default)]
pub(crate) struct AddressRate(Arc<RateLimiter>);

/// The read rates of anonymous clients, by address.
///
/// An address is kept while a connection uses its rate or its burst is incomplete, so reconnecting gains nothing.
#[derive(Debug, Default)]
pub(crate) struct AddressRates(Mutex<AddressTable>);

#[derive(Debug, Default)]
struct AddressTable {
    by_address: HashMap<IpAddr, AddressRate>,
    /// Shared by the clients without an address, and by new addresses while the table is full.
    others: AddressRate,
    /// The size of `by_address` at which unused addresses are next removed.
    sweep_at: usize,
    swept: Now,
}

impl AddressRates {
    /// Sets the bytes per second of each address, including those that are connected.
    pub(crate) fn set_limit(&self, per_second: usize) {
        let table = lock(&self.0);
        table.by_address.values().chain([&table.others]).for_each(|rate| rate.0.set_limit(Some(per_second)));
    }

    /// Returns an address's rate. The table holds at most `addresses_max` addresses.
    pub(crate) fn rate_for_address(&self, address: Option<IpAddr>, addresses_max: usize, now: Now) -> AddressRate {
        let table = &mut *lock(&self.0);
        let Some(address) = address else { return table.others.clone() };
        if let Some(rate) = table.by_address.get(&address) {
            return rate.clone();
        }

        let is_sweep_due = if table.by_address.len() >= addresses_max {
            now.0 >= table.swept.0 + FULL_SWEEP_INTERVAL_MS
        } else {
            table.by_address.len() >= table.sweep_at.max(SWEEP_MIN)
        };
        if is_sweep_due {
            // Unlike `strong_count`, `get_mut` makes the last holder's charges visible.
            table.by_address.retain(|_, rate| Arc::get_mut(&mut rate.0).is_none_or(|rate| !rate.has_full_burst(now)));
            (table.sweep_at, table.swept) = (2 * table.by_address.len(), now);
        }
        if table.by_address.len() >= addresses_max {
            return table.others.clone();
        }

        let rate = AddressRate::default();
        rate.0.set_limit(table.others.0.limit().map(|limit| limit as usize));
        table.by_address.insert(address, rate.clone());
        rate
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_limit(rates: &AddressRates, address: u32, now: Now) -> ReadLimit {
        let rate = rates.rate_for_address(Some(IpAddr::V4(address.into())), 4 * SWEEP_MIN, now);
        ReadLimit::new(Arc::default(), Some(rate))
    }

    #[test]
    fn many_addresses_neither_grow_the_table_nor_clear_a_debt() {
        let rates = AddressRates::default();
        rates.set_limit(1000);
        read_limit(&rates, 0, Now(0)).charge(100_000, Now(0));

        (1..20 * SWEEP_MIN as u32).for_each(|address| drop(read_limit(&rates, address, Now(0))));

        assert!(lock(&rates.0).by_address.len() <= SWEEP_MIN);
        assert!(read_limit(&rates, 0, Now(0)).blocked_until(Now(0)).is_some());
        assert_eq!(read_limit(&rates, 1, Now(0)).blocked_until(Now(0)), None);
    }

    #[test]
    fn new_addresses_share_one_rate_only_while_the_table_is_full_of_debts() {
        let rates = AddressRates::default();
        rates.set_limit(1000);
        (0..8 * SWEEP_MIN as u32).for_each(|address| read_limit(&rates, address, Now(0)).charge(2000, Now(0)));

        assert_eq!(lock(&rates.0).by_address.len(), 4 * SWEEP_MIN);
        assert!(read_limit(&rates, u32::MAX, Now(0)).blocked_until(Now(0)).is_some());
        assert_eq!(read_limit(&rates, u32::MAX, Now(2000)).blocked_until(Now(2000)), None);
    }
}
