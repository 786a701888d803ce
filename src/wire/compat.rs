//! The released names of renamed items, which keep callers compiling. New code uses the current names.

#![allow(missing_docs, reason = "each method is documented under its current name")]

use crate::wire::http1::{RequestHead, StreamFraming, Version};
use crate::wire::json::{Kind, Value, ValueWalk};
use crate::wire::websocket::{Handshake, MessageDecoder};

pub mod http1 {
    pub use crate::wire::http1::head_error as fault;
    pub use crate::wire::http1::response_value as answer;
}

pub mod http1_body {
    pub use crate::wire::http1::body::BodyError as BodyFault;
}

pub mod http1_head_error {
    pub use crate::wire::http1::head_error::HeadError as HeadFault;
}

pub mod json {
    pub use crate::wire::json::JsonError as JsonFault;
    pub use crate::wire::json::JsonErrorKind as JsonFaultKind;
}

pub mod url {
    pub use crate::wire::url::QueryError as QueryFault;
}

pub mod websocket {
    pub use crate::wire::websocket::WebSocketError as Fault;
}

pub mod websocket_close {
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
