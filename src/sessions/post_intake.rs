//! Parses POST bodies, sends their events to the session's owner in parts, and responds once all are accepted and
//! stored (protocol §2).
//!
//! A body is parsed completely first, because one line that is not JSON rejects all of it. Other errors reject only one
//! event. An error about the session takes precedence over a syntax error, so the owner is consulted even if there are
//! no events.
//!
//! A 500 for a failed commit and a 503 for a lost lease close the connection, so that no pipelined POST overtakes the
//! failed one.
//!
//! Invariants: a POST has one part in flight, which keeps its events in order. A POST runs to completion even if its
//! client disconnects, and gets exactly one response.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use crate::base::time::Now;
use crate::engine::service::{Admits, ConnId, CoreId, Response};
use crate::protocol::body::{BatchFormatError, BodyKind, BodyLines};
use crate::protocol::conn_map::ConnMap;
use crate::store::{DeadLetterRow, LetterOutcome, StoreHandle};
use crate::wire::http1::response_value::json_response;
use crate::wire::json::{ObjectWriter, SlicedScan, array};
use crate::wire::ndjson::{LINE_COST, is_blank};

use super::error::{self, ErrorCode, SessionProtocolError};
use super::event::receipt::FullSubscription;
use super::event::{EventReader, LineError, SessionEvent};
use super::mail::{PartOutcome, PostPart, PostRejection, SessionName};
use super::owner::ledger::dedup::Fingerprint;

const READ_BYTES_PER_ITERATION: usize = 256 << 10;
/// Bytes parsed from one body before the next body is served.
const READ_BYTES_PER_JOB: usize = 32 << 10;
/// A line of this length or more is scanned in slices before it is parsed.
const LARGE_LINE_BYTES: usize = 64 << 10;
/// A part has at most this many events and `PART_BYTES` bytes, but may always have one event.
const PART_EVENTS: usize = 256;
const PART_BYTES: usize = 64 << 10;
/// A POST that awaits this many storage confirmations sends no further part.
const COMMITS_IN_FLIGHT_MAX: i64 = 4;
/// The size limit of a part under backpressure.
const SMALL_PART_BYTES: usize = 4 << 10;

#[derive(Debug)]
struct BodyParser {
    conn: ConnId,
    session: SessionName,
    lines: BodyLines,
    /// The scan of the current line, if that is large.
    scan: Option<SlicedScan>,
    index: u32,
    events: VecDeque<(u32, Arc<SessionEvent>)>,
    rejected: Vec<(u32, SessionProtocolError)>,
    /// Whether the first event other than `capabilities.requested` is `session.opened`. `None` until it is parsed.
    opens: Option<bool>,
    is_array: bool,
    /// When the relay first paused the upload.
    paused_at: Option<Now>,
}

enum ParseStep {
    Unfinished,
    Complete,
    /// The body is rejected without consulting the session's owner.
    Refused(Response),
    /// The body is empty or not JSON. An error about the session takes precedence.
    Malformed(Response),
}

/// A parsed POST that awaits its response.
#[derive(Debug)]
struct PendingPost {
    conn: ConnId,
    session: SessionName,
    /// The session's tenant, as its owner has reported it.
    tenant: Option<Arc<str>>,
    opens: bool,
    /// The events that have not been sent to the owner.
    events: VecDeque<(u32, Arc<SessionEvent>)>,
    /// Whether the body has an ack, or a task's progress or result.
    reports_on_task: bool,
    /// The response to a malformed body, unless the owner reports an error.
    refusal: Option<Response>,
    /// Whether the owner has handled a part.
    is_begun: bool,
    is_in_flight: bool,
    is_ready: bool,
    /// When backpressure first paused its upload or held back one of its parts.
    blocked_since: Option<Now>,
    /// Accepted events minus those that could not be stored. Negative if the failure was reported first.
    accepted: i64,
    rejected: Vec<(u32, SessionProtocolError)>,
    /// Outstanding storage confirmations. Negative if one arrived before the owner announced it.
    stores: i64,
    /// The events whose receipts must be read once every owner has answered.
    to_check: Vec<IndexedEvent>,
    /// The events whose dead letters without a subscriber are on their way to the store.
    letters: Vec<IndexedEvent>,
    /// The response's records for accepted events that a full subscription could not take.
    overflowed: Vec<Vec<u8>>,
    /// The indices of the events that a tracked subscription already had.
    duplicates: Vec<u32>,
    /// The indices of the progress events whose sender no longer holds the task.
    lost_leases: Vec<u32>,
    /// The indices of the events that asked for tracking and matched no tracked subscription.
    unmatched: Vec<u32>,
}

/// Returns whether a worker reports on a task with this event.
fn is_task_report(event: &SessionEvent) -> bool {
    event.is_progress_event()
        || matches!(event.kind(), "event.acknowledged" | "event.rejected" | "task.completed" | "task.failed")
}

/// An event with its index in the body.
type IndexedEvent = (u32, Arc<SessionEvent>);

/// The unsent events of a POST, from which its next part is taken.
#[derive(Debug, Clone, Copy)]
pub(super) struct PartEvents<'a>(&'a PendingPost);

impl<'a> PartEvents<'a> {
    /// Returns the events that the next part has without backpressure.
    pub(super) fn iter(self) -> impl Iterator<Item = &'a SessionEvent> {
        let mut bytes = 0;
        self.0.events.iter().take(PART_EVENTS).map(|(_, event)| &**event).take_while(move |event| {
            let is_first = bytes == 0;
            bytes += event.weight();
            is_first || bytes <= PART_BYTES
        })
    }

    /// Returns whether any event of the whole POST shows that a worker has sent it.
    pub(super) const fn is_from_worker(self) -> bool {
        self.0.reports_on_task
    }
}

/// Why accepted events need a change to the dead letters before their POST is answered.
#[derive(Debug)]
pub(super) enum LetterCause {
    /// Subscriptions on this core were full.
    Overflow(CoreId),
    /// They were posted into this session, and had no subscriber in this POST or in an earlier one.
    NoSubscriber(SessionName),
}

/// Accepted events for which one core must store, announce or delete dead letters.
#[derive(Debug)]
pub(super) struct LetterWork {
    pub(super) cause: LetterCause,
    pub(super) post: u64,
    pub(super) events: VecDeque<IndexedEvent>,
}

/// The POST requests in progress on one core.
#[derive(Debug)]
pub(crate) struct PostIntake {
    store: StoreHandle,
    /// Requests whose body is awaited.
    awaiting_body: ConnMap<SessionName>,
    reading: VecDeque<BodyParser>,
    /// By POST number.
    posts: HashMap<u64, PendingPost>,
    /// The POSTs whose next part may be sent.
    ready: VecDeque<u64>,
    next_post: u64,
    unmatched: u64,
    /// For each event that was rejected because its subscriptions were full, the first of them.
    full_queues: Vec<FullSubscription>,
    letter_work: Vec<LetterWork>,
}

impl PostIntake {
    pub(super) fn new(store: StoreHandle) -> Self {
        Self {
            store,
            awaiting_body: ConnMap::default(),
            reading: VecDeque::new(),
            posts: HashMap::new(),
            ready: VecDeque::new(),
            next_post: 0,
            unmatched: 0,
            full_queues: Vec::new(),
            letter_work: Vec::new(),
        }
    }

    /// Registers a valid request whose body has yet to arrive.
    pub(crate) fn register_request(&mut self, conn: ConnId, session: SessionName) {
        self.awaiting_body.insert(conn, session);
    }

    /// Forgets a request whose body will not arrive.
    pub(crate) fn cancel_request(&mut self, conn: ConnId) {
        self.awaiting_body.remove(conn);
    }

    /// Queues a received body for parsing. `paused_at` is when the relay first paused its upload, if it did.
    pub(super) fn queue_body(&mut self, conn: ConnId, kind: BodyKind, body: Vec<u8>, paused_at: Option<Now>) {
        let Some(session) = self.awaiting_body.remove(conn) else { return };
        self.reading.push_back(BodyParser {
            conn,
            session,
            lines: BodyLines::new(kind, body),
            scan: None,
            index: 0,
            events: VecDeque::new(),
            rejected: Vec::new(),
            opens: None,
            is_array: false,
            paused_at,
        });
    }

    /// Parses bodies up to this iteration's limit. Returns the responses for those that are rejected at once.
    pub(crate) fn parse_bodies(&mut self, reader: &mut EventReader, events_max: usize) -> Vec<(ConnId, Response)> {
        let mut budget = READ_BYTES_PER_ITERATION;
        let mut refused = Vec::new();
        while budget > 0
            && let Some(mut body) = self.reading.pop_front()
        {
            let given = budget.min(READ_BYTES_PER_JOB);
            let mut left = given;
            let read = body.parse_step(reader, events_max, &mut left);
            budget -= given - left;
            match read {
                ParseStep::Unfinished => self.reading.push_back(body),
                ParseStep::Complete if body.is_array && body.events.is_empty() => {
                    self.queue_parsed_post(body, Some(error::error_response(400, BatchFormatError::Array.advice())))
                }
                ParseStep::Complete => self.queue_parsed_post(body, None),
                ParseStep::Malformed(refusal) => self.queue_parsed_post(body, Some(refusal)),
                ParseStep::Refused(response) => refused.push((body.conn, response)),
            }
        }
        refused
    }

    fn queue_parsed_post(&mut self, body: BodyParser, refusal: Option<Response>) {
        let BodyParser { conn, session, events, rejected, opens, paused_at, .. } = body;
        let (events, rejected) = if refusal.is_some() { (VecDeque::new(), Vec::new()) } else { (events, rejected) };
        let opens = refusal.is_none() && opens == Some(true);
        let posting = PendingPost {
            reports_on_task: events.iter().any(|(_, event)| is_task_report(event)),
            to_check: events.iter().cloned().collect(),
            letters: Vec::new(),
            overflowed: Vec::new(),
            duplicates: Vec::new(),
            lost_leases: Vec::new(),
            unmatched: Vec::new(),
            conn,
            session,
            tenant: None,
            opens,
            events,
            refusal,
            is_begun: false,
            is_in_flight: false,
            is_ready: true,
            blocked_since: paused_at,
            accepted: 0,
            rejected,
            stores: 0,
        };

        self.posts.insert(self.next_post, posting);
        self.ready.push_back(self.next_post);
        self.next_post += 1;
    }

    /// Passes the next part of every ready POST to `offer`, if `capacity` allows it at the session's owner for
    /// the part's events. Returns whether any POST is still blocked.
    pub(super) fn send_ready_parts(
        &mut self,
        now: Now,
        capacity: &mut dyn FnMut(&SessionName, PartEvents<'_>) -> Admits,
        offer: &mut dyn FnMut(PostPart),
    ) -> bool {
        for _ in 0..self.ready.len() {
            let Some(number) = self.ready.pop_front() else { break };
            let Some(posting) = self.posts.get_mut(&number) else { continue };
            let least = match capacity(&posting.session, PartEvents(posting)) {
                Admits::Everything => PART_BYTES,
                Admits::Little => SMALL_PART_BYTES,
                Admits::Nothing => 0,
            };
            match posting.take_next_part(number, least) {
                Some(part) => {
                    if let Some(since) = posting.blocked_since {
                        let delay_ms = now.0.saturating_sub(since.0);
                        part.events.iter().for_each(|(_, event)| event.set_intake_delay_ms(delay_ms));
                    }
                    offer(part);
                }
                None => {
                    posting.blocked_since.get_or_insert(now);
                    self.ready.push_back(number);
                }
            }
        }
        !self.ready.is_empty()
    }

    /// Handles the owner's result for a part. Returns the response if the POST is complete.
    pub(crate) fn on_posted(
        &mut self,
        number: u64,
        outcome: Result<PartOutcome, PostRejection>,
    ) -> Option<(ConnId, Response)> {
        let posting = self.posts.get_mut(&number)?;
        match outcome {
            Err(refusal) => {
                let conn = posting.conn;
                self.posts.remove(&number);
                return Some((conn, error::error_response(refusal.status, refusal.message)));
            }
            Ok(part) => {
                posting.tenant = posting.tenant.take().or(part.tenant);
                posting.is_begun = true;
                posting.is_in_flight = false;
                posting.accepted += i64::from(part.accepted);
                posting.rejected.extend(part.rejected);
                posting.stores += i64::from(part.stores);
            }
        }
        self.advance_post(number)
    }

    /// Queues the POST's next part, unless it awaits too many commits. Returns the response if it is complete.
    fn advance_post(&mut self, number: u64) -> Option<(ConnId, Response)> {
        let posting = self.posts.get_mut(&number)?;
        if posting.events.is_empty() {
            return self.finish_post_if_complete(number);
        }
        if !posting.is_in_flight
            && posting.stores < COMMITS_IN_FLIGHT_MAX
            && !std::mem::replace(&mut posting.is_ready, true)
        {
            self.ready.push_back(number);
        }
        None
    }

    /// Handles a storage confirmation, with the indices of unstored events. Returns the response if the POST is
    /// complete.
    pub(crate) fn on_stored(&mut self, number: u64, failed: Vec<u32>) -> Option<(ConnId, Response)> {
        let posting = self.posts.get_mut(&number)?;
        posting.stores -= 1;
        for index in failed {
            if posting.rejected.iter().all(|(other, _)| *other != index) {
                posting.rejected.push((index, SessionProtocolError::new(ErrorCode::InternalError, NOT_STORED)));
                posting.accepted -= 1;
            }
        }
        self.advance_post(number)
    }

    fn finish_post_if_complete(&mut self, number: u64) -> Option<(ConnId, Response)> {
        let posting = self.posts.get_mut(&number).filter(|posting| !posting.is_in_flight && posting.stores == 0)?;
        posting.rejected.sort_by_key(|(index, _)| *index);

        let mut to_check = std::mem::take(&mut posting.to_check);
        for (index, event) in &to_check {
            posting.duplicates.extend(event.tracking_receipt().is_duplicate().then_some(index));
            posting.lost_leases.extend(event.tracking_receipt().has_lost_lease().then_some(index));
        }

        to_check.retain(|(index, _)| posting.rejected.binary_search_by_key(index, |(other, _)| *other).is_err());

        let mut no_subscriber = posting.reject_refused_letters_and_take_new_ones();
        let mut overflows: BTreeMap<CoreId, VecDeque<IndexedEvent>> = BTreeMap::new();
        for (index, event) in to_check {
            if event.tracking_receipt().has_subscription_at_capacity() {
                posting.reject_or_queue_overflow_dead_letters(index, &event, &mut overflows);
                if !event.tracking_receipt().is_accepted() {
                    self.full_queues.extend(event.tracking_receipt().subscriptions_at_capacity().first().cloned());
                }
            } else if event.lacks_tracked_subscriber() {
                self.unmatched += 1;
                posting.unmatched.push(index);
            }

            let key = || DeadLetterRow::no_subscriber_key(Fingerprint::from_event(event.json()).0);
            let may_replace_letter =
                event.tracking_receipt().is_accepted() && self.store.may_have_no_subscriber_letter(key);
            if event.lacks_required_receiver() {
                posting.letters.push((index, Arc::clone(&event)));
                no_subscriber.push_back((index, event));
            } else if may_replace_letter {
                no_subscriber.push_back((index, event));
            }
        }

        let mut work: Vec<_> =
            overflows.into_iter().map(|(core, events)| (LetterCause::Overflow(core), events)).collect();
        if !no_subscriber.is_empty() {
            let session = SessionName { name: Arc::clone(&posting.session.name), tenant: posting.tenant.clone() };
            work.push((LetterCause::NoSubscriber(session), no_subscriber));
        }

        if work.is_empty() {
            return self.posts.remove(&number).map(PendingPost::into_response);
        }
        posting.stores = work.len() as i64;
        self.letter_work.extend(work.into_iter().map(|(cause, events)| LetterWork { cause, post: number, events }));
        None
    }

    /// Takes the events that must go back to an owner for their dead letters. Each owner replies with `Stored`.
    pub(super) fn take_letter_work(&mut self) -> Vec<LetterWork> {
        std::mem::take(&mut self.letter_work)
    }

    /// Returns how many accepted events asked for tracked delivery but matched no tracked subscription, since the last
    /// call.
    pub(crate) fn take_unmatched_tracked_event_count(&mut self) -> u64 {
        std::mem::take(&mut self.unmatched)
    }

    /// Returns one full subscription for each event that was rejected for that reason since the last call.
    pub(super) fn take_full_subscription_rejections(&mut self) -> Vec<FullSubscription> {
        std::mem::take(&mut self.full_queues)
    }

    /// Forgets every POST whose body has been received, and returns their connections.
    pub(super) fn abandon_all_posts(&mut self) -> impl Iterator<Item = ConnId> {
        self.reading.drain(..).map(|body| body.conn).chain(self.posts.drain().map(|(_, posting)| posting.conn))
    }

    /// Returns whether a body waits to be parsed.
    pub(crate) fn has_work(&self) -> bool {
        !self.reading.is_empty()
    }

    /// Returns whether every received body has been answered.
    pub(crate) fn is_idle(&self) -> bool {
        self.reading.is_empty() && self.posts.is_empty()
    }
}

/// The error message for an event that could not be stored.
pub(crate) const NOT_STORED: &str = "the relay could not write the event to disk; send it again later";

const ALL_FULL: &str =
    "every tracked subscription that matches the event has too many pending deliveries; send it again later";

const LETTERS_FULL: &str = "AEP_SESSION_UNMATCHED_BYTES: the event has no subscriber, and its tenant has no space \
                            left for such dead letters; start a worker, or free space with aep-relay dlq drop";

impl BodyParser {
    fn parse_step(&mut self, reader: &mut EventReader, events_max: usize, budget: &mut usize) -> ParseStep {
        match self.lines.count(events_max, budget) {
            None if !self.lines.is_line_counting_finished() => return ParseStep::Unfinished,
            Some(0) => {
                return ParseStep::Malformed(error::error_response(400, "the body is empty; send at least one event"));
            }
            Some(lines) if lines > events_max => {
                return ParseStep::Refused(error::error_response(413, self.lines.describe_too_many_lines(events_max)));
            }
            _ => {}
        }

        while *budget > 0
            && let Some((number, line)) = self.lines.current_line()
        {
            self.is_array |= self.index == 0 && self.scan.is_none() && line.trim_ascii_start().starts_with(b"[");
            let read = if line.len() < LARGE_LINE_BYTES {
                *budget = budget.saturating_sub(line.len() + LINE_COST);
                if is_blank(line) {
                    self.lines.advance_to_next_line();
                    continue;
                }
                reader.read(line)
            } else {
                let scan = self.scan.get_or_insert_default();
                match scan.walk(line, budget) {
                    Ok(false) => break,
                    Ok(true) => reader.finish(line, scan),
                    Err(error) => Err(error.into()),
                }
            };

            match read {
                Ok(event) => {
                    if event.kind() != "capabilities.requested" {
                        self.opens.get_or_insert(event.kind() == "session.opened");
                    }
                    self.events.push_back((self.index, Arc::new(event)));
                }
                Err(LineError::Event(error)) => {
                    self.opens.get_or_insert(false);
                    self.rejected.push((self.index, error));
                }
                Err(LineError::Json(error)) => {
                    let reason = self.lines.describe_error(&error, Some(&error));
                    return ParseStep::Malformed(error::error_response(400, format!("line {number}: {reason}")));
                }
            }

            self.scan = None;
            self.index += 1;
            self.lines.advance_to_next_line();
        }

        if self.lines.current_line().is_none() { ParseStep::Complete } else { ParseStep::Unfinished }
    }
}

impl PendingPost {
    /// Takes the next part, of at most `capacity` bytes. Under backpressure, returns `None` if the first event does not
    /// fit.
    fn take_next_part(&mut self, post: u64, capacity: usize) -> Option<PostPart> {
        let bytes = |event: &(u32, Arc<SessionEvent>)| event.1.weight();
        let first = self.events.front().map_or(0, bytes);
        // Without backpressure, a single event may exceed `capacity`.
        if capacity < PART_BYTES && first > capacity.saturating_sub(1) {
            return None;
        }

        let mut events = VecDeque::new();
        let mut sum = 0;
        while events.len() < PART_EVENTS
            && let Some(event) = self.events.front()
        {
            sum += bytes(event);
            if sum > capacity && !events.is_empty() {
                break;
            }
            events.extend(self.events.pop_front());
        }

        self.is_in_flight = true;
        self.is_ready = false;
        let session = self.session.clone();
        let opens = self.opens;
        Some(PostPart {
            post,
            session,
            opens,
            is_further: self.is_begun,
            events,
            outcome: PartOutcome::default(),
            taken: Vec::new(),
            stored: Vec::new(),
            waits: false,
            endings: 0,
        })
    }

    /// Rejects the events whose dead letters the store has refused. Returns those whose letters it has added.
    /// `rejected` must be sorted.
    fn reject_refused_letters_and_take_new_ones(&mut self) -> VecDeque<IndexedEvent> {
        let mut letters = std::mem::take(&mut self.letters);
        letters.retain(|(index, _)| self.rejected.binary_search_by_key(index, |(other, _)| *other).is_err());

        let mut added = VecDeque::new();
        for (index, event) in letters {
            match event.tracking_receipt().letter_outcome() {
                Some(LetterOutcome::Added) => added.push_back((index, event)),
                Some(LetterOutcome::Refused) => {
                    self.rejected.push((index, SessionProtocolError::new(ErrorCode::RateLimited, LETTERS_FULL)));
                    self.accepted -= 1;
                }
                Some(LetterOutcome::Known) | None => {}
            }
        }
        added
    }

    /// Rejects an event if every tracked subscription that matched it was full. Otherwise adds it to `overflows`.
    fn reject_or_queue_overflow_dead_letters(
        &mut self,
        index: u32,
        event: &Arc<SessionEvent>,
        overflows: &mut BTreeMap<CoreId, VecDeque<IndexedEvent>>,
    ) {
        let full = event.tracking_receipt().subscriptions_at_capacity();
        let names = array(full.iter().map(|one| {
            let mut name = ObjectWriter::default();
            name.string("subscription_id", &one.id);
            name.string("session_id", &one.session);
            name.finish()
        }));

        if !event.tracking_receipt().is_accepted() {
            let detail = Some(("full_subscriptions", String::from_utf8(names).unwrap_or_default()));
            self.rejected.push((
                index,
                SessionProtocolError { detail, ..SessionProtocolError::new(ErrorCode::RateLimited, ALL_FULL) },
            ));
            self.accepted -= 1;
            return;
        }

        event.tracking_receipt().mark_for_overflow_dead_letters();
        for one in full.iter() {
            let events = overflows.entry(one.core).or_default();
            if events.back().is_none_or(|(last, _)| *last != index) {
                events.push_back((index, Arc::clone(event)));
            }
        }

        let mut record = ObjectWriter::default();
        record.number("event_index", u64::from(index));
        record.raw("full_subscriptions", &names);
        self.overflowed.push(record.finish());
    }

    fn into_response(self) -> (ConnId, Response) {
        let Self { conn, refusal, accepted, mut rejected, overflowed, duplicates, lost_leases, unmatched, .. } = self;
        rejected.sort_by_key(|(index, _)| *index);
        if let Some(refusal) = refusal {
            return (conn, refusal);
        }

        let has_internal_error = rejected.iter().any(|(_, error)| error.code == ErrorCode::InternalError);
        let errors = array(rejected.iter().map(|(index, error)| {
            let mut entry = ObjectWriter::default();
            entry.number("event_index", u64::from(*index));
            entry.raw("error", &error.to_json());
            entry.finish()
        }));

        let mut body = ObjectWriter::with_capacity(64 + errors.len());
        body.number("accepted", u64::try_from(accepted).unwrap_or(0));
        body.number("rejected", rejected.len() as u64);
        body.raw("errors", &errors);
        if !overflowed.is_empty() {
            body.raw("overflowed", &array(&overflowed));
        }

        for (name, mut indices) in [("duplicates", duplicates), ("lost_leases", lost_leases), ("unmatched", unmatched)]
        {
            indices.retain(|index| rejected.binary_search_by_key(index, |(other, _)| *other).is_err());
            if !indices.is_empty() {
                body.raw(name, &array(indices.into_iter().map(event_index_json)));
            }
        }

        // A failed write closes the connection, so that no pipelined POST overtakes the unstored events.
        let status = if has_internal_error { 500 } else { 202 };
        (conn, Response { close: has_internal_error, ..json_response(status, Vec::new(), body.finish()) })
    }
}

/// Returns a response's record that names one event of the body.
fn event_index_json(index: u32) -> Vec<u8> {
    let mut record = ObjectWriter::default();
    record.number("event_index", u64::from(index));
    record.finish()
}
