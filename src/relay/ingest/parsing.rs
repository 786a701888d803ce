//! Parses and validates the bodies of POSTs, a slice of each at a time, so that a large body blocks no other client.
//!
//! A POST keeps its events until its last line is validated. If it is refused here, no owner has seen any of them.

use std::sync::Arc;

use super::Ingest;
use crate::engine::service::{ConnId, ConnName, CoreId, Response};
use crate::protocol::body::{BodyKind, BodyLines};
use crate::protocol::core_ownership::SessionHome;
use crate::protocol::principal::Principal;
use crate::protocol::refusal::Refusal;
use crate::relay::command_access::{ClientLookup, log_command};
use crate::relay::error::ErrorCode;
use crate::relay::event::{Batch, Event, EventError, IncrementalParse, Parser};
use crate::relay::ingest::admission::{Admitted, CommandPolicy, Publisher, Transport, admit};
use crate::relay::ingest::batches::BatchesByOwner;
use crate::relay::ingest::command_post::CommandPost;
use crate::relay::owner::store::Store;
use crate::relay::shared::Shared;
use crate::wire::json::{JsonError, JsonErrorKind};
use crate::wire::ndjson::{LINE_COST, is_blank};

/// Bytes of request bodies parsed per event loop iteration, including the cost of counting lines and skipping blank
/// ones.
pub(in crate::relay) const PARSE_BYTES_PER_ITERATION: usize = 256 << 10;
/// Bytes of one body parsed before moving on to the next body.
const PARSE_BYTES_PER_JOB: usize = 32 << 10;

/// A POST whose last line is not validated yet.
#[derive(Debug)]
pub(super) struct ParsingPost {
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

#[derive(Debug)]
pub(crate) struct PostParseOutcome {
    /// The code is `None` for a valid POST that the relay is too busy for.
    pub(crate) refused: Vec<(ConnId, Option<ErrorCode>, Response)>,
    /// Connections whose NDJSON body contained no event.
    pub(crate) empty: Vec<ConnId>,
    /// The size of the largest line in bytes.
    pub(crate) largest: usize,
}

impl Ingest {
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
    #[inline]
    pub(in crate::relay) fn parse_posts(
        &mut self,
        shared: &Shared,
        store: &Store,
        parser: &mut Parser,
        may_merge: &dyn Fn(CoreId) -> bool,
        client_of: ClientLookup<'_>,
    ) -> PostParseOutcome {
        self.merged.begin_iteration();
        let mut budget = PARSE_BYTES_PER_ITERATION;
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
            let parsed = job.parse(shared, parser, client_of, &mut left, &mut merge, &mut |bytes| {
                taken += bytes;
                largest = largest.max(bytes);
            });

            // The last line may exceed the remaining budget.
            budget = budget.saturating_sub((given - left).max(taken));
            if matches!(parsed, Ok(ParseProgress::Partial)) {
                self.jobs.push_back(job);
                continue;
            }

            if job.command_policy.is_copy() {
                job.batches.mark_as_copy();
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

            // Dismissals are logged only now, because the checks above refuse the whole POST.
            if let (Ok(_), Some(dismissals)) = (&parsed, dismissals) {
                for dismissal in dismissals.events() {
                    log_command(shared, ConnName(self.core, conn), client_of, &dismissal, principal.as_deref(), true);
                }
            }

            match parsed {
                Ok(ParseProgress::Complete) if batches.event_count() > 0 => {
                    self.queue_post(shared, store, number, conn, batches, commands);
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
                    let figures = figures.as_slice().as_flattened();
                    let mut response = refusal.response_with_numeric_members(refusal.code.headers(), figures);
                    // The client will repeat such a POST, so no pipelined one may overtake it.
                    response.close |= matches!(refusal.code, ErrorCode::WrongCell | ErrorCode::KeyMoving);
                    refused.push((conn, (refusal.code != ErrorCode::KeyMoving).then_some(refusal.code), response));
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
}

impl ParsingPost {
    pub(super) fn conn(&self) -> ConnId {
        self.conn
    }

    pub(super) fn number(&self) -> u64 {
        self.number
    }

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
    #[inline]
    fn parse(
        &mut self,
        shared: &Shared,
        parser: &mut Parser,
        client_of: ClientLookup<'_>,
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
                    Err(error) => Err(error),
                }
            };
            on_line(line.len() + 1);

            let event = match parsed {
                Ok(event) => event,
                Err(error) if is_blank_line_error(&error, self.kind, line) => {
                    self.finish_line();
                    continue;
                }
                Err(error) => return Err(invalid_event_rejection(&error, &self.lines, number)),
            };

            let principal = self.principal.as_deref();
            let transport = Transport::Post(self.command_policy);
            let publisher = Publisher { conn: ConnName(self.core, self.conn), principal, transport, client_of };
            match admit(shared, publisher, &event, self.event_bytes_max) {
                Ok(Admitted::Event) => {
                    if event.is_dismissal() && shared.limits.logs_commands {
                        self.dismissals.get_or_insert_default().push(event);
                    }

                    let is_only = self.batches.event_count() == 0 && self.lines.is_last() && self.commands.is_none();
                    let may_merge =
                        is_only && !self.command_policy.is_copy() && line.len() < shared.budgets.large_bytes;
                    if may_merge && merge(self.conn, event, principal) {
                        return Ok(ParseProgress::Merged);
                    }
                    self.batches.push(shared, event, None, principal);
                }
                Ok(Admitted::Command) => {
                    let new_post = || Box::new(CommandPost::new(self.principal.clone()));
                    self.commands.get_or_insert_with(new_post).push(number, event);
                }
                Err(refusal) => return Err(Refusal { line: Some(number), ..refusal }),
            }
            self.finish_line();
        }

        Ok(if self.lines.current_line().is_none() { ParseProgress::Complete } else { ParseProgress::Partial })
    }

    #[inline]
    fn finish_line(&mut self) {
        self.large = None;
        self.lines.advance_to_next_line();
    }
}

/// Returns whether a line that has failed to parse is only blank.
fn is_blank_line_error(error: &EventError, kind: BodyKind, line: &[u8]) -> bool {
    matches!(error, EventError::Json(JsonError { kind: JsonErrorKind::Empty, .. }))
        || (kind == BodyKind::Lines && is_unicode_blank(line))
}

/// Returns whether a line holds only Unicode white space or byte order marks, which the reference relay skips.
#[cold]
fn is_unicode_blank(line: &[u8]) -> bool {
    line.len() <= PARSE_BYTES_PER_JOB
        && std::str::from_utf8(line).is_ok_and(|line| line.chars().all(|c| c.is_whitespace() || c == '\u{feff}'))
}

const BLANK: EventError = EventError::Json(JsonError { kind: JsonErrorKind::Empty, at: 0 });

#[cold]
fn invalid_event_rejection(error: &EventError, lines: &BodyLines, line: u64) -> Refusal<ErrorCode> {
    let code = match error {
        EventError::Json(_) => ErrorCode::InvalidJson,
        EventError::NotAnObject | EventError::Undotted | EventError::Invalid { .. } => ErrorCode::InvalidEvent,
    };
    Refusal { line: Some(line), ..Refusal::new(code, lines.describe_error(error, error.json_error())) }
}
