//! Applies a new map of cells to one core: closes the connections of the keys that it takes away, and reports when the
//! core has *settled*.
//!
//! Input is always checked against the current map (`cell_access.rs`), but events that an earlier map admitted may
//! still be on their way to the store, and may yet be confirmed. A core has settled once those are stored and the
//! connections are closed. When all cores have settled, a mover can miss no confirmed event.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tracing::info;

use crate::base::time::Deadline;
use crate::engine::service::{ConnId, ConnName, ConnectionKind, Outbox};
use crate::ops::cells::{Cell, key_of_session};
use crate::protocol::conn_map::ConnMap;
use crate::protocol::principal::Principal;
use crate::protocol::refusal::Refusal;
use crate::relay::Relay;
use crate::relay::cell_access::check_key;
use crate::relay::error::ErrorCode;
use crate::relay::fanout::consumers::random_retry_ms;
use crate::relay::filter::grants::ActivityGrants;
use crate::relay::frames::message::ClosingNotice;
use crate::relay::ingest::IngestFence;
use crate::relay::withheld_keys::keys_of_filter;

/// The time between two steps of applying a map.
const STEP_INTERVAL: Duration = Duration::from_millis(2);
/// A step ends after the connection with which it has checked this many connections and keys.
const CHECKS_PER_STEP: usize = 4096;
/// The range of the random reconnect delay after a key was refused, in milliseconds.
const RETRY_SPREAD_MS: u64 = 1000;

/// What the request of a stream or a WebSocket was admitted with.
#[derive(Debug)]
pub(super) struct CellAdmission {
    pub(super) routed_key: Option<Box<str>>,
    /// The latest map that the connection has been checked against.
    pub(super) cell: Arc<Cell>,
}

/// One core's streams and WebSockets, and its progress with the current map. It is empty on a relay without a map.
#[derive(Debug, Default)]
pub(super) struct CellConnections {
    admissions: ConnMap<CellAdmission>,
    unchecked: VecDeque<ConnId>,
    /// Follows the events that earlier maps have admitted.
    fence: Option<IngestFence>,
    is_settled: bool,
    next_step: Option<Deadline>,
}

impl CellConnections {
    /// Records a connection. One that comes from another core may have been checked against a different map.
    pub(super) fn add(&mut self, conn: ConnId, admission: CellAdmission, current: &Arc<Cell>) {
        if !Arc::ptr_eq(&admission.cell, current) {
            self.unchecked.push_back(conn);
            self.next_step = Some(Deadline(0));
        }
        self.admissions.insert(conn, admission);
    }

    /// Checks the key that a WebSocket was routed by. Its upgrade is not refused, because a browser cannot see why.
    pub(super) fn check_routed_key(
        &self,
        cell: &Cell,
        conn: ConnId,
        principal: Option<&Principal>,
    ) -> Result<(), Refusal<ErrorCode>> {
        let key = self.admissions.get(conn).and_then(|admission| admission.routed_key.as_deref());
        key.map_or(Ok(()), |key| check_key(cell, key, principal))
    }

    pub(super) fn remove(&mut self, conn: ConnId) -> Option<CellAdmission> {
        self.admissions.remove(conn)
    }

    pub(super) fn on_new_map(&mut self) {
        self.unchecked = self.admissions.iter().map(|(conn, _)| conn).collect();
        (self.fence, self.is_settled, self.next_step) = (None, false, Some(Deadline(0)));
    }

    pub(super) fn next_deadline(&self) -> Option<Deadline> {
        self.next_step
    }
}

impl Relay {
    /// Takes a step of applying the map. This iteration's WebSocket events must have been sent to their owners.
    #[cold]
    pub(super) fn continue_applying_cell_map(&mut self, out: &mut dyn Outbox) {
        let Some(cell) = self.shared.cell.clone() else { return };
        let is_first_step = self.cells.fence.is_none();
        if is_first_step {
            self.fanout.notify_of_arrived_keys(out);
        }

        let mut checks = 0;
        for _ in 0..self.cells.unchecked.len() {
            let Some(conn) = self.cells.unchecked.pop_front_if(|_| checks < CHECKS_PER_STEP) else { break };
            checks += 1;
            if self.is_opening(out, conn) {
                self.cells.unchecked.push_back(conn);
            } else if let Some(admission) = self.cells.remove(conn) {
                match self.check_connection(&cell, conn, &admission, &mut checks) {
                    Ok(()) => self.cells.add(conn, CellAdmission { cell: Arc::clone(&cell), ..admission }, &cell),
                    Err(refusal) => self.close_for_cell(out, conn, &refusal),
                }
            }
        }

        let cells = &mut self.cells;
        let fence = cells.fence.get_or_insert_with(|| self.ingest.fence());
        let is_stored = cells.is_settled || (self.ingest.has_passed(fence) && self.erasures.is_idle());
        let is_done = is_stored && cells.unchecked.is_empty();
        cells.next_step = (!is_done).then(|| out.now().after(STEP_INTERVAL));
        if is_done && !std::mem::replace(&mut cells.is_settled, true) && cell.record_settled_core() {
            info!(cell = cell.name, "the cell map is in force");
        }
    }

    /// Returns whether a connection cannot be checked or closed yet, because its subscription has not begun.
    fn is_opening(&self, out: &dyn Outbox, conn: ConnId) -> bool {
        let is_http = || out.survey().facts(conn).is_some_and(|facts| facts.kind == ConnectionKind::Http);
        self.cluster.as_ref().is_some_and(|cluster| cluster.is_catching_up(conn))
            || (self.fanout.subscriptions().consumer(conn).is_some() && is_http())
    }

    /// Checks the keys in a connection's header, claims, filters and grants, and adds their number to `checks`.
    fn check_connection(
        &self,
        cell: &Cell,
        conn: ConnId,
        admission: &CellAdmission,
        checks: &mut usize,
    ) -> Result<(), Refusal<ErrorCode>> {
        let principal = self.principals.get(conn).map(|principal| &**principal);
        let (all, classes) = (self.fanout.subscriptions(), self.fanout.consumers().delivery_classes());
        let claims = self.clients.get(conn).into_iter().flat_map(|client| [&client.claims, &client.suspended]);
        let claimed = claims.flat_map(|claims| claims.iter_from_serial(0)).map(|(_, name)| key_of_session(name));
        let filters = (all.for_connection(conn).iter())
            .filter_map(|sub| classes.class(all.get(*sub)?.delivery_class_id()))
            .map(|class| &class.key().filter);
        // A stream's `prefix` is part of its filter's grants.
        let prefixes = filters.clone().filter_map(|filter| filter.grants()).flat_map(|list| list.keys().flatten());
        let followed = filters.flat_map(|filter| keys_of_filter(filter)).chain(prefixes);
        let granted = (principal.map(ActivityGrants::for_principal).into_iter())
            .flat_map(|grants| [&grants.publish, &grants.read, &grants.command])
            .flat_map(|list| list.keys().flatten());

        admission.routed_key.as_deref().into_iter().chain(claimed).chain(followed).chain(granted).try_for_each(|key| {
            *checks += 1;
            // A token may also name keys of other cells, which this connection has never been able to use.
            check_key(&admission.cell, key, principal).map_or(Ok(()), |()| check_key(cell, key, principal))
        })
    }

    /// Closes a stream or a WebSocket that has named a refused key. Its later messages are ignored.
    #[cold]
    pub(super) fn close_for_cell(&mut self, out: &mut dyn Outbox, conn: ConnId, refusal: &Refusal<ErrorCode>) {
        // The connection of a refused stream may have stayed open for further requests.
        if self.clients.get(conn).is_none() && self.fanout.subscriptions().consumer(conn).is_none() {
            return;
        }
        let (reason, owner, client) = (refusal.code.as_str(), refusal.cell.as_deref(), out.client_report(conn));
        info!(
            conn = %ConnName(self.core, conn),
            principal = client.principal.as_deref(),
            reason,
            owner,
            client = client.address_for_log(),
            "closing a connection because its key belongs to another cell or is moving"
        );
        let retry_ms = Some(random_retry_ms(RETRY_SPREAD_MS));
        self.fanout.close_for_cell(out, conn, ClosingNotice { reason, cell: owner, retry_ms });
    }
}
