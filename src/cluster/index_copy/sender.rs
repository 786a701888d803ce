//! The running relay's side of a copy.

use std::sync::Arc;
use std::time::Duration;

use async_nats::Subject;
use bytes::{Bytes, BytesMut};
use crossbeam_channel::{Receiver, TryRecvError};
use futures_util::StreamExt;
use serde::Serialize;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::sleep;

use super::{CopyHeader, PAGE_BYTES_MAX, request_subject};
use crate::cluster::ClusterContext;
use crate::cluster::archive::catalog_session::CatalogSession;
use crate::cluster::cursor_issuers::CursorIssuerTable;
use crate::cluster::end_witnesses::EndWitnesses;
use crate::cluster::record::decode_json;
use crate::relay::questions::peer_copy::TableCopy;

/// The copies that one relay sends at a time. Further relays must ask again.
const COPIES_MAX: usize = 4;
const OWNER_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Asks the event loop for a snapshot.
pub(in crate::cluster) type SnapshotRequest = oneshot::Sender<IndexSnapshot>;

/// The index at one record. It shares its sessions with the catalog, which clones one before it changes it.
pub(in crate::cluster) struct IndexSnapshot {
    /// The lines that are serialized but not sent.
    unsent: BytesMut,
    questions: Receiver<TableCopy>,
    sessions: Vec<Arc<CatalogSession>>,
}

impl IndexSnapshot {
    /// Takes a snapshot, given the last record's sequence number and time. Each owner sends its table to `questions`.
    pub(in crate::cluster) fn new(
        context: &ClusterContext,
        (sequence, time_ms): (u64, u64),
        issuers: &CursorIssuerTable,
        witnesses: &EndWitnesses,
        questions: Receiver<TableCopy>,
    ) -> Self {
        let catalog = context.catalog();
        let sessions = catalog.share_sessions();
        let owners = context.shared.owners.cores();
        let buffer_bytes = context.shared.limits.replay_bytes_max;
        let witnesses = witnesses.clone();
        let header = CopyHeader { sequence, time_ms, owners, sessions: sessions.len(), buffer_bytes, witnesses };

        let mut snapshot = Self { unsent: BytesMut::new(), questions, sessions };
        snapshot.push_line(&header);
        snapshot.push_line(&*catalog);
        snapshot.push_line(issuers);
        snapshot
    }

    fn push_line(&mut self, value: &impl Serialize) {
        let line = simd_json::to_vec(value).expect("an index has only strings, integers and lists");
        self.unsent.extend_from_slice(&line);
        self.unsent.extend_from_slice(b"\n");
    }

    /// Returns the next page, which is empty at the end.
    async fn next_page(&mut self, bytes_max: usize) -> Bytes {
        while self.unsent.len() < bytes_max {
            match self.questions.try_recv() {
                Ok(table) => self.push_line(&table),
                Err(TryRecvError::Empty) => sleep(OWNER_POLL_INTERVAL).await,
                Err(TryRecvError::Disconnected) => {
                    let Some(session) = self.sessions.pop() else { break };
                    self.push_line(&session.to_copy());
                }
            }
        }

        self.unsent.split_to(bytes_max.min(self.unsent.len())).freeze()
    }
}

/// Answers the requests of starting relays, for as long as this relay runs.
pub(in crate::cluster) async fn serve_copies(context: Arc<ClusterContext>, snapshots: mpsc::Sender<SnapshotRequest>) {
    let client = context.stream.client();
    let Ok(mut requests) = client.queue_subscribe(request_subject(&context), "relays".to_owned()).await else { return };
    let copies = Arc::new(Semaphore::new(COPIES_MAX));

    while let Some(request) = requests.next().await {
        let Some((inbox, page_bytes)) = request.reply.zip(decode_json(&request.payload)) else { continue };
        let Ok(permit) = Arc::clone(&copies).try_acquire_owned() else {
            let _receiver_times_out = client.publish(inbox, Bytes::new()).await;
            continue;
        };

        let copy = send_copy(Arc::clone(&context), snapshots.clone(), inbox, page_bytes);
        tokio::spawn(async move {
            let _receiver_reports_failures = copy.await;
            drop(permit);
        });
    }
}

async fn send_copy(
    context: Arc<ClusterContext>,
    snapshots: mpsc::Sender<SnapshotRequest>,
    inbox: Subject,
    page_bytes: usize,
) -> Option<()> {
    let (request, reply) = oneshot::channel();
    snapshots.send(request).await.ok()?;
    let mut snapshot = reply.await.ok()?;

    loop {
        let page = snapshot.next_page(page_bytes.min(PAGE_BYTES_MAX).min(context.stream.payload_bytes_max())).await;
        if page.is_empty() {
            return Some(());
        }

        context.stream.client().request(inbox.clone(), page).await.ok()?;
    }
}
