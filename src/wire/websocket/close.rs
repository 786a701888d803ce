//! Close codes (RFC 6455 §7.4 and the IANA registry), protocol errors and the body of a close frame.
//!
//! A [`CloseCode`] holds only codes that are allowed on the wire, so the reserved 1005, 1006 and 1015 are never sent.

/// A status code that is allowed in a close frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct CloseCode(pub(in crate::wire) u16);

impl CloseCode {
    /// The server is shutting down, or the browser left the page.
    pub(crate) const GOING_AWAY: Self = Self(1001);
    /// The peer broke the framing rules.
    pub(crate) const PROTOCOL_ERROR: Self = Self(1002);
    /// An unsupported message type. The relay accepts no binary messages.
    pub(crate) const UNSUPPORTED_DATA: Self = Self(1003);
    /// An invalid payload, such as text that is not UTF-8.
    pub(crate) const INVALID_PAYLOAD: Self = Self(1007);
    /// A violation that has no more specific code.
    pub(crate) const POLICY_VIOLATION: Self = Self(1008);
    /// A message exceeds the size limit.
    pub(crate) const MESSAGE_TOO_BIG: Self = Self(1009);
    /// A temporary condition. The client may reconnect later.
    pub(crate) const TRY_AGAIN_LATER: Self = Self(1013);

    /// Validates a code. Accepts the registered codes that may be sent, and the ranges for libraries (3000–3999) and
    /// private use (4000–4999).
    #[must_use]
    pub(crate) const fn from_wire(code: u16) -> Option<Self> {
        match code {
            1000..=1003 | 1007..=1014 | 3000..=4999 => Some(Self(code)),
            _ => None,
        }
    }

    /// Returns the numeric code.
    #[must_use]
    pub(crate) const fn value(self) -> u16 {
        self.0
    }
}

/// A peer's protocol error, which closes the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WebSocketError {
    /// The close code to send.
    pub(crate) code: CloseCode,
    /// The close reason to send.
    pub reason: &'static str,
}

impl WebSocketError {
    pub(super) const fn protocol_violation(reason: &'static str) -> Self {
        Self { code: CloseCode::PROTOCOL_ERROR, reason }
    }

    pub(super) const fn invalid_utf8(reason: &'static str) -> Self {
        Self { code: CloseCode::INVALID_PAYLOAD, reason }
    }

    pub(super) const fn non_text_message() -> Self {
        Self { code: CloseCode::UNSUPPORTED_DATA, reason: "text messages only" }
    }

    pub(super) const fn message_too_big(reason: &'static str) -> Self {
        Self { code: CloseCode::MESSAGE_TOO_BIG, reason }
    }
}

/// Returns the code in an unmasked close frame body, or `None` if the body is empty (§5.5.1). The reason is validated
/// and discarded, to keep a peer's text out of the log.
pub(super) fn decode_close_code(body: &[u8]) -> Result<Option<CloseCode>, WebSocketError> {
    let Some((code, reason)) = body.split_first_chunk::<2>() else {
        return if body.is_empty() {
            Ok(None)
        } else {
            Err(WebSocketError::protocol_violation("truncated close code"))
        };
    };
    let code = CloseCode::from_wire(u16::from_be_bytes(*code))
        .ok_or(WebSocketError::protocol_violation("the close frame has a reserved or invalid close code"))?;
    match simdutf8::basic::from_utf8(reason) {
        Ok(_) => Ok(Some(code)),
        Err(_) => Err(WebSocketError::invalid_utf8("close reason is not UTF-8")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sendable_close_codes_are_accepted() {
        let allowed = |code: u16| matches!(code, 1000..=1003 | 1007..=1014 | 3000..=4999);
        for code in 0..=u16::MAX {
            assert_eq!(CloseCode::from_wire(code).map(CloseCode::value), allowed(code).then_some(code));
        }
        for never in [0, 999, 1004, 1005, 1006, 1015, 1016, 2999, 5000] {
            assert_eq!(CloseCode::from_wire(never), None, "{never}");
        }
    }

    #[test]
    fn close_body_yields_its_code_or_an_error() {
        let code = |number| Ok(CloseCode::from_wire(number));
        let closes_with = |number| Err(CloseCode::from_wire(number));
        for (body, expected) in [
            (&b""[..], Ok(None)),
            (b"\x03", closes_with(1002)),
            (b"\x03\xe8", code(1000)),
            (b"\x03\xe8bye", code(1000)),
            (b"\x0f\xa0\xe2\x82\xac", code(4000)),
            (b"\x03\xed", closes_with(1002)),
            (b"\x03\xe8\xff\xfe", closes_with(1007)),
            (b"\x03\xe8\xe2\x82", closes_with(1007)),
        ] {
            assert_eq!(decode_close_code(body).map_err(|error| Some(error.code)), expected, "{body:02x?}");
        }
    }
}
