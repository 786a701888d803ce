//! Handles the history thread's answers, and tells publishers about events that could not be stored.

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
    #[cold]
    pub(super) fn on_batch_not_stored(&mut self, out: &mut dyn Outbox, owner: CoreId, receipt: BatchReceipt) {
        if let BatchReceipt::Post(job) = receipt {
            for conn in self.ingest.fail_post(job, owner) {
                out.respond(conn, store_failed_response());
            }
            return;
        }
        // A batch does not record its WebSockets, so every client with unconfirmed events must reconnect.
        let clients = self.clients.all().iter();
        let unconfirmed = clients
            .filter(|(conn, client)| client.published || client.awaiting || self.windows.has_pending_replies(*conn));
        let conns: Vec<ConnId> = unconfirmed.map(|(conn, _)| conn).collect();
        self.fanout.flush_delivery_classes(out);
        conns.into_iter().for_each(|conn| self.fanout.close_gracefully(out, conn));
    }
}
