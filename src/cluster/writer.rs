//! Appends lines to the stream, and reports when they have come back.
//!
//! Each topic has at most one record in flight, which is retried until it comes back. That keeps the order through
//! retries, and lines that arrive meanwhile share the next record. Callers wait with tickets, which complete in order.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::task::JoinHandle;

use super::ClusterContext;
use super::nats::RETRY_DELAY;
use super::record::{self, ClusterNote, RecordTopic};

/// A record exceeds this size only if it has a single line.
const RECORD_BYTES: usize = 256 << 10;
const IN_FLIGHT_RECORDS_MAX: usize = 512;
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;

struct QueuedLine {
    /// Counts all lines of all topics.
    ordinal: u64,
    text: Bytes,
    /// Shared, because all claims of a connection have the same one.
    attachment: Option<Arc<str>>,
}

impl QueuedLine {
    fn bytes(&self) -> usize {
        self.text.len() + 1 + self.attachment.as_ref().map_or(0, |text| text.len() + 1)
    }
}

struct RecordInFlight {
    topic: RecordTopic,
    ordinals: Vec<u64>,
    payload: Bytes,
    /// The sequence number that NATS acknowledged, or 0.
    stored_at: Arc<AtomicU64>,
    task: JoinHandle<()>,
}

/// Queues lines. `T` says what to do when a ticket completes.
pub(super) struct StreamWriter<T> {
    context: Arc<ClusterContext>,
    /// Unsent lines. A topic is listed while it is in `ready` or has a record in flight.
    queues: HashMap<RecordTopic, VecDeque<QueuedLine>>,
    ready: VecDeque<RecordTopic>,
    in_flight: BTreeMap<u64, RecordInFlight>,
    in_flight_bytes: usize,
    /// The number of the newest record.
    number: u64,
    /// All lines with a lower ordinal have come back.
    completed: u64,
    /// Whether each line from `completed` on has come back.
    is_back: VecDeque<bool>,
    /// The value of `completed` that each ticket waits for, and when it was issued.
    tickets: VecDeque<(u64, Instant, T)>,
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
            last_error: Arc::default(),
        }
    }

    pub(super) fn note(&mut self, topic: RecordTopic, note: &ClusterNote, attachment: Option<Arc<str>>) {
        self.line(topic, note.encode().into(), attachment);
    }

    pub(super) fn line(&mut self, topic: RecordTopic, text: Bytes, attachment: Option<Arc<str>>) {
        let ordinal = self.completed + self.is_back.len() as u64;
        self.is_back.push_back(false);
        let queue = self.queues.entry(topic).or_insert_with(|| {
            self.ready.push_back(topic);
            VecDeque::new()
        });
        queue.push_back(QueuedLine { ordinal, text, attachment });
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
    pub(super) fn flush(&mut self) {
        while self.in_flight.len() < IN_FLIGHT_RECORDS_MAX
            && self.in_flight_bytes < IN_FLIGHT_BYTES_MAX
            && let Some(topic) = self.ready.pop_front()
            && let Some(queue) = self.queues.get_mut(&topic)
        {
            let bytes_max = RECORD_BYTES.min(self.context.stream.lines_bytes_max());
            let (mut payload, mut ordinals) = (Vec::new(), Vec::new());
            self.number += 1;
            let number = self.number;
            let floor = self.in_flight.keys().next().copied().unwrap_or(number);
            record::write_head(&mut payload, self.context.instance, number, floor);
            while let Some(line) =
                queue.pop_front_if(|line| ordinals.is_empty() || payload.len() + line.bytes() <= bytes_max)
            {
                payload.reserve(line.bytes());
                payload.extend_from_slice(&line.text);
                if let Some(attachment) = line.attachment {
                    payload.push(b'\t');
                    // A hello may be formatted over several lines. In JSON, a raw line break is only white space.
                    payload.extend(attachment.bytes().map(|byte| if byte == b'\n' { b' ' } else { byte }));
                }
                payload.push(b'\n');
                ordinals.push(line.ordinal);
            }
            self.in_flight_bytes += payload.len();
            self.send(number, topic, ordinals, payload.into());
        }
    }

    fn send(&mut self, number: u64, topic: RecordTopic, ordinals: Vec<u64>, payload: Bytes) {
        let stored_at = Arc::new(AtomicU64::new(0));
        let (context, bytes) = (Arc::clone(&self.context), payload.clone());
        let (stored, last_error) = (Arc::clone(&stored_at), Arc::clone(&self.last_error));
        let task = tokio::spawn(async move {
            loop {
                match context.stream.append(topic.subject(&context.settings.name), bytes.clone()).await {
                    Ok(sequence) => return stored.store(sequence.max(1), Ordering::Relaxed),
                    Err(error) => drop(last_error.lock().map(|mut last| *last = Some(error))),
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        });
        self.in_flight.insert(number, RecordInFlight { topic, ordinals, payload, stored_at, task });
    }

    /// Handles one of this relay's records coming back.
    pub(super) fn on_returned(&mut self, number: u64) {
        let Some(record) = self.in_flight.remove(&number) else { return };
        record.task.abort();
        self.in_flight_bytes -= record.payload.len();
        for ordinal in record.ordinals {
            self.is_back[(ordinal - self.completed) as usize] = true;
        }
        while self.is_back.pop_front_if(|is_back| *is_back).is_some() {
            self.completed += 1;
        }
        if self.has_unsent(record.topic) {
            self.ready.push_back(record.topic);
        } else {
            self.queues.remove(&record.topic);
        }
    }

    /// Sends again the records that NATS acknowledged up to `sequence` but never delivered.
    pub(super) fn resend_lost(&mut self, sequence: u64) {
        let lost = self
            .in_flight
            .extract_if(.., |_, record| (1..=sequence).contains(&record.stored_at.load(Ordering::Relaxed)));
        for (number, record) in lost.collect::<Vec<_>>() {
            self.send(number, record.topic, record.ordinals, record.payload);
        }
    }
}
