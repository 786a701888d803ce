//! Released names and functions that only other programs use.

#![allow(missing_docs, reason = "each method is documented under its current name")]

use crate::limits::Limits;
use crate::wire::Decoded;
use crate::wire::http1::head::{HeadLimits, decode_head};
use crate::wire::http1::{RequestHead, StreamFraming, Version};
use crate::wire::json::{Kind, Value, ValueWalk};
use crate::wire::websocket::{CloseCode, Handshake, MessageDecoder};

pub(super) mod http1 {
    pub use crate::wire::http1::head_error as fault;
    pub use crate::wire::http1::response_value as answer;
}

pub(super) mod http1_body {
    pub use crate::wire::http1::body::BodyError as BodyFault;
}

pub(super) mod http1_head_error {
    pub use crate::wire::http1::head_error::HeadError as HeadFault;
}

pub(super) mod json {
    pub use crate::wire::json::JsonError as JsonFault;
    pub use crate::wire::json::JsonErrorKind as JsonFaultKind;
}

pub(super) mod url {
    pub use crate::wire::url::QueryError as QueryFault;
}

pub(super) mod websocket {
    pub use crate::wire::websocket::WebSocketError as Fault;
}

pub(super) mod websocket_frame {
    use crate::wire::Decoded;
    use crate::wire::websocket::WebSocketError;
    use crate::wire::websocket::frame::{FrameHead, Opcode, decode_head_with_compression};

    /// Decodes the header of an uncompressed client frame. `admit` checks the opcode and the payload length.
    #[must_use]
    pub fn decode_head<E: From<WebSocketError>>(
        bytes: &[u8],
        admit: impl Fn(Opcode, u64) -> Result<(), E>,
    ) -> Decoded<FrameHead, E> {
        decode_head_with_compression(bytes, false, admit)
    }
}

pub(super) mod websocket_close {
    pub use crate::wire::websocket::close::WebSocketError as Fault;
}

impl StreamFraming {
    #[must_use]
    pub fn of(version: Version) -> Self {
        Self::for_version(version)
    }

    #[must_use]
    pub fn last(self) -> &'static [u8] {
        self.terminator()
    }
}

impl Kind {
    #[must_use]
    pub fn of(first: u8) -> Option<Self> {
        Self::from_first_byte(first)
    }
}

impl<'a> Value<'a> {
    #[must_use]
    pub fn present(self, name: &str) -> Option<Self> {
        self.non_null_member(name)
    }
}

impl ValueWalk {
    pub fn go_on(&mut self, text: &[u8], bytes: usize) -> bool {
        self.advance_toward_value_end(text, bytes)
    }
}

impl Handshake {
    #[must_use]
    pub fn of(head: &RequestHead<'_>) -> Self {
        Self::from_request(head)
    }
}

impl MessageDecoder {
    pub fn read_past_messages(&mut self) {
        self.start_discarding_messages();
    }
}

impl<'a> RequestHead<'a> {
    /// Decodes a complete head with the default limits. Returns `None` if it is incomplete or invalid.
    #[must_use]
    pub fn decode_whole(bytes: &'a [u8]) -> Option<Self> {
        match decode_head(bytes, &HeadLimits::from(&Limits::default())) {
            Decoded::Done { value, .. } => Some(value),
            Decoded::Need | Decoded::Invalid(_) => None,
        }
    }
}

impl CloseCode {
    /// A normal close.
    pub const NORMAL: Self = Self(1000);

    /// An unexpected server error.
    pub const INTERNAL_ERROR: Self = Self(1011);
}
