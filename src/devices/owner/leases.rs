//! Grants and ends leases, notifies desktops, and forwards session updates (`docs/reference/protocol-devices.md` §5).
//!
//! A session's `authorizationGeneration` changes with each first subscriber, so that late updates for an earlier lease
//! can be dropped.

use std::sync::Arc;

use crate::store::accounts::fairness::is_within_fair_share;
use crate::store::accounts::ids::DeviceId;

use super::super::context::OwnerContext;
use super::super::frame::event::UpdateMetadata;
use super::super::mail::SocketCommand;
use super::super::message::InterestState;
use super::super::update_queue::TimelineUpdate;
use super::account::Account;
use super::lease_table::{LeaseEnd, LeaseState};

/// Grants or renews a phone's lease on `session`, or ends it if `is_active` is false.
pub(super) fn grant_or_end_lease(
    context: &mut OwnerContext<'_>,
    account: &mut Account,
    phone: DeviceId,
    session: &str,
    is_active: bool,
) {
    let Some(route) = account.route(phone) else { return };
    let is_held =
        route.target.is_some_and(|desktop| account.leases.has_active_lease(desktop, session, phone, context.now()));
    // `active:false` ends only the lease that it names. A new lease replaces the previous one, even an expired one.
    if is_active != is_held {
        end_lease(context, account, phone);
    }
    if !is_active {
        return;
    }

    let now = context.now();
    let at = now.after(context.limits().lease_time);
    let until = LeaseEnd { at, epoch_ms: context.epoch_ms() + (at.0 - now.0) };
    let Some(route) = account.devices.get_mut(&phone).and_then(|known| known.route.as_mut()) else { return };
    let Some(desktop) = route.target else { return };
    route.shows = Some(session.into());
    let address = route.at;

    let authorization = || context.shared().secrets.uuid().to_string().into();
    let lease_state = account.leases.grant(desktop, session, (phone, until), now, authorization);
    context.send_command(address, SocketCommand::Lease(Some((session.into(), until.at))));
    send_lease_state_to_desktop(context, account, desktop, session, &lease_state);
}

/// Ends a phone's lease, if any.
pub(super) fn end_lease(context: &mut OwnerContext<'_>, account: &mut Account, phone: DeviceId) {
    let Some(route) = account.devices.get_mut(&phone).and_then(|known| known.route.as_mut()) else { return };
    let (at, Some(desktop), Some(session)) = (route.at, route.target, route.shows.take()) else { return };
    context.send_command(at, SocketCommand::Lease(None));
    if let Some(lease_state) = account.leases.end(desktop, &session, phone, context.now()) {
        send_lease_state_to_desktop(context, account, desktop, &session, &lease_state);
    }
}

fn send_lease_state_to_desktop(
    context: &mut OwnerContext<'_>,
    account: &mut Account,
    desktop: DeviceId,
    session: &str,
    lease_state: &LeaseState,
) {
    let text = encode_lease_state(context, account, session, lease_state);
    if let Some(route) = account.desktop(desktop).and_then(|known| known.route.as_ref()) {
        context.send_command(route.at, SocketCommand::Text(text));
    }
}

fn encode_lease_state(
    context: &OwnerContext<'_>,
    account: &mut Account,
    session: &str,
    lease_state: &LeaseState,
) -> Vec<u8> {
    account.revision += 1;
    let state = InterestState {
        session,
        is_active: lease_state.until.is_some(),
        expires_at_ms: lease_state.until.map_or(context.epoch_ms(), |until| until.epoch_ms),
        authorization: &lease_state.authorization,
        revision: account.revision,
        instance: context.shared().instance,
    };
    state.encode()
}

/// Encodes the lease state of each of a desktop's leased sessions.
pub(super) fn encode_all_lease_states(
    context: &OwnerContext<'_>,
    account: &mut Account,
    desktop: DeviceId,
) -> Vec<Vec<u8>> {
    let leased = account.leases.leased_sessions(desktop, context.now());
    let leased: Vec<(String, LeaseState)> =
        leased.map(|(session, lease_state)| (session.to_owned(), lease_state)).collect();
    leased.iter().map(|(session, lease_state)| encode_lease_state(context, account, session, lease_state)).collect()
}

/// Forwards a desktop's update to the subscribed phones, or drops it if the account has used its share of the memory.
pub(super) fn forward_update(
    context: &mut OwnerContext<'_>,
    account: &Account,
    desktop: DeviceId,
    head: UpdateMetadata,
    text: Vec<u8>,
) {
    let phones = account.leases.subscribed_phones(desktop, &head.session, &head.authorization, context.now());
    let routes: Vec<_> = phones.filter_map(|phone| account.route(phone)).map(|route| route.at).collect();

    let all_bytes = &context.shared().waiting_bytes;
    let own_bytes = account.leases.queued_update_bytes();
    let free = context.limits().waiting_bytes_max.saturating_sub(all_bytes.get());
    // An account may always have one update queued if it fits. Further ones must stay within its share.
    let is_fair = own_bytes.get() == 0 || is_within_fair_share(own_bytes.get(), free.saturating_sub(text.len()));
    if routes.is_empty() {
        return;
    }
    if !is_fair {
        let core = usize::from(context.shared().owners.owner_of(account.user.0.as_bytes()).0);
        return context.shared().metrics.core(core).device_updates_dropped.add(routes.len() as u64);
    }

    let update = Arc::new(TimelineUpdate::new(head, text, all_bytes.clone()).with_account_counter(own_bytes));
    for at in routes {
        context.send_command(at, SocketCommand::Update(Arc::clone(&update)));
    }
}
