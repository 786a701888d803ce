//! Finds a client's address behind trusted reverse proxies.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

/// The peers whose `X-Forwarded-For` header, and optionally PROXY protocol header, is trusted.
#[derive(Debug, Clone, Default)]
pub(crate) struct TrustedProxies {
    /// Each network's address and number of host bits.
    networks: Vec<(IpAddr, u32)>,
    unix: bool,
    /// `AEP_PROXY_PROTOCOL`
    pub(crate) use_proxy_protocol: bool,
}

impl TrustedProxies {
    pub(crate) const ACCEPTED: &'static str =
        "comma-separated IP addresses, networks such as 10.0.0.0/8, or the word unix for Unix socket peers";

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let entries = || text.split(',').map(str::trim).filter(|entry| !entry.is_empty());
        let network = |entry: &str| {
            let (address, prefix) =
                entry.split_once('/').map_or((entry, None), |(address, prefix)| (address, Some(prefix)));
            let address = address.parse::<IpAddr>().ok()?.to_canonical();
            let width: u32 = if address.is_ipv4() { 32 } else { 128 };
            Some((address, width.checked_sub(prefix.map_or(Ok(width), str::parse).ok()?)?))
        };
        let networks = entries().filter(|entry| *entry != "unix").map(network).collect::<Option<_>>()?;
        Some(Self { networks, unix: entries().any(|entry| entry == "unix"), use_proxy_protocol: false })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.networks.is_empty() && !self.unix
    }

    /// Returns whether `peer` is a trusted proxy. `peer` is `None` on a Unix socket.
    pub(crate) fn trusts_peer(&self, peer: Option<IpAddr>) -> bool {
        peer.map_or(self.unix, |address| self.contains_address(address.to_canonical()))
    }

    /// Returns the last hop that is not a trusted proxy. A client can forge the hops before that one. An IPv6 address
    /// is reduced to its /64 network, because one host usually has all of it. `peer` is `None` on a Unix socket.
    pub(crate) fn client_address<'a>(
        &self,
        peer: Option<IpAddr>,
        forwarded: impl Iterator<Item = &'a [u8]>,
    ) -> Option<IpAddr> {
        let forwarded = if self.trusts_peer(peer) { self.forwarded_client(forwarded) } else { None };
        let client = forwarded.or(peer.map(|peer| peer.to_canonical()));
        client.map(|address| {
            if address.is_ipv4() { address } else { Ipv6Addr::from(ip_address_as_u128(address) >> 64 << 64).into() }
        })
    }

    /// Returns the client in a trusted peer's `X-Forwarded-For` headers: the last hop that is not a trusted proxy, or
    /// else the first. An invalid hop hides those before it.
    pub(crate) fn forwarded_client<'a>(&self, headers: impl Iterator<Item = &'a [u8]>) -> Option<IpAddr> {
        let mut client = None;
        for hop in headers.flat_map(|header| header.split(|byte| *byte == b',')) {
            let hop = parse_hop(hop).map(|hop| hop.to_canonical());
            if client.is_none() || !hop.is_some_and(|hop| self.contains_address(hop)) {
                client = hop;
            }
        }
        client
    }

    fn contains_address(&self, address: IpAddr) -> bool {
        self.networks.iter().any(|(network, host_bits)| {
            network.is_ipv4() == address.is_ipv4()
                && (ip_address_as_u128(*network) ^ ip_address_as_u128(address)).unbounded_shr(*host_bits) == 0
        })
    }
}

fn parse_hop(hop: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(hop.trim_ascii()).ok()?;
    text.parse().or_else(|_| text.parse().map(|with_port: SocketAddr| with_port.ip())).ok()
}

fn ip_address_as_u128(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_client_is_the_last_hop_that_is_not_trusted() {
        let proxies = TrustedProxies::parse("10.0.0.0/8, ::1, unix").unwrap();
        for (peer, headers, client) in [
            ("192.0.2.1", "192.0.2.2", "192.0.2.1"),
            ("10.1.1.1", "192.0.2.9, 192.0.2.2, 10.0.0.2", "192.0.2.2"),
            ("::ffff:10.1.1.1", "192.0.2.9\n192.0.2.2:80", "192.0.2.2"),
            ("10.1.1.1", "192.0.2.9, unknown", "10.1.1.1"),
            ("::1", "2001:db8::5", "2001:db8::"),
            ("unix", "192.0.2.2", "192.0.2.2"),
        ] {
            assert_eq!(
                proxies.client_address(peer.parse().ok(), headers.lines().map(str::as_bytes)),
                client.parse().ok()
            );
        }
        assert!(["10.0.0.0/33", "10.0.0.0/", "*", "proxy"].iter().all(|text| TrustedProxies::parse(text).is_none()));
    }
}
