//! Validates a WebSocket upgrade request (RFC 6455 §4.2.1).
//!
//! The gateway checks `Origin` and selects a subprotocol. `wire/deflate/negotiation.rs` reads the offered extensions.

use base64::Engine as _;
use base64::alphabet;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig, STANDARD};
use sha1::{Digest as _, Sha1};

use crate::wire::http1::RequestHead;
use crate::wire::http1::{Framing, Version};

/// The GUID that is appended to the key before hashing (§1.3).
const KEY_SUFFIX: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// A base64 decoder that allows nonzero trailing bits, because some clients pick random characters instead of encoding
/// 16 random bytes.
const KEY: GeneralPurpose =
    GeneralPurpose::new(&alphabet::STANDARD, GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true));

/// The result of validating an upgrade request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Handshake {
    /// The value of `Sec-WebSocket-Accept`.
    Accept([u8; 28]),
    /// 426 with `Upgrade: websocket`: the request is not a WebSocket upgrade.
    NotAnUpgrade,
    /// 426 with `Sec-WebSocket-Version: 13`: the version is missing or not 13.
    BadVersion,
    /// 400: `Sec-WebSocket-Key` is invalid, for this reason.
    BadKey(&'static str),
}

impl Handshake {
    /// Validates a request. One with a body is not an upgrade, because the body would be read as frames.
    #[must_use]
    pub(crate) fn from_request(head: &RequestHead<'_>) -> Self {
        let asks = head.method == "GET"
            && head.version == Version::Http11
            && head.framing == Framing::None
            && header_has_token(head, "upgrade", b"websocket")
            && header_has_token(head, "connection", b"upgrade");
        if !asks {
            return Self::NotAnUpgrade;
        }
        if single_header_value(head, "sec-websocket-version") != Some(b"13") {
            return Self::BadVersion;
        }
        if head.field("sec-websocket-key").is_none() {
            return Self::BadKey("missing Sec-WebSocket-Key header");
        }
        match single_header_value(head, "sec-websocket-key") {
            None => Self::BadKey("more than one Sec-WebSocket-Key"),
            Some(key) if !is_valid_key(key) => Self::BadKey("Sec-WebSocket-Key is not 16 bytes in base64"),
            Some(key) => {
                compute_accept_key(key).map_or(Self::BadKey("Sec-WebSocket-Key cannot be hashed"), Self::Accept)
            }
        }
    }
}

/// Returns whether any header named `name` lists `token`, ignoring case.
fn header_has_token(head: &RequestHead<'_>, name: &str, token: &[u8]) -> bool {
    head.fields_named(name)
        .flat_map(|value| value.split(|byte| *byte == b','))
        .any(|listed| listed.trim_ascii().eq_ignore_ascii_case(token))
}

/// Returns a header's value if it occurs exactly once.
fn single_header_value<'a>(head: &RequestHead<'a>, name: &str) -> Option<&'a [u8]> {
    let mut values = head.fields_named(name);
    let first = values.next()?;
    if values.next().is_some() {
        return None;
    }
    Some(first)
}

fn is_valid_key(key: &[u8]) -> bool {
    // The decoder may need 18 bytes of space, because its length estimate counts the padding.
    let mut nonce = [0; 18];
    key.len() == 24 && KEY.decode_slice(key, &mut nonce) == Ok(16)
}

fn compute_accept_key(key: &[u8]) -> Option<[u8; 28]> {
    let digest = Sha1::new().chain_update(key).chain_update(KEY_SUFFIX).finalize();
    let mut accept = [0; 28];
    let written = STANDARD.encode_slice(digest, &mut accept).ok()?;
    (written == accept.len()).then_some(accept)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "GET /socket HTTP/1.1\r\nHost: r\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
        Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";

    fn handshake_from_request_text(request: &str) -> Handshake {
        Handshake::from_request(&RequestHead::decode_whole(request.as_bytes()).expect(request))
    }

    fn handshake_from_edited_request(from: &str, to: &str) -> Handshake {
        assert!(GOOD.contains(from), "{from}");
        handshake_from_request_text(&GOOD.replace(from, to))
    }

    #[test]
    fn accept_key_matches_the_rfc_example() {
        assert_eq!(handshake_from_request_text(GOOD), Handshake::Accept(*b"s3pPLMBiTxaQ9kYGzzhZRbK+xOo="));
    }

    #[test]
    fn headers_are_case_insensitive_and_may_list_several_tokens() {
        let accepted = handshake_from_request_text(GOOD);
        for (from, to) in [
            ("Upgrade: websocket", "UPGRADE: WebSocket"),
            ("Upgrade: websocket", "Upgrade: h2c , websocket"),
            ("Upgrade: websocket", "Upgrade: h2c\r\nUpgrade: websocket"),
            ("Connection: Upgrade", "connection: keep-alive, UPGRADE"),
            ("Connection: Upgrade", "Connection: keep-alive\r\nConnection: upgrade"),
            ("\r\n\r\n", "\r\nSec-WebSocket-Extensions: permessage-deflate\r\nSec-WebSocket-Protocol: chat\r\n\r\n"),
        ] {
            assert_eq!(handshake_from_edited_request(from, to), accepted, "{to}");
        }
    }

    #[test]
    fn request_without_a_valid_upgrade_is_refused() {
        for (from, to) in [
            ("GET", "POST"),
            ("HTTP/1.1", "HTTP/1.0"),
            ("Upgrade: websocket\r\n", ""),
            ("Upgrade: websocket", "Upgrade: websockets"),
            ("Upgrade: websocket", "Upgrade: h2c"),
            ("Connection: Upgrade\r\n", ""),
            ("Connection: Upgrade", "Connection: keep-alive"),
            ("Host: r", "Host: r\r\nContent-Length: 5"),
            ("Host: r", "Host: r\r\nTransfer-Encoding: chunked"),
        ] {
            assert_eq!(handshake_from_edited_request(from, to), Handshake::NotAnUpgrade, "{to}");
        }
    }

    #[test]
    fn version_other_than_13_is_refused() {
        for to in ["Sec-WebSocket-Version: 8", "Sec-WebSocket-Version: 013", "Sec-WebSocket-Version: 13, 8", "X: y"] {
            assert_eq!(handshake_from_edited_request("Sec-WebSocket-Version: 13", to), Handshake::BadVersion, "{to}");
        }
        let twice = "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Version: 13";
        assert_eq!(handshake_from_edited_request("Sec-WebSocket-Version: 13", twice), Handshake::BadVersion);
    }

    #[test]
    fn invalid_keys_are_refused() {
        for key in [
            "",
            "dGhlIHNhbXBsZSBub25jZQ",
            "dGhlIHNhbXBsZSBub25jZQ=",
            "dGhlIHNhbXBsZSBub25jZTE=",
            "dGhlIHNhbXBsZSBub25j",
            "dGhlIHNhbXBsZSBub25jZTEy",
            "dGhlIHNhbXBsZSBub25j!Q==",
            "dGhlIHNhbXBsZSBub25jZQ==, dGhlIHNhbXBsZSBub25jZQ==",
        ] {
            assert!(
                matches!(handshake_from_edited_request("dGhlIHNhbXBsZSBub25jZQ==", key), Handshake::BadKey(_)),
                "{key}"
            );
        }
        let line = "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";
        assert_eq!(handshake_from_edited_request(line, ""), Handshake::BadKey("missing Sec-WebSocket-Key header"));
        assert_eq!(
            handshake_from_edited_request(line, &line.repeat(2)),
            Handshake::BadKey("more than one Sec-WebSocket-Key")
        );
    }

    #[test]
    fn key_with_nonzero_trailing_bits_is_accepted() {
        let key = "dGhlIHNhbXBsZSBub25jZZ==";
        let expected = tungstenite::handshake::derive_accept_key(key.as_bytes());
        let Handshake::Accept(accept) = handshake_from_edited_request("dGhlIHNhbXBsZSBub25jZQ==", key) else {
            panic!("the handshake was refused")
        };
        assert_eq!(accept, *expected.as_bytes());
    }
}
