//! One connection of ours: what waits to be sent, and what the server says.

use std::io::{self, Read as _, Write as _};

use aep_relay::base::listen_address::ListenAddress;
use mio::net::TcpStream;
use mio::{Interest, Registry, Token};
use socket2::{Domain, SockAddr, Socket, Type};

use crate::load::decode::{Decoder, Hear};
use crate::load::failure::Failure;
use crate::load::target::Target;
use crate::load::transport::Transport;

/// Receive buffer of a consumer that stops reading: small, so that the server feels it soon.
const STALLED_RECEIVE_BYTES: usize = 4096;

/// See the module.
#[derive(Debug)]
pub(crate) struct Link {
    pub(super) stream: Transport,
    pub(super) decoder: Decoder,
    /// Bytes to send, and how many of them are gone.
    pub(crate) out: Vec<u8>,
    sent: usize,
    pub(super) open: bool,
}

/// What a turn of a connection came to.
#[derive(Debug)]
pub(crate) enum Turn {
    /// It goes on.
    On,
    /// The server ended it: why.
    Ended(String),
    /// What came is not the protocol: how so.
    Broken(String),
    /// The run cannot be made.
    Failed(Failure),
}

impl Link {
    /// Begins a connection with these bytes. One that `stalls` has little room for what it does not read.
    pub(crate) fn begin(
        target: &Target,
        (out, decoder): (Vec<u8>, Decoder),
        stalls: bool,
        registry: &Registry,
        token: Token,
    ) -> io::Result<Self> {
        let mut stream = connect(&target.address, stalls)?;
        registry.register(&mut stream, token, Interest::READABLE | Interest::WRITABLE)?;
        let stream = Transport::new(stream, target.tls.as_ref())?;
        Ok(Self { stream, decoder, out, sent: 0, open: false })
    }

    /// What it was begun for can begin.
    pub(crate) fn mark_open(&mut self) {
        if !std::mem::replace(&mut self.open, true) {
            acknowledge_alike(self.stream.socket());
        }
    }

    /// Sends what waits, reads what is there, to the end if the server has `closed`, and hands what was said to `on`.
    pub(crate) fn turn(&mut self, closed: bool, buffer: &mut [u8], on: Hear<'_>) -> io::Result<Turn> {
        self.flush()?;
        loop {
            match self.stream.read(buffer) {
                Ok(0) => return Ok(Turn::Ended("end of stream".into())),
                Ok(count) => {
                    let input = buffer.get(..count).unwrap_or_default();
                    if let Err(fault) = self.decoder.feed(input, &mut self.out, on) {
                        return Ok(Turn::Broken(fault.0));
                    }
                    self.flush()?;
                    // A short read left nothing behind but an end that came with it; what comes later brings a new
                    // edge.
                    if count < buffer.len() && !closed {
                        return Ok(Turn::On);
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(Turn::On),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends what waits, as far as the socket takes it.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        while let Some(rest) = self.out.get(self.sent..).filter(|rest| !rest.is_empty()) {
            match self.stream.write(rest) {
                Ok(count) => self.sent += count,
                // Not connected yet, or full: the socket says when.
                Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::NotConnected) => {
                    return Ok(());
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.out.clear();
        self.sent = 0;
        Ok(())
    }
}

fn connect(address: &ListenAddress, stalls: bool) -> io::Result<TcpStream> {
    let (domain, server) = match address {
        ListenAddress::Inet(address) => (Domain::for_address(*address), SockAddr::from(*address)),
        ListenAddress::Unix(path) => (Domain::UNIX, SockAddr::unix(path)?),
    };
    let socket = Socket::new(domain, Type::STREAM, None)?;
    if stalls {
        // The window is offered with the first packet, so the buffer has to be small before.
        socket.set_recv_buffer_size(STALLED_RECEIVE_BYTES)?;
    }
    // In the file system a connection stands at once, or has to wait for its turn to be accepted.
    socket.set_nonblocking(domain != Domain::UNIX)?;
    match socket.connect(&server) {
        Err(error) if error.raw_os_error() != Some(EINPROGRESS) => return Err(error),
        _ => socket.set_nonblocking(true)?,
    }
    if domain != Domain::UNIX {
        socket.set_tcp_nodelay(true)?;
    }
    Ok(TcpStream::from_std(socket.into()))
}

/// Puts a connection that has just been opened into the state in which it would be after a short silence anyway: what
/// is read is acknowledged at once. A client that has just answered something (a greeting, in the WebSocket protocols
/// that have one) counts as interactive to the kernel and holds its acknowledgements back, for as long as events keep
/// coming; servers would be compared by how they begin.
fn acknowledge_alike(stream: &TcpStream) {
    #[cfg(target_os = "linux")]
    let _as_it_is = socket2::SockRef::from(stream).set_tcp_quickack(true);
    #[cfg(not(target_os = "linux"))]
    let _ = stream;
}

/// Linux's number for a connection that is under way.
const EINPROGRESS: i32 = 115;
