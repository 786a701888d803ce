//! The local addresses that connections start from (`--source`).
//!
//! One local address reaches one server address through at most one connection per ephemeral port, which is about
//! 28,000 on Linux. Each further address adds as many.
//!
//! On Linux, every address in `127.0.0.0/8` reaches a local server without setup.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};

use aep_relay::internals::ListenAddress;
use socket2::{Domain, Socket, Type};

use super::failure::Failure;

/// The source addresses for one server, which connections use in rotation. Without any, the system chooses.
#[derive(Debug, Default)]
pub(crate) struct SourceAddresses {
    addresses: Vec<IpAddr>,
    next: AtomicUsize,
}

impl SourceAddresses {
    /// Checks that `addresses` are local and suit `server`. The rotation starts at index `first`.
    pub(crate) fn new(addresses: &[IpAddr], server: &ListenAddress, first: usize) -> Result<Self, Failure> {
        for &address in addresses {
            let usage = |what: String| Failure::Usage(format!("--source {address}: {what}"));
            let ListenAddress::Inet(server) = server else {
                return Err(usage("a Unix socket has no source address; remove this option".into()));
            };
            if address.is_ipv4() != server.is_ipv4() {
                return Err(usage(format!("cannot reach {server}; use addresses of the same IP version")));
            }
            bound_socket(address).map_err(|error| usage(format!("cannot bind to this address: {error}")))?;
        }
        Ok(Self { addresses: addresses.to_vec(), next: AtomicUsize::new(first) })
    }

    /// Returns a TCP socket for a connection to `server`, bound to the next source address if there are any.
    pub(crate) fn next_socket(&self, server: SocketAddr) -> io::Result<Socket> {
        if self.addresses.is_empty() {
            return Socket::new(Domain::for_address(server), Type::STREAM, None);
        }
        bound_socket(self.addresses[self.next.fetch_add(1, Ordering::Relaxed) % self.addresses.len()])
    }
}

fn bound_socket(address: IpAddr) -> io::Result<Socket> {
    let address = SocketAddr::new(address, 0);
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.bind(&address.into())?;
    Ok(socket)
}
