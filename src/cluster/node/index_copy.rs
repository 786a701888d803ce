//! The event loop's part in copying the index between relays (`cluster/index_copy/mod.rs`).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{ClusterNode, StreamView};
use crate::cluster::index_copy::IndexCopy;
use crate::cluster::index_copy::sender::{IndexSnapshot, SnapshotRequest};
use crate::relay::lapsed_claims::ClientTag;
use crate::relay::mail::OwnerInput;
use crate::relay::mail::cluster::FeedItem;

impl ClusterNode {
    /// Answers with a snapshot at the last record applied, unless this relay is recovering from a gap.
    pub(super) fn send_snapshot(&mut self, request: SnapshotRequest) {
        if !self.view.has_joined || self.is_halted {
            return;
        }

        let (tables, questions) = crossbeam_channel::unbounded();
        self.cores.queue_for_all_cores(|| FeedItem::Owner(OwnerInput::CopyQuestions(tables.clone())));

        let StreamView { sequence, time_ms, issuers, witnesses, .. } = &self.view;
        drop(request.send(IndexSnapshot::new(&self.context, (*sequence, *time_ms), issuers, witnesses, questions)));
    }

    /// Keeps a copy until the refill has passed its last record. This relay adopts the copy's arrival numbers.
    pub(super) fn hold_copy(&mut self, copy: Box<IndexCopy>) {
        self.view.base = copy.catalog.stream_numbering().base();
        self.view.copy = Some(copy);
    }

    /// Replaces what the refill has built from its part of the stream.
    pub(super) fn install_copy(&mut self, IndexCopy { catalog, issuers, witnesses, questions, .. }: IndexCopy) {
        self.context.link.disordered.store(catalog.last_possibly_disordered_arrival(), Ordering::Release);
        self.context.catalog().replace_with_copy(catalog);

        self.view.issuers = issuers;
        if let Some(witnesses) = witnesses {
            self.view.witnesses = witnesses;
        }
        self.send_cursor_timeline_to_cores();

        let questions = Arc::from(questions);
        self.cores.queue_for_all_cores(|| FeedItem::Owner(OwnerInput::ReplaceQuestions(Arc::clone(&questions))));

        let claims = &self.view.claims;
        for session in claims.all_claims().map(|claim| claim.session) {
            self.cores.notify_claim_change(session, claims.claiming_client(session).map(ClientTag::key), claims);
        }
    }
}
