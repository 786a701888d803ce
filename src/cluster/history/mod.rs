//! Serves resumes from the stream when a session's history was evicted from memory (see `relay/owner/cold.rs`).
//!
//! Sessions are loaded one at a time and cached briefly. Consumers that resume the same session share one read.
//! `AEP_CLUSTER_COLD_BYTES` is split in three: the cache, the records being read, and the session built from them.

mod load;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc::UnboundedReceiver;

use super::ClusterContext;
use super::record::{self, RecordLink};
use crate::base::segment_pool::CHUNK_BYTES;
use crate::engine::service::CoreId;
use crate::relay::Shared;
use crate::relay::buffer::SessionBuffer;
use crate::relay::event::Parser;
use crate::relay::mail::cluster::{ClusterMail, ColdRequest};
use crate::relay::mail::history::HistoryTarget;
use crate::relay::mail::notice::RelayNotice;
use crate::relay::mail::page::{Asked, HistorySource, Page, PageRequest, ReplayPhase};
use crate::relay::owner::cold;
use crate::relay::owner::history::{self, SessionRanking};
use load::SessionHistory;

/// How long an unused session stays cached.
const CACHE_TIME: Duration = Duration::from_secs(30);
/// How long after a page a half-read session is safe from eviction. Two large replays would otherwise reload each
/// other's session for every page.
const PIN_TIME: Duration = Duration::from_millis(250);

/// A page request, and the state of the feed when it was made.
pub(super) struct HistoryJob {
    pub owner: CoreId,
    pub request: ColdRequest,
    /// The sequence numbers of the first and the last record applied since the start or the last gap.
    pub first: u64,
    pub sequence: u64,
    /// Added to a sequence number, this gives the feed index. It is 0 at the start and rises with every gap.
    pub base: u64,
    /// The session's newest records that this relay has read.
    pub newest: Vec<RecordLink>,
}

/// A session's name, and whether only its end is loaded, for consumers that are catching up.
type HistoryKey = (Arc<str>, bool);

impl HistoryJob {
    fn key(&self) -> HistoryKey {
        (Arc::clone(&self.request.session), self.is_catching_up())
    }

    fn is_catching_up(&self) -> bool {
        matches!(self.request.page.cursor.phase, ReplayPhase::CatchingUp { .. })
    }

    /// Returns whether this relay found a gap in the stream after the record at `sequence`.
    fn is_before_gap(&self, sequence: u64) -> bool {
        self.base > 0 && sequence < self.first
    }

    /// Returns the sequence number of the oldest record that the page may need.
    fn first_needed(&self) -> u64 {
        let ReplayPhase::CatchingUp { after, walk, .. } = &self.request.page.cursor.phase else { return 1 };
        self.sequence_of(walk.at.map_or(*after, |at| at.arrival())).max(self.first).max(1)
    }

    /// Returns the sequence number of the newest record that the page may need.
    fn last_needed(&self) -> u64 {
        let until = self.sequence_of(match self.request.page.cursor.phase {
            ReplayPhase::CatchingUp { until, .. } => until,
            _ => self.request.page.cursor.snapshot,
        });
        // Later records belong to other sessions, so a cached copy that ends here can still be shared.
        self.newest.iter().map(|link| link.sequence).max().map_or(until, |newest| newest.min(until))
    }

    fn sequence_of(&self, arrival: u64) -> u64 {
        record::index_of(arrival).saturating_sub(self.base)
    }
}

struct LoadedSession {
    history: SessionHistory,
    base: u64,
    /// The first and the last sequence number that were requested from NATS.
    from: u64,
    until: u64,
    used: Instant,
    is_half_read: bool,
}

struct HistoryCache {
    context: Arc<ClusterContext>,
    parser: Parser,
    sessions: HashMap<HistoryKey, LoadedSession>,
    /// A third of `AEP_CLUSTER_COLD_BYTES`.
    share: usize,
}

/// Answers `jobs` until the channel closes. Each connection has at most one job at a time.
pub(super) async fn serve(context: Arc<ClusterContext>, mut jobs: UnboundedReceiver<HistoryJob>) {
    let parser = Parser::lenient(context.shared.fingerprinter.clone());
    let share = context.shared.limits.cluster_cold_bytes_max / 3;
    let mut cache = HistoryCache { context, parser, sessions: HashMap::new(), share };
    let mut waiting: VecDeque<HistoryJob> = VecDeque::new();
    loop {
        if cache.evict_to_limit()
            && let Some(job) = waiting.pop_front()
        {
            let newest = waiting.back().filter(|last| last.base == job.base).unwrap_or(&job).sequence;
            let loaded = if cache.has(&job) { Ok(()) } else { cache.load(&job, newest).await };
            match loaded {
                Ok(()) => cache.answer(job),
                Err(error) => {
                    tracing::warn!(
                        "cannot read history from NATS, so the relay tells resuming consumers to reconnect: {error}"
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
        self.sessions.get(&job.key()).is_some_and(|loaded| {
            loaded.base == job.base && loaded.from <= job.first_needed() && loaded.until >= job.last_needed()
        })
    }

    /// Evicts sessions until the cache is within its share. Returns whether it is.
    fn evict_to_limit(&mut self) -> bool {
        self.sessions.retain(|_, loaded| loaded.used.elapsed() < CACHE_TIME);
        let bytes = |((name, _), loaded): (&HistoryKey, &LoadedSession)| {
            name.len() + loaded.history.directory.held_bytes().max(CHUNK_BYTES)
        };
        while self.sessions.iter().map(bytes).sum::<usize>() > self.share {
            let unpinned =
                self.sessions.iter().filter(|(_, loaded)| !loaded.is_half_read || loaded.used.elapsed() >= PIN_TIME);
            let Some((key, _)) = unpinned.min_by_key(|(_, loaded)| loaded.used) else { return false };
            self.sessions.remove(&key.clone());
        }
        true
    }

    /// Loads the job's session into the cache, up to the sequence number `until`.
    async fn load(&mut self, job: &HistoryJob, until: u64) -> Result<(), String> {
        let history = load::load(&self.context, &mut self.parser, job, until, self.share).await?;
        let (base, from, used) = (job.base, job.first_needed(), Instant::now());
        self.sessions.insert(job.key(), LoadedSession { history, base, from, until, used, is_half_read: false });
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
        let Some(loaded) = self.sessions.get_mut(&job.key()) else { return self.fail(&job) };
        loaded.used = Instant::now();
        if matches!(job.request.page.cursor.phase, ReplayPhase::History(_)) {
            let page = read_history(&loaded.history, &mut self.parser, &self.context.shared, *job.request.page);
            return self.context.post(job.owner, RelayNotice::ColdPage(job.request.reader, page));
        }
        let Some(source) = choose_source(&job, &loaded.history) else { return self.fail(&job) };
        job.request.page.cursor.source = source;
        if source == HistorySource::Memory {
            let is_absent = cold::buffer(&loaded.history.directory, &job.request.session).is_none();
            if is_absent && !job.is_catching_up() && (loaded.history.complete_from > 1 || job.base > 0) {
                job.request.page.cursor.source = HistorySource::Discarded;
            }
            return self.context.post(job.owner, ClusterMail::ColdMiss(job.request));
        }
        let SessionHistory { directory, uncertain_after, .. } = &mut loaded.history;
        let (parser, shared, request) = (&mut self.parser, &self.context.shared, *job.request.page);
        let (position, mut page) = match &request.cursor.phase {
            ReplayPhase::Positions { asked, .. } => (
                asked.front().and_then(|asked| asked.position),
                cold::read_sessions(directory, parser, shared, request, 1),
            ),
            _ => (None, cold::catch_up_session(directory, parser, shared, request)),
        };
        loaded.is_half_read = page.next.as_ref().is_some_and(|cursor| cursor.source == source);
        // Resuming from memory as well makes the owner announce a gap if the session's next event does not follow.
        if let Some(cursor) = page.next.as_mut().filter(|_| !loaded.is_half_read && uncertain_after.is_some())
            && let ReplayPhase::Positions { asked, .. } = &mut cursor.phase
        {
            asked.push_front(Asked { session: job.request.session, position: position.max(*uncertain_after) });
            cursor.source = HistorySource::Memory;
        }
        self.context.post(job.owner, RelayNotice::ColdPage(job.request.reader, page));
    }

    fn fail(&self, job: &HistoryJob) {
        self.context.post(job.request.reader, RelayNotice::ColdFailed(job.request.page.requester));
    }
}

/// Continues a `/history` query in a session that was loaded from the stream.
fn read_history(loaded: &SessionHistory, parser: &mut Parser, shared: &Shared, request: PageRequest) -> Page {
    let mut page = history::read_page(&loaded.directory, parser, shared, request, SessionRanking::Arrival);
    if let Some(ReplayPhase::History(query)) = page.next.as_mut().map(|cursor| &mut cursor.phase)
        && let HistoryTarget::Events(listing) = &mut query.target
        && query.limit > 0
        && query.found.is_finished
        && !query.found.has_more
    {
        // The stream has discarded records, and the session's lowest `seq` is above 1.
        listing.evicted |= loaded.complete_from > 1 && listing.lowest.is_some_and(|lowest| lowest.seq > 1);
    }
    page
}

/// Decides whether the stream or the owner's memory serves a page. Returns `None` if the consumer must reconnect.
fn choose_source(job: &HistoryJob, history: &SessionHistory) -> Option<HistorySource> {
    let ColdRequest { session, page, held, .. } = &job.request;
    let ReplayPhase::Positions { asked, at } = &page.cursor.phase else {
        let is_complete = history.complete_from <= job.first_needed();
        return Some(if is_complete { page.cursor.source } else { HistorySource::Memory });
    };
    let earliest = cold::buffer(&history.directory, session).map(SessionBuffer::earliest);
    let is_memory_better = match at {
        // Eviction has overtaken a replay from memory. Unless the stream has every event, the owner announces the gap.
        Some(_) => !cold::reaches_back(&history.directory, asked.front()?),
        // Memory may reach further back than the stream. But a redelivered old event can also hide a gap after it.
        None => held
            .is_some_and(|(held, marks)| earliest.flatten().is_none_or(|own| held < own && !marks.is_exhausted(own))),
    };
    match (page.cursor.source, earliest) {
        // If the session was reloaded and has lost its start, resuming again reveals whether that is a gap.
        (HistorySource::Stream(begun), _) => (earliest == Some(begun)).then_some(page.cursor.source),
        (_, Some(earliest)) if !is_memory_better => Some(HistorySource::Stream(earliest)),
        _ => Some(HistorySource::Memory),
    }
}
