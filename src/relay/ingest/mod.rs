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
//! POSTs of a single event share their batches (`merged_posts.rs`). A POST with commands is answered after those
//! have been sent (`relay/mail_dispatch/commands.rs`).
//!
//! WebSocket events are collected and sent once per event loop iteration, or earlier if a message must not overtake
//! them. A client that waits for them waits for all batches sent so far ([`AckBarrier`]).
//!
//! Invariants: no event of a POST is sent before its last line is validated. A POST runs to completion even if its
//! connection closes.

pub mod allowance;
pub mod backpressure;
mod batches;
pub(super) mod command_post;
mod merged_posts;
mod publisher_affinity;
pub mod session_cap;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use crate::engine::service::{ConnId, ConnName, CoreId, Response};
use crate::protocol::ack_barrier::AckBarrier;
use crate::protocol::body::{BodyKind, BodyLines};
use crate::protocol::core_ownership::SessionHome;
use crate::protocol::principal::Principal;
use crate::relay::command_access::log_command;
use crate::relay::filter::grants::{ActivityGrants, publish_refusal_detail};
use crate::wire::http1::response_value::json_response;
use crate::wire::json::{JsonError, JsonErrorKind};
use crate::wire::ndjson::{LINE_COST, is_blank};

use super::error::ErrorCode;
use super::event::{Batch, Event, EventError, IncrementalParse, Parser, Scope};
use crate::protocol::refusal::{self, HttpCode, Refusal};
use crate::relay::ingest::batches::{BatchTablePool, BatchesByOwner};
use crate::relay::ingest::command_post::{CommandPolicy, CommandPost};
use crate::relay::ingest::merged_posts::MergedPosts;
use crate::relay::ingest::publisher_affinity::PublisherAffinity;
use crate::relay::ingest::session_cap::{DeferredReply, PendingEvictions, PublisherConns};
use crate::relay::mail::byte_count::SharedByteCount;
use crate::relay::mail::claim::ClaimChange;
use crate::relay::mail::write_chain::WriteChain;
use crate::relay::mail::{BatchReceipt, OwnerBatch, OwnerInput};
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
pub type TrySendBatch<'a> = dyn FnMut(Option<ConnId>, CoreId, Box<OwnerBatch>) -> Option<Box<OwnerBatch>> + 'a;

#[derive(Debug)]
struct ParsingPost {
    number: u64,
    core: CoreId,
    conn: ConnId,
    kind: BodyKind,
    lines: BodyLines,
    /// The publisher, if it has a scoped token.
    principal: Option<Arc<Principal>>,
    /// The number of events in the body, if it exceeds `AEP_MAX_BATCH`.
    excess_count: Option<usize>,
    event_bytes_max: usize,
    /// The parser state for the current line, if that line is large.
    large: Option<IncrementalParse>,
    batches: BatchesByOwner,
    command_policy: CommandPolicy,
    commands: Option<Box<CommandPost>>,
    /// Copies of the allowed dismissals, which are logged only if the whole POST is valid.
    dismissals: Option<Box<Batch>>,
}

/// A validated POST with batches left to send.
#[derive(Debug)]
struct ValidatedPost {
    /// `None` for merged POSTs.
    conn: Option<ConnId>,
    batches: BatchesByOwner,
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
struct UnacknowledgedPost {
    conn: ConnId,
    missing: usize,
    accepted: u32,
    owed: usize,
    /// Whether one of its batches could not be stored.
    has_failed: bool,
    commands: Option<Box<CommandPost>>,
}

#[derive(Debug)]
pub struct PostParseOutcome {
    /// The code is `None` for a valid POST that the relay is too busy for.
    pub refused: Vec<(ConnId, Option<ErrorCode>, Response)>,
    /// Connections whose NDJSON body contained no event.
    pub empty: Vec<ConnId>,
    /// The size of the largest line in bytes.
    pub largest: usize,
}

/// The events that one core has received and that their owners have not acknowledged yet.
#[derive(Debug)]
pub struct Ingest {
    core: CoreId,
    jobs: VecDeque<ParsingPost>,
    ready: VecDeque<ValidatedPost>,
    next_job: u64,
    /// The unacknowledged POSTs, by job number.
    waiting: HashMap<u64, UnacknowledgedPost>,
    /// The POSTs of which only the commands are left to send.
    command_posts: VecDeque<(ConnId, Box<CommandPost>)>,
    /// The memory of the commands of all validated POSTs that have no response yet.
    command_bytes: SharedByteCount,
    merged: MergedPosts,
    homes: PublisherAffinity,
    spare_tables: BatchTablePool,
    /// The bodies that have been parsed in this iteration.
    spent_bodies: Vec<Vec<u8>>,
    /// WebSocket events that have not been sent yet.
    websocket_events: BatchesByOwner,
    /// Links the batches of WebSocket events. `None` without the stored history.
    websocket_chain: Option<WriteChain>,
    /// Frames that wait for `websocket_events`. They join the barrier when those are sent.
    replies: Vec<(ConnId, Vec<u8>)>,
    /// Tracks the unacknowledged batches of WebSocket events.
    barrier: AckBarrier<PendingEvictions>,
    /// The largest event that the cluster can store. Unlimited outside a cluster.
    event_bytes_max: usize,
}

impl Ingest {
    #[must_use]
    pub fn new(core: CoreId, cores: usize) -> Self {
        Self {
            core,
            jobs: VecDeque::new(),
            ready: VecDeque::new(),
            next_job: 0,
            waiting: HashMap::new(),
            command_posts: VecDeque::new(),
            command_bytes: SharedByteCount::default(),
            merged: MergedPosts::new(core, cores),
            homes: PublisherAffinity::default(),
            spare_tables: BatchTablePool::new(core),
            spent_bodies: Vec::new(),
            websocket_events: BatchesByOwner::new(core),
            websocket_chain: None,
            replies: Vec::new(),
            barrier: AckBarrier::new(cores),
            event_bytes_max: usize::MAX,
        }
    }

    /// Returns whether the owners have acknowledged all received events.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.jobs.is_empty()
            && self.ready.is_empty()
            && self.waiting.is_empty()
            && self.command_posts.is_empty()
            && self.merged.is_idle()
            && self.websocket_events.is_empty()
            && self.barrier.is_idle()
    }

    #[must_use]
    pub fn has_posts_to_parse(&self) -> bool {
        !self.jobs.is_empty()
    }

    #[must_use]
    pub fn has_batches_to_send(&self) -> bool {
        !self.ready.is_empty()
    }

    #[must_use]
    pub fn unsent_websocket_bytes(&self) -> usize {
        self.websocket_events.bytes()
    }

    pub(in crate::relay) fn event_bytes_max(&self) -> usize {
        self.event_bytes_max
    }

    pub(in crate::relay) fn set_event_bytes_max(&mut self, bytes_max: usize) {
        self.event_bytes_max = bytes_max;
    }

    /// Starts a new chain for the WebSocket events that are sent to their owners from now on.
    pub(in crate::relay) fn start_websocket_chain(&mut self) {
        self.websocket_chain = Some(WriteChain::default());
    }

    pub(in crate::relay) fn is_websocket_chain_broken(&self) -> bool {
        self.websocket_chain.as_ref().is_some_and(WriteChain::is_broken)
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

    pub(in crate::relay) fn has_command_posts(&self) -> bool {
        !self.command_posts.is_empty()
    }

    /// Returns a POST of which only the commands are left to send.
    pub(in crate::relay) fn pop_command_post(&mut self) -> Option<(ConnId, Box<CommandPost>)> {
        self.command_posts.pop_front()
    }

    pub(in crate::relay) fn begin_post(
        &mut self,
        conn: ConnId,
        kind: BodyKind,
        body: Vec<u8>,
        principal: Option<Arc<Principal>>,
        command_policy: CommandPolicy,
    ) {
        let number = self.next_job;
        self.next_job += 1;
        self.jobs.push_back(ParsingPost {
            number,
            core: self.core,
            conn,
            kind,
            lines: BodyLines::new(kind, body),
            principal,
            excess_count: None,
            event_bytes_max: self.event_bytes_max,
            large: None,
            batches: self.spare_tables.take(),
            command_policy,
            commands: None,
            dismissals: None,
        });
    }

    /// Parses queued bodies until this iteration's budget is spent. `may_merge` returns whether POSTs for an owner may
    /// share a batch now.
    pub fn parse_posts(
        &mut self,
        shared: &Shared,
        parser: &mut Parser,
        may_merge: &dyn Fn(CoreId) -> bool,
    ) -> PostParseOutcome {
        self.merged.begin_iteration();
        let mut budget = PARSE_BYTES_PER_TURN;
        let mut refused = Vec::new();
        let mut empty = Vec::new();
        let mut largest = 0;

        while budget > 0
            && let Some(mut job) = self.jobs.pop_front()
        {
            let given = budget.min(PARSE_BYTES_PER_JOB);
            let mut left = given;
            let mut taken = 0;
            let mut merge = |conn, event: Event<'_>, by: Option<&Principal>| {
                self.homes.record_first_session(&shared.owners, conn, &event);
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

            let ParsingPost { number, conn, lines, principal, excess_count, batches, mut commands, dismissals, .. } =
                job;
            self.spent_bodies.push(lines.into_body());
            if let (Ok(_), Some(commands)) = (&parsed, &mut commands)
                && let Err(busy) = commands.try_charge(&self.command_bytes, shared.limits.stage_bytes())
            {
                refused.push((conn, None, busy));
                continue;
            }

            if let (Ok(_), Some(dismissals)) = (&parsed, dismissals) {
                for dismissal in dismissals.events() {
                    log_command(shared, ConnName(self.core, conn), &dismissal, principal.as_deref(), true);
                }
            }

            match parsed {
                Ok(ParseProgress::Complete) if batches.event_count() > 0 => {
                    self.queue_post(shared, number, conn, batches, commands);
                    continue;
                }
                Ok(ParseProgress::Complete) => match commands {
                    Some(commands) => self.command_posts.push_back((conn, commands)),
                    None => empty.push(conn),
                },
                Ok(_) if self.merged.is_full() => self.queue_merged_posts(shared),
                Ok(_) => {}
                Err(refusal) => {
                    let figures = excess_count.map(|count| [("max", shared.limits.batch_events_max), ("count", count)]);
                    let response = refusal.response_with_numeric_members(Vec::new(), figures.as_slice().as_flattened());
                    refused.push((conn, Some(refusal.code), response));
                }
            }
            self.spare_tables.put(batches);
        }

        self.queue_merged_posts(shared);
        PostParseOutcome { refused, empty, largest }
    }

    /// Returns where the session of a publisher's first single event is, the first time that this is known.
    pub(in crate::relay) fn take_publisher_home_core(&mut self, conn: ConnId) -> Option<SessionHome> {
        self.homes.take_home_core(conn)
    }

    /// Returns a body that [`Ingest::parse_posts`] has finished with.
    pub(in crate::relay) fn take_parsed_body(&mut self) -> Option<Vec<u8>> {
        self.spent_bodies.pop()
    }

    /// Seals a validated POST and queues it for sending, after the merged POSTs that were parsed before it.
    fn queue_post(
        &mut self,
        shared: &Shared,
        number: u64,
        conn: ConnId,
        mut batches: BatchesByOwner,
        commands: Option<Box<CommandPost>>,
    ) {
        self.queue_merged_posts(shared);
        let missing = batches.assign_ticks_and_receipt(shared, BatchReceipt::Post(number));
        let has_stored_history = self.websocket_chain.is_some();
        if has_stored_history && missing > 1 {
            batches.add_to_chain(&WriteChain::default(), Some(conn));
        }

        // Do this before sending any batch: the first owner may acknowledge before the last batch is sent.
        self.waiting.insert(
            number,
            UnacknowledgedPost { conn, missing, accepted: batches.event_count(), owed: 0, has_failed: false, commands },
        );
        self.ready.push_back(ValidatedPost { conn: Some(conn), batches });
    }

    /// Seals the merged POSTs, if there are any, and queues them for sending.
    fn queue_merged_posts(&mut self, shared: &Shared) {
        if let Some(batches) = self.merged.finish_merged_batches(shared, self.next_job, &mut self.spare_tables) {
            self.next_job += 1;
            self.ready.push_back(ValidatedPost { conn: None, batches });
        }
    }

    /// Offers batches round-robin, until none is accepted in a full round or the budget is spent. A batch that `offer`
    /// returns stays first in its queue.
    pub fn try_send_batches(&mut self, offer: &mut TrySendBatch<'_>) {
        let mut refused = 0;
        for _ in 0..OFFERS_PER_TURN {
            if refused >= self.ready.len() {
                return;
            }
            let Some(mut job) = self.ready.pop_front() else { return };
            let taken = job.batches.try_send_next_batches(|owner, batch| offer(job.conn, owner, batch));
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
    pub fn on_batch_acknowledged(
        &mut self,
        owner: CoreId,
        receipt: BatchReceipt,
        owed: usize,
    ) -> Option<PendingEvictions> {
        let BatchReceipt::Post(job) = receipt else {
            self.barrier.record_ack(usize::from(owner.0));
            self.schedule_evictions(owed);
            return None;
        };

        if let Some(publishers) = self.merged.take_acknowledged_publishers(job, owner) {
            return Some(PendingEvictions { owed, answer: Some(DeferredReply::Accepted(publishers)) });
        }

        let waiting = self.waiting.get_mut(&job)?;
        waiting.owed += owed;
        waiting.missing -= 1;
        if waiting.missing > 0 {
            return None;
        }

        let UnacknowledgedPost { conn, accepted, owed, has_failed, commands, .. } = self.waiting.remove(&job)?;
        // The client retries a failed POST, which would repeat its commands.
        if let Some(mut commands) = commands.filter(|_| !has_failed) {
            commands.add_accepted_events(accepted);
            self.command_posts.push_back((conn, commands));
            return Some(PendingEvictions { owed, answer: None });
        }

        let response = if has_failed { store_failed_response() } else { accepted_response(accepted) };
        Some(PendingEvictions { owed, answer: Some(DeferredReply::Response(conn, response)) })
    }

    /// Records that an owner could not store a POST's batch, before it acknowledges the batch. Returns the publishers
    /// of merged POSTs, which the caller must refuse. Any other POST is refused after its last acknowledgement.
    pub(in crate::relay) fn fail_post(&mut self, job: u64, owner: CoreId) -> PublisherConns {
        if let Some(waiting) = self.waiting.get_mut(&job) {
            waiting.has_failed = true;
        }
        self.merged.take_acknowledged_publishers(job, owner).unwrap_or_default()
    }

    /// Schedules `owed` evictions for when all WebSocket events sent so far are buffered. Merging keeps the barrier
    /// small: between two pending replies, there are at most two entries with evictions only.
    fn schedule_evictions(&mut self, owed: usize) {
        if owed == 0 {
            return;
        }
        let joined = self.barrier.try_merge_into_last_waiter(|last| {
            if last.answer.is_some() {
                return false;
            }
            last.owed += owed;
            true
        });
        if !joined {
            self.barrier.push_waiter(PendingEvictions { owed, answer: None });
        }
    }

    /// Schedules the evictions for a command that created `owed` sessions above the limit.
    pub fn on_command_admitted(&mut self, owed: usize) {
        self.schedule_evictions(owed);
    }

    /// Schedules a frame for when all WebSocket events received so far are buffered and their evictions are done.
    pub fn reply_after_websocket_events(&mut self, conn: ConnId, frame: Vec<u8>) {
        self.replies.push((conn, frame));
        if self.websocket_events.event_count() == 0 {
            self.queue_replies_behind_sent_events();
        }
    }

    fn queue_replies_behind_sent_events(&mut self) {
        for (conn, frame) in self.replies.drain(..) {
            self.barrier.push_waiter(PendingEvictions { owed: 0, answer: Some(DeferredReply::Windowed(conn, frame)) });
        }
    }

    /// Returns the next evictions or frame whose preceding WebSocket events are all buffered.
    pub fn pop_ready_evictions_or_reply(&mut self) -> Option<PendingEvictions> {
        self.barrier.pop_ready_waiter()
    }

    /// Adds a WebSocket event to its owner's batch, and sets the event index in `claim`.
    pub fn push_websocket_event(
        &mut self,
        shared: &Shared,
        sender: ConnId,
        event: Event<'_>,
        claim: Option<ClaimChange>,
        publisher: Option<&Principal>,
    ) {
        let owner = BatchesByOwner::owner_core(shared, &event);
        self.websocket_events.push_to_owner(shared, owner, event, claim, publisher);

        if self.websocket_chain.is_some() {
            self.websocket_events.record_sender(owner, sender);
        }
    }

    /// Passes the batches of WebSocket events to `take`.
    pub fn flush_websocket_events(&mut self, shared: &Shared, take: &mut dyn FnMut(CoreId, OwnerInput)) {
        if self.websocket_events.event_count() == 0 {
            return;
        }
        self.websocket_events.assign_ticks_and_receipt(shared, BatchReceipt::Live);
        if let Some(chain) = &self.websocket_chain {
            self.websocket_events.add_to_chain(chain, None);
        }

        self.websocket_events.drain(|owner, batch| {
            self.barrier.record_sent(usize::from(owner.0));
            take(owner, OwnerInput::Events(batch));
        });
        self.queue_replies_behind_sent_events();
    }
}

impl ParsingPost {
    /// Continues counting the body's events. Returns whether the count is complete.
    fn count_events(&mut self, events_max: usize, budget: &mut usize) -> Result<bool, Refusal<ErrorCode>> {
        match self.lines.count(usize::MAX, budget) {
            None => Ok(self.lines.is_line_counting_finished()),
            Some(0) if self.kind == BodyKind::Single => {
                let empty = Refusal::new(ErrorCode::InvalidJson, "the body contains no event");
                Err(Refusal { line: Some(1), ..empty })
            }
            Some(lines) if lines > events_max => {
                self.excess_count = Some(lines);
                Err(Refusal::new(ErrorCode::TooManyEvents, self.lines.describe_too_many_lines(events_max)))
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
    ) -> Result<ParseProgress, Refusal<ErrorCode>> {
        if !self.count_events(shared.limits.batch_events_max, budget)? {
            return Ok(ParseProgress::Partial);
        }

        while *budget > 0
            && let Some((number, line)) = self.lines.current_line()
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

            if let Ok(event) = &parsed
                && event.scope() == Scope::Command
            {
                let checked = self.command_policy.check(shared, event, self.principal.as_deref());
                checked.map_err(|refusal| Refusal { line: Some(number), ..refusal })?;
            }

            match parsed {
                Ok(event) if event.raw().len() > self.event_bytes_max => {
                    return Err(Refusal { line: Some(number), ..event_too_large_refusal(self.event_bytes_max) });
                }
                Ok(event) if event.scope() == Scope::Command => {
                    let post = self.commands.get_or_insert_with(|| Box::new(CommandPost::new(self.principal.clone())));
                    post.push(number, event);
                }
                Ok(event)
                    if self
                        .principal
                        .as_ref()
                        .is_some_and(|by| !ActivityGrants::for_principal(by).may_publish(&event)) =>
                {
                    if event.is_dismissal() {
                        log_command(shared, ConnName(self.core, self.conn), &event, self.principal.as_deref(), false);
                    }

                    return Err(Refusal {
                        line: Some(number),
                        ..Refusal::new(ErrorCode::NotGranted, publish_refusal_detail(&event))
                    });
                }
                Ok(event) => {
                    if event.is_dismissal() && shared.limits.logs_commands {
                        self.dismissals.get_or_insert_default().push(event);
                    }

                    let publisher = self.principal.as_deref();
                    let is_only = self.batches.event_count() == 0 && self.lines.is_last() && self.commands.is_none();
                    if is_only && line.len() < shared.budgets.large_bytes && merge(self.conn, event, publisher) {
                        return Ok(ParseProgress::Merged);
                    }
                    self.batches.push(shared, event, None, publisher);
                }
                Err(EventError::Json(JsonError { kind: JsonErrorKind::Empty, .. })) => {}
                Err(_) if self.kind == BodyKind::Lines && is_unicode_blank(line) => {}
                Err(fault) => return Err(invalid_event_rejection(&fault, &self.lines, number)),
            }

            self.large = None;
            self.lines.advance_to_next_line();
        }

        Ok(if self.lines.current_line().is_none() { ParseProgress::Complete } else { ParseProgress::Partial })
    }
}

#[cold]
pub(in crate::relay) fn event_too_large_refusal(bytes_max: usize) -> Refusal<ErrorCode> {
    let detail = format!("NATS (max_payload or max_msg_size) limits one event to {bytes_max} bytes");
    Refusal::new(ErrorCode::EventTooLarge, detail)
}

/// Returns the 503 for a failed write. It closes the connection, so that no pipelined POST overtakes the failed one.
#[cold]
pub(in crate::relay) fn store_failed_response() -> Response {
    let detail = "the relay cannot write its history, perhaps because the disk is full; retry with the same event ids";
    Response { close: true, ..Refusal::new(HttpCode::Busy, detail).response(refusal::retry_after_header()) }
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

const BLANK: EventError = EventError::Json(JsonError { kind: JsonErrorKind::Empty, at: 0 });

#[cold]
fn invalid_event_rejection(fault: &EventError, lines: &BodyLines, line: u64) -> Refusal<ErrorCode> {
    let code = match fault {
        EventError::Json(_) => ErrorCode::InvalidJson,
        EventError::NotAnObject | EventError::Undotted | EventError::Invalid { .. } => ErrorCode::InvalidEvent,
    };
    Refusal { line: Some(line), ..Refusal::new(code, lines.describe_error(fault, fault.json_error())) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::Limits;
    use crate::relay::event::testing::with_event_from_members;

    fn conn_id(slot: usize) -> ConnId {
        ConnId { slot: slot as u32, generation: 0 }
    }

    fn event_json(session: &str) -> String {
        with_event_from_members(&format!(r#""type":"run.started","session":"{session}","seq":1"#), |event| {
            String::from_utf8_lossy(event.raw()).into_owned()
        })
    }

    /// A batch as it was offered: its publisher, its owner and itself.
    type OfferedBatch = (Option<ConnId>, CoreId, Box<OwnerBatch>);

    /// Posts each body from the connection with the body's index, and runs one iteration.
    fn post_bodies_and_collect_batches(
        ingest: &mut Ingest,
        shared: &Shared,
        bodies: &[String],
        may_merge: bool,
    ) -> Vec<OfferedBatch> {
        for (slot, body) in bodies.iter().enumerate() {
            ingest.begin_post(conn_id(slot), BodyKind::Lines, body.clone().into_bytes(), None, CommandPolicy::Disabled);
        }
        ingest.parse_posts(shared, &mut Parser::new(shared.fingerprinter.clone()), &|_| may_merge);
        let mut offered = Vec::new();
        ingest.try_send_batches(&mut |conn, owner, batch| {
            offered.push((conn, owner, batch));
            None
        });
        offered
    }

    fn batch_sizes(offered: &[OfferedBatch]) -> Vec<(Option<ConnId>, usize)> {
        offered.iter().map(|(conn, _, owned)| (*conn, owned.batch.len())).collect()
    }

    #[test]
    fn single_event_posts_share_a_batch_and_keep_their_order_among_other_posts() {
        let shared = Shared::new(Limits::default(), 1, false);
        let mut ingest = Ingest::new(CoreId(0), 1);
        let [a, b, c, d, e] = ["a", "b", "c", "d", "e"].map(event_json);
        let bodies = [a.clone(), format!("{a}\n{{"), format!("{b}\n"), format!("{c}\n{d}"), e];
        let offered = post_bodies_and_collect_batches(&mut ingest, &shared, &bodies, true);
        assert_eq!(batch_sizes(&offered), [(None, 2), (Some(conn_id(3)), 2), (None, 1)]);
        assert_eq!(offered.iter().map(|(.., owned)| owned.first_tick).collect::<Vec<_>>(), [1, 3, 5]);
        let answers = [
            DeferredReply::Accepted(vec![conn_id(0), conn_id(2)].into()),
            DeferredReply::Response(conn_id(3), accepted_response(2)),
            DeferredReply::Accepted(vec![conn_id(4)].into()),
        ];
        for ((_, owner, owned), answer) in offered.into_iter().zip(answers) {
            assert!(!ingest.is_idle());
            let due = ingest.on_batch_acknowledged(owner, owned.acknowledge.unwrap(), 1);
            assert_eq!(due, Some(PendingEvictions { owed: 1, answer: Some(answer) }));
        }
        assert!(ingest.is_idle());
    }

    #[test]
    fn posts_are_not_merged_under_backpressure_or_above_the_per_iteration_limit() {
        let limits = Limits { write_queue_bytes_max: 64 << 10, ..Limits::default() };
        let shared = Shared::new(limits, 1, false);
        let bodies = vec![event_json("a"); 20];
        let alone = |slots: std::ops::Range<usize>| slots.map(|slot| (Some(conn_id(slot)), 1)).collect::<Vec<_>>();
        assert_eq!(
            batch_sizes(&post_bodies_and_collect_batches(&mut Ingest::new(CoreId(0), 1), &shared, &bodies, false)),
            alone(0..20)
        );
        let merged = 1024 / bodies[0].len();
        let mut ingest = Ingest::new(CoreId(0), 1);
        for _iteration in 0..2 {
            let offered = post_bodies_and_collect_batches(&mut ingest, &shared, &bodies, true);
            assert_eq!(batch_sizes(&offered), [vec![(None, merged)], alone(merged..20)].concat());
        }
    }

    #[test]
    fn each_merged_post_is_answered_once_when_its_sessions_owner_acknowledges() {
        let shared = Shared::new(Limits::default(), 8, false);
        let mut ingest = Ingest::new(CoreId(0), 8);
        let bodies: Vec<_> = (0..200).map(|slot| event_json(&slot.to_string())).collect();
        let mut answered = Vec::new();
        for (_, owner, owned) in post_bodies_and_collect_batches(&mut ingest, &shared, &bodies, true).into_iter().rev()
        {
            assert!(owned.batch.len() <= 8, "{} events in one batch", owned.batch.len());
            let publishers: Vec<_> =
                owned.batch.events().map(|event| conn_id(event.session().unwrap().parse().unwrap())).collect();
            let due = ingest.on_batch_acknowledged(owner, owned.acknowledge.unwrap(), 0).unwrap();
            assert_eq!(due.answer, Some(DeferredReply::Accepted(publishers.clone().into())));
            answered.extend(publishers);
        }
        answered.sort_unstable();
        assert_eq!(answered, (0..200).map(conn_id).collect::<Vec<_>>());
        assert!(ingest.is_idle());
    }

    #[test]
    fn an_oversized_command_gets_413_only_if_commands_are_enabled() {
        let shared = Shared::new(Limits::default(), 1, true);
        let command = with_event_from_members(r#""type":"control.cancel","session":"a""#, |event| event.raw().to_vec());
        let enabled = CommandPolicy::Enabled(ConnName(CoreId(0), conn_id(0)));

        for (policy, status) in [(CommandPolicy::Disabled, 403), (enabled, 413)] {
            let mut ingest = Ingest::new(CoreId(0), 1);
            ingest.event_bytes_max = 10;
            ingest.begin_post(conn_id(0), BodyKind::Lines, command.clone(), None, policy);

            let outcome = ingest.parse_posts(&shared, &mut Parser::new(shared.fingerprinter.clone()), &|_| true);
            assert_eq!(outcome.refused[0].2.status, status);
        }
    }

    #[test]
    fn large_posts_of_commands_are_refused_while_another_waits() {
        let shared = Shared::new(Limits::default(), 1, true);
        let command =
            with_event_from_members(r#""type":"control.cancel","session":"a""#, |event| [event.raw(), b"\n"].concat());
        let refusal_status = |ingest: &mut Ingest, count| {
            let policy = CommandPolicy::Enabled(ConnName(CoreId(0), conn_id(0)));
            ingest.begin_post(conn_id(0), BodyKind::Lines, command.repeat(count), None, policy);

            let mut parser = Parser::new(shared.fingerprinter.clone());
            let mut refused = Vec::new();
            while ingest.has_posts_to_parse() {
                refused = ingest.parse_posts(&shared, &mut parser, &|_| true).refused;
            }
            assert!(refused.iter().all(|(_, code, _)| code.is_none()), "a valid POST is counted as rejected");
            refused.first().map(|(.., response)| response.status)
        };

        let mut ingest = Ingest::new(CoreId(0), 1);
        assert_eq!([5000, 500, 1].map(|count| refusal_status(&mut ingest, count)), [None, Some(503), None]);

        ingest.pop_command_post();
        assert_eq!(refusal_status(&mut ingest, 500), None);
    }

    #[test]
    fn pongs_wait_for_unsent_websocket_events_without_splitting_their_batch() {
        let shared = Shared::new(Limits::default(), 1, false);
        let mut ingest = Ingest::new(CoreId(0), 1);
        for slot in 0..2 {
            with_event_from_members(r#""type":"run.started","session":"a","seq":1"#, |event| {
                ingest.push_websocket_event(&shared, conn_id(0), event, None, None);
            });
            ingest.reply_after_websocket_events(conn_id(slot), Vec::new());
        }
        assert_eq!(ingest.pop_ready_evictions_or_reply(), None, "the events are not sent yet");
        let mut batches = 0;
        ingest.flush_websocket_events(&shared, &mut |_, _| batches += 1);
        assert_eq!(batches, 1);
        assert_eq!(ingest.pop_ready_evictions_or_reply(), None, "the events are not buffered yet");
        ingest.on_batch_acknowledged(CoreId(0), BatchReceipt::Live, 0);
        for slot in 0..2 {
            let answer = ingest.pop_ready_evictions_or_reply().unwrap().answer;
            assert_eq!(answer, Some(DeferredReply::Windowed(conn_id(slot), Vec::new())));
        }
        assert!(ingest.is_idle());
    }

    #[test]
    fn scheduled_evictions_are_summed_in_the_queue_but_never_across_a_reply() {
        let mut ingest = Ingest::new(CoreId(0), 1);
        ingest.barrier.record_sent(0);
        let conn = ConnId { slot: 1, generation: 0 };
        ingest.schedule_evictions(1);
        ingest.schedule_evictions(2);
        ingest.schedule_evictions(3);
        ingest.reply_after_websocket_events(conn, Vec::new());
        ingest.schedule_evictions(0);
        ingest.schedule_evictions(4);
        assert_eq!(ingest.pop_ready_evictions_or_reply(), None, "nothing is admitted");
        ingest.barrier.record_ack(0);
        let answer = Some(DeferredReply::Windowed(conn, Vec::new()));
        for (owed, answer) in [(1, None), (5, None), (0, answer), (4, None)] {
            assert_eq!(ingest.pop_ready_evictions_or_reply(), Some(PendingEvictions { owed, answer }));
        }
        assert!(ingest.is_idle());
    }
}
