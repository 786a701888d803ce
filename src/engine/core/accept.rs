//! Accepts connections, balances them across cores and enforces the connection limit.
//!
//! A connection is counted before its core is chosen, so the limit is exact.
//!
//! An *excess* connection is one beyond the connection limit or the file descriptor limit. It has a short time to send
//! one request. Requests that [`Service::serves_excess_connection`] allows are served, so that a full relay can still
//! be monitored. Other requests, and excess connections that send none, are rejected. If there are too many excess
//! connections, the oldest gets its response and is closed. The service can also admit an excess connection from a
//! reserve, and it then counts as a connection.

use std::collections::VecDeque;

use crossbeam_channel::Receiver;
use mio::Registry;
use mio::net::TcpStream;
use tracing::debug;

use crate::base::time::Deadline;
use crate::engine::connection::Connection;
use crate::engine::connection_handover::Handover;
use crate::engine::connections::outbox::Context;
use crate::engine::connections::publish_ordering;
use crate::engine::connections::responses::write_rejection;
use crate::engine::core::input::SocketReader;
use crate::engine::core::migration;
use crate::engine::core::service_host::ServiceHost;
use crate::engine::limit_warnings::ProcessLimit;
use crate::engine::listener::{Accepted, Acceptor};
use crate::engine::poll_token;
use crate::engine::service::{ConnId, Ending, HttpError, Service};
use crate::engine::socket::Socket;
use crate::limits::CLOSE_TIME;
use crate::ops::metrics::ConnectionKind;

/// The maximum number of connections accepted per iteration.
const ACCEPTS_MAX: usize = 64;
/// The maximum number of open excess connections per core. It exceeds what one iteration accepts.
const EXCESS_CONNECTIONS_MAX: usize = 256;

/// A core's listener, handover channels and excess connections.
#[derive(Debug)]
pub(super) struct AcceptState {
    acceptor: Acceptor,
    /// The connections that other cores pass to this one.
    handovers: Receiver<Handover>,
    /// Oldest first. Some entries may be stale.
    excess: VecDeque<ConnId>,
}

impl AcceptState {
    pub(super) const fn new(acceptor: Acceptor, handovers: Receiver<Handover>) -> Self {
        Self { acceptor, handovers, excess: VecDeque::new() }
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
    pub(super) fn has_sockets_from_other_cores(&self) -> bool {
        !self.handovers.is_empty()
    }

    /// Accepts up to [`ACCEPTS_MAX`] connections, and registers those that other cores have passed to this one.
    #[inline]
    pub(super) fn accept_batch<S: Service>(
        &mut self,
        host: &mut ServiceHost<S>,
        reader: &mut SocketReader,
        registry: &Registry,
    ) {
        if self.is_ready() || self.retry_at().is_some() || self.has_sockets_from_other_cores() {
            self.accept_and_adopt(host, reader, registry);
        }
    }

    #[inline(never)]
    fn accept_and_adopt<S: Service>(
        &mut self,
        host: &mut ServiceHost<S>,
        reader: &mut SocketReader,
        registry: &Registry,
    ) {
        publish_ordering::announce_upcoming_accept(&host.context().resources);
        for _ in 0..ACCEPTS_MAX {
            if !self.accept_next(host, reader, registry) {
                break;
            }
        }
        while let Ok(handover) = self.handovers.try_recv() {
            match handover {
                Handover::Accepted(stream) => register_counted_connection(host, registry, stream),
                Handover::Moved(moved) => migration::adopt_moved_connection(host, registry, *moved),
            }
        }
    }

    /// Empties the accept queue and stops listening. An inherited listener's queue is left for the next process.
    #[cold]
    pub(super) fn accept_all_and_stop_listening<S: Service>(
        &mut self,
        host: &mut ServiceHost<S>,
        reader: &mut SocketReader,
        registry: &Registry,
    ) {
        if !self.acceptor.has_inherited_listener() {
            self.acceptor.on_ready();
            while self.accept_next(host, reader, registry) {}
        }
        self.acceptor.close(registry);
    }

    /// Stops listening without emptying the accept queue.
    pub(super) fn close_port(&mut self, registry: &Registry) {
        self.acceptor.close(registry);
    }

    /// Accepts one connection. Returns false if there was none.
    fn accept_next<S: Service>(
        &mut self,
        host: &mut ServiceHost<S>,
        reader: &mut SocketReader,
        registry: &Registry,
    ) -> bool {
        let now = host.now();
        let process = &host.context().resources.process;
        let core = host.context().resources.core;

        match self.acceptor.accept(now) {
            Accepted::Nothing => return false,
            Accepted::OnReservedDescriptor(stream) => {
                process.on_descriptors_exhausted(now);
                self.register_over_limit_connection(host, reader, registry, stream);
            }
            Accepted::OnLastDescriptor(stream) => {
                process.on_descriptors_exhausted(now);
                self.close_oldest_over_limit_connection(host, reader);
                host.remove_ended_connections();
                self.acceptor.refill_reserved_fds();
                if self.acceptor.has_reserved_fds() {
                    self.register_over_limit_connection(host, reader, registry, stream);
                } else {
                    reject_before_reading_request(host, reader, stream);
                    self.acceptor.refill_reserved_fds();
                }
            }
            Accepted::Connection(stream) => match process.assign_core(core) {
                None => {
                    process.limit_warnings.record_limit_hit(ProcessLimit::Connections, now);
                    self.register_over_limit_connection(host, reader, registry, stream);
                }
                Some(target) if target == core => register_counted_connection(host, registry, stream),
                Some(target) => {
                    let is_sent = process.hand_connection_to_core(target, Handover::Accepted(stream));
                    host.context().resources.metrics.handed_over.add(u64::from(is_sent));
                }
            },
        }
        true
    }

    /// Registers an excess connection, and closes the oldest one if there are too many.
    fn register_over_limit_connection<S: Service>(
        &mut self,
        host: &mut ServiceHost<S>,
        reader: &mut SocketReader,
        registry: &Registry,
        stream: TcpStream,
    ) {
        if self.excess.len() >= EXCESS_CONNECTIONS_MAX {
            self.excess.retain(|id| host.context().connections.get(*id).is_some_and(is_over_limit_connection));
        }
        if self.excess.len() >= EXCESS_CONNECTIONS_MAX {
            self.close_oldest_over_limit_connection(host, reader);
        }
        if let Some(id) = register_socket(host, registry, stream) {
            self.excess.push_back(id);
            // This second must cover an excess connection's TLS handshake and its request.
            let until = host.now().after(CLOSE_TIME);
            if let Some(mut conn) = host.find_connection(id) {
                conn.flags.is_above_limit = true;
                conn.set_deadline(until);
            }
        }
    }

    /// Closes the oldest excess connection. Reads it first, because its request may have arrived, and because closing
    /// with unread input sends a reset, which makes some clients lose the response.
    fn close_oldest_over_limit_connection<S: Service>(&mut self, host: &mut ServiceHost<S>, reader: &mut SocketReader) {
        let connections = &host.context().connections;
        let mut oldest = std::iter::from_fn(|| self.excess.pop_front());
        let Some(id) = oldest.find(|id| connections.get(*id).is_some_and(is_over_limit_connection)) else { return };
        // A TLS handshake would be costly, and could not finish any more.
        if let Some(mut conn) = host.find_connection(id).filter(|conn| !conn.socket.is_handshaking()) {
            conn.flags.readable = true;
            reader.read_connection(host, id);
        }
        if !host.context().connections.get(id).is_some_and(is_over_limit_connection) {
            return;
        }
        if host.context().connections.get(id).is_some_and(|conn| conn.close_state.is_open()) {
            host.reject_at_connection_limit(id);
        }
        let context = host.context_mut();
        context.connections.flush_one_connection(id, &mut context.resources);
        if let Some(mut conn) = host.find_connection(id) {
            conn.close_immediately(Ending::Refused);
        }
    }
}

const fn is_over_limit_connection(conn: &Connection) -> bool {
    !conn.flags.counted
}

/// Registers a connection that already counts towards the limit.
fn register_counted_connection<S: Service>(host: &mut ServiceHost<S>, registry: &Registry, stream: TcpStream) {
    let id = register_socket(host, registry, stream);
    let resources = &host.context().resources;
    let Some(id) = id else {
        resources.process.release_connection(resources.core);
        return;
    };
    resources.metrics.accepted.increment();
    resources.metrics.connections.raise(ConnectionKind::Http);
    let is_tls = host.context().connections.get(id).is_some_and(|conn| conn.socket.is_handshaking());
    let time = if is_tls { resources.limits.head_time } else { resources.limits.keep_alive_time };
    // During a shutdown, the connection may have missed the closing of idle connections.
    let time = if resources.draining { CLOSE_TIME } else { time };
    let until = resources.clock.now().after(time);
    if let Some(mut conn) = host.find_connection(id) {
        conn.flags.counted = true;
        conn.set_deadline(until);
    }
}

/// Rejects a connection without waiting for its request, because its file descriptor is needed.
fn reject_before_reading_request<S: Service>(host: &mut ServiceHost<S>, reader: &mut SocketReader, stream: TcpStream) {
    let response_context = host.service().response_context(None, Vec::new());
    let response = host.service().refusal(HttpError::Busy, None);
    let resources = &mut host.context_mut().resources;
    resources.metrics.refused.increment();
    let Ok(mut socket) = Socket::from_accepted(stream, resources.process.tls.get()) else { return };
    debug!(peer = socket.client_address().map(display), "connection rejected: out of file descriptors");
    // A TLS client could not read a refusal without a handshake, and the descriptor is needed now.
    if !socket.is_handshaking() && write_rejection(&mut socket, resources, response_context, &response) {
        reader.read_and_discard(&mut socket);
    }
}

fn register_socket<S: Service>(host: &mut ServiceHost<S>, registry: &Registry, stream: TcpStream) -> Option<ConnId> {
    let context = host.context_mut();
    let socket = Socket::from_accepted(stream, context.resources.process.tls.get());
    let mut socket = socket.inspect_err(|error| debug!(%error, "cannot start a TLS session")).ok()?;
    if let Some(proxies) = context.resources.process.proxy.trusted.get() {
        socket.allow_proxy_header(proxies).ok()?;
    }
    let id = context.connections.insert(Connection::new(socket, context.resources.clock.now()), &mut context.resources);
    let mut conn = context.connections.get_mut_with_resources(id, &mut context.resources)?;
    if let Err(error) = conn.socket.register(registry, poll_token::from_conn_id(id)) {
        debug!(%error, "cannot register the connection with the event loop");
        context.connections.remove(id, &mut context.resources);
        return None;
    }
    let Context { connections, resources, .. } = context;
    if let Some(conn) = connections.get(id) {
        resources.log.start_record(id, &conn.socket, resources.clock.now());
    }
    Some(id)
}
