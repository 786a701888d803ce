//! `aep-forward`: the bare forwarder, the least a server can do for devices. It is the limit that the device relay's
//! figures are divided by.
//!
//! One thread and one `Poll`. A phone names its desktop in its first frame; from then on each frame of one is written
//! to the other as soon as it was read, and a desktop's to all its phones. What was read at once leaves with one
//! `send`. Nothing is parsed beyond the heads of frames, nothing is checked, kept, limited or timed. What has nobody to
//! go to is dropped.
//!
//! A device that reads too slowly has its remainder copied, without bound.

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

use socket::{BareSocket, push_text, upgrade};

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
    /// Whom its frames go to.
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
    /// By the id of a desktop: that one and its phones, and whether it is a phone.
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
                forwarder.forget(event.token().0);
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
            let (socket, input, peers) = (BareSocket::new(stream), Vec::new(), Vec::new());
            self.devices.push(Some(Device { socket, stage: Stage::Http, input, peers }));
        }
    }

    /// False when the device is gone.
    fn on_ready(&mut self, place: usize, readable: bool, buffer: &mut [u8]) -> bool {
        let Some(device) = self.devices.get_mut(place).and_then(Option::as_mut) else { return true };
        if device.socket.flush().is_err() {
            return false;
        }
        if !readable {
            return true;
        }
        loop {
            let Some(device) = self.devices.get_mut(place).and_then(Option::as_mut) else { return true };
            let count = match device.socket.stream.read(buffer) {
                Ok(0) => return false,
                Ok(count) => count,
                Err(error) => return error.kind() == io::ErrorKind::WouldBlock,
            };
            if device.input.is_empty() {
                let used = self.take(place, &mut buffer[..count]);
                self.keep(place, &buffer[used..count]);
            } else {
                let mut input = std::mem::take(&mut device.input);
                input.extend_from_slice(&buffer[..count]);
                let used = self.take(place, &mut input);
                input.drain(..used);
                self.keep(place, &input);
            }
            // A short read has emptied the socket.
            if count < buffer.len() {
                return true;
            }
        }
    }

    fn keep(&mut self, place: usize, rest: &[u8]) {
        if let Some(device) = self.devices.get_mut(place).and_then(Option::as_mut) {
            device.input.extend_from_slice(rest);
        }
    }

    fn forget(&mut self, place: usize) {
        self.devices[place] = None;
        self.groups.values_mut().for_each(|group| group.retain(|(member, _)| *member != place));
        self.devices.iter_mut().flatten().for_each(|device| device.peers.retain(|peer| *peer != place));
    }

    /// Forwards whole frames. Returns how many bytes were used up.
    fn take(&mut self, place: usize, input: &mut [u8]) -> usize {
        let Some(device) = self.devices.get_mut(place).and_then(Option::as_mut) else { return input.len() };
        let mut used = 0;
        if device.stage == Stage::Http {
            let Some(end) = memmem::find(input, b"\r\n\r\n") else { return 0 };
            device.socket.write(&upgrade(&input[..end]));
            device.stage = Stage::Registering;
            used = end + 4;
        }
        self.frames.clear();
        while let Some((start, end)) = frame(&input[used..]) {
            let (head, payload) = input[used..used + end].split_at_mut(start);
            unmask(payload, [head[start - 4], head[start - 3], head[start - 2], head[start - 1]]);
            used += end;
            // Pongs, and closes: the end of the stream says the same.
            if head[0] & 0x08 != 0 {
                continue;
            }
            if device.stage == Stage::Registering {
                device.stage = Stage::Open;
                push_text(&mut self.frames, br#"{"type":"registered"}"#);
                device.socket.write(&self.frames);
                self.frames.clear();
                let ids = [&b"\"deviceId\":\""[..], b"\"targetDesktopDeviceId\":\""].map(|name| between(payload, name));
                self.register(place, ids);
                // Nothing follows a first frame before it was answered.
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
        if let Some(device) = self.devices.get_mut(place).and_then(Option::as_mut).filter(|_| !peers.is_empty()) {
            device.peers = peers;
        }
        used
    }

    /// Joins a phone and its desktop, whichever comes first.
    fn register(&mut self, place: usize, [id, desktop]: [Option<&[u8]>; 2]) {
        let group = self.groups.entry(desktop.or(id).unwrap_or_default().to_vec()).or_default();
        for &(member, _) in group.iter().filter(|(_, is_phone)| *is_phone != desktop.is_some()) {
            for (one, other) in [(place, member), (member, place)] {
                if let Some(device) = self.devices.get_mut(one).and_then(Option::as_mut) {
                    device.peers.push(other);
                }
            }
        }
        group.push((place, desktop.is_some()));
    }
}

/// Where the payload of the first frame begins and ends, if all of it is there.
fn frame(input: &[u8]) -> Option<(usize, usize)> {
    let short = usize::from(input.get(1)? & 0x7f);
    let (start, length) = match short {
        126 => (8, usize::from(u16::from_be_bytes(input.get(2..4)?.try_into().ok()?))),
        127 => (14, usize::try_from(u64::from_be_bytes(input.get(2..10)?.try_into().ok()?)).ok()?),
        _ => (6, short),
    };
    (input.len() >= start + length).then_some((start, start + length))
}

fn unmask(payload: &mut [u8], mask: [u8; 4]) {
    let wide = u32::from_ne_bytes(mask);
    let mut words = payload.chunks_exact_mut(4);
    for word in &mut words {
        let unmasked = u32::from_ne_bytes([word[0], word[1], word[2], word[3]]) ^ wide;
        word.copy_from_slice(&unmasked.to_ne_bytes());
    }
    words.into_remainder().iter_mut().zip(mask).for_each(|(byte, mask)| *byte ^= mask);
}

/// What stands behind a name, up to the next quotation mark.
fn between<'a>(text: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let rest = text.get(memmem::find(text, name)? + name.len()..)?;
    rest.split(|&byte| byte == b'"').next()
}
