//! Erases a session from every relay and from the stream.
//!
//! 1. A note makes every relay forget the session, at the same place in the stream.
//! 2. Further notes list the session's earlier records, so that no reader takes them for lost.
//! 3. NATS purges those records.
//!
//! If an erasure is interrupted, no relay serves the remaining records, and repeating the erasure purges them. No
//! list has that session any more, so an erasure of any prefix of its name purges them too.
//!
//! Consumers stay connected. A relay that is cut off forgets the session's events and questions when it reconnects,
//! before it answers a read. A refused erasure changes nothing. A purge by hand leaves no notes, so each start reads
//! the whole stream until the surrounding records expire.

pub(super) mod log;

use std::sync::Arc;

use futures_util::future::try_join_all;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::ClusterContext;
use super::nats::{StoredRecord, SubjectScan};
use super::record::{ParsedRecord, RecordLine, RecordTopic};
use super::sequence_set::SequenceSet;
use crate::engine::service::CoreId;
use crate::relay::mail::history::{ClusterRefusal, EraseRequest};
use crate::relay::mail::notice::RelayNotice;
use log::ErasureNote;

/// The notes of a purge that share a round trip. Their order does not matter.
const NOTES_IN_FLIGHT_MAX: usize = 32;

pub(super) struct ErasureJob {
    /// The client's core.
    pub(super) core: CoreId,
    pub(super) request: Box<EraseRequest>,
    /// Resolves once this relay has caught up with the stream.
    pub(super) caught_up: oneshot::Receiver<()>,
}

/// Runs one job at a time until the channel closes. The cores limit the number of jobs.
pub(super) async fn serve_erasure_jobs(context: Arc<ClusterContext>, mut jobs: UnboundedReceiver<ErasureJob>) {
    while let Some(ErasureJob { core, mut request, caught_up }) = jobs.recv().await {
        let result = match timeout(context.settings.publish_time, caught_up).await {
            Ok(Ok(())) => erase_if_permitted(&context, &request).await,
            _ => Err(unfinished("this relay is not up to date with NATS".to_owned())),
        };

        request.was_found |= matches!(result, Ok(true));
        request.cluster_refusal = result.err();
        context.send_notice_to_core(core, RelayNotice::Erased(request));
    }
}

fn unfinished(cause: String) -> ClusterRefusal {
    ClusterRefusal::Unfinished(format!("the session may still be in NATS: {cause}; retry"))
}

async fn erase_if_permitted(context: &ClusterContext, request: &EraseRequest) -> Result<bool, ClusterRefusal> {
    match context.stream.find_purge_obstacle(&context.settings).await.map_err(unfinished)? {
        Some(obstacle) => Err(ClusterRefusal::Unsupported(format!("nothing was erased, because {obstacle}"))),
        None => erase(context, request).await.map_err(unfinished),
    }
}

/// Erases a session. Returns whether the stream had events of it.
async fn erase(context: &ClusterContext, request: &EraseRequest) -> Result<bool, String> {
    let session = &*request.session;
    let was_retained = context.catalog().has_retained_event(session);
    let forget = ErasureNote::Forget { session: session.to_owned(), was_full: context.stream.is_full() };
    let end = append_note(context, &forget).await?;
    let had_events = purge(context, RecordTopic::for_session(session), end, was_retained).await?;
    context.erasures().mark_finished(end);

    if request.awaits_files {
        let unfinished = context.erasures().unfinished_erasures(session);
        for (topic, end) in unfinished {
            if context.stream.has_records(&topic.subject(&context.settings.name)).await? {
                purge(context, topic, end, true).await?;
            }
            context.erasures().mark_finished(end);
        }
    }
    Ok(had_events)
}

/// Purges a topic's records before the sequence number `end`. Returns true if they had events, or if `had_events` is set.
async fn purge(context: &ClusterContext, topic: RecordTopic, end: u64, mut had_events: bool) -> Result<bool, String> {
    let subject = topic.subject(&context.settings.name);
    let was_replicated = context.stream.is_replicated();

    // Most sessions have no live session. Asking for that costs NATS less than a reader does.
    let mut scan = SubjectScan::new(&context.stream, &subject, end);
    if !had_events && scan.confirm_end().await? {
        return Ok(false);
    }

    let mut reader = context.stream.open_reader(1, subject.clone()).await?;
    let mut sequences = SequenceSet::default();
    while let Some(stored) = scan.next_record(&mut reader).await?
        && stored.sequence < end
    {
        sequences.insert(stored.sequence);
        had_events = had_events || has_events(&stored.payload);
        tokio::task::consume_budget().await;
    }
    reader.close().await;

    let notes = ErasureNote::for_purge(sequences);
    if notes.is_empty() {
        return Ok(had_events);
    }

    for group in notes.chunks(NOTES_IN_FLIGHT_MAX) {
        try_join_all(group.iter().map(|note| append_note(context, note))).await?;
    }

    // The stream may have gained replicas during a long scan.
    if !was_replicated && let Some(risk) = context.stream.find_purge_risk(&context.settings).await? {
        return Err(risk);
    }

    context.stream.purge_before(subject, end).await?;
    Ok(had_events)
}

fn has_events(payload: &[u8]) -> bool {
    ParsedRecord::parse(payload)
        .is_ok_and(|record| record.lines(0).any(|(_, line)| matches!(line, RecordLine::Event(_))))
}

/// Stores a note and returns its sequence number.
async fn append_note(context: &ClusterContext, note: &ErasureNote) -> Result<u64, String> {
    let payload = note.encode_record(context.instance);
    if payload.len() > context.stream.payload_bytes_max() {
        return Err("the session's name exceeds the max_payload of NATS".to_owned());
    }

    context.stream.append(RecordTopic::Erasures.subject(&context.settings.name), payload.into()).await
}

/// Adds a record to the log of erasures if it is a note that the log lacks.
pub(super) fn log_if_new_note(context: &ClusterContext, stored: &StoredRecord) {
    let Some(note) = ErasureNote::from_record(stored) else { return };
    if stored.sequence <= context.erasures().last_note_sequence() {
        return;
    }

    if matches!(note, ErasureNote::Forget { was_full: true, .. }) {
        context.stream.mark_as_having_been_full();
    }
    context.erasures().add_note(note, stored.sequence);
}

/// Reads the notes that the feed has not reached yet, because they may explain missing records.
pub(super) async fn read_ahead(context: &ClusterContext) -> Result<(), String> {
    let subject = RecordTopic::Erasures.subject(&context.settings.name);
    let last_note = context.erasures().last_note_sequence();

    // A replica may lack the latest notes, which only a scan of all notes shows.
    let may_lag = context.stream.is_replicated();
    let start = if may_lag { 1 } else { last_note + 1 };
    let mut reader = context.stream.open_reader(start, subject.clone()).await?;
    let mut scan = SubjectScan::new(&context.stream, &subject, last_note);

    loop {
        let next = if may_lag { scan.next_record(&mut reader).await? } else { reader.next_stored_record().await? };
        let Some(stored) = next else { break };
        log_if_new_note(context, &stored);
    }

    reader.close().await;
    Ok(())
}
