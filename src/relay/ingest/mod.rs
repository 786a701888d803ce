//! Validates published events and groups them into batches for the cores that own their sessions (protocol §3, §4).
//!
//! A POST is accepted or refused as a whole:
//!
//! 1. As a [`ParsingPost`], its lines are counted and then parsed. Bodies are parsed in slices, round-robin, so that a
//!    large body does not block other clients.
//! 2. As a [`ValidatedPost`], its batches are sent to the owners, also round-robin, as backpressure allows.
//! 3. The 202 is sent when every batch has been acknowledged and the resulting evictions are done (`session_cap.rs`).
//!    Each POST counts its own batches, because no session is evicted for it before the last one is buffered.
//!
//! POSTs of a single event share their batches (`merged.rs`).
//!
//! WebSocket events are collected and sent once per event loop iteration, or earlier if a message must not overtake
//! them. A client that waits for them waits for all batches sent so far ([`Barrier`]).
//!
//! Invariants: no event of a POST is sent before its last line is validated. A POST runs to completion even if its
//! connection closes.

pub mod allowance;
pub mod backpressure;
mod batches;
mod homes;
mod merged;
pub mod session_cap;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use crate::engine::service::{ConnId, CoreId, Response};
use crate::protocol::barrier::Barrier;
use crate::protocol::body::{BodyKind, BodyLines};
use crate::protocol::owners::SessionHome;
use crate::protocol::principal::Principal;
use crate::relay::filter::grants::{ActivityGrants, NO_PUBLISH};
use crate::wire::http1::answer::json_response;
use crate::wire::json::{JsonFault, JsonFaultKind};
use crate::wire::ndjson::{LINE_COST, is_blank};

use super::error::Code;
use super::event::{Event, EventFault, Parser, Scope, SlicedParse};
use crate::protocol::refusal::{self, HttpCode, Refusal};
use crate::relay::ingest::batches::{Batches, SpareTables};
use crate::relay::ingest::homes::PublisherHomes;
use crate::relay::ingest::merged::MergedPosts;
use crate::relay::ingest::session_cap::{DeferredReply, OwedEvictions, Publishers};
use crate::relay::mail::claim::ClaimNote;
use crate::relay::mail::{OwnedBatch, OwnerInput, Receipt};
use crate::relay::shared::Shared;

/// Bytes of request bodies parsed per event loop iteration, including the cost of counting lines and skipping blank
/// ones.
pub(in crate::relay) const PARSE_BYTES_PER_TURN: usize = 256 << 10;
/// Bytes of one body parsed before moving on to the next body.
const PARSE_BYTES_PER_JOB: usize = 32 << 10;
/// Maximum send attempts per event loop iteration. Each offers one POST's next batch for every owner.
const OFFERS_PER_TURN: usize = 1024;

/// Tries to send a publisher's batch to an owner. Returns the batch if backpressure prevents that. A batch of
/// merged POSTs has no single publisher, and must be sent.
pub type Offer<'a> = dyn FnMut(Option<ConnId>, CoreId, Box<OwnedBatch>) -> Option<Box<OwnedBatch>> + 'a;

#[derive(Debug)]
struct ParsingPost {
    number: u64,
    conn: ConnId,
    kind: BodyKind,
    lines: BodyLines,
    /// The publisher, if it has a scoped token.
    principal: Option<Arc<Principal>>,
    /// The number of events in the body, if it exceeds `AEP_MAX_BATCH`.
    excess_count: Option<usize>,
    event_bytes_max: usize,
    /// The parser state for the current line, if that line is large.
    large: Option<SlicedParse>,
    batches: Batches,
}

/// A validated POST with batches left to send.
#[derive(Debug)]
struct ValidatedPost {
    /// `None` for merged POSTs.
    conn: Option<ConnId>,
    batches: Batches,
}

/// How far parsing a POST has got.
#[derive(Debug, Clone, Copy)]
enum ParseProgress {
    /// The budget is spent.
    Partial,
    /// The last line is validated.
    Complete,
    /// The POST's only event was added to the merged POSTs.
    Merged,
}

/// A POST whose batches are not all acknowledged.
#[derive(Debug)]
struct WaitingPost {
    conn: ConnId,
    missing: usize,
    accepted: u32,
    owed: usize,
    /// Whether one of its batches could not be stored.
    has_failed: bool,
}

#[derive(Debug)]
pub struct PostParseOutcome {
    pub refused: Vec<(ConnId, Code, Response)>,
    /// Connections whose NDJSON body contained no event.
    pub empty: Vec<ConnId>,
    /// The size of the largest line in bytes.
    pub largest: usize,
}

/// The events that one core has received and that their owners have not acknowledged yet.
#[derive(Debug)]
pub struct Ingest {
    jobs: VecDeque<ParsingPost>,
    ready: VecDeque<ValidatedPost>,
    next_job: u64,
    /// The unacknowledged POSTs, by job number.
    waiting: HashMap<u64, WaitingPost>,
    merged: MergedPosts,
    homes: PublisherHomes,
    spare_tables: SpareTables,
    /// The bodies that have been parsed in this iteration.
    spent_bodies: Vec<Vec<u8>>,
    /// WebSocket events that have not been sent yet.
    websocket_events: Batches,
    /// Frames that wait for `websocket_events`. They join the barrier when those are sent.
    replies: Vec<(ConnId, Vec<u8>)>,
    /// Tracks the unacknowledged batches of WebSocket events.
    barrier: Barrier<OwedEvictions>,
    /// The largest event that the cluster can store. Unlimited outside a cluster.
    event_bytes_max: usize,
}

impl Ingest {
    #[must_use]
    pub fn new(core: CoreId, cores: usize) -> Self {
        Self {
            jobs: VecDeque::new(),
            ready: VecDeque::new(),
            next_job: 0,
            waiting: HashMap::new(),
            merged: MergedPosts::new(core, cores),
            homes: PublisherHomes::default(),
            spare_tables: SpareTables::new(core),
            spent_bodies: Vec::new(),
            websocket_events: Batches::new(core),
            replies: Vec::new(),
            barrier: Barrier::new(cores),
            event_bytes_max: usize::MAX,
        }
    }

    /// Returns whether the owners have acknowledged all received events.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.jobs.is_empty()
            && self.ready.is_empty()
            && self.waiting.is_empty()
            && self.merged.is_idle()
            && self.websocket_events.is_empty()
            && self.barrier.is_idle()
    }

    #[must_use]
    pub fn has_jobs(&self) -> bool {
        !self.jobs.is_empty()
    }

    #[must_use]
    pub fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    #[must_use]
    pub fn websocket_bytes(&self) -> usize {
        self.websocket_events.bytes()
    }

    pub(in crate::relay) fn event_bytes_max(&self) -> usize {
        self.event_bytes_max
    }

    pub(in crate::relay) fn limit_event_bytes(&mut self, bytes_max: usize) {
        self.event_bytes_max = bytes_max;
    }

    /// Abandons one unanswered POST and returns its connection. Batches already sent may still be buffered.
    pub(in crate::relay) fn abandon_post(&mut self, job: u64) -> Option<ConnId> {
        let conn = self.waiting.remove(&job)?.conn;
        self.ready.retain(|ready| ready.conn != Some(conn));
        Some(conn)
    }

    /// Abandons every unanswered POST and returns their connections. Batches already sent may still be buffered.
    pub(in crate::relay) fn abandon_posts(&mut self) -> impl Iterator<Item = ConnId> {
        self.ready.clear();
        let waiting = std::mem::take(&mut self.waiting).into_values();
        self.jobs.drain(..).map(|job| job.conn).chain(waiting.map(|post| post.conn))
    }

    pub fn begin(&mut self, conn: ConnId, kind: BodyKind, body: Vec<u8>, principal: Option<Arc<Principal>>) {
        let number = self.next_job;
        self.next_job += 1;
        self.jobs.push_back(ParsingPost {
            number,
            conn,
            kind,
            lines: BodyLines::new(kind, body),
            principal,
            excess_count: None,
            event_bytes_max: self.event_bytes_max,
            large: None,
            batches: self.spare_tables.take(),
        });
    }

    /// Parses queued bodies until this iteration's budget is spent. `may_merge` returns whether POSTs for an owner may
    /// share a batch now.
    pub fn parse(
        &mut self,
        shared: &Shared,
        parser: &mut Parser,
        may_merge: &dyn Fn(CoreId) -> bool,
    ) -> PostParseOutcome {
        self.merged.begin_iteration();
        let mut budget = PARSE_BYTES_PER_TURN;
        let (mut refused, mut empty, mut largest) = (Vec::new(), Vec::new(), 0);
        while budget > 0
            && let Some(mut job) = self.jobs.pop_front()
        {
            let given = budget.min(PARSE_BYTES_PER_JOB);
            let (mut left, mut taken) = (given, 0);
            let mut merge = |conn, event: Event<'_>, by: Option<&Principal>| {
                self.homes.note(&shared.owners, conn, &event);
                self.merged.try_add(shared, conn, event, by, may_merge)
            };
            let parsed = job.parse(shared, parser, &mut left, &mut merge, &mut |bytes| {
                taken += bytes;
                largest = largest.max(bytes);
            });
            // The last line may exceed the remaining budget.
            budget = budget.saturating_sub((given - left).max(taken));
            if matches!(parsed, Ok(ParseProgress::Partial)) {
                self.jobs.push_back(job);
                continue;
            }
            let ParsingPost { number, conn, lines, excess_count, batches, .. } = job;
            self.spent_bodies.push(lines.into_body());
            match parsed {
                Ok(ParseProgress::Complete) if batches.events() > 0 => {
                    self.queue_post(shared, number, conn, batches);
                    continue;
                }
                Ok(ParseProgress::Complete) => empty.push(conn),
                Ok(_) if self.merged.is_full() => self.queue_merged(shared),
                Ok(_) => {}
                Err(refusal) => {
                    let figures = excess_count.map(|count| [("max", shared.limits.batch_events_max), ("count", count)]);
                    let response = refusal.response_with(Vec::new(), figures.as_slice().as_flattened());
                    refused.push((conn, refusal.code, response));
                }
            }
            self.spare_tables.put(batches);
        }
        self.queue_merged(shared);
        PostParseOutcome { refused, empty, largest }
    }

    /// Returns where the session of a publisher's first single event is, the first time that this is known.
    pub(in crate::relay) fn take_home(&mut self, conn: ConnId) -> Option<SessionHome> {
        self.homes.take(conn)
    }

    /// Returns a body that [`Ingest::parse`] has finished with.
    pub(in crate::relay) fn take_spent_body(&mut self) -> Option<Vec<u8>> {
        self.spent_bodies.pop()
    }

    /// Seals a validated POST and queues it for sending, after the merged POSTs that were parsed before it.
    fn queue_post(&mut self, shared: &Shared, number: u64, conn: ConnId, mut batches: Batches) {
        self.queue_merged(shared);
        let missing = batches.seal(shared, Receipt::Post(number));
        // Do this before sending any batch: the first owner may acknowledge before the last batch is sent.
        self.waiting
            .insert(number, WaitingPost { conn, missing, accepted: batches.events(), owed: 0, has_failed: false });
        self.ready.push_back(ValidatedPost { conn: Some(conn), batches });
    }

    /// Seals the merged POSTs, if there are any, and queues them for sending.
    fn queue_merged(&mut self, shared: &Shared) {
        if let Some(batches) = self.merged.seal(shared, self.next_job, &mut self.spare_tables) {
            self.next_job += 1;
            self.ready.push_back(ValidatedPost { conn: None, batches });
        }
    }

    /// Offers batches round-robin, until none is accepted in a full round or the budget is spent. A batch that `offer`
    /// returns stays first in its queue.
    pub fn offer_batches(&mut self, offer: &mut Offer<'_>) {
        let mut refused = 0;
        for _ in 0..OFFERS_PER_TURN {
            if refused >= self.ready.len() {
                return;
            }
            let Some(mut job) = self.ready.pop_front() else { return };
            let taken = job.batches.offer_each(|owner, batch| offer(job.conn, owner, batch));
            refused = if taken { 0 } else { refused + 1 };
            if job.batches.is_empty() {
                self.spare_tables.put(job.batches);
            } else {
                self.ready.push_back(job);
            }
        }
    }

    /// Handles an owner's acknowledgement of a batch that created `owed` sessions above the limit. After a POST's last
    /// batch, returns the evictions and the response that are due.
    pub fn admitted(&mut self, owner: CoreId, receipt: Receipt, owed: usize) -> Option<OwedEvictions> {
        let Receipt::Post(job) = receipt else {
            self.barrier.acknowledged(usize::from(owner.0));
            self.schedule_evictions(owed);
            return None;
        };
        if let Some(publishers) = self.merged.take_acknowledged(job, owner) {
            return Some(OwedEvictions { owed, answer: Some(DeferredReply::Accepted(publishers)) });
        }
        let waiting = self.waiting.get_mut(&job)?;
        waiting.owed += owed;
        waiting.missing -= 1;
        if waiting.missing > 0 {
            return None;
        }
        let WaitingPost { conn, accepted, owed, has_failed, .. } = self.waiting.remove(&job)?;
        let response = if has_failed { unstored_response() } else { accepted_response(accepted) };
        Some(OwedEvictions { owed, answer: Some(DeferredReply::Response(conn, response)) })
    }

    /// Records that an owner could not store a POST's batch, before it acknowledges the batch. Returns the publishers
    /// of merged POSTs, which the caller must refuse. Any other POST is refused after its last acknowledgement.
    pub(in crate::relay) fn fail_post(&mut self, job: u64, owner: CoreId) -> Publishers {
        if let Some(waiting) = self.waiting.get_mut(&job) {
            waiting.has_failed = true;
        }
        self.merged.take_acknowledged(job, owner).unwrap_or_default()
    }

    /// Schedules `owed` evictions for when all WebSocket events sent so far are buffered. Merging keeps the barrier
    /// small: between two pending replies, there are at most two entries with evictions only.
    fn schedule_evictions(&mut self, owed: usize) {
        if owed == 0 {
            return;
        }
        let joined = self.barrier.merge_into_last(|last| {
            if last.answer.is_some() {
                return false;
            }
            last.owed += owed;
            true
        });
        if !joined {
            self.barrier.wait(OwedEvictions { owed, answer: None });
        }
    }

    /// Schedules the evictions for a command that created `owed` sessions above the limit.
    pub fn command_admitted(&mut self, owed: usize) {
        self.schedule_evictions(owed);
    }

    /// Schedules a frame for when all WebSocket events received so far are buffered and their evictions are done.
    pub fn reply_after_websocket_events(&mut self, conn: ConnId, frame: Vec<u8>) {
        self.replies.push((conn, frame));
        if self.websocket_events.events() == 0 {
            self.move_replies_to_barrier();
        }
    }

    fn move_replies_to_barrier(&mut self) {
        for (conn, frame) in self.replies.drain(..) {
            self.barrier.wait(OwedEvictions { owed: 0, answer: Some(DeferredReply::Windowed(conn, frame)) });
        }
    }

    /// Returns the next evictions or frame whose preceding WebSocket events are all buffered.
    pub fn take_websocket_evictions(&mut self) -> Option<OwedEvictions> {
        self.barrier.take()
    }

    /// Adds a WebSocket event to its owner's batch, and sets the event index in `claim`.
    pub fn push_websocket_event(
        &mut self,
        shared: &Shared,
        event: Event<'_>,
        claim: Option<ClaimNote>,
        publisher: Option<&Principal>,
    ) {
        self.websocket_events.push(shared, event, claim, publisher);
    }

    /// Passes the batches of WebSocket events to `take`.
    pub fn flush_websocket_events(&mut self, shared: &Shared, take: &mut dyn FnMut(CoreId, OwnerInput)) {
        if self.websocket_events.events() == 0 {
            return;
        }
        self.websocket_events.seal(shared, Receipt::Live);
        self.websocket_events.drain(|owner, batch| {
            self.barrier.hand_over(usize::from(owner.0));
            take(owner, OwnerInput::Events(batch));
        });
        self.move_replies_to_barrier();
    }
}

impl ParsingPost {
    /// Continues counting the body's events. Returns whether the count is complete.
    fn count(&mut self, events_max: usize, budget: &mut usize) -> Result<bool, Refusal<Code>> {
        match self.lines.count(usize::MAX, budget) {
            None => Ok(self.lines.is_counted()),
            Some(0) if self.kind == BodyKind::Single => {
                let empty = Refusal::new(Code::InvalidJson, "the body contains no event");
                Err(Refusal { line: Some(1), ..empty })
            }
            Some(lines) if lines > events_max => {
                self.excess_count = Some(lines);
                Err(Refusal::new(Code::TooManyEvents, self.lines.explain_excess(events_max)))
            }
            Some(_) => Ok(true),
        }
    }

    /// Continues parsing, and reports each line's size to `on_line`. If the body has only one event, offers it to
    /// `merge`, which returns whether it took the event.
    fn parse(
        &mut self,
        shared: &Shared,
        parser: &mut Parser,
        budget: &mut usize,
        merge: &mut dyn FnMut(ConnId, Event<'_>, Option<&Principal>) -> bool,
        on_line: &mut dyn FnMut(usize),
    ) -> Result<ParseProgress, Refusal<Code>> {
        if !self.count(shared.limits.batch_events_max, budget)? {
            return Ok(ParseProgress::Partial);
        }
        while *budget > 0
            && let Some((number, line)) = self.lines.line()
        {
            let parsed = if line.len() < shared.budgets.large_bytes {
                *budget = budget.saturating_sub(line.len() + 1 + LINE_COST);
                if is_blank(line) { Err(BLANK) } else { parser.parse(line) }
            } else {
                let parse = self.large.get_or_insert_default();
                match parse.walk(line, budget) {
                    Ok(false) => break,
                    Ok(true) => parser.finish(line, parse),
                    Err(fault) => Err(fault),
                }
            };
            on_line(line.len() + 1);
            match parsed {
                Ok(event) if event.scope() == Scope::Command => {
                    let detail = "commands cannot be sent by POST; send them over the WebSocket at /socket";
                    let refusal = Refusal::new(Code::ControlRequiresDuplex, detail);
                    return Err(Refusal { line: Some(number), ..refusal });
                }
                Ok(event) if event.raw().len() > self.event_bytes_max => {
                    return Err(Refusal { line: Some(number), ..event_too_large(self.event_bytes_max) });
                }
                Ok(event) if self.principal.as_ref().is_some_and(|by| !ActivityGrants::of(by).may_publish(&event)) => {
                    return Err(Refusal { line: Some(number), ..Refusal::new(Code::NotGranted, NO_PUBLISH) });
                }
                Ok(event) => {
                    let publisher = self.principal.as_deref();
                    let is_only = self.batches.events() == 0 && self.lines.is_last();
                    if is_only && line.len() < shared.budgets.large_bytes && merge(self.conn, event, publisher) {
                        return Ok(ParseProgress::Merged);
                    }
                    self.batches.push(shared, event, None, publisher);
                }
                Err(EventFault::Json(JsonFault { kind: JsonFaultKind::Empty, .. })) => {}
                Err(_) if self.kind == BodyKind::Lines && is_unicode_blank(line) => {}
                Err(fault) => return Err(refusal_of(&fault, &self.lines, number)),
            }
            self.large = None;
            self.lines.advance();
        }
        Ok(if self.lines.line().is_none() { ParseProgress::Complete } else { ParseProgress::Partial })
    }
}

#[cold]
pub(in crate::relay) fn event_too_large(bytes_max: usize) -> Refusal<Code> {
    let detail = format!("NATS (max_payload or max_msg_size) limits one event to {bytes_max} bytes");
    Refusal::new(Code::EventTooLarge, detail)
}

#[cold]
pub(in crate::relay) fn unstored_response() -> Response {
    let detail = "the relay cannot write its history, perhaps because the disk is full; retry with the same event ids";
    Refusal::new(HttpCode::Busy, detail).response(refusal::come_back_later())
}

pub(in crate::relay) fn accepted_response(count: u32) -> Response {
    json_response(202, Vec::new(), format!("{{\"accepted\":{count}}}").into_bytes())
}

/// Returns whether a line holds only Unicode white space or byte order marks, which the reference relay skips.
#[cold]
fn is_unicode_blank(line: &[u8]) -> bool {
    line.len() <= PARSE_BYTES_PER_JOB
        && std::str::from_utf8(line).is_ok_and(|line| line.chars().all(|c| c.is_whitespace() || c == '\u{feff}'))
}

const BLANK: EventFault = EventFault::Json(JsonFault { kind: JsonFaultKind::Empty, at: 0 });

#[cold]
fn refusal_of(fault: &EventFault, lines: &BodyLines, line: u64) -> Refusal<Code> {
    let code = match fault {
        EventFault::Json(_) => Code::InvalidJson,
        EventFault::NotAnObject | EventFault::Undotted | EventFault::Invalid { .. } => Code::InvalidEvent,
    };
    Refusal { line: Some(line), ..Refusal::new(code, lines.explain(fault, fault.json())) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::Limits;
    use crate::relay::event::testing::with_event;

    fn conn(slot: usize) -> ConnId {
        ConnId { slot: slot as u32, generation: 0 }
    }

    fn event_of(session: &str) -> String {
        with_event(&format!(r#""type":"run.started","session":"{session}","seq":1"#), |event| {
            String::from_utf8_lossy(event.raw()).into_owned()
        })
    }

    /// A batch as it was offered: its publisher, its owner and itself.
    type Offered = (Option<ConnId>, CoreId, Box<OwnedBatch>);

    /// Posts each body from the connection with the body's index, and runs one iteration.
    fn post(ingest: &mut Ingest, shared: &Shared, bodies: &[String], may_merge: bool) -> Vec<Offered> {
        for (slot, body) in bodies.iter().enumerate() {
            ingest.begin(conn(slot), BodyKind::Lines, body.clone().into_bytes(), None);
        }
        ingest.parse(shared, &mut Parser::new(shared.fingerprinter.clone()), &|_| may_merge);
        let mut offered = Vec::new();
        ingest.offer_batches(&mut |conn, owner, batch| {
            offered.push((conn, owner, batch));
            None
        });
        offered
    }

    fn sizes(offered: &[Offered]) -> Vec<(Option<ConnId>, usize)> {
        offered.iter().map(|(conn, _, owned)| (*conn, owned.batch.len())).collect()
    }

    #[test]
    fn single_event_posts_share_a_batch_and_keep_their_order_among_other_posts() {
        let (shared, mut ingest) = (Shared::new(Limits::default(), 1, false), Ingest::new(CoreId(0), 1));
        let [a, b, c, d, e] = ["a", "b", "c", "d", "e"].map(event_of);
        let bodies = [a.clone(), format!("{a}\n{{"), format!("{b}\n"), format!("{c}\n{d}"), e];
        let offered = post(&mut ingest, &shared, &bodies, true);
        assert_eq!(sizes(&offered), [(None, 2), (Some(conn(3)), 2), (None, 1)]);
        assert_eq!(offered.iter().map(|(.., owned)| owned.first_tick).collect::<Vec<_>>(), [1, 3, 5]);
        let answers = [
            DeferredReply::Accepted(vec![conn(0), conn(2)].into()),
            DeferredReply::Response(conn(3), accepted_response(2)),
            DeferredReply::Accepted(vec![conn(4)].into()),
        ];
        for ((_, owner, owned), answer) in offered.into_iter().zip(answers) {
            assert!(!ingest.is_idle());
            let due = ingest.admitted(owner, owned.acknowledge.unwrap(), 1);
            assert_eq!(due, Some(OwedEvictions { owed: 1, answer: Some(answer) }));
        }
        assert!(ingest.is_idle());
    }

    #[test]
    fn posts_are_not_merged_under_backpressure_or_above_the_iteration_share() {
        let limits = Limits { write_queue_bytes_max: 64 << 10, ..Limits::default() };
        let (shared, bodies) = (Shared::new(limits, 1, false), vec![event_of("a"); 20]);
        let alone = |slots: std::ops::Range<usize>| slots.map(|slot| (Some(conn(slot)), 1)).collect::<Vec<_>>();
        assert_eq!(sizes(&post(&mut Ingest::new(CoreId(0), 1), &shared, &bodies, false)), alone(0..20));
        let (merged, mut ingest) = (1024 / bodies[0].len(), Ingest::new(CoreId(0), 1));
        for _iteration in 0..2 {
            let offered = post(&mut ingest, &shared, &bodies, true);
            assert_eq!(sizes(&offered), [vec![(None, merged)], alone(merged..20)].concat());
        }
    }

    #[test]
    fn each_merged_post_is_answered_once_by_its_own_owner() {
        let (shared, mut ingest) = (Shared::new(Limits::default(), 8, false), Ingest::new(CoreId(0), 8));
        let bodies: Vec<_> = (0..200).map(|slot| event_of(&slot.to_string())).collect();
        let mut answered = Vec::new();
        for (_, owner, owned) in post(&mut ingest, &shared, &bodies, true).into_iter().rev() {
            assert!(owned.batch.len() <= 8, "{} events in one batch", owned.batch.len());
            let publishers: Vec<_> =
                owned.batch.events().map(|event| conn(event.session().unwrap().parse().unwrap())).collect();
            let due = ingest.admitted(owner, owned.acknowledge.unwrap(), 0).unwrap();
            assert_eq!(due.answer, Some(DeferredReply::Accepted(publishers.clone().into())));
            answered.extend(publishers);
        }
        answered.sort_unstable();
        assert_eq!(answered, (0..200).map(conn).collect::<Vec<_>>());
        assert!(ingest.is_idle());
    }

    #[test]
    fn pongs_wait_for_unsent_websocket_events_without_splitting_their_batch() {
        let (shared, mut ingest) = (Shared::new(Limits::default(), 1, false), Ingest::new(CoreId(0), 1));
        for slot in 0..2 {
            with_event(r#""type":"run.started","session":"a","seq":1"#, |event| {
                ingest.push_websocket_event(&shared, event, None, None);
            });
            ingest.reply_after_websocket_events(conn(slot), Vec::new());
        }
        assert_eq!(ingest.take_websocket_evictions(), None, "the events are not sent yet");
        let mut batches = 0;
        ingest.flush_websocket_events(&shared, &mut |_, _| batches += 1);
        assert_eq!(batches, 1);
        assert_eq!(ingest.take_websocket_evictions(), None, "the events are not buffered yet");
        ingest.admitted(CoreId(0), Receipt::Live, 0);
        for slot in 0..2 {
            let answer = ingest.take_websocket_evictions().unwrap().answer;
            assert_eq!(answer, Some(DeferredReply::Windowed(conn(slot), Vec::new())));
        }
        assert!(ingest.is_idle());
    }

    #[test]
    fn owed_evictions_merge_with_earlier_ones_but_not_with_a_reply() {
        let mut ingest = Ingest::new(CoreId(0), 1);
        ingest.barrier.hand_over(0);
        let conn = ConnId { slot: 1, generation: 0 };
        ingest.schedule_evictions(1);
        ingest.schedule_evictions(2);
        ingest.schedule_evictions(3);
        ingest.reply_after_websocket_events(conn, Vec::new());
        ingest.schedule_evictions(0);
        ingest.schedule_evictions(4);
        assert_eq!(ingest.take_websocket_evictions(), None, "nothing is admitted");
        ingest.barrier.acknowledged(0);
        let answer = Some(DeferredReply::Windowed(conn, Vec::new()));
        for (owed, answer) in [(1, None), (5, None), (0, answer), (4, None)] {
            assert_eq!(ingest.take_websocket_evictions(), Some(OwedEvictions { owed, answer }));
        }
        assert!(ingest.is_idle());
    }
}
