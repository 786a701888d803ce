//! Remembers the forwarded address and the principal of each connection's latest request.
//!
//! Ten thousand idle consumers are normal, so each part has a table that stays empty until it is needed. A connection
//! takes 16 bytes for its principal, 4 for an IPv4 address, and 12 more for IPv6.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use crate::engine::service::ConnId;

/// A table grows by pages, because the allocator keeps the memory that a growing vector leaves behind.
const PAGE_SLOTS: usize = 256;
/// These bits are inverted in a stored address, so that an IPv4-mapped one begins with 12 zeros.
const IPV4_MAPPED: u128 = 0xffff << 32;

#[derive(Debug)]
pub(super) struct RequestSender {
    pub(super) forwarded: Option<IpAddr>,
    pub(super) principal: Option<Arc<str>>,
}

/// The senders by connection slot. A connection that leaves its slot must take its sender.
#[derive(Debug, Default)]
pub(super) struct RequestSenders {
    principals: SlotTable<Option<Arc<str>>>,
    address_starts: SlotTable<[u8; 12]>,
    address_ends: SlotTable<[u8; 4]>,
}

impl RequestSenders {
    pub(super) fn get(&self, id: ConnId) -> RequestSender {
        let forwarded = join_address(self.address_starts.get(id), self.address_ends.get(id));
        RequestSender { forwarded, principal: self.principals.get(id) }
    }

    #[inline]
    pub(super) fn take(&mut self, id: ConnId) -> RequestSender {
        let forwarded = join_address(self.address_starts.take(id), self.address_ends.take(id));
        RequestSender { forwarded, principal: self.principals.take(id) }
    }

    /// Stores a sender in a vacant slot.
    pub(super) fn insert(&mut self, id: ConnId, sender: RequestSender) {
        let (start, end) = sender.forwarded.map(split_address).unwrap_or_default();
        self.address_starts.insert(id, start);
        self.address_ends.insert(id, end);
        self.principals.insert(id, sender.principal);
    }

    pub(super) fn set_principal(&mut self, id: ConnId, name: &Arc<str>) {
        self.principals.insert(id, Some(Arc::clone(name)));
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

/// Values by connection slot. A vacant slot has the default value.
#[derive(Debug, Default)]
struct SlotTable<T>(Vec<Box<[T]>>);

impl<T: Clone + Default + PartialEq> SlotTable<T> {
    fn get(&self, id: ConnId) -> T {
        let slot = id.slot as usize;
        self.0.get(slot / PAGE_SLOTS).map(|page| page[slot % PAGE_SLOTS].clone()).unwrap_or_default()
    }

    fn take(&mut self, id: ConnId) -> T {
        let slot = id.slot as usize;
        self.0.get_mut(slot / PAGE_SLOTS).map(|page| std::mem::take(&mut page[slot % PAGE_SLOTS])).unwrap_or_default()
    }

    /// Stores a value, unless it is the default.
    fn insert(&mut self, id: ConnId, value: T) {
        if value == T::default() {
            return;
        }

        let slot = id.slot as usize;
        while self.0.len() <= slot / PAGE_SLOTS {
            self.0.push(vec![T::default(); PAGE_SLOTS].into());
        }
        self.0[slot / PAGE_SLOTS][slot % PAGE_SLOTS] = value;
    }
}
