//! A TCP forwarder between a client and a server, with which a test breaks the network.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use socket2::{Domain, SockRef, Socket, Type};

use crate::port::ReservedPort;

/// The receive buffer towards the server, kept small so that the server notices a stall soon.
const RECEIVE_BYTES: usize = 128 << 10;

#[derive(Debug)]
pub struct Wire {
    pub address: SocketAddr,
    /// Set while the wire accepts connections.
    acceptor: Mutex<Option<(TcpListener, JoinHandle<()>)>>,
    state: Arc<WireState>,
    _port: ReservedPort,
}

#[derive(Debug)]
struct WireState {
    server: SocketAddr,
    /// A connection is cut once it has carried this many bytes in one direction.
    bytes_max: u64,
    sockets: Mutex<Vec<TcpStream>>,
    is_stalled: Mutex<bool>,
    stall_changed: Condvar,
    /// The bytes that may still pass from the server to its clients.
    allowance: Mutex<usize>,
    allowance_changed: Condvar,
    /// Counts the calls of [`Wire::silence`].
    silences: AtomicU64,
    /// The rate that all connections share, or 0 for no limit.
    bytes_per_second: AtomicU64,
    /// When the bytes that are queued at that rate will have passed.
    line: Mutex<Option<Instant>>,
}

impl WireState {
    /// Waits until some of `count` bytes may pass to a client, and returns how many.
    fn take_allowance(&self, count: usize) -> usize {
        let mut left = self.allowance_changed.wait_while(self.allowance.lock().unwrap(), |left| *left == 0).unwrap();
        let taken = count.min(*left);
        *left -= taken;
        taken
    }

    /// Queues a packet that takes `duration` to pass. Returns how long it is until it has passed.
    fn reserve_line(&self, duration: Duration) -> Duration {
        let (mut free_at, now) = (self.line.lock().unwrap(), Instant::now());
        let passed = free_at.unwrap_or(now).max(now) + duration;
        *free_at = Some(passed);
        passed - now
    }
}

impl Wire {
    pub fn to(server: SocketAddr) -> Self {
        Self::breaking_every(u64::MAX, server)
    }

    /// Returns a wire that cuts each connection after `bytes_max` bytes.
    pub fn breaking_every(bytes_max: u64, server: SocketAddr) -> Self {
        let (sockets, is_stalled, stall_changed, silences, bytes_per_second, line) = Default::default();
        let state = Arc::new(WireState {
            server,
            bytes_max,
            sockets,
            is_stalled,
            stall_changed,
            allowance: Mutex::new(usize::MAX),
            allowance_changed: Condvar::new(),
            silences,
            bytes_per_second,
            line,
        });
        let port = ReservedPort::new();
        let wire = Self { address: port.address(), acceptor: Mutex::default(), state, _port: port };
        wire.accept();
        wire
    }

    /// Starts accepting connections.
    pub fn accept(&self) {
        let listener = TcpListener::bind(self.address).unwrap();
        let (incoming, state) = (listener.try_clone().unwrap(), Arc::clone(&self.state));
        let acceptor = thread::spawn(move || {
            for client in incoming.incoming().map_while(Result::ok) {
                // If the server is down, the client's connection is closed.
                let _ = forward(client, &state);
            }
        });
        *self.acceptor.lock().unwrap() = Some((listener, acceptor));
    }

    /// Refuses new connections, as the port of a stopped server does. Existing connections continue.
    pub fn refuse(&self) {
        if let Some((listener, acceptor)) = self.acceptor.lock().unwrap().take() {
            SockRef::from(&listener).shutdown(Shutdown::Both).unwrap();
            acceptor.join().unwrap();
        }
    }

    pub fn has_connected(&self) -> bool {
        !self.state.sockets.lock().unwrap().is_empty()
    }

    /// Cuts every connection. New connections get through.
    pub fn cut(&self) {
        for socket in self.state.sockets.lock().unwrap().drain(..) {
            let _ = socket.shutdown(Shutdown::Both);
        }
    }

    /// Cuts every connection, and refuses new connections until `action` has returned.
    pub fn down_during(&self, action: impl FnOnce()) {
        self.refuse();
        self.cut();
        action();
        self.accept();
    }

    /// Makes the existing connections discard everything, even their end. New connections get through.
    pub fn silence(&self) {
        self.state.silences.fetch_add(1, Ordering::Relaxed);
    }

    /// Limits the rate of all connections together. 0 removes the limit.
    pub fn throttle(&self, bytes_per_second: u64) {
        self.state.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
    }

    /// Stops or continues forwarding.
    pub fn set_stalled(&self, is_stalled: bool) {
        *self.state.is_stalled.lock().unwrap() = is_stalled;
        self.state.stall_changed.notify_all();
    }

    /// Lets `bytes` more pass from the server to all clients together, and delays the rest until the next call.
    pub fn stall_after(&self, bytes: usize) {
        *self.state.allowance.lock().unwrap() = bytes;
        self.state.allowance_changed.notify_all();
    }

    /// Returns whether the bytes that [`Wire::stall_after`] allowed have passed.
    pub fn is_spent(&self) -> bool {
        *self.state.allowance.lock().unwrap() == 0
    }

    /// Forwards nothing until `action` has returned.
    pub fn stalled_during(&self, action: impl FnOnce()) {
        self.set_stalled(true);
        action();
        self.set_stalled(false);
    }
}

impl Drop for Wire {
    fn drop(&mut self) {
        self.refuse();
        self.cut();
        self.set_stalled(false);
        self.stall_after(usize::MAX);
    }
}

/// Connects `client` to the server, and copies in both directions on new threads.
fn forward(client: TcpStream, state: &Arc<WireState>) -> io::Result<()> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.set_recv_buffer_size(RECEIVE_BYTES)?;
    socket.connect(&state.server.into())?;
    let server = TcpStream::from(socket);
    state.sockets.lock().unwrap().extend([client.try_clone()?, server.try_clone()?]);
    let silences = state.silences.load(Ordering::Relaxed);
    for (from, to, is_metered) in [(&client, &server, false), (&server, &client, true)] {
        to.set_nodelay(true)?;
        let (from, to, state) = (from.try_clone()?, to.try_clone()?, Arc::clone(state));
        thread::spawn(move || copy(from.take(state.bytes_max), to, &state, silences, is_metered));
    }
    Ok(())
}

/// Copies one direction of a connection that was opened after this many `silences`. If `is_metered`, the bytes count
/// towards the allowance.
fn copy(mut from: impl Read, mut to: TcpStream, state: &WireState, silences: u64, is_metered: bool) {
    let is_silenced = || state.silences.load(Ordering::Relaxed) != silences;
    let rate = || state.bytes_per_second.load(Ordering::Relaxed);
    let mut buffer = vec![0; 64 << 10];
    let mut write = |mut packet: &[u8]| {
        while !packet.is_empty() {
            let count = if is_metered { state.take_allowance(packet.len()) } else { packet.len() };
            to.write_all(&packet[..count])?;
            packet = &packet[count..];
        }
        io::Result::Ok(())
    };
    while let Ok(count @ 1..) = from.read(&mut buffer) {
        drop(state.stall_changed.wait_while(state.is_stalled.lock().unwrap(), |is_stalled| *is_stalled).unwrap());
        let sent = buffer[..count].chunks(if rate() == 0 { count } else { 4096 }).try_for_each(|packet| {
            if let Some(micros) = (packet.len() as u64 * 1_000_000).checked_div(rate()) {
                thread::park_timeout(state.reserve_line(Duration::from_micros(micros)));
            }
            if is_silenced() { Ok(()) } else { write(packet) }
        });
        if sent.is_err() {
            break;
        }
    }
    if !is_silenced() {
        let _ = to.shutdown(Shutdown::Write);
    }
}
