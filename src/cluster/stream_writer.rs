//! Appends lines to the stream, and reports when they have come back.
//!
//! Each topic has at most one record in flight, which is retried until it comes back. That keeps the order through
//! retries, and lines that arrive meanwhile share the next record. Callers wait with tickets, which complete in order.
//!
//! A record that comes back is stored, so a first attempt normally asks NATS for no acknowledgement. Retries do ask:
//! the answer names the error, or shows that the record is stored and that this relay is only slow to read it.
//!
//! If a limit in NATS is lowered, a record may never fit. Its lines are then packed again into smaller records, and a
//! line that is too large by itself is dropped, so that it fails only its own request.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::task::JoinHandle;

use super::ClusterContext;
use super::nats::RETRY_DELAY;
use super::record::{self, ClusterNote, RecordTopic};
use super::record_continuity::ContinuityCheck;
use crate::relay::event::{Batch, Event};

/// Maximum total size of a record's lines. A single larger line gets a record to itself.
const RECORD_BYTES: usize = 256 << 10;
const IN_FLIGHT_RECORDS_MAX: usize = 512;
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;
/// How long a record that was sent without an acknowledgement may take to come back before it is sent again.
const RETURN_TIMEOUT: Duration = Duration::from_millis(500);
/// After a slower round trip, first attempts ask for an acknowledgement too, so that overload causes no extra copies.
const FAST_ROUND_TRIP: Duration = Duration::from_millis(100);

/// Consecutive events of a batch. They stay parsed while they are in flight.
pub(super) struct EventRun {
    pub(super) batch: Arc<Batch>,
    pub(super) range: Range<usize>,
}

impl EventRun {
    pub(super) fn events(&self) -> impl Iterator<Item = Event<'_>> {
        self.range.clone().map(|index| self.batch.event(index))
    }
}

enum LineContent {
    Events(EventRun),
    /// A note and its attachment. The attachment is shared, because all claims of a connection have the same one.
    Note(Vec<u8>, Option<Arc<str>>),
    /// Writes nothing. It follows the pieces of an entry that was packed again, and completes that entry.
    End,
}

/// Lines that go into the same record.
struct QueuedLines {
    /// The entry's position among the entries of all topics.
    ordinal: u64,
    /// False for a piece of an entry that was packed again.
    completes: bool,
    bytes: usize,
    content: LineContent,
}

/// The result of splitting lines for a lower payload limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SplitOutcome {
    AllQueued,
    EventsDropped,
}

impl QueuedLines {
    fn append_to_payload(&self, payload: &mut Vec<u8>) {
        match &self.content {
            LineContent::Events(run) => {
                for event in run.events() {
                    payload.extend_from_slice(event.raw());
                    payload.push(b'\n');
                }
            }
            LineContent::Note(text, attachment) => {
                payload.extend_from_slice(text);
                if let Some(attachment) = attachment {
                    payload.push(b'\t');
                    // A hello may be formatted over several lines. In JSON, a raw line break is only white space.
                    payload.extend(attachment.bytes().map(|byte| if byte == b'\n' { b' ' } else { byte }));
                }
                payload.push(b'\n');
            }
            LineContent::End => {}
        }
    }

    /// Appends these lines to `queue` in pieces of at most `bytes_max`. Drops each event that is larger.
    fn split_into_queue(self, bytes_max: usize, queue: &mut VecDeque<Self>) -> SplitOutcome {
        if self.bytes <= bytes_max {
            queue.push_back(self);
            return SplitOutcome::AllQueued;
        }

        let Self { ordinal, completes, content, .. } = self;
        let mut push = |bytes, content| queue.push_back(Self { ordinal, completes: false, bytes, content });
        let mut outcome = SplitOutcome::AllQueued;
        match content {
            LineContent::Events(run) => {
                for index in run.range {
                    let bytes = run.batch.event(index).raw().len() + 1;
                    if bytes <= bytes_max {
                        let range = index..index + 1;
                        push(bytes, LineContent::Events(EventRun { batch: Arc::clone(&run.batch), range }));
                    } else {
                        outcome = SplitOutcome::EventsDropped;
                    }
                }
            }
            // A claim works without its details. A command without its event times out, and its sender gets an error.
            LineContent::Note(text, _) if text.len() < bytes_max => push(text.len() + 1, LineContent::Note(text, None)),
            LineContent::Note(..) | LineContent::End => {}
        }

        queue.push_back(Self { ordinal, completes, bytes: 0, content: LineContent::End });
        outcome
    }
}

struct RecordInFlight {
    topic: RecordTopic,
    lines: Vec<QueuedLines>,
    payload: Bytes,
    sent: Instant,
    /// `None` while the record has only been sent without an acknowledgement.
    append: Option<AppendTask>,
}

impl RecordInFlight {
    /// Empties the record, which must still be sent because readers expect every number. Returns the bytes freed.
    fn keep_only_first_line(&mut self) -> usize {
        let head_bytes = memchr::memchr(b'\n', &self.payload).map_or(0, |at| at + 1);
        self.payload.split_off(head_bytes).len()
    }
}

/// Sends a record until NATS acknowledges it, or until this value is dropped.
struct AppendTask {
    outcome: Arc<OnceLock<AppendOutcome>>,
    task: JoinHandle<()>,
}

enum AppendOutcome {
    /// NATS acknowledged this sequence number.
    Stored(u64),
    /// The record exceeds the current limit. If an earlier attempt stored it, it has at most this sequence number.
    TooLarge(u64),
}

impl AppendTask {
    fn spawn(context: &Arc<ClusterContext>, record: &RecordInFlight, last_error: &Arc<Mutex<Option<String>>>) -> Self {
        let outcome = Arc::new(OnceLock::new());
        let context = Arc::clone(context);
        let topic = record.topic;
        let payload = record.payload.clone();
        let result = Arc::clone(&outcome);
        let last_error = Arc::clone(last_error);

        let task = tokio::spawn(async move {
            loop {
                let stream = &context.stream;
                let attempt = if payload.len() > stream.payload_bytes_max() {
                    let info = stream.ensure_exists().await.map_err(String::from);
                    info.map(|info| AppendOutcome::TooLarge(info.state.last_sequence))
                } else {
                    let sequence = stream.append(topic.subject(&context.settings.name), payload.clone()).await;
                    sequence.map(AppendOutcome::Stored)
                };

                match attempt {
                    Ok(outcome) => return drop(result.set(outcome)),
                    Err(error) => drop(last_error.lock().map(|mut last| *last = Some(error))),
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        });

        Self { outcome, task }
    }
}

impl Drop for AppendTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Queues and sends lines. `T` is the action to take when a ticket completes.
pub(super) struct StreamWriter<T> {
    context: Arc<ClusterContext>,
    /// Unsent lines. A topic is listed while it is in `ready` or has a record in flight.
    queues: HashMap<RecordTopic, VecDeque<QueuedLines>>,
    ready: VecDeque<RecordTopic>,
    in_flight: BTreeMap<u64, RecordInFlight>,
    in_flight_bytes: usize,
    /// The number of the newest record.
    number: u64,
    /// All lines with a lower ordinal have come back.
    completed: u64,
    /// Whether each entry from `completed` on has come back.
    has_returned: VecDeque<bool>,
    /// The value of `completed` that each ticket waits for, and when it was issued.
    tickets: VecDeque<(u64, Instant, T)>,
    /// Whether the last record came back within [`FAST_ROUND_TRIP`].
    is_round_trip_fast: bool,
    last_error: Arc<Mutex<Option<String>>>,
}

impl<T> StreamWriter<T> {
    pub(super) fn new(context: Arc<ClusterContext>) -> Self {
        Self {
            context,
            queues: HashMap::new(),
            ready: VecDeque::new(),
            in_flight: BTreeMap::new(),
            in_flight_bytes: 0,
            number: 0,
            completed: 0,
            has_returned: VecDeque::new(),
            tickets: VecDeque::new(),
            is_round_trip_fast: false,
            last_error: Arc::default(),
        }
    }

    pub(super) fn queue_note(&mut self, topic: RecordTopic, note: &ClusterNote, attachment: Option<Arc<str>>) {
        let text = note.encode();
        let bytes = text.len() + 1 + attachment.as_ref().map_or(0, |text| text.len() + 1);
        self.queue_lines(topic, bytes, LineContent::Note(text, attachment));
    }

    /// Queues events of one topic, in runs that each fit in a record.
    pub(super) fn queue_events(&mut self, topic: RecordTopic, batch: &Arc<Batch>, mut rest: Range<usize>) {
        while !rest.is_empty() {
            let (count, bytes) =
                count_fitting_in_record(&self.context, rest.clone().map(|index| batch.event(index).raw().len() + 1));
            let range = rest.start..rest.start + count;
            rest.start = range.end;
            self.queue_lines(topic, bytes, LineContent::Events(EventRun { batch: Arc::clone(batch), range }));
        }
    }

    fn queue_lines(&mut self, topic: RecordTopic, bytes: usize, content: LineContent) {
        let ordinal = self.completed + self.has_returned.len() as u64;
        self.has_returned.push_back(false);
        let queue = self.queues.entry(topic).or_insert_with(|| {
            self.ready.push_back(topic);
            VecDeque::new()
        });
        queue.push_back(QueuedLines { ordinal, completes: true, bytes, content });
    }

    pub(super) fn has_unsent(&self, topic: RecordTopic) -> bool {
        self.queues.get(&topic).is_some_and(|queue| !queue.is_empty())
    }

    /// Issues a ticket that completes when every line queued so far has come back.
    pub(super) fn schedule_after_write(&mut self, action: T) {
        self.tickets.push_back((self.completed + self.has_returned.len() as u64, Instant::now(), action));
    }

    pub(super) fn take_completed_write_action(&mut self) -> Option<T> {
        self.tickets.pop_front_if(|(until, ..)| *until <= self.completed).map(|(.., action)| action)
    }

    /// Returns how long the oldest ticket has waited.
    pub(super) fn oldest_pending_write_age(&self) -> Duration {
        self.tickets.front().map_or(Duration::ZERO, |(_, issued, _)| issued.elapsed())
    }

    /// Returns why the last failed attempt failed, and forgets it.
    pub(super) fn take_error(&self) -> Option<String> {
        self.last_error.lock().ok()?.take()
    }

    /// Sends the next record of each topic that has none in flight.
    pub(super) fn flush(&mut self, read: &ContinuityCheck) {
        while self.in_flight.len() < IN_FLIGHT_RECORDS_MAX
            && self.in_flight_bytes < IN_FLIGHT_BYTES_MAX
            && let Some(topic) = self.ready.pop_front()
            && let Some(queue) = self.queues.get_mut(&topic)
        {
            let (count, bytes) = count_fitting_in_record(&self.context, queue.iter().map(|lines| lines.bytes));
            let lines: Vec<_> = queue.drain(..count).collect();
            let ClusterContext { instance, settings, stream, .. } = &*self.context;

            self.number += 1;
            let floor = self.in_flight.keys().next().copied().unwrap_or(self.number);
            let mut payload = Vec::with_capacity(record::HEAD_BYTES_MAX + bytes);
            record::write_record_header(
                &mut payload,
                *instance,
                self.number,
                floor,
                read.expected_predecessor_links(topic),
            );
            lines.iter().for_each(|lines| lines.append_to_payload(&mut payload));

            self.in_flight_bytes += payload.len();
            let mut record =
                RecordInFlight { topic, lines, payload: payload.into(), sent: Instant::now(), append: None };
            if !(self.is_round_trip_fast
                && stream.try_publish_without_ack(topic.subject(&settings.name), record.payload.clone()))
            {
                record.append = Some(AppendTask::spawn(&self.context, &record, &self.last_error));
            }
            self.in_flight.insert(self.number, record);
        }
    }

    /// Handles one of this relay's records coming back. If the record has only events, returns them already parsed.
    pub(super) fn on_record_read_back(&mut self, number: u64, payload: &[u8]) -> Option<Vec<EventRun>> {
        let record = self.in_flight.remove(&number)?;
        self.is_round_trip_fast = record.sent.elapsed() < FAST_ROUND_TRIP;
        self.in_flight_bytes -= record.payload.len();
        for lines in record.lines.iter().filter(|lines| lines.completes) {
            self.has_returned[(lines.ordinal - self.completed) as usize] = true;
        }
        while self.has_returned.pop_front_if(|has_returned| *has_returned).is_some() {
            self.completed += 1;
        }
        if self.has_unsent(record.topic) {
            self.ready.push_back(record.topic);
        } else {
            self.queues.remove(&record.topic);
        }
        let runs = record.lines.into_iter().map(|lines| match lines.content {
            LineContent::Events(run) => Some(run),
            LineContent::Note(..) | LineContent::End => None,
        });
        if record.payload == payload { runs.collect() } else { None }
    }

    /// Sends again the records that are overdue without an acknowledgement, and those that NATS acknowledged up to
    /// `sequence` but never delivered. Returns how many acknowledged records were lost.
    pub(super) fn resend_lost_records(&mut self, sequence: u64) -> usize {
        let mut acknowledged = 0;
        for record in self.in_flight.values_mut() {
            match record.append.as_ref().map(|append| append.outcome.get()) {
                // The record was erased before it came back, so its lines must not be stored again.
                Some(Some(&AppendOutcome::Stored(at)))
                    if at <= sequence && self.context.erasures().covers(at..at + 1) =>
                {
                    record.lines.iter_mut().for_each(|lines| lines.content = LineContent::End);
                    self.in_flight_bytes -= record.keep_only_first_line();
                }
                Some(Some(AppendOutcome::Stored(at))) if (*at).max(1) <= sequence => acknowledged += 1,
                // After a gap, the sequence number may belong to a stream that no longer exists.
                Some(Some(AppendOutcome::TooLarge(_))) if sequence == u64::MAX => {}
                None if record.sent.elapsed() >= RETURN_TIMEOUT => self.is_round_trip_fast = false,
                _ => continue,
            }
            record.append = Some(AppendTask::spawn(&self.context, record, &self.last_error));
        }
        acknowledged
    }

    /// Packs the records again that are too large for NATS, once reading up to `sequence` has shown that they are not
    /// stored. Returns the ticket of each request that lost an event.
    ///
    /// Such a POST gets 413 and its connection is closed, although its other events may be stored. If the event came by
    /// WebSocket, the core that received it tells all its streams and WebSockets to reconnect.
    pub(super) fn repack_oversized(&mut self, sequence: u64) -> Vec<&T> {
        let bytes_max = self.context.stream.record_content_bytes_max();
        let mut dropped = Vec::new();
        for record in self.in_flight.values_mut() {
            let outcome = record.append.as_ref().and_then(|append| append.outcome.get());
            if !matches!(outcome, Some(AppendOutcome::TooLarge(last)) if *last <= sequence) {
                continue;
            }
            let queue = self.queues.entry(record.topic).or_default();
            for lines in std::mem::take(&mut record.lines).into_iter().chain(std::mem::take(queue)) {
                let ordinal = lines.ordinal;
                if lines.split_into_queue(bytes_max, queue) == SplitOutcome::EventsDropped {
                    dropped.push(ordinal);
                }
            }
            self.in_flight_bytes -= record.keep_only_first_line();
            record.append = Some(AppendTask::spawn(&self.context, record, &self.last_error));
        }
        let ticket = |ordinal| self.tickets.get(self.tickets.partition_point(|(until, ..)| *until <= ordinal));
        dropped.into_iter().filter_map(ticket).map(|(.., action)| action).collect()
    }
}

/// Returns how many of the leading `sizes` fit in one record, and their sum. The first always fits.
fn count_fitting_in_record(context: &ClusterContext, sizes: impl Iterator<Item = usize>) -> (usize, usize) {
    let bytes_max = RECORD_BYTES.min(context.stream.record_content_bytes_max());
    let mut count = 0;
    let mut bytes = 0;
    for size in sizes {
        if count > 0 && bytes + size > bytes_max {
            break;
        }
        count += 1;
        bytes += size;
    }
    (count, bytes)
}
