//! Accepts connections, balances them across cores and enforces the connection limit.
//!
//! A connection is counted before its core is chosen, so the limit is exact.
//!
//! A *guest* is a connection beyond the connection limit or the file descriptor limit. It has a short time to send one
//! request. Requests that [`Service::answers_guests`] allows are served, so that a full relay can still be monitored.
//! Other requests, and guests that send none, are rejected. If there are too many guests, the oldest gets its response
//! and is closed.

use std::collections::VecDeque;

use crossbeam_channel::{Receiver, Sender};
use mio::Registry;
use mio::net::TcpStream;
use tracing::debug;

use crate::base::time::Deadline;
use crate::engine::connection::Connection;
use crate::engine::connections::answers::write_refusal;
use crate::engine::connections::opening;
use crate::engine::connections::outbox::Context;
use crate::engine::core::hosted::Hosted;
use crate::engine::core::input::Intake;
use crate::engine::listener::{Accepted, Acceptor};
use crate::engine::reached::Limit;
use crate::engine::service::{ConnId, CoreId, Ending, HttpFault, Service};
use crate::engine::socket::Socket;
use crate::engine::token;
use crate::limits::CLOSE_TIME;
use crate::ops::metrics::ConnectionKind;

/// The maximum number of connections accepted per iteration.
const ACCEPTS_MAX: usize = 64;
/// The maximum number of open guests per core. It exceeds what one iteration accepts.
const GUESTS_MAX: usize = 256;

/// Channels that pass accepted sockets to less loaded cores. The sockets are already counted.
#[derive(Debug)]
pub(in crate::engine) struct Migration {
    pub(in crate::engine) to: Vec<Sender<TcpStream>>,
    pub(in crate::engine) incoming: Receiver<TcpStream>,
}

/// A core's listener, handover channels and guests.
#[derive(Debug)]
pub(super) struct Acceptance {
    acceptor: Acceptor,
    migration: Migration,
    /// Oldest first. Some entries may be stale.
    guests: VecDeque<ConnId>,
}

impl Acceptance {
    pub(super) const fn new(acceptor: Acceptor, migration: Migration) -> Self {
        Self { acceptor, migration, guests: VecDeque::new() }
    }

    pub(super) fn on_ready(&mut self) {
        self.acceptor.on_ready();
    }

    /// Returns whether the accept queue may still have clients.
    pub(super) const fn is_ready(&self) -> bool {
        self.acceptor.is_ready()
    }

    pub(super) const fn retry_at(&self) -> Option<Deadline> {
        self.acceptor.retry_at()
    }

    /// Returns whether sockets from other cores wait to be registered.
    pub(super) fn is_given_connections(&self) -> bool {
        !self.migration.incoming.is_empty()
    }

    /// Accepts up to [`ACCEPTS_MAX`] connections, and registers those that other cores have passed to this one.
    pub(super) fn accept<S: Service>(&mut self, hosted: &mut Hosted<S>, intake: &mut Intake, registry: &Registry) {
        if !self.is_ready() && self.retry_at().is_none() && !self.is_given_connections() {
            return;
        }
        opening::before_accept(&hosted.context().means);
        for _ in 0..ACCEPTS_MAX {
            if !self.accept_next(hosted, intake, registry) {
                break;
            }
        }
        while let Ok(stream) = self.migration.incoming.try_recv() {
            take_on(hosted, registry, stream);
        }
    }

    /// Empties the accept queue and stops listening. An inherited listener's queue is left for the next process.
    pub(super) fn accept_all<S: Service>(&mut self, hosted: &mut Hosted<S>, intake: &mut Intake, registry: &Registry) {
        if !self.acceptor.is_given() {
            self.acceptor.on_ready();
            while self.accept_next(hosted, intake, registry) {}
        }
        self.acceptor.close(registry);
    }

    /// Stops listening without emptying the accept queue.
    pub(super) fn close_port(&mut self, registry: &Registry) {
        self.acceptor.close(registry);
    }

    /// Accepts one connection. Returns false if there was none.
    fn accept_next<S: Service>(&mut self, hosted: &mut Hosted<S>, intake: &mut Intake, registry: &Registry) -> bool {
        let now = hosted.now();
        let (process, core) = (&hosted.context().means.process, hosted.context().means.core);
        match self.acceptor.accept(now) {
            Accepted::Nothing => return false,
            Accepted::WithoutDescriptor(stream) => {
                process.reached.note(Limit::Descriptors, now);
                self.hear(hosted, intake, registry, stream);
            }
            Accepted::OnLastDescriptor(stream) => {
                process.reached.note(Limit::Descriptors, now);
                self.let_go_of_eldest(hosted, intake);
                hosted.remove_ended();
                self.acceptor.refill();
                if self.acceptor.has_reserve() {
                    self.hear(hosted, intake, registry, stream);
                } else {
                    turn_away_at_once(hosted, intake, stream);
                    self.acceptor.refill();
                }
            }
            Accepted::Connection(stream) => match process.place(core) {
                None => {
                    process.reached.note(Limit::Connections, now);
                    self.hear(hosted, intake, registry, stream);
                }
                Some(place) if place == core => take_on(hosted, registry, stream),
                Some(place) => self.hand_over(hosted, place, stream),
            },
        }
        true
    }

    fn hand_over<S: Service>(&self, hosted: &Hosted<S>, core: CoreId, stream: TcpStream) {
        let means = &hosted.context().means;
        let sent = self.migration.to.get(usize::from(core.0)).is_some_and(|to| to.send(stream).is_ok());
        if !sent {
            means.process.unplace(core);
            return;
        }
        means.metrics.handed_over.increment();
        if let Some(inbox) = means.process.inboxes.get(usize::from(core.0)) {
            inbox.wake();
        }
    }

    /// Registers a guest, and closes the oldest one if there are too many.
    fn hear<S: Service>(
        &mut self,
        hosted: &mut Hosted<S>,
        intake: &mut Intake,
        registry: &Registry,
        stream: TcpStream,
    ) {
        if self.guests.len() >= GUESTS_MAX {
            self.guests.retain(|guest| hosted.context().connections.get(*guest).is_some());
        }
        if self.guests.len() >= GUESTS_MAX {
            self.let_go_of_eldest(hosted, intake);
        }
        if let Some(id) = register(hosted, registry, stream) {
            self.guests.push_back(id);
            let until = hosted.now().after(CLOSE_TIME);
            if let Some(mut conn) = hosted.find(id) {
                conn.set_deadline(until);
            }
        }
    }

    /// Closes the oldest guest. Reads it first, because its request may have arrived, and because closing with unread
    /// input sends a reset, which makes some clients lose the response.
    fn let_go_of_eldest<S: Service>(&mut self, hosted: &mut Hosted<S>, intake: &mut Intake) {
        let connections = &hosted.context().connections;
        let mut eldest = std::iter::from_fn(|| self.guests.pop_front());
        let Some(id) = eldest.find(|id| connections.get(*id).is_some()) else { return };
        // A TLS handshake would be costly, and could not finish any more.
        if let Some(mut conn) = hosted.find(id).filter(|conn| !conn.socket.is_handshaking()) {
            conn.flags.readable = true;
            intake.read_one(hosted, id);
        }
        if hosted.context().connections.get(id).is_some_and(|conn| conn.course.is_open()) {
            hosted.turn_away(id);
        }
        let context = hosted.context_mut();
        context.connections.flush_one(id, &mut context.means);
        if let Some(mut conn) = hosted.find(id) {
            conn.end(Ending::Refused);
        }
    }
}

/// Registers a connection that already counts towards the limit.
fn take_on<S: Service>(hosted: &mut Hosted<S>, registry: &Registry, stream: TcpStream) {
    let id = register(hosted, registry, stream);
    let means = &hosted.context().means;
    let Some(id) = id else {
        means.process.unplace(means.core);
        return;
    };
    means.metrics.accepted.increment();
    means.metrics.connections.raise(ConnectionKind::Http);
    let is_tls = hosted.context().connections.get(id).is_some_and(|conn| conn.socket.is_handshaking());
    let time = if is_tls { means.limits.head_time } else { means.limits.keep_alive_time };
    // During a shutdown, the connection may have missed the closing of idle connections.
    let time = if means.draining { CLOSE_TIME } else { time };
    let until = means.clock.now().after(time);
    if let Some(mut conn) = hosted.find(id) {
        conn.flags.counted = true;
        conn.set_deadline(until);
    }
}

/// Rejects a connection without waiting for its request, because its file descriptor is needed.
fn turn_away_at_once<S: Service>(hosted: &mut Hosted<S>, intake: &mut Intake, stream: TcpStream) {
    let (terms, response) = (hosted.service().terms(None), hosted.service().refusal(HttpFault::Busy, None));
    let means = &mut hosted.context_mut().means;
    means.metrics.refused.increment();
    let Ok(mut socket) = Socket::accepted(stream, means.process.tls.get()) else { return };
    debug!(peer = socket.peer().map(display), "connection rejected: out of file descriptors");
    // A TLS client could not read a refusal without a handshake, and the descriptor is needed now.
    if !socket.is_handshaking() && write_refusal(&mut socket, means, &terms, &response) {
        intake.discard(&mut socket);
    }
}

fn register<S: Service>(hosted: &mut Hosted<S>, registry: &Registry, stream: TcpStream) -> Option<ConnId> {
    let context = hosted.context_mut();
    let socket = Socket::accepted(stream, context.means.process.tls.get());
    let mut socket = socket.inspect_err(|error| debug!(%error, "cannot start a TLS session")).ok()?;
    if let Some(proxies) = context.means.process.proxy.trusted.get() {
        socket.allow_proxy_header(proxies).ok()?;
    }
    let id = context.connections.insert(Connection::new(socket, context.means.clock.now()), &mut context.means);
    let mut conn = context.connections.find(id, &mut context.means)?;
    if let Err(error) = conn.socket.register(registry, token::of(id)) {
        debug!(%error, "cannot register the connection with the event loop");
        context.connections.remove(id, &mut context.means);
        return None;
    }
    let Context { connections, means, .. } = context;
    if let Some(conn) = connections.get(id) {
        means.trails.begin(id, &conn.socket, means.clock.now());
    }
    Some(id)
}
