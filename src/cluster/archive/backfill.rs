//! Completes the catalog in the background, with the records before those that the feed has read.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::catalog::{StreamCatalog, StreamNumbering};
use crate::cluster::ClusterContext;
use crate::cluster::continuity::{ContinuityCheck, RecordOrder};
use crate::cluster::issuers::IssuerTable;
use crate::cluster::nats::{RETRY_DELAY, StoredRecord};
use crate::cluster::record::{ParsedRecord, RESTORED, RecordLine};
use crate::relay::event::Parser;

/// The backfill would fill the connection to NATS, so it pauses while consumers read. The limit keeps it from starving.
const PAUSE: Duration = Duration::from_millis(20);
const PAUSES_MAX: u32 = 500;

struct CatalogBackfill {
    catalog: StreamCatalog,
    issuers: IssuerTable,
    continuity: ContinuityCheck,
    parser: Parser,
    /// The sequence number of the next record.
    next: u64,
    /// The arrival numbers up to which records were discarded before the first, and are missing after it.
    unread: u64,
    hole: u64,
}

/// Reads the records before the sequence number `end`. The caller must cancel this if the feed begins again.
pub(in crate::cluster) async fn run(context: Arc<ClusterContext>, numbering: StreamNumbering, end: u64) {
    let (mut catalog, began) = (StreamCatalog::new(context.catalog().bytes_max()), Instant::now());
    catalog.restart(numbering, 1);
    let mut backfill = CatalogBackfill {
        catalog,
        issuers: IssuerTable::default(),
        continuity: ContinuityCheck::default(),
        parser: Parser::lenient(context.shared.fingerprinter.clone()),
        next: 1,
        unread: 0,
        hole: 0,
    };
    let mut logged = String::new();
    while let Err(error) = backfill.read(&context, end).await {
        if error != logged {
            tracing::warn!("indexing the NATS stream failed and will be retried: {error}");
            logged = error;
        }
        sleep(RETRY_DELAY).await;
    }
    let CatalogBackfill { catalog, issuers, unread, hole, .. } = backfill;
    context.catalog().prepend(catalog, issuers, (unread, hole));
    context.link.disordered.store(context.catalog().disordered(), Ordering::Release);
    tracing::info!(seconds = began.elapsed().as_secs(), "indexed the sessions in the NATS stream");
}

impl CatalogBackfill {
    async fn read(&mut self, context: &ClusterContext, end: u64) -> Result<(), String> {
        let mut reader = context.stream.read(self.next, String::new()).await?;
        let mut pauses = 0;
        while self.next < end {
            if pauses < PAUSES_MAX && context.is_loading.load(Ordering::Relaxed) {
                pauses += 1;
                sleep(PAUSE).await;
            }
            let record = reader.next().await?;
            if record.sequence > self.next {
                let missing = self.catalog.numbering().before(record.sequence.min(end)) - 1;
                if self.next == 1 {
                    self.unread = missing;
                } else {
                    self.hole = missing + 1;
                }
                self.continuity = ContinuityCheck::default();
            }
            if (self.next..end).contains(&record.sequence) {
                self.apply(&record);
            }
            self.next = self.next.max(record.sequence + 1);
            tokio::task::consume_budget().await;
        }
        Ok(())
    }

    fn apply(&mut self, stored: &StoredRecord) {
        if stored.payload.trim_ascii_end() == RESTORED {
            return self.issuers.revoke(u64::MAX);
        }
        let (Ok(record), numbering) = (ParsedRecord::parse(&stored.payload), self.catalog.numbering()) else { return };
        match self.continuity.check(&record, stored.topic, stored.sequence) {
            RecordOrder::Next => self.issuers.on_record(record.instance, stored),
            RecordOrder::Repeat => return self.catalog.on_record(stored, true),
            RecordOrder::AfterGap => {
                (self.hole, self.continuity) = (numbering.before(stored.sequence), ContinuityCheck::default());
                return self.apply(stored);
            }
        }
        self.catalog.on_record(stored, false);
        for (arrival, line) in record.lines(numbering.0 + stored.sequence) {
            if let RecordLine::Note(note, _) = &line {
                self.issuers.on_note(record.instance, note, (stored.sequence, stored.time_ms));
            }
            if let Some(event) = line.event(&mut self.parser) {
                self.catalog.add(&event, arrival);
            }
        }
    }
}
