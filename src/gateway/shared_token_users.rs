//! Tracks the connections that a listener's shared token has admitted, and finds those whose token a reload replaced.
//!
//! The shared token is `AEP_TOKEN` or the admin token. A listener without a token counts as having one that every
//! client knows, so adding a token ends all its connections. `client_guard/` does the same for scoped tokens.

use crate::base::time::Deadline;
use crate::engine::service::{ConnId, ConnectionKind, Outbox};
use crate::protocol::conn_map::ConnMap;
use crate::protocol::routes::Auth;

use super::client_guard::{CHECK_INTERVAL, CHECKS_PER_ITERATION};

/// The number of times that reloads have changed a listener's shared token.
pub(super) type TokenVersion = u32;

/// One core's connections whose latest request relied on the shared token.
#[derive(Debug, Default)]
pub(super) struct SharedTokenUsers {
    /// The version that this core accepts.
    current: TokenVersion,
    admitted_with: ConnMap<TokenVersion>,
    /// When the next scan for replaced tokens begins.
    scan_at: Option<Deadline>,
    /// The next slot of the scan in progress.
    scan: Option<u32>,
}

impl SharedTokenUsers {
    pub(super) fn new(current: TokenVersion) -> Self {
        Self { current, ..Self::default() }
    }

    pub(super) fn on_reload(&mut self, version: TokenVersion) {
        if version != self.current {
            (self.current, self.scan_at) = (version, Some(Deadline(0)));
        }
    }

    /// Records a request that was admitted without a scoped token, if its route depends on the shared token.
    pub(super) fn record_request(&mut self, conn: ConnId, auth: Auth) {
        if matches!(auth, Auth::Token | Auth::TokenOrAnonymous | Auth::TokenOrForbidden) {
            self.admitted_with.insert(conn, self.current);
        }
    }

    /// Forgets a connection's latest request, and returns the version that admitted it.
    pub(super) fn release(&mut self, conn: ConnId) -> Option<TokenVersion> {
        self.admitted_with.remove(conn)
    }

    /// Records a connection from another core, which may be a reload behind or ahead of this one.
    pub(super) fn attach_after_move(&mut self, conn: ConnId, version: TokenVersion) {
        self.admitted_with.insert(conn, version);
        if version < self.current {
            self.scan_at = Some(Deadline(0));
        }
    }

    /// Returns whether the token that admitted a connection's latest request has been replaced.
    pub(super) fn is_revoked(&self, conn: ConnId) -> bool {
        self.admitted_with.get(conn).is_some_and(|version| *version < self.current)
    }

    /// Returns when [`Self::take_revoked`] must be called, or `None` if no connection can have a replaced token.
    pub(super) fn next_deadline(&self) -> Option<Deadline> {
        self.scan.map(|_| Deadline(0)).or(self.scan_at)
    }

    /// Continues the scan. Returns the streams and WebSockets to end, and forgets them.
    pub(super) fn take_revoked(&mut self, out: &dyn Outbox) -> Vec<ConnId> {
        let Some(first) = self.scan.or_else(|| self.scan_at.take_if(|at| at.is_due(out.now())).map(|_| 0)) else {
            return Vec::new();
        };
        let end = first + CHECKS_PER_ITERATION;
        self.scan = (end < self.admitted_with.slot_count()).then_some(end);

        let mut revoked = Vec::new();
        for slot in first..end {
            let Some((conn, _)) = self.admitted_with.get_by_slot(slot).filter(|(conn, _)| self.is_revoked(*conn))
            else {
                continue;
            };
            let kind = out.survey().facts(conn).map(|facts| facts.kind);
            if kind == Some(ConnectionKind::Http) {
                // The response may yet turn out to be a stream, which can only be ended once it has begun.
                self.scan_at.get_or_insert(out.now().after(CHECK_INTERVAL));
            } else {
                self.release(conn);
                revoked.push(conn);
            }
        }
        revoked
    }
}
