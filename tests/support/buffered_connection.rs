//! A TCP connection with a read buffer and a deadline on every read.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};

use socket2::{Domain, Socket, Type};

use super::tcp_or_tls::Transport;
use super::wait::DEADLINE;

/// One connection to the relay.
#[derive(Debug)]
pub struct BufferedConnection {
    stream: Transport,
    buffer: Vec<u8>,
}

impl BufferedConnection {
    #[track_caller]
    pub fn connect(address: SocketAddr) -> Self {
        let stream = TcpStream::connect_timeout(&address, DEADLINE).expect("the relay accepts connections");
        Self::from_stream(stream)
    }

    /// The same with the smallest receive buffer there is, so that little is on its way to a client that does not
    /// read.
    #[track_caller]
    pub fn connect_with_small_buffer(address: SocketAddr) -> Self {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None).unwrap();
        socket.set_recv_buffer_size(4096).unwrap();
        socket.connect_timeout(&address.into(), DEADLINE).expect("the relay accepts connections");
        Self::from_stream(socket.into())
    }

    fn from_stream(stream: TcpStream) -> Self {
        Self { stream: Transport::new(stream), buffer: Vec::new() }
    }

    /// Makes the kernel drop every packet for this socket, as if the machine had left the network.
    #[cfg(target_os = "linux")]
    pub fn start_dropping_packets(&self) {
        const RETURN: u16 = 6;
        let drop_all = socket2::SockFilter::new(RETURN, 0, 0, 0);
        socket2::SockRef::from(&self.stream).attach_filter(&[drop_all]).unwrap();
    }

    /// Undoes [`BufferedConnection::start_dropping_packets`].
    #[cfg(target_os = "linux")]
    pub fn stop_dropping_packets(&self) {
        socket2::SockRef::from(&self.stream).detach_filter().unwrap();
    }

    /// The socket itself, for options, shutdown or a reader of one's own.
    pub fn stream(&self) -> &Transport {
        &self.stream
    }

    #[track_caller]
    pub fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.stream.write_all(bytes.as_ref()).expect("the relay takes the bytes");
    }

    /// Sends what the relay may refuse to take: a peer that closed is no failure here.
    pub fn send_if_open(&mut self, bytes: impl AsRef<[u8]>) -> bool {
        self.stream.write_all(bytes.as_ref()).is_ok()
    }

    /// Sends in two writes, cut at `at`.
    #[track_caller]
    pub fn send_in_two_writes(&mut self, bytes: &[u8], at: usize) {
        self.send(&bytes[..at]);
        self.send(&bytes[at..]);
    }

    /// Sends each byte with a write of its own.
    #[track_caller]
    pub fn send_bytewise(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.send([*byte]);
        }
    }

    /// Ends our side; the other stays open.
    pub fn shutdown_write(&mut self) {
        self.stream.shutdown_write().expect("our side can be ended");
    }

    /// Reads more bytes; false at the clean end.
    #[track_caller]
    fn fill_buffer(&mut self) -> bool {
        let mut chunk = [0; 64 * 1024];
        loop {
            match self.stream.read(&mut chunk) {
                Ok(0) => return false,
                Ok(count) => {
                    self.buffer.extend_from_slice(&chunk[..count]);
                    return true;
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                    panic!("nothing came within {DEADLINE:?}; unread so far: {:?}", self.unread_text())
                }
                Err(error) => panic!("the connection broke ({error}); unread so far: {:?}", self.unread_text()),
            }
        }
    }

    /// What has arrived and was not asked for yet, for messages of failures.
    pub fn unread_text(&self) -> String {
        String::from_utf8_lossy(&self.buffer).into_owned()
    }

    #[track_caller]
    pub fn read_exact(&mut self, count: usize) -> Vec<u8> {
        while self.buffer.len() < count {
            assert!(self.fill_buffer(), "ended within a message of {count} bytes: {:?}", self.unread_text());
        }
        self.take_buffered_bytes(count)
    }

    /// Removes the first `count` buffered bytes. Without optimisation, collecting a `Drain` is far slower.
    fn take_buffered_bytes(&mut self, count: usize) -> Vec<u8> {
        let taken = self.buffer[..count].to_vec();
        self.buffer.drain(..count);
        taken
    }

    /// The next byte; nothing at the clean end.
    #[track_caller]
    pub fn read_byte(&mut self) -> Option<u8> {
        if self.buffer.is_empty() && !self.fill_buffer() {
            return None;
        }
        Some(self.buffer.remove(0))
    }

    /// Everything up to and including `end`; nothing at the clean end of the connection.
    #[track_caller]
    pub fn read_until_inclusive(&mut self, end: &[u8]) -> Option<Vec<u8>> {
        let mut searched = 0;
        loop {
            if let Some(at) = memchr::memmem::find(&self.buffer[searched..], end) {
                return Some(self.take_buffered_bytes(searched + at + end.len()));
            }
            searched = self.buffer.len().saturating_sub(end.len() - 1);
            if !self.fill_buffer() {
                assert!(self.buffer.is_empty(), "ended in the middle: {:?}", self.unread_text());
                return None;
            }
        }
    }

    /// Everything up to the clean end.
    #[track_caller]
    pub fn read_to_end(&mut self) -> Vec<u8> {
        while self.fill_buffer() {}
        std::mem::take(&mut self.buffer)
    }

    /// The relay has ended the connection, cleanly and without a further byte.
    #[track_caller]
    pub fn expect_clean_close(&mut self) {
        let rest = self.read_to_end();
        assert!(rest.is_empty(), "expected the end, got {:?}", String::from_utf8_lossy(&rest));
    }

    /// The relay has ended the connection, be it by a reset: for a peer that went on sending what nobody reads.
    pub fn expect_close_or_reset(&mut self) {
        let mut chunk = [0; 4096];
        loop {
            match self.stream.read(&mut chunk) {
                Ok(0) => return,
                Ok(count) => panic!("expected the end, got {:?}", String::from_utf8_lossy(&chunk[..count])),
                Err(error) if error.kind() == ErrorKind::ConnectionReset => return,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => panic!("the connection is still there after {DEADLINE:?}: {error}"),
            }
        }
    }
}
