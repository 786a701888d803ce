//! Remembers the forwarded address of each connection's latest request.
//!
//! Ten thousand idle consumers are normal, so each part has a table that stays empty until it is needed. A connection
//! takes 4 bytes for an IPv4 address, and 12 more for IPv6.

use std::net::{IpAddr, Ipv6Addr};

use crate::engine::connections::slot_table::SlotTable;
use crate::engine::service::ConnId;

/// These bits are inverted in a stored address, so that an IPv4-mapped one begins with 12 zeros.
const IPV4_MAPPED: u128 = 0xffff << 32;

/// The addresses by connection slot. A connection that leaves its slot must take its address.
#[derive(Debug, Default)]
pub(super) struct ForwardedAddresses {
    starts: SlotTable<[u8; 12]>,
    ends: SlotTable<[u8; 4]>,
}

impl ForwardedAddresses {
    pub(super) fn get(&self, id: ConnId) -> Option<IpAddr> {
        join_address(self.starts.get(id), self.ends.get(id))
    }

    #[inline]
    pub(super) fn take(&mut self, id: ConnId) -> Option<IpAddr> {
        join_address(self.starts.take(id), self.ends.take(id))
    }

    /// Stores an address, if there is one, in a vacant slot.
    pub(super) fn insert(&mut self, id: ConnId, address: Option<IpAddr>) {
        let Some((start, end)) = address.map(split_address) else { return };
        if start != [0; 12] {
            self.starts.insert(id, start);
        }
        self.ends.insert(id, end);
    }
}

fn split_address(address: IpAddr) -> ([u8; 12], [u8; 4]) {
    let address = match address {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    };
    let [start @ .., a, b, c, d] = (address.to_bits() ^ IPV4_MAPPED).to_be_bytes();
    (start, [a, b, c, d])
}

/// Reverses [`split_address`]. Zeros mean no address.
fn join_address(start: [u8; 12], end: [u8; 4]) -> Option<IpAddr> {
    let mut bytes = [0; 16];
    bytes[..12].copy_from_slice(&start);
    bytes[12..].copy_from_slice(&end);

    let bits = u128::from_be_bytes(bytes);
    (bits != 0).then(|| Ipv6Addr::from_bits(bits ^ IPV4_MAPPED).to_canonical())
}
