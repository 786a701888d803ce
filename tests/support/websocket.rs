//! A WebSocket client that sends raw frames and parses strictly, and a helper for connecting with `tungstenite`.

use std::net::TcpStream;
use std::ops::{Deref, DerefMut};

use serde_json::Value;

use super::http::{Http, Response, request_bytes};
use super::relay::Relay;
use super::tcp_or_tls::Transport;

/// The sample `Sec-WebSocket-Key` from RFC 6455 §1.3.
pub const KEY: &str = "dGhlIHNhbXBsZSBub25jZQ==";
/// The `Sec-WebSocket-Accept` value for [`KEY`].
pub const ACCEPT: &str = "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=";

/// Opcodes of RFC 6455 §5.2.
pub mod opcode {
    pub const CONTINUATION: u8 = 0x0;
    pub const TEXT: u8 = 0x1;
    pub const BINARY: u8 = 0x2;
    pub const CLOSE: u8 = 0x8;
    pub const PING: u8 = 0x9;
    pub const PONG: u8 = 0xA;
}

/// A frame from the relay, checked to be unmasked and unfragmented, with no reserved bits and a minimal length field.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    pub opcode: u8,
    pub payload: Vec<u8>,
}

/// An open WebSocket.
#[derive(Debug)]
pub struct Ws {
    http: Http,
}

impl Ws {
    /// Opens a WebSocket with the relay's token, without sending a hello.
    #[track_caller]
    pub fn connect(relay: &Relay) -> Self {
        Self::connect_with_headers(relay, &[])
    }

    /// Opens a WebSocket with extra request headers, without sending a hello.
    #[track_caller]
    pub fn connect_with_headers(relay: &Relay, fields: &[(&str, &str)]) -> Self {
        let mut http = Http::connect(relay);
        http.send(upgrade_request(relay, fields));
        Self::from_pending_upgrade(http)
    }

    /// Reads and validates the response to an upgrade request that was already sent.
    #[track_caller]
    pub fn from_pending_upgrade(mut http: Http) -> Self {
        let head = http.read_response_head();
        assert_eq!(head.status, 101, "the upgrade is accepted: {head:?} {}", http.unread_text());
        assert!(head.header("upgrade").is_some_and(|value| value.eq_ignore_ascii_case("websocket")), "{head:?}");
        assert_eq!(head.comma_separated_header_values("connection"), ["upgrade"]);
        assert_eq!(head.header("sec-websocket-accept"), Some(ACCEPT));
        assert_eq!(head.header("sec-websocket-extensions"), None, "no extension is agreed");
        assert_eq!(head.header("sec-websocket-protocol"), None, "no subprotocol is agreed");
        Self { http }
    }

    /// Sends an upgrade request, and returns the response. The caller checks that it is the expected rejection.
    #[track_caller]
    pub fn expect_upgrade_rejected(relay: &Relay, request: impl AsRef<[u8]>) -> Response {
        Http::send_on_new_connection(relay, request).1
    }

    /// Connects and exchanges hellos. `name` is the agent's name, if the role needs one.
    #[track_caller]
    pub fn connect_with_role(relay: &Relay, role: &str, name: &str) -> Self {
        Self::connect_with_capabilities(relay, role, name, "{}")
    }

    /// Connects and exchanges hellos, declaring `capabilities` (JSON text).
    #[track_caller]
    pub fn connect_with_capabilities(relay: &Relay, role: &str, name: &str, capabilities: &str) -> Self {
        let mut ws = Self::connect(relay);
        ws.exchange_hello(role, name, capabilities);
        ws
    }

    /// Connects with a small receive buffer, and exchanges hellos.
    #[track_caller]
    pub fn connect_with_small_buffer(relay: &Relay, role: &str, name: &str, capabilities: &str) -> Self {
        let mut http = Http::connect_with_small_buffer(relay);
        http.send(upgrade_request(relay, &[]));
        let mut ws = Self::from_pending_upgrade(http);
        ws.exchange_hello(role, name, capabilities);
        ws
    }

    /// Sends a `hello`, and reads the relay's.
    #[track_caller]
    pub fn exchange_hello(&mut self, role: &str, name: &str, capabilities: &str) {
        self.send_text(format!(
            r#"{{"type":"hello","versions":["0.1"],"role":"{role}","identity":{{"agent":"{name}","instance":"{name}-1"}},"capabilities":{capabilities}}}"#
        ));
        let answer = self.read_json();
        assert_eq!(answer["type"], "hello", "{answer}");
    }

    /// Connects a consumer, and subscribes to `filter` with the id `s`.
    #[track_caller]
    pub fn connect_consumer(relay: &Relay, filter: &str) -> Self {
        let mut ws = Self::connect_with_role(relay, "consumer", "watcher");
        ws.subscribe("s", &format!(r#""filter":{filter}"#));
        ws
    }

    /// Subscribes and reads `subscribed`. `members` is the JSON text of the request's further members.
    #[track_caller]
    pub fn subscribe(&mut self, id: &str, members: &str) {
        let comma = if members.is_empty() { "" } else { "," };
        let quoted = serde_json::to_string(id).expect("a JSON string");
        self.send_text(format!(r#"{{"type":"subscribe","id":{quoted}{comma}{members}}}"#));
        assert_eq!(self.read_json(), serde_json::json!({"type": "subscribed", "id": id}));
    }

    /// Sends one text message in one frame.
    #[track_caller]
    pub fn send_text(&mut self, text: impl AsRef<[u8]>) {
        self.send_frame(true, opcode::TEXT, text.as_ref());
    }

    /// Sends one masked frame.
    #[track_caller]
    pub fn send_frame(&mut self, fin: bool, opcode: u8, payload: &[u8]) {
        let bytes = frame_bytes(fin, opcode, payload);
        self.send(bytes);
    }

    /// Returns the next frame, or `None` at EOF.
    #[track_caller]
    pub fn next_frame(&mut self) -> Option<Frame> {
        let first = self.http.read_byte()?;
        let second = self.http.read_exact(1)[0];
        assert_eq!(first & 0x80, 0x80, "the relay never fragments");
        assert_eq!(first & 0x70, 0, "no reserved bits");
        assert_eq!(second & 0x80, 0, "a server never masks");
        let length = match second {
            126 => {
                let length = self.http.read_exact(2);
                let length = usize::from(u16::from_be_bytes([length[0], length[1]]));
                assert!(length > 125, "a length in its shortest form");
                length
            }
            127 => {
                let length = self.http.read_exact(8);
                let length = u64::from_be_bytes(length.try_into().unwrap());
                assert!(length > 65_535, "a length in its shortest form");
                usize::try_from(length).unwrap()
            }
            short => usize::from(short),
        };
        let opcode = first & 0x0F;
        assert!(matches!(opcode, 1 | 8 | 9 | 10), "the relay sends text and control frames only, not {opcode}");
        assert!(opcode < 8 || length <= 125, "a control frame is short");
        Some(Frame { opcode, payload: self.http.read_exact(length) })
    }

    #[track_caller]
    pub fn expect_frame(&mut self) -> Frame {
        self.next_frame().expect("a frame before the end of the connection")
    }

    /// Returns the next text message, and answers any pings before it.
    #[track_caller]
    pub fn read_text(&mut self) -> String {
        loop {
            let frame = self.expect_frame();
            match frame.opcode {
                opcode::TEXT => {
                    return String::from_utf8(frame.payload).expect("a text message is UTF-8");
                }
                opcode::PING => self.send_frame(true, opcode::PONG, &frame.payload),
                opcode::CLOSE => panic!("closed instead of a message: {:?}", close_code_and_reason(&frame)),
                _ => {}
            }
        }
    }

    #[track_caller]
    pub fn read_json(&mut self) -> Value {
        let text = self.read_text();
        serde_json::from_str(&text).unwrap_or_else(|_| panic!("a message is JSON: {text:?}"))
    }

    /// Asserts that the next messages equal `messages`, byte for byte.
    #[track_caller]
    pub fn expect_messages(&mut self, messages: &[impl AsRef<str>]) {
        for message in messages {
            assert_eq!(self.read_text(), message.as_ref());
        }
    }

    /// Reads the next message, which must be an `error` with `code`.
    #[track_caller]
    pub fn expect_error(&mut self, code: &str) -> Value {
        let error = self.read_json();
        assert_eq!((&error["type"], &error["code"]), (&Value::from("error"), &Value::from(code)), "{error}");
        assert!(error["detail"].as_str().is_some_and(|detail| !detail.is_empty()), "a detail in {error}");
        error
    }

    /// Expects a close frame with `code`, replies to it, and waits until the relay closes the connection.
    #[track_caller]
    pub fn expect_close(&mut self, code: u16) {
        let frame = self.expect_frame();
        assert_eq!(frame.opcode, opcode::CLOSE, "close {code} expected: {frame:?}");
        assert_eq!(close_code_and_reason(&frame).map(|(code, _)| code), Some(code), "{frame:?}");
        self.send_if_open(frame_bytes(true, opcode::CLOSE, &code.to_be_bytes()));
        self.http.expect_close_or_reset();
    }

    /// Starts the close handshake. Asserts that the relay echoes the code and closes the connection.
    #[track_caller]
    pub fn close(mut self) {
        self.send_frame(true, opcode::CLOSE, &1000_u16.to_be_bytes());
        loop {
            let frame = self.expect_frame();
            if frame.opcode == opcode::CLOSE {
                assert_eq!(frame.payload, 1000_u16.to_be_bytes(), "the code comes back");
                break;
            }
        }
        self.http.expect_clean_close();
    }

    /// Returns the underlying connection, for raw I/O.
    #[allow(dead_code, reason = "the relay suite does not use it")]
    pub fn into_http(self) -> Http {
        self.http
    }

    /// Waits until the relay has processed everything sent so far, using a ping as a barrier. Panics if another message
    /// arrives before the pong.
    #[track_caller]
    pub fn sync_with_ping(&mut self) {
        self.send_text(r#"{"type":"ping","t":"sync"}"#);
        assert_eq!(self.read_json(), serde_json::json!({"type": "pong", "t": "sync"}));
    }
}

impl Deref for Ws {
    type Target = Http;

    fn deref(&self) -> &Http {
        &self.http
    }
}

impl DerefMut for Ws {
    fn deref_mut(&mut self) -> &mut Http {
        &mut self.http
    }
}

/// Parses a close frame. Returns `None` if its payload is empty.
#[track_caller]
fn close_code_and_reason(frame: &Frame) -> Option<(u16, String)> {
    match frame.payload[..] {
        [] => None,
        [high, low, ref reason @ ..] => {
            let reason = String::from_utf8(reason.to_vec()).expect("a close reason is UTF-8");
            Some((u16::from_be_bytes([high, low]), reason))
        }
        [_] => panic!("a close frame of one byte"),
    }
}

/// Builds an upgrade request with the relay's token and extra headers.
pub fn upgrade_request(relay: &Relay, fields: &[(&str, &str)]) -> Vec<u8> {
    let authorization = relay.authorization_header();
    let mut all = vec![
        ("Connection", "Upgrade"),
        ("Upgrade", "websocket"),
        ("Sec-WebSocket-Version", "13"),
        ("Sec-WebSocket-Key", KEY),
    ];
    all.extend_from_slice(fields);
    all.extend(authorization.as_ref().map(|(name, value)| (*name, value.as_str())));
    request_bytes("GET", "/socket", &all, b"")
}

/// Encodes a masked frame with the shortest length field. The mask is fixed and has no zero byte.
pub fn frame_bytes(fin: bool, opcode: u8, payload: &[u8]) -> Vec<u8> {
    const MASK: [u8; 4] = [0x37, 0xFA, 0x21, 0x3D];
    let mut bytes = vec![if fin { 0x80 } else { 0 } | opcode];
    match payload.len() {
        length @ 0..=125 => bytes.push(0x80 | length as u8),
        length @ 126..=0xFFFF => {
            bytes.push(0x80 | 126);
            bytes.extend((length as u16).to_be_bytes());
        }
        length => {
            bytes.push(0x80 | 127);
            bytes.extend((length as u64).to_be_bytes());
        }
    }
    bytes.extend(MASK);
    bytes.extend(payload.iter().enumerate().map(|(index, byte)| byte ^ MASK[index % 4]));
    bytes
}

/// Connects with the third-party client `tungstenite`. Sends no token.
#[track_caller]
pub fn tungstenite_client(relay: &Relay) -> tungstenite::WebSocket<Transport> {
    let stream = TcpStream::connect(relay.address()).expect("the relay accepts connections");
    let url = format!("ws://{}/socket", relay.address());
    tungstenite::client(url, Transport::new(stream)).expect("the upgrade is accepted").0
}
