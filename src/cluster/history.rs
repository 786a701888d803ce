//! Serves resumes from the stream when a session's history has left memory (see `relay/owner/cold.rs`).
//!
//! Sessions are loaded one at a time and cached briefly, so many consumers of one session share a read.
//! `AEP_CLUSTER_COLD_BYTES` is split in three: the cache, the records being read, and the session built from them.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc::UnboundedReceiver;

use super::ClusterContext;
use super::nats::RETRY_DELAY;
use super::record::{self, ClusterNote, ParsedRecord, RecordLine, RecordTopic};
use crate::base::segment_pool::{CHUNK_BYTES, PoolBudget, SegmentPool};
use crate::engine::service::CoreId;
use crate::relay::Directory;
use crate::relay::buffer::{NewEvent, SessionBuffer};
use crate::relay::event::{Event, Parser, Scope};
use crate::relay::mail::cluster::{ClusterMail, ColdRequest};
use crate::relay::mail::page::{HistorySource, ReplayPhase};
use crate::relay::owner::cold;

/// NATS may place a consumer on a server that has just failed or is still rejoining. Each attempt gets a new one.
const READ_ATTEMPTS: u32 = 4;
/// How long an unused session stays cached.
const CACHE_TIME: Duration = Duration::from_secs(30);
/// How long after a page a half-read session is safe from eviction. Two large replays would otherwise reload each
/// other's session for every page.
const PIN_TIME: Duration = Duration::from_millis(250);

/// A page request, and the state of the feed when it was made.
pub(super) struct HistoryJob {
    pub owner: CoreId,
    pub request: ColdRequest,
    /// The sequence number of the last record applied.
    pub sequence: u64,
    /// Added to a sequence number, this gives the feed index. It changes with every gap.
    pub base: u64,
}

impl HistoryJob {
    fn session(&self) -> Arc<str> {
        match &self.request.page.cursor.phase {
            ReplayPhase::Positions { asked, .. } => {
                asked.front().map(|asked| Arc::clone(&asked.session)).unwrap_or_default()
            }
            _ => Arc::default(),
        }
    }
}

struct LoadedSession {
    directory: Directory,
    base: u64,
    /// It is complete up to this sequence number.
    sequence: u64,
    used: Instant,
    is_half_read: bool,
}

struct HistoryCache {
    context: Arc<ClusterContext>,
    parser: Parser,
    sessions: HashMap<Arc<str>, LoadedSession>,
    /// A third of `AEP_CLUSTER_COLD_BYTES`.
    share: usize,
}

/// Answers `jobs` until the channel closes. Each connection has at most one job at a time.
pub(super) async fn serve(context: Arc<ClusterContext>, mut jobs: UnboundedReceiver<HistoryJob>) {
    let (parser, share) = (Parser::lenient(context.shared.fingerprinter.clone()), context.settings.cold_bytes / 3);
    let mut cache = HistoryCache { context, parser, sessions: HashMap::new(), share };
    let mut waiting: VecDeque<HistoryJob> = VecDeque::new();
    loop {
        if cache.make_room()
            && let Some(job) = waiting.pop_front()
        {
            let newest = waiting.back().filter(|last| last.base == job.base).unwrap_or(&job).sequence;
            let loaded = if cache.has(&job) { Ok(()) } else { cache.load(job.session(), job.base, newest).await };
            match loaded {
                Ok(()) => cache.answer(job),
                Err(error) => {
                    tracing::warn!(
                        "cannot read history from the cluster's stream, so resuming consumers must reconnect: {error}"
                    );
                    waiting.drain(..).chain([job]).for_each(|job| cache.fail(&job));
                }
            }
        } else {
            match tokio::time::timeout(if waiting.is_empty() { CACHE_TIME } else { PIN_TIME }, jobs.recv()).await {
                Ok(Some(job)) => waiting.extend(cache.answer_if_cached(job)),
                Ok(None) => return,
                Err(_) => {}
            }
        }
        for _ in 0..jobs.len() {
            waiting.extend(jobs.try_recv().ok().and_then(|job| cache.answer_if_cached(job)));
            tokio::task::yield_now().await;
        }
        tokio::task::yield_now().await;
    }
}

impl HistoryCache {
    fn has(&self, job: &HistoryJob) -> bool {
        let needed = record::index_of(job.request.page.cursor.snapshot);
        self.sessions
            .get(&job.session())
            .is_some_and(|loaded| loaded.base == job.base && loaded.base + loaded.sequence >= needed)
    }

    /// Evicts sessions until the cache is within its share. Returns whether it is.
    fn make_room(&mut self) -> bool {
        self.sessions.retain(|_, loaded| loaded.used.elapsed() < CACHE_TIME);
        let bytes =
            |(name, loaded): (&Arc<str>, &LoadedSession)| name.len() + loaded.directory.held_bytes().max(CHUNK_BYTES);
        while self.sessions.iter().map(bytes).sum::<usize>() > self.share {
            let unpinned =
                self.sessions.iter().filter(|(_, loaded)| !loaded.is_half_read || loaded.used.elapsed() >= PIN_TIME);
            let Some((name, _)) = unpinned.min_by_key(|(_, loaded)| loaded.used) else { return false };
            self.sessions.remove(&Arc::clone(name));
        }
        true
    }

    /// Loads a session's records up to `sequence` into the cache.
    async fn load(&mut self, name: Arc<str>, base: u64, sequence: u64) -> Result<(), String> {
        let mut attempts = 1;
        let records = loop {
            match read_records(&self.context, &name, sequence, self.share).await {
                Err(_) if attempts < READ_ATTEMPTS => attempts += 1,
                result => break result?,
            }
            tokio::time::sleep(RETRY_DELAY).await;
        };
        self.context.metrics.cluster_cold_reads.add(u64::from(!records.is_empty()));
        let mut directory = Directory::new(SegmentPool::new(PoolBudget::new(self.share)), u32::MAX as usize, 1);
        for (sequence, payload) in records {
            for (arrival, line) in ParsedRecord::parse(&payload).iter().flat_map(|record| record.lines(base + sequence))
            {
                let (raw, is_command) = match line {
                    RecordLine::Event(raw) => (raw, false),
                    RecordLine::Note(ClusterNote::Settled { .. }, raw) => (raw, true),
                    _ => continue,
                };
                if let Ok(event) = self.parser.parse(raw)
                    && event.session() == Some(&name)
                    && (event.scope() == Scope::Command) == is_command
                {
                    admit(&mut directory, &name, &event, arrival);
                }
            }
            tokio::task::consume_budget().await;
        }
        self.sessions
            .insert(name, LoadedSession { directory, base, sequence, used: Instant::now(), is_half_read: false });
        Ok(())
    }

    /// Returns the job if its session must be loaded first.
    fn answer_if_cached(&mut self, job: HistoryJob) -> Option<HistoryJob> {
        if !self.has(&job) {
            return Some(job);
        }
        self.answer(job);
        None
    }

    fn answer(&mut self, mut job: HistoryJob) {
        let name = job.session();
        let Some(loaded) = self.sessions.get_mut(&name) else { return self.fail(&job) };
        loaded.used = Instant::now();
        let earliest = cold::buffer(&loaded.directory, &name).map(SessionBuffer::earliest);
        // Memory may reach further back than the stream. But a redelivered old event can also hide a hole after it.
        let memory_has_more = job
            .request
            .held
            .is_some_and(|(held, marks)| earliest.flatten().is_none_or(|own| held < own && !marks.is_exhausted(own)));
        let source = match (job.request.page.cursor.source, earliest) {
            (HistorySource::Stream(begun), Some(earliest)) if begun == earliest => HistorySource::Stream(begun),
            // The session was reloaded and has lost its start. Resuming again reveals whether that is a gap.
            (HistorySource::Stream(_), _) => return self.fail(&job),
            (_, Some(earliest)) if !memory_has_more => HistorySource::Stream(earliest),
            _ => HistorySource::Memory,
        };
        job.request.page.cursor.source = source;
        if source == HistorySource::Memory {
            return (self.context.post)(job.owner, ClusterMail::ColdMiss(job.request));
        }
        let page =
            cold::read_sessions(&mut loaded.directory, &mut self.parser, &self.context.shared, *job.request.page, 1);
        loaded.is_half_read = page.next.as_ref().is_some_and(|cursor| cursor.source == source);
        (self.context.post)(job.owner, ClusterMail::ColdPage(job.request.reader, page));
    }

    fn fail(&self, job: &HistoryJob) {
        (self.context.post)(job.request.reader, ClusterMail::ColdFailed(job.request.page.sub));
    }
}

/// Returns the newest `bytes_max` bytes of a session's records up to the sequence number `until`, without a hole.
async fn read_records(
    context: &ClusterContext,
    session: &str,
    until: u64,
    bytes_max: usize,
) -> Result<VecDeque<(u64, Vec<u8>)>, String> {
    let subject = RecordTopic::session(session).subject(&context.settings.name);
    let (mut records, mut bytes) = (VecDeque::new(), 0);
    let Some(last) = context.stream.last_of(&subject).await? else { return Ok(records) };
    let mut reader = context.stream.read(1, subject).await?;
    loop {
        let record = reader.next().await?;
        if record.sequence <= until {
            bytes += record.payload.len();
            // The copy releases the connection's read buffer, which also holds other records.
            records.push_back((record.sequence, record.payload.to_vec()));
        }
        while bytes > bytes_max
            && let Some((_, payload)) = records.pop_front()
        {
            bytes -= payload.len();
        }
        if record.sequence >= last.min(until) {
            break;
        }
    }
    // Retention may have overtaken the reader. Only the records that are still stored are certain to be contiguous.
    let first = context.stream.ensure().await?.state.first_sequence;
    records.retain(|(sequence, _)| *sequence >= first);
    Ok(records)
}

/// Adds an event, evicting the session's lowest positions if memory is short.
fn admit(directory: &mut Directory, session: &str, event: &Event<'_>, arrival: u64) {
    let new = NewEvent {
        raw: event.raw(),
        position: event.position(),
        fingerprint: event.fingerprint(),
        arrival,
        outline: event.outline(),
    };
    while directory.write(session, &new, arrival).is_err() {
        if directory.session(session).is_none_or(|id| directory.trim_lowest(id, new.raw.len()) == 0) {
            directory.write_unkept(session, &new, arrival);
            return;
        }
    }
}
