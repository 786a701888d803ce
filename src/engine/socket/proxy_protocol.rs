//! The PROXY protocol, versions 1 and 2, with which a TCP load balancer passes on the client's address.
//!
//! The header comes before everything else, TLS included. Only a trusted proxy may send one. It may also omit the
//! header, because probes and scrapers often connect from the same network.

use std::net::SocketAddr;
use std::sync::OnceLock;

use ppp::{PartialResult, v1, v2};

use crate::base::log_throttle::LogThrottle;
use crate::base::time::Now;
use crate::ops::trusted_proxies::TrustedProxies;

/// The maximum length of a header. A longer one closes the connection.
pub(in crate::engine) const HEADER_BYTES_MAX: usize = 16 << 10;
const V1_PREFIX: &[u8] = b"PROXY ";
const V1_BYTES_MAX: usize = 107;

/// Which peers may send a header.
#[derive(Debug, Default)]
pub(in crate::engine) struct ProxyPolicy {
    /// Set before the cores start if the protocol is on.
    pub(in crate::engine) trusted: OnceLock<TrustedProxies>,
    /// The peers whose `X-Forwarded-For` header counts. Set before the cores start if there are any.
    pub(in crate::engine) forwarding: OnceLock<TrustedProxies>,
    warnings: LogThrottle,
}

impl ProxyPolicy {
    /// Logs the cause if `input`, which was refused as HTTP or TLS, starts with a header.
    #[cold]
    pub(in crate::engine) fn log_unexpected_header(
        &self,
        input: &[u8],
        peer: impl FnOnce() -> Option<SocketAddr>,
        now: Now,
    ) {
        // The HTTP parser may have skipped the empty lines with which version 2 begins.
        if input.starts_with(V1_PREFIX) || input.trim_ascii_start().starts_with(v2::PROTOCOL_PREFIX.trim_ascii_start())
        {
            let cause = match self.trusted.get() {
                Some(_) => {
                    "only a peer in AEP_TRUSTED_PROXIES may send one; if this is your load balancer, add it there"
                }
                None => {
                    "this port does not expect one; for the main port, set AEP_PROXY_PROTOCOL=on and \
                     AEP_TRUSTED_PROXIES, or turn the protocol off in the load balancer"
                }
            };
            self.warn_of_refused_header(cause, peer(), now);
        }
    }

    /// Logs why a header was refused, at most once a minute.
    pub(in crate::engine) fn warn_of_refused_header(&self, cause: &str, peer: Option<SocketAddr>, now: Now) {
        if let Some(times) = self.warnings.record_and_count_if_due(now) {
            let peer = peer.map(tracing::field::display);
            tracing::warn!(peer, times, "refused a connection with a PROXY protocol header: {cause}");
        }
    }
}

/// The progress of reading a trusted proxy's header.
#[derive(Debug)]
pub(super) enum ProxyState {
    AwaitsHeader,
    Client(SocketAddr),
}

/// The result of parsing the first bytes of a connection.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::engine) enum ProxyHeader {
    /// `bytes` is 0 if there is no header. `client` is `None` then, and for a health check's header.
    Complete {
        bytes: usize,
        client: Option<SocketAddr>,
    },
    Partial,
    Invalid,
}

impl ProxyHeader {
    pub(in crate::engine) fn parse(input: &[u8]) -> Self {
        if input.starts_with(V1_PREFIX) {
            Self::parse_v1(input)
        } else if input.starts_with(v2::PROTOCOL_PREFIX) {
            Self::parse_v2(input)
        } else if V1_PREFIX.starts_with(input) || v2::PROTOCOL_PREFIX.starts_with(input) {
            Self::Partial
        } else {
            Self::Complete { bytes: 0, client: None }
        }
    }

    fn parse_v1(input: &[u8]) -> Self {
        // The parser rejects some incomplete lines as invalid, so it is given only a complete line.
        let Some(end) = input.iter().take(V1_BYTES_MAX).position(|byte| *byte == b'\n') else {
            return if input.len() < V1_BYTES_MAX { Self::Partial } else { Self::Invalid };
        };
        let client = match v1::Header::try_from(&input[..=end]).map(|header| header.addresses) {
            Ok(v1::Addresses::Tcp4(ends)) => Some((ends.source_address, ends.source_port).into()),
            Ok(v1::Addresses::Tcp6(ends)) => Some((ends.source_address, ends.source_port).into()),
            Ok(v1::Addresses::Unknown) => None,
            Err(_) => return Self::Invalid,
        };
        Self::Complete { bytes: end + 1, client }
    }

    fn parse_v2(input: &[u8]) -> Self {
        let header = match v2::Header::try_from(input) {
            Ok(header) => header,
            Err(error) if error.is_incomplete() && input.len() < HEADER_BYTES_MAX => return Self::Partial,
            Err(_) => return Self::Invalid,
        };
        let client = match (header.command, header.addresses) {
            (v2::Command::Proxy, v2::Addresses::IPv4(ends)) => Some((ends.source_address, ends.source_port).into()),
            (v2::Command::Proxy, v2::Addresses::IPv6(ends)) => Some((ends.source_address, ends.source_port).into()),
            _ => None,
        };
        Self::Complete { bytes: header.len(), client }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_is_partial_until_its_last_byte_and_leaves_what_follows() {
        let v2 = |rest: &[u8]| [v2::PROTOCOL_PREFIX, rest].concat();
        for (header, client) in [
            (b"PROXY TCP4 192.0.2.1 192.0.2.2 7 443\r\n".to_vec(), "192.0.2.1:7"),
            (b"PROXY TCP6 2001:db8::1 ::1 7 443\r\n".to_vec(), "[2001:db8::1]:7"),
            (b"PROXY UNKNOWN\r\n".to_vec(), ""),
            // With a padding field, as AWS sends.
            (v2(&[0x21, 0x11, 0, 16, 192, 0, 2, 1, 192, 0, 2, 2, 0, 7, 1, 187, 4, 0, 1, 0]), "192.0.2.1:7"),
            // The addresses of a health check do not count.
            (v2(&[0x20, 0x11, 0, 12, 192, 0, 2, 1, 192, 0, 2, 2, 0, 7, 1, 187]), ""),
            (v2(&[0x20, 0, 0, 0]), ""),
        ] {
            assert!((0..header.len()).all(|end| ProxyHeader::parse(&header[..end]) == ProxyHeader::Partial));
            let complete = ProxyHeader::Complete { bytes: header.len(), client: client.parse().ok() };
            assert_eq!(ProxyHeader::parse(&[&header[..], b"\x16\x03\xff\r\n"].concat()), complete);
        }
        assert_eq!(ProxyHeader::parse(b"PO"), ProxyHeader::Complete { bytes: 0, client: None });
        let endless = v2(&[&[0x21, 0x11, 255, 255][..], &[0; HEADER_BYTES_MAX]].concat());
        for invalid in [&b"PROXY TCP4 x\r\n"[..], &b"PROXY ".repeat(20), &v2(&[0x31, 0, 0, 0]), &endless] {
            assert_eq!(ProxyHeader::parse(invalid), ProxyHeader::Invalid);
        }
    }
}
