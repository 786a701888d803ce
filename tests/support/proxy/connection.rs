//! One proxied connection, as its handler sees it.

use std::io::{self, BufRead, BufReader, Read, Take, Write};
use std::net::{Shutdown, SocketAddr, TcpStream, ToSocketAddrs};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use socket2::{Domain, SockRef, Socket, Type};

use super::faults::Faults;

const READ_BYTES: usize = 64 << 10;

type Reader = BufReader<Take<Source>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    ToServer,
    ToClient,
}

/// The proxy's socket to the client or to the server.
#[derive(Debug)]
struct Endpoint {
    socket: TcpStream,
    is_closed: AtomicBool,
}

impl Endpoint {
    fn new(socket: TcpStream) -> io::Result<Arc<Self>> {
        socket.set_nodelay(true)?;
        Ok(Arc::new(Self { socket, is_closed: false.into() }))
    }

    /// Sends a FIN, and wakes the threads that are blocked on the socket.
    fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
        // The peer may have reset the connection.
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}

/// The receiving end of a pipe. If its socket was closed with unread bytes, the connection ends with a reset.
///
/// Linux sends no window update once reading is shut down, and no reset once all bytes have been read. A peer that has
/// filled the window would otherwise wait for a minute.
pub struct Source(Arc<Endpoint>);

impl Read for Source {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut socket = &self.0.socket;
        let count = socket.read(buffer)?;
        if count > 0 && self.0.is_closed.load(Ordering::SeqCst) {
            SockRef::from(socket).set_linger(Some(Duration::ZERO))?;
        }
        Ok(count)
    }
}

/// The sockets that both directions share.
pub(super) struct Connection {
    client: Arc<Endpoint>,
    server: OnceLock<Arc<Endpoint>>,
    pub(super) is_silenced: AtomicBool,
}

impl Connection {
    pub(super) fn close(&self) {
        for endpoint in std::iter::once(&self.client).chain(self.server.get()) {
            endpoint.close();
        }
    }
}

/// An accepted connection that has no server yet.
pub struct Client {
    pub address: SocketAddr,
    /// Bytes that the handler consumes here are not forwarded.
    pub reader: Reader,
    connection: Arc<Connection>,
    faults: Arc<Faults>,
}

impl Client {
    /// Subjects an accepted socket to `faults`. Fails if the proxy rejects connections.
    pub(super) fn register_accepted_socket(
        socket: TcpStream,
        address: SocketAddr,
        faults: &Arc<Faults>,
    ) -> io::Result<Self> {
        let client = Endpoint::new(socket)?;
        let reader = byte_limited_reader(&client, faults);
        let mut state = faults.lock_state();
        if state.is_rejecting {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let connection = Arc::new(Connection { client, server: OnceLock::new(), is_silenced: false.into() });
        state.connections.push(Arc::downgrade(&connection));
        Ok(Self { address, reader, connection, faults: Arc::clone(faults) })
    }

    /// Sends `response` in place of a server, and closes the connection.
    pub fn respond_and_close(self, response: &str) -> io::Result<()> {
        self.writer_for_direction(Direction::ToClient).write_all(response.as_bytes())
    }

    /// Sends `prefix` to `server`, and then forwards both directions unchanged.
    pub fn forward_to_server(self, server: impl ToSocketAddrs, prefix: &[u8]) -> io::Result<()> {
        let server = self.open_server_socket(server)?;
        self.forward_over_open_connection(server, prefix)
    }

    /// Sends `prefix` on an open connection to a server, and then forwards both directions unchanged.
    pub fn forward_over_open_connection(self, server: TcpStream, prefix: &[u8]) -> io::Result<()> {
        let (mut to_server, to_client) = self.into_pipes(server)?;
        to_server.writer.write_all(prefix)?;
        thread::spawn(move || to_server.forward());
        to_client.forward()
    }

    /// Connects to `server`. Returns the pipe to the server and the pipe to the client.
    pub fn connect_pipes_to_server(self, server: impl ToSocketAddrs) -> io::Result<(Pipe, Pipe)> {
        let server = self.open_server_socket(server)?;
        self.into_pipes(server)
    }

    fn open_server_socket(&self, server: impl ToSocketAddrs) -> io::Result<TcpStream> {
        let receive_buffer = self.faults.lock_state().receive_buffer;
        let Some(bytes) = receive_buffer else { return TcpStream::connect(server) };
        let address = server.to_socket_addrs()?.next().ok_or(io::ErrorKind::AddrNotAvailable)?;
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        socket.set_recv_buffer_size(bytes)?;
        socket.connect(&address.into())?;
        Ok(socket.into())
    }

    fn into_pipes(self, server: TcpStream) -> io::Result<(Pipe, Pipe)> {
        let server = Endpoint::new(server)?;
        let responses = byte_limited_reader(&server, &self.faults);
        self.connection.server.set(server).unwrap();
        let mut state = self.faults.lock_state();
        let was_cut = !state.connections.iter().any(|open| open.as_ptr() == Arc::as_ptr(&self.connection));
        if was_cut {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        state.has_connected = true;
        drop(state);
        let to_client = Pipe { writer: self.writer_for_direction(Direction::ToClient), reader: responses };
        let to_server = Pipe { writer: self.writer_for_direction(Direction::ToServer), reader: self.reader };
        Ok((to_server, to_client))
    }

    fn writer_for_direction(&self, direction: Direction) -> Writer {
        Writer { direction, faults: Arc::clone(&self.faults), connection: Arc::clone(&self.connection) }
    }
}

fn byte_limited_reader(endpoint: &Arc<Endpoint>, faults: &Faults) -> Reader {
    let limit = faults.lock_state().bytes_max.unwrap_or(u64::MAX);
    BufReader::with_capacity(READ_BYTES, Source(Arc::clone(endpoint)).take(limit))
}

/// One direction of a connection.
pub struct Pipe {
    pub reader: Reader,
    pub writer: Writer,
}

impl Pipe {
    /// Forwards the remaining bytes unchanged.
    pub fn forward(self) -> io::Result<()> {
        self.forward_through_handler(Writer::write_all)
    }

    /// Passes each read to `send`, until the stream ends or `send` fails.
    pub fn forward_through_handler(
        mut self,
        mut send: impl FnMut(&mut Writer, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        for_each_read(self.reader, |bytes| send(&mut self.writer, bytes))
    }

    /// Adds latency without limiting the throughput. The queue is unbounded, so there is no backpressure.
    pub fn with_latency(self, latency: Duration) -> DelayedPipe {
        let Self { reader, mut writer } = self;
        let (queue, queued) = mpsc::channel::<(Instant, Vec<u8>)>();
        thread::spawn(move || {
            queued.into_iter().try_for_each(|(sent_at, bytes)| {
                thread::sleep((sent_at + latency).saturating_duration_since(Instant::now()));
                writer.write_all(&bytes)
            })
        });
        DelayedPipe { reader, queue }
    }
}

/// One direction of a connection, with latency. Dropping it ends the stream after the queued bytes.
pub struct DelayedPipe {
    pub reader: Reader,
    queue: Sender<(Instant, Vec<u8>)>,
}

impl DelayedPipe {
    /// Queues `bytes` to arrive at `time` plus the latency.
    pub fn send_at(&self, time: Instant, bytes: Vec<u8>) -> io::Result<()> {
        self.queue.send((time, bytes)).map_err(io::Error::other)
    }

    /// Forwards the remaining bytes unchanged.
    pub fn forward(self) -> io::Result<()> {
        for_each_read(self.reader, |bytes| self.queue.send((Instant::now(), bytes.to_vec())).map_err(io::Error::other))
    }
}

pub(super) fn for_each_read(mut reader: Reader, mut handle: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
    while let count @ 1.. = reader.fill_buf()?.len() {
        handle(reader.buffer())?;
        reader.consume(count);
    }
    Ok(())
}

/// The sending end of a pipe, which applies the proxy's faults. Dropping it sends a FIN.
pub struct Writer {
    pub direction: Direction,
    pub faults: Arc<Faults>,
    connection: Arc<Connection>,
}

impl Writer {
    /// Returns the destination socket. Writing to it bypasses the faults.
    pub fn destination_socket(&self) -> &TcpStream {
        &self.destination_endpoint().socket
    }

    fn destination_endpoint(&self) -> &Endpoint {
        match self.direction {
            Direction::ToServer => self.connection.server.get().unwrap(),
            Direction::ToClient => &self.connection.client,
        }
    }

    fn is_blackholed(&self) -> bool {
        self.connection.is_silenced.load(Ordering::SeqCst)
    }
}

impl Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.faults.wait_while_traffic_is_held(self.direction);
        let mut count = self.faults.wait_for_rate_limit(bytes.len());
        if self.is_blackholed() {
            return Ok(count);
        }
        if self.direction == Direction::ToClient {
            count = self.faults.wait_for_byte_allowance(count);
        }
        self.destination_socket().write_all(&bytes[..count])?;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.faults.wait_while_traffic_is_held(self.direction);
        if self.is_blackholed() {
            return;
        }
        if self.faults.lock_state().closes_both_directions {
            self.destination_endpoint().close();
        } else {
            // The peer may have reset the connection.
            let _ = self.destination_socket().shutdown(Shutdown::Write);
        }
    }
}

/// Reads the head of an HTTP request or response, including the empty line.
pub fn read_http_head(reader: &mut impl BufRead) -> io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if reader.read_line(&mut head)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(head)
}

/// Reads the head of an HTTP request, and the text body that its `Content-Length` announces.
pub fn read_http_request(reader: &mut impl BufRead) -> io::Result<String> {
    let mut request = read_http_head(reader)?;
    let length = request.to_lowercase().lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    reader.take(length.unwrap_or(0)).read_to_string(&mut request)?;
    Ok(request)
}
