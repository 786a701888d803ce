//! Reserves loopback ports for servers that a test starts later, restarts or leaves absent.

use std::net::SocketAddr;

use socket2::{Domain, Socket, Type};

/// Reserves a loopback address until the process exits. Connections to it are refused while no server listens.
///
/// The reservation is a bound socket that never listens. Linux assigns its port to no other socket in any process,
/// but a server that sets `SO_REUSEADDR` can bind it explicitly. Other systems would reject that server, so the port
/// is not reserved there.
pub fn free_address() -> SocketAddr {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.set_reuse_address(true).unwrap();
    socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
    let address = socket.local_addr().unwrap().as_socket().unwrap();
    if cfg!(target_os = "linux") {
        std::mem::forget(socket);
    }
    address
}

/// Returns the port of a new [`free_address`].
pub fn free_port() -> u16 {
    free_address().port()
}
