//! Tracks one core's queries to the account database and their timeouts.
//!
//! A query fails if it times out or the queue is full. Late results are dropped, except for a
//! [`PendingQuery::Request`]: its change may have been committed, so the owner must still act on it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::base::time::{Deadline, Now};
use crate::engine::service::{ConnId, CoreId};
use crate::store::accounts::handle::{AccountsHandle, SlotPool};
use crate::store::accounts::ids::{DeviceId, UserId};
use crate::store::accounts::query::{AccountQuery, AccountQueryError, AccountQueryResult};
use crate::store::push::PushContent;

use super::api::{RequestKind, UncheckedRequest};
use super::mail::Address;
use super::owner::unsaved_changes::ChangeTicket;

/// The purpose of a database query.
#[derive(Debug)]
pub(crate) enum PendingQuery {
    /// Authenticates a WebSocket upgrade.
    Upgrade(ConnId),
    /// Authenticates an HTTP request.
    RequestLogin(ConnId, UncheckedRequest),
    /// Validates this connection's registration.
    Registration(Address),
    /// Executes an HTTP request. The address is `None` after a timeout.
    Request(UserId, Option<Address>, RequestKind),
    /// Saves a device's state change.
    StateChange(UserId, ChangeTicket),
    /// Saves all devices as offline at shutdown.
    AllOffline,
    /// Finds the account's phones for a push from this desktop.
    Push(UserId, DeviceId, PushContent),
}

/// A core's pending database queries.
#[derive(Debug)]
pub(crate) struct PendingQueries {
    core: CoreId,
    handle: AccountsHandle,
    time: Duration,
    /// Queries and their deadlines, by ascending token.
    in_flight: BTreeMap<u64, (Option<Deadline>, PendingQuery)>,
    next: u64,
    /// Queries that were refused or abandoned.
    failed: VecDeque<PendingQuery>,
}

impl PendingQueries {
    /// Creates an empty set. Queries time out after `time`.
    #[must_use]
    pub(crate) fn new(core: CoreId, handle: AccountsHandle, time: Duration) -> Self {
        Self { core, handle, time, in_flight: BTreeMap::new(), next: 0, failed: VecDeque::new() }
    }

    pub(super) const fn set_next_query_token(&mut self, token: u64) {
        self.next = token;
    }

    /// Sends a query. Even a refusal is reported later, not during this call.
    pub(crate) fn submit(&mut self, now: Now, pending: PendingQuery, query: AccountQuery) {
        let pool = match (&pending, query.without_credential()) {
            (PendingQuery::RequestLogin(_, request), _) if request.lists_devices() => SlotPool::DeviceLists,
            (_, AccountQuery::Devices(_)) => SlotPool::DeviceLists,
            _ => SlotPool::General,
        };

        self.next += 1;
        if self.handle.submit_query(self.core, self.next, query, pool) {
            self.in_flight.insert(self.next, (Some(now.after(self.time)), pending));
        } else {
            self.failed.push_back(pending);
        }
    }

    /// Removes a pending query and returns its purpose.
    pub(crate) fn take_pending(&mut self, token: u64) -> Option<PendingQuery> {
        self.in_flight.remove(&token).map(|(_, pending)| pending)
    }

    /// Returns the next query that has failed or timed out, with its error.
    pub(crate) fn next_failed(&mut self, now: Now) -> Option<(PendingQuery, AccountQueryResult)> {
        let failed = self.failed.pop_front().or_else(|| self.next_timed_out(now))?;
        Some((failed, AccountQueryResult::Failed(AccountQueryError::Unreachable)))
    }

    fn next_timed_out(&mut self, now: Now) -> Option<PendingQuery> {
        // All queries have the same timeout, so the first deadline is the earliest. Timed-out requests have none.
        let is_late = |until: &Option<Deadline>| until.is_some_and(|until| until.is_due(now));
        let waiting = self.in_flight.iter_mut().find(|(_, (until, _))| until.is_some())?;
        let (token, (until, pending)) = waiting;
        if !is_late(until) {
            return None;
        }
        if let PendingQuery::Request(user, to, kind) = pending {
            *until = None;
            return Some(PendingQuery::Request(*user, to.take(), *kind));
        }
        let token = *token;
        self.take_pending(token)
    }

    /// Returns when the next query times out.
    #[must_use]
    pub(crate) fn next_deadline(&self) -> Option<Deadline> {
        self.in_flight.values().find_map(|(until, _)| *until)
    }

    /// Returns whether refused or abandoned queries are still to be reported.
    #[must_use]
    pub(crate) fn has_failed(&self) -> bool {
        !self.failed.is_empty()
    }

    /// Returns whether no queries are pending.
    #[must_use]
    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && self.failed.is_empty()
    }

    /// Fails all pending queries.
    pub(crate) fn fail_all(&mut self) {
        let in_flight = std::mem::take(&mut self.in_flight);
        self.failed.extend(in_flight.into_values().map(|(_, pending)| pending));
    }
}
