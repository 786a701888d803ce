//! The state of the accounts that this core owns (`docs/reference/protocol-devices.md` §2 to §5).
//!
//! Messages are handled synchronously, in arrival order. Database results for an account arrive in the order in which
//! the queries ran. Frames from a replaced connection are ignored.

pub(crate) mod account;
pub(crate) mod calls;
mod frame_routing;
pub(crate) mod lease_table;
mod leases;
mod presence;
pub(crate) mod registration;
pub(crate) mod unsaved_changes;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::base::time::Deadline;
use crate::store::accounts::ids::{CredentialId, DeviceId, UserId};
use crate::store::accounts::query::{AccountQuery, AccountQueryResult};
use crate::store::accounts::rows::DeviceKind;

use super::api::{self, RequestKind};
use super::context::OwnerContext;
use super::error::{DeviceClose, FrameErrorCode, RegistrationError};
use super::frame::Content;
use super::mail::{AccountRequest, Address, DeviceOutput, Registration, SocketCommand};
use super::message;
use super::pending_queries::PendingQuery;
use account::Account;
use unsaved_changes::ChangeTicket;

/// The delay before failed saves are retried.
const SAVE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum failed saves retried per account at a time. By default the database queue holds only 500 changes in all.
const SAVE_RETRIES_MAX: usize = 100;
/// Maximum timers fired per event loop iteration.
const TIMERS_PER_ITERATION: usize = 256;
/// Maximum accounts swept per event loop iteration.
const SWEPT_PER_ITERATION: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// Ends a desktop's reconnect grace period.
    GraceOver(UserId, DeviceId),
    /// Admits a throttled registration.
    Admit(UserId, DeviceId),
    /// Retries failed saves.
    Save(UserId),
}

/// Holds the accounts that one core owns.
#[derive(Debug, Default)]
pub(crate) struct AccountOwner {
    accounts: BTreeMap<UserId, Account>,
    /// Registrations whose device is being looked up.
    registering: BTreeMap<Address, Box<Registration>>,
    timers: BTreeSet<(Deadline, Timer)>,
    /// When to remove expired state, and the account to start at. `None` until the first registration.
    sweep: Option<(Deadline, UserId)>,
    /// During shutdown, disconnects do not change presence.
    is_draining: bool,
    /// Whether the relay that takes over marks the devices offline. Doing so here could overwrite its newer writes.
    has_successor: bool,
}

impl AccountOwner {
    pub(super) const fn mark_successor_expected(&mut self) {
        self.has_successor = true;
    }

    fn account_or_insert(&mut self, user: UserId) -> &mut Account {
        self.accounts.entry(user).or_insert_with(|| Account::new(user))
    }

    /// Starts a registration's database lookup.
    pub(crate) fn register(&mut self, context: &mut OwnerContext<'_>, registration: Box<Registration>) {
        let at = registration.at;
        let device = Some(registration.device).filter(|device| !device.0.is_nil());
        let query = AccountQuery::Registration { credential: registration.caller.credential, device };
        self.sweep.get_or_insert((context.now().after(context.limits().sweep_interval), UserId::NIL));
        self.registering.insert(at, registration);
        context.submit_query(PendingQuery::Registration(at), query);
    }

    /// Admits or refuses a registration, given the result of its lookup.
    pub(crate) fn validate(&mut self, context: &mut OwnerContext<'_>, at: Address, result: AccountQueryResult) {
        // The connection may have closed meanwhile.
        let Some(mut registration) = self.registering.remove(&at) else { return };
        if self.is_draining {
            return context.send_command(at, SocketCommand::Refused(RegistrationError::Draining));
        }
        let user = registration.caller.user;
        let device = registration.routing_device_id();
        match registration::validate(&registration, result) {
            Err(error) => context.send_command(at, SocketCommand::Refused(error)),
            Ok(false) => context.send_command(at, SocketCommand::Close(DeviceClose::Revoked)),
            Ok(true) => {
                if device != registration.device {
                    // A listener is tracked like a phone: it is never called, and its presence is not announced.
                    registration.device = device;
                    registration.kind = DeviceKind::Phone;
                }
                if let Some(next_at) = registration::admit(context, self.account_or_insert(user), registration) {
                    self.timers.insert((next_at, Timer::Admit(user, device)));
                }
            }
        }
    }

    /// Handles a device's frame. Returns false for a reply that matches no open call.
    pub(crate) fn handle_frame(
        &mut self,
        context: &mut OwnerContext<'_>,
        (user, device): (UserId, DeviceId),
        from: Address,
        content: Content,
        text: Vec<u8>,
    ) -> bool {
        let account = self.accounts.get_mut(&user);
        account.is_none_or(|account| frame_routing::handle_frame(context, account, (device, from), content, text))
    }

    /// Handles a device's disconnect.
    pub(crate) fn handle_disconnect(
        &mut self,
        context: &mut OwnerContext<'_>,
        user: UserId,
        device: DeviceId,
        from: Address,
    ) {
        self.registering.remove(&from);
        if self.is_draining {
            return;
        }

        let Some(account) = self.accounts.get_mut(&user) else { return };
        registration::withdraw(account, device, from);
        if let Some(until) = presence::handle_disconnect(context, account, device, from) {
            self.timers.insert((until, Timer::GraceOver(user, device)));
        }
    }

    /// Starts an HTTP request's database query.
    pub(crate) fn start_http_request_query(&mut self, context: &mut OwnerContext<'_>, request: AccountRequest) {
        let AccountRequest { at, user, query } = request;
        context.submit_query(PendingQuery::Request(user, Some(at), api::request_kind_for_query(&query)), query);
    }

    /// Responds to an HTTP request whose query finished or timed out. First disconnects a deleted or disabled device.
    pub(crate) fn respond_to_request(
        &mut self,
        context: &mut OwnerContext<'_>,
        user: UserId,
        to: Option<Address>,
        kind: RequestKind,
        result: &AccountQueryResult,
    ) {
        if let Some(account) = self.accounts.get_mut(&user) {
            match (kind, result) {
                // Not found but connected: an earlier request deleted the device, and its result was lost.
                (RequestKind::Forget(device), AccountQueryResult::Found(found))
                    if *found || account.route(device).is_some() =>
                {
                    presence::handle_device_deletion(context, account, device);
                }
                (_, AccountQueryResult::Changed(Some(device))) if !device.relay_enabled => {
                    presence::close_device_connections(context, account, device.id, DeviceClose::Disabled);
                }
                _ => {}
            }
        }

        if let Some(at) = to {
            context.send(at.core, DeviceOutput::Respond(at.conn, Box::new(api::respond(kind, result))));
        }
    }

    /// Handles the result of saving a state change. The change is broadcast unless the account has no such device or a
    /// newer value was already broadcast. A failed save is retried.
    pub(crate) fn on_save_result(
        &mut self,
        context: &mut OwnerContext<'_>,
        user: UserId,
        ticket: &ChangeTicket,
        result: &AccountQueryResult,
    ) {
        let Some(account) = self.accounts.get_mut(&user) else { return };
        let is_outdated = account.unsaved_changes.is_outdated(ticket);
        if !matches!(result, AccountQueryResult::Failed(_)) {
            account.unsaved_changes.finish_save(ticket);
        } else if account.unsaved_changes.record_failed_save(ticket) {
            self.timers.insert((context.now().after(SAVE_RETRY_DELAY), Timer::Save(user)));
        }
        if is_outdated {
            return;
        }

        let Some((from, text)) = &ticket.announcement else { return };
        if *result == AccountQueryResult::Found(false) {
            return context
                .send_command(*from, SocketCommand::Text(message::frame_error(&FrameErrorCode::Forbidden.into())));
        }
        presence::broadcast_state_change(context, account, ticket, *from, text);
    }

    /// Closes the connections and resume sessions of a revoked token or key.
    pub(crate) fn revoke(&mut self, context: &mut OwnerContext<'_>, user: UserId, credential: CredentialId) {
        if !self.is_draining
            && let Some(account) = self.accounts.get_mut(&user)
        {
            presence::close_revoked_connections(context, account, credential);
        }
    }

    /// Announces and disconnects a device that a command has deleted, if this core holds its account.
    pub(super) fn unlink_device(&mut self, context: &mut OwnerContext<'_>, user: UserId, device: DeviceId) {
        if !self.is_draining
            && let Some(account) = self.accounts.get_mut(&user)
        {
            presence::handle_device_deletion(context, account, device);
        }
    }

    /// Sweeps and fires due timers, up to the limits per iteration. Returns whether more timers may be due.
    pub(crate) fn run_due_timers(&mut self, context: &mut OwnerContext<'_>) -> bool {
        self.sweep_expired_calls_and_sessions(context);
        for _ in 0..TIMERS_PER_ITERATION {
            let Some(&(at, timer)) = self.timers.first().filter(|(at, _)| at.is_due(context.now())) else {
                return false;
            };
            self.timers.remove(&(at, timer));
            if !self.is_draining {
                self.fire_timer(context, timer);
            }
        }
        true
    }

    fn fire_timer(&mut self, context: &mut OwnerContext<'_>, timer: Timer) {
        let (Timer::GraceOver(user, _) | Timer::Admit(user, _) | Timer::Save(user)) = timer;
        let Some(account) = self.accounts.get_mut(&user) else { return };
        match timer {
            Timer::GraceOver(_, device) => presence::end_grace_period(context, account, device),
            Timer::Admit(_, device) => registration::admit_waiting(context, account, device),
            Timer::Save(_) => {
                presence::retry_saves(context, account, SAVE_RETRIES_MAX);
                if account.unsaved_changes.will_retry() {
                    self.timers.insert((context.now().after(SAVE_RETRY_DELAY), timer));
                }
            }
        }
    }

    /// Removes expired calls and resume sessions from the next few accounts.
    fn sweep_expired_calls_and_sessions(&mut self, context: &OwnerContext<'_>) {
        let now = context.now();
        let Some((_, from)) = self.sweep.filter(|(at, _)| at.is_due(now)) else { return };
        let mut accounts = self.accounts.range_mut(from..);
        for (_, account) in accounts.by_ref().take(SWEPT_PER_ITERATION) {
            account.calls.sweep(now);
            for known in account.devices.values_mut() {
                known.resume.take_if(|session| session.until.is_due(now));
            }
        }
        let next = accounts.next().map(|(user, _)| (Deadline(now.0), *user));
        self.sweep = Some(next.unwrap_or((now.after(context.limits().sweep_interval), UserId::NIL)));
    }

    /// Returns when the next timer or sweep is due.
    #[must_use]
    pub(crate) fn next_deadline(&self) -> Option<Deadline> {
        let timer = self.timers.first().map(|(at, _)| *at);
        Deadline::earliest([timer, self.sweep.map(|(at, _)| at)])
    }

    /// Starts shutdown: refuses registrations, retries failed saves and saves all devices as offline.
    pub(crate) fn drain(&mut self, context: &mut OwnerContext<'_>) {
        self.is_draining = true;
        for account in self.accounts.values_mut() {
            for waiting in account.devices.values_mut().filter_map(|known| known.waiting.take()) {
                context.send_command(waiting.at, SocketCommand::Refused(RegistrationError::Draining));
            }
            presence::retry_saves(context, account, usize::MAX);
        }
        if !self.accounts.is_empty() && !self.has_successor {
            context.submit_query(PendingQuery::AllOffline, AccountQuery::AllOffline);
        }
    }

    /// Returns the number of devices in memory.
    #[cfg(test)]
    pub(crate) fn device_count(&self) -> usize {
        self.accounts.values().map(|account| account.devices.len()).sum()
    }

    /// Asserts that only the records of disconnected devices remain.
    #[cfg(test)]
    pub(crate) fn assert_empty(&self) {
        assert!(self.registering.is_empty());
        self.accounts.values().for_each(Account::assert_empty);
    }
}

#[cfg(test)]
mod tests;
