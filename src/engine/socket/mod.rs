//! Non-blocking system calls on a connection's socket. Unix sockets use the same type as TCP sockets.
//!
//! A socket is registered once per core, edge-triggered and for both directions. To pause input, a core stops reading
//! and remembers the readiness.

mod kernel_state;
pub(super) mod proxy_protocol;
#[cfg_attr(not(target_os = "linux"), path = "no_ring.rs")]
pub(super) mod ring;
pub(super) mod tls;

use std::io::{self, IoSlice, Read, Write};
use std::net::{Shutdown, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::sync::Arc;
use std::time::Duration;

use mio::net::TcpStream;
use mio::{Interest, Registry, Token};
use rustls::ServerConfig;
use socket2::SockRef;

use self::proxy_protocol::ProxyState;
use self::tls::TlsSession;
use crate::ops::trusted_proxies::TrustedProxies;

/// A connection's socket and its TLS session, if it has one. Reads and writes carry the bytes on the wire.
#[derive(Debug)]
pub(super) struct Socket {
    stream: TcpStream,
    tls: Option<Box<TlsSession>>,
    /// Present only on connections from a proxy that may use the PROXY protocol.
    proxy: Option<Box<ProxyState>>,
}

/// The result of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Received {
    /// At least one byte.
    Bytes(usize),
    WouldBlock,
    /// EOF.
    End,
}

impl Socket {
    /// Wraps an accepted stream and sets `TCP_NODELAY`. A failure is ignored; a broken socket fails on first use.
    pub(super) fn new(stream: TcpStream) -> Self {
        let _broken = stream.set_nodelay(true);
        Self { stream, tls: None, proxy: None }
    }

    /// Takes over an accepted stream. With a `config`, a TCP connection must use TLS; a Unix socket never does.
    pub(super) fn from_accepted(stream: TcpStream, config: Option<&Arc<ServerConfig>>) -> io::Result<Self> {
        let tls = match config {
            Some(config) if !SockRef::from(&stream).local_addr()?.is_unix() => {
                Some(Box::new(TlsSession::new(Arc::clone(config))?))
            }
            _ => None,
        };
        Ok(Self { tls, ..Self::new(stream) })
    }

    /// Allows a PROXY protocol header if the peer is one of `proxies`. Fails if the peer has already reset the
    /// connection, as a load balancer's health check does.
    pub(super) fn allow_proxy_header(&mut self, proxies: &TrustedProxies) -> io::Result<()> {
        let peer = SockRef::from(&self.stream).peer_addr()?;
        if proxies.trusts_peer(peer.as_socket().map(|peer| peer.ip())) {
            self.proxy = Some(Box::new(ProxyState::AwaitsHeader));
        }
        Ok(())
    }

    /// Returns whether [`Self::client_address`] is one of `proxies`. A TCP connection that has been reset has no
    /// address either, but must not pass for a Unix socket.
    pub(super) fn is_trusted_proxy(&self, proxies: &TrustedProxies) -> bool {
        let address = self.client_address().map(|address| address.ip());
        let is_unix = || SockRef::from(&self.stream).local_addr().is_ok_and(|local| local.is_unix());
        proxies.trusts_peer(address) && (address.is_some() || is_unix())
    }

    pub(super) fn awaits_proxy_header(&self) -> bool {
        matches!(self.proxy.as_deref(), Some(ProxyState::AwaitsHeader))
    }

    /// Ends the wait for a PROXY protocol header. From now on, [`Self::client_address`] returns `client` if there is one.
    pub(super) fn set_proxied_client(&mut self, client: Option<SocketAddr>) {
        self.proxy = client.map(|client| Box::new(ProxyState::Client(client)));
    }

    /// Copies the waiting input without consuming it, and returns its length. Returns 0 at the end of the input.
    pub(super) fn peek(&self, into: &mut [u8]) -> io::Result<usize> {
        retry_on_interrupt(|| self.stream.peek(into))
    }

    /// Closes the socket, after one attempt to send its remaining TLS records.
    pub(super) fn close(mut self) {
        if self.tls.is_some() {
            let _best_effort = self.write_unsent();
        }
    }

    /// Makes closing the socket reset the connection, which frees its unsent output at once.
    pub(super) fn reset_on_close(&self) {
        let _already_closed = SockRef::from(&self.stream).set_linger(Some(Duration::ZERO));
    }

    /// Returns the kernel memory that the socket's unsent and unacknowledged output holds, in bytes.
    pub(super) fn kernel_output_memory_bytes(&self) -> u32 {
        kernel_state::output_bytes(self.stream.as_fd()).unwrap_or(0)
    }

    /// Returns the most kernel memory that the socket's unread input can take.
    pub(super) fn receive_buffer_bytes(&self) -> usize {
        SockRef::from(&self.stream).recv_buffer_size().unwrap_or(0)
    }

    /// Stops the kernel from growing the receive buffer, or lets it do so again.
    #[cold]
    pub(super) fn freeze_receive_buffer(&self, is_frozen: bool) {
        kernel_state::lock_receive_buffer(self.stream.as_fd(), is_frozen);
    }

    /// Reduces the receive buffer to `bytes` and freezes it. Returns false if the system could not undo that.
    pub(super) fn shrink_and_freeze_receive_buffer(&self, bytes: usize) -> bool {
        // Linux doubles the size.
        kernel_state::lock_receive_buffer(self.stream.as_fd(), true)
            && SockRef::from(&self.stream).set_recv_buffer_size(bytes / 2).is_ok()
    }

    /// Grows a frozen receive buffer to about `bytes`, and leaves it frozen.
    pub(super) fn grow_frozen_receive_buffer(&self, bytes: usize) {
        self.freeze_receive_buffer(false);

        // Linux adds its overhead, which is usually at most as much again. The first result shows the factor.
        let input_bytes = bytes / 2;
        kernel_state::fit_receive_buffer_to(self.stream.as_fd(), input_bytes);
        let corrected = input_bytes.saturating_mul(bytes) / (self.receive_buffer_bytes() + 1);
        kernel_state::fit_receive_buffer_to(self.stream.as_fd(), corrected.min(bytes));

        self.freeze_receive_buffer(true);
    }

    /// Returns the shortest recent round trip to the peer, or `None` for a Unix socket.
    pub(super) fn shortest_round_trip(&self) -> Option<Duration> {
        kernel_state::shortest_round_trip(self.stream.as_fd())
    }

    /// Returns for how long the peer's TCP stack has left the kernel's attempts to send unanswered. A peer that merely
    /// does not read still answers. Returns `None` for a Unix socket.
    pub(super) fn unacknowledged_time(&self) -> Option<Duration> {
        kernel_state::unacknowledged_time(self.stream.as_fd())
    }

    pub(super) fn descriptor(&self) -> RawFd {
        self.stream.as_raw_fd()
    }

    pub(super) fn tls(&self) -> Option<&TlsSession> {
        self.tls.as_deref()
    }

    pub(super) fn tls_mut(&mut self) -> Option<&mut TlsSession> {
        self.tls.as_deref_mut()
    }

    pub(super) fn is_handshaking(&self) -> bool {
        self.tls().is_some_and(TlsSession::is_handshaking)
    }

    /// Drops the session, so that a plain HTTP client can read its refusal. The connection must then be closed.
    pub(super) fn abandon_tls(&mut self) {
        self.tls = None;
    }

    /// Returns how much ciphertext waits in the session.
    pub(super) fn unsent_bytes(&self) -> usize {
        self.tls().map_or(0, |tls| tls.unsent_ciphertext().len())
    }

    /// Writes the ciphertext that waits in the session. Returns how much was taken.
    pub(super) fn write_unsent(&mut self) -> io::Result<usize> {
        let Some(tls) = self.tls.as_mut().filter(|tls| !tls.unsent_ciphertext().is_empty()) else { return Ok(0) };
        let taken = would_block_as_zero(retry_on_interrupt(|| self.stream.write(tls.unsent_ciphertext())))?;
        tls.discard_sent_ciphertext(taken);
        Ok(taken)
    }

    /// Registers for read and write events, until the socket is closed.
    pub(super) fn register(&mut self, registry: &Registry, token: Token) -> io::Result<()> {
        registry.register(&mut self.stream, token, Interest::READABLE | Interest::WRITABLE)
    }

    /// Reverses [`Self::register`], so that another core can register the socket.
    pub(super) fn deregister(&mut self, registry: &Registry) -> io::Result<()> {
        registry.deregister(&mut self.stream)
    }

    /// Returns the client's address from the PROXY protocol header, or else the peer's. Returns `None` for a Unix
    /// socket or a connection that has been closed or reset.
    pub(super) fn client_address(&self) -> Option<SocketAddr> {
        match self.proxy.as_deref() {
            Some(ProxyState::Client(client)) => Some(*client),
            _ => self.stream.peer_addr().ok(),
        }
    }

    /// Sets how long the kernel waits for the peer to accept data before it fails the connection.
    pub(super) fn set_stall_timeout(&self, timeout: Option<Duration>) {
        #[cfg(target_os = "linux")]
        if crate::ops::platform::is_linux() {
            let _not_tcp = SockRef::from(&self.stream).set_tcp_user_timeout(timeout);
        }
        #[cfg(not(target_os = "linux"))]
        let _unsupported = timeout;
    }

    pub(super) fn read(&mut self, into: &mut [u8]) -> io::Result<Received> {
        match retry_on_interrupt(|| self.stream.read(into)) {
            Ok(0) => Ok(Received::End),
            Ok(bytes) => Ok(Received::Bytes(bytes)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(Received::WouldBlock),
            Err(error) => Err(error),
        }
    }

    /// Returns the bytes written, or 0 if the socket is full.
    pub(super) fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        would_block_as_zero(retry_on_interrupt(|| self.stream.write(bytes)))
    }

    /// Returns the bytes written, or 0 if the socket is full.
    pub(super) fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        would_block_as_zero(retry_on_interrupt(|| self.stream.write_vectored(slices)))
    }

    /// Sends `len` bytes of a file from `offset` on. Returns the bytes written, which are 0 only if the socket is full.
    #[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
    pub(super) fn send_file(&mut self, file: &impl AsFd, offset: u64, len: u32) -> io::Result<usize> {
        let send = || {
            cfg_select! {
                target_os = "linux" => {
                    match rustix::fs::sendfile(&self.stream, file, Some(&mut { offset }), len as usize)? {
                        0 => Err(io::ErrorKind::UnexpectedEof.into()),
                        sent => Ok(sent),
                    }
                }
                _ => { Err(io::ErrorKind::Unsupported.into()) }
            }
        };
        would_block_as_zero(retry_on_interrupt(send))
    }

    /// Returns whether a read would return data, EOF or an error.
    pub(super) fn has_input(&self) -> bool {
        !matches!(retry_on_interrupt(|| self.stream.peek(&mut [0])), Err(error) if error.kind() == io::ErrorKind::WouldBlock)
    }

    /// Returns whether the socket has a pending error, such as a reset or a timeout. After EOF, reads no longer report
    /// it.
    pub(super) fn has_failed(&self) -> bool {
        !matches!(self.stream.take_error(), Ok(None))
    }

    /// Shuts down the sending side, after the data already written.
    pub(super) fn shutdown_write(&mut self) {
        let _already_closed = self.stream.shutdown(Shutdown::Write);
    }
}

fn retry_on_interrupt(mut call: impl FnMut() -> io::Result<usize>) -> io::Result<usize> {
    loop {
        match call() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

fn would_block_as_zero(result: io::Result<usize>) -> io::Result<usize> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(0),
        result => result,
    }
}
