//! Remembers the forwarded address and the principal of each connection's latest request.
//!
//! The table stays empty in a relay without trusted proxies and scoped tokens.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use crate::engine::service::ConnId;

/// The table grows by pages, because the allocator keeps the memory that a growing vector leaves behind.
const PAGE_SLOTS: usize = 128;

#[derive(Debug, Default)]
pub(super) struct RequestSender {
    /// An IPv6 or IPv4-mapped address, or zeros for none. An `Option<IpAddr>` would make the struct 8 bytes larger.
    forwarded: [u8; 16],
    principal: Option<Arc<str>>,
}

impl RequestSender {
    pub(super) fn forwarded_for(address: Option<IpAddr>) -> Self {
        let forwarded = match address {
            Some(IpAddr::V4(address)) => address.to_ipv6_mapped(),
            Some(IpAddr::V6(address)) => address,
            None => Ipv6Addr::UNSPECIFIED,
        };
        Self { forwarded: forwarded.octets(), principal: None }
    }

    pub(super) fn forwarded_address(&self) -> Option<IpAddr> {
        let address = Ipv6Addr::from(self.forwarded);
        (!address.is_unspecified()).then(|| address.to_canonical())
    }

    pub(super) fn principal(&self) -> Option<Arc<str>> {
        self.principal.clone()
    }
}

/// The senders by connection slot. A connection that leaves its slot must take its sender.
#[derive(Debug, Default)]
pub(super) struct RequestSenders(Vec<Box<[RequestSender]>>);

impl RequestSenders {
    pub(super) fn get(&self, id: ConnId) -> Option<&RequestSender> {
        let slot = id.slot as usize;
        self.0.get(slot / PAGE_SLOTS).map(|page| &page[slot % PAGE_SLOTS])
    }

    #[inline]
    pub(super) fn take(&mut self, id: ConnId) -> RequestSender {
        let slot = id.slot as usize;
        self.0.get_mut(slot / PAGE_SLOTS).map(|page| std::mem::take(&mut page[slot % PAGE_SLOTS])).unwrap_or_default()
    }

    /// Stores a sender in a vacant slot.
    pub(super) fn insert(&mut self, id: ConnId, sender: RequestSender) {
        if sender.forwarded_address().is_some() || sender.principal.is_some() {
            *self.entry(id) = sender;
        }
    }

    pub(super) fn set_principal(&mut self, id: ConnId, name: &Arc<str>) {
        self.entry(id).principal = Some(Arc::clone(name));
    }

    fn entry(&mut self, id: ConnId) -> &mut RequestSender {
        let slot = id.slot as usize;
        while self.0.len() <= slot / PAGE_SLOTS {
            self.0.push(std::iter::repeat_with(RequestSender::default).take(PAGE_SLOTS).collect());
        }
        &mut self.0[slot / PAGE_SLOTS][slot % PAGE_SLOTS]
    }
}

// Ten thousand idle consumers are normal, and each can have a sender.
const _: () = assert!(size_of::<RequestSender>() <= 32);
