//! Reads records through a temporary JetStream pull consumer.
//!
//! This module sends the pull requests itself. The client's message stream cannot pass a record that is larger than its
//! byte limit, and it needs the permission for `CONSUMER.INFO` after each reconnect.

use std::time::{Duration, Instant};

use async_nats::jetstream;
use async_nats::jetstream::consumer::{AckPolicy, DeliverPolicy, pull};
use async_nats::{Client, Message, StatusCode, Subscriber};
use bytes::Bytes;
use futures_util::StreamExt;
use serde::Serialize;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{NatsStream, REQUEST_TIMEOUT, error_text};
use crate::cluster::record::RecordTopic;

/// How long a reader waits for a record. Heartbeats arrive every second, so a longer silence means a broken consumer.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// The bytes that one pull asks for. A larger record gets a pull to itself, and enlarges that reader's later ones.
///
/// If `max_pending` is below 4 MB, or the link cannot carry a pull within the server's `write_deadline`, NATS can
/// disconnect the relay as a slow consumer again and again.
const PULL_BYTES: usize = 3 << 20;
/// The bytes of the first pull in a slow start.
const SLOW_START_BYTES: usize = 256 << 10;
/// A slow start doubles its pulls as long as one takes at most this much longer than a round trip.
const SLOW_START_DELAY_MAX: Duration = Duration::from_millis(250);
/// Records per pull if the server limits their number. Such pulls have no byte limit, so this limits the memory.
const COUNTED_PULL_RECORDS_MAX: usize = 16;
const PULL_EXPIRY_NANOS: u64 = 30_000_000_000;
/// How often a new consumer's first pull is sent while no server takes it, and the time between those attempts.
const FIRST_PULL_ATTEMPTS: u64 = 5;
const FIRST_PULL_DELAY: Duration = Duration::from_millis(150);

/// A message in the stream.
pub(in crate::cluster) struct StoredRecord {
    pub(in crate::cluster) sequence: u64,
    pub(in crate::cluster) topic: Option<RecordTopic>,
    /// When NATS stored it, in Unix milliseconds.
    pub(in crate::cluster) time_ms: u64,
    /// How many records follow it.
    pub(in crate::cluster) pending: u64,
    pub(in crate::cluster) payload: Bytes,
}

/// A request to `CONSUMER.MSG.NEXT`, or the part of it that NATS has yet to deliver.
#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
struct PullRequest {
    batch: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_bytes: Option<usize>,
    expires: u64,
}

impl PullRequest {
    const fn for_records(batch: usize) -> Self {
        Self { batch, max_bytes: None, expires: PULL_EXPIRY_NANOS }
    }

    fn subtract(&mut self, message: &Message) {
        self.batch = self.batch.saturating_sub(1);
        self.max_bytes = self.max_bytes.map(|bytes| bytes.saturating_sub(message.length));
    }

    /// Returns whether NATS has delivered exactly what was requested, in which case it sends no status.
    fn is_fulfilled(self) -> bool {
        self.batch == 0 || self.max_bytes == Some(0)
    }
}

struct SlowStart {
    round_trip: Duration,
    last_pull: Option<Instant>,
}

impl SlowStart {
    /// Returns the size of a pull that is sent now, given the size of the previous one.
    fn next_pull_bytes(&mut self, bytes: usize) -> usize {
        let previous = self.last_pull.replace(Instant::now());
        let was_fast = previous.is_some_and(|sent| sent.elapsed() <= self.round_trip + SLOW_START_DELAY_MAX);
        if was_fast && bytes < PULL_BYTES { PULL_BYTES.min(2 * bytes) } else { bytes }
    }
}

/// A temporary JetStream consumer. Unlike the client's ordered consumer, it never recreates itself, so that the caller
/// can check what happened to the stream in between.
pub(in crate::cluster) struct StreamReader {
    client: Client,
    jetstream: jetstream::Context,
    connections: watch::Receiver<()>,
    /// The names of the stream and the consumer, until the consumer's deletion begins.
    consumer: Option<(String, String)>,
    pull_subject: String,
    /// The status of a pull arrives on this subject, followed by the pull's number.
    inbox: String,
    messages: Subscriber,
    pulls: u64,
    regular_pull: PullRequest,
    slow_start: Option<SlowStart>,
    outstanding: PullRequest,
    delivered: u64,
    /// How many further records NATS last reported.
    pending: u64,
}

impl NatsStream {
    /// Starts reading at `start_sequence`. An empty `filter_subject` reads every record.
    pub(in crate::cluster) async fn open_reader(
        &self,
        start_sequence: u64,
        filter_subject: String,
    ) -> Result<StreamReader, String> {
        let deliver_policy = DeliverPolicy::ByStartSequence { start_sequence };
        self.create_reader(pull::Config { deliver_policy, filter_subject, ..pull::Config::default() }).await
    }

    /// Creates a temporary consumer. `selection` says what it delivers.
    pub(super) async fn create_reader(&self, selection: pull::Config) -> Result<StreamReader, String> {
        let inbox = self.subscribe_to_new_inbox().await?;
        let config = temporary_consumer(selection);
        let consumer = self.jetstream.create_consumer_on_stream(config, &self.config.name).await.map_err(error_text)?;

        let info = consumer.cached_info();
        Ok(self.reader_for_consumer(inbox, &info.name, info.config.max_batch, info.num_pending))
    }

    pub(super) async fn subscribe_to_new_inbox(&self) -> Result<(String, Subscriber), String> {
        let inbox = self.client.new_inbox();
        let messages = self.client.subscribe(format!("{inbox}.*")).await.map_err(error_text)?;
        Ok((inbox, messages))
    }

    /// Returns the reader for a new consumer, as NATS has described it.
    pub(super) fn reader_for_consumer(
        &self,
        (inbox, messages): (String, Subscriber),
        name: &str,
        max_batch: i64,
        pending: u64,
    ) -> StreamReader {
        let regular_pull = match usize::try_from(max_batch) {
            // The server has a `max_request_batch`, and refuses larger pulls.
            Ok(count @ 1..) => PullRequest::for_records(count.min(COUNTED_PULL_RECORDS_MAX)),
            _ => PullRequest { max_bytes: Some(PULL_BYTES), ..PullRequest::for_records(PULL_BYTES) },
        };
        StreamReader {
            client: self.client.clone(),
            jetstream: self.jetstream.clone(),
            connections: self.connections.subscribe(),
            consumer: Some((self.config.name.clone(), name.to_owned())),
            pull_subject: format!("{}.{name}", self.api_subject("CONSUMER.MSG.NEXT")),
            inbox,
            messages,
            pulls: 0,
            regular_pull,
            slow_start: None,
            outstanding: PullRequest::for_records(0),
            delivered: 0,
            pending,
        }
    }
}

/// Returns the configuration of a temporary consumer that delivers `selection`.
///
/// A relay needs three consumers: one follows the stream, one loads history, and one erases or is a spare, because NATS
/// keeps an abandoned consumer for 30 s.
pub(super) fn temporary_consumer(selection: pull::Config) -> pull::Config {
    pull::Config {
        ack_policy: AckPolicy::None,
        inactive_threshold: Duration::from_secs(30),
        num_replicas: 1,
        memory_storage: true,
        ..selection
    }
}

impl StreamReader {
    /// Makes a new reader begin with small pulls. On a slow link, live records and acknowledgements wait behind a pull.
    pub(in crate::cluster) fn enable_slow_start(&mut self, round_trip: Duration) {
        self.regular_pull.max_bytes = self.regular_pull.max_bytes.and(Some(SLOW_START_BYTES));
        self.slow_start = Some(SlowStart { round_trip, last_pull: None });
    }

    /// Waits for the next record. After an error, the reader must be replaced.
    pub(in crate::cluster) async fn next_record(&mut self) -> Result<StoredRecord, String> {
        let next = timeout(READ_TIMEOUT, self.next_message()).await;
        let message = next.map_err(|_| "timed out waiting for the next record from NATS")??;
        let message = jetstream::Message { message, context: self.jetstream.clone() };
        let info = message.info().map_err(error_text)?;

        self.delivered += 1;
        self.pending = info.pending;
        if info.consumer_sequence != self.delivered {
            return Err("a record was lost on the connection from NATS".to_owned());
        }

        Ok(StoredRecord {
            sequence: info.stream_sequence,
            topic: RecordTopic::from_subject(&message.subject),
            time_ms: u64::try_from(info.published.unix_timestamp_nanos() / 1_000_000).unwrap_or(0),
            pending: info.pending,
            payload: message.payload.clone(),
        })
    }

    /// Returns the next record, or `None` if the reader's NATS server has no further one.
    pub(in crate::cluster) async fn next_stored_record(&mut self) -> Result<Option<StoredRecord>, String> {
        match self.pending {
            0 => Ok(None),
            _ => self.next_record().await.map(Some),
        }
    }

    /// Returns the next message that is a record, and keeps one pull outstanding meanwhile.
    async fn next_message(&mut self) -> Result<Message, String> {
        let mut next_pull = self.outstanding.is_fulfilled().then_some(self.regular_pull);
        loop {
            if let Some(request) = next_pull {
                self.pull(request).await?;
            }

            let message = tokio::select! {
                biased;
                message = self.messages.next() => message.ok_or("the connection to NATS is closed")?,
                // NATS drops the pulls of a closed connection.
                Ok(()) = self.connections.changed() => {
                    next_pull = Some(self.regular_pull);
                    continue;
                }
            };

            let Some(status) = message.status else {
                self.outstanding.subtract(&message);
                if let Some(bytes) = self.regular_pull.max_bytes.as_mut().filter(|bytes| message.length > **bytes) {
                    let spare_bytes = if self.slow_start.is_some() { SLOW_START_BYTES } else { PULL_BYTES };
                    *bytes = message.length + spare_bytes;
                }
                return Ok(message);
            };

            if self.is_pull_ahead_of_consumer(status, &message) {
                // A caller that stops waiting now must find that no pull is outstanding.
                self.outstanding = PullRequest::for_records(0);
                sleep(FIRST_PULL_DELAY).await;
                next_pull = Some(self.regular_pull);
            } else {
                next_pull = self.pull_after_status(status, &message)?;
            }
        }
    }

    /// Returns whether a status may only mean that the relay's server has yet to learn where the new consumer is.
    /// Clustered servers can confirm a consumer before that, and offer nothing else to wait for.
    fn is_pull_ahead_of_consumer(&self, status: StatusCode, message: &Message) -> bool {
        status == StatusCode::NO_RESPONDERS
            && self.delivered == 0
            && self.pulls < FIRST_PULL_ATTEMPTS
            && *message.subject == self.status_subject()
    }

    /// Returns the pull that must follow one that NATS has ended, unless that one was already replaced.
    fn pull_after_status(&self, status: StatusCode, message: &Message) -> Result<Option<PullRequest>, String> {
        if *message.subject != self.status_subject() {
            return Ok(None);
        }

        let description = message.description.as_deref().unwrap_or_default();
        let is_full = description == "Message Size Exceeds MaxBytes";
        if is_full && self.outstanding == self.regular_pull {
            Ok(Some(PullRequest::for_records(1)))
        } else if is_full || status == StatusCode::TIMEOUT {
            Ok(Some(self.regular_pull))
        } else {
            Err(format!("NATS refused a pull request with status {status} {description}"))
        }
    }

    async fn pull(&mut self, mut request: PullRequest) -> Result<(), String> {
        if let (Some(slow_start), Some(bytes)) = (&mut self.slow_start, request.max_bytes) {
            request.max_bytes = Some(slow_start.next_pull_bytes(bytes));
            self.regular_pull = request;
        }

        self.pulls += 1;
        self.outstanding = request;

        let payload = simd_json::to_vec(&request).map_err(error_text)?;
        let sent = self.client.publish_with_reply(self.pull_subject.clone(), self.status_subject(), payload.into());
        sent.await.map_err(error_text)
    }

    fn status_subject(&self) -> String {
        format!("{}.{}", self.inbox, self.pulls)
    }

    /// Deletes the consumer and waits for that, so that the next reader does not exceed the account's `max_consumers`.
    pub(in crate::cluster) async fn close(mut self) {
        self.release_consumer().await;
    }

    pub(super) async fn release_consumer(&mut self) {
        if let Some(consumer) = self.consumer.take() {
            delete_consumer(self.jetstream.clone(), consumer).await;
        }
    }
}

impl Drop for StreamReader {
    fn drop(&mut self) {
        if let (Some(consumer), Ok(runtime)) = (self.consumer.take(), tokio::runtime::Handle::try_current()) {
            runtime.spawn(delete_consumer(self.jetstream.clone(), consumer));
        }
    }
}

/// Tries to delete a consumer. If this fails, NATS deletes the consumer when it has been inactive.
async fn delete_consumer(jetstream: jetstream::Context, (stream, name): (String, String)) {
    drop(timeout(REQUEST_TIMEOUT, jetstream.delete_consumer_from_stream(name, stream)).await);
}
