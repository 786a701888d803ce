//! Handles the history thread's answers, and tells publishers about events that could not be stored.
//!
//! On a slow disk, a WebSocket's command or subscription can wait for its earlier events to be stored.

use std::collections::BTreeSet;

use crate::engine::service::{ConnId, CoreId, Outbox};
use crate::relay::Relay;
use crate::relay::ingest::store_failed_response;
use crate::relay::mail::archive::ArchiveResponse;
use crate::relay::mail::{BatchReceipt, OwnerInput};

impl Relay {
    #[inline(never)]
    pub(super) fn on_archive_mail(&mut self, mail: ArchiveResponse) {
        match mail {
            ArchiveResponse::Written(batches) => {
                batches.into_iter().for_each(|batch| self.owner.on_archive_response(OwnerInput::Events(batch)));
            }
            ArchiveResponse::NotWritten(batches) => {
                batches.into_iter().for_each(|batch| self.owner.on_archive_response(OwnerInput::Unstored(batch)));
            }
            ArchiveResponse::Erased(erasure) => self.owner.on_archive_response(OwnerInput::Erase(erasure)),
        }
    }

    /// Handles an owner's notice that it will acknowledge a batch without having stored it.
    ///
    /// One write holds many clients' events, so a failed write refuses them all. The relay closes their connections and
    /// drops their later events.
    #[cold]
    pub(super) fn on_batch_not_stored(&mut self, out: &mut dyn Outbox, owner: CoreId, receipt: BatchReceipt) {
        if let BatchReceipt::Post(job) = receipt {
            for conn in self.ingest.fail_post(job, owner) {
                out.respond(conn, store_failed_response());
            }
            return;
        }

        // If the current chain is intact, the batch's publishers were disconnected when its own chain was replaced.
        if self.ingest.is_websocket_chain_broken() {
            // Otherwise the acknowledgement that follows would release pongs that confirm the dropped events.
            self.disconnect_unconfirmed_publishers(out);

            // The events that were read before the disconnect belong to the broken chain.
            self.queue_websocket_events(out);
            self.ingest.start_websocket_chain();
        }
    }

    /// Makes every client with unconfirmed events reconnect, because more batches of the broken chain may fail.
    fn disconnect_unconfirmed_publishers(&mut self, out: &mut dyn Outbox) {
        let clients = self.clients.all().iter();
        let unconfirmed = clients
            .filter(|(conn, client)| client.published || client.awaiting || self.windows.has_pending_replies(*conn));
        let conns: BTreeSet<ConnId> = unconfirmed.map(|(conn, _)| conn).collect();

        self.fanout.flush_delivery_classes(out);
        conns.iter().for_each(|conn| self.fanout.close_gracefully(out, *conn));
        self.drop_deferred_messages(out, &conns);
    }
}
