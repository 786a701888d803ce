//! Serves resumed subscriptions and `/history` in a cluster, where the stream may hold events that were evicted from
//! memory.
//!
//! The owner serves the requested sessions that it holds in full. For any other session it passes the page request to
//! the cluster thread, which loads the session into a separate [`Directory`] and pages through it with the same code.
//! Arrival numbers derive from the stream, so a cursor's snapshot means the same in both directories. A replay that
//! eviction overtakes can therefore continue from the stream.

#![cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "only the cluster thread attaches a core"))]

use std::collections::VecDeque;
use std::sync::Arc;

use crate::base::segment_pool::SegmentPool;
use crate::engine::service::CoreId;
use crate::ops::metrics::EvictionCause;
use crate::relay::buffer::{CatchUpCursor, Marks, SessionBuffer};
use crate::relay::event::{Parser, Position};
use crate::relay::mail::cluster::{ClusterLink, ClusterRequest, ColdRequest};
use crate::relay::mail::history::{HistoryQuery, HistoryTarget};
use crate::relay::mail::page::{
    Asked, Cursor, HistorySource, Page, PageItem, PageMemory, PageRequest, ReplayPhase, SessionWalk,
};
use crate::relay::owner::directory::Directory;
use crate::relay::owner::history::{self, SessionRanking};
use crate::relay::owner::{Owner, replay};
use crate::relay::shared::Shared;

/// Maximum number of sessions checked for one page.
pub(super) const SESSIONS_PER_PAGE: usize = 256;

impl Owner {
    pub(in crate::relay) fn attach_cluster(&mut self, link: Arc<ClusterLink>) {
        self.cluster = Some(link);
    }

    /// Drops every session and tombstone, so that resumes are checked against the stream alone.
    pub(in crate::relay) fn forget_history(&mut self) {
        while let Some((_, session)) = self.directory.oldest() {
            self.evict(session, EvictionCause::Bytes);
        }
        let Shared { replay_budget, limits, owners, .. } = &*self.shared;
        self.directory =
            Directory::new(SegmentPool::new(Arc::clone(replay_budget)), limits.buffer_events_max, owners.cores());
        self.publish_state();
    }

    /// Reads a page from memory. Returns `None` if it passed the request to the cluster thread instead.
    pub(super) fn read_replay_page(
        &mut self,
        parser: &mut Parser,
        reader: CoreId,
        request: PageRequest,
    ) -> Option<Page> {
        let Self { directory, shared, cluster, .. } = self;
        let Some(link) = cluster.as_ref().filter(|_| !matches!(request.cursor.phase, ReplayPhase::Everything(_)))
        else {
            return Some(replay::read(directory, parser, self.arrival, page_limits(shared), request));
        };
        if let Some(session) = missing_session(directory, &request.cursor).cloned() {
            let held = buffer(directory, &session).and_then(|buffer| Some((buffer.earliest()?, *buffer.marks())));
            let request = ColdRequest { reader, session, page: Box::new(request), held };
            (link.send)(self.core, ClusterRequest::ReadCold(request));
            return None;
        }
        Some(match &request.cursor.phase {
            ReplayPhase::Positions { asked, .. } if !asked.is_empty() => {
                let more =
                    asked.iter().skip(1).take(SESSIONS_PER_PAGE).take_while(|asked| holds(directory, asked)).count();
                read_sessions(directory, parser, shared, request, 1 + more)
            }
            _ => catch_up(directory, parser, shared, request, self.arrival),
        })
    }

    /// Continues a `/history` query: in memory first, and in the stream once a session's buffer is used up. Returns
    /// `None` if it passed the request to the cluster thread.
    pub(super) fn read_cluster_history(
        &self,
        parser: &mut Parser,
        reader: CoreId,
        request: PageRequest,
    ) -> Option<Page> {
        if let (ReplayPhase::History(query), HistorySource::Stream(_)) = (&request.cursor.phase, request.cursor.source)
            && let (HistoryTarget::Events(listing), Some(link)) = (&query.target, &self.cluster)
        {
            let session = Arc::clone(&listing.session);
            let request = ColdRequest { reader, session, page: Box::new(request), held: None };
            (link.send)(self.core, ClusterRequest::ReadCold(request));
            return None;
        }
        let mut page = history::read_page(&self.directory, parser, &self.shared, request, SessionRanking::Arrival);
        if let Some(Cursor { phase: ReplayPhase::History(query), source, snapshot, .. }) = &mut page.next
            && let Some(needed) = self.continue_in_stream(query)
        {
            (*source, *snapshot) = (HistorySource::Stream(None), needed);
        }
        Some(page)
    }

    /// Reopens a finished query if the stream may have older events of its session. Returns the arrival number up to
    /// which the session must be loaded.
    fn continue_in_stream(&self, query: &mut HistoryQuery) -> Option<u64> {
        let HistoryQuery { target: HistoryTarget::Events(listing), found, limit, until, .. } = query else {
            return None;
        };
        let marks = marks(&self.directory, &listing.session);
        let may_lack_start = self.timeline.has_unseen_events() || self.directory.forgotten_arrival() > 0;
        let needs_stream = match marks {
            _ if !found.is_finished || found.has_more => false,
            None => may_lack_start,
            Some(marks) if *limit == 0 => marks.highest_admitted().is_none(),
            Some(marks) => {
                marks.has_evicted()
                    || (may_lack_start && marks.lowest_admitted() != Some(Position { epoch: 0, seq: 0 }))
            }
        };
        if !needs_stream {
            return None;
        }
        if *limit > 0 && found.items.len() >= *limit {
            (found.has_more, listing.evicted) = (true, false);
            return None;
        }
        found.is_finished = false;
        // Later pages can use the copy that was loaded for an earlier one.
        Some(until.unwrap_or(0).min(listing.asked_before.map_or(u64::MAX, |before| before.arrival())))
    }
}

/// Returns the cursor's current session if it must be read from the stream.
fn missing_session<'a>(directory: &Directory, cursor: &'a Cursor) -> Option<&'a Arc<str>> {
    match (&cursor.phase, cursor.source) {
        (ReplayPhase::CatchingUp { walk, .. }, HistorySource::Stream(_)) => walk.name.as_ref(),
        (ReplayPhase::Positions { asked, .. }, HistorySource::Stream(_)) => Some(&asked.front()?.session),
        (ReplayPhase::Positions { asked, at }, HistorySource::Undecided) => {
            let first = asked.front()?;
            let is_missing = match at {
                Some(at) => {
                    marks(directory, &first.session).is_none_or(|marks| at.with_gap_detection().is_overtaken(marks))
                }
                None => !holds(directory, first),
            };
            is_missing.then_some(&first.session)
        }
        _ => None,
    }
}

/// Reads the events that arrived during a replay, up to the arrival number `newest`. The page ends before the first
/// session that has lost such events from memory, and its cursor continues that session from the stream.
pub(super) fn catch_up(
    directory: &mut Directory,
    parser: &mut Parser,
    shared: &Shared,
    request: PageRequest,
    newest: u64,
) -> Page {
    let Cursor { snapshot, announce, live, source, .. } = request.cursor;
    let (after, until, begun) = match &request.cursor.phase {
        ReplayPhase::CatchingUp { after, until, walk } => (*after, *until, walk.name.clone().zip(walk.at)),
        _ => (snapshot, snapshot, None),
    };
    let cursor = |source, phase| Cursor { snapshot, announce, live, source, phase };
    // The first session's gap is real if the stream was already asked for that session.
    let checked = begun.as_ref().filter(|_| source == HistorySource::Memory).map(|(name, _)| &**name);
    let (filter, start) = (Arc::clone(&request.filter), request.memory.items.len());
    let mut page = replay::read(directory, parser, until, page_limits(shared), request);
    if let Some((index, name)) = first_gap(&page, start, checked) {
        page.items.truncate(index);
        let served = begun.filter(|(begun, _)| *begun == name).map_or(after, |(_, at)| at.arrival());
        let walk = SessionWalk { name: Some(name), at: Some(CatchUpCursor::after(served)) };
        page.next = Some(cursor(HistorySource::Stream(None), ReplayPhase::CatchingUp { after, until, walk }));
    } else if let Some(next) = &mut page.next {
        next.source = HistorySource::Undecided;
    } else if live && until < newest {
        // The next round shares this page. Otherwise steady publishing would keep the replay from ever ending.
        let phase = ReplayPhase::CatchingUp { after: until, until: newest, walk: SessionWalk::BEGINNING };
        let Page { requester, scanned, items, bytes, .. } = page;
        let (cursor, memory) = (cursor(HistorySource::Undecided, phase), PageMemory { items, bytes });
        page = catch_up(directory, parser, shared, PageRequest { requester, filter, cursor, memory }, newest);
        page.scanned += scanned;
    }
    page
}

/// Returns the item index and name of the first session with a gap notice, from the item `start` on.
fn first_gap(page: &Page, start: usize, except: Option<&str>) -> Option<(usize, Arc<str>)> {
    page.items.windows(2).enumerate().skip(start).find_map(|(index, pair)| {
        let [PageItem::Session { name, .. }, PageItem::Exhausted { .. }] = pair else { return None };
        let name = std::str::from_utf8(page.slice(*name)).ok().filter(|name| Some(*name) != except)?;
        Some((index, name.into()))
    })
}

/// Reads a catch-up page from a directory that holds only the cursor's current session. Once that session is finished,
/// the page's cursor continues in the owner's memory.
pub(crate) fn catch_up_session(
    directory: &mut Directory,
    parser: &mut Parser,
    shared: &Shared,
    request: PageRequest,
) -> Page {
    let Cursor { snapshot, announce, live, source, .. } = request.cursor;
    let (after, until, name) = match &request.cursor.phase {
        ReplayPhase::CatchingUp { after, until, walk } => (*after, *until, walk.name.clone()),
        _ => (snapshot, snapshot, None),
    };
    let mut page = replay::read(directory, parser, until, page_limits(shared), request);
    // A new cursor drops this directory's eviction count, which means nothing to the owner.
    let at = match page.next.take().map(|cursor| cursor.phase) {
        Some(ReplayPhase::CatchingUp { walk, .. }) => walk.at.map(|at| CatchUpCursor::after(at.arrival())),
        _ => None,
    };
    let source = if at.is_some() { source } else { HistorySource::Undecided };
    let phase = ReplayPhase::CatchingUp { after, until, walk: SessionWalk { name, at } };
    page.next = Some(Cursor { snapshot, announce, live, source, phase });
    page
}

/// Reads a page from the first `count` requested sessions. The page's cursor continues with the others.
pub(crate) fn read_sessions(
    directory: &mut Directory,
    parser: &mut Parser,
    shared: &Shared,
    mut request: PageRequest,
    count: usize,
) -> Page {
    let Cursor { snapshot, announce, live, source, .. } = request.cursor;
    let mut rest = VecDeque::new();
    if let ReplayPhase::Positions { asked, .. } = &mut request.cursor.phase {
        let first = asked.drain(..count.min(asked.len())).collect();
        rest = std::mem::replace(asked, first);
    }
    // With `snapshot` as the newest arrival, the read stops before catching up.
    let mut page = replay::read(directory, parser, snapshot, page_limits(shared), request);
    let (unread, at) = match page.next.take().map(|cursor| cursor.phase) {
        Some(ReplayPhase::Positions { asked, at }) => (asked, at),
        _ => (VecDeque::new(), None),
    };
    let source = if unread.len() == count { source } else { HistorySource::Undecided };
    unread.into_iter().rev().for_each(|asked| rest.push_front(asked));
    page.next = Some(Cursor { snapshot, announce, live, source, phase: ReplayPhase::Positions { asked: rest, at } });
    page
}

pub(in crate::relay) fn page_limits(shared: &Shared) -> replay::PageLimits {
    replay::PageLimits { output: shared.limits.page_bytes(), scanned: shared.budgets.page_scan_bytes }
}

/// Returns a session's buffer, unless it is absent or empty.
pub(crate) fn buffer<'a>(directory: &'a Directory, session: &str) -> Option<&'a SessionBuffer> {
    directory.buffer(directory.session(session)?).filter(|buffer| !buffer.is_empty())
}

/// Returns whether memory has every event after the requested position, as far as its marks and positions show.
fn holds(directory: &Directory, asked: &Asked) -> bool {
    let buffer = buffer(directory, &asked.session);
    !buffer.is_some_and(|buffer| asked.position < buffer.highest() && has_missing_positions(buffer))
        && reaches_back(directory, asked)
}

fn marks<'a>(directory: &'a Directory, session: &str) -> Option<&'a Marks> {
    buffer(directory, session).map(SessionBuffer::marks).or_else(|| directory.tombstone(session))
}

/// Returns whether a directory's history of a session begins early enough for the requested position.
pub(crate) fn reaches_back(directory: &Directory, asked: &Asked) -> bool {
    marks(directory, &asked.session).is_some_and(|marks| match (asked.position, marks.lowest_admitted()) {
        (_, None) => false,
        (Some(position), Some(_)) => !marks.is_exhausted(position),
        (None, Some(lowest)) => marks.evictions() == 0 && lowest == Position { epoch: 0, seq: 0 },
    })
}

/// Returns whether a buffer has too few events for its range of positions. After a partial refill, a redelivered old
/// event makes the marks cover positions that this relay has never seen.
fn has_missing_positions(buffer: &SessionBuffer) -> bool {
    buffer.earliest().zip(buffer.highest()).is_some_and(|(low, high)| {
        let first = if low.epoch == high.epoch { low.seq } else { 1 };
        high.seq.saturating_sub(first) >= buffer.len() as u64
    })
}
