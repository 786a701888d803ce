//! A loopback port that no other test can be given, even while nothing listens on it.

use std::net::SocketAddr;

use socket2::{Domain, Socket, Type};

/// A bound socket that never listens. Connections are refused until a server binds the same address, which
/// `SO_REUSEADDR` allows.
#[derive(Debug)]
pub struct ReservedPort(Socket);

impl ReservedPort {
    pub fn new() -> Self {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.set_reuse_address(true).unwrap();
        socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        Self(socket)
    }

    pub fn address(&self) -> SocketAddr {
        self.0.local_addr().unwrap().as_socket().unwrap()
    }
}
