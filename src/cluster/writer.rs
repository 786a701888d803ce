//! Appends lines to the stream, and reports when they have come back.
//!
//! Each topic has at most one record in flight, which is retried until it comes back. That keeps the order through
//! retries, and lines that arrive meanwhile share the next record. Callers wait with tickets, which complete in order.
//!
//! A record that comes back is stored, so a first attempt normally asks NATS for no acknowledgement. Retries do ask:
//! the answer names the error, or shows that the record is stored and that this relay is only slow to read it.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::task::JoinHandle;

use super::ClusterContext;
use super::continuity::ContinuityCheck;
use super::nats::RETRY_DELAY;
use super::record::{self, ClusterNote, RecordTopic};
use crate::relay::event::{Batch, Event};

/// A record's lines exceed this size only if there is just one.
const RECORD_BYTES: usize = 256 << 10;
const IN_FLIGHT_RECORDS_MAX: usize = 512;
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;
/// How long a record that was sent without an acknowledgement may take to come back before it is sent again.
const RETURN_TIMEOUT: Duration = Duration::from_millis(500);
/// After a slower round trip, first attempts ask for an acknowledgement too, so that overload causes no extra copies.
const PROMPT_ROUND_TRIP: Duration = Duration::from_millis(100);

/// Consecutive events of a batch. They stay parsed while they are in flight.
pub(super) struct EventRun {
    pub batch: Arc<Batch>,
    pub range: Range<usize>,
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
}

/// Lines that go into the same record.
struct QueuedLines {
    /// Counts the entries of all topics.
    ordinal: u64,
    bytes: usize,
    content: LineContent,
}

impl QueuedLines {
    fn write(&self, payload: &mut Vec<u8>) {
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
        }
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

/// Sends a record until NATS acknowledges it, or until this value is dropped.
struct AppendTask {
    /// The sequence number that NATS acknowledged, or 0.
    stored_at: Arc<AtomicU64>,
    task: JoinHandle<()>,
}

impl AppendTask {
    fn spawn(context: &Arc<ClusterContext>, record: &RecordInFlight, last_error: &Arc<Mutex<Option<String>>>) -> Self {
        let stored_at = Arc::new(AtomicU64::new(0));
        let (context, topic, payload) = (Arc::clone(context), record.topic, record.payload.clone());
        let (stored, last_error) = (Arc::clone(&stored_at), Arc::clone(last_error));
        let task = tokio::spawn(async move {
            loop {
                match context.stream.append(topic.subject(&context.settings.name), payload.clone()).await {
                    Ok(sequence) => return stored.store(sequence.max(1), Ordering::Relaxed),
                    Err(error) => drop(last_error.lock().map(|mut last| *last = Some(error))),
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        });
        Self { stored_at, task }
    }
}

impl Drop for AppendTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Queues lines. `T` says what to do when a ticket completes.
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
    is_back: VecDeque<bool>,
    /// The value of `completed` that each ticket waits for, and when it was issued.
    tickets: VecDeque<(u64, Instant, T)>,
    /// Whether the last record came back within [`PROMPT_ROUND_TRIP`].
    is_prompt: bool,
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
            is_back: VecDeque::new(),
            tickets: VecDeque::new(),
            is_prompt: false,
            last_error: Arc::default(),
        }
    }

    pub(super) fn note(&mut self, topic: RecordTopic, note: &ClusterNote, attachment: Option<Arc<str>>) {
        let text = note.encode();
        let bytes = text.len() + 1 + attachment.as_ref().map_or(0, |text| text.len() + 1);
        self.queue(topic, bytes, LineContent::Note(text, attachment));
    }

    /// Queues events of one topic, in runs that each fit in a record.
    pub(super) fn events(&mut self, topic: RecordTopic, batch: &Arc<Batch>, mut rest: Range<usize>) {
        while !rest.is_empty() {
            let (count, bytes) =
                fill_record(&self.context, rest.clone().map(|index| batch.event(index).raw().len() + 1));
            let range = rest.start..rest.start + count;
            rest.start = range.end;
            self.queue(topic, bytes, LineContent::Events(EventRun { batch: Arc::clone(batch), range }));
        }
    }

    fn queue(&mut self, topic: RecordTopic, bytes: usize, content: LineContent) {
        let ordinal = self.completed + self.is_back.len() as u64;
        self.is_back.push_back(false);
        let queue = self.queues.entry(topic).or_insert_with(|| {
            self.ready.push_back(topic);
            VecDeque::new()
        });
        queue.push_back(QueuedLines { ordinal, bytes, content });
    }

    pub(super) fn has_unsent(&self, topic: RecordTopic) -> bool {
        self.queues.get(&topic).is_some_and(|queue| !queue.is_empty())
    }

    /// Issues a ticket that completes when every line queued so far has come back.
    pub(super) fn then(&mut self, action: T) {
        self.tickets.push_back((self.completed + self.is_back.len() as u64, Instant::now(), action));
    }

    pub(super) fn take_completed(&mut self) -> Option<T> {
        self.tickets.pop_front_if(|(until, ..)| *until <= self.completed).map(|(.., action)| action)
    }

    /// Returns how long the oldest ticket has waited.
    pub(super) fn lag(&self) -> Duration {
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
            let (count, bytes) = fill_record(&self.context, queue.iter().map(|lines| lines.bytes));
            let lines: Vec<_> = queue.drain(..count).collect();
            let ClusterContext { instance, settings, stream, .. } = &*self.context;
            self.number += 1;
            let floor = self.in_flight.keys().next().copied().unwrap_or(self.number);
            let mut payload = Vec::with_capacity(record::HEAD_BYTES_MAX + bytes);
            record::write_head(&mut payload, *instance, self.number, floor, read.newest(topic));
            lines.iter().for_each(|lines| lines.write(&mut payload));
            self.in_flight_bytes += payload.len();
            let mut record =
                RecordInFlight { topic, lines, payload: payload.into(), sent: Instant::now(), append: None };
            if !(self.is_prompt && stream.try_send(topic.subject(&settings.name), record.payload.clone())) {
                record.append = Some(AppendTask::spawn(&self.context, &record, &self.last_error));
            }
            self.in_flight.insert(self.number, record);
        }
    }

    /// Handles one of this relay's records coming back. If the record has only events, returns them already parsed.
    pub(super) fn on_returned(&mut self, number: u64, payload: &[u8]) -> Option<Vec<EventRun>> {
        let record = self.in_flight.remove(&number)?;
        self.is_prompt = record.sent.elapsed() < PROMPT_ROUND_TRIP;
        self.in_flight_bytes -= record.payload.len();
        for lines in &record.lines {
            self.is_back[(lines.ordinal - self.completed) as usize] = true;
        }
        while self.is_back.pop_front_if(|is_back| *is_back).is_some() {
            self.completed += 1;
        }
        if self.has_unsent(record.topic) {
            self.ready.push_back(record.topic);
        } else {
            self.queues.remove(&record.topic);
        }
        let runs = record.lines.into_iter().map(|lines| match lines.content {
            LineContent::Events(run) => Some(run),
            LineContent::Note(..) => None,
        });
        if record.payload == payload { runs.collect() } else { None }
    }

    /// Sends again the records that are overdue without an acknowledgement, and those that NATS acknowledged up to
    /// `sequence` but never delivered. Returns how many acknowledged records were lost.
    pub(super) fn resend_lost(&mut self, sequence: u64) -> usize {
        let mut acknowledged = 0;
        for record in self.in_flight.values_mut() {
            match &record.append {
                Some(append) if (1..=sequence).contains(&append.stored_at.load(Ordering::Relaxed)) => acknowledged += 1,
                None if record.sent.elapsed() >= RETURN_TIMEOUT => self.is_prompt = false,
                _ => continue,
            }
            record.append = Some(AppendTask::spawn(&self.context, record, &self.last_error));
        }
        acknowledged
    }
}

/// Returns how many of the leading `sizes` fit in one record, and their sum. The first always fits.
fn fill_record(context: &ClusterContext, sizes: impl Iterator<Item = usize>) -> (usize, usize) {
    let bytes_max = RECORD_BYTES.min(context.stream.lines_bytes_max());
    let (mut count, mut bytes) = (0, 0);
    for size in sizes {
        if count > 0 && bytes + size > bytes_max {
            break;
        }
        (count, bytes) = (count + 1, bytes + size);
    }
    (count, bytes)
}
