//! Reads which compression a request offers: `Accept-Encoding` (RFC 9110 §12.5.3) and `Sec-WebSocket-Extensions`
//! (RFC 7692 §7.1).

use crate::wire::http1::RequestHead;

/// The compression that a client offers and the relay supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CompressionOffer {
    pub(crate) gzip: bool,
    pub(crate) deflate: Option<DeflateOffer>,
}

/// The parameters of an acceptable permessage-deflate offer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DeflateOffer {
    /// Whether the relay's messages may refer to earlier ones.
    pub(crate) takeover: bool,
    /// Whether the client named the relay's window size, which the response must then repeat.
    names_window: bool,
}

impl CompressionOffer {
    pub(crate) const NONE: Self = Self { gzip: false, deflate: None };

    pub(crate) fn from_head(head: &RequestHead<'_>) -> Self {
        Self {
            gzip: accepts_gzip(head),
            deflate: header_list_elements(head, "sec-websocket-extensions").find_map(parse_deflate_offer),
        }
    }
}

impl DeflateOffer {
    /// Returns the value of the response's `Sec-WebSocket-Extensions` header.
    pub(crate) fn response_header_value(self) -> String {
        let takeover = if self.takeover { "" } else { "; server_no_context_takeover" };
        let window = if self.names_window { "; server_max_window_bits=15" } else { "" };
        format!("permessage-deflate; client_no_context_takeover{takeover}{window}")
    }
}

/// Returns the comma-separated elements of all headers with that name, in lower case.
fn header_list_elements<'a>(head: &'a RequestHead<'_>, name: &'a str) -> impl Iterator<Item = String> + 'a {
    let elements = head.fields_named(name).flat_map(|value| value.split(|byte| *byte == b','));
    elements.map(|element| String::from_utf8_lossy(element).to_ascii_lowercase())
}

/// Splits a list element into its name and its parameters.
fn split_parameters(element: &str) -> (&str, impl Iterator<Item = (&str, Option<&str>)>) {
    let mut parts = element.split(';').map(str::trim);
    let name = parts.next().unwrap_or_default();
    let parameters = parts.map(|part| match part.split_once('=') {
        Some((name, value)) => (name.trim(), Some(value.trim().trim_matches('"'))),
        None => (part, None),
    });
    (name, parameters)
}

fn accepts_gzip(head: &RequestHead<'_>) -> bool {
    let mut named = None;
    let mut wildcard = false;
    for element in header_list_elements(head, "accept-encoding") {
        let (name, mut parameters) = split_parameters(&element);
        let weight = parameters.find(|(name, _)| *name == "q").map_or(Some("1"), |(_, value)| value);
        let is_accepted = weight.and_then(|weight| weight.parse::<f32>().ok()).is_some_and(|weight| weight > 0.0);
        match name {
            "gzip" | "x-gzip" => named = Some(is_accepted && named != Some(false)),
            "*" => wildcard = is_accepted,
            _ => {}
        }
    }
    named.unwrap_or(wildcard)
}

/// Parses one element of `Sec-WebSocket-Extensions`. Returns `None` for another extension, an invalid offer, or one
/// that asks for a smaller server window.
fn parse_deflate_offer(element: String) -> Option<DeflateOffer> {
    let (name, parameters) = split_parameters(&element);
    let mut offer = DeflateOffer { takeover: true, names_window: false };
    let mut seen = Vec::new();
    for (parameter, value) in parameters {
        if seen.contains(&parameter) {
            return None;
        }
        seen.push(parameter);
        match (parameter, value) {
            ("server_no_context_takeover", None) => offer.takeover = false,
            ("server_max_window_bits", Some("15")) => offer.names_window = true,
            ("client_no_context_takeover" | "client_max_window_bits", None)
            | ("client_max_window_bits", Some("8" | "9" | "10" | "11" | "12" | "13" | "14" | "15")) => {}
            _ => return None,
        }
    }
    (name == "permessage-deflate").then_some(offer)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offer_from_header(name: &str, value: &str) -> CompressionOffer {
        let request = format!("GET / HTTP/1.1\r\nHost: h\r\n{name}: {value}\r\n\r\n");
        CompressionOffer::from_head(&RequestHead::decode_whole(request.as_bytes()).unwrap())
    }

    #[test]
    fn gzip_is_used_unless_it_is_absent_or_has_weight_zero() {
        for value in ["gzip", "deflate, GZIP;q=0.5, br", "x-gzip", "*", "*;q=0, gzip"] {
            assert!(offer_from_header("Accept-Encoding", value).gzip, "{value}");
        }
        for value in ["", "identity", "br, zstd", "gzip;q=0", "gzip ; Q=0.000, *", "*;q=0", "gzip;q=x", "gzipped"] {
            assert!(!offer_from_header("Accept-Encoding", value).gzip, "{value}");
        }
    }

    #[test]
    fn the_first_acceptable_deflate_offer_is_answered() {
        let response = |value| {
            offer_from_header("Sec-WebSocket-Extensions", value).deflate.map(DeflateOffer::response_header_value)
        };
        let plain = "permessage-deflate; client_no_context_takeover";
        for (value, added) in [
            ("permessage-deflate; client_max_window_bits", Some("")),
            ("permessage-deflate; server_max_window_bits=10, permessage-deflate", Some("")),
            ("other, permessage-deflate; server_no_context_takeover", Some("; server_no_context_takeover")),
            ("permessage-deflate; server_max_window_bits=\"15\"", Some("; server_max_window_bits=15")),
            ("permessage-deflate; server_max_window_bits=10", None),
            ("permessage-deflate; client_max_window_bits=16", None),
            ("permessage-deflate; client_max_window_bits; client_max_window_bits", None),
            ("permessage-deflate; unknown", None),
            ("x-webkit-deflate-frame", None),
        ] {
            assert_eq!(response(value), added.map(|added| format!("{plain}{added}")), "{value}");
        }
    }
}
