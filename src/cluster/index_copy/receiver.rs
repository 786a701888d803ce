//! The starting relay's side of a copy.
//!
//! The relay reads the whole stream instead if no relay of a compatible version answers within about 6 s, if reads from
//! NATS keep failing for 30 s, if NATS has lost records, or if the running relay's memory limits make its index
//! unsuitable.

use std::fmt::Display;
use std::time::{Duration, Instant};

use async_nats::Subscriber;
use async_nats::jetstream::stream;
use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};

use super::{CopyHeader, IndexCopy, request_subject};
use crate::cluster::archive::catalog::StreamCatalog;
use crate::cluster::archive::catalog_session::CatalogSession;
use crate::cluster::nats::RETRY_DELAY;
use crate::cluster::record::decode_json;
use crate::cluster::{ClusterContext, erasure};
use crate::relay::questions::peer_copy::TableCopy;

const PAGE_TIMEOUT: Duration = Duration::from_secs(2);
/// NATS picks a relay at random for each request, so another attempt may reach a healthy one.
const ATTEMPTS_MAX: u32 = 3;
/// Indexing fewer records than this takes less time than a failed attempt.
const RETRY_RECORDS_MIN: u64 = 250_000;
/// How long a relay keeps asking while the running relays are busy with other copies.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a relay repeats a read from NATS that a copy needs, before it gives up on copying.
const NATS_RETRY_TIME: Duration = Duration::from_secs(30);
/// The lines before the sessions, or one session, may take this many bytes more than a quarter of `AEP_BUFFER_BYTES`.
const LINE_BYTES_BASE: usize = 16 << 20;

enum CopyError {
    NoRelay,
    Busy,
    Failed(String),
}

impl<T: Display> From<T> for CopyError {
    fn from(cause: T) -> Self {
        Self::Failed(cause.to_string())
    }
}

/// Copies the index from a running relay. Returns `None` if this relay must read the whole stream.
pub(in crate::cluster) async fn copy_index(
    context: &ClusterContext,
    state: &stream::State,
    refill_from: u64,
) -> Option<IndexCopy> {
    // Only a copy has the questions whose requests the stream has discarded.
    let attempts = if state.first_sequence <= 1 && refill_from < RETRY_RECORDS_MIN { 1 } else { ATTEMPTS_MAX };
    let started = Instant::now();
    let mut failures = 0;

    while failures < attempts && started.elapsed() < BUSY_TIMEOUT {
        match try_copy(context, state).await {
            Ok(copy) => {
                tracing::info!(sequence = copy.sequence, "copied the index of the NATS stream from a running relay");
                return Some(copy);
            }
            Err(CopyError::NoRelay) => break,
            Err(CopyError::Busy) => sleep(RETRY_DELAY).await,
            Err(CopyError::Failed(cause)) => {
                tracing::info!("cannot copy the index of the NATS stream from a running relay: {cause}");
                failures += 1;
            }
        }
    }
    None
}

async fn try_copy(context: &ClusterContext, state: &stream::State) -> Result<IndexCopy, CopyError> {
    // The running relays still know what was lost, or was purged with the NATS tools, after they had read it.
    retry_nats_read(|| erasure::read_ahead(context)).await?;
    let erased = context.erasures().purged().count_from(state.first_sequence);
    if state.first_sequence + state.messages + erased <= state.last_sequence {
        return Err("the stream lacks records that no erasure accounts for".into());
    }

    let mut lines = LineReceiver::request(context).await?;
    let header: CopyHeader = lines.next().await?;
    let mut catalog: StreamCatalog = lines.next().await?;
    catalog.adapt_copy_to(&context.catalog())?;
    let issuers = lines.next().await?;

    let mut questions: Vec<TableCopy> = Vec::new();
    for _ in 0..header.owners {
        questions.push(lines.next().await?);
    }
    if header.buffer_bytes < context.shared.limits.replay_bytes_max && questions.iter().any(TableCopy::has_losses) {
        return Err("that relay has dropped questions, and has a lower AEP_BUFFER_BYTES".into());
    }

    for _ in 0..header.sessions {
        lines.reset_byte_limit();
        catalog.add_copied_session(CatalogSession::from_copy(lines.next().await?).ok_or("a session is invalid")?);
    }

    let CopyHeader { sequence, time_ms, witnesses, .. } = header;
    // The other relay may have yet to notice that the stream was replaced or restored.
    if !retry_nats_read(|| stream_has_record(context, sequence, time_ms)).await? {
        return Err("the stream lacks the last record that the relay has read".into());
    }
    Ok(IndexCopy { sequence, time_ms, catalog, issuers, witnesses, questions })
}

/// Repeats a read that fails, because a passing error must not cost the questions that only the copy has.
async fn retry_nats_read<T, F: Future<Output = Result<T, String>>>(read: impl Fn() -> F) -> Result<T, String> {
    let started = Instant::now();
    let mut logged = String::new();

    loop {
        match read().await {
            Err(error) if started.elapsed() < NATS_RETRY_TIME => {
                if error != logged {
                    tracing::warn!("reading the NATS stream failed and will be retried: {error}");
                    logged = error;
                }
            }
            result => return result,
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Returns whether the stream has the record `sequence`, and stored it at `time_ms`.
pub(in crate::cluster) async fn stream_has_record(
    context: &ClusterContext,
    sequence: u64,
    time_ms: u64,
) -> Result<bool, String> {
    let state = context.stream.ensure_exists().await?.state;
    if !(state.first_sequence..=state.last_sequence).contains(&sequence) {
        return Ok(false);
    }

    let mut reader = context.stream.open_reader(sequence, String::new()).await?;
    let mut record = reader.next_record().await?;
    // A replica that is still catching up starts earlier than requested.
    while record.sequence < sequence {
        record = reader.next_record().await?;
    }
    reader.close().await;

    Ok((record.sequence, record.time_ms) == (sequence, time_ms))
}

/// Joins the pages of a copy, and splits them into lines.
struct LineReceiver<'a> {
    context: &'a ClusterContext,
    pages: Subscriber,
    unread: BytesMut,
    /// The bytes received since the limit was last reset.
    received: usize,
}

impl<'a> LineReceiver<'a> {
    async fn request(context: &'a ClusterContext) -> Result<Self, CopyError> {
        let client = context.stream.client();
        let inbox = client.new_inbox();
        let pages = client.subscribe(inbox.clone()).await?;

        let page_bytes = context.stream.payload_bytes_max().to_string();
        client.publish_with_reply(request_subject(context), inbox, page_bytes.into()).await?;
        Ok(Self { context, pages, unread: BytesMut::new(), received: 0 })
    }

    fn reset_byte_limit(&mut self) {
        self.received = 0;
    }

    async fn next<T: DeserializeOwned>(&mut self) -> Result<T, CopyError> {
        let mut searched = 0;
        loop {
            if let Some(at) = memchr::memchr(b'\n', &self.unread[searched..]) {
                let line = self.unread.split_to(searched + at + 1);
                return Ok(decode_json(line.trim_ascii_end()).ok_or("a line is invalid")?);
            }

            searched = self.unread.len();
            self.receive_page().await?;
        }
    }

    async fn receive_page(&mut self) -> Result<(), CopyError> {
        let page = timeout(PAGE_TIMEOUT, self.pages.next()).await.ok().flatten();
        let page = page.ok_or("timed out waiting for that relay")?;
        if page.status.is_some() {
            return Err(CopyError::NoRelay);
        }

        self.received += page.payload.len();
        if self.received > LINE_BYTES_BASE + self.context.shared.limits.replay_bytes_max / 4 {
            return Err("the copy is too large for this relay's AEP_BUFFER_BYTES".into());
        }

        self.unread.extend_from_slice(&page.payload);
        Ok(self.context.stream.client().publish(page.reply.ok_or(CopyError::Busy)?, Bytes::new()).await?)
    }
}
