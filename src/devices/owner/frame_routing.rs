//! Routes the frames of registered devices (`docs/reference/protocol-devices.md` §4, §5).

use std::sync::Arc;

use crate::store::accounts::ids::DeviceId;
use crate::store::accounts::rows::Presence;
use crate::store::push::PushContent;

use super::super::context::OwnerContext;
use super::super::error::{CallError, DeviceClose};
use super::super::frame::event::AlertText;
use super::super::frame::{CallId, Content, RouteTag, insert_device_id};
use super::super::mail::{Address, SocketCommand};
use super::super::message;
use super::account::{Account, KnownDevice};
use super::{leases, presence};

/// Handles a frame from a device's current connection. Returns false for a reply that matches no open call.
pub(super) fn handle_frame(
    context: &mut OwnerContext<'_>,
    account: &mut Account,
    (device, from): (DeviceId, Address),
    content: Content,
    text: Vec<u8>,
) -> bool {
    let until = context.now().after(context.limits().resume_time);
    let known = account.devices.get_mut(&device);
    let Some(known) = known.filter(|known| known.route.as_ref().is_some_and(|route| route.at == from)) else {
        return !matches!(content, Content::Reply { .. });
    };

    let keeps_session = matches!(content, Content::Heartbeat | Content::Call(_) | Content::Reply { .. });
    if keeps_session && let Some(session) = &mut known.resume {
        session.until = until;
    }

    match content {
        Content::Nothing | Content::Heartbeat => {}
        Content::Call(id) => forward_call(context, account, (device, from), id, text),
        Content::Reply { id, is_final, route } => {
            return forward_reply(context, account, (device, from), id, is_final, route, text);
        }
        Content::Event => broadcast_to_other_devices(context, account, from, text),
        Content::Alert(alert) => {
            let AlertText { session, title, body } = *alert;
            context.request_push(account.user, device, PushContent::Alert { session_id: session, title, body });
            broadcast_to_other_devices(context, account, from, text);
        }
        Content::StateChange(of, change) => {
            let text = if of.is_none() { insert_device_id(&text, device).unwrap_or(text) } else { text };
            presence::save_state_change(context, account, of.unwrap_or(device), change, Some((from, Arc::new(text))));
        }
        Content::Interest(session, is_active) => {
            leases::grant_or_end_lease(context, account, device, &session, is_active)
        }
        Content::Update(head) => leases::forward_update(context, account, device, *head, text),
    }
    true
}

fn broadcast_to_other_devices(context: &mut OwnerContext<'_>, account: &Account, from: Address, text: Vec<u8>) {
    context.broadcast(account.user, account.cores.iter(), Some(from), &Arc::new(text));
}

fn forward_call(
    context: &mut OwnerContext<'_>,
    account: &mut Account,
    (phone, from): (DeviceId, Address),
    id: CallId,
    text: Vec<u8>,
) {
    let target = account.route(phone).and_then(|route| route.target);
    let desktop = target.and_then(|target| account.desktop(target));
    let at =
        desktop.and_then(|known| known.route.as_ref()).filter(|route| route.closing.is_none()).map(|route| route.at);
    let may_reconnect = |known: &KnownDevice| match &known.route {
        Some(route) => route.closing != Some(DeviceClose::Forgotten),
        None => known.presence == Presence::Reconnecting,
    };

    let error = match (target, at) {
        (Some(desktop), Some(at)) => {
            if account.calls.begin((phone, id.clone()), (desktop, at), context.now(), context.limits()) {
                context.send_command(at, SocketCommand::Text(text));
                return;
            }
            CallError::Repeated
        }
        _ if desktop.is_some_and(may_reconnect) => CallError::Reconnecting,
        _ => CallError::Offline,
    };
    context.send_command(from, SocketCommand::Text(message::call_error(&id, error)));
}

/// Forwards a desktop's reply to the calling phone. Returns whether the reply matched a call.
fn forward_reply(
    context: &mut OwnerContext<'_>,
    account: &mut Account,
    desktop: (DeviceId, Address),
    id: CallId,
    is_final: bool,
    route: Option<RouteTag>,
    text: Vec<u8>,
) -> bool {
    let shared = context.shared();
    let user = account.user;
    let is_for = |phone| route.is_none_or(|route| route == shared.route_tag(user, phone));
    let Some(phone) = account.calls.match_reply(context.now(), desktop, id, is_final, is_for) else {
        return false;
    };
    // Replies are not buffered for a disconnected phone.
    if let Some(route) = account.route(phone) {
        context.send_command(route.at, SocketCommand::Text(text));
    }
    true
}
