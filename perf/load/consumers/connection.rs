//! A non-blocking client connection with an output buffer and a protocol decoder.

use std::io::{self, Read as _, Write as _};

use mio::net::TcpStream;
use mio::{Interest, Registry, Token};

use crate::load::decode::{Decoder, MessageHandler};
use crate::load::failure::Failure;
use crate::load::target_server::Target;
use crate::load::transport::Transport;

#[derive(Debug)]
pub(crate) struct BufferedConnection {
    pub(super) stream: Transport,
    pub(super) decoder: Decoder,
    /// Queued output, of which `sent` bytes have been written.
    pub(crate) out: Vec<u8>,
    sent: usize,
    pub(super) open: bool,
}

/// A connection's state after a readiness event.
#[derive(Debug)]
pub(crate) enum ConnectionStatus {
    Open,
    /// The server closed the connection, for this reason.
    Ended(String),
    /// The server violated the protocol, in this way.
    Broken(String),
    /// The run must be aborted.
    Failed(Failure),
}

impl BufferedConnection {
    /// Starts connecting, and queues the request `out`. `receive_bytes` sets the size of the receive buffer.
    pub(crate) fn connect(
        target: &Target,
        (out, decoder): (Vec<u8>, Decoder),
        receive_bytes: Option<usize>,
        registry: &Registry,
        token: Token,
    ) -> io::Result<Self> {
        let mut stream = target.start_connecting(receive_bytes)?;
        registry.register(&mut stream, token, Interest::READABLE | Interest::WRITABLE)?;
        let stream = Transport::new(stream, target.tls.as_ref())?;
        Ok(Self { stream, decoder, out, sent: 0, open: false })
    }

    /// Marks the handshake as complete.
    pub(crate) fn mark_open(&mut self) {
        if !std::mem::replace(&mut self.open, true) {
            enable_quickack(self.stream.socket());
        }
    }

    /// Returns the bytes read from the socket since the last call.
    pub(crate) fn take_received_bytes(&mut self) -> u64 {
        self.stream.take_received_bytes()
    }

    /// Sends queued bytes, and passes received messages to `on`. If the server has `closed`, reads to the end.
    pub(crate) fn on_ready(
        &mut self,
        closed: bool,
        buffer: &mut [u8],
        on: MessageHandler<'_>,
    ) -> io::Result<ConnectionStatus> {
        loop {
            let (count, status) = self.read_once(buffer, on)?;
            // A short read has emptied the socket, and new data will trigger a new readiness event. An EOF that is
            // already pending will not, so keep reading if `closed` is set.
            if count == 0 || (count < buffer.len() && !closed) {
                return Ok(status);
            }
        }
    }

    /// Sends queued bytes, and passes the messages of one read to `on`. Also returns the number of bytes read, which
    /// is 0 if none are available or the connection cannot continue.
    pub(super) fn read_once(
        &mut self,
        buffer: &mut [u8],
        on: MessageHandler<'_>,
    ) -> io::Result<(usize, ConnectionStatus)> {
        self.flush()?;

        loop {
            match self.stream.read(buffer) {
                Ok(0) => return Ok((0, ConnectionStatus::Ended("end of stream".into()))),
                Ok(count) => {
                    let input = buffer.get(..count).unwrap_or_default();
                    if let Err(error) = self.decoder.feed(input, &mut self.out, on) {
                        return Ok((0, ConnectionStatus::Broken(error.0)));
                    }
                    return self.flush().map(|()| (count, ConnectionStatus::Open));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok((0, ConnectionStatus::Open)),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Writes queued bytes until the socket is full.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        while let Some(rest) = self.out.get(self.sent..).filter(|rest| !rest.is_empty()) {
            match self.stream.write(rest) {
                Ok(count) => self.sent += count,
                // Still connecting, or full. A readiness event will follow.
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

/// Enables `TCP_QUICKACK`, the state that a connection reaches anyway after a short silence. Linux treats a client that
/// has just replied, as in a WebSocket handshake, as interactive, and delays its ACKs while events keep arriving. That
/// would bias the comparison by each server's handshake.
fn enable_quickack(stream: &TcpStream) {
    #[cfg(target_os = "linux")]
    let _best_effort = socket2::SockRef::from(stream).set_tcp_quickack(true);
    #[cfg(not(target_os = "linux"))]
    let _ = stream;
}
