//! Resumes in a cluster, where the stream may hold history that has left memory.
//!
//! The owner serves the requested sessions that it holds in full. For any other session it passes the page request to
//! the cluster thread, which loads the session into a separate [`Directory`] and pages through it with the same code.
//! Arrival numbers derive from the stream, so a cursor's snapshot means the same in both directories.

#![cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "only the cluster thread attaches a core"))]

use std::collections::VecDeque;
use std::sync::Arc;

use crate::base::segment_pool::SegmentPool;
use crate::engine::service::CoreId;
use crate::ops::metrics::EvictionCause;
use crate::relay::buffer::SessionBuffer;
use crate::relay::event::{Parser, Position};
use crate::relay::mail::cluster::{ClusterLink, ClusterRequest, ColdRequest};
use crate::relay::mail::page::{Asked, Cursor, HistorySource, Page, PageRequest, ReplayPhase};
use crate::relay::owner::directory::Directory;
use crate::relay::owner::{Owner, replay};
use crate::relay::shared::Shared;

/// Maximum number of sessions checked for one page.
const SESSIONS_PER_PAGE: usize = 256;

pub(in crate::relay) fn attach(owner: &mut Owner, link: Arc<ClusterLink>) {
    owner.cluster = Some(link);
}

/// Drops every session and tombstone, so that resumes are checked against the stream alone.
pub(in crate::relay) fn forget_history(owner: &mut Owner) {
    while let Some((_, session)) = owner.directory.oldest() {
        owner.evict(session, EvictionCause::Bytes);
    }
    let Shared { replay_budget, limits, owners, .. } = &*owner.shared;
    owner.directory =
        Directory::new(SegmentPool::new(Arc::clone(replay_budget)), limits.buffer_events_max, owners.cores());
    owner.publish();
}

/// Reads a page from memory. Returns `None` if it passed the request to the cluster thread instead.
pub(super) fn read(owner: &mut Owner, parser: &mut Parser, reader: CoreId, request: PageRequest) -> Option<Page> {
    let Owner { directory, shared, cluster, .. } = owner;
    let (link, asked, is_begun) = match (cluster, &request.cursor.phase) {
        (Some(link), ReplayPhase::Positions { asked, at }) if !asked.is_empty() => (link, asked, at.is_some()),
        _ => return Some(replay::read(directory, parser, owner.arrival, page_room(shared), request)),
    };
    let is_cold = match request.cursor.source {
        HistorySource::Undecided => !is_begun && !holds(directory, &asked[0]),
        HistorySource::Memory => false,
        HistorySource::Stream(_) => true,
    };
    if is_cold {
        let held = buffer(directory, &asked[0].session).and_then(|buffer| Some((buffer.earliest()?, *buffer.marks())));
        (link.send)(owner.core, ClusterRequest::ReadCold(ColdRequest { reader, page: Box::new(request), held }));
        return None;
    }
    let more = asked.iter().skip(1).take(SESSIONS_PER_PAGE).take_while(|asked| holds(directory, asked)).count();
    Some(read_sessions(directory, parser, shared, request, 1 + more))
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
    let mut page = replay::read(directory, parser, snapshot, page_room(shared), request);
    let (unread, at) = match page.next.take().map(|cursor| cursor.phase) {
        Some(ReplayPhase::Positions { asked, at }) => (asked, at),
        _ => (VecDeque::new(), None),
    };
    let source = if unread.len() == count { source } else { HistorySource::Undecided };
    unread.into_iter().rev().for_each(|asked| rest.push_front(asked));
    page.next = Some(Cursor { snapshot, announce, live, source, phase: ReplayPhase::Positions { asked: rest, at } });
    page
}

fn page_room(shared: &Shared) -> replay::PageRoom {
    replay::PageRoom { said: shared.limits.page_bytes(), scanned: shared.budgets.page_scan_bytes }
}

/// Returns a session's buffer, unless it is absent or empty.
pub(crate) fn buffer<'a>(directory: &'a Directory, session: &str) -> Option<&'a SessionBuffer> {
    directory.buffer(directory.session(session)?).filter(|buffer| !buffer.is_empty())
}

/// Returns whether memory has every event after the requested position, as far as its marks and positions show.
fn holds(directory: &Directory, asked: &Asked) -> bool {
    let buffer = buffer(directory, &asked.session);
    if buffer.is_some_and(|buffer| asked.position < buffer.highest() && has_hole(buffer)) {
        return false;
    }
    let marks = buffer.map(SessionBuffer::marks).or_else(|| directory.tombstone(&asked.session));
    marks.is_some_and(|marks| match (asked.position, marks.lowest_admitted()) {
        (_, None) => false,
        (Some(position), Some(_)) => !marks.is_exhausted(position),
        (None, Some(lowest)) => marks.evictions() == 0 && lowest == Position { epoch: 0, seq: 0 },
    })
}

/// Returns whether a buffer has too few events for its range of positions. After a partial refill, a redelivered old
/// event makes the marks cover positions that this relay has never seen.
fn has_hole(buffer: &SessionBuffer) -> bool {
    buffer.earliest().zip(buffer.highest()).is_some_and(|(low, high)| {
        let first = if low.epoch == high.epoch { low.seq } else { 1 };
        high.seq.saturating_sub(first) >= buffer.len() as u64
    })
}
