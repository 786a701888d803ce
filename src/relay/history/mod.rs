//! `GET /history` and `GET /questions` on the client's core: checks the request, queries every owner and merges the
//! results (`docs/reference/protocol-activity.md` §11, §12). `replay/history.rs` reads the stores, and
//! `owner/questions.rs` the open questions.
//!
//! An archive lists the sessions of all owners in one query, once each owner has reported its arrival number.

#[cfg(fuzzing)]
pub(super) mod fuzzing;
mod lost_end;

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::engine::service::{ConnId, CoreId, Outbox, Response};
use crate::ops::cells::Cell;
use crate::ops::principals::ReadLimit;
use crate::protocol::AccessRefusal;
use crate::protocol::core_ownership::{CoreMask, Owners, PerCoreNumbers};
use crate::protocol::moment::unix_millis;
use crate::protocol::principal::Principal;
use crate::protocol::refusal::{self, HttpCode, Refusal};
use crate::relay::buffer::EventSortKey;
use crate::relay::cursor::CursorTimeline;
use crate::relay::event::{Capture, NO_TIME_MS, Position};
use crate::relay::filter::Filter;
use crate::relay::filter::grants::{ActivityGrants, GrantList, NO_READ};
use crate::relay::mail::history::{
    DIGEST_MODULUS, EventListing, HistoryItems, HistoryQuery, HistoryTarget, QuestionListing, SessionListing,
    add_item_to_digest,
};
use crate::relay::mail::name_listing::{NameListing, write_evicted_and_last, write_position};
use crate::relay::mail::read_progress::{GapNoticeMode, MultiOwnerRange, ReadProgress, ReplayPhase};
use crate::relay::mail::replay_page::{Page, PageBuffers, PageRequest, PageRequester};
use crate::relay::mail::{OwnerInput, RelayMail, RelayMailQueue};
use crate::relay::query_warnings::{QueryWarnings, ReadRoute};
use crate::relay::read_rate;
use crate::relay::stream_params::{self, SubscriptionLimits};
use crate::relay::withheld_keys::names_its_keys;
use crate::wire::http1::response_value::json_response;
use crate::wire::json::{self, ObjectWriter};
use crate::wire::rfc3339;
use crate::wire::url::Target;

const LIMIT_DEFAULT: usize = 100;
/// A higher `limit` is lowered to this.
const LIMIT_MAX: usize = 1000;
/// A page ends before the item that would take it above this size, but has at least one item.
const PAGE_BYTES: usize = 1 << 20;
/// The lists of sessions that one core runs at a time, and likewise the other requests. This limits their memory.
/// Further requests wait.
const RUNNING_MAX: usize = 8;
/// After this many steps, a request checks at each further one whether its client has left.
const UNCHECKED_STEPS: usize = 16;
/// How many arrival numbers `recent_cursor` precedes `cursor` by, on disk. It lets a dashboard replay recent activity
/// without reading the whole history.
const RECENT_EVENTS: u64 = 100_000;

const UNTIL_RULE: &str = "until: must be an RFC 3339 time such as 2026-02-10T10:00:00Z; write a + as %2B";
const SINCE_RULE: &str = "since: must be an RFC 3339 time such as 2026-02-10T10:00:00Z; write a + as %2B";
const BEFORE_RULE: &str = "before: must be the `next` value of an earlier response to the same query";
const POSITION_RULE: &str = "position: must be EPOCH:SEQ such as 0:7, and needs limit=0";
const BEFORE_EXPIRED: &str = "before: the relay has restarted or the key has moved; request the first page again";

#[derive(Debug)]
pub(super) struct HistoryRequest {
    filter: Arc<Filter>,
    ceiling: Capture,
    limit: usize,
    publish: Option<GrantList>,
    subject: HistorySubject,
    times: RangeInclusive<i64>,
    warnings: QueryWarnings,
    read_limit: Option<ReadLimit>,
    /// If set, a list has only the keys that this cell owns.
    cell: Option<Arc<Cell>>,
}

#[derive(Debug)]
enum HistorySubject {
    /// The list of sessions. A later page has the timeline id and the rank of the previous page's last session.
    Sessions(Option<(u64, u64)>),
    /// A page of a session's events.
    Events(EventPage),
    /// The open questions. A later page has the timeline id and the arrival number of the previous page's last one.
    Questions(QuestionListing, Option<(u64, u64)>),
    /// The names that an erasure by prefix must cover.
    Names(NameListing),
}

#[derive(Debug)]
struct EventPage {
    session: Arc<str>,
    before: Option<EventSortKey>,
    /// See [`EventListing::expected_id`].
    expected_id: Option<u64>,
    is_for_copy: bool,
    /// See [`EventListing::asked_position`].
    position: Option<Position>,
}

impl HistoryRequest {
    /// Parses the query string of `/history` and applies the token's grants. `is_in_cell` is true if there is a map.
    pub(super) fn parse(
        target: Target<'_>,
        bounds: SubscriptionLimits,
        principal: Option<&Principal>,
        is_in_cell: bool,
    ) -> Result<Self, Response> {
        Self::parse_common_parameters(target, bounds, principal, |session, before, limit| match session {
            Some(session) => {
                let (before, expected_id) = before.map(parse_event_token).transpose()?.unzip();
                let (expected_id, is_for_copy) = (expected_id.filter(|_| is_in_cell), is_for_copy(target));
                let position = parse_asked_position(target, limit)?;
                Ok(HistorySubject::Events(EventPage { session, before, expected_id, is_for_copy, position }))
            }
            None => Ok(HistorySubject::Sessions(before.map(parse_before_token).transpose()?)),
        })
    }

    /// Parses the query string of `/history?erasable=1`. The caller has checked that the client may erase all sessions
    /// with `prefix`. `omission` says why the list cannot be complete, if that is already known.
    pub(super) fn parse_erasable_query(
        target: Target<'_>,
        bounds: SubscriptionLimits,
        prefix: &str,
        omission: Option<&'static str>,
    ) -> Result<Self, Response> {
        Self::parse_common_parameters(target, bounds, None, |_, before, limit| {
            let listing = NameListing::new(prefix, before.unwrap_or_default(), limit, omission);
            // Without a valid number, the list searches everything.
            let searched = target.first_query_value_lossy("searched_to").and_then(|number| number.parse().ok());
            let listing = listing.with_searched_records(searched.unwrap_or(0));
            Ok(HistorySubject::Names(listing.with_descriptions(is_for_copy(target))))
        })
    }

    /// Parses the query string of `/questions` and applies the token's grants.
    pub(super) fn parse_questions_query(
        target: Target<'_>,
        bounds: SubscriptionLimits,
        principal: Option<&Principal>,
        has_commands: bool,
    ) -> Result<Self, Response> {
        let mut commands = Filter::everything();
        if let Some(principal) = principal {
            ActivityGrants::for_principal(principal)
                .command
                .restrict_filter_and_ceiling(&mut commands, &mut Capture::None);
        }
        let commands = has_commands.then(|| Arc::new(commands));
        let digest = target.first_query_value_lossy("digest").filter(|value| value == "all").map(|_| 0);
        Self::parse_common_parameters(target, bounds, principal, |session, before, _| {
            let listing = QuestionListing { session, commands, digest, ..QuestionListing::default() };
            Ok(HistorySubject::Questions(listing, before.map(parse_before_token).transpose()?))
        })
    }

    /// Parses the parameters of both routes. `subject_of` takes `session`, `before` and `limit`.
    fn parse_common_parameters(
        target: Target<'_>,
        bounds: SubscriptionLimits,
        principal: Option<&Principal>,
        subject_of: impl FnOnce(Option<Arc<str>>, Option<&str>, usize) -> Result<HistorySubject, Response>,
    ) -> Result<Self, Response> {
        let parameter = |name| target.first_query_value_lossy(name).filter(|value| !value.is_empty());
        let mut filter = parameter("filter")
            .map_or(Ok(Filter::everything()), |text| stream_params::parse_filter(text.as_bytes(), bounds))
            .map_err(|refusal| refusal.response(Vec::new()))?;
        let mut ceiling =
            parameter("capture").map_or(Capture::Full, |level| stream_params::parse_capture_ceiling(&level));

        let limit = match parameter("limit") {
            None => LIMIT_DEFAULT,
            Some(text) if text.bytes().all(|byte| byte.is_ascii_digit()) => {
                text.parse().unwrap_or(LIMIT_MAX).min(LIMIT_MAX)
            }
            Some(_) => return Err(bad_request("limit: must be a whole number, 0 or more")),
        };

        let time = |name, rule| {
            parameter(name).map(|text| rfc3339::parse_unix_ms(&text).ok_or_else(|| bad_request(rule))).transpose()
        };
        let times = match (time("since", SINCE_RULE)?, time("until", UNTIL_RULE)?) {
            (None, None) => i64::MIN..=i64::MAX,
            // An event without a readable time matches neither parameter.
            (since, until) => since.unwrap_or(NO_TIME_MS + 1)..=until.unwrap_or(i64::MAX),
        };

        let subject = subject_of(
            target.first_query_value_lossy("session").map(Arc::from),
            parameter("before").as_deref(),
            limit,
        )?;

        let grants = principal.map(ActivityGrants::for_principal);
        let asks_position = limit == 0 && matches!(subject, HistorySubject::Events(..));
        if grants.is_some_and(|grants| grants.read.is_empty() && (grants.publish.is_empty() || !asks_position)) {
            return Err(refusal::access_denied_response(AccessRefusal::NotGranted(NO_READ)));
        }
        if let Some(readable) = GrantList::for_read_request(principal, parameter("prefix").as_deref()) {
            readable.restrict_filter_and_ceiling(&mut filter, &mut ceiling);
        }

        let publish = grants.map(|grants| grants.publish.clone());
        let warnings = QueryWarnings::for_query(target, ReadRoute::List);
        // A publisher that only asks where to continue reads no event.
        let read_limit = principal.filter(|_| !asks_position).map(Principal::read_limit);
        Ok(Self { filter: Arc::new(filter), ceiling, limit, publish, subject, times, warnings, read_limit, cell: None })
    }

    /// Limits a list to the cell's own keys, unless the request names its keys. The caller must check those.
    pub(super) fn within_cell(self, cell: Option<&Arc<Cell>>, target: Target<'_>) -> Self {
        let cell = cell.filter(|_| {
            let [session, prefix] = ["session", "prefix"].map(|name| target.first_query_value_lossy(name));
            session.is_none() && !names_its_keys(&self.filter, prefix.as_deref())
        });
        Self { cell: cell.cloned(), ..self }
    }

    pub(super) fn filter(&self) -> &Filter {
        &self.filter
    }

    /// Returns the number of the request's queue. Lists can take long, so publishers do not wait behind them.
    fn queue_index(&self) -> usize {
        usize::from(self.limit > 0 && matches!(self.subject, HistorySubject::Sessions(_)))
    }

    /// Returns the list to read, unless the request is for none.
    fn session_list_target(&self, timeline: &CursorTimeline) -> Option<HistoryTarget> {
        let (HistorySubject::Sessions(before), 1..) = (&self.subject, self.limit) else { return None };
        let before = before.map_or(u64::MAX, |(_, rank)| rank.saturating_add(timeline.arrival_offset()));
        Some(HistoryTarget::Sessions(SessionListing {
            cell: self.cell.clone(),
            before: Some(before),
            ..SessionListing::default()
        }))
    }

    fn build_query(&self, target: HistoryTarget, bytes_max: usize) -> Box<HistoryQuery> {
        Box::new(HistoryQuery {
            ceiling: self.ceiling,
            limit: self.limit,
            bytes_max,
            target,
            until: None,
            cached_after: None,
            times: self.times.clone(),
            found: HistoryItems::default(),
        })
    }

    /// Returns the first query for an owner.
    fn first_query_for_owner(&self, owner: CoreId, owners: &Owners, timeline: &CursorTimeline) -> ReadProgress {
        // Twice an even share fills most pages, although sessions are not spread evenly.
        let share_bytes = PAGE_BYTES.min(2 * PAGE_BYTES / owners.cores());
        let mut query = match (&self.subject, self.session_list_target(timeline)) {
            (_, Some(list)) if !timeline.has_archive() => self.build_query(list, share_bytes),
            (HistorySubject::Questions(listing, before), _)
                if (self.limit > 0 || listing.digest.is_some())
                    && listing.session.as_deref().is_none_or(|name| owners.owner_of(name) == owner) =>
            {
                let before = before.map_or(u64::MAX, |(_, arrival)| arrival.saturating_add(timeline.arrival_offset()));
                let bytes_max = if listing.session.is_some() { PAGE_BYTES } else { share_bytes };
                let target =
                    HistoryTarget::Questions(QuestionListing { cell: self.cell.clone(), before, ..listing.clone() });
                let mut query = self.build_query(target, bytes_max);
                if listing.digest.is_some() {
                    // Each step discards its items, so they need no limit.
                    query.limit = usize::MAX;
                    query.bytes_max = usize::MAX;
                }
                query
            }
            (HistorySubject::Events(EventPage { session, before, expected_id, position, .. }), _)
                if owners.owner_of(&**session) == owner =>
            {
                let listing = EventListing {
                    session: Arc::clone(session),
                    publish: self.publish.clone(),
                    before: before.map(|key| key.with_arrival(key.arrival().saturating_add(timeline.arrival_offset()))),
                    expected_id: *expected_id,
                    asked_position: *position,
                    ..EventListing::default()
                };
                self.build_query(HistoryTarget::Events(listing), PAGE_BYTES)
            }
            (HistorySubject::Names(listing), _) => {
                self.build_query(HistoryTarget::Names { listing: listing.clone(), includes_archive: false }, 0)
            }
            _ => self.build_query(HistoryTarget::Nothing, 0),
        };

        query.cached_after = (timeline.is_shared() && matches!(self.subject, HistorySubject::Sessions(_))).then_some(0);
        ReadProgress::new(ReplayPhase::History(query), 0, GapNoticeMode::None, false)
    }
}

/// Returns whether a request has `copy=1`, with which `aep-relay move` lists a key's sessions and publishes them.
pub(super) fn is_for_copy(target: Target<'_>) -> bool {
    target.first_query_value_lossy("copy").is_some_and(|value| value == "1")
}

fn parse_asked_position(target: Target<'_>, limit: usize) -> Result<Option<Position>, Response> {
    let Some(text) = target.first_query_value_lossy("position").filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    let is_valid = |position: &Position| limit == 0 && i64::try_from(position.epoch.max(position.seq)).is_ok();
    Position::parse(&text).filter(is_valid).map(Some).ok_or_else(|| bad_request(POSITION_RULE))
}

fn parse_before_token(text: &str) -> Result<(u64, u64), Response> {
    let (timeline, rank) = text.split_once('-').unwrap_or_default();
    u64::from_str_radix(timeline, 16).ok().zip(rank.parse().ok()).ok_or_else(|| bad_request(BEFORE_RULE))
}

/// Parses `KEY` or `KEY.HASH`. A missing hash is 0, which no event has.
///
/// A move gives events new arrival numbers, so the token ends in a hash of its event's id, which a relay with a cell map
/// checks. If the token's key belongs to another event, the next page begins with all events at that position. If the
/// session has late events, the page begins no earlier than the end of its losses.
fn parse_event_token(text: &str) -> Result<(EventSortKey, u64), Response> {
    let (key, id) = text.split_once('.').unwrap_or((text, "0"));
    EventSortKey::parse(key).zip(u64::from_str_radix(id, 16).ok()).ok_or_else(|| bad_request(BEFORE_RULE))
}

fn bad_request(detail: &'static str) -> Response {
    Refusal::new(HttpCode::BadRequest, detail).response(Vec::new())
}

/// A request whose queries have been sent to the owners.
#[derive(Debug)]
struct RunningRequest {
    /// `None` if the client has gone while its queries wait for the archive.
    conn: Option<ConnId>,
    /// The number of queries that have not come back yet.
    in_flight: usize,
    /// How often a query has come back unfinished.
    steps: usize,
    request: HistoryRequest,
    timeline: Arc<CursorTimeline>,
    /// Each owner's query, once it is finished.
    parts: Vec<Option<Box<HistoryQuery>>>,
}

impl RunningRequest {
    /// Returns the query that lists the archive's sessions, if that is still to do. It replaces the part of `owner`.
    fn archive_listing_query(&self, owner: CoreId) -> Option<ReadProgress> {
        let is_abandoned = self.conn.is_none();
        if is_abandoned {
            return None;
        }

        let own = self.parts[usize::from(owner.0)].as_ref()?;
        let list = match &own.target {
            HistoryTarget::Nothing => self.request.session_list_target(&self.timeline)?,
            // Memory may have names that the archive has forgotten, so the archive adds to them.
            HistoryTarget::Names { listing, includes_archive: false } if self.timeline.has_archive() => {
                HistoryTarget::Names { listing: listing.clone(), includes_archive: true }
            }
            _ => return None,
        };
        let mut query = self.request.build_query(list, PAGE_BYTES);
        query.until = own.until;
        query.cached_after = own.cached_after;
        let mut until = PerCoreNumbers::new(CoreMask::all(self.parts.len()), 0);
        for (core, part) in (0..).map(CoreId).zip(self.parts.iter().flatten()) {
            until.set(core, part.until.unwrap_or(0));
        }
        let range = MultiOwnerRange { until, ..MultiOwnerRange::default() };
        Some(ReadProgress::for_multiple_owners(ReplayPhase::History(query), range, GapNoticeMode::None))
    }
}

#[derive(Debug, Default)]
pub(super) struct HistoryRequests {
    /// By [`HistoryRequest::queue_index`].
    waiting: [VecDeque<(ConnId, HistoryRequest)>; 2],
    /// The running requests, by the number in their [`PageRequester`].
    running: BTreeMap<u32, RunningRequest>,
    next_number: u32,
}

impl HistoryRequests {
    /// Queues a request. [`HistoryRequests::start_waiting_requests`] must follow.
    pub(super) fn push(&mut self, conn: ConnId, request: HistoryRequest) {
        self.waiting[request.queue_index()].push_back((conn, request));
    }

    pub(super) fn is_idle(&self) -> bool {
        !self.has_waiting_requests() && self.running.is_empty()
    }

    pub(super) fn can_start_request(&self) -> bool {
        self.has_waiting_requests() && self.startable_queue_index().is_some()
    }

    fn has_waiting_requests(&self) -> bool {
        self.waiting.iter().any(|queue| !queue.is_empty())
    }

    fn startable_queue_index(&self) -> Option<usize> {
        let running = |queue| self.running.values().filter(|running| running.request.queue_index() == queue).count();
        (0..self.waiting.len()).find(|queue| !self.waiting[*queue].is_empty() && running(*queue) < RUNNING_MAX)
    }

    pub(super) fn remove_connection(&mut self, conn: ConnId) {
        if !self.is_idle() {
            self.waiting.iter_mut().for_each(|queue| queue.retain(|(other, _)| *other != conn));
            // Queries keep their place until they are back, or clients that hang up could queue any number of them.
            self.running.retain(|_, running| {
                running.conn.take_if(|other| *other == conn).is_none() || running.timeline.has_archive()
            });
        }
    }

    /// Drops the request that a failed query belongs to, and returns its connection.
    pub(super) fn abandon_failed_request(&mut self, number: u32) -> Option<ConnId> {
        self.running.remove(&number)?.conn
    }

    /// Sends the queries of as many waiting requests as may run.
    pub(super) fn start_waiting_requests(
        &mut self,
        out: &mut dyn Outbox,
        sent: &mut RelayMailQueue,
        owners: &Owners,
        timeline: &Arc<CursorTimeline>,
    ) {
        while let Some(queue) = self.startable_queue_index()
            && let Some((conn, mut request)) = self.waiting[queue].pop_front()
        {
            // Checked only now, because the requests before this one may have used up the rate.
            let limit = request.read_limit.as_ref();
            if let Some(refusal) = limit.and_then(|limit| read_rate::refusal_if_over_rate(limit, out.now())) {
                out.respond(conn, refusal);
                continue;
            }

            let before = match &mut request.subject {
                HistorySubject::Sessions(before) => *before,
                HistorySubject::Names(listing) if listing.records_to_search().is_some() && !timeline.is_shared() => {
                    out.respond(conn, bad_request(BEFORE_RULE));
                    continue;
                }
                HistorySubject::Events(..) | HistorySubject::Names(_) => None,
                HistorySubject::Questions(listing, before) => {
                    listing.now_ms = unix_millis(out.time_of_day());
                    *before
                }
            };
            if before.is_some_and(|(id, _)| !timeline.is_named_by(id, 0)) {
                out.respond(conn, bad_request(BEFORE_EXPIRED));
                continue;
            }

            self.next_number = self.next_number.wrapping_add(1);
            for owner in owners.all_cores() {
                send_query(
                    sent,
                    owner,
                    self.next_number,
                    &request,
                    request.first_query_for_owner(owner, owners, timeline),
                );
            }

            let parts = owners.all_cores().map(|_| None).collect();
            let timeline = Arc::clone(timeline);
            let running =
                RunningRequest { conn: Some(conn), in_flight: owners.cores(), steps: 0, request, timeline, parts };
            self.running.insert(self.next_number, running);
        }
    }

    /// Handles a query that has come back from an owner. Responds once all of the request's queries are finished.
    pub(super) fn on_page(
        &mut self,
        out: &mut dyn Outbox,
        sent: &mut RelayMailQueue,
        owner: CoreId,
        number: u32,
        page: Page,
    ) {
        let (Some(running), Some(progress)) = (self.running.get_mut(&number), page.next) else { return };
        if let (Some(limit), ReplayPhase::History(query)) = (&running.request.read_limit, &progress.phase) {
            let found = query.found.items.iter().filter(|_| query.found.is_finished);
            read_rate::charge_page(limit, found.map(|(_, item)| item.len()).sum(), page.scanned, out.now());
        }

        match progress.phase {
            _ if running.conn.is_none() => {}
            ReplayPhase::History(query) if query.found.is_finished => running.parts[usize::from(owner.0)] = Some(query),
            _ => {
                running.steps += 1;
                if let Some(conn) = running.conn
                    && running.steps > UNCHECKED_STEPS
                {
                    out.probe_client(conn);
                }
                return send_query(sent, owner, number, &running.request, progress);
            }
        }

        if running.in_flight == 1
            && let Some(listing) = running.archive_listing_query(owner)
        {
            return send_query(sent, owner, number, &running.request, listing);
        }

        running.in_flight -= 1;
        if running.in_flight == 0
            && let Some(running) = self.running.remove(&number)
            && let Some(conn) = running.conn
        {
            out.respond(conn, build_response(running));
        }
    }
}

fn send_query(sent: &mut RelayMailQueue, owner: CoreId, number: u32, request: &HistoryRequest, progress: ReadProgress) {
    let requester = PageRequester::History(number);
    let request =
        PageRequest { requester, filter: Arc::clone(&request.filter), progress, memory: PageBuffers::default() };
    sent.push_back((owner, RelayMail::Owner(OwnerInput::ReadPage(Box::new(request)))));
}

/// Returns whether a cluster may have lost events that followed one in the page (`cluster/end_witnesses.rs`).
fn precedes_unvouched_end(part: &HistoryQuery, timeline: &CursorTimeline) -> bool {
    let oldest = match &part.target {
        HistoryTarget::Sessions(_) => part.found.items.last().map(|(rank, _)| *rank),
        HistoryTarget::Events(listing) => listing.oldest_item.map(|key| key.arrival()),
        HistoryTarget::Nothing | HistoryTarget::Questions(_) | HistoryTarget::Names { .. } => None,
    };
    oldest.is_some_and(|arrival| timeline.is_unvouched(arrival))
}

/// Builds the response. Events are inserted as they were published, so they are not serialized again.
fn build_response(running: RunningRequest) -> Response {
    let RunningRequest { request, timeline, parts, .. } = running;
    let parts: Vec<Box<HistoryQuery>> = parts.into_iter().flatten().collect();

    let mut body = ObjectWriter::default();
    let mut lost_at = None;
    match &request.subject {
        HistorySubject::Sessions(_) => {
            merge_and_write_list(&mut body, "sessions", &parts, request.limit, &timeline);
            lost_end::write_member(&mut body, &timeline, parts.len());
        }
        HistorySubject::Questions(listing, _) => {
            lost_at = lost_end::time_of_lost_questions(&timeline, listing.now_ms);
            let items = merge_and_write_list(&mut body, "questions", &parts, request.limit, &timeline);
            let discarded = parts.iter().filter_map(|part| match &part.target {
                HistoryTarget::Questions(listing) => listing.digest,
                _ => None,
            });
            let discarded = discarded.sum::<u64>() % DIGEST_MODULUS;
            body.number("digest", items.into_iter().fold(discarded, add_item_to_digest));
        }
        HistorySubject::Events(page) => {
            parts.iter().for_each(|part| write_events(&mut body, page, part, timeline.arrival_offset()))
        }
        HistorySubject::Names(_) => {
            let listings = parts.iter().filter_map(|part| match &part.target {
                HistoryTarget::Names { listing, .. } => Some(listing),
                _ => None,
            });
            NameListing::merge_and_write(&Vec::from_iter(listings), &mut body)
        }
    }

    if parts.iter().any(|part| part.found.has_damage || precedes_unvouched_end(part, &timeline)) {
        body.raw("damaged", b"true");
    }
    if parts.iter().any(|part| part.found.is_incomplete) {
        body.raw("incomplete", b"true");
    } else if let Some(time) = &lost_at {
        // A user who has dismissed this loss must still learn of any other, so only a sole cause is named.
        body.raw("incomplete", b"true");
        body.string("lost_at", time);
    }
    request.warnings.write_json_member(&mut body, ReadRoute::List);

    let arrivals = || parts.iter().map(|part| part.until.unwrap_or(0));
    body.string("cursor", &timeline.cursor_after_arrivals(arrivals()).text());
    // NATS has no index by type, so a cluster offers what it can replay from memory.
    let is_indexed_by_type = timeline.has_archive() && !timeline.is_shared();
    let recent = |part: &HistoryQuery| match part.until {
        Some(arrival) if is_indexed_by_type => Some(arrival.saturating_sub(RECENT_EVENTS)),
        _ => part.cached_after,
    };
    if !matches!(request.subject, HistorySubject::Questions(..))
        && let Some(recent) = parts.iter().map(|part| recent(part)).collect::<Option<Vec<_>>>()
    {
        body.string("recent_cursor", &timeline.cursor_after_arrivals(recent.into_iter()).text());
    }

    json_response(200, vec![("vary", Cow::Borrowed("accept-encoding"))], body.finish())
}

/// Merges the owners' items by rank, and writes them as the member `name`. Returns those that fit the page.
fn merge_and_write_list<'a>(
    body: &mut ObjectWriter,
    name: &str,
    parts: &'a [Box<HistoryQuery>],
    limit: usize,
    timeline: &CursorTimeline,
) -> Vec<&'a (u64, Vec<u8>)> {
    // The merged list is complete only down to the last item of an owner that has more.
    let unfinished = parts.iter().filter(|part| part.found.has_more);
    let complete_from = unfinished.filter_map(|part| part.found.items.last()).map(|(rank, _)| *rank).max();

    let mut items: Vec<&(u64, Vec<u8>)> = parts.iter().flat_map(|part| &part.found.items).collect();
    items.sort_unstable_by_key(|(rank, _)| std::cmp::Reverse(*rank));

    let all = items.len();
    let mut bytes = 0;
    let fitting = items.iter().take(limit).take_while(|(rank, item)| {
        let is_first = bytes == 0;
        bytes += item.len();
        Some(*rank) >= complete_from && (is_first || bytes <= PAGE_BYTES)
    });
    let count = fitting.count();
    items.truncate(count);

    let has_more = count < all || complete_from.is_some();
    let next = if has_more { items.last() } else { None };
    let next = next.map(|(rank, _)| format!("{:x}-{}", timeline.id(), rank.saturating_sub(timeline.arrival_offset())));
    body.raw(name, &json::array(items.iter().map(|(_, item)| item)));
    body.nullable("next", next.as_deref());
    items
}

fn write_events(body: &mut ObjectWriter, page: &EventPage, part: &HistoryQuery, offset: u64) {
    let HistoryTarget::Events(listing) = &part.target else { return };
    let next = if part.found.has_more { listing.oldest_item } else { None };
    let next = next.map(|key| key.with_arrival(key.arrival().saturating_sub(offset)).to_url_token());
    let next = next.map(|key| format!("{key}.{:x}", listing.oldest_id));
    body.string("session", &listing.session);
    body.raw("events", &json::array(part.found.items.iter().rev().map(|(_, item)| item)));
    body.nullable("next", next.as_deref());
    write_evicted_and_last(body, listing.evicted, listing.last);
    if page.position.is_some() {
        body.raw("retained", if listing.is_position_retained { b"true" } else { b"false" });
    }
    if page.is_for_copy {
        write_position(body, "lost", listing.lost);
    }
}
