//! Drives a device's state machine with a real socket and clock.

use std::error::Error;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustix::event::{PollFd, PollFlags, poll};
use serde_json::Value;
use tungstenite::client::{ClientRequestBuilder, client_with_config};
use tungstenite::http::Uri;
use tungstenite::protocol::WebSocketConfig;
use tungstenite::{Message, WebSocket};

use super::connection_state::{Device, RESPONSE_TIMEOUT, SocketAction};

/// The longest frame that the relay sends, in bytes.
const FRAME_MAX: usize = 32 << 20;

/// The reason why a connection ended or failed to open.
type ConnectionError = Box<dyn Error>;

/// Returns a random number from 0 to 1.
pub fn random_fraction() -> f64 {
    f64::from(getrandom::u32().unwrap_or_default()) / f64::from(u32::MAX)
}

/// Runs a device on a socket, on the caller's thread.
#[derive(Debug)]
pub struct Runner<D> {
    pub device: D,
    request: ClientRequestBuilder,
    uri: Uri,
    socket: Option<WebSocket<ReadTrackingSocket>>,
    started: Instant,
    started_at: Duration,
}

impl<D: Device> Runner<D> {
    /// Creates a runner. `relay` has the form `ws://host:port`, and `client_type` is `desktop` or `mobile`.
    pub fn new(relay: &str, bearer: &str, client_type: &str, device: D) -> Result<Self, ConnectionError> {
        let uri: Uri = format!("{relay}/devices/socket").parse()?;
        let request = ClientRequestBuilder::new(uri.clone())
            .with_header("Authorization", format!("Bearer {bearer}"))
            .with_header("X-Client-Type", client_type);
        let started_at = SystemTime::now().duration_since(UNIX_EPOCH)?;
        Ok(Self { device, request, uri, socket: None, started: Instant::now(), started_at })
    }

    /// Returns the current time. It advances monotonically, even if the system clock is changed.
    pub fn time_since_unix_epoch(&self) -> Duration {
        self.started_at + self.started.elapsed()
    }

    /// Returns the relay's next frame, or `None` if none arrives within `timeout`. A lost connection is returned as an
    /// error, and later calls reconnect.
    pub fn next_frame(&mut self, timeout: Duration) -> Result<Option<Value>, ConnectionError> {
        let end = self.time_since_unix_epoch() + timeout;
        loop {
            let received = self.perform_due_actions_and_read_frame(end).inspect_err(|_| {
                self.socket = None;
                let now = self.time_since_unix_epoch();
                self.device.relay_link_mut().on_disconnected(now);
            })?;
            if received.is_some() || self.time_since_unix_epoch() >= end {
                return Ok(received);
            }
        }
    }

    /// Performs the actions that are due, and then waits for a frame until the device's next deadline or `end`.
    fn perform_due_actions_and_read_frame(&mut self, end: Duration) -> Result<Option<Value>, ConnectionError> {
        // The answer to a heartbeat may have arrived during a long send, or while the caller was busy.
        self.await_input(Duration::ZERO)?;
        while let Some(wish) = self.device.next_action(self.time_since_unix_epoch()) {
            self.perform_socket_action(wish)?;
            self.await_input(Duration::ZERO)?;
        }
        let now = self.time_since_unix_epoch();
        let wait = end.min(self.device.next_deadline()).saturating_sub(now).max(Duration::from_millis(1));
        let Some(socket) = &mut self.socket else {
            thread::park_timeout(wait);
            return Ok(None);
        };
        // A blocking read would hide the progress of a large frame, and delay the heartbeats until its end.
        socket.get_ref().stream.set_nonblocking(true)?;
        let read = socket.read();
        let has_read = std::mem::take(&mut socket.get_mut().has_read);
        socket.get_ref().stream.set_nonblocking(false)?;
        let frame = match read {
            Ok(Message::Text(text)) => serde_json::from_str(&text)?,
            Ok(Message::Close(reason)) => {
                // Send the close reply that `tungstenite` has queued, because the relay waits for it.
                let _ = socket.flush();
                return Err(reason.map_or("closed".to_owned(), |reason| format!("closed: {reason}")).into());
            }
            // If this is a ping, `tungstenite` sends the pong during the next call.
            Ok(_) => Value::Null,
            // Part of a frame can arrive between the last poll and this read.
            Err(tungstenite::Error::Io(error)) if has_read && is_read_timeout(error.kind()) => Value::Null,
            Err(tungstenite::Error::Io(error)) if is_read_timeout(error.kind()) => {
                return self.await_input(wait).map(|()| None);
            }
            Err(error) => return Err(error.into()),
        };
        let now = self.time_since_unix_epoch();
        self.device.on_frame(now, &frame);
        Ok(Some(frame).filter(|frame| !frame.is_null() && frame["type"] != "pong"))
    }

    /// Waits up to `timeout` for a byte, without reading it. Notifies the device if there is one.
    fn await_input(&mut self, timeout: Duration) -> Result<(), ConnectionError> {
        let Some(socket) = &self.socket else { return Ok(()) };
        let mut sockets = [PollFd::new(&socket.get_ref().stream, PollFlags::IN)];
        if matches!(poll(&mut sockets, Some(&timeout.try_into()?)), Ok(1..)) {
            let now = self.time_since_unix_epoch();
            self.device.on_frame(now, &Value::Null);
        }
        Ok(())
    }

    fn perform_socket_action(&mut self, wish: SocketAction) -> Result<(), ConnectionError> {
        match (wish, &mut self.socket) {
            (SocketAction::Connect, _) => {
                self.socket = Some(self.connect()?);
                let now = self.time_since_unix_epoch();
                self.device.relay_link_mut().on_connected(now);
                Ok(())
            }
            (SocketAction::Send(frame), Some(socket)) => Ok(socket.send(Message::text(frame))?),
            _ => Err("given up".into()),
        }
    }

    fn connect(&self) -> Result<WebSocket<ReadTrackingSocket>, ConnectionError> {
        let host = self.uri.host().ok_or("the address has no host")?;
        let mut addresses = (host, self.uri.port_u16().unwrap_or(80)).to_socket_addrs()?;
        let address = addresses.next().ok_or("the host has no address")?;
        let stream = TcpStream::connect_timeout(&address, RESPONSE_TIMEOUT)?;
        stream.set_nodelay(true)?;
        // Otherwise a heartbeat can wait in the kernel behind megabytes of an earlier frame.
        #[cfg(target_os = "linux")]
        socket2::SockRef::from(&stream).set_tcp_notsent_lowat(32 << 10)?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        stream.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
        let config = WebSocketConfig::default().max_frame_size(Some(FRAME_MAX));
        Ok(client_with_config(self.request.clone(), ReadTrackingSocket { stream, has_read: false }, Some(config))?.0)
    }
}

fn is_read_timeout(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::WouldBlock | ErrorKind::TimedOut)
}

/// A socket that records whether bytes were read, which tungstenite reports only for a whole frame.
#[derive(Debug)]
struct ReadTrackingSocket {
    stream: TcpStream,
    has_read: bool,
}

impl Read for ReadTrackingSocket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.read(buffer).inspect(|count| self.has_read |= *count > 0)
    }
}

impl Write for ReadTrackingSocket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}
