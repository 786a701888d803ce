//! The device WebSockets of one core (`docs/reference/protocol-devices.md` §2, §5).
//!
//! ```text
//! Upgrading ──caller looked up──▶ Open ──first frame──▶ Registering ──`registered`──▶ Registered
//! ```
//! Only registered connections are in `members` and receive an account's frames. The owner's commands are applied in
//! order.
//!
//! The first WebSocket ping is sent 15 to 30 seconds after the upgrade. A client's silence is checked at each ping.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::base::token_bucket::{TokenBucket, TokenRate};
use crate::engine::service::{
    ConnId, CoreId, Liveness, Outbox, Pushed, WebSocketClose, WebSocketRules, WebSocketUpgrade,
};
use crate::limits::{DeviceLimits, FRAMING_BYTES, QueueShare, REGISTRATION_BYTES_MAX};
use crate::ops::metrics::CoreMetrics;
use crate::protocol::conn_map::ConnMap;
use crate::protocol::shares::DEVICES;
use crate::store::accounts::ids::UserId;
use crate::store::accounts::rows::Caller;
use crate::wire::json::MemberSpan;

use super::error::{CallError, DeviceClose, RegistrationError};
use super::frame::{ParsedFrame, Sender, rate_limited_call_id};
use super::handshake::ClientHeaders;
use super::mail::SocketCommand;
use super::message;
use super::shared::DevicesShared;
use super::update_queue::{Timeline, TimelineUpdate};

/// Marks updates in write queues, to detect whether the last one is still unsent.
const UPDATE_MARK: u64 = 1;
/// The lowest and highest connection ids, for range queries.
const CONN_ID_RANGE: [ConnId; 2] = [ConnId { slot: 0, generation: 0 }, ConnId { slot: u32::MAX, generation: u32::MAX }];

fn websocket_rules(limits: &DeviceLimits) -> WebSocketRules {
    WebSocketRules {
        message_bytes_max: limits.frame_bytes_max,
        first_message_bytes_max: REGISTRATION_BYTES_MAX.min(limits.frame_bytes_max),
        fragments_max: u32::try_from(limits.fragments_max).unwrap_or(u32::MAX),
        queue_bytes_max: limits.frame_bytes_max + FRAMING_BYTES,
        liveness: Liveness::Ticks { every: limits.ping_interval, silence_max: limits.silence_time },
        // A slow device must delay neither other accounts nor shutdown.
        slows: false,
    }
}

#[derive(Debug)]
enum DeviceStage {
    /// The caller is being looked up. Holds the `Sec-WebSocket-Accept` value.
    Upgrading(ClientHeaders, [u8; 28]),
    /// Waits for the first frame.
    Open(ClientHeaders, Caller),
    /// Waits for the owner's decision.
    Registering(Sender),
    Registered(Box<RegisteredSocket>),
}

/// The connection of a registered device.
#[derive(Debug)]
struct RegisteredSocket {
    sender: Sender,
    /// The rate limit for frames.
    frames: TokenBucket,
    /// Limits how many rate-limited frames are parsed to send an error reply.
    error_replies: TokenBucket,
    /// A phone's update queue, created at its first lease.
    timeline: Option<Box<Timeline>>,
    /// A frame held back by backpressure. Reading pauses meanwhile.
    held: Option<ParsedFrame>,
}

/// A core's device connections.
#[derive(Debug)]
pub(crate) struct Sockets {
    stages: ConnMap<DeviceStage>,
    members: BTreeSet<(UserId, ConnId)>,
    rules: Arc<WebSocketRules>,
    /// The rate of both token buckets of each connection.
    rate: TokenRate,
    shared: Arc<DevicesShared>,
    metrics: Arc<CoreMetrics>,
}

impl Sockets {
    /// Creates an empty set.
    #[must_use]
    pub(crate) fn new(core: CoreId, shared: Arc<DevicesShared>) -> Self {
        let number = |count| u32::try_from(count).unwrap_or(u32::MAX);
        let limits = &shared.limits;
        Self {
            stages: ConnMap::default(),
            members: BTreeSet::new(),
            rules: Arc::new(websocket_rules(limits)),
            rate: TokenRate { per_second: number(limits.frames_per_second), burst: number(limits.frames_burst) },
            metrics: shared.metrics.core(usize::from(core.0)),
            shared,
        }
    }

    /// Records an upgrade whose caller is being looked up.
    pub(crate) fn begin_upgrade(&mut self, conn: ConnId, headers: ClientHeaders, accept: [u8; 28]) {
        self.stages.insert(conn, DeviceStage::Upgrading(headers, accept));
    }

    /// Returns the pending upgrades.
    #[must_use]
    pub(crate) fn pending_upgrades(&self) -> Vec<ConnId> {
        let upgrading = self.stages.iter().filter(|(_, stage)| matches!(stage, DeviceStage::Upgrading(..)));
        upgrading.map(|(conn, _)| conn).collect()
    }

    /// Completes an upgrade and starts the registration timeout.
    pub(crate) fn open(&mut self, out: &mut dyn Outbox, conn: ConnId, caller: Caller) {
        let Some(stage) = self.stages.get_mut(conn) else { return };
        let DeviceStage::Upgrading(headers, accept) = *stage else { return };
        *stage = DeviceStage::Open(headers, caller);
        out.upgrade(conn, WebSocketUpgrade { group: DEVICES.group, accept, rules: Arc::clone(&self.rules) });
        out.arm(conn, out.now().after(self.shared.limits.register_time));
    }

    /// Removes a pending upgrade whose credential is invalid. Ignores connections in other stages.
    pub(crate) fn refuse_upgrade(&mut self, conn: ConnId) {
        if matches!(self.stages.get(conn), Some(DeviceStage::Upgrading(..))) {
            self.stages.remove(conn);
        }
    }

    /// Returns the headers and caller of a connection that has not sent its first frame.
    #[must_use]
    pub(crate) fn headers_and_caller_if_unregistered(&self, conn: ConnId) -> Option<(ClientHeaders, Caller)> {
        match self.stages.get(conn) {
            Some(DeviceStage::Open(headers, caller)) => Some((*headers, *caller)),
            _ => None,
        }
    }

    /// Marks a connection as registering, and cancels its registration timeout.
    pub(crate) fn register(&mut self, out: &mut dyn Outbox, conn: ConnId, sender: Sender) {
        out.disarm(conn);
        self.stages.insert(conn, DeviceStage::Registering(sender));
    }

    /// Returns whether any registration is undecided.
    #[must_use]
    pub(crate) fn is_registering(&self) -> bool {
        self.stages.iter().any(|(_, stage)| matches!(stage, DeviceStage::Registering(..)))
    }

    /// Logs and sends a registration error, and closes the connection.
    pub(crate) fn reject_registration(&self, out: &mut dyn Outbox, conn: ConnId, error: RegistrationError) {
        let (account, device) = match self.stages.get(conn) {
            // A listen-only connection has a private id, which would mean nothing to an operator.
            Some(DeviceStage::Registering(sender)) => (Some(sender.user), sender.may_send.then_some(sender.device)),
            Some(DeviceStage::Open(_, caller)) => (Some(caller.user), None),
            _ => (None, None),
        };
        self.shared.refusals.record_registration(out, conn, account, device, error);

        out.push_text(conn, &message::registration_error(error), 0);
        out.close_websocket(conn, WebSocketClose { code: error.close_code(), reason: error.code_and_message().0 });
    }

    /// Applies the rate limit to a registered device's frame, and returns the sender. `None` means that the frame is
    /// dropped; a dropped call may have received an error reply.
    pub(crate) fn apply_rate_limit(
        &mut self,
        out: &mut dyn Outbox,
        conn: ConnId,
        text: &[u8],
        members: &mut Vec<MemberSpan>,
    ) -> Option<Sender> {
        let now = out.now();
        let rate = self.rate;
        let Some(DeviceStage::Registered(socket)) = self.stages.get_mut(conn) else { return None };
        if socket.frames.try_take(rate, now) {
            return Some(socket.sender);
        }
        self.metrics.device_frames_dropped.increment();
        if socket.error_replies.try_take(rate, now)
            && let Some(id) = rate_limited_call_id(text, members)
        {
            self.send_or_close_if_full(out, conn, &message::call_error(&id, CallError::Limited), 0);
        }
        None
    }

    /// Returns the identity of a registered connection.
    #[must_use]
    pub(crate) fn sender(&self, conn: ConnId) -> Option<Sender> {
        match self.stages.get(conn) {
            Some(DeviceStage::Registered(socket)) => Some(socket.sender),
            _ => None,
        }
    }

    /// Returns the session that a phone watches.
    pub(super) fn watched_session(&self, conn: ConnId) -> Option<&str> {
        let DeviceStage::Registered(socket) = self.stages.get(conn)? else { return None };
        socket.timeline.as_ref()?.leased_session()
    }

    /// Holds a frame under backpressure.
    pub(crate) fn hold(&mut self, conn: ConnId, frame: ParsedFrame) {
        if let Some(DeviceStage::Registered(socket)) = self.stages.get_mut(conn) {
            socket.held = Some(frame);
        }
    }

    /// Takes the held frame, if any.
    pub(crate) fn take_held(&mut self, conn: ConnId) -> Option<ParsedFrame> {
        match self.stages.get_mut(conn) {
            Some(DeviceStage::Registered(socket)) => socket.held.take(),
            _ => None,
        }
    }

    /// Applies an owner's command to a connection.
    pub(crate) fn apply_command(&mut self, out: &mut dyn Outbox, conn: ConnId, command: SocketCommand) {
        match command {
            SocketCommand::Registered(texts) => {
                // If the connection has closed meanwhile, the owner receives `Leave`.
                let Some(&DeviceStage::Registering(sender)) = self.stages.get(conn) else { return };
                let (frames, error_replies) = Default::default();
                let socket = RegisteredSocket { sender, frames, error_replies, timeline: None, held: None };
                self.stages.insert(conn, DeviceStage::Registered(Box::new(socket)));
                self.members.insert((sender.user, conn));
                self.metrics.device_routes.set(self.members.len() as u64);
                texts.iter().for_each(|text| self.send_or_close_if_full(out, conn, text, 0));
                out.resume(conn);
            }
            SocketCommand::Refused(error) => self.reject_registration(out, conn, error),
            SocketCommand::Text(text) => self.send_or_close_if_full(out, conn, &text, 0),
            SocketCommand::Close(why) => self.close(out, conn, why),
            SocketCommand::Lease(lease) => {
                if let Some(DeviceStage::Registered(socket)) = self.stages.get_mut(conn) {
                    socket.timeline.get_or_insert_default().set_lease(lease);
                }
            }
            SocketCommand::Update(update) => self.queue_update(out, conn, update),
        }
    }

    /// Queues an update for a phone, and counts the updates that are dropped for lack of space.
    fn queue_update(&mut self, out: &mut dyn Outbox, conn: ConnId, update: Arc<TimelineUpdate>) {
        let Some(DeviceStage::Registered(socket)) = self.stages.get_mut(conn) else { return };
        let Some(timeline) = &mut socket.timeline else { return };
        if !self.shared.has_queue_capacity(timeline.bytes_with(&update)) {
            return self.count_dropped_updates(out, conn, 1);
        }
        let now = out.now();
        let limits = &self.shared.limits;
        let Ok(dropped) = timeline.push(update, now, limits) else {
            return self.close(out, conn, DeviceClose::Conflict);
        };
        if let Some(due) = timeline.next_deadline() {
            out.arm(conn, due);
        }
        if dropped > 0 {
            self.count_dropped_updates(out, conn, dropped as u64);
        }
    }

    fn count_dropped_updates(&self, out: &mut dyn Outbox, conn: ConnId, count: u64) {
        self.metrics.device_updates_dropped.add(count);
        out.record_dropped_events(conn, count);
    }

    /// Broadcasts a frame to an account's connections, skipping `except`. Returns the number of recipients.
    pub(crate) fn broadcast(&self, out: &mut dyn Outbox, user: UserId, except: Option<ConnId>, text: &[u8]) -> usize {
        let [first, last] = CONN_ID_RANGE.map(|conn| (user, conn));
        let members = self.members.range(first..=last).map(|(_, conn)| *conn);
        let mut run = None;
        let mut recipients = 0;
        for conn in members.filter(|conn| Some(*conn) != except) {
            let run = *run.get_or_insert_with(|| out.write_text_run(DEVICES.buffer(0), text));
            if out.push_run(conn, run, QueueShare::Whole, 0) == Pushed::Full {
                self.close(out, conn, DeviceClose::Slow);
            }
            recipients += 1;
        }
        recipients
    }

    fn send_or_close_if_full(&self, out: &mut dyn Outbox, conn: ConnId, text: &[u8], mark: u64) {
        if out.push_text(conn, text, mark) == Pushed::Full {
            self.close(out, conn, DeviceClose::Slow);
        }
    }

    /// Sends a reply that does not involve the owner.
    pub(crate) fn send_reply(&self, out: &mut dyn Outbox, conn: ConnId, text: &[u8]) {
        self.send_or_close_if_full(out, conn, text, 0);
    }

    /// Closes a connection.
    pub(crate) fn close(&self, out: &mut dyn Outbox, conn: ConnId, why: DeviceClose) {
        let (code, reason) = why.code_and_reason();
        let close = WebSocketClose { code, reason };
        match why.forced_disconnect_outcome() {
            Some(ending) => out.disconnect(conn, b"", close, ending),
            None => out.close_websocket(conn, close),
        }
    }

    /// Handles a connection's timer: the registration timeout, or a phone's next update.
    pub(crate) fn on_alarm(&mut self, out: &mut dyn Outbox, conn: ConnId) {
        match self.stages.get_mut(conn) {
            Some(DeviceStage::Open(..)) => self.reject_registration(out, conn, RegistrationError::Required),
            Some(DeviceStage::Registered(_)) => self.flush(out, conn),
            _ => {}
        }
    }

    fn flush(&mut self, out: &mut dyn Outbox, conn: ConnId) {
        let now = out.now();
        let Some(DeviceStage::Registered(socket)) = self.stages.get_mut(conn) else { return };
        let Some(timeline) = &mut socket.timeline else { return };
        let mut is_previous_sent = true;
        out.unsent(conn, &mut |piece| is_previous_sent &= piece.mark != UPDATE_MARK);
        let capacity = match out.queued_bytes(conn) {
            0 => usize::MAX,
            // The queue's limit is higher by `FRAMING_BYTES`, which covers the WebSocket header.
            queued if is_previous_sent => self.shared.limits.frame_bytes_max.saturating_sub(queued),
            _ => 0,
        };
        let update = timeline.next(now, capacity, &self.shared.limits);
        if let Some(due) = timeline.next_deadline() {
            out.arm(conn, due);
        }
        if let Some(update) = update {
            self.metrics.device_updates.increment();
            self.send_or_close_if_full(out, conn, update.text(), UPDATE_MARK);
        }
    }

    /// Removes a closing connection. Returns its sender and held frame, if the owner must be notified.
    pub(crate) fn remove(&mut self, conn: ConnId) -> Option<(Sender, Option<ParsedFrame>)> {
        match self.stages.remove(conn)? {
            DeviceStage::Registering(sender) => Some((sender, None)),
            DeviceStage::Registered(socket) => {
                self.members.remove(&(socket.sender.user, conn));
                self.metrics.device_routes.set(self.members.len() as u64);
                Some((socket.sender, socket.held))
            }
            DeviceStage::Upgrading(..) | DeviceStage::Open(..) => None,
        }
    }

    /// Closes all connections at shutdown.
    pub(crate) fn close_all(&self, out: &mut dyn Outbox) {
        self.stages.iter().for_each(|(conn, _)| self.close(out, conn, DeviceClose::Draining));
    }

    /// Returns whether there are no connections.
    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.stages.is_empty() && self.members.is_empty()
    }
}
