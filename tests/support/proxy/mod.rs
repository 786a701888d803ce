//! A loopback TCP proxy that injects network faults.
//!
//! [`Proxy::forward_to`] forwards bytes unchanged. [`Proxy::with_handler`] lets a test route or rewrite each connection.
//! The methods of [`Faults`] apply to both. Every socket has `TCP_NODELAY`.

mod connection;
mod distant_link;
mod faults;

use std::net::{Shutdown, SocketAddr, TcpListener, ToSocketAddrs};
use std::ops::Deref;
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::{fmt, io};

use socket2::SockRef;

use super::port::free_address;
pub use connection::{Client, Direction, Pipe, read_http_head, read_http_request};
pub use distant_link::DistantLink;
pub use faults::Faults;

type Handler = dyn Fn(Client) -> io::Result<()> + Send + Sync;

/// A running proxy. Dropping it closes its listener and its connections.
pub struct Proxy {
    pub address: SocketAddr,
    faults: Arc<Faults>,
    handler: Arc<Handler>,
    /// `None` while connections are refused.
    acceptor: Mutex<Option<Acceptor>>,
}

struct Acceptor {
    listener: TcpListener,
    thread: JoinHandle<()>,
}

impl Proxy {
    /// Starts a proxy that forwards to `server`. While the server is down, it closes each new connection.
    pub fn forward_to(server: impl ToSocketAddrs + Send + Sync + 'static) -> Self {
        Self::with_handler(move |client| client.forward_to_server(&server, b""))
    }

    /// Starts a proxy with a 128 KiB receive buffer toward `server`, so that a stall soon causes backpressure.
    pub fn with_small_buffer(server: SocketAddr) -> Self {
        let proxy = Self::forward_to(server);
        proxy.lock_state().receive_buffer = Some(128 << 10);
        proxy
    }

    /// Starts a proxy that calls `handler` on a new thread for each connection. It ignores the handler's I/O errors.
    pub fn with_handler(handler: impl Fn(Client) -> io::Result<()> + Send + Sync + 'static) -> Self {
        let proxy = Self {
            address: free_address(),
            faults: Arc::default(),
            handler: Arc::new(handler),
            acceptor: Mutex::default(),
        };
        proxy.resume_accepting();
        proxy
    }

    /// Makes the end of either direction close the whole connection.
    pub fn without_half_close(self) -> Self {
        self.lock_state().closes_both_directions = true;
        self
    }

    /// Makes each direction of each connection end after `bytes` bytes.
    pub fn closing_after_bytes(self, bytes: u64) -> Self {
        self.lock_state().bytes_max = Some(bytes);
        self
    }

    /// Leaves the proxy running until the process exits, and returns its address.
    pub fn keep_running_until_exit(self) -> SocketAddr {
        std::mem::ManuallyDrop::new(self).address
    }

    /// Serves new connections again after [`Self::refuse_connections`] or [`Faults::disconnect_all_and_reject_new`].
    pub fn resume_accepting(&self) {
        self.lock_state().is_rejecting = false;
        self.acceptor.lock().unwrap().get_or_insert_with(|| self.spawn_acceptor());
    }

    /// Refuses new connections, as the port of a stopped server does. Existing connections continue.
    pub fn refuse_connections(&self) {
        let Some(acceptor) = self.acceptor.lock().unwrap().take() else { return };
        self.lock_state().is_rejecting = true;
        // Only Linux can shut down a listener. On other systems, new connections are accepted and closed.
        if SockRef::from(&acceptor.listener).shutdown(Shutdown::Both).is_ok() {
            acceptor.thread.join().unwrap();
        } else {
            *self.acceptor.lock().unwrap() = Some(acceptor);
        }
    }

    /// Cuts every connection, and refuses new connections until `action` has returned.
    pub fn simulate_outage(&self, action: impl FnOnce()) {
        self.refuse_connections();
        self.disconnect_all();
        action();
        self.resume_accepting();
    }

    fn spawn_acceptor(&self) -> Acceptor {
        let listener = TcpListener::bind(self.address).unwrap();
        let accepting = listener.try_clone().unwrap();
        let faults = Arc::clone(&self.faults);
        let handler = Arc::clone(&self.handler);
        let thread = thread::spawn(move || {
            while let Ok((socket, address)) = accepting.accept() {
                if let Ok(client) = Client::register_accepted_socket(socket, address, &faults) {
                    let handler = Arc::clone(&handler);
                    thread::spawn(move || handler(client));
                }
            }
        });
        Acceptor { listener, thread }
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Proxy").field("address", &self.address).finish_non_exhaustive()
    }
}

impl Deref for Proxy {
    type Target = Faults;

    fn deref(&self) -> &Faults {
        &self.faults
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.refuse_connections();
        self.disconnect_all();
        // Wake the forwarding threads so that they exit.
        self.release_traffic();
        self.stall_after_bytes(usize::MAX);
    }
}
