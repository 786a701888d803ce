//! Remembers the principal of each connection, and counts the bytes that are sent to it.
//!
//! All cores share a principal's counters, and a whole crowd can be one principal. A write therefore only adds to its
//! connection's count. The core reports the counts together, at most [`REPORT_DELAY`] later.
//!
//! Invariant: every counted byte is reported once, to the principal that the connection had during the write.

use std::sync::Arc;
use std::time::Duration;

use crate::base::time::{Deadline, Now};
use crate::engine::connections::slot_table::SlotTable;
use crate::engine::service::ConnId;
use crate::ops::principals::PrincipalUsage;

const REPORT_DELAY: Duration = Duration::from_millis(500);

/// Bytes that were sent to a principal and have not been reported.
#[derive(Debug, Clone)]
struct SentBytes {
    usage: Arc<PrincipalUsage>,
    bytes: usize,
}

#[derive(Debug, Default)]
pub(super) struct ConnectionPrincipals {
    by_slot: SlotTable<Option<SentBytes>>,
    /// The connections that may have unreported bytes.
    written: Vec<ConnId>,
    /// The counts that have left `by_slot`. Consecutive counts of one principal are merged.
    collected: Vec<SentBytes>,
    report_at: Option<Deadline>,
}

impl ConnectionPrincipals {
    pub(super) fn get(&self, id: ConnId) -> Option<Arc<PrincipalUsage>> {
        self.by_slot.get(id).map(|sent| sent.usage)
    }

    /// Sets a connection's principal, replacing any other.
    pub(super) fn insert(&mut self, id: ConnId, usage: Arc<PrincipalUsage>) {
        self.take(id);
        self.by_slot.insert(id, Some(SentBytes { usage, bytes: 0 }));
    }

    /// Removes a connection's principal. The next report still includes the bytes that were sent to it.
    #[inline]
    pub(super) fn take(&mut self, id: ConnId) -> Option<Arc<PrincipalUsage>> {
        let mut sent = self.by_slot.take(id)?;
        collect(&mut sent, &mut self.collected);
        Some(sent.usage)
    }

    /// Counts bytes that a connection's socket has accepted, if the connection has a principal.
    pub(super) fn count_sent_bytes(&mut self, id: ConnId, bytes: usize) {
        if let Some(Some(sent)) = self.by_slot.get_mut(id).filter(|_| bytes > 0) {
            if sent.bytes == 0 {
                self.written.push(id);
            }
            sent.bytes += bytes;
        }
    }

    /// Reports the counted bytes if that is due. Returns when to call this again, if any are left.
    #[inline]
    pub(super) fn report_if_due(&mut self, now: Now) -> Option<Deadline> {
        if !self.written.is_empty() && self.report_at.get_or_insert(now.after(REPORT_DELAY)).is_due(now) {
            self.report(now);
        }
        self.report_at
    }

    #[cold]
    fn report(&mut self, now: Now) {
        for id in self.written.drain(..) {
            if let Some(Some(sent)) = self.by_slot.get_mut(id) {
                collect(sent, &mut self.collected);
            }
        }
        for sent in self.collected.drain(..) {
            sent.usage.record_sent(sent.bytes, now);
        }
        self.report_at = None;
    }
}

/// Moves a connection's count to `collected`.
fn collect(sent: &mut SentBytes, collected: &mut Vec<SentBytes>) {
    let bytes = std::mem::take(&mut sent.bytes);
    match collected.last_mut() {
        Some(last) if Arc::ptr_eq(&last.usage, &sent.usage) => last.bytes += bytes,
        _ if bytes > 0 => collected.push(SentBytes { usage: Arc::clone(&sent.usage), bytes }),
        _ => {}
    }
}
