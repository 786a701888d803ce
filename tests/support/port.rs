//! Unused loopback ports.

use std::net::{SocketAddr, TcpListener};

/// Finds an unused port below the ephemeral range, where other tests' sockets cannot take it meanwhile.
pub fn free_port() -> u16 {
    let mut ports = std::iter::repeat_with(|| 12_000 + (uuid::Uuid::new_v4().as_u128() % 20_000) as u16);
    ports.find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok()).unwrap()
}

/// Returns the loopback address with a [`free_port`].
pub fn free_address() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], free_port()))
}
