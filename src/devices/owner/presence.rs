//! Tracks presence, saves device state and closes connections (`docs/reference/protocol-devices.md` §3).

use std::sync::Arc;

use crate::base::time::Deadline;
use crate::store::accounts::ids::{CredentialId, DeviceId};
use crate::store::accounts::query::AccountQuery;
use crate::store::accounts::rows::{DeviceKind, DeviceStateChange, Presence};

use super::super::context::OwnerContext;
use super::super::error::{CallError, DeviceClose};
use super::super::mail::{Address, SocketCommand, listen_only_device_id};
use super::super::message;
use super::super::pending_queries::PendingQuery;
use super::account::{Account, KnownDevice};
use super::leases;
use super::unsaved_changes::ChangeTicket;

/// Sets and saves a device's presence. A desktop's presence is also broadcast.
pub(super) fn set_presence(
    context: &mut OwnerContext<'_>,
    account: &mut Account,
    device: DeviceId,
    presence: Presence,
    except: Option<Address>,
) {
    let Some(known) = account.devices.get_mut(&device) else { return };
    known.presence = presence;
    if known.kind == DeviceKind::Desktop {
        let text = Arc::new(message::device_status(device, presence, context.shared().instance));
        context.broadcast(account.user, account.cores.iter(), except, &text);
    }
    save_state_change(context, account, device, DeviceStateChange::Presence(presence, context.epoch_ms()), None);
}

/// Saves a state change. The frame in `announcement` is broadcast afterwards, or at once while the database is failing.
pub(super) fn save_state_change(
    context: &mut OwnerContext<'_>,
    account: &mut Account,
    device: DeviceId,
    change: DeviceStateChange,
    announcement: Option<(Address, Arc<Vec<u8>>)>,
) {
    let mut ticket =
        account.unsaved_changes.begin_save(device, change.clone(), announcement, context.limits().devices_max);
    if account.unsaved_changes.is_failing()
        && let Some((from, text)) = ticket.announcement.take()
    {
        broadcast_state_change(context, account, &ticket, from, &text);
    }
    submit_save_query(context, account, ticket, change);
}

/// Sends a change to the database. A `Connected` change also records which credential the device uses.
fn submit_save_query(
    context: &mut OwnerContext<'_>,
    account: &Account,
    ticket: ChangeTicket,
    change: DeviceStateChange,
) {
    let is_connected = matches!(change, DeviceStateChange::Presence(Presence::Connected, _));
    let mut query = AccountQuery::SaveStateChange { user: account.user, device: ticket.device, change };
    if is_connected && let Some(route) = account.route(ticket.device) {
        query = query.with_credential(route.credential);
    }
    context.submit_query(PendingQuery::StateChange(account.user, ticket), query);
}

/// Retries up to `most` failed saves.
pub(super) fn retry_saves(context: &mut OwnerContext<'_>, account: &mut Account, most: usize) {
    for (ticket, change) in account.unsaved_changes.retry(most) {
        submit_save_query(context, account, ticket, change);
    }
}

/// Broadcasts a state change, and disconnects a desktop that made itself invisible.
pub(super) fn broadcast_state_change(
    context: &mut OwnerContext<'_>,
    account: &mut Account,
    ticket: &ChangeTicket,
    from: Address,
    text: &Arc<Vec<u8>>,
) {
    context.broadcast(account.user, account.cores.iter(), Some(from), text);
    let desktop = account.desktop(ticket.device).and_then(|known| known.route.as_ref());
    if ticket.hides && desktop.is_some_and(|route| route.at == from) {
        close_registered_connection(context, account, ticket.device, DeviceClose::Hidden);
    }
}

/// Cleans up after a device's connection: fails a desktop's unfinished calls, or ends a phone's lease. Does not change
/// the device's status.
pub(super) fn clean_up_connection(context: &mut OwnerContext<'_>, account: &mut Account, device: DeviceId) {
    leases::end_lease(context, account, device);
    let Some(known) = account.devices.get_mut(&device) else { return };
    let Some(route) = known.route.take() else { return };
    account.cores.remove(route.at.core);
    for (phone, id) in account.calls.interrupt(context.now(), device, route.at) {
        if let Some(phone) = account.route(phone) {
            context.send_command(phone.at, SocketCommand::Text(message::call_error(&id, CallError::Interrupted)));
        }
    }
}

/// Handles a disconnect. Returns the end of the grace period, if one starts.
pub(super) fn handle_disconnect(
    context: &mut OwnerContext<'_>,
    account: &mut Account,
    device: DeviceId,
    from: Address,
) -> Option<Deadline> {
    let route = account.route(device).filter(|route| route.at == from)?;
    let is_forgotten = route.closing == Some(DeviceClose::Forgotten);
    clean_up_connection(context, account, device);
    if is_forgotten {
        remove_deleted_device(context, account, device);
        return None;
    }
    if account.devices.get(&device)?.kind == DeviceKind::Phone {
        set_presence(context, account, device, Presence::Offline, None);
        return None;
    }
    let back_by = context.now().after(context.limits().grace_time);
    account.devices.get_mut(&device)?.back_by = back_by;
    set_presence(context, account, device, Presence::Reconnecting, None);
    Some(back_by)
}

/// Marks a desktop offline if its latest grace period is over.
pub(super) fn end_grace_period(context: &mut OwnerContext<'_>, account: &mut Account, device: DeviceId) {
    let is_away = |known: &KnownDevice| known.presence == Presence::Reconnecting && known.back_by.is_due(context.now());
    if account.devices.get(&device).is_some_and(is_away) {
        set_presence(context, account, device, Presence::Offline, None);
    }
}

/// Closes the connections of a device and of its listeners, including those that wait to register. Their state is
/// removed once they have closed.
pub(super) fn close_device_connections(
    context: &mut OwnerContext<'_>,
    account: &mut Account,
    device: DeviceId,
    why: DeviceClose,
) {
    let listeners = account.devices.iter().filter_map(|(id, known)| {
        let waiting = known.waiting.as_ref().map(|waiting| waiting.caller.credential);
        let credential = known.route.as_ref().map(|route| route.credential).or(waiting)?;
        (listen_only_device_id(device, credential) == *id).then_some(*id)
    });
    for id in listeners.chain([device]).collect::<Vec<_>>() {
        if let Some(waiting) = account.devices.get_mut(&id).and_then(|known| known.waiting.take()) {
            context.send_command(waiting.at, SocketCommand::Close(why));
        }
        close_registered_connection(context, account, id, why);
    }
}

fn close_registered_connection(
    context: &mut OwnerContext<'_>,
    account: &mut Account,
    device: DeviceId,
    why: DeviceClose,
) {
    if let Some(route) = account.devices.get_mut(&device).and_then(|known| known.route.as_mut()) {
        route.closing = route.closing.filter(|first| *first == DeviceClose::Forgotten).or(Some(why));
        context.send_command(route.at, SocketCommand::Close(why));
    }
}

/// Announces a device's deletion, disconnects the device and ends its resume session.
pub(super) fn handle_device_deletion(context: &mut OwnerContext<'_>, account: &mut Account, device: DeviceId) {
    let text = Arc::new(message::device_unlinked(device));
    context.broadcast(account.user, account.cores.iter(), None, &text);
    close_device_connections(context, account, device, DeviceClose::Forgotten);
    let Some(known) = account.devices.get_mut(&device) else { return };
    known.resume = None;
    // Without a connection, no later `handle_disconnect` will remove the device.
    if known.route.is_none() {
        remove_deleted_device(context, account, device);
    }
}

/// Removes a deleted, disconnected device, unless a registration is waiting. Saves it as offline, because it may have
/// been added again and saved as connected meanwhile.
fn remove_deleted_device(context: &mut OwnerContext<'_>, account: &mut Account, device: DeviceId) {
    let Some(known) = account.devices.get_mut(&device) else { return };
    known.presence = Presence::Offline;
    if known.waiting.is_none() {
        account.devices.remove(&device);
    }
    save_state_change(
        context,
        account,
        device,
        DeviceStateChange::Presence(Presence::Offline, context.epoch_ms()),
        None,
    );
}

/// Closes the connections and resume sessions of a revoked token or key.
pub(super) fn close_revoked_connections(
    context: &mut OwnerContext<'_>,
    account: &mut Account,
    credential: CredentialId,
) {
    let devices: Vec<DeviceId> = account.devices.keys().copied().collect();
    for device in devices {
        let Some(known) = account.devices.get_mut(&device) else { continue };
        known.resume.take_if(|session| session.credential == credential);
        // The waiting registration and the connection may use different credentials.
        if let Some(waiting) = known.waiting.take_if(|waiting| waiting.caller.credential == credential) {
            context.send_command(waiting.at, SocketCommand::Close(DeviceClose::Revoked));
        }
        if known.route.as_ref().is_some_and(|route| route.credential == credential) {
            close_registered_connection(context, account, device, DeviceClose::Revoked);
        }
    }
}
