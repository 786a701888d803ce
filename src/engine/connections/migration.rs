//! Decides whether a connection may move to another core, and transfers its counts. `core/migration.rs` moves it.

use crate::engine::connection::leftover_input::LeftoverInput;
use crate::engine::connection::list_membership::ListMembership;
use crate::engine::connection::{Connection, MoveState};
use crate::engine::connections::core_resources::CoreResources;
use crate::engine::connections::work_lists::RequestedMove;
use crate::engine::connections::{ConnectionMut, Connections};
use crate::engine::service::{ConnId, CoreId};
use crate::limits::RECEIVE_BYTES_FREE;
use crate::wire::websocket::frame::encode_text_head;

impl ConnectionMut<'_> {
    /// Schedules a move for the end of this iteration's reading. Returns false if the connection must stay.
    pub(super) fn request_move(&mut self, to: CoreId, key: Option<u16>, message: Option<&[u8]>) -> bool {
        let resources = &*self.resources;
        let is_allowed = resources.limits.session_affinity
            && self.conn.move_state == MoveState::Unmoved
            && to != resources.core
            && usize::from(to.0) < resources.process.cores()
            && message.is_none_or(|message| message.len() <= RECEIVE_BYTES_FREE)
            && self.is_movable();
        if !is_allowed || key.is_some_and(|key| !resources.process.moves.try_increment(key)) {
            return false;
        }
        self.conn.move_state = MoveState::Requested(key);
        self.lists.queue_move(RequestedMove { id: self.id, to, frame: message.map(client_frame).unwrap_or_default() });
        true
    }

    fn is_movable(&self) -> bool {
        let is_open = self.conn.close_state.is_open() && self.conn.close_state.reason().is_none();
        is_open && self.conn.flags.counted && !self.resources.draining
    }

    /// Puts the input of a requested move back. Returns whether the connection can still move.
    pub(in crate::engine) fn prepare_move(&mut self, request: RequestedMove) -> bool {
        let mut input = request.frame;
        if let Some(leftover) = &mut self.conn.leftover {
            input.extend_from_slice(leftover.unconsumed());
        }
        self.conn.leftover = Some(Box::new(LeftoverInput::new(&input, false)));
        // No budget counts the input of a connection in transit, so it must fit in the connection's own reserve.
        // Queued output refers to this core's memory.
        let is_flushed = self.conn.queue.is_empty() && self.conn.socket.unsent_bytes() == 0;
        input.len() <= RECEIVE_BYTES_FREE && is_flushed && self.is_movable()
    }

    /// Leaves the connection on this core for good.
    pub(in crate::engine) fn cancel_move(&mut self) {
        if let MoveState::Requested(Some(key)) = std::mem::replace(&mut self.conn.move_state, MoveState::Cancelled) {
            self.resources.process.moves.decrement(key);
        }
        if !self.conn.queue.is_empty() {
            self.schedule_flush();
        }
    }
}

impl Connections {
    /// Removes an open connection, and subtracts it from this core's counts.
    pub(in crate::engine) fn remove_for_move(
        &mut self,
        id: ConnId,
        resources: &mut CoreResources,
    ) -> Option<Connection> {
        let mut conn = self.all.remove(id)?;
        resources.set_receive_usage(&mut conn, 0, false);
        resources.process.release_upload_priority(resources.global_conn_id(id), resources.clock.now());
        resources.socket_budget.release_socket(&mut { conn.socket_use });
        resources.metrics.connections.lower(conn.kind());
        // The entries in this core's lists and timer wheel are stale now.
        conn.membership = ListMembership::default();
        conn.timers.clear_wheel_entry();
        if let MoveState::Requested(key) = conn.move_state {
            conn.move_state = key.map_or(MoveState::MovedFrom(resources.core), MoveState::Moved);
        }
        Some(conn)
    }

    /// Reverses [`Connections::remove_for_move`] on the connection's new core.
    pub(in crate::engine) fn insert_moved_connection(
        &mut self,
        mut conn: Connection,
        resources: &mut CoreResources,
    ) -> ConnId {
        let socket_bytes = std::mem::take(&mut conn.socket_use).bytes();
        resources.socket_budget.add_sent_bytes(&mut conn.socket_use, socket_bytes);
        resources.metrics.connections.raise(conn.kind());
        let id = self.all.insert(conn);
        if let Some(mut conn) = self.get_mut_with_resources(id, resources) {
            conn.arm_timer();
        }
        id
    }
}

/// Frames a text message as a client would, with a mask of zeros.
fn client_frame(text: &[u8]) -> Vec<u8> {
    const MASKED: u8 = 0x80;
    let mut frame = Vec::new();
    encode_text_head(&mut frame, text.len());
    frame[1] |= MASKED;
    frame.extend_from_slice(&[0; 4]);
    frame.extend_from_slice(text);
    frame
}
