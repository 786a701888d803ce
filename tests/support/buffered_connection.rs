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

    /// Connects with a small receive buffer, so that the relay's queue fills soon if the client stops reading.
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

    /// Returns the underlying socket. Reading from it bypasses the buffer.
    pub fn stream(&self) -> &Transport {
        &self.stream
    }

    #[track_caller]
    pub fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.stream.write_all(bytes.as_ref()).expect("the relay takes the bytes");
    }

    /// Sends bytes, and returns false instead of panicking if the write fails.
    pub fn send_if_open(&mut self, bytes: impl AsRef<[u8]>) -> bool {
        self.stream.write_all(bytes.as_ref()).is_ok()
    }

    /// Sends `bytes` in two writes, split at the offset `at`.
    #[track_caller]
    pub fn send_in_two_writes(&mut self, bytes: &[u8], at: usize) {
        self.send(&bytes[..at]);
        self.send(&bytes[at..]);
    }

    /// Sends each byte in a separate write.
    #[track_caller]
    pub fn send_bytewise(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.send([*byte]);
        }
    }

    /// Half-closes the connection. Reading remains possible.
    pub fn shutdown_write(&mut self) {
        self.stream.shutdown_write().expect("our side can be ended");
    }

    /// Reads more bytes into the buffer. Returns false at EOF.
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

    /// Returns the buffered input as text, without consuming it.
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

    /// Returns the next byte, or `None` at EOF.
    #[track_caller]
    pub fn read_byte(&mut self) -> Option<u8> {
        if self.buffer.is_empty() && !self.fill_buffer() {
            return None;
        }
        Some(self.buffer.remove(0))
    }

    /// Reads up to and including `end`. Returns `None` at EOF, but panics if EOF follows partial data.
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

    /// Reads until EOF. Panics on a reset.
    #[track_caller]
    pub fn read_to_end(&mut self) -> Vec<u8> {
        while self.fill_buffer() {}
        std::mem::take(&mut self.buffer)
    }

    /// Asserts that the relay closes the connection without further data or a reset.
    #[track_caller]
    pub fn expect_clean_close(&mut self) {
        let rest = self.read_to_end();
        assert!(rest.is_empty(), "expected the end, got {:?}", String::from_utf8_lossy(&rest));
    }

    /// Asserts that the relay closes the connection. Allows a reset, which occurs if the relay left input unread.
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
