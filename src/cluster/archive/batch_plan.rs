//! Plans to load many short sessions in one pass over the stream. Reading a single subject takes several round trips,
//! which would dominate a walk over thousands of sessions.

use std::sync::Arc;

use super::cache::ChunkCache;
use super::catalog::StreamCatalog;
use super::catalog_session::CatalogSession;
use super::chunk::{ChunkKey, ChunkKind, ChunkRequest};
use super::filter_search::FilterSearch;
use crate::relay::filter::partial_attribute_match::GroupMatch;
use crate::relay::mail::history::HistoryTarget;
use crate::relay::mail::read_progress::ReplayPhase;
use crate::relay::mail::replay_page::PageRequest;
use crate::relay::replay::event_store::ANY_TIME;

/// Starting to read a subject takes about as long as receiving this many bytes of records.
const SUBJECT_COST_BYTES: u64 = 128 << 10;
/// The longest pass. Other loads wait for it.
const PASS_BYTES_MAX: u64 = 64 << 20;
/// How far ahead of a walk a batch looks.
const SESSIONS_MAX: usize = 4096;
/// A batch covers a page of a list, but at least this many sessions.
const LISTED_SESSIONS_MIN: usize = 16;

/// Returns a request for the session that `single` needs and those that the read needs next, if that is cheaper.
pub(super) fn plan_batch_load(
    catalog: &StreamCatalog,
    cache: &ChunkCache,
    search: Option<&FilterSearch>,
    page: &PageRequest,
    single: &ChunkRequest,
) -> Option<ChunkRequest> {
    let ChunkKind::Part(name) = &single.key.kind else { return None };
    let first = catalog.fully_indexed_session(name)?;

    let is_loaded = |session: &CatalogSession| {
        cache.find_session_part(&ChunkKey::first_part(Arc::clone(session.name())), session.last_arrival()).is_some()
    };
    let later =
        sessions_to_be_read_next(catalog, search, page, first)?.into_iter().filter(|session| session.name() != name);
    let later = later.filter(|session| catalog.fully_indexed_session(session.name()).is_some() && !is_loaded(session));
    let later = later.filter_map(|session| Some((session, session.loaded_bytes_if_single_part()?)));

    let mut names = Vec::new();
    let mut best = None;
    let mut after = u64::MAX;
    let mut until = 0;
    let mut bytes = 0;
    for (session, own_bytes) in [(first, first.loaded_bytes_if_single_part()?)].into_iter().chain(later) {
        after = after.min(session.first_known_arrival() - 1).max(catalog.last_expired_arrival());
        until = until.max(session.last_arrival());
        bytes += own_bytes;
        let pass_bytes = catalog.estimate_bytes(after, until);
        if bytes > catalog.bytes_max() / 4 || pass_bytes > PASS_BYTES_MAX {
            break;
        }

        names.push(Arc::clone(session.name()));
        // The pass also reads the other sessions in its range. Keep the longest batch that is cheaper despite that.
        if names.len() > 1 && pass_bytes <= bytes as u64 + SUBJECT_COST_BYTES * names.len() as u64 {
            best = Some((names.len(), after, until));
        }
    }

    let (count, after, until) = best?;
    names.truncate(count);
    Some(ChunkRequest { key: ChunkKey { kind: ChunkKind::Batch(names), after }, until: Some(until) })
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
        ReplayPhase::Positions { .. } | ReplayPhase::Arrivals(_) => None,
    }
}
