//! Tracks an account's open calls (`docs/reference/protocol-devices.md` §4).
//!
//! - A desktop has at most one open call per id. Both maps hold the same calls.
//! - Above `calls_max` calls, a phone loses its oldest. If the account has more than [`ACCOUNT_CALLS_FACTOR`] times
//!   that many, each new call evicts its phone's oldest other call.
//! - A call that has timed out matches no reply and its id can be reused, but it counts against the limits until it is
//!   removed.

use std::collections::BTreeMap;

use crate::base::time::{Deadline, Now};
use crate::limits::DeviceLimits;
use crate::store::accounts::ids::DeviceId;

use super::super::frame::CallId;
use super::super::mail::Address;

/// An account's soft limit, as a multiple of `calls_max`. A desktop's disconnect fails all its calls at once.
const ACCOUNT_CALLS_FACTOR: usize = 16;

/// The desktop and the call's id.
type CallKey = (DeviceId, CallId);

#[derive(Debug)]
struct OpenCall {
    phone: DeviceId,
    /// A serial number within the account.
    number: u64,
    /// The connection that it was sent to.
    desktop: Address,
    until: Deadline,
}

/// An account's open calls.
#[derive(Debug, Default)]
pub(crate) struct Calls {
    by_key: BTreeMap<CallKey, OpenCall>,
    /// Ordered by phone, then oldest first.
    by_phone: BTreeMap<(DeviceId, u64), CallKey>,
    next: u64,
}

impl Calls {
    /// Records a call to a desktop's connection. Returns false if the desktop has an open call with this id.
    pub(crate) fn begin(
        &mut self,
        (phone, id): (DeviceId, CallId),
        (desktop, at): (DeviceId, Address),
        now: Now,
        limits: &DeviceLimits,
    ) -> bool {
        let key = (desktop, id);
        if self.by_key.get(&key).is_some_and(|call| !call.until.is_due(now)) {
            return false;
        }

        self.remove_call(&key);
        self.next += 1;
        let call = OpenCall { phone, number: self.next, desktop: at, until: now.after(limits.call_time) };
        self.by_phone.insert((phone, self.next), key.clone());
        self.by_key.insert(key, call);

        let is_crowded = self.by_key.len() > limits.calls_max.saturating_mul(ACCOUNT_CALLS_FACTOR);
        let own_max = if is_crowded { 1 } else { limits.calls_max };
        let mut own = self.by_phone.range((phone, 0)..=(phone, u64::MAX));
        let oldest = own.next().map(|(_, key)| key.clone());
        if own.count() >= own_max
            && let Some(oldest) = oldest
        {
            self.remove_call(&oldest);
        }
        true
    }

    fn remove_call(&mut self, key: &CallKey) -> Option<OpenCall> {
        let call = self.by_key.remove(key)?;
        self.by_phone.remove(&(call.phone, call.number));
        Some(call)
    }

    /// Matches a desktop's reply to its call. Returns the calling phone, or `None` if that connection has no such call,
    /// the reply is for another phone, or the call has timed out by `now`.
    pub(in crate::devices) fn match_reply(
        &mut self,
        now: Now,
        desktop: (DeviceId, Address),
        id: CallId,
        is_final: bool,
        is_for: impl FnOnce(DeviceId) -> bool,
    ) -> Option<DeviceId> {
        let key = (desktop.0, id);
        let call = self.by_key.get(&key).filter(|call| !call.until.is_due(now));
        let phone = call.filter(|call| call.desktop == desktop.1 && is_for(call.phone))?.phone;
        if is_final {
            self.remove_call(&key);
        }
        Some(phone)
    }

    /// Ends the calls sent to a desktop's connection. Returns each call with its phone, unless it has timed out by `now`.
    pub(in crate::devices) fn interrupt(
        &mut self,
        now: Now,
        desktop: DeviceId,
        at: Address,
    ) -> Vec<(DeviceId, CallId)> {
        let first = (desktop, CallId::min_value());
        let own = self.by_key.range(first..).take_while(|((of, _), _)| *of == desktop);
        let ended: Vec<CallKey> = own.filter(|(_, call)| call.desktop == at).map(|(key, _)| key.clone()).collect();
        let end = |key: CallKey| {
            self.remove_call(&key).filter(|call| !call.until.is_due(now)).map(|call| (call.phone, key.1))
        };
        ended.into_iter().filter_map(end).collect()
    }

    /// Removes the calls that have timed out.
    pub(crate) fn sweep(&mut self, now: Now) {
        let over = self.by_key.iter().filter(|(_, call)| call.until.is_due(now));
        let over: Vec<CallKey> = over.map(|(key, _)| key.clone()).collect();
        for key in over {
            self.remove_call(&key);
        }
    }

    /// Returns whether there are no calls.
    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        debug_assert_eq!(self.by_key.len(), self.by_phone.len(), "the two call indexes differ in size");
        self.by_key.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::engine::service::{ConnId, CoreId};
    use crate::wire::json::scan;

    const AT: Address = Address { core: CoreId(0), conn: ConnId { slot: 0, generation: 0 } };

    fn device_id(number: u128) -> DeviceId {
        DeviceId(Uuid::from_u128(number))
    }

    #[test]
    fn open_calls_are_limited_per_phone_and_per_account() {
        let limits = DeviceLimits { calls_max: 10, ..DeviceLimits::default() };
        let mut calls = Calls::default();
        let mut call = |phone: u128, number: u128| {
            let id = CallId::from_json(scan((phone * 1000 + number).to_string().as_bytes()).unwrap().root).unwrap();
            assert!(calls.begin((device_id(phone), id), (device_id(0), AT), Now(0), &limits));
            calls.by_key.len()
        };
        assert_eq!((1..=11).map(|number| call(1, number)).max(), Some(10));
        let open = (2..=100).flat_map(|phone| (1..=10).map(move |number| (phone, number)));
        let most = open.map(|(phone, number)| call(phone, number)).max().unwrap();
        assert!(most <= 10 * 16 + 100, "{most}");
        assert_eq!(calls.interrupt(Now(0), device_id(0), AT).len(), most);
    }
}
