//! Lists the chunks that reads will need soon, with the records that each consists of.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::plan::take_feasible;
use super::{BatchMember, SessionSpan, bounds_of};
use crate::cluster::archive::cache::{ChunkCache, WindowLookup};
use crate::cluster::archive::catalog::StreamCatalog;
use crate::cluster::archive::catalog_session::CatalogSession;
use crate::cluster::archive::chunk::{CHUNK_BYTES, ChunkKey, ChunkKind, ChunkRequest};
use crate::cluster::archive::filter_search::FilterSearch;
use crate::cluster::archive::numbering::Sequence;
use crate::cluster::archive::session_parts::{chunk_request_for_part, parts_in_range};
use crate::relay::buffer::EventSortKey;
use crate::relay::filter::partial_attribute_match::GroupMatch;
use crate::relay::mail::history::HistoryTarget;
use crate::relay::mail::read_progress::{ReplayPhase, ResumePosition};
use crate::relay::mail::replay_page::PageRequest;
use crate::relay::replay::event_store::{ANY_TIME, KeyRange};

/// How far ahead of a walk a batch looks.
const SESSIONS_MAX: usize = 4096;
/// How many waiting reads, and how many positions of one resume, a batch considers.
const NAMED_CHUNKS_MAX: usize = 512;
/// A batch covers a page of a list, but at least this many sessions.
const LISTED_SESSIONS_MIN: usize = 16;

/// How a read came to need a chunk.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Demand {
    /// A walk or a list takes the events that the catalog knows of.
    Listed,
    /// A client has named the session, and must also learn of lost records beyond the ends that the catalog knows.
    Named,
}

/// Returns `needed`, followed by the chunks that `page` or the `waiting` reads will need. Returns `None` if `needed`
/// must be loaded alone.
pub(in crate::cluster::archive) fn list_candidates<'a>(
    catalog: &StreamCatalog,
    cache: &ChunkCache,
    search: Option<&FilterSearch>,
    page: &PageRequest,
    needed: &ChunkRequest,
    waiting: impl Iterator<Item = &'a ChunkRequest>,
) -> Option<Vec<BatchMember>> {
    let mut kinds = BTreeSet::from([needed.key.kind.clone()]);
    let mut is_new =
        |request: &ChunkRequest| !is_cached(catalog, cache, request) && kinds.insert(request.key.kind.clone());

    if let ChunkKind::Part(name) = &needed.key.kind
        && let Some(ahead) = sessions_to_be_read_next(catalog, search, page, catalog.session(name)?)
    {
        let first = describe(catalog, needed, Demand::Listed)?;
        let undivided = ahead.into_iter().filter(|session| session.is_undivided());
        let keys = undivided.map(|session| ChunkKey::first_part(Arc::clone(session.name())));
        let requests = keys.map(|key| ChunkRequest { key, until: None }).filter(is_new);
        let later = requests.filter_map(|request| describe(catalog, &request, Demand::Listed));
        return Some(take_feasible(catalog, first, later));
    }

    let mut members = vec![describe(catalog, needed, Demand::Named)?];
    let (first, last) = bounds_of(&members)?;

    let others = waiting.take(NAMED_CHUNKS_MAX).filter(|request| is_new(request));
    members.extend(others.filter_map(|request| describe(catalog, request, Demand::Named)));
    // Those that lengthen the pass the least come first.
    members[1..].sort_by_cached_key(|member| {
        bounds_of(std::slice::from_ref(member)).map(|(start, end)| end.max(last).get() - start.min(first).get())
    });

    if let ReplayPhase::Positions { asked, .. } = &page.progress.phase {
        let parts = asked.iter().take(NAMED_CHUNKS_MAX).filter_map(|asked| part_for_resume(catalog, asked));
        members.extend(parts.filter(is_new).filter_map(|request| describe(catalog, &request, Demand::Named)));
    }
    Some(members)
}

fn is_cached(catalog: &StreamCatalog, cache: &ChunkCache, request: &ChunkRequest) -> bool {
    match &request.key.kind {
        ChunkKind::Part(name) => {
            let until = request.until.or_else(|| catalog.session(name).map(CatalogSession::last_arrival));
            until.is_some_and(|until| cache.find_session_part(&request.key, until).is_some())
        }
        ChunkKind::Window(_) => matches!(cache.find_window_at_arrival(&request.key), WindowLookup::Cached(_)),
    }
}

fn part_for_resume(catalog: &StreamCatalog, asked: &ResumePosition) -> Option<ChunkRequest> {
    let parts = catalog.fully_indexed_session(&asked.session)?.unexpired_parts(catalog.last_expired_arrival());
    let range = KeyRange::After(Some(EventSortKey::new(asked.position, 0)));
    let index = parts_in_range(parts, parts.len() - 1, range).next()?;
    Some(chunk_request_for_part(&asked.session, parts, index))
}

/// Finds a chunk's records. Returns `None` if it has none, or if the catalog cannot tell where they end.
fn describe(catalog: &StreamCatalog, request: &ChunkRequest, demand: Demand) -> Option<BatchMember> {
    // A part ends within one of its session's records. A window need not, so its sessions are read to their ends.
    let (names, end) = match &request.key.kind {
        ChunkKind::Part(name) => (std::slice::from_ref(name), request.until),
        ChunkKind::Window(names) => (names.as_deref()?, None),
    };

    let sequence_of = |arrival| catalog.stream_numbering().sequence_of_arrival(arrival).max(Sequence::FIRST);
    let after = request.key.after.max(catalog.last_expired_arrival());
    let last_loss = if demand == Demand::Named { catalog.loss_watermarks().unattributed } else { 0 };

    let mut spans = Vec::new();
    let mut bytes = CHUNK_BYTES as u64;
    for name in names.iter().filter(|name| catalog.may_have_events_after(name, after)) {
        let session = catalog.fully_indexed_session(name).filter(|session| session.last_arrival() > last_loss)?;
        let until = end.unwrap_or(session.last_arrival());
        let first = sequence_of(session.first_known_arrival().max(after + 1));
        let last = Some(sequence_of(until)).filter(|last| *last >= first)?;

        // Without a loss, the records before a session's first event hold only claims and the like.
        let checked_from = if last_loss > after { sequence_of(after + 1) } else { first };
        spans.push(SessionSpan { name: Arc::clone(name), first, last, checked_from });
        bytes += session.estimate_loaded_bytes(after, until, catalog.part_bytes());
    }

    let until = request.until.or(Some(catalog.last_read_arrival()));
    let request = ChunkRequest { key: request.key.clone(), until };
    (!spans.is_empty()).then_some(BatchMember { request, spans, bytes })
}

/// Returns the sessions whose events a walk or a list will read next.
fn sessions_to_be_read_next<'a>(
    catalog: &'a StreamCatalog,
    search: Option<&FilterSearch>,
    PageRequest { filter, progress, .. }: &PageRequest,
    current: &CatalogSession,
) -> Option<Vec<&'a CatalogSession>> {
    match &progress.phase {
        ReplayPhase::Sessions(_) => {
            let ahead = catalog
                .sessions_by_last_unique_arrival(current.last_unique_arrival()..)
                .take(SESSIONS_MAX)
                .map(|(_, session)| session);
            Some(ahead.filter(|session| session.match_against_filter(filter, &ANY_TIME) != GroupMatch::None).collect())
        }
        ReplayPhase::History(query) => {
            let HistoryTarget::Sessions(listing) = &query.target else { return None };
            let queued = listing.queue.iter().rev().filter_map(|(_, name)| catalog.session(name));

            let lacks_summary = |session: &&CatalogSession| {
                session.match_against_filter(filter, &query.times) == GroupMatch::Unknown
                    || session.has_expired_events(catalog.last_expired_arrival())
                    || !session.first_and_latest_events().has_both()
            };
            let may_match = |session: &&CatalogSession| {
                search.is_none_or(|search| !search.excludes_session(catalog, session, &query.times, progress.until))
            };

            let ahead = queued.take(SESSIONS_MAX).filter(may_match).take(query.limit.max(LISTED_SESSIONS_MIN));
            Some(ahead.filter(lacks_summary).collect())
        }
        ReplayPhase::Positions { .. } | ReplayPhase::Newest(_) | ReplayPhase::Arrivals(_) => None,
    }
}
