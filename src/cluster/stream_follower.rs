//! Reads the whole stream in order, across reconnects, and reports gaps.
//!
//! The newest records refill the cores' buffers. The records before those are only indexed, unless another relay
//! provides its index.
//!
//! The stream only discards its oldest records, so sequence numbers are consecutive: a jump means that records were
//! discarded unread, unless an erasure accounts for them. After a reconnect, the last record is read again. If it has
//! changed, the stream was replaced.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use async_nats::jetstream::stream;
use sha2::{Digest, Sha256};
use tokio::sync::mpsc::Sender;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;

use super::erasure::log::ErasureLog;
use super::index_copy::IndexCopy;
use super::index_copy::receiver::{copy_index, stream_has_record};
use super::nats::{RETRY_DELAY, StoredRecord, StreamReader};
use super::{ClusterContext, erasure};

/// Limits the time that a refill takes when records are small.
const REFILL_RECORDS_MAX: u64 = 1_000_000;
/// A gap is reported once the stream has ended before the last record read this many times in a row. A single
/// occurrence proves nothing, because a deposed leader can report an old end.
const REGRESSIONS_MAX: u32 = 3;
/// Reading pauses while the event loop has this many bytes of records left to apply.
const READ_AHEAD_BYTES: usize = 4 << 20;
const GAP_CHECK_INTERVAL: Duration = Duration::from_millis(100);

pub(super) enum FeedEvent {
    /// A starting relay need not delay its `Join` any longer, because indexing is over or has been interrupted.
    MayJoin,
    /// The stream was replaced or emptied before any record was read, so this relay's writes may never come back.
    WritesLost,
    /// Another relay's index. It precedes the first record, and no record is only indexed.
    Copy(Box<IndexCopy>),
    /// The next record does not follow the previous one.
    Gap(GapKind),
    /// The records up to this sequence number were erased before this relay could read them.
    Erased(u64),
    /// The refill has met a purge or a loss from before this relay began to read.
    OldGap,
    /// The last record read is no longer the one with its sequence number. Reading starts over.
    Rewind,
    /// NATS has discarded every record that was indexed so far, and some that were not.
    IndexExpired,
    /// A record from before the refill.
    OldRecord(StoredRecord, OwnedSemaphorePermit),
    Record(StoredRecord, OwnedSemaphorePermit),
}

/// What has become of the records before a gap.
#[derive(Clone, Copy)]
pub(super) enum GapKind {
    /// The stream still has some of them, so their index stays valid.
    Interior,
    /// They were discarded or may have been replaced.
    Restart,
}

/// Identifies the stream that the feed reads, for cursors.
#[derive(Default)]
pub(super) struct StreamOrigin {
    /// A hash of the stream's name and creation time. Relays can differ in it (`cursor_issuers.rs`).
    id: AtomicU64,
    /// The stream lost or changed records below this sequence number after this relay had read them.
    lost_until: AtomicU64,
}

impl StreamOrigin {
    /// Returns the stream's id, and the sequence number below which a cursor without a tag cannot be trusted.
    pub(super) fn id_and_lost_until_sequence(&self) -> (u64, u64) {
        (self.id.load(Ordering::Relaxed), self.lost_until.load(Ordering::Relaxed))
    }

    fn set_identity(&self, name: &str, created_nanos: i128) {
        let digest = Sha256::new().chain_update(name).chain_update(created_nanos.to_be_bytes()).finalize();
        let id = u64::from_be_bytes(std::array::from_fn(|at| digest[at]));
        if self.id.swap(id, Ordering::Relaxed) != id {
            self.lost_until.store(0, Ordering::Relaxed);
        }
    }
}

struct StreamFollower {
    context: Arc<ClusterContext>,
    events: Sender<FeedEvent>,
    /// The sequence number and checksum of the last record read.
    last: Option<(u64, u32)>,
    /// The sequence number at which the refill begins.
    refill_from: u64,
    /// The sequence number of the stream's newest record when reading began.
    initial_end: u64,
    /// When a start last found that missing records were purged, and had not expired.
    purge_seen: Option<Instant>,
    /// The last gap that was read a second time.
    rechecked_gap: Range<u64>,
    /// After a loss, further gaps up to this sequence number are reported without a second read.
    lossy_until: u64,
    /// False once this relay may have written a record, because its requests must not complete before a copy's end.
    may_copy: bool,
    /// Another relay's index, until the first record has been read.
    copy: Option<IndexCopy>,
    /// The stream's creation time at the last attempt to read its first record.
    attempted_stream: Option<i128>,
    regressions: u32,
    read_ahead: Arc<Semaphore>,
}

/// Sends the stream's records to `events` until that channel closes.
pub(super) async fn follow_stream(context: Arc<ClusterContext>, events: Sender<FeedEvent>) {
    let read_ahead = Arc::new(Semaphore::new(READ_AHEAD_BYTES));
    let mut follower = StreamFollower {
        context,
        events,
        last: None,
        refill_from: 0,
        initial_end: 0,
        purge_seen: None,
        rechecked_gap: 0..0,
        lossy_until: 0,
        may_copy: true,
        copy: None,
        attempted_stream: None,
        regressions: 0,
        read_ahead,
    };

    let mut logged = String::new();
    while !follower.events.is_closed() {
        if follower.context.stream.is_connected()
            && let Err(error) = follower.read_until_failure().await
        {
            if error != logged {
                tracing::warn!("reading the NATS stream failed and will be retried: {error}");
                logged = error;
            }

            // An idle stream may have no further record until this relay writes one. With a copy, the records
            // to read exist already.
            if !follower.may_copy && follower.copy.is_none() {
                let _ends_the_loop = follower.send_feed_event(FeedEvent::MayJoin).await;
            }
        }
        sleep(RETRY_DELAY).await;
    }
}

impl StreamFollower {
    /// Reads with one consumer until it fails or the stream turns out to be a different one.
    async fn read_until_failure(&mut self) -> Result<(), String> {
        // The stream may have been replaced since the failure that interrupted the start.
        if let Some(IndexCopy { sequence, time_ms, .. }) = self.copy
            && !stream_has_record(&self.context, sequence, time_ms).await?
        {
            self.copy = None;
        }

        let info = self.context.stream.ensure_exists().await?;
        let state = info.state;
        let created = info.created.unix_timestamp_nanos();
        let identify = |context: &ClusterContext| context.origin.set_identity(&info.config.name, created);
        let start = match self.last {
            Some((sequence, _)) if sequence > state.last_sequence => {
                self.regressions += 1;
                return if self.regressions < REGRESSIONS_MAX {
                    Ok(())
                } else {
                    self.report_gap_or_rewind(FeedEvent::Rewind).await
                };
            }
            Some((sequence, _)) => sequence,
            None => {
                identify(&self.context);
                if self.attempted_stream.replace(created).is_some_and(|before| before != created || state.messages == 0)
                {
                    self.send_feed_event(FeedEvent::WritesLost).await?;
                }

                if self.copy.is_none() {
                    self.copy = self.plan_start(&state).await?;
                }
                if self.copy.is_some() { self.refill_from } else { 1 }
            }
        };
        self.regressions = 0;
        let mut reader = self.context.stream.open_reader(start, String::new()).await?;
        loop {
            let record = reader.next_record().await?;
            let gap = self.last.map_or(start.max(state.first_sequence), |(last, _)| last + 1)..record.sequence;
            if !gap.is_empty() && self.needs_recheck(&gap).await? {
                reader = self.recheck_gap(reader, &gap).await?;
                if !self.context.erasures().covers(gap) {
                    continue;
                }
            }

            if let Some(copy) = self.copy.take() {
                if record.sequence > copy.sequence {
                    return Err("NATS has discarded the last record of the copied index".to_owned());
                }
                self.send_feed_event(FeedEvent::Copy(Box::new(copy))).await?;
            }

            // The first 64 bytes identify a record, because they hold its writer and number.
            let this = (record.sequence, crc32fast::hash(&record.payload[..record.payload.len().min(64)]));
            match self.last {
                // A replica that is still catching up starts earlier than requested.
                Some(last) if this.0 < last.0 || this == last => continue,
                Some(last) if this.0 == last.0 => return self.report_gap_or_rewind(FeedEvent::Rewind).await,
                Some((last, _)) if this.0 > last + 1 && self.context.erasures().covers(last + 1..this.0) => {
                    self.send_feed_event(FeedEvent::Erased(this.0 - 1)).await?;
                }
                Some((last, _)) if this.0 > last + 1 => {
                    let is_old = this.0 <= self.initial_end + 1;
                    let has_expired = self.has_sequence_expired(last, is_old).await?;
                    if has_expired {
                        // The stream may be a new one that has already discarded the record to compare with.
                        identify(&self.context);
                    } else if this.0 > self.lossy_until {
                        self.lossy_until = self.context.stream.ensure_exists().await?.state.last_sequence + 1;
                    }
                    self.report_missing_records(last, has_expired, is_old).await?;
                }
                _ => {}
            }

            self.last = Some(this);
            erasure::log_if_new_note(&self.context, &record);

            let bytes = record.payload.len().min(READ_AHEAD_BYTES) as u32;
            let charge =
                Arc::clone(&self.read_ahead).acquire_many_owned(bytes).await.map_err(|error| error.to_string())?;
            let event = if record.sequence < self.refill_from { FeedEvent::OldRecord } else { FeedEvent::Record };
            if self.send_feed_event(event(record, charge)).await.is_err() {
                return Ok(());
            }
        }
    }

    /// Decides where the refill begins. If that is not the first record ever stored, tries to copy the index.
    ///
    /// The refill covers the newest `AEP_BUFFER_BYTES`, up to [`REFILL_RECORDS_MAX`] records.
    async fn plan_start(&mut self, state: &stream::State) -> Result<Option<IndexCopy>, String> {
        let mean_bytes = (state.bytes / state.messages.max(1)).max(1);
        let records = (self.context.shared.limits.replay_bytes_max as u64 / mean_bytes).min(REFILL_RECORDS_MAX);
        self.refill_from = state.last_sequence.saturating_sub(records).max(state.first_sequence);
        self.initial_end = state.last_sequence;
        self.lossy_until = 0;
        *self.context.erasures() = ErasureLog::default();

        if std::mem::take(&mut self.may_copy)
            && self.refill_from > 1
            && let Some(copy) = copy_index(&self.context, state, self.refill_from).await
        {
            self.refill_from = self.refill_from.min(copy.sequence);
            return Ok(Some(copy));
        }

        if self.refill_from == state.first_sequence {
            self.send_feed_event(FeedEvent::MayJoin).await?;
        }
        Ok(None)
    }

    /// Returns whether a gap may be the work of an erasure that this relay does not know of yet.
    async fn needs_recheck(&self, gap: &Range<u64>) -> Result<bool, String> {
        let is_settled =
            *gap == self.rechecked_gap || gap.end <= self.lossy_until || self.context.erasures().covers(gap.clone());
        Ok(!is_settled && self.context.stream.first_sequence().await? < gap.end)
    }

    /// Reads the latest erasures, and returns a new reader that begins at the gap. In nats-server 2.9, a purge makes
    /// a consumer skip other records too, so only a gap that appears twice is a loss.
    async fn recheck_gap(&mut self, reader: StreamReader, gap: &Range<u64>) -> Result<StreamReader, String> {
        reader.close().await;
        erasure::read_ahead(&self.context).await?;

        self.rechecked_gap = gap.clone();
        self.context.stream.open_reader(gap.start, String::new()).await
    }

    /// Reports that records are missing after the sequence number `last`.
    ///
    /// A running relay detects the loss of the newest records within about a second. A starting relay cannot tell a
    /// loss from a purge with the NATS tools, so it counts the loss only when it loads an affected session.
    async fn report_missing_records(&mut self, last: u64, has_expired: bool, is_old: bool) -> Result<(), String> {
        let is_indexing = last < self.refill_from;
        match (is_indexing, has_expired) {
            (true, true) => self.send_feed_event(FeedEvent::IndexExpired).await,
            // The index notes the skipped numbers by itself.
            (true, false) => Ok(()),
            (false, true) => self.report_gap_or_rewind(FeedEvent::Gap(GapKind::Restart)).await,
            (false, false) if is_old => self.report_gap_or_rewind(FeedEvent::OldGap).await,
            (false, false) => self.report_gap_or_rewind(FeedEvent::Gap(GapKind::Interior)).await,
        }
    }

    /// Returns whether NATS has discarded a record that precedes a gap. A purged session can leave thousands of old
    /// gaps, so those that closely follow one of them are not checked.
    async fn has_sequence_expired(&mut self, sequence: u64, is_old: bool) -> Result<bool, String> {
        if is_old && self.purge_seen.is_some_and(|at| at.elapsed() < GAP_CHECK_INTERVAL) {
            return Ok(false);
        }
        let has_expired = self.context.stream.first_sequence().await? > sequence;
        self.purge_seen = (!has_expired).then(Instant::now);
        Ok(has_expired)
    }

    async fn report_gap_or_rewind(&mut self, event: FeedEvent) -> Result<(), String> {
        self.attempted_stream = None;
        if let Some((sequence, _)) = self.last.take() {
            self.context.origin.lost_until.fetch_max(sequence + 1, Ordering::Relaxed);
        }
        self.send_feed_event(event).await
    }

    async fn send_feed_event(&self, event: FeedEvent) -> Result<(), String> {
        self.events.send(event).await.map_err(|error| error.to_string())
    }
}
