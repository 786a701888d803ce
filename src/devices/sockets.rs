//! The WebSockets of one core, whichever core owns their accounts: from the upgrade to the end (contract §2, §5).
//!
//! ```text
//! Upgrading ──its bearer is known──▶ Open ──first frame──▶ Registering ──`registered`──▶ Registered
//! ```
//! Invariants: a connection is a member of its account exactly while it is registered; what its owner tells it reaches
//! it in that order; who is not registered is told nothing of an account.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::base::token_bucket::{TokenBucket, TokenRate};
use crate::engine::service::{
    ConnId, CoreId, Liveness, Outbox, Pushed, WebSocketClose, WebSocketRules, WebSocketUpgrade,
};
use crate::limits::{DeviceLimits, FRAMING_BYTES, REGISTRATION_BYTES_MAX, Room};
use crate::ops::metrics::CoreMetrics;
use crate::protocol::by_conn::ByConn;
use crate::protocol::shares::DEVICES;
use crate::store::accounts::ids::UserId;
use crate::store::accounts::rows::Bearer;
use crate::wire::json::MemberSpan;

use super::error::{CallFault, DeviceClose, RegistrationFault};
use super::frame::{ParsedFrame, Sender, limited_call};
use super::handshake::ClientHeaders;
use super::mail::SocketCommand;
use super::message;
use super::shared::DevicesShared;
use super::timeline::{Timeline, TimelineUpdate};

/// The mark of updates in write queues, by which it is seen whether the last one has left.
const UPDATE_MARK: u64 = 1;
/// Every connection of an account lies between these.
const CONNS: [ConnId; 2] = [ConnId { slot: 0, generation: 0 }, ConnId { slot: u32::MAX, generation: u32::MAX }];

/// What every connection is bound to.
fn rules(limits: &DeviceLimits) -> WebSocketRules {
    WebSocketRules {
        message_bytes_max: limits.frame_bytes_max,
        first_message_bytes_max: REGISTRATION_BYTES_MAX.min(limits.frame_bytes_max),
        fragments_max: u32::try_from(limits.fragments_max).unwrap_or(u32::MAX),
        queue_bytes_max: limits.frame_bytes_max + FRAMING_BYTES,
        liveness: Liveness::Ticks { every: limits.ping_interval, silence_max: limits.silence_time },
        // Nobody waits for a slow device: neither other accounts nor the end of the process.
        slows: false,
    }
}

/// How far a connection has come.
#[derive(Debug)]
enum DeviceStage {
    /// Its bearer is being looked up. It speaks HTTP still; this is how it goes on.
    Upgrading(ClientHeaders, [u8; 28]),
    /// Its first frame is awaited.
    Open(ClientHeaders, Bearer),
    /// Its owner decides.
    Registering(Sender),
    /// It is heard.
    Registered(Box<RegisteredSocket>),
}

/// The connection of a registered device.
#[derive(Debug)]
struct RegisteredSocket {
    sender: Sender,
    /// For frames that are read.
    frames: TokenBucket,
    /// For frames beyond these, which are looked at only to be answered.
    answers: TokenBucket,
    /// What waits for a phone; none before it shows something.
    timeline: Option<Box<Timeline>>,
    /// What it said and there was no room for: it is not read on before.
    held: Option<ParsedFrame>,
}

/// See the module.
#[derive(Debug)]
pub struct Sockets {
    stages: ByConn<DeviceStage>,
    members: BTreeSet<(UserId, ConnId)>,
    rules: Arc<WebSocketRules>,
    /// Of both buckets of each connection (contract §6).
    rate: TokenRate,
    shared: Arc<DevicesShared>,
    metrics: Arc<CoreMetrics>,
}

impl Sockets {
    /// None yet.
    #[must_use]
    pub fn new(core: CoreId, shared: Arc<DevicesShared>) -> Self {
        let number = |count| u32::try_from(count).unwrap_or(u32::MAX);
        let limits = &shared.limits;
        Self {
            stages: ByConn::default(),
            members: BTreeSet::new(),
            rules: Arc::new(rules(limits)),
            rate: TokenRate { per_second: number(limits.frames_per_second), burst: number(limits.frames_burst) },
            metrics: shared.metrics.core(usize::from(core.0)),
            shared,
        }
    }

    // ── coming ──

    /// A request for a WebSocket waits for its bearer to be looked up.
    pub fn begin_upgrade(&mut self, conn: ConnId, headers: ClientHeaders, accept: [u8; 28]) {
        self.stages.insert(conn, DeviceStage::Upgrading(headers, accept));
    }

    /// Those that still wait so.
    #[must_use]
    pub fn upgrading(&self) -> Vec<ConnId> {
        let upgrading = self.stages.iter().filter(|(_, stage)| matches!(stage, DeviceStage::Upgrading(..)));
        upgrading.map(|(conn, _)| conn).collect()
    }

    /// Opens the WebSocket.
    pub fn open(&mut self, out: &mut dyn Outbox, conn: ConnId, bearer: Bearer) {
        let Some(stage) = self.stages.get_mut(conn) else { return };
        let DeviceStage::Upgrading(headers, accept) = *stage else { return };
        *stage = DeviceStage::Open(headers, bearer);
        out.upgrade(conn, WebSocketUpgrade { group: DEVICES.group, accept, rules: Arc::clone(&self.rules) });
        out.arm(conn, out.now().after(self.shared.limits.register_time));
    }

    /// Ends an upgrade whose bearer is unknown. Does nothing if the connection no longer waits for its bearer.
    pub fn refuse_upgrade(&mut self, conn: ConnId) {
        if matches!(self.stages.get(conn), Some(DeviceStage::Upgrading(..))) {
            self.stages.remove(conn);
        }
    }

    /// What is known of a connection whose first frame is awaited.
    #[must_use]
    pub fn newcomer(&self, conn: ConnId) -> Option<(ClientHeaders, Bearer)> {
        match self.stages.get(conn) {
            Some(DeviceStage::Open(headers, bearer)) => Some((*headers, *bearer)),
            _ => None,
        }
    }

    /// Its owner has been asked to register the device.
    pub fn register(&mut self, out: &mut dyn Outbox, conn: ConnId, sender: Sender) {
        out.disarm(conn);
        self.stages.insert(conn, DeviceStage::Registering(sender));
    }

    /// Whether an owner is about to decide on some.
    #[must_use]
    pub fn is_registering(&self) -> bool {
        self.stages.iter().any(|(_, stage)| matches!(stage, DeviceStage::Registering(..)))
    }

    /// Tells why a device is not registered, and closes.
    pub fn refuse(&self, out: &mut dyn Outbox, conn: ConnId, fault: RegistrationFault) {
        out.push_text(conn, &message::registration_error(fault), 0);
        out.close_websocket(conn, WebSocketClose { code: fault.close_code(), reason: fault.words().0 });
    }

    // ── frames of registered devices ──

    /// Charges a frame of a registered device. Returns who sent it. None: it is one too many, and is dropped; a call
    /// among these may have been answered.
    pub fn charge(
        &mut self,
        out: &mut dyn Outbox,
        conn: ConnId,
        text: &[u8],
        members: &mut Vec<MemberSpan>,
    ) -> Option<Sender> {
        let (now, rate) = (out.now(), self.rate);
        let Some(DeviceStage::Registered(socket)) = self.stages.get_mut(conn) else { return None };
        if socket.frames.try_take(rate, now) {
            return Some(socket.sender);
        }
        self.metrics.device_frames_dropped.increment();
        if socket.answers.try_take(rate, now)
            && let Some(id) = limited_call(text, members)
        {
            self.push(out, conn, &message::call_error(&id, CallFault::Limited), 0);
        }
        None
    }

    /// Who speaks over a connection, if it is registered.
    #[must_use]
    pub fn sender(&self, conn: ConnId) -> Option<Sender> {
        match self.stages.get(conn) {
            Some(DeviceStage::Registered(socket)) => Some(socket.sender),
            _ => None,
        }
    }

    /// There is no room for what a device said: it waits here.
    pub fn hold(&mut self, conn: ConnId, frame: ParsedFrame) {
        if let Some(DeviceStage::Registered(socket)) = self.stages.get_mut(conn) {
            socket.held = Some(frame);
        }
    }

    /// What a device said that has been waiting.
    pub fn take_held(&mut self, conn: ConnId) -> Option<ParsedFrame> {
        match self.stages.get_mut(conn) {
            Some(DeviceStage::Registered(socket)) => socket.held.take(),
            _ => None,
        }
    }

    // ── being told ──

    /// Tells a connection what its owner has for it.
    pub fn tell(&mut self, out: &mut dyn Outbox, conn: ConnId, command: SocketCommand) {
        match command {
            SocketCommand::Registered(texts) => {
                // The connection may have ended meanwhile: its owner is told so by `Leave`.
                let Some(&DeviceStage::Registering(sender)) = self.stages.get(conn) else { return };
                let (frames, answers) = Default::default();
                let socket = RegisteredSocket { sender, frames, answers, timeline: None, held: None };
                self.stages.insert(conn, DeviceStage::Registered(Box::new(socket)));
                self.members.insert((sender.user, conn));
                self.metrics.device_routes.set(self.members.len() as u64);
                texts.iter().for_each(|text| self.push(out, conn, text, 0));
                out.resume(conn);
            }
            SocketCommand::Refused(fault) => self.refuse(out, conn, fault),
            SocketCommand::Text(text) => self.push(out, conn, &text, 0),
            SocketCommand::Close(why) => self.close(out, conn, why),
            SocketCommand::Lease(lease) => {
                if let Some(DeviceStage::Registered(socket)) = self.stages.get_mut(conn) {
                    socket.timeline.get_or_insert_default().set_lease(lease);
                }
            }
            SocketCommand::Update(update) => self.update(out, conn, update),
        }
    }

    /// Queues an update for a phone, and counts the updates that are dropped for lack of space.
    fn update(&mut self, out: &mut dyn Outbox, conn: ConnId, update: Arc<TimelineUpdate>) {
        let Some(DeviceStage::Registered(socket)) = self.stages.get_mut(conn) else { return };
        let Some(timeline) = &mut socket.timeline else { return };
        if !self.shared.has_room(timeline.bytes_with(&update)) {
            return self.metrics.device_updates_dropped.increment();
        }
        let (now, limits) = (out.now(), &self.shared.limits);
        let Ok(dropped) = timeline.push_counting_drops(update, now, limits) else {
            return self.close(out, conn, DeviceClose::Conflict);
        };
        self.metrics.device_updates_dropped.add(dropped as u64);
        if let Some(due) = timeline.due() {
            out.arm(conn, due);
        }
    }

    /// Tells all connections of an account but one. Returns how many there are.
    pub fn tell_all(&self, out: &mut dyn Outbox, user: UserId, except: Option<ConnId>, text: &[u8]) -> usize {
        let [first, last] = CONNS.map(|conn| (user, conn));
        let members = self.members.range(first..=last).map(|(_, conn)| *conn);
        let mut run = None;
        let mut told = 0;
        for conn in members.filter(|conn| Some(*conn) != except) {
            let run = *run.get_or_insert_with(|| out.write_text_run(DEVICES.lane(0), text));
            if out.push_run(conn, run, Room::Whole, 0) == Pushed::Full {
                self.close(out, conn, DeviceClose::Slow);
            }
            told += 1;
        }
        told
    }

    fn push(&self, out: &mut dyn Outbox, conn: ConnId, text: &[u8], mark: u64) {
        if out.push_text(conn, text, mark) == Pushed::Full {
            self.close(out, conn, DeviceClose::Slow);
        }
    }

    /// Tells a connection something of this core's own.
    pub fn answer(&self, out: &mut dyn Outbox, conn: ConnId, text: &[u8]) {
        self.push(out, conn, text, 0);
    }

    /// Closes a connection.
    pub fn close(&self, out: &mut dyn Outbox, conn: ConnId, why: DeviceClose) {
        let (code, reason) = why.row();
        let close = WebSocketClose { code, reason };
        match why.cuts() {
            Some(ending) => out.cut(conn, b"", close, ending),
            None => out.close_websocket(conn, close),
        }
    }

    /// The time of a connection has come: to have registered, or for the next update of a phone.
    pub fn on_alarm(&mut self, out: &mut dyn Outbox, conn: ConnId) {
        match self.stages.get_mut(conn) {
            Some(DeviceStage::Open(..)) => self.refuse(out, conn, RegistrationFault::Required),
            Some(DeviceStage::Registered(_)) => self.flush(out, conn),
            _ => {}
        }
    }

    fn flush(&mut self, out: &mut dyn Outbox, conn: ConnId) {
        let now = out.now();
        let Some(DeviceStage::Registered(socket)) = self.stages.get_mut(conn) else { return };
        let Some(timeline) = &mut socket.timeline else { return };
        let mut has_left = true;
        out.unsent(conn, &mut |piece| has_left &= piece.mark != UPDATE_MARK);
        let room = match out.queued_bytes(conn) {
            0 => usize::MAX,
            // What is left of the queue's bound is for the head of the frame.
            queued if has_left => self.shared.limits.frame_bytes_max.saturating_sub(queued),
            _ => 0,
        };
        let update = timeline.next(now, room, &self.shared.limits);
        if let Some(due) = timeline.due() {
            out.arm(conn, due);
        }
        if let Some(update) = update {
            self.metrics.device_updates.increment();
            self.push(out, conn, update.text(), UPDATE_MARK);
        }
    }

    // ── going ──

    /// A connection is ending. Returns the device that its owner has to miss, and what it still had to say.
    pub fn leave(&mut self, conn: ConnId) -> Option<(Sender, Option<ParsedFrame>)> {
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

    /// Closes all connections because the process ends.
    pub fn say_goodbye(&self, out: &mut dyn Outbox) {
        self.stages.iter().for_each(|(conn, _)| self.close(out, conn, DeviceClose::Draining));
    }

    /// Whether there is none.
    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.stages.is_empty() && self.members.is_empty()
    }
}
