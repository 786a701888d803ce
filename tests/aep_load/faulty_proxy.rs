//! A proxy between the load generator and a relay that injects one fault into each consumer's stream.
//!
//! It splits the stream into messages and frames each one separately, so that a fault can affect exactly one bit or one
//! message. Everything else passes unchanged.

use std::io::{BufRead, BufWriter, ErrorKind, Read, Write};
use std::net::SocketAddr;
use std::thread;

use crate::support::proxy::{Client, Pipe, Proxy, read_http_head};

/// The number of the event that the fault affects, counted from 1. It is neither the first nor the last.
const VICTIM: usize = 3;
/// The first byte of a WebSocket's close frame.
const CLOSE_FRAME: u8 = 0x88;

/// A fault to inject at event number [`VICTIM`].
#[derive(Debug, Clone, Copy)]
pub(crate) enum Fault {
    None,
    /// Flips a bit in the message, at the given offset after the given text.
    Bit(&'static str, usize),
    /// Flips a bit at the given offset from the end of the message.
    LastBit(usize),
    /// Flips a bit at the given offset in the framed message.
    FramingBit(usize),
    /// Flips a bit at the given offset from the end of the framed message.
    LastFramingBit(usize),
    Doubled,
    /// Swaps the event with the next one.
    Late,
    /// Drops `lost` events. Unless `said` is 0, sends a drop notice with that count in their place.
    LeftOut {
        lost: usize,
        said: u64,
    },
    /// Sends a cursor consumer's gap notice in place of the event.
    Gap,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Binding {
    EventStream,
    WebSocket,
}

/// Starts a proxy that runs until the process exits, and returns its address.
pub(crate) fn start_faulty_proxy(relay: SocketAddr, fault: Fault) -> SocketAddr {
    Proxy::with_handler(move |client| forward_with_fault(client, relay, fault)).keep_running_until_exit()
}

fn forward_with_fault(client: Client, relay: SocketAddr, fault: Fault) -> std::io::Result<()> {
    let (mut to_server, to_client) = client.connect_pipes_to_server(relay)?;
    let request = read_http_head(&mut to_server.reader)?;
    to_server.writer.write_all(request.as_bytes())?;
    let binding = match request {
        _ if request.starts_with("GET /stream") || request.starts_with("GET /aep/events") => Some(Binding::EventStream),
        _ if request.starts_with("GET /socket") || request.starts_with("GET /devices/socket") => {
            Some(Binding::WebSocket)
        }
        _ => None,
    };
    thread::spawn(move || to_server.forward());
    let Some(binding) = binding else { return to_client.forward() };
    let Pipe { reader: mut answers, mut writer } = to_client;
    writer.write_all(read_http_head(&mut answers)?.as_bytes())?;
    let mut client = BufWriter::new(writer);
    let mut events: Vec<Vec<u8>> = Vec::new();
    loop {
        // Messages that arrived together are sent together. After a duplicate or an overstated `dropped` notice, the
        // generator may have all the events that it expects, and then waits only briefly for more.
        if answers.buffer().is_empty() {
            client.flush()?;
        }
        for message in binding.read_messages(&mut answers)? {
            let is_event = contains_bytes(&message, b"{\"aep") && contains_bytes(&message, b"\"mark\":");
            let is_stored_in_turn = contains_bytes(&message, b"aep://assistant") && !contains_bytes(&message, b"~live");
            if !is_event && !is_stored_in_turn && !contains_bytes(&message, b"\"result\":") {
                client.write_all(&binding.add_framing(&message))?;
                continue;
            }
            events.push(message);
            for bytes in fault.faulty_frames_for_last_event(&events, binding) {
                client.write_all(&bytes)?;
            }
        }
    }
}

impl Binding {
    /// Reads the messages in the next HTTP chunk or WebSocket frame.
    fn read_messages(self, from: &mut impl BufRead) -> std::io::Result<Vec<Vec<u8>>> {
        match self {
            Self::EventStream => {
                let mut line = String::new();
                from.read_line(&mut line)?;
                let size = usize::from_str_radix(line.trim_end(), 16).map_err(std::io::Error::other)?;
                let chunk = read_bytes(from, size + 2)?;
                let chunk = String::from_utf8(chunk[..size].to_vec()).unwrap();
                Ok(chunk.split_inclusive("\n\n").map(|message| message.as_bytes().to_vec()).collect())
            }
            Self::WebSocket => {
                let header = read_bytes(from, 2)?;
                if header[0] == CLOSE_FRAME {
                    return Err(ErrorKind::ConnectionAborted.into());
                }
                assert_eq!(header[0], 0x81, "whole texts");
                let size = match header[1] {
                    126 => usize::from(u16::from_be_bytes(read_bytes(from, 2)?.try_into().unwrap())),
                    short => usize::from(short),
                };
                Ok(vec![read_bytes(from, size)?])
            }
        }
    }

    fn add_framing(self, message: &[u8]) -> Vec<u8> {
        let size = message.len();
        match self {
            Self::EventStream => [format!("{size:x}\r\n").as_bytes(), message, b"\r\n"].concat(),
            Self::WebSocket if size < 126 => [&[0x81, size as u8], message].concat(),
            Self::WebSocket => [&[0x81, 126], (size as u16).to_be_bytes().as_slice(), message].concat(),
        }
    }

    fn dropped_notice(self, count: u64) -> Vec<u8> {
        match self {
            Self::EventStream => format!(": dropped {count}\n\n").into_bytes(),
            Self::WebSocket => format!("{{\"type\":\"dropped\",\"count\":{count}}}").into_bytes(),
        }
    }

    fn gap_notice(self) -> &'static str {
        match self {
            Self::EventStream => "event: gap\ndata: {\"reason\":\"evicted\"}\n\n",
            Self::WebSocket => r#"{"type":"gap","reason":"evicted"}"#,
        }
    }
}

impl Fault {
    /// Returns the frames to send in place of the last of `events`.
    fn faulty_frames_for_last_event(self, events: &[Vec<u8>], binding: Binding) -> Vec<Vec<u8>> {
        let mut message = events.last().unwrap().clone();
        let mut framed = binding.add_framing(&message);
        let number = events.len();
        match self {
            Self::LeftOut { lost, said } if (VICTIM..VICTIM + lost.max(1)).contains(&number) => {
                let announced =
                    (number == VICTIM && said > 0).then(|| binding.add_framing(&binding.dropped_notice(said)));
                return announced.into_iter().chain((lost == 0).then_some(framed)).collect();
            }
            Self::Late if number == VICTIM => return Vec::new(),
            Self::Late if number == VICTIM + 1 => return vec![framed, binding.add_framing(&events[VICTIM - 1])],
            _ if number != VICTIM => {}
            Self::Bit(behind, offset) => {
                let at = memchr::memmem::find(&message, behind.as_bytes()).unwrap() + behind.len() + offset;
                message[at] ^= 1;
                framed = binding.add_framing(&message);
            }
            Self::LastBit(offset) => {
                let at = message.len() - 1 - offset;
                message[at] ^= 1;
                framed = binding.add_framing(&message);
            }
            Self::FramingBit(at) => framed[at] ^= 1,
            Self::LastFramingBit(offset) => {
                let at = framed.len() - 1 - offset;
                framed[at] ^= 1;
            }
            Self::Doubled => return vec![framed.clone(), framed],
            Self::Gap => framed = binding.add_framing(binding.gap_notice().as_bytes()),
            Self::None | Self::Late | Self::LeftOut { .. } => {}
        }
        vec![framed]
    }
}

fn read_bytes(from: &mut impl Read, count: usize) -> std::io::Result<Vec<u8>> {
    let mut bytes = vec![0; count];
    from.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn contains_bytes(text: &[u8], what: &[u8]) -> bool {
    memchr::memmem::find(text, what).is_some()
}
