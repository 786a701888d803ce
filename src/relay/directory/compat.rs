//! Released functions that only other programs call.

use super::{Directory, SessionId, session_in_slot};
use crate::relay::buffer::{PageCursor, PageEnd, StoredEvent};

impl Directory {
    /// Calls [`SessionBuffer::page`](crate::relay::buffer::SessionBuffer::page) on a session. Returns `None` if the
    /// session was evicted.
    pub fn page<C: PageCursor>(
        &mut self,
        id: SessionId,
        cursor: C,
        arrived_until: u64,
        bytes_max: usize,
        visit: &mut dyn FnMut(StoredEvent<'_>),
    ) -> Option<PageEnd<C>> {
        let session = session_in_slot(&mut self.slots, id)?;
        Some(session.buffer.page(&self.pool, cursor, arrived_until, bytes_max, &mut Vec::new(), visit))
    }
}
