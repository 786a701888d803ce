//! Simulates `engine/core/migration.rs`: a connection leaves its core right after the callback that asked for the move,
//! and reaches the other core's protocol in a later iteration. The test driver keeps using the first address.

use crate::engine::service::ConnId;
use crate::protocol::Protocol;
use crate::protocol::simulation::machine::{SimConn, SimEngine};
use crate::protocol::simulation::random::Random;

impl<P: Protocol> SimEngine<P> {
    /// Lets protocols move connections from now on.
    pub(crate) fn allow_migrations(&mut self) {
        self.cores.iter_mut().for_each(|core| core.out.allows_moves = true);
    }

    /// Returns how many connections have moved.
    pub(crate) fn migration_count(&self) -> usize {
        self.moved.len()
    }

    /// Returns where a connection is now.
    pub(crate) fn current_conn_location(&self, at: SimConn) -> SimConn {
        self.moved.get(&at).copied().unwrap_or(at)
    }

    /// Carries out the move that the last callback has asked for, if any. Every seventh slot's move is cancelled.
    pub(super) fn begin_requested_migration(&mut self, at: SimConn) {
        let node = &mut self.cores[at.core];
        let Some(socket) = node.out.sockets.get_mut(&at.conn) else { return };
        let Some(to) = socket.moves_to.take() else { return };
        assert!(socket.parked, "a callback that moves its connection must pause it");
        if (at.conn.slot + at.conn.generation).is_multiple_of(7) {
            socket.parked = false;
            return;
        }
        let state = node.protocol.on_move_out(&mut node.out, at.conn);
        let mut socket = node.remove_socket(at.conn).expect("the connection should be open");
        socket.arriving = Some(state);
        self.dispatch_outgoing_mail(at.core);
        let core = usize::from(to.0);
        let conn = self.cores[core].add_socket(socket);
        self.moved.insert(at, SimConn { core, conn });
    }

    /// Presents a connection to its new core, if it is on its way there.
    pub(super) fn complete_migration(&mut self, at: SimConn) {
        let node = &mut self.cores[at.core];
        let Some(socket) = node.out.sockets.get_mut(&at.conn) else { return };
        let Some(state) = socket.arriving.take() else { return };
        socket.parked = false;
        node.protocol.on_move_in(&mut node.out, at.conn, state);
        self.dispatch_outgoing_mail(at.core);
    }

    /// Lets some of the connections that are on their way to a core arrive.
    pub(super) fn complete_some_migrations(&mut self, core: usize, random: &mut Random) {
        for conn in self.arriving_connections(core) {
            if random.is_true_with_odds(1, 2) {
                self.complete_migration(SimConn { core, conn });
            }
        }
    }

    /// Completes all moves and allows no further ones, as the beginning of a shutdown does.
    pub(crate) fn finish_and_forbid_migrations(&mut self) {
        for core in 0..self.cores.len() {
            self.cores[core].out.allows_moves = false;
            self.arriving_connections(core)
                .into_iter()
                .for_each(|conn| self.complete_migration(SimConn { core, conn }));
        }
    }

    fn arriving_connections(&self, core: usize) -> Vec<ConnId> {
        let sockets = self.cores[core].out.sockets.iter();
        sockets.filter(|(_, socket)| socket.arriving.is_some()).map(|(conn, _)| *conn).collect()
    }
}
