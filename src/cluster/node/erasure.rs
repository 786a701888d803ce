//! The event loop's part in erasing a session (`cluster/erasure/mod.rs`).

use tokio::sync::oneshot;

use super::{AfterWrite, ClaimQuery, ClusterNode};
use crate::cluster::erasure::ErasureJob;
use crate::engine::service::CoreId;
use crate::relay::mail::OwnerInput;
use crate::relay::mail::cluster::FeedItem;
use crate::relay::mail::erase_request::EraseRequest;

impl ClusterNode {
    pub(super) fn begin_erasure(&mut self, core: CoreId, request: Box<EraseRequest>) {
        let (reply, older_member) = oneshot::channel();
        self.schedule_after_stream_catch_up(AfterWrite::Query(ClaimQuery::OlderMember(reply)));

        let _task_outlives_the_node = self.erasures.send(ErasureJob { core, request, older_member });
    }

    /// Passes over the erased records up to `sequence`.
    pub(super) fn skip_erased_records(&mut self, sequence: u64) {
        self.view.sequence = sequence;
        self.view.continuity.skip_erased_records(sequence);
        self.view.may_lack_claims_until = self.context.erasures().last_note_sequence();
    }

    /// Drops a session's events and questions. Its agents stay connected and keep their claims.
    pub(super) fn forget_session(&mut self, session: &str) {
        self.context.catalog().erase_session(session);
        self.context.link.suspect_jumps.remove(session);
        let owner = self.context.shared.owners.owner_of(session);
        self.cores.queue_for_core(owner, FeedItem::Owner(OwnerInput::Forget(session.into())));

        // The purge also takes the session's claim notes, so a relay that missed any learns the claims again.
        if self.view.sequence <= self.view.may_lack_claims_until {
            for holder in Vec::from_iter(self.view.claims.holders(session)) {
                self.view.claims.end_claim(holder, session);
            }
        }
        if !self.is_leaving {
            self.republish_own_claims(Some(session));
        }
    }
}
