//! Shrinks the receive buffers of a core's idle connections when a distant publisher needs their part of the budget
//! (`engine/receive_buffer.rs`).

use crate::base::time::Deadline;
use crate::engine::connections::Connections;
use crate::engine::connections::core_resources::CoreResources;

/// Connections examined per iteration. Only those with a grown buffer cost system calls.
const CONNECTIONS_PER_TURN: u32 = 256;

#[derive(Debug, Default)]
pub(super) struct ReceiveBufferScan {
    /// The request that started the last scan.
    request: u64,
    /// The slots below this one have yet to be examined.
    slots_left: u32,
}

impl Connections {
    /// Continues the scan, or starts one if any core has requested it.
    #[inline]
    pub(super) fn shrink_idle_receive_buffers(&mut self, resources: &CoreResources) {
        let request = resources.process.receive_buffers.last_shrink_request();
        if request != self.receive_scan.request && self.receive_scan.slots_left == 0 {
            self.receive_scan = ReceiveBufferScan { request, slots_left: self.slot_count() };
        }

        if self.receive_scan.slots_left > 0 {
            self.continue_receive_buffer_scan(resources);
        }
    }

    #[cold]
    fn continue_receive_buffer_scan(&mut self, resources: &CoreResources) {
        let now = resources.clock.now();
        let end = self.receive_scan.slots_left;
        let start = end.saturating_sub(CONNECTIONS_PER_TURN);

        for slot in start..end {
            let Some(conn) = self.id_in_slot(slot).and_then(|id| self.all.get_mut(id)) else { continue };
            let is_between_messages = conn.accepts_input() && conn.upload_timer().is_none();
            if is_between_messages {
                conn.receive_buffer.shrink_if_idle(&conn.socket, &resources.process.receive_buffers, now);
            }
        }

        self.receive_scan.slots_left = start;
        if start > 0 {
            resources.next_wakeup.request_no_later_than(Deadline(now.0));
        }
    }
}
