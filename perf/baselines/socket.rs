//! Socket and WebSocket helpers for the baseline servers (`bare.rs`, `forward.rs`).

use std::io::{self, Write as _};

use mio::net::TcpStream;
use tungstenite::handshake::derive_accept_key;

/// A socket with an unlimited buffer for unsent bytes.
#[derive(Debug)]
pub(crate) struct BareSocket {
    pub(crate) stream: TcpStream,
    backlog: Vec<u8>,
}

impl BareSocket {
    pub(crate) const fn new(stream: TcpStream) -> Self {
        Self { stream, backlog: Vec::new() }
    }

    /// Writes `bytes`, or queues them if there is a backlog or the socket is full.
    pub(crate) fn write(&mut self, bytes: &[u8]) {
        // A broken connection is noticed when it is read.
        let taken = if self.backlog.is_empty() { self.stream.write(bytes).unwrap_or(0) } else { 0 };
        self.backlog.extend_from_slice(&bytes[taken..]);
    }

    /// Writes the backlog. Returns whether it is now empty.
    pub(crate) fn flush(&mut self) -> io::Result<bool> {
        while !self.backlog.is_empty() {
            match self.stream.write(&self.backlog) {
                Ok(taken) => drop(self.backlog.drain(..taken)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }
}

/// Returns the response to a WebSocket upgrade request.
pub(crate) fn upgrade_response(head: &[u8]) -> Vec<u8> {
    let accept = derive_accept_key(header_value(head, b"sec-websocket-key: ").unwrap_or_default().as_bytes());
    let head =
        "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Accept: ";
    format!("{head}{accept}\r\n\r\n").into_bytes()
}

/// Returns a header's value. `name` includes `: ` and is matched case-insensitively.
pub(crate) fn header_value<'a>(head: &'a [u8], name: &[u8]) -> Option<&'a str> {
    let line = head
        .split(|&byte| byte == b'\n')
        .find(|line| line.get(..name.len()).is_some_and(|start| start.eq_ignore_ascii_case(name)))?;
    std::str::from_utf8(line.get(name.len()..)?).ok().map(str::trim)
}

/// Appends an unmasked WebSocket text frame.
pub(crate) fn push_text(out: &mut Vec<u8>, text: &[u8]) {
    out.push(0x81);
    match text.len() {
        length @ ..126 => out.push(length as u8),
        length @ 126..0x1_0000 => {
            out.push(126);
            out.extend_from_slice(&(length as u16).to_be_bytes());
        }
        length => {
            out.push(127);
            out.extend_from_slice(&(length as u64).to_be_bytes());
        }
    }
    out.extend_from_slice(text);
}

/// Unmasks the client's frame at the start of `input`, if it is complete. Returns its first byte, its payload and its
/// length.
pub(crate) fn take_frame(input: &mut [u8]) -> Option<(u8, &[u8], usize)> {
    let (start, end) = frame_payload_range(input)?;
    let (head, payload) = input[..end].split_at_mut(start);
    unmask(payload, [head[start - 4], head[start - 3], head[start - 2], head[start - 1]]);
    Some((head[0], payload, end))
}

/// Returns the payload range of the first frame, if the frame is complete.
fn frame_payload_range(input: &[u8]) -> Option<(usize, usize)> {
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
