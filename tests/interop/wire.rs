//! A TCP forwarder between a client and a server, with which a test breaks the network.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::{self, JoinHandle};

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
}

impl Wire {
    pub fn to(server: SocketAddr) -> Self {
        Self::breaking_every(u64::MAX, server)
    }

    /// Returns a wire that cuts each connection after `bytes_max` bytes.
    pub fn breaking_every(bytes_max: u64, server: SocketAddr) -> Self {
        let (sockets, is_stalled, stall_changed) = Default::default();
        let state = Arc::new(WireState { server, bytes_max, sockets, is_stalled, stall_changed });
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

    /// Stops or continues forwarding.
    pub fn set_stalled(&self, is_stalled: bool) {
        *self.state.is_stalled.lock().unwrap() = is_stalled;
        self.state.stall_changed.notify_all();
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
    }
}

/// Connects `client` to the server, and copies in both directions on new threads.
fn forward(client: TcpStream, state: &Arc<WireState>) -> io::Result<()> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.set_recv_buffer_size(RECEIVE_BYTES)?;
    socket.connect(&state.server.into())?;
    let server = TcpStream::from(socket);
    state.sockets.lock().unwrap().extend([client.try_clone()?, server.try_clone()?]);
    for (from, to) in [(&client, &server), (&server, &client)] {
        to.set_nodelay(true)?;
        let (from, to, state) = (from.try_clone()?, to.try_clone()?, Arc::clone(state));
        thread::spawn(move || copy(from.take(state.bytes_max), to, &state));
    }
    Ok(())
}

fn copy(mut from: impl Read, mut to: TcpStream, state: &WireState) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(count @ 1..) = from.read(&mut buffer) {
        drop(state.stall_changed.wait_while(state.is_stalled.lock().unwrap(), |is_stalled| *is_stalled).unwrap());
        if to.write_all(&buffer[..count]).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Write);
}
