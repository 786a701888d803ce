//! `aep-forward`: a minimal WebSocket forwarder, the baseline for the device relay's benchmarks.
//!
//! A phone names its desktop in its first frame. A single thread then forwards the phone's frames to the desktop, and
//! the desktop's to all its phones, with one `send` per read and peer. It has no validation, storage, limits or timers,
//! and drops frames that have no recipient.
//!
//! A slow device's backlog grows without limit.

mod socket;

use std::collections::HashMap;
use std::convert::Infallible;
use std::io::{self, Read as _, Write as _};
use std::net::SocketAddr;
use std::process::ExitCode;

use clap::Parser;
use memchr::memmem;
use mio::net::TcpListener;
use mio::{Events, Interest, Poll, Token};

use socket::{BareSocket, push_text, take_frame, upgrade_response};

/// Baseline server for device relay benchmarks. Forwards WebSocket frames between paired connections.
#[derive(Debug, Parser)]
#[command(
    name = "aep-forward",
    after_help = "Example (start this baseline server, then measure its forwarding):\n  aep-forward --port 8787 &\n  \
                  aep-load devices --kind bare"
)]
struct Arguments {
    /// Port to listen on at 127.0.0.1; 0 picks a free port
    #[arg(long, default_value_t = 0)]
    port: u16,
}

const LISTENER: Token = Token(usize::MAX);
const READ_BYTES: usize = 1 << 20;

#[derive(Debug)]
struct Device {
    socket: BareSocket,
    stage: Stage,
    /// Bytes of an unfinished request or frame.
    input: Vec<u8>,
    /// The devices that receive this device's frames.
    peers: Vec<usize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Http,
    Registering,
    Open,
}

#[derive(Debug)]
struct Forwarder {
    poll: Poll,
    devices: Vec<Option<Device>>,
    /// The connections of each desktop id, as (index, whether it is a phone).
    groups: HashMap<Vec<u8>, Vec<(usize, bool)>>,
    /// Frames ready to be written.
    frames: Vec<u8>,
}

fn main() -> ExitCode {
    let _ = rlimit::increase_nofile_limit(u64::MAX);
    match serve(&Arguments::parse()) {
        Ok(never) => match never {},
        Err(error) => {
            let _ = writeln!(io::stderr(), "aep-forward: {error}");
            ExitCode::FAILURE
        }
    }
}

fn serve(arguments: &Arguments) -> io::Result<Infallible> {
    let mut listener = TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], arguments.port)))?;
    let poll = Poll::new()?;
    poll.registry().register(&mut listener, LISTENER, Interest::READABLE)?;
    let mut stdout = io::stdout();
    writeln!(stdout, "aep-forward on http://{}", listener.local_addr()?)?;
    stdout.flush()?;
    let mut forwarder = Forwarder { poll, devices: Vec::new(), groups: HashMap::new(), frames: Vec::new() };
    let mut events = Events::with_capacity(1024);
    let mut buffer = vec![0; READ_BYTES];
    loop {
        match forwarder.poll.poll(&mut events, None) {
            Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
            _ => {}
        }
        for event in &events {
            if event.token() == LISTENER {
                forwarder.accept(&listener)?;
            } else if !forwarder.on_ready(event.token().0, event.is_readable(), &mut buffer) {
                forwarder.remove(event.token().0);
            }
        }
    }
}

impl Forwarder {
    fn accept(&mut self, listener: &TcpListener) -> io::Result<()> {
        loop {
            let (mut stream, _) = match listener.accept() {
                Ok(accepted) => accepted,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            };
            stream.set_nodelay(true)?;
            let token = Token(self.devices.len());
            self.poll.registry().register(&mut stream, token, Interest::READABLE | Interest::WRITABLE)?;
            let socket = BareSocket::new(stream);
            let input = Vec::new();
            let peers = Vec::new();
            self.devices.push(Some(Device { socket, stage: Stage::Http, input, peers }));
        }
    }

    /// Handles a readiness event. Returns false if the device has disconnected.
    fn on_ready(&mut self, index: usize, readable: bool, buffer: &mut [u8]) -> bool {
        let Some(device) = self.devices.get_mut(index).and_then(Option::as_mut) else { return true };
        if device.socket.flush().is_err() {
            return false;
        }
        if !readable {
            return true;
        }

        loop {
            let Some(device) = self.devices.get_mut(index).and_then(Option::as_mut) else { return true };
            let count = match device.socket.stream.read(buffer) {
                Ok(0) => return false,
                Ok(count) => count,
                Err(error) => return error.kind() == io::ErrorKind::WouldBlock,
            };

            if device.input.is_empty() {
                let used = self.forward_frames(index, &mut buffer[..count]);
                self.buffer_input(index, &buffer[used..count]);
            } else {
                let mut input = std::mem::take(&mut device.input);
                input.extend_from_slice(&buffer[..count]);
                let used = self.forward_frames(index, &mut input);
                input.drain(..used);
                self.buffer_input(index, &input);
            }

            // A short read has emptied the socket.
            if count < buffer.len() {
                return true;
            }
        }
    }

    fn buffer_input(&mut self, index: usize, rest: &[u8]) {
        if let Some(device) = self.devices.get_mut(index).and_then(Option::as_mut) {
            device.input.extend_from_slice(rest);
        }
    }

    fn remove(&mut self, index: usize) {
        self.devices[index] = None;
        self.groups.values_mut().for_each(|group| group.retain(|(member, _)| *member != index));
        self.devices.iter_mut().flatten().for_each(|device| device.peers.retain(|peer| *peer != index));
    }

    /// Forwards complete frames. Returns the number of bytes consumed.
    fn forward_frames(&mut self, index: usize, input: &mut [u8]) -> usize {
        let Some(device) = self.devices.get_mut(index).and_then(Option::as_mut) else { return input.len() };
        let mut used = 0;
        if device.stage == Stage::Http {
            let Some(end) = memmem::find(input, b"\r\n\r\n") else { return 0 };
            device.socket.write(&upgrade_response(&input[..end]));
            device.stage = Stage::Registering;
            used = end + 4;
        }

        self.frames.clear();
        while let Some((first_byte, payload, length)) = take_frame(&mut input[used..]) {
            used += length;
            // Ignore control frames. A close is followed by the end of the stream.
            if first_byte & 0x08 != 0 {
                continue;
            }

            if device.stage == Stage::Registering {
                device.stage = Stage::Open;
                push_text(&mut self.frames, br#"{"type":"registered"}"#);
                device.socket.write(&self.frames);
                self.frames.clear();

                let ids = [&b"\"deviceId\":\""[..], b"\"targetDesktopDeviceId\":\""]
                    .map(|name| quoted_value_after(payload, name));
                self.register(index, ids);
                // A device waits for this reply before it sends more.
                return used;
            }

            push_text(&mut self.frames, payload);
        }

        let peers = if self.frames.is_empty() { Vec::new() } else { std::mem::take(&mut device.peers) };
        for &peer in &peers {
            if let Some(peer) = self.devices.get_mut(peer).and_then(Option::as_mut) {
                peer.socket.write(&self.frames);
            }
        }
        if let Some(device) = self.devices.get_mut(index).and_then(Option::as_mut)
            && !peers.is_empty()
        {
            device.peers = peers;
        }
        used
    }

    /// Pairs a phone with its desktop, whichever registers first.
    fn register(&mut self, index: usize, [id, desktop]: [Option<&[u8]>; 2]) {
        let group = self.groups.entry(desktop.or(id).unwrap_or_default().to_vec()).or_default();
        for &(member, _) in group.iter().filter(|(_, is_phone)| *is_phone != desktop.is_some()) {
            for (one, other) in [(index, member), (member, index)] {
                if let Some(device) = self.devices.get_mut(one).and_then(Option::as_mut) {
                    device.peers.push(other);
                }
            }
        }
        group.push((index, desktop.is_some()));
    }
}

/// Returns the bytes from the end of `name` to the next quotation mark.
fn quoted_value_after<'a>(text: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let rest = text.get(memmem::find(text, name)? + name.len()..)?;
    rest.split(|&byte| byte == b'"').next()
}
