//! Shrinks the receive buffers of a core's idle connections when a distant publisher needs their part of the budget
//! (`engine/receive_buffer.rs`).

use crate::base::slab::Slab;
use crate::base::time::Deadline;
use crate::engine::connection::Connection;
use crate::engine::connections::core_resources::CoreResources;
use crate::engine::service::ConnId;

/// Connections examined per iteration. Only those with a grown buffer cost system calls.
const CONNECTIONS_PER_ITERATION: u32 = 256;

#[derive(Debug, Default)]
pub(super) struct ReceiveBufferScan {
    /// The request that started the last scan.
    request: u64,
    /// The slots below this one have yet to be examined.
    slots_left: u32,
}

impl ReceiveBufferScan {
    /// Continues the scan, or starts one if any core has requested it.
    #[inline]
    pub(super) fn run_if_requested(&mut self, all: &mut Slab<ConnId, Connection>, resources: &CoreResources) {
        let request = resources.process.receive_buffers.last_shrink_request();
        if request != self.request && self.slots_left == 0 {
            *self = Self { request, slots_left: all.slot_count() };
        }

        if self.slots_left > 0 {
            self.continue_scan(all, resources);
        }
    }

    #[cold]
    fn continue_scan(&mut self, all: &mut Slab<ConnId, Connection>, resources: &CoreResources) {
        let now = resources.clock.now();
        let end = self.slots_left;
        let start = end.saturating_sub(CONNECTIONS_PER_ITERATION);

        for slot in start..end {
            let Some(conn) = all.key_in_slot(slot).and_then(|id| all.get_mut(id)) else { continue };
            let is_between_messages = conn.accepts_input() && conn.upload_timer().is_none();
            if is_between_messages {
                conn.receive_buffer.shrink_if_idle(&conn.socket, &resources.process.receive_buffers, now);
            }
        }

        self.slots_left = start;
        if start > 0 {
            resources.next_wakeup.request_no_later_than(Deadline(now.0));
        }
    }
}
