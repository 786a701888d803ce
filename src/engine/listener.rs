//! Binds the listeners of all cores, and accepts sockets from them.
//!
//! - On Linux, each core has its own TCP listener. A probe socket first binds *without* `SO_REUSEPORT`, to detect a
//!   port that is in use. Otherwise a second process would silently get half of the clients. The probe never listens,
//!   and stays bound until all listeners do, so that the port cannot be lost in between.
//! - On other systems, the cores share one listener. macOS refuses to bind beside the probe, and its `SO_REUSEPORT`
//!   does not balance connections.
//! - A Unix socket gets mode 0600. Its file remains after exit, and the next process replaces it.
//! - Readiness is edge-triggered: [`Acceptor::accept`] must be called until it returns nothing.
//! - No event announces a free file descriptor, so accepting is retried on a timer. Meanwhile, reserved descriptors are
//!   released to accept clients as excess connections (`core/accept.rs`). Other cores may take a released descriptor
//!   for a long-lived connection, so the last one is reclaimed at once.

use std::fs::{self, File, Permissions};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use mio::net::{TcpListener, TcpStream};
use mio::unix::SourceFd;
use mio::{Interest, Registry};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use socket2::{Domain, Protocol, SockAddr, SockRef, Socket, Type};
use tracing::debug;

use crate::base::listen_address::ListenAddress;
use crate::base::time::{Deadline, Now};
use crate::engine::poll_token;
#[cfg(target_os = "linux")]
use crate::limits::PEER_SILENCE_MAX;
use crate::ops::platform::is_linux;
#[cfg(target_os = "linux")]
use crate::ops::test_timeouts::test_override_or_default;

/// The length of each listener's accept queue. The kernel may allow fewer.
const BACKLOG: i32 = 4096;
/// The file descriptors reserved for excess connections.
const RESERVE: usize = 8;
/// The delay before retrying a failed accept.
const RETRY: Duration = Duration::from_millis(100);

/// Returns the bound address and one listener per core.
pub(super) fn bind(address: &ListenAddress, cores: usize) -> io::Result<(ListenAddress, Vec<TcpListener>)> {
    match address {
        ListenAddress::Inet(address) if is_linux() => bind_port_per_core(*address, cores)
            .or_else(|error| bind_port_per_core(ipv4_fallback(*address, &error).ok_or(error)?, cores)),
        ListenAddress::Inet(address) => {
            let socket = bind_tcp(*address, false)?;
            socket.listen(BACKLOG)?;
            adopt_listener(&socket.into(), cores)
        }
        ListenAddress::Unix(path) => adopt_listener(&OwnedFd::from(listen_unix(path)?).into(), cores),
    }
}

/// Returns `0.0.0.0` in place of `::` if the kernel has no IPv6. Both then mean all of the machine's addresses.
fn ipv4_fallback(address: SocketAddr, error: &io::Error) -> Option<SocketAddr> {
    let lacks_ipv6 = Errno::from_io_error(error) == Some(Errno::AFNOSUPPORT);
    (lacks_ipv6 && address.ip() == Ipv6Addr::UNSPECIFIED).then(|| (Ipv4Addr::UNSPECIFIED, address.port()).into())
}

/// Listens on a Unix socket that only this user may connect to.
pub(crate) fn listen_unix(path: &Path) -> io::Result<UnixListener> {
    // The lock keeps two processes that start together from replacing each other's socket.
    let directory = File::open(Path::new(".").join(path).parent().unwrap_or(path))?;
    directory.lock()?;
    let socket = bind_unix(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    socket.listen(BACKLOG)?;
    Ok(OwnedFd::from(socket).into())
}

fn bind_port_per_core(address: SocketAddr, cores: usize) -> io::Result<(ListenAddress, Vec<TcpListener>)> {
    let probe = bind_tcp(address, false)?;
    let local = probe.local_addr()?.as_socket().ok_or(io::ErrorKind::AddrNotAvailable)?;
    let listeners = (0..cores).map(|_| {
        let socket = bind_tcp(local, true)?;
        socket.listen(BACKLOG)?;
        Ok(TcpListener::from_std(socket.into()))
    });
    let listeners = listeners.collect::<io::Result<Vec<_>>>()?;
    drop(probe);
    Ok((local.into(), listeners))
}

/// Binds a Unix socket. Replaces an existing socket file only if no process listens on it.
fn bind_unix(path: &Path) -> io::Result<Socket> {
    let socket = || Socket::new(Domain::UNIX, Type::STREAM, None);
    let address = SockAddr::unix(path)?;
    let bound = socket()?;
    match bound.bind(&address) {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            let is_socket = fs::symlink_metadata(path)?.file_type().is_socket();
            let caller = socket()?;
            caller.set_nonblocking(true)?;
            let answer = caller.connect(&address).map_err(|error| error.kind());
            if !is_socket || answer != Err(io::ErrorKind::ConnectionRefused) {
                return Err(error);
            }
            fs::remove_file(path)?;
            bound.bind(&address)?;
        }
        result => result?,
    }
    Ok(bound)
}

/// Duplicates a listening socket for each core. The copies share one accept queue.
pub(super) fn adopt_listener(
    listener: &std::net::TcpListener,
    cores: usize,
) -> io::Result<(ListenAddress, Vec<TcpListener>)> {
    let socket = SockRef::from(listener);
    socket.set_nonblocking(true)?;
    let address = socket.local_addr()?;
    let address = match (address.as_socket(), address.as_pathname()) {
        (Some(address), _) => {
            set_inherited_options(&socket)?;
            ListenAddress::Inet(address)
        }
        (None, Some(path)) => ListenAddress::Unix(path.to_owned()),
        (None, None) => return Err(io::ErrorKind::AddrNotAvailable.into()),
    };
    let listeners = (0..cores).map(|_| listener.try_clone().map(TcpListener::from_std));
    Ok((address, listeners.collect::<io::Result<Vec<_>>>()?))
}

/// The limit on unsent bytes in a socket's kernel buffer.
const UNSENT_BYTES_MAX: u32 = 256 << 10;

/// Binds a TCP socket. `SO_REUSEADDR` allows a restart despite connections in `TIME_WAIT`, without sharing the port.
fn bind_tcp(address: SocketAddr, shared: bool) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    if shared {
        socket.set_reuse_port(true)?;
    }
    set_inherited_options(&SockRef::from(&socket))?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

/// Sets the options that accepted sockets inherit.
#[cfg(target_os = "linux")]
fn set_inherited_options(socket: &SockRef<'_>) -> io::Result<()> {
    if !is_linux() {
        return Ok(());
    }
    // A full socket then becomes writable in small steps, which shows that its peer is reading. A slow consumer's
    // backlog also stays in the relay, where it is counted, instead of in megabytes of kernel memory.
    socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
    // Detects a vanished peer sooner than the kernel's default of about 15 minutes.
    socket.set_tcp_user_timeout(Some(test_override_or_default("TCP_USER_TIMEOUT", PEER_SILENCE_MAX)))
}

#[cfg(not(target_os = "linux"))]
fn set_inherited_options(_: &SockRef<'_>) -> io::Result<()> {
    Ok(())
}

/// Takes the listeners of each core, and returns one bit for each core whose accept queue may have a client.
pub(super) fn cores_with_waiting_clients<'a>(cores: impl Iterator<Item = &'a [Weak<TcpListener>]>) -> u64 {
    let open: Vec<_> = cores
        .enumerate()
        .flat_map(|(core, listeners)| listeners.iter().filter_map(move |listener| Some((core, listener.upgrade()?))))
        .collect();
    let mut polled: Vec<_> = open.iter().map(|(_, listener)| PollFd::new(listener, PollFlags::IN)).collect();
    let has_failed = poll(&mut polled, Some(&Timespec::default())).is_err();
    let ready = open.iter().zip(&polled).filter(|(_, polled)| has_failed || !polled.revents().is_empty());
    ready.fold(0, |bits, ((core, _), _)| bits | 1 << core)
}

/// One core's listeners and reserved file descriptors.
#[derive(Debug)]
pub(super) struct Acceptor {
    /// Several if the service manager passed several sockets. They share one token. Empty once closed.
    listeners: Vec<Listener>,
    /// The accept queues may have clients.
    ready: bool,
    reserve: Vec<File>,
    short_of_descriptors: bool,
    retry_at: Option<Deadline>,
    /// The listener was inherited, and stays open after this process exits.
    is_inherited: bool,
}

#[derive(Debug)]
struct Listener {
    socket: Arc<TcpListener>,
    /// Whether it is a TCP socket rather than a Unix socket.
    is_tcp: bool,
}

impl Listener {
    fn accept(&self) -> io::Result<TcpStream> {
        loop {
            let accepted = if self.is_tcp && is_linux() {
                self.socket.accept().map(|(stream, _)| stream)
            } else {
                accept_tcp_or_unix(&self.socket)
            };
            match accepted {
                // The client has already gone, or a signal interrupted the call.
                Err(error) if is_transient_accept_error(&error) => {}
                result => return result,
            }
        }
    }
}

/// The result of one accept attempt.
#[derive(Debug)]
pub(super) enum Accepted {
    Connection(TcpStream),
    /// A connection that uses a reserved descriptor, and must be closed soon.
    OnReservedDescriptor(TcpStream),
    /// A connection that uses the last reserved descriptor. The caller must close it or another excess connection now,
    /// and then call [`Acceptor::refill_reserved_fds`].
    OnLastDescriptor(TcpStream),
    Nothing,
}

impl Acceptor {
    pub(super) fn new(sockets: Vec<TcpListener>, registry: &Registry, is_inherited: bool) -> io::Result<Self> {
        let register = |mut socket: TcpListener| {
            registry.register(&mut socket, poll_token::LISTENER, Interest::READABLE)?;
            Ok(Listener { is_tcp: socket.local_addr().is_ok(), socket: Arc::new(socket) })
        };
        let mut acceptor = Self {
            listeners: sockets.into_iter().map(register).collect::<io::Result<_>>()?,
            ready: false,
            reserve: Vec::with_capacity(RESERVE),
            short_of_descriptors: false,
            retry_at: None,
            is_inherited,
        };
        acceptor.refill_reserved_fds();
        Ok(acceptor)
    }

    /// Returns the listeners, for [`cores_with_waiting_clients`].
    pub(super) fn listeners(&self) -> Vec<Weak<TcpListener>> {
        self.listeners.iter().map(|listener| Arc::downgrade(&listener.socket)).collect()
    }

    pub(super) fn on_ready(&mut self) {
        self.ready = true;
    }

    pub(super) const fn has_inherited_listener(&self) -> bool {
        self.is_inherited
    }

    /// Returns whether an accept attempt may succeed now.
    pub(super) const fn is_ready(&self) -> bool {
        self.ready && self.retry_at.is_none() && !self.listeners.is_empty()
    }

    pub(super) const fn retry_at(&self) -> Option<Deadline> {
        self.retry_at
    }

    pub(super) fn accept(&mut self, now: Now) -> Accepted {
        if self.retry_at.is_some_and(|at| at.is_due(now)) {
            self.retry_at = None;
        }
        if !self.is_ready() {
            return Accepted::Nothing;
        }
        if self.short_of_descriptors && self.refill_reserved_fds() {
            self.short_of_descriptors = false;
        }
        if self.short_of_descriptors {
            return self.accept_with_reserved_fd(now);
        }
        match self.try_accept() {
            Err(error) if is_out_of_descriptors(&error) => {
                debug!(%error, "cannot accept a connection: out of file descriptors");
                self.short_of_descriptors = true;
                self.accept_with_reserved_fd(now)
            }
            Err(error) => self.on_accept_error(now, &error),
            Ok(stream) => Accepted::Connection(stream),
        }
    }

    /// Stops listening. The kernel resets clients that have not been accepted, unless another process holds the
    /// listener.
    pub(super) fn close(&mut self, registry: &Registry) {
        for listener in self.listeners.drain(..) {
            let _closing_ends_it_too = registry.deregister(&mut SourceFd(&listener.socket.as_raw_fd()));
        }
        self.reserve.clear();
        self.retry_at = None;
    }

    fn accept_with_reserved_fd(&mut self, now: Now) -> Accepted {
        if self.reserve.pop().is_none() {
            self.retry_at = Some(now.after(RETRY));
            return Accepted::Nothing;
        }
        match self.try_accept() {
            Ok(stream) if self.reserve.is_empty() => Accepted::OnLastDescriptor(stream),
            Ok(stream) => Accepted::OnReservedDescriptor(stream),
            Err(error) => {
                // Reclaims the descriptor before another thread takes it.
                self.refill_reserved_fds();
                self.on_accept_error(now, &error)
            }
        }
    }

    fn on_accept_error(&mut self, now: Now, error: &io::Error) -> Accepted {
        if error.kind() == io::ErrorKind::WouldBlock {
            self.ready = false;
        } else {
            // Another core took the descriptor, or the kernel lacks memory. Retrying at once would spin.
            self.retry_at = Some(now.after(RETRY));
        }
        Accepted::Nothing
    }

    /// Accepts from the listeners in rotation, so that a busy one cannot starve another. Returns `WouldBlock` only
    /// when all their queues are empty.
    fn try_accept(&mut self) -> io::Result<TcpStream> {
        for _ in 0..self.listeners.len() {
            self.listeners.rotate_left(1);
            match self.listeners[0].accept() {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return result,
            }
        }
        Err(io::ErrorKind::WouldBlock.into())
    }

    pub(super) const fn has_reserved_fds(&self) -> bool {
        !self.reserve.is_empty()
    }

    /// Refills the reserve of file descriptors. Returns whether it is full.
    pub(super) fn refill_reserved_fds(&mut self) -> bool {
        while self.reserve.len() < RESERVE {
            match File::open("/dev/null") {
                Ok(file) => self.reserve.push(file),
                Err(_) => return false,
            }
        }
        true
    }
}

/// Accepts a connection whatever its peer's address. `mio`'s `TcpListener` fails without an IP address, which a Unix
/// socket never has, and which macOS omits if the client has already reset the connection.
fn accept_tcp_or_unix(listener: &TcpListener) -> io::Result<TcpStream> {
    let (socket, _) = SockRef::from(listener).accept()?;
    socket.set_nonblocking(true)?;
    if !is_linux() {
        // This replaces `TCP_NOTSENT_LOWAT`, but also counts the bytes in flight.
        let _already_reset = socket.set_send_buffer_size(UNSENT_BYTES_MAX as usize);
    }
    Ok(TcpStream::from_std(socket.into()))
}

fn is_transient_accept_error(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::ConnectionAborted | io::ErrorKind::Interrupted)
}

/// Returns whether the error is `EMFILE` or `ENFILE`, for which `io::ErrorKind` has no variant.
fn is_out_of_descriptors(error: &io::Error) -> bool {
    const ENFILE: i32 = 23;
    const EMFILE: i32 = 24;
    matches!(error.raw_os_error(), Some(EMFILE | ENFILE))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ephemeral_address() -> ListenAddress {
        SocketAddr::from(([127, 0, 0, 1], 0)).into()
    }

    #[test]
    fn bind_fails_on_a_port_in_use_even_with_reuseport() {
        let (local, listeners) = bind(&ephemeral_address(), 3).unwrap();
        assert_eq!(listeners.len(), 3);
        assert!(listeners.iter().all(|listener| local == listener.local_addr().unwrap().into()));
        assert_ne!(local, ephemeral_address());
        assert_eq!(bind(&local, 1).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        drop(listeners);
        bind(&local, 2).unwrap();
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn accepted_socket_inherits_the_tcp_user_timeout() {
        let (_, mut listeners) = bind(&ephemeral_address(), 1).unwrap();
        let _client = std::net::TcpStream::connect(listeners[0].local_addr().unwrap()).unwrap();
        let (accepted, _) = listeners.remove(0).accept().unwrap();
        assert_eq!(socket2::SockRef::from(&accepted).tcp_user_timeout().unwrap(), Some(PEER_SILENCE_MAX));
    }

    #[test]
    fn only_the_ipv6_wildcard_on_a_kernel_without_ipv6_falls_back_to_ipv4() {
        let fallback = |address: &str, errno: Errno| ipv4_fallback(address.parse().unwrap(), &errno.into());
        assert_eq!(fallback("[::]:8787", Errno::AFNOSUPPORT), Some(([0, 0, 0, 0], 8787).into()));
        assert_eq!(fallback("[::1]:8787", Errno::AFNOSUPPORT), None);
        assert_eq!(fallback("[::]:8787", Errno::ADDRINUSE), None);
    }

    #[test]
    fn bind_fails_on_a_port_used_by_a_plain_listener() {
        let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        assert_eq!(bind(&other.local_addr().unwrap().into(), 2).unwrap_err().kind(), io::ErrorKind::AddrInUse);
    }

    #[test]
    fn unix_bind_replaces_only_stale_sockets() {
        let path = std::env::temp_dir().join(format!("aep-listener-{}", uuid::Uuid::new_v4()));
        let address = ListenAddress::Unix(path.clone());
        fs::write(&path, "a file").unwrap();
        assert_eq!(bind(&address, 1).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        fs::remove_file(&path).unwrap();
        let (local, listeners) = bind(&address, 2).unwrap();
        assert_eq!((&local, listeners.len()), (&address, 2));
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(bind(&address, 1).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        drop(listeners);
        bind(&address, 1).unwrap();
        fs::remove_file(&path).unwrap();
    }
}
